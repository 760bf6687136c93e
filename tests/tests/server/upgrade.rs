//! A cluster with two versions of the program: the current one, and one that claims to
//! be its successor.

use std::net::TcpListener;

use harness::processes::{LONG, RedisClient, wait_for};
use kv::store::{KvStartError, RunningStore, StoreOptions};
use raftstore::identity::ClusterId;
use raftstore::transport::local::Network;
use raftstore::{RegionId, StoreId, VERSION};
use tempfile::TempDir;

#[test]
fn a_cluster_is_upgraded_store_by_store() {
    let (dir, network) = (TempDir::new().unwrap(), Network::new());
    let start = |id: usize, version: u32| -> Result<RunningStore, KvStartError> {
        let (store, members) = (StoreId(id as u64), vec![StoreId(1), StoreId(2), StoreId(3)]);
        let data = dir.path().join(id.to_string());
        let mut options = StoreOptions::new(store, ClusterId(1), members, data);
        options.node.store.version = version;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        RunningStore::start(options, network.transport(store), listener)
    };
    let reached = |store: &RunningStore| {
        store.node().status(RegionId::FIRST).map_or(0, |status| status.region.version)
    };
    let ask = |store: &RunningStore, command: &[&str], expected: &str| {
        let mut client = RedisClient::open(store.address(), LONG).unwrap();
        let is_there = || client.call(command).ok().filter(|reply| reply.text() == expected);
        wait_for("an answer", LONG, is_there).unwrap();
    };
    let mut stores = [1, 2, 3].map(|id| start(id, VERSION).unwrap());
    for at in 0..3 {
        let all_know = || stores.iter().all(|store| reached(store) == VERSION).then_some(());
        wait_for("the present version", LONG, all_know).unwrap();
        stores[at].stop().unwrap();
        stores[at] = start(at + 1, VERSION + 1).unwrap();
        let value = at.to_string();
        ask(&stores[at], &["SET", "k", &value], "OK");
        ask(&stores[(at + 1) % 3], &["GET", "k"], &value);
    }
    let all_know = || stores.iter().all(|store| reached(store) == VERSION + 1).then_some(());
    wait_for("the next version", LONG, all_know).unwrap();
    stores[0].stop().unwrap();
    // The state on disk may be from before the last upgrade, in which case we need to get the
    // version from the log.
    let refused = match start(1, VERSION) {
        Ok(store) => store.node().wait().unwrap_err().to_string(),
        Err(error) => error.to_string(),
    };
    assert!(refused.ends_with("Install a newer version"), "{refused}");
}
