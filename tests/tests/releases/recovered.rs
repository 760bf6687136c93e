//! What the program of release 42b66ea has left of three stores, each time after `kill -9`.
//!
//! ```text
//! SET a before, SET z before, SESSION, ONCE id 1 INCR count, SET kept id
//! raftkv backup                             unsplit/backup
//! raftkv recover on copies of the stores    recovered/store1, recovered/store3
//! CTL SET replicas 2, and 3 again
//! raftkv recover on a copy                  changed/store3
//! CTL SPLIT m, MSET a after z after         store1, store2, store3
//! ```
//!
//! The directories are trimmed like those of [`crate::regions`].

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use kv::store::{KvStartError, RunningStore, StoreOptions};
use raftstore::StoreId;
use raftstore::disk::{DirDisk, WriteRoute};
use raftstore::identity::StoreFile;
use raftstore::transport::local::Network;
use tempfile::TempDir;

use crate::stores::{STORES, ask, raftkv, start, unpack, unpack_stores};

/// Starts a store as its file `store` describes it, without any other.
pub(crate) fn start_alone(data: &Path) -> Result<RunningStore, KvStartError> {
    let record =
        StoreFile::read(&DirDisk::open_with(data, WriteRoute::Written).unwrap()).unwrap().unwrap();
    let options = StoreOptions::new(
        record.store,
        record.standing.cluster,
        record.founders(),
        data.to_owned(),
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    RunningStore::start(options, Network::new().transport(record.store), listener)
}

fn must_have_data(store: &RunningStore, value: &str) {
    assert_eq!(["GET a", "GET z"].map(|line| ask(store, line)), [value; 2]);
    assert_eq!(ask(store, &format!("ONCE {} 1 INCR count", ask(store, "GET kept"))), "1");
    assert_eq!(ask(store, "DBSIZE"), "4");
}

#[test]
fn a_split_cluster_keeps_its_data_and_sessions() {
    let dir = unpack("42b66ea");
    for _ in 0..2 {
        let running = start(dir.path(), &STORES);
        running.iter().for_each(|store| must_have_data(store, "after"));
        running.iter().for_each(|store| store.stop().unwrap());
    }
}

#[test]
fn store_old_may_lie_there_but_is_refused_when_it_is_put_back() {
    for (fixture, id) in [("recovered", 1), ("recovered", 3), ("changed", 3)] {
        for has_run in [false, true] {
            let dir = unpack_stores(&format!("42b66ea/{fixture}"), &[StoreId(id)]);
            let data = dir.path().join(format!("store{id}"));
            let serve = || {
                let store = start_alone(&data).unwrap();
                must_have_data(&store, "before");
                store.stop().unwrap();
            };
            if has_run {
                serve();
            }

            fs::copy(data.join("store.old"), data.join("store")).unwrap();
            let error = start_alone(&data).err();
            assert!(
                matches!(error, Some(KvStartError::OtherFounders { .. })),
                "{fixture} {id}: {error:?}"
            );

            let old = unpack("42b66ea");
            fs::rename(old.path().join("store2"), dir.path().join("old")).unwrap();
            let mixed = raftkv(&data, "recover . ../old --backup ../saved --accept-loss");
            assert_eq!(mixed.status.code(), Some(3));

            assert!(raftkv(&data, "recover . --yes").status.success());
            assert!(!data.join("store.old").exists());
            serve();
        }
    }
}

#[test]
fn the_same_old_data_never_gives_out_a_session_id_twice() {
    let restored = || {
        let dir = TempDir::new().unwrap();
        crate::copy(
            "42b66ea/unsplit",
            &DirDisk::open_with(dir.path(), WriteRoute::Written).unwrap(),
        );
        (dir, "restore backup store1 --id 1 --peers 1=127.0.0.1:1")
    };
    let recovered = |release| (unpack(release), "recover store1 --yes");
    let oldest = ["5934fe6", "5934fe6", "182da50"].map(recovered);

    let mut last = 0;
    for (dir, command) in [restored(), restored()].into_iter().chain(oldest) {
        assert!(raftkv(dir.path(), command).status.success());
        let store = start_alone(&dir.path().join("store1")).unwrap();
        let id: u64 = ask(&store, "SESSION").parse().unwrap();
        assert!(id > last.max(1 << 40), "{id} after {last}");
        assert_eq!(ask(&store, &format!("ONCE {id} 1 INCR new")), "1");
        store.stop().unwrap();
        last = id;
    }
}
