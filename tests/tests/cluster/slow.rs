//! Leaders with stalled disks, and clusters whose disks or network are about as slow as
//! their election timeout.

use harness::cluster::Cluster;
use harness::filter::{Drop, Which};
use harness::sim::{SimOptions, ms};
use kv_db::Op;
use kv_db::service::{StoreHealth, Trouble};
use raftstore::{RegionId, StoreId};

use crate::effects::OnlyPackets;

/// The shortest election timeout (the longest is twice that).
const ELECTION: u64 = 100;

fn hang_disk(cluster: &mut Cluster, store: StoreId) {
    let until = cluster.now() + ms(60_000);
    cluster.sim_mut().expect("simulated").world_mut().hang_disk(store, until);
}

fn term(cluster: &Cluster, store: StoreId) -> u64 {
    cluster.status(store).map_or(0, |status| status.term)
}

/// Writes for the given time, and returns all terms it has seen.
fn write_for(cluster: &mut Cluster, time: u64) -> std::collections::BTreeSet<u64> {
    let end = cluster.now() + ms(time);
    let mut terms = std::collections::BTreeSet::new();
    while cluster.now() < end {
        cluster.must_put("k", "v");
        cluster.run_for(ms(20));
        terms.extend(cluster.stores().into_iter().map(|store| term(cluster, store)));
    }
    terms
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    for seed in 0..4 {
        let mut cluster = Cluster::sim(3, seed);
        cluster.must_put("k", "1");
        let old = cluster.wait_leader();
        hang_disk(&mut cluster, old);
        let began = cluster.now();
        // The first write finds out.
        cluster.submit(old, Op::add("n", 1).into());
        let rest: Vec<_> = cluster.stores().into_iter().filter(|&store| store != old).collect();
        cluster.wait_leader_among(&rest);
        let took = cluster.now() - began;
        assert!(took < ms(4 * ELECTION), "seed {seed}: after {took} us");
        cluster.must_put("k", "2");
        assert_eq!(write_for(&mut cluster, 2000).len(), 1, "seed {seed}: it is left in peace");
    }
}

/// Stops the followers' state machines for some milliseconds, and returns after half of those.
fn write_while_followers_hang(cluster: &mut Cluster, millis: u64) {
    let until = cluster.now() + ms(millis);
    let world = cluster.sim_mut().expect("simulated").world_mut();
    [2, 3].into_iter().for_each(|store| world.hang_machine(StoreId(store), until));

    // Fewer entries would be applied by the ready loop, so that the logs would lag too.
    (0..200).for_each(|_| _ = cluster.route(StoreId(1), Op::put("k", "v").into()));
    cluster.run_for(ms(millis / 2));
}

/// Returns a cluster that store 1 leads, whose followers need another 300 ms to apply writes to `k`.
fn with_late_followers(seed: u64, is_split: bool) -> Cluster {
    let mut cluster = Cluster::sim(3, seed);
    let region = if is_split { cluster.must_split("a").id } else { RegionId::FIRST };
    cluster.must_transfer_leader(RegionId::FIRST, StoreId(1));
    cluster.must_transfer_leader(region, StoreId(1));
    cluster.run_for(ms(1000));

    write_while_followers_hang(&mut cluster, 600);
    cluster.with_service(StoreId(2), &mut |service| {
        assert!(service.regions().iter().all(|it| it.pending.is_empty()), "seed {seed}");
    });
    cluster
}

/// Reads on a follower, and returns whether that has taken long. The history checks the result.
fn has_to_wait(cluster: &mut Cluster, read: Op) -> bool {
    let began = cluster.now();
    cluster.route_within(StoreId(2), read.into(), ms(1000)).expect("a result");
    cluster.now() - began > ms(50)
}

fn drop_relayed_requests(cluster: &mut Cluster) {
    cluster.add_filter(OnlyPackets(Drop(Which::all().to(StoreId(1)))));
}

#[test]
fn followers_that_apply_late_read_from_the_leader_until_they_catch_up() {
    for seed in 0..4 {
        let mut cluster = with_late_followers(seed, seed % 2 == 1);
        assert!(!has_to_wait(&mut cluster, Op::get("k")), "seed {seed}");

        cluster.run_for(ms(500));
        write_while_followers_hang(&mut cluster, 50);
        drop_relayed_requests(&mut cluster);
        assert!(!has_to_wait(&mut cluster, Op::get("k")), "seed {seed}");
    }
}

#[test]
fn a_late_follower_reads_ranges_itself_and_whatever_the_leader_does_not_answer() {
    for is_split in [false, true] {
        assert!(has_to_wait(&mut with_late_followers(1, is_split), Op::count()), "{is_split}");
    }

    let mut cluster = with_late_followers(2, false);
    drop_relayed_requests(&mut cluster);
    assert!(has_to_wait(&mut cluster, Op::get("k")));
}

#[test]
fn a_late_follower_reads_large_values_itself() {
    for is_split in [false, true] {
        let mut cluster = with_late_followers(3, is_split);
        let large = Op::put("large", "v".repeat(32 << 10));
        cluster.route_within(StoreId(1), large.into(), ms(100)).expect("a result");

        assert!(!has_to_wait(&mut cluster, Op::get("k")), "{is_split}");
        assert!(has_to_wait(&mut cluster, Op::get("large")), "{is_split}");
    }
}

#[test]
fn a_follower_whose_disk_hangs_disturbs_nobody() {
    for seed in 0..4 {
        let mut cluster = Cluster::sim(3, seed);
        cluster.must_put("k", "1");
        let leader = cluster.wait_leader();
        let other = cluster.stores().into_iter().find(|&store| store != leader);
        hang_disk(&mut cluster, other.expect("three stores"));
        assert_eq!(write_for(&mut cluster, 3000).len(), 1, "seed {seed}");
        assert_eq!(cluster.wait_leader(), leader, "seed {seed}");
    }
}

/// On every disk, a sync takes two election timeouts.
#[test]
fn equally_slow_disks_elect_a_leader_and_keep_it() {
    for seed in 0..20 {
        let sync = ms(2 * ELECTION)..ms(2 * ELECTION + 20);
        // State checks shift the stores' syncs against each other, so that the leader can seem slower.
        let options = SimOptions { sync, state_check_ticks: 1 << 30, ..SimOptions::new(3, seed) };
        let mut cluster = Cluster::simulated(options);
        cluster.must_put("k", "1");
        assert_eq!(write_for(&mut cluster, 3000).len(), 1, "seed {seed}");
    }
}

/// A round trip takes longer than the shortest election timeout.
#[test]
fn a_long_round_trip_elects_a_leader_and_keeps_it() {
    for seed in 0..4 {
        let mut options = SimOptions::new(3, seed);
        options.net.delay = ms(60)..ms(62);
        let mut cluster = Cluster::simulated(options);
        cluster.must_put("k", "1");
        assert_eq!(write_for(&mut cluster, 3000).len(), 1, "seed {seed}");
    }
}

#[test]
fn equally_slow_disks_do_not_count_as_hung() {
    let sync = ms(2 * ELECTION)..ms(2 * ELECTION + 20);
    let mut cluster = Cluster::simulated(SimOptions { sync, ..SimOptions::new(3, 0) });
    write_for(&mut cluster, 2000);
    for _ in 0..20 {
        cluster.must_put("k", "v");
        cluster.with_service(StoreId(1), &mut |service| {
            let stores = service.stores();
            let is_hung = |store: &StoreHealth| store.trouble == Some(Trouble::DiskHung);
            assert!(stores.len() == 3 && !stores.iter().any(is_hung), "{stores:?}");
        });
    }
}
