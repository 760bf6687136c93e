//! The methods of TinyKV's cluster that concern regions and their peers.

use std::collections::BTreeSet;

use bytes::Bytes;
use harness::cluster::{Cluster, ThreadOptions, key};
use harness::filter::Lossy;
use harness::sim::SimOptions;
use kv_db::Cf;
use raftstore::{RegionId, StoreId};

const REGIONS: u64 = 4;

fn simulated(seed: u64) -> Cluster {
    let mut options = SimOptions::new(3, seed);
    options.regions = REGIONS;
    Cluster::simulated(options)
}

fn keys_find_their_regions(cluster: &mut Cluster) {
    let ids = || (1..=REGIONS).map(RegionId);
    for id in ids() {
        assert_eq!(cluster.get_region(key(id, "")).id, id);
        assert_eq!(cluster.get_stores_of_region(id), cluster.stores());
        cluster.must_put(key(id, "a"), "default");
        cluster.must_put(key(id, "b"), "default");
        cluster.must_put_cf(Cf::Lock, key(id, "a"), "lock");
    }

    let third = RegionId(3);
    let snap = cluster.snap(third);
    cluster.must_delete_cf(Cf::Lock, key(third, "a"));
    assert_eq!(cluster.get_cf(Cf::Lock, key(third, "a")), None);
    assert_eq!(cluster.get_cf(Cf::Lock, key(RegionId(4), "a")), Some("lock".into()));
    assert_eq!(snap.get_cf(Cf::Lock, key(third, "a")), Some(&"lock".into()));
    let keys: Vec<Bytes> = snap.iter_cf(Cf::Default).map(|(key, _)| key.clone()).collect();
    assert_eq!(keys, [key(third, "a"), key(third, "b")]);

    let all: Vec<Bytes> = ids().flat_map(|id| [key(id, "a"), key(id, "b")]).collect();
    let starts = [Bytes::new(), key(RegionId(2), ""), key(RegionId(2), "b")];
    let ends = [Bytes::new(), key(RegionId(4), ""), key(third, "b"), key(RegionId(2), "c")];
    for (start, end) in starts.iter().flat_map(|start| ends.iter().map(move |end| (start, end))) {
        let found = cluster.scan_regions(start.clone(), end.clone());
        let expected = all.iter().filter(|key| *key >= start && (end.is_empty() || *key < end));
        assert!(found.iter().map(|(key, _)| key).eq(expected), "{start:?} to {end:?}: {found:?}");
    }
}

#[test]
fn sim_keys_find_their_regions() {
    for seed in 0..10 {
        let mut cluster = simulated(seed);
        cluster.add_filter(Lossy::new(5, seed));
        keys_find_their_regions(&mut cluster);
    }
}

#[test]
fn threads_keys_find_their_regions() {
    let options = ThreadOptions { regions: REGIONS, ..ThreadOptions::new(3) };
    keys_find_their_regions(&mut Cluster::threaded(options));
}

#[test]
fn random_regions_vary_and_follow_the_seed() {
    let choices = |seed| {
        let mut cluster = simulated(seed);
        cluster.wait_leader();
        (0..40).map(|_| cluster.get_random_region().id).collect::<Vec<_>>()
    };
    assert_eq!(choices(1), choices(1));
    assert_ne!(choices(1), choices(2));
    assert_eq!(BTreeSet::from_iter(choices(1)).len() as u64, REGIONS);
}

/// Shrinks the region to one peer, and grows it again.
fn peers_come_and_go(cluster: &mut Cluster) {
    let region = RegionId::FIRST;
    let founders = cluster.stores();
    cluster.must_put("k1", "v1");
    for store in &founders[1..] {
        cluster.must_have_peer(region, *store);
        cluster.must_remove_peer(region, *store);
    }
    assert_eq!(cluster.get_stores_of_region(region), founders[..1]);

    let added = [1, 2].map(|n| StoreId(founders.len() as u64 + n));
    for store in added {
        cluster.must_add_peer(region, store);
        cluster.must_get_on(store, "k1", "v1");
    }
    assert_eq!(cluster.get_region("k1").voters().count(), 3);

    cluster.must_remove_peer(region, founders[0]);
    assert_eq!(cluster.get_stores_of_region(region), added);
    cluster.must_get("k1", "v1");
    cluster.wait_for("the removed stores to stop", |c| (c.stores() == added).then_some(()));
}

on_both_backends! {
    peers_come_and_go: sim_peers_come_and_go, threads_peers_come_and_go;
}

#[test]
#[should_panic(expected = "no peer of region 1 on")]
fn a_peer_that_stays_fails_must_none_peer() {
    Cluster::sim(3, 1).must_none_peer(RegionId::FIRST, StoreId(2));
}

#[test]
#[should_panic(expected = "a peer of region 1 on")]
fn a_stranger_fails_must_have_peer() {
    Cluster::sim(3, 1).must_have_peer(RegionId::FIRST, StoreId(4));
}
