//! TinyKV's OnePartition2B, for clusters of at least three stores.

use raftstore::StoreId;

use crate::cluster::Cluster;

/// TinyKV's OnePartition2B, first half: the leader is in the majority.
pub fn leader_with_the_majority(cluster: &mut Cluster) {
    cluster.must_put("k1", "v1");
    let leader = cluster.wait_leader();
    let others: Vec<StoreId> = cluster.stores().into_iter().filter(|&id| id != leader).collect();
    let (with, without) = others.split_at(others.len() / 2);
    without.iter().for_each(|&id| cluster.must_get_on(id, "k1", "v1"));
    let majority: Vec<_> = with.iter().copied().chain([leader]).collect();
    cluster.partition(&majority, without);
    cluster.must_put("k1", "v2");
    cluster.must_put("k2", "v2");
    for &id in without {
        cluster.must_get_on(id, "k1", "v1");
        cluster.must_get_none_on(id, "k2");
    }
    cluster.heal();
    for &id in without {
        cluster.must_get_on(id, "k1", "v2");
    }
}

/// TinyKV's OnePartition2B, second half: the leader is in the minority.
pub fn leader_with_the_minority(cluster: &mut Cluster) {
    cluster.must_put("k1", "v1");
    let leader = cluster.wait_leader();
    let others: Vec<StoreId> = cluster.stores().into_iter().filter(|&id| id != leader).collect();
    let (with, without) = others.split_at(others.len() / 2 - 1);
    let minority: Vec<_> = with.iter().copied().chain([leader]).collect();
    minority.iter().for_each(|&id| cluster.must_get_on(id, "k1", "v1"));
    cluster.partition(&minority, without);
    cluster.wait_leader_among(without);
    cluster.must_get("k1", "v1");
    cluster.must_put("k1", "changed");
    cluster.must_put("k2", "new");
    for &id in &minority {
        cluster.must_get_on(id, "k1", "v1");
        cluster.must_get_none_on(id, "k2");
    }
    cluster.heal();
    for &id in &minority {
        cluster.must_get_on(id, "k1", "changed");
        cluster.must_get_on(id, "k2", "new");
    }
}
