//! Stores with less memory than the others, in a cluster that has never split.

use harness::processes::{LONG, ProcessCluster, RedisReply, wait_for};

use crate::members::wait_for_text;
use crate::start;

const SMALL: &str = "RAFTKV_MAX_MEMORY=32mb";

/// Writes about this many megabytes through the first store. Returns the first `OOM`.
fn fill(stores: &ProcessCluster, megabytes: usize) -> Option<String> {
    let value = "v".repeat(1 << 20);
    (0..megabytes).find_map(|number| {
        let is_final = |reply: &RedisReply| reply.is_ok() || reply.text().starts_with("OOM ");
        let set = || stores.ask(0, &["SET", &number.to_string(), &value]).filter(is_final);
        Some(wait_for("a write", LONG, set).unwrap()).filter(|it| !it.is_ok()).map(|it| it.text())
    })
}

#[test]
fn the_smallest_voter_limits_the_cluster_and_is_named() {
    let mut stores = start(3);
    stores.stop(2).unwrap();
    stores.set_variables(2, vec![SMALL.to_owned()]);
    stores.start_one(2).unwrap();
    // Only a split cluster lists the limits, but a store that is back has sent its beats.
    let has_caught_up = || stores.ask(2, &["SET", "k", "v"]).filter(RedisReply::is_ok);
    wait_for("the small store", LONG, has_caught_up).unwrap();

    let refusal = fill(&stores, 48).expect("that doesn't fit");
    assert!(refusal.ends_with("The full store is store 3"), "{refusal}");
}

#[test]
fn a_store_that_is_too_small_for_the_data_does_not_join() {
    let mut stores = start(1);
    assert_eq!(fill(&stores, 48), None);
    stores.set_variables(1, vec![SMALL.to_owned()]);
    // This may or may not notice that the process ends.
    let _ = stores.add();

    wait_for_text(&stores.data(1).with_extension("out"), "but --max-memory is 32 MiB here");
    assert_eq!(stores.ask(0, &["CTL", "STORES"]).unwrap().text().lines().count(), 1);
}
