//! Regions that split, merge and move, on simulated and real clusters.

use std::collections::BTreeSet;

use bytes::Bytes;
use harness::cluster::Cluster;
use harness::sim::ms;
use kv_db::{Cf, Error, Op};
use raftstore::codec::message::PeerMessage;
use raftstore::{Region, RegionId, StoreChange, StoreId};

/// TinyKV's OneSplit3B. The first split leaves only the empty key in region 1, so it takes two to
/// divide the data.
fn one_split_3b(cluster: &mut Cluster) {
    cluster.set_region_bytes(6000);
    cluster.must_put("k1", "v1");
    cluster.must_put("k2", "v2");
    let whole = cluster.get_region("k1");
    assert_eq!(cluster.get_region("k2").id, whole.id);

    let away = StoreId(5);
    cluster.isolate(away);
    for i in 100..200 {
        cluster.must_put(format!("k{i}"), format!("v{i}"));
    }
    let regions = cluster.wait_for("the splits", |c| Some(c.get_regions()).filter(|r| r.len() > 2));
    cluster.must_get_none_on(away, "k100");
    cluster.heal();

    let [first, left, right] = &regions[..] else { panic!("{regions:?}") };
    assert_eq!(cluster.get_region("k1").id, left.id);
    assert_eq!(cluster.get_region("k2").id, right.id);
    assert_eq!(first.start_key, whole.start_key);
    assert_eq!(first.end_key, left.start_key);
    assert_eq!(left.end_key, right.start_key);
    assert_eq!(right.end_key, whole.end_key);

    cluster.turn_to(left.id);
    for op in [Op::get("k2"), Op::put("k2", "misplaced")] {
        let answer = cluster.call_command_on_leader(op.into());
        assert!(matches!(answer, Err(Error::KeyNotInRegion { .. })), "{answer:?}");
    }
    cluster.turn_to(RegionId::FIRST);

    cluster.must_get("k2", "v2");
    cluster.must_get_on(away, "k100", "v100");
    cluster.must_get_on(away, "k199", "v199");
    cluster.must_agree_in_all_regions();
}

#[test]
fn sim_one_split_3b() {
    (0..5).for_each(|seed| one_split_3b(&mut Cluster::sim(5, seed)));
}

#[test]
fn threads_one_split_3b() {
    one_split_3b(&mut Cluster::threads(5));
}

fn keys_of(cluster: &mut Cluster, region: &Region) -> Vec<Bytes> {
    cluster.snap(region.id).iter_cf(Cf::Default).map(|(key, _)| key.clone()).collect()
}

fn regions_split_and_merge(cluster: &mut Cluster) {
    for key in ["a", "g", "m", "z"] {
        cluster.must_put(key, "before");
    }
    cluster.must_put_cf(Cf::Lock, "z", "lock");

    let right = cluster.must_split("m");
    let middle = cluster.must_split("g");
    let left = cluster.get_region("a");
    assert_eq!((&middle.start_key[..], &middle.end_key[..]), (&b"g"[..], &b"m"[..]));
    assert_eq!(cluster.must_split("m").id, right.id, "a second split there has no effect");
    assert_eq!(keys_of(cluster, &left), ["a"]);
    assert_eq!(keys_of(cluster, &middle), ["g"]);
    assert_eq!(keys_of(cluster, &right), ["m", "z"]);
    assert_eq!(cluster.get_stores_of_region(right.id), cluster.stores());

    let chosen: BTreeSet<_> = (0..200).map(|_| cluster.get_random_region().id).collect();
    assert_eq!(chosen, [RegionId::FIRST, left.id, middle.id, right.id].into());

    cluster.must_put("z", "after");
    cluster.must_merge(right.id);
    let merged = cluster.snap(middle.id);
    assert!(merged.region().epoch.version > middle.epoch.version.max(right.epoch.version));
    assert_eq!(merged.get_cf(Cf::Default, "z"), Some(&"after".into()));
    assert_eq!(merged.get_cf(Cf::Lock, "z"), Some(&"lock".into()));
    assert_eq!(keys_of(cluster, &middle), ["g", "m", "z"]);

    cluster.stores().into_iter().for_each(|store| must_drop(cluster, right.id, store));
    assert_eq!(cluster.scan_regions("", "").len(), 4);
    cluster.must_agree_in_all_regions();
}

