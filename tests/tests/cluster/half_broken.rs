//! Links that are cut, stores that are slow or keep failing, and what operators are told.

use harness::cluster::{Cluster, ClusterBackend as _};
use harness::filter::{Drop, MessageKind, Which};
use harness::sim::{Time, ms};
use kv_db::Program;
use kv_db::service::{KvService, StoreHealth, Trouble};
use kv_db::{Error, KvCallback, Op, OpResult, Request};
use raftstore::{RegionId, StoreId};

use crate::outages::ask;

const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);
const S3: StoreId = StoreId(3);
const FIRST: RegionId = RegionId::FIRST;

/// Of the services.
const TIMEOUT: Time = ms(500);

pub(crate) fn started(stores: u64) -> Cluster {
    let mut cluster = Cluster::sim(stores, 1);
    cluster.ignore_history();
    cluster.must_transfer_leader(FIRST, S1);
    cluster.run_for(2 * TIMEOUT);
    cluster
}

fn stores(cluster: &mut Cluster) -> Vec<StoreHealth> {
    let mut stores = Vec::new();
    cluster.with_service(S3, &mut |it| stores = it.stores());
    stores
}

fn cut(cluster: &mut Cluster, links: &[(u64, u64)]) {
    let world = cluster.sim_mut().expect("simulated").world_mut();
    links.iter().for_each(|(from, to)| world.cut(StoreId(*from), StoreId(*to)));
    cluster.run_for(3 * TIMEOUT);
}

fn must_serve(cluster: &mut Cluster, store: StoreId) {
    let writes = vec![Op::add("a", 1), Op::add("z", 1)];
    let script = Program::new(writes.clone(), Vec::new(), true);
    ask(cluster, store, |it, done| it.run_program(script.clone(), done)).0.expect("a script");

    let mut request =
        |ops| cluster.route_within(store, Request::new(ops), TIMEOUT).expect("it succeeds").results;
    assert_eq!(request(writes), [2, 2].map(OpResult::Integer));
    assert_eq!(request(vec![Op::get("z")]), [OpResult::Value(Some("2".into()))]);
    assert_eq!(request(vec![Op::DeleteAll]), [OpResult::Count(2)]);
    cluster.with_service(store, &mut |it| assert!(it.is_in_touch()));
}

#[test]
fn all_stores_serve_while_one_link_is_cut() {
    for links in [&[(1, 2)][..], &[(2, 1)], &[(1, 2), (2, 1)]] {
        for is_split in [false, true] {
            let mut cluster = started(3);
            if is_split {
                let right = cluster.must_split("m").id;
                cluster.must_transfer_leader(right, S2);
            }
            cut(&mut cluster, links);
            let region = cluster.get_region("z").id;
            assert_ne!(cluster.leader_of(region), Some(S2), "it can't follow the directory");
            [S1, S2, S3].into_iter().for_each(|store| must_serve(&mut cluster, store));
        }
    }
}

/// S3 hands over since it is leaving the region, and S2 would since it can't follow the directory.
#[test]
fn a_move_beside_a_cut_link_does_not_pass_the_leadership_back_and_forth() {
    let mut cluster = started(3);
    let region = cluster.must_split("m").id;
    cluster.must_remove_peer(region, S1);
    cut(&mut cluster, &[(2, 1)]);

    let term = |it: &mut Cluster| it.sim_mut().unwrap().status(S2, region).unwrap().term;
    let before = term(&mut cluster);
    ask(&mut cluster, S1, |it, done| it.place(region, vec![S1, S2], done)).0.expect("a move");
    cluster.run_for(4 * TIMEOUT);
    assert_eq!(term(&mut cluster), before + 1);
    [S1, S2, S3].into_iter().for_each(|store| must_serve(&mut cluster, store));

    cluster.sim_mut().unwrap().world_mut().heal();
    cluster.must_none_peer(region, S3);
}

#[test]
fn a_way_may_lead_through_several_stores() {
    let mut cluster = started(5);
    cut(&mut cluster, &[(5, 1), (5, 2), (5, 3), (4, 1), (4, 2)]);
    must_serve(&mut cluster, StoreId(5));
}

#[test]
fn a_store_that_hears_all_but_reaches_none_is_not_ready() {
    let mut cluster = started(3);
    cut(&mut cluster, &[(2, 1), (2, 3)]);
    assert_eq!(cluster.status(S2).unwrap().leader, Some(S1));
    cluster.with_service(S2, &mut |it| assert!(!it.is_in_touch()));
}

