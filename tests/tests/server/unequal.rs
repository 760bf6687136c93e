//! Stores with less memory than the others, in a cluster that has never split.

use harness::processes::{LONG, ProcessCluster, RedisReply, wait_for};

use crate::start;

const SMALL: &str = "RAFTKV_MAX_MEMORY=32mb";

/// Writes about this many megabytes through the first store. Returns the first `OOM`.
fn fill(stores: &ProcessCluster, megabytes: usize) -> Option<String> {
    let value = "v".repeat(1_000_000);
    (0..megabytes).find_map(|number| {
        let is_final = |reply: &RedisReply| reply.is_ok() || reply.text().starts_with("OOM ");
        let set = || stores.ask(0, &["SET", &number.to_string(), &value]).filter(is_final);
        Some(wait_for("a write", LONG, set).unwrap()).filter(|it| !it.is_ok()).map(|it| it.text())
    })
}

#[test]
fn the_smallest_voter_limits_the_cluster_and_is_named() {
    let mut stores = start(1);
    stores.set_variables(2, vec![SMALL.to_owned()]);
    // Stores get their ids in the order in which they reach the cluster.
    let second = stores.add().unwrap();
    wait_for("the second store", LONG, || stores.ask(second, &["GET", "k"])).unwrap();
    stores.add().unwrap();
    let has_vote =
        || stores.ask(0, &["CTL", "REGIONS"]).filter(|it| it.text().contains("voters=1,2,3"));
    wait_for("three voters", LONG, has_vote).unwrap();

    // The limit of the third store may take a beat to arrive.
    let refused =
        || stores.ask(0, &["APPEND", "more", "x"]).filter(|it| it.text().starts_with("OOM "));
    let refusal =
        fill(&stores, 48).unwrap_or_else(|| wait_for("OOM", LONG, refused).unwrap().text());
    assert!(refusal.ends_with(". Store 3 is full"), "{refusal}");
}

#[test]
fn a_store_that_is_too_small_for_the_data_does_not_join() {
    let mut stores = start(1);
    assert_eq!(fill(&stores, 48), None);
    stores.set_variables(1, vec![SMALL.to_owned()]);
    // This may or may not notice that the process ends.
    let _ = stores.add();

    wait_for("the error", LONG, || stores.log(1).find("but --max-memory is 32 MiB here")).unwrap();
    assert_eq!(stores.ask(0, &["CTL", "STORES"]).unwrap().text().lines().count(), 1);
}