/// Waits until a store has closed its replica of a region, and has dropped the data.
fn must_drop(cluster: &mut Cluster, region: RegionId, store: StoreId) {
    cluster.wait_for(&format!("{store:?} to drop region {region}"), |cluster| {
        cluster.state(store, region).is_none().then_some(())
    });
}

/// TinyKV's BasicConfChange3B in a region from a split, where a store can lose its peer and get
/// another one.
fn a_store_loses_its_peer_and_gets_a_new_one(cluster: &mut Cluster) {
    let stores = cluster.stores();
    let (one, two, three) = (stores[0], stores[1], stores[2]);
    let before = cluster.must_split("k");
    let region = before.id;
    cluster.must_put("a", "elsewhere");
    cluster.must_put("k0", "v0");
    cluster.must_get_on(two, "k0", "v0");

    cluster.must_transfer_leader(region, two);
    stores[1..].iter().for_each(|store| cluster.must_remove_peer(region, *store));
    assert_eq!(cluster.get_stores_of_region(region), [one]);
    cluster.must_put("k1", "v1");
    must_drop(cluster, region, two);
    assert_eq!(cluster.peek(two, harness::Cf::Default, b"k0"), None);
    cluster.must_get_on(two, "a", "elsewhere");

    cluster.must_add_peer(region, two);
    cluster.must_have_peer(region, two);
    cluster.must_none_peer(region, three);
    cluster.must_get_on(two, "k0", "v0");
    cluster.must_get_on(two, "k1", "v1");
    let after = cluster.get_region("k");
    assert!(after.epoch.conf_ver > before.epoch.conf_ver);
    assert_ne!(after.peer_on(two).map(|it| it.id), before.peer_on(two).map(|it| it.id));

    // This time, the store may still have its old replica.
    cluster.must_add_peer(region, three);
    cluster.must_remove_peer(region, two);
    cluster.must_add_peer(region, two);
    cluster.must_remove_peer(region, one);
    cluster.must_remove_peer(region, three);
    cluster.must_put("k2", "v2");
    assert_eq!(cluster.get_stores_of_region(region), [two]);
    assert_eq!(keys_of(cluster, &after), ["k0", "k1", "k2"]);
    cluster.must_agree_in_all_regions();
}

fn a_leaving_store_stays_until_its_regions_have_moved(cluster: &mut Cluster) {
    cluster.must_put("a", "left");
    cluster.must_put("z", "right");
    cluster.must_split("m");

    // The new store can join, but no other region reaches it.
    let leaving = StoreId(1);
    let new = StoreId(cluster.get_region("").next_store);
    cluster.add_filter(move |_, to, it: &PeerMessage| to != new || it.region == RegionId::FIRST);
    assert_eq!(cluster.must_join(None), new);
    cluster.request(Op::ChangeStores { change: StoreChange::Leave(leaving).encode().into() });

    cluster.wait_for("its vote in region 1 to move", |cluster| {
        cluster.get_region("").voters().find(|voter| *voter == new)
    });
    cluster.run_for(ms(1000));
    assert!(cluster.is_running(leaving));
    for region in cluster.get_regions() {
        assert!(region.has_member_on(leaving), "{region:?}");
    }

    cluster.heal();
    cluster.wait_for("its end", |c| (!c.stores().contains(&leaving)).then_some(()));
    for region in cluster.get_regions() {
        assert_eq!(BTreeSet::from_iter(region.voters()), BTreeSet::from_iter(cluster.stores()));
    }
    cluster.must_get_on(new, "a", "left");
    cluster.must_get_on(new, "z", "right");
    cluster.must_agree_in_all_regions();
}

on_both_backends! {
    seeds = 4;
    regions_split_and_merge: sim_regions_split_and_merge, threads_regions_split_and_merge;
    a_store_loses_its_peer_and_gets_a_new_one:
        sim_a_store_loses_its_peer_and_gets_a_new_one,
        threads_a_store_loses_its_peer_and_gets_a_new_one;
    a_leaving_store_stays_until_its_regions_have_moved:
        sim_a_leaving_store_stays_until_its_regions_have_moved,
        threads_a_leaving_store_stays_until_its_regions_have_moved;
}
