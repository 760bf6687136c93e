//! Leaders with stalled disks, and clusters whose disks or network are about as slow as
//! their election timeout.

use harness::cluster::Cluster;
use harness::filter::{Drop, Which};
use harness::sim::{SimOptions, ms};
use kv_db::service::{StoreHealth, Trouble};
use kv_db::{Op, OpResult};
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

#[test]
fn followers_that_apply_late_read_from_the_leader_until_they_catch_up() {
    let (leader, followers) = (StoreId(1), [StoreId(2), StoreId(3)]);
    for seed in 0..4 {
        let mut cluster = Cluster::sim(3, seed);
        let region = if seed % 2 == 0 { RegionId::FIRST } else { cluster.must_split("a").id };
        cluster.must_transfer_leader(RegionId::FIRST, leader);
        cluster.must_transfer_leader(region, leader);
        cluster.run_for(ms(1000));
        let must_read = |cluster: &mut Cluster| {
            for store in followers {
                let answer = cluster.route_within(store, Op::get("k").into(), ms(50));
                let value = OpResult::Value(Some("v".into()));
                assert_eq!(answer.map(|it| it.results), Ok(vec![value]), "seed {seed}");
            }
        };

        let until = cluster.now() + ms(500);
        let world = cluster.sim_mut().expect("simulated").world_mut();
        followers.into_iter().for_each(|store| world.hang_machine(store, until));
        cluster.route(leader, Op::put("k", "v").into());
        cluster.run_for(ms(300));
        must_read(&mut cluster);

        // Only Raft's messages reach the leader now, so it can't answer for them.
        cluster.run_for(ms(500));
        cluster.add_filter(OnlyPackets(Drop(Which::all().to(leader))));
        must_read(&mut cluster);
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
    for seed in 0..4 {
        let sync = ms(2 * ELECTION)..ms(2 * ELECTION + 20);
        let mut cluster = Cluster::simulated(SimOptions { sync, ..SimOptions::new(3, seed) });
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
