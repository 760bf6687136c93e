//! Three survivors of five stores, as the program of release 1da3a04 left them after `kill -9`.
//!
//! ```text
//! CTL SET replicas 3, CTL SPLIT at c, g, l, q and v
//! writes across regions, on keys that end in :before, and ONCE 36 1 MSET h:before once m:before once
//! raftkv ctl repair 2 3 --accept-loss
//! the same writes, on keys that end in :after
//! ```
//!
//! The directories are trimmed like those of [`crate::regions`].

use std::fs;

use raftstore::StoreId;
use raftstore::identity::ClusterId;

use crate::stores::{ask, start_some, unpack_stores};

#[test]
fn a_repaired_cluster_keeps_its_data_and_renames_its_logs() {
    let founders = [1, 2, 3, 4, 5].map(StoreId);
    let survivors = [1, 4, 5].map(StoreId);
    let dir = unpack_stores("1da3a04", &survivors);
    let is_renamed = |store: &StoreId| {
        let mut files = fs::read_dir(dir.path().join(format!("store{store}"))).unwrap();
        files.all(|file| file.unwrap().path().extension() != Some("log".as_ref()))
    };

    for (old, new) in [("once", "first"), ("first", "second")] {
        let running = start_some(dir.path(), ClusterId(0), &founders, &survivors);
        for store in &running {
            assert_eq!(ask(store, "ONCE 36 1 MSET h:before once m:before once"), "OK");
            assert_eq!(ask(store, "GET h:before"), old);
            for (key, value) in [("a", "-4"), ("d", "11"), ("m", "once"), ("w", "6")] {
                assert_eq!(ask(store, &format!("GET {key}:before")), value);
                assert_eq!(ask(store, &format!("GET {key}:after")), value);
            }
            assert_eq!(ask(store, "DBSIZE"), "12");
        }

        assert!(survivors.iter().all(is_renamed));
        assert_eq!(ask(&running[0], &format!("SET h:before {new}")), "OK");
        running.iter().for_each(|store| store.stop().unwrap());
    }
}