/// S3 begins to relay halfway through a request, which its deputy can't serve either.
#[test]
fn a_request_that_is_relayed_late_keeps_its_deadline() {
    let mut cluster = started(3);
    let lost = cluster.must_split("m").id;
    cluster.add_filter(Drop(Which::all().region(lost)));
    cluster.route(S1, Op::put("z", "wakes it").into());
    cluster.run_for(3 * TIMEOUT);

    cluster.add_filter(Drop(Which::kind(MessageKind::Append).region(FIRST).to(S3)));
    cluster.route(S1, Op::put("", "in the first region").into());
    let request = Request::new(vec![Op::put("a", "v"), Op::put("z", "v")]);
    let answer = cluster.route_within(S3, request, 4 * TIMEOUT);
    assert!(answer.as_ref().is_err_and(|why| !why.is_unknown()), "{answer:?}");
}

fn write_with_slow_disks(cluster: &mut Cluster, slow: &[StoreId], time: Time) {
    for store in [S1, S2, S3] {
        let delay = if slow.contains(&store) { ms(30) } else { 0 };
        cluster.sim_mut().expect("simulated").world_mut().slow_disk(store, delay);
    }
    let end = cluster.now() + time;
    while cluster.now() < end {
        cluster.route_within(S3, Op::add("n", 1).into(), TIMEOUT).expect("no write fails");
        cluster.run_for(ms(20));
    }
}

#[test]
fn a_leader_only_hands_over_if_it_stays_slower_than_the_others() {
    for (slow, time, moves) in [
        (&[S1][..], 3 * TIMEOUT, true),
        (&[S1], TIMEOUT / 2, false),
        (&[S1, S2, S3], 6 * TIMEOUT, false),
    ] {
        let mut cluster = started(3);
        write_with_slow_disks(&mut cluster, slow, time);
        assert_eq!(stores(&mut cluster)[0].trouble, moves.then_some(Trouble::Slow), "{slow:?}");

        write_with_slow_disks(&mut cluster, &[], 2 * TIMEOUT);
        assert_eq!(stores(&mut cluster)[0].trouble, None);
        assert_eq!(cluster.wait_leader() != S1, moves, "{slow:?} for {time} us");
    }
}

fn shown_slow(cluster: &mut Cluster) -> Vec<StoreId> {
    let stores = stores(cluster).into_iter();
    stores.filter(|it| it.trouble == Some(Trouble::Slow)).map(|it| it.id).collect()
}

/// Returns how long a request usually takes right after a write.
fn median_wait(cluster: &mut Cluster, through: StoreId, op: &Op) -> Time {
    let mut waits = [(); 9].map(|()| {
        cluster.route_within(S3, Op::add("n", 1).into(), TIMEOUT).expect("no write fails");
        let began = cluster.now();
        cluster.route_within(through, op.clone().into(), TIMEOUT).expect("it succeeds");
        cluster.now() - began
    });
    waits.sort_unstable();
    waits[4]
}

#[test]
fn reads_through_a_slow_store_do_not_wait_for_its_disk() {
    for is_split in [false, true] {
        let mut cluster = started(3);
        if is_split {
            cluster.must_split("m");
        }
        write_with_slow_disks(&mut cluster, &[S2], 4 * TIMEOUT);
        for read in [Op::get("n"), Op::count()] {
            let wait = median_wait(&mut cluster, S2, &read);
            assert!(wait < ms(10), "{read:?} takes {wait} us");
        }
    }
}

#[test]
fn a_disk_with_few_writes_is_slow_for_as_long_as_its_syncs_are() {
    let mut cluster = started(3);
    for _ in 0..2 {
        write_with_slow_disks(&mut cluster, &[S1], 1);
        cluster.run_for(10 * TIMEOUT);
    }
    assert_eq!(shown_slow(&mut cluster), [S1]);
    assert_ne!(cluster.wait_leader(), S1);

    cluster.sim_mut().unwrap().world_mut().slow_disk(S1, 0);
    cluster.run_for(2 * TIMEOUT);
    assert_eq!(shown_slow(&mut cluster), []);

    let last = cluster.status(S1).unwrap().last;
    cluster.run_for(TIMEOUT);
    assert!(cluster.status(S1).unwrap().last <= last + 1, "at most a state check follows");
}

#[test]
fn of_five_stores_only_a_minority_can_be_slow() {
    for (disks, slow) in [(&[S1, S2][..], &[S1, S2][..]), (&[S1, S2, S3], &[])] {
        let mut cluster = started(5);
        write_with_slow_disks(&mut cluster, disks, 4 * TIMEOUT);
        assert_eq!(shown_slow(&mut cluster), slow);
    }
}

