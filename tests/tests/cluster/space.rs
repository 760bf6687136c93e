//! Disks that fill up. Reads and deletes must always work, and deletes must make room for new
//! writes without a restart.

use harness::cluster::Cluster;
use harness::sim::host::Process;
use harness::sim::{SimOptions, ms};
use kv_db::{Error, Op};
use raftstore::store::MemberStatus;
use raftstore::{Refusal, StoreChange, StoreId, VERSION};

/// Fills the disks of some stores, deletes everything, and writes again.
fn fill_and_delete(stores: u64, full: &[u64], seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut cluster = Cluster::sim(stores, seed);
    cluster.must_put("first", "v");
    cluster.change_stores(&StoreChange::Version(VERSION));
    cluster.wait_for("the latest version", |cluster| {
        let stores = (1..=stores).map(StoreId);
        let mut regions = stores.map(|store| Some(cluster.status(store)?.region));
        regions.all(|region| region.is_some_and(|region| region.version == VERSION)).then_some(())
    });
    let bytes = rng.usize(1..20_000);
    let room = rng.u64(200_000..600_000);
    for store in full {
        cluster.sim_mut().expect("simulated").world_mut().limit_disk(StoreId(*store), Some(room));
    }
    // Time for the stores to notice, and to tell the leader.
    cluster.run_for(ms(100));
    let value = vec![b'x'; bytes];
    // Several clients write at the same time.
    let mut keys = 0;
    let is_refused = loop {
        let leader = cluster.wait_leader();
        let tickets: Vec<_> = (0..rng.usize(1..30))
            .map(|_| {
                keys += 1;
                cluster.submit(leader, Op::put(format!("k{keys}"), value.clone()).into())
            })
            .collect();
        let mut waiting = tickets.len();
        let mut is_refused = false;
        cluster.wait_for("answers", |cluster| {
            while let Some((_, answer)) = cluster.poll() {
                waiting -= 1;
                is_refused |= matches!(answer, Err(Error::Refused(Refusal::DiskFull(_))));
            }
            (waiting == 0).then_some(())
        });
        assert_all_running(&mut cluster);
        if is_refused || keys * bytes > 2_000_000 {
            break is_refused;
        }
    };
    let is_majority = full.len() as u64 > stores / 2;
    assert!(is_refused || !is_majority, "seed {seed}: {keys} keys of {bytes} bytes fit");
    cluster.must_get("first", "v");
    assert_full_if_behind(&mut cluster);
    for key in 1..=keys {
        let deleted = cluster.wait_for("a leader to answer the delete", |cluster| {
            let leader = cluster.wait_leader();
            let answer = cluster.call_command(leader, Op::delete(format!("k{key}")).into());
            // A leader with a full disk hands over to a store that has room.
            (!matches!(answer, Err(Error::Refused(Refusal::NotLeader { .. })))).then_some(answer)
        });
        assert!(deleted.is_ok(), "{}\n{deleted:?}", cluster.describe());
    }
    cluster.must_put("last", value.clone());
    cluster.must_get("last", value.clone());
    catch_up(&mut cluster, stores, value);
    assert_all_running(&mut cluster);
}

/// Keeps writing until all stores have the same data. Some may need a snapshot, which the leader
/// doesn't send before its next checkpoint.
fn catch_up(cluster: &mut Cluster, stores: u64, value: Vec<u8>) {
    let is_any_behind = |cluster: &Cluster| {
        let applied = |store| cluster.status(StoreId(store)).map(|status| status.applied);
        (2..=stores).any(|store| applied(store) != applied(1))
    };
    for _ in 0..1000 {
        cluster.run_for(ms(100));
        if !is_any_behind(cluster) {
            return;
        }
        cluster.must_put("last", value.clone());
    }
    panic!("{}\na store doesn't catch up", cluster.describe());
}

/// Operators must be able to see why a store is lagging.
fn assert_full_if_behind(cluster: &mut Cluster) {
    cluster.run_for(ms(1000));
    let leader = cluster.wait_leader();
    let status = cluster.status(leader).expect("it runs");
    let is_explained = |member: &MemberStatus| member.matched >= status.commit || member.is_full;
    assert!(status.members.iter().all(is_explained), "{}\n{status:?}", cluster.describe());
}

fn assert_all_running(cluster: &mut Cluster) {
    let world = cluster.sim_mut().expect("simulated").world();
    let is_any_down = world.stores().into_iter().any(|store| !world.is_running(store));
    let mut processes = world.stores().into_iter().filter_map(|id| world.host(id).process.as_ref());
    let has_any_waited = processes.any(Process::has_waited_for_space);
    assert!(!is_any_down, "{}\na store has stopped", cluster.describe());
    assert!(!has_any_waited, "{}\na write didn't fit", cluster.describe());
}

/// Compactions and state checks must not cause each other. Nor may one compaction cause the next
/// while a store with a full disk is stopped.
#[test]
fn an_idle_cluster_stops_writing_to_its_log() {
    for has_full_store in [false, true] {
        let tiny = SimOptions { compact_entries: 3, checkpoint_bytes: 1, ..SimOptions::new(3, 1) };
        let mut cluster = Cluster::simulated(SimOptions { log_gc_count_limit: 5, ..tiny });
        cluster.must_put("k", "v");
        let leader = cluster.wait_leader();
        if has_full_store {
            let full = StoreId(leader.0 % 3 + 1);
            cluster.sim_mut().expect("simulated").world_mut().limit_disk(full, Some(0));
            cluster.wait_for("the leader to know", |cluster| {
                cluster.status(leader)?.members.iter().any(|member| member.is_full).then_some(())
            });
            cluster.stop_server(full);
        }

        let [before, after] = [(); 2].map(|()| {
            cluster.run_for(ms(3000));
            cluster.status(leader).expect("it runs").last
        });
        assert_eq!(before, after, "{has_full_store}");
    }
}

/// Another program can fill the disk faster than the store notices.
#[test]
fn a_write_that_does_not_fit_waits_for_space() {
    let (mut cluster, store) = (Cluster::sim(1, 1), StoreId(1));
    cluster.must_put("first", "v");
    cluster.sim_mut().expect("simulated").world_mut().limit_disk(store, Some(0));
    let ticket = cluster.submit(store, Op::put("large", vec![b'x'; 200_000]).into());

    cluster.run_for(ms(1000));
    assert_eq!(cluster.poll(), None);
    cluster.must_get("first", "v");

    cluster.sim_mut().expect("simulated").world_mut().limit_disk(store, None);
    let (answered, answer) = cluster.wait_for("the write", Cluster::poll);
    assert!(answered == ticket && answer.is_ok(), "{answer:?}");
}

#[test]
fn deletes_make_room_on_a_single_store() {
    (0..30).for_each(|seed| fill_and_delete(1, &[1], seed));
}

#[test]
fn deletes_make_room_if_all_disks_are_full() {
    (0..30).for_each(|seed| fill_and_delete(3, &[1, 2, 3], seed));
}

#[test]
fn deletes_make_room_if_most_disks_are_full() {
    (0..30).for_each(|seed| fill_and_delete(3, &[1, 2], seed));
}

#[test]
#[ignore = "long"]
fn a_single_full_disk_does_not_matter() {
    (0..6).for_each(|seed| fill_and_delete(3, &[1 + seed % 3], seed));
}
