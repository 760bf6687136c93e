//! Clusters with two versions of the program. Both are the current code, which claims to be another
//! version.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};

use harness::processes::{LONG, RedisClient, wait_for};
use kv::store::{KvStartError, RunningStore, StoreOptions};
use parking_lot::Mutex;
use raftstore::identity::ClusterId;
use raftstore::transport::local::Network;
use raftstore::{RegionId, StoreId, VERSION};
use tempfile::TempDir;

use crate::regions::{ask, list_until, must};
use crate::zones::StopOnDrop;

/// The last version without zones, and without the health of stores in their beats.
const BEFORE_ZONES: u32 = 6;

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
        options.node.store.version = version;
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

#[test]
#[ignore = "long"]
fn a_split_cluster_gets_zones_under_load_once_its_last_store_is_upgraded() {
    let site = Site::new();
    let mut stores = [1, 2, 3].map(|id| site.start(id, BEFORE_ZONES).unwrap());
    await_version(&stores, BEFORE_ZONES);
    ["a", "m"].iter().for_each(|key| must(stores[0].address(), &format!("CTL SPLIT {key}")));

    let (door, is_over) = (Mutex::new(stores[0].address()), AtomicBool::new(false));
    let write = || {
        let numbers = (0_u64..).take_while(|_| !is_over.load(Ordering::Relaxed));
        let is_acknowledged = |n: &u64| {
            let (at, words) =
                (*door.lock(), ["MSET", &format!("a{n}"), "v", &format!("z{n}"), "v"]);
            let reply = RedisClient::open(at, LONG).and_then(|mut it| it.call(&words));
            reply.is_ok_and(|reply| reply.is_ok())
        };
        numbers.filter(is_acknowledged).collect::<Vec<u64>>()
    };
    let acknowledged = std::thread::scope(|scope| {
        let (stop, writer) = (StopOnDrop(&is_over), scope.spawn(write));
        for at in 0..3 {
            let other = stores[(at + 1) % 3].address();
            *door.lock() = other;
            let size = ask(other, "DBSIZE");
            wait_for("a write", LONG, || (ask(other, "DBSIZE") != size).then_some(())).unwrap();
            if at == 2 {
                let refusal = ask(other, "CTL SET LEADER-ZONE z0").text();
                assert!(refusal.ends_with("upgrade them first"), "{refusal}");
            }

            stores[at].stop().unwrap();
            stores[at] = site.start(at + 1, VERSION).unwrap();
            stores[at].service().set_zone(Some(format!("z{at}").parse().unwrap()));
        }
        drop(stop);
        writer.join().unwrap()
    });

    let at = stores[0].address();
    list_until(at, "CTL STORES", |all| all.iter().all(|it| it.contains_key("zone")));
    must(at, "CTL SET LEADER-ZONE z1");
    list_until(at, "CTL REGIONS", |all| {
        all.iter().all(|it| it.get("leader").is_some_and(|id| id == "2"))
    });
    assert!(!acknowledged.is_empty());
    for n in acknowledged {
        assert_eq!(ask(at, &format!("EXISTS a{n} z{n}")).text(), "2", "write {n}");
    }
    stores.iter().for_each(|store| store.stop().unwrap());
}
