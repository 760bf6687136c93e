//! Three stores at cluster version 12, as the programs of releases e217fef, 3042fba and 7845498
//! each left them after `kill -9`.
//!
//! ```text
//! CTL SPLIT m, MSET a 1 z 2, SESSION, ONCE 7 1 INCR z
//! ```
//!
//! The directories are trimmed like those of [`crate::regions`].

use raftstore::identity::ClusterId;

use crate::stores::{STORES, ask, start_cluster, unpack};

#[test]
fn a_cluster_of_version_12_keeps_its_data_and_its_session() {
    for (release, cluster) in
        [("e217fef", 16_668_602_738_811_220_814), ("3042fba", 0), ("7845498", 0)]
    {
        let dir = unpack(release);
        let running = start_cluster(dir.path(), ClusterId(cluster), &STORES);
        for store in &running {
            assert_eq!(ask(store, "ONCE 7 1 INCR z"), "3", "{release}");
            assert_eq!([ask(store, "GET a"), ask(store, "GET z")], ["1", "3"], "{release}");
        }
        running.iter().for_each(|store| store.stop().unwrap());
    }
}