#[test]
fn a_few_slow_syncs_before_an_idle_time_move_no_leader() {
    let mut cluster = started(3);
    write_with_slow_disks(&mut cluster, &[S1], TIMEOUT / 4);
    cluster.sim_mut().unwrap().world_mut().slow_disk(S1, 0);
    cluster.run_for(4 * TIMEOUT);
    assert_eq!((shown_slow(&mut cluster), cluster.wait_leader()), (vec![], S1));
}

fn delay(cluster: &mut Cluster, links: &[(u64, u64)], time: Time) {
    let sim = cluster.sim_mut().expect("simulated");
    links
        .iter()
        .for_each(|(from, to)| sim.world_mut().slow_link(StoreId(*from), StoreId(*to), time));
}

#[test]
fn a_store_is_slow_while_its_links_are_slower_than_those_of_the_others() {
    for (links, slow, quick) in [
        (&[(2, 1), (3, 1)][..], &[S1][..], &[S2, S3][..]),
        (&[(1, 2), (1, 3)], &[S1], &[S2, S3]),
        (&[(1, 2), (3, 2)], &[S2], &[S1, S3]),
        (&[(1, 3)], &[S3], &[S1, S2, S3]),
        (&[(2, 3)], &[], &[S1, S2, S3]),
        (&[(1, 2), (2, 3), (3, 1)], &[], &[]),
    ] {
        let mut cluster = started(3);
        delay(&mut cluster, links, ms(25));
        cluster.run_for(4 * TIMEOUT);
        assert_eq!(shown_slow(&mut cluster), slow, "{links:?}");
        for &store in quick {
            let wait = median_wait(&mut cluster, store, &Op::add("n", 1));
            assert!(wait < ms(10), "{wait} us through {store:?} with {links:?}");
        }

        delay(&mut cluster, links, 0);
        cluster.run_for(2 * TIMEOUT);
        assert_eq!(shown_slow(&mut cluster), [], "{links:?}");
    }
}

#[test]
fn a_far_zone_is_only_slow_once_its_links_get_much_worse() {
    let mut cluster = Cluster::sim(3, 1);
    [S1, S2, S3].into_iter().for_each(|store| set_zone(&mut cluster, store));
    for (time, slow) in [(15, &[][..]), (25, &[]), (60, &[S1]), (15, &[])] {
        delay(&mut cluster, &[(2, 1), (3, 1)], ms(time));
        cluster.run_for(6 * TIMEOUT);
        assert_eq!(shown_slow(&mut cluster), slow, "{time} ms");
    }
}

#[test]
fn links_that_often_stall_for_a_moment_are_not_slow() {
    let mut cluster = started(3);
    for time in [ms(40), ms(40), 0, 0].repeat(10) {
        delay(&mut cluster, &[(2, 1), (3, 1)], time);
        cluster.run_for(ms(90));
        assert_eq!(shown_slow(&mut cluster), []);
    }
}

#[test]
fn a_leader_whose_beats_queue_behind_heavy_writes_is_not_slow() {
    let mut cluster = started(3);
    delay(&mut cluster, &[(1, 2), (1, 3)], ms(15));
    for _ in 0..6 {
        cluster.must_put("k", vec![0; 900 << 10]);
        cluster.run_for(TIMEOUT / 2);
        assert_eq!(shown_slow(&mut cluster), []);
    }
}

#[test]
fn a_leader_that_hands_over_avoids_a_store_that_keeps_crashing() {
    for is_hung in [false, true] {
        let mut cluster = started(3);
        let region = cluster.must_split("m").id;
        for _ in 0..3 {
            cluster.crash_server(S2);
            cluster.start_server(S2);
            cluster.run_for(2 * TIMEOUT);
        }
        cluster.must_transfer_leader(region, S1);
        cluster.run_for(TIMEOUT);

        if is_hung {
            // The region is idle, so only the service moves it.
            cluster.sim_mut().unwrap().world_mut().hang_disk(S1, ms(60_000));
            cluster.route(S3, Op::put("", "in the first region").into());
            cluster.run_for(2 * TIMEOUT);
        } else {
            write_with_slow_disks(&mut cluster, &[S1], 3 * TIMEOUT);
        }
        assert_eq!(cluster.leader_of(region), Some(S3), "hung: {is_hung}");
    }
}

