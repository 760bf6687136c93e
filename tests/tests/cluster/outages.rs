//! What clients of a split cluster get while a region is down or a disk is full.

use bytes::Bytes;
use crossbeam::channel::bounded;
use harness::cluster::Cluster;
use harness::filter::{Drop, MessageKind, Which};
use harness::sim::{Time, ms};
use kv_db::service::{KvService, Trouble};
use kv_db::{Answer, Cf, Error, KvCallback, Op, OpResult, Request};
use raftstore::{RegionId, StoreId};

const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);
const S3: StoreId = StoreId(3);

/// Of the services.
const TIMEOUT: Time = ms(500);

/// Returns the answer of a store's service, and the cause of an error.
pub(crate) fn ask(
    cluster: &mut Cluster,
    store: StoreId,
    call: impl Fn(&KvService, KvCallback),
) -> (Answer, Option<String>) {
    let (sender, receiver) = bounded(1);
    cluster.with_service(store, &mut |service| {
        let sender = sender.clone();
        call(service, KvCallback::deferred(move |answer| drop(sender.send(answer.settle().ok()))));
    });
    cluster.wait_for("an answer", |_| receiver.try_recv().ok()).expect("no region changes")
}

#[test]
fn a_store_that_has_missed_splits_and_merges_serves_without_the_first_region() {
    for seed in 0..5 {
        let mut cluster = Cluster::sim(3, seed);
        cluster.ignore_history();
        let [_, merged] = ["a", "h"].map(|key| cluster.must_split(key).id);
        cluster.must_agree_in_all_regions();
        cluster.stop_server(S3);
        cluster.must_merge(merged);
        cluster.must_split("p");
        cluster.run_for(ms(1000));

        cluster.add_filter(Drop(Which::all().region(RegionId::FIRST)));
        cluster.start_server(S3);
        cluster.run_for(ms(3000));
        for key in ["b", "i", "q"] {
            let answer = cluster.route_within(S3, Op::add(key, 1).into(), ms(20_000));
            assert_eq!(answer.map(|it| it.results), Ok(vec![OpResult::Integer(1)]), "seed {seed}");
        }

        #[cfg(feature = "stores")]
        {
            let text = "return redis.call('incr', KEYS[1])";
            let program = kv_db::Program::eval(text, vec!["q".into()], Vec::new());
            let (answer, _) =
                ask(&mut cluster, S3, |it, done| it.run_program(program.clone(), done));
            assert!(answer.is_ok(), "seed {seed}: {answer:?}");
            cluster.must_get_on(S1, "q", "2");
        }
        cluster.heal();
    }
}

/// Its replica still takes itself for a voter, but no leader will ever call on it.
#[test]
fn a_store_that_has_missed_its_removal_from_a_region_serves_without_the_first_region() {
    for seed in 0..3 {
        let mut cluster = Cluster::sim(3, seed);
        cluster.ignore_history();
        let [_, moved] = ["a", "m"].map(|key| cluster.must_split(key).id);
        // With the next write, S3 saves that the splits are committed.
        cluster.run_for(ms(1000));
        cluster.must_put("", "in the first region");
        cluster.must_agree_in_all_regions();
        cluster.stop_server(S3);
        cluster.must_remove_peer(moved, S3);
        cluster.run_for(ms(1000));

        cluster.add_filter(Drop(Which::all().region(RegionId::FIRST)));
        // Without a leader of the first region, no beat says that S3 lags, so it serves its own clients.
        [S1, S2].into_iter().for_each(|store| cluster.stop_server(store));
        [S1, S2, S3].into_iter().for_each(|store| cluster.start_server(store));
        cluster.run_for(ms(3000));
        let mut route = |ops| cluster.route_within(S3, Request::new(ops), ms(20_000));
        assert!(route(vec![Op::put("z", "1")]).is_ok(), "seed {seed}");
        assert!(route(vec![Op::put("b", "2"), Op::put("z", "2")]).is_ok(), "seed {seed}");
        let found = route(vec![Op::get("z")]).map(|it| it.results);
        assert_eq!(found, Ok(vec![OpResult::Value(Some("2".into()))]), "seed {seed}");
        cluster.heal();
    }
}

/// If S3 relayed its requests, they would go to S1, and be lost with it.
#[test]
fn a_store_that_lags_for_one_beat_serves_its_own_clients() {
    for seed in 0..5 {
        let mut cluster = Cluster::sim(3, seed);
        let region = cluster.must_split("a").id;
        [RegionId::FIRST, region].into_iter().for_each(|id| cluster.must_transfer_leader(id, S2));
        cluster.run_for(ms(1000));

        cluster.add_filter(Drop(Which::kind(MessageKind::Append).region(RegionId::FIRST).to(S3)));
        cluster.route(S2, Op::put("", "in the first region").into());
        cluster.wait_for("a report of lag", |cluster| {
            let mut trouble = None;
            cluster.with_service(S3, &mut |it| trouble = it.stores()[2].trouble);
            (trouble == Some(Trouble::Lagging)).then_some(())
        });

        cluster.heal();
        cluster.isolate(S1);
        let end = cluster.now() + TIMEOUT;
        while cluster.now() < end {
            let answer = cluster.route_within(S3, Op::put("b", "v").into(), ms(20_000));
            assert!(answer.is_ok(), "seed {seed}: {answer:?}");
        }
    }
}

