//! Two clusters of three stores with `replicas` 1, as the program of release e1c60e6 left them after
//! `kill -9`. That release doesn't record whether an operator has chosen the number.
//!
//! ```text
//! unsplit   CTL SET REPLICAS 1, MSET a 1 z 2, SESSION, ONCE id 1 INCR z, SET session id
//! split     the same, with CTL SPLIT m after the first command
//! ```
//!
//! The directories are trimmed like those of [`crate::regions`].

use std::path::Path;

use harness::processes::{LONG, wait_for};
use kv::store::RunningStore;
use raftstore::identity::ClusterId;
use raftstore::{RegionId, VERSION};

use crate::stores::{STORES, ask, start_cluster, unpack};

/// Starts the stores, checks the data on each, and waits until all regions have the current version.
fn open_whole(dir: &Path) -> Vec<RunningStore> {
    let running = start_cluster(dir, ClusterId(0), &STORES);
    for store in &running {
        let session = ask(store, "GET session");
        assert_eq!(ask(store, &format!("ONCE {session} 1 INCR z")), "3");
        assert_eq!(["GET a", "GET z", "DBSIZE"].map(|line| ask(store, line)), ["1", "3", "3"]);

        let is_current = || store.node().statuses().iter().all(|it| it.region.version == VERSION);
        wait_for("the version", LONG, || is_current().then_some(())).unwrap();
    }
    running
}

#[test]
fn an_unsplit_cluster_with_one_voter_gets_three() {
    let dir = unpack("e1c60e6/unsplit");
    let running = open_whole(dir.path());
    let voters = || Some(running[0].node().status(RegionId::FIRST)?.region.voters().count());
    wait_for("three voters", LONG, || voters().filter(|count| *count == 3)).unwrap();
    running.iter().for_each(|store| store.stop().unwrap());
}

#[test]
fn a_split_cluster_with_one_voter_keeps_it() {
    let dir = unpack("e1c60e6/split");
    let running = open_whole(dir.path());
    let first = running[0].node().status(RegionId::FIRST).unwrap().region;
    assert!(first.is_chosen && first.replicas == 1, "{first:?}");
    running.iter().for_each(|store| store.stop().unwrap());
}