#[test]
fn a_store_that_keeps_crashing_loses_a_leader_that_falls_to_it() {
    for (crashes, keeps_it) in [(1, true), (3, false)] {
        let mut cluster = started(3);
        let region = cluster.must_split("m").id;
        for _ in 0..crashes {
            cluster.run_for(2 * TIMEOUT);
            cluster.crash_server(S2);
            cluster.start_server(S2);
        }

        // An operator's transfer would pin the leader.
        cluster.run_for(TIMEOUT / 2);
        cluster.sim_mut().unwrap().world_mut().transfer(region, S2).unwrap();
        cluster.wait_for("another leader", |it| (it.leader_of(region) == Some(S2)).then_some(()));
        cluster.run_for(2 * TIMEOUT);
        assert_eq!(cluster.leader_of(region) == Some(S2), keeps_it, "{crashes} crashes");
    }
}

fn set_zone(cluster: &mut Cluster, store: StoreId) {
    cluster.with_service(store, &mut |it| it.set_zone(format!("z{store}").parse().ok()));
}

/// Returns a cluster whose leaders belong on S1.
pub(crate) fn with_leader_zone() -> Cluster {
    let mut cluster = Cluster::sim(3, 1);
    set_zone(&mut cluster, S1);
    cluster.run_for(2 * TIMEOUT);
    ask(&mut cluster, S3, |it, done| it.set_leader_zone("z1".parse().ok(), done))
        .0
        .expect("the zone exists");
    cluster.run_for(2 * TIMEOUT);
    cluster
}

#[test]
fn trust_returns_later_after_each_crash_but_not_after_orderly_stops() {
    for (is_orderly, expected) in [(false, [1, 4, 16]), (true, [1, 1, 1])] {
        let mut cluster = with_leader_zone();
        let timeouts = [(); 3].map(|()| {
            match is_orderly {
                true => cluster.sim_mut().unwrap().shut_down(S1),
                false => cluster.crash_server(S1),
            }
            cluster.run_for(2 * TIMEOUT);
            cluster.start_server(S1);
            set_zone(&mut cluster, S1);

            let leads = |_: &Time| {
                cluster.run_for(TIMEOUT);
                cluster.leader_of(FIRST) == Some(S1)
            };
            (0..20).find(leads).expect("it leads again")
        });
        assert_eq!(timeouts, expected);
    }
}

#[test]
fn only_a_transfer_that_succeeds_pins_its_region_and_restarts_keep_the_pin() {
    let mut cluster = with_leader_zone();
    let region = cluster.must_split("m").id;
    for region in [FIRST, region] {
        let transfer = |to| move |it: &KvService, done: KvCallback| it.transfer(region, to, done);
        let refused = ask(&mut cluster, S3, transfer(StoreId(9))).0.unwrap().results;
        assert!(matches!(refused[..], [OpResult::Failed(_)]));
        cluster.sim_mut().unwrap().world_mut().transfer(region, S2).unwrap();
        cluster.wait_for("another leader", |it| (it.leader_of(region) == Some(S2)).then_some(()));
        cluster.run_for(3 * TIMEOUT);
        assert_eq!(cluster.leader_of(region), Some(S1));

        // The answer may arrive before the other stores have heard of the pin.
        ask(&mut cluster, S3, transfer(S2)).0.unwrap();
        cluster.run_for(ms(20));
        cluster.crash_server(S3);
        cluster.start_server(S3);
        cluster.run_for(3 * TIMEOUT);
        assert_eq!(cluster.leader_of(region), Some(S2));
    }

    // The pins end on time, although the store that has set them is dead.
    cluster.crash_server(S3);
    let options = cluster.sim_mut().unwrap().world().options().clone();
    cluster.run_for(options.dead_ticks * options.tick);
    assert_eq!([FIRST, region].map(|id| cluster.leader_of(id)), [Some(S1); 2]);
}

#[test]
fn a_first_split_without_room_changes_nothing() {
    let mut cluster = started(3);
    cluster.must_put("k", "v");
    cluster.sim_mut().unwrap().limit_memory(S2, Some(1));
    cluster.run_for(TIMEOUT);

    let (answer, _) = ask(&mut cluster, S3, |it, done| it.split("m".into(), done));
    assert!(
        matches!(&answer, Err(Error::Rejected(why)) if why.starts_with("store 2 lacks")),
        "{answer:?}"
    );
    cluster.run_for(TIMEOUT);
    cluster.with_service(S3, &mut |it| assert_eq!(it.regions().len(), 1));
}

#[test]
fn a_store_only_lacks_a_zone_if_another_has_one() {
    let lacking = |mut cluster| Vec::from_iter(stores(&mut cluster).iter().map(|it| it.lacks_zone));
    assert_eq!(lacking(started(3)), [false; 3]);
    assert_eq!(lacking(with_leader_zone()), [false, true, true]);
}