/// No store is lost, and none leads for as long as a lock on a whole region may be held.
#[test]
fn an_abandoned_lock_ends_although_the_leader_keeps_changing() {
    let locks = |cluster: &mut Cluster| {
        cluster.sim_mut().unwrap().world().machine(S1).unwrap().open_transactions()
    };

    // Whether the lock remains depends on the order of a few messages.
    let seed = (0..20).find(|seed| {
        let (mut cluster, _) = interrupt_merge(Cluster::sim(3, *seed));
        // A merge that is merely late releases its lock meanwhile.
        cluster.run_for(TIMEOUT / 2);
        locks(&mut cluster) == 1
    });
    let seed = seed.expect("some merge leaves one lock");
    let (mut cluster, left) = interrupt_merge(Cluster::sim(3, seed));

    for leader in [S2, S1] {
        assert_eq!(locks(&mut cluster), 1, "before {leader:?} leads");
        cluster.must_transfer_leader(left, leader);
        cluster.run_for(TIMEOUT * 4 / 5);
    }
    assert_eq!(locks(&mut cluster), 0);
}

/// Lets S3 begin a merge, and keeps it from hearing that it has locked the returned region.
fn interrupt_merge(mut cluster: Cluster) -> (Cluster, RegionId) {
    let [left, right] = ["a", "m"].map(|key| cluster.must_split(key).id);
    cluster.run_for(ms(1000));
    cluster.must_transfer_leader(left, S1);
    cluster.run_for(ms(20));

    let last = |cluster: &Cluster| (**cluster).status(S1, left).expect("a replica").last;
    let before = last(&cluster);
    cluster.with_service(S3, &mut |it| it.merge(right, KvCallback::new(drop)));
    cluster.wait_for("the lock", |cluster| (last(cluster) > before).then_some(()));
    cluster.isolate(S3);
    cluster.run_for(ms(20));
    cluster.heal();

    // If S3 has heard, it finishes the merge now.
    cluster.run_for(ms(50));
    (cluster, left)
}

#[test]
#[ignore = "long"]
fn a_key_that_stays_locked_names_the_region_that_is_down() {
    let mut locked = 0;
    for delay in (0..ms(8)).step_by(150) {
        let mut cluster = Cluster::sim(3, 1);
        cluster.ignore_history();
        let [home, _] = ["a", "m"].map(|key| cluster.must_split(key).id);
        [S1, S2].into_iter().for_each(|store| cluster.must_remove_peer(home, store));
        let other = cluster.get_region("m").id;
        cluster.must_transfer_leader(other, S1);
        cluster.run_for(ms(1000));

        let applied = |cluster: &Cluster| (**cluster).status(S1, other).unwrap().applied;
        let before = applied(&cluster);
        cluster.route(S1, Request::new(vec![Op::put("b", "1"), Op::put("z", "1")]));
        cluster.wait_for("the lock", |cluster| (applied(cluster) > before).then_some(()));
        cluster.run_for(delay);
        cluster.crash_server(S3);
        cluster.run_for(ms(5000));

        let write = |it: &KvService, done| it.execute([(Op::put("z", "2").into(), done)]);
        if let (Err(why), cause) = ask(&mut cluster, S1, write) {
            let expected = format!("Region {home} (from \"a\" to \"m\") waits for store 3");
            let expected =
                expected + ". It has no majority; if that is for good, see `raftkv ctl repair`";
            assert_eq!(cause, Some(expected), "after {delay} us: {why}");
            locked += 1;
        }
    }
    assert!(locked > 0, "no crash has left a lock in doubt");
}

#[test]
fn writes_go_on_while_a_leader_with_a_full_disk_hands_over() {
    for seed in 0..5 {
        let mut cluster = Cluster::sim(3, seed);
        let region = cluster.must_split("a").id;
        cluster.must_transfer_leader(region, S1);
        cluster.run_for(ms(1000));
        cluster.sim_mut().unwrap().world_mut().limit_disk(S1, Some(300_000));

        for key in 0..60 {
            let write = Op::put(format!("k{key}"), vec![b'x'; 10_000]);
            let answer = cluster.route_within(S2, write.into(), ms(20_000));
            assert!(answer.is_ok(), "seed {seed}, key {key}: {answer:?}");
        }
        cluster.wait_for("the news", |cluster| {
            let mut trouble = None;
            cluster.with_service(S2, &mut |it| trouble = it.stores()[0].trouble);
            (trouble == Some(Trouble::DiskFull)).then_some(())
        });

        let (answer, _) = ask(&mut cluster, S2, |it, done| it.transfer(region, S1, done));
        let why = "the disk of store 1 is full or hangs, so it cannot lead";
        assert_eq!(answer, Err(Error::Rejected(why.to_owned())), "seed {seed}");
    }
}

