//! Clusters with two versions of the program. Both are the current code, which claims to be another
//! version.

use std::net::TcpListener;

use harness::processes::{LONG, wait_for};
use kv::store::{KvStartError, RunningStore, StoreOptions};
use raftstore::identity::ClusterId;
use raftstore::transport::local::Network;
use raftstore::{RegionId, StoreId, VERSION};
use tempfile::TempDir;

use crate::regions::{ask, must};

struct Site {
    dir: TempDir,
    network: Network,
}

impl Site {
    fn new() -> Site {
        Site { dir: TempDir::new().expect("a directory"), network: Network::new() }
    }

    fn start(&self, id: usize, version: u32) -> Result<RunningStore, KvStartError> {
        let (store, members) = (StoreId(id as u64), vec![StoreId(1), StoreId(2), StoreId(3)]);
        let data = self.dir.path().join(id.to_string());
        let mut options = StoreOptions::new(store, ClusterId(1), members, data);
        options.db.node.store.version = version;
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        RunningStore::start(options, self.network.transport(store), listener)
    }
}

fn await_version(stores: &[RunningStore], version: u32) {
    let has_it = |store: &RunningStore| {
        store.node().status(RegionId::FIRST).is_some_and(|it| it.region.version == version)
    };
    wait_for("the version", LONG, || stores.iter().all(has_it).then_some(())).expect("a version");
}

#[test]
fn a_cluster_is_upgraded_store_by_store() {
    let site = Site::new();
    let mut stores = [1, 2, 3].map(|id| site.start(id, VERSION).unwrap());
    for at in 0..3 {
        await_version(&stores, VERSION);
        stores[at].stop().unwrap();
        stores[at] = site.start(at + 1, VERSION + 1).unwrap();
        must(stores[at].address(), &format!("SET k {at}"));
        assert_eq!(ask(stores[(at + 1) % 3].address(), "GET k").text(), at.to_string());
    }
    await_version(&stores, VERSION + 1);
    stores[0].stop().unwrap();
    // The state on disk may be from before the last upgrade, in which case we need to get the
    // version from the log.
    let refused = match site.start(1, VERSION) {
        Ok(store) => store.node().wait().unwrap_err().to_string(),
        Err(error) => error.to_string(),
    };
    assert!(refused.ends_with("Install a newer version"), "{refused}");
    stores[1..].iter().for_each(|store| store.stop().unwrap());
}
