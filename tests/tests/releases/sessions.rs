//! Three stores at cluster versions 12 to 14, as the programs of releases e217fef, 3042fba, 7845498,
//! 5b0f033, 5034f54, e1c60e6 and caec97f each left them after `kill -9`.
//!
//! ```text
//! CTL SPLIT m, MSET a 1 z 2, SESSION, ONCE id 1 INCR z
//! since caec97f: SET large (66,000 times x), SETRANGE large 1 patched, CTL SET REPLICAS 3
//! ```
//!
//! The directories are trimmed like those of [`crate::regions`].

use harness::processes::{LONG, wait_for};
use raftstore::RegionId;
use raftstore::disk::{DirDisk, WriteRoute};
use raftstore::identity::ClusterId;
use tempfile::TempDir;

use crate::copy;
use crate::stores::{STORES, ask, start_cluster, unpack};

const CLUSTER_OF_14: u64 = 12_117_564_144_782_533_672;

#[test]
fn a_cluster_of_version_12_or_later_keeps_its_data_and_its_session() {
    for (release, cluster, session) in [
        ("e217fef", 16_668_602_738_811_220_814, 7),
        ("3042fba", 0, 7),
        ("7845498", 0, 7),
        ("5b0f033", 0, 9),
        ("5034f54", 0, 7),
        ("e1c60e6", 0, 7),
        ("caec97f", CLUSTER_OF_14, 7),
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

/// The log has only the changed part of the value.
#[test]
fn a_cluster_of_version_14_keeps_a_patch_and_its_choice_of_voters() {
    let dir = unpack("caec97f");
    let running = start_cluster(dir.path(), ClusterId(CLUSTER_OF_14), &STORES);
    for store in &running {
        assert_eq!(ask(store, "GET large"), format!("xpatched{}", "x".repeat(65_992)));
        let is_chosen = || store.node().status(RegionId::FIRST).filter(|it| it.region.is_chosen);
        wait_for("the choice", LONG, is_chosen).unwrap();
    }
    running.iter().for_each(|store| store.stop().unwrap());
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
