//! Three stores at cluster version 12 or 13, as the programs of releases e217fef, 3042fba, 7845498,
//! 5b0f033, 5034f54 and e1c60e6 each left them after `kill -9`.
//!
//! ```text
//! CTL SPLIT m, MSET a 1 z 2, SESSION, ONCE id 1 INCR z
//! ```
//!
//! The directories are trimmed like those of [`crate::regions`].

use raftstore::disk::{DirDisk, WriteRoute};
use raftstore::identity::ClusterId;
use tempfile::TempDir;

use crate::copy;
use crate::stores::{STORES, ask, start_cluster, unpack};

#[test]
fn a_cluster_of_version_12_or_13_keeps_its_data_and_its_session() {
    for (release, cluster, session) in [
        ("e217fef", 16_668_602_738_811_220_814, 7),
        ("3042fba", 0, 7),
        ("7845498", 0, 7),
        ("5b0f033", 0, 9),
        ("5034f54", 0, 7),
        ("e1c60e6", 0, 7),
    ] {
        let dir = unpack(release);
        let running = start_cluster(dir.path(), ClusterId(cluster), &STORES);
        for store in &running {
            assert_eq!(ask(store, &format!("ONCE {session} 1 INCR z")), "3", "{release}");
            assert_eq!([ask(store, "GET a"), ask(store, "GET z")], ["1", "3"], "{release}");
        }
        running.iter().for_each(|store| store.stop().unwrap());
    }
}

/// The founder was killed before the others had started, so its log still ends in `.log`.
#[test]
fn a_founder_that_waited_begins_its_cluster() {
    let dir = TempDir::new().unwrap();
    copy(
        "5034f54/waiting",
        &DirDisk::open_with(dir.path().join("store1"), WriteRoute::Written).unwrap(),
    );
    let running = start_cluster(dir.path(), ClusterId(0), &STORES);
    assert_eq!([ask(&running[1], "SET a 1"), ask(&running[0], "GET a")], ["OK", "1"]);
    running.iter().for_each(|store| store.stop().unwrap());
}