#[test]
fn both_halves_are_served_if_the_first_region_and_a_leader_fail_during_a_split() {
    let mut splits = 0;
    for delay in 0..20 {
        let mut cluster = Cluster::sim(3, 1);
        cluster.ignore_history();
        let parent = cluster.must_split("a").id;
        [RegionId::FIRST, parent].into_iter().for_each(|id| cluster.must_transfer_leader(id, S1));
        cluster.run_for(ms(1000));

        cluster.with_service(S1, &mut |it| it.split("m".into(), KvCallback::new(drop)));
        cluster.run_for(ms(delay));
        cluster.add_filter(Drop(Which::all().region(RegionId::FIRST)));
        cluster.run_for(ms(100));
        cluster.crash_server(S1);
        cluster.run_for(ms(2000));

        for key in ["b", "z"] {
            let answer = cluster.route_within(S2, Op::put(key, "v").into(), ms(20_000));
            assert!(answer.is_ok(), "{key} after {delay} ms: {answer:?}");
        }
        splits += u32::from((*cluster).status(S2, parent).unwrap().region.end_key == b"m");
    }
    assert!((1..20).contains(&splits), "the fault must come before some splits, and after others");
}

#[test]
fn a_region_is_not_taken_for_down_after_a_move_that_the_directory_has_missed() {
    let mut cluster = Cluster::sim(3, 1);
    cluster.ignore_history();
    let [_, moved] = ["a", "m"].map(|key| cluster.must_split(key).id);
    cluster.must_remove_peer(moved, S3);
    cluster.run_for(ms(1000));

    // The directory only knows of two voters, and one of those fails.
    cluster.with_service(S1, &mut |it| it.place(moved, vec![S1, S2, S3], KvCallback::new(drop)));
    cluster.must_have_peer(moved, S3);
    cluster.add_filter(Drop(Which::all().region(RegionId::FIRST)));
    cluster.run_for(ms(1000));
    cluster.crash_server(S1);
    cluster.run_for(ms(2000));

    let across = Request::new(vec![Op::put("b", "v"), Op::put("z", "v")]);
    let answer = cluster.route_within(S2, across, ms(20_000));
    assert!(answer.is_ok(), "{answer:?}");
}

#[test]
fn a_merged_key_is_served_although_the_directory_and_its_old_region_are_down() {
    let mut merges = 0;
    for delay in 0..20 {
        let mut cluster = Cluster::sim(3, 1);
        cluster.ignore_history();
        let [left, right] = ["a", "m"].map(|key| cluster.must_split(key).id);
        cluster.run_for(ms(1000));

        cluster.with_service(S1, &mut |it| it.merge(right, KvCallback::new(drop)));
        cluster.run_for(ms(delay));
        for region in [RegionId::FIRST, right] {
            cluster.add_filter(Drop(Which::all().region(region)));
        }
        cluster.run_for(ms(2000));

        if (*cluster).status(S2, left).unwrap().region.end_key.is_empty() {
            let answer = cluster.route_within(S2, Op::put("z", "v").into(), ms(20_000));
            assert!(answer.is_ok(), "after {delay} ms: {answer:?}");
            merges += 1;
        }
    }
    assert!(merges > 0, "the fault has come before every merge");
}

#[test]
#[ignore = "long"]
fn a_request_for_all_keys_is_not_outrun_by_splits() {
    let (cf, start, end) = (Cf::Default, Bytes::new(), Bytes::new());
    let scan = Op::Scan { cf, start, end, limit: u32::MAX, reverse: false, keys_only: true };
    for op in [scan, Op::DeleteAll] {
        let mut cluster = Cluster::sim(3, 1);
        cluster.ignore_history();
        cluster.must_split("k");

        let (sender, answers) = bounded(1);
        for n in 1..200 {
            let key = Bytes::from(format!("k{:03}", n * 227 % 600));
            cluster.with_service(S2, &mut |it| it.split(key.clone(), KvCallback::new(drop)));
            cluster.run_for(ms(4));
            if n == 40 {
                cluster.with_service(S1, &mut |it| {
                    let sender = sender.clone();
                    let callback = KvCallback::new(move |answer| drop(sender.send(answer)));
                    it.execute([(op.clone().into(), callback)]);
                });
            }
        }
        let answer = answers.try_recv();
        assert!(matches!(answer, Ok(Ok(_))), "{op:?} gets {answer:?}");
    }
}
