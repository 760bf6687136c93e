//! Three stores with zones and settings, as the program of release 97356ae left them after
//! `kill -9`, with batches in flight.
//!
//! ```text
//! CTL SPLIT at c, g, l, q and v, CTL SET leader-zone b, CTL SET region-bytes auto
//! MSET, a pipeline, a transaction and a script across regions, on keys that end in :before
//! ONCE 23 1 MSET h:before once m:before once
//! MSETNX a:new 1.5 w:new abc, INCRBYFLOAT a:new 0.25, SETRANGE w:new 2 xyz
//! COPY a:new m:copy, RENAME w:new d:renamed
//! MULTI, SET b:N 1, DEL b:N, SET y:N 1, DEL y:N, EXEC for each N below 600, from 12 clients
//! ```
//!
//! The directories are trimmed like those of [`crate::regions`].

use raftstore::identity::ClusterId;

use crate::stores::{STORES, ask, start_cluster, unpack};

const PAIRS: [(&str, &str); 8] = [
    ("a:before", "-4"),
    ("d:before", "11"),
    ("m:before", "once"),
    ("w:before", "6"),
    ("z:before:lasts", "a century"),
    ("a:new", "1.75"),
    ("m:copy", "1.75"),
    ("d:renamed", "abxyz"),
];

#[test]
fn a_cluster_with_batches_in_flight_keeps_its_data_and_releases_its_locks() {
    let dir = unpack("97356ae");
    let contested: String = (0..600).map(|n| format!(" b:{n} y:{n}")).collect();

    for (old, new) in [("once", "first"), ("first", "second")] {
        let running = start_cluster(dir.path(), ClusterId(0), &STORES);
        for store in &running {
            // After the restart, executing the retry again would show in the value.
            assert_eq!(ask(store, "ONCE 23 1 MSET h:before once m:before once"), "OK");
            assert_eq!(ask(store, "GET h:before"), old);
            for (key, value) in PAIRS {
                assert_eq!(ask(store, &format!("GET {key}")), value, "{key}");
            }
            assert_eq!(ask(store, "DBSIZE"), "9");
        }

        assert_eq!(ask(&running[0], &format!("DEL{contested}")), "0");
        assert_eq!(ask(&running[0], &format!("SET h:before {new}")), "OK");
        running.iter().for_each(|store| store.stop().unwrap());
    }
}
