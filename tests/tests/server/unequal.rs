//! Stores with less memory than the others, in a cluster that has never split.

use std::path::Path;

use harness::processes::{ChildProcess, LONG, ProcessCluster, RedisReply, wait_for};

use crate::members::wait_for_text;
use crate::program::run;
use crate::{PROGRAM, start};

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

    stores.kill(2).unwrap();
    let refused = || fill(&stores, 48).filter(|it| it.contains("is down"));
    let refusal = wait_for("OOM for a store that is down", LONG, refused).unwrap();
    assert!(refusal.contains("`raftkv ctl remove 3`") && !refusal.contains("Delete"), "{refusal}");
}

#[test]
fn a_store_that_is_too_small_for_the_data_does_not_join() {
    let stores = start(1);
    assert_eq!(fill(&stores, 48), None);
    let (data, address) = (stores.data(1).display().to_string(), stores.address(0).to_string());
    let (code, says) =
        run(&["server", "--data", &data, "--join", &address, "--max-memory", "32mb"]);

    // After any other code, systemd would repeat the join.
    assert!(code == 2 && says.contains("but --max-memory is 32 MiB here"), "{code}: {says}");
    assert_eq!(stores.ask(0, &["CTL", "STORES"]).unwrap().text().lines().count(), 1);
}

#[test]
fn ctl_does_not_trust_the_voters_that_a_learner_without_entries_remembers() {
    let mut stores = start(3);
    stores.set_variables(3, vec![SMALL.to_owned()]);
    let small = stores.add().unwrap();
    let has_voters = |stores: &ProcessCluster, store, voters| {
        stores.ask(store, &["CTL", "REGIONS"]).filter(|it| it.text().contains(voters))
    };
    wait_for("the learner", LONG, || has_voters(&stores, small, " voters=1,2,3 ")).unwrap();
    assert_eq!(fill(&stores, 48), None);
    let is_left_out = || (0..3).find_map(|store| stores.log(store).find("gets no more of it"));
    wait_for("the warning", LONG, is_left_out).unwrap();

    let set = |store, count: &str| {
        let address = stores.address(store).to_string();
        ["ctl", "--address", &address, "set", "replicas", count].map(String::from)
    };
    let (lower, raise) = (set(0, "1"), set(small, "3"));
    wait_for("one voter", LONG, || (run(&lower).0 == 0).then_some(())).unwrap();
    let voter = wait_for("a leader", LONG, || stores.leader()).unwrap();
    (0..3).filter(|store| *store != voter).for_each(|store| stores.kill(store).unwrap());

    let log = stores.data(0).with_file_name("ctl");
    let mut ctl = ChildProcess::start(Path::new(PROGRAM), &raise, &log).unwrap();
    wait_for_text(&log, "the change waits until");
    assert_eq!(ctl.ended(), None);
}
