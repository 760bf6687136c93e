//! The three stores of a split cluster, as the program of release aae9b13 left them after `kill -9`.
//!
//! ```text
//! CTL SPLIT g, CTL SPLIT p, the commands below with `checkpoint` as NAME
//! CTL SPLIT t, CTL MERGE of the region at p, during which each store wrote a checkpoint
//! CTL SPLIT m, the commands below with `tail` as NAME
//!
//! MSET a:NAME 1 h:NAME 1 n:NAME 1 z:NAME 1
//! WATCH a:NAME z:NAME, MULTI, INCR a:NAME, INCR z:NAME, EXEC
//! WATCH h:NAME, INCR h:NAME, MULTI, DEL a:NAME z:NAME, EXEC (aborted)
//! SESSION, ONCE id 1 INCR n:NAME, SET session:NAME id
//! SET expires:NAME later PXAT 7258118400000, SET expired:NAME gone PX 1
//! ```
//!
//! To keep the directories small, the logs lack most of the zeros at their end, and the files that
//! only reserve space are left out.

use harness::processes::{LONG, wait_for};
use kv::store::RunningStore;
use kv::{CheckpointOptions, KvMachine};
use raftstore::Machine;

use crate::simulated;
use crate::stores::{STORES, ask, start, unpack};

const RELEASE: &str = "aae9b13";

/// Returns the range and the voters of each region.
fn regions(store: &RunningStore) -> Vec<String> {
    let is_stable =
        |field: &&str| ["start=", "end=", "voters="].iter().any(|name| field.starts_with(name));
    let row = |line: &str| line.split(' ').filter(is_stable).collect::<Vec<_>>().join(" ");
    ask(store, "CTL REGIONS").lines().map(row).collect()
}

fn assert_old_data(store: &RunningStore) {
    for name in ["checkpoint", "tail"] {
        // The retry comes first, so that executing it again would show in the value.
        let session = ask(store, &format!("GET session:{name}"));
        assert_eq!(ask(store, &format!("ONCE {session} 1 INCR n:{name}")), "2");
        for key in ["a", "h", "n", "z"] {
            assert_eq!(ask(store, &format!("GET {key}:{name}")), "2", "{key}:{name}");
        }

        assert_eq!(ask(store, &format!("GET expires:{name}")), "later");
        assert_eq!(ask(store, &format!("PEXPIRETIME expires:{name}")), "7258118400000");
        assert_eq!(ask(store, &format!("EXISTS expired:{name}")), "0");
    }

    let bounds = ["", r"\x00", "g", "m", "t", ""];
    let row = |range: &[&str]| format!(r#"start="{}" end="{}" voters=1,2,3"#, range[0], range[1]);
    let expected: Vec<_> = bounds.windows(2).map(row).collect();
    // Each store answers from its own directory, which may be lagging.
    wait_for("all regions", LONG, || (regions(store) == expected).then_some(()))
        .unwrap_or_else(|why| panic!("{why}: {:?}", regions(store)));
}

#[test]
fn the_checkpoints_precede_the_end_of_the_merge_and_the_last_split() {
    for store in STORES {
        let disk = simulated(&format!("{RELEASE}/store{store}"));
        let machine = KvMachine::open(disk.mount(), CheckpointOptions::default(), []).unwrap();

        let mut starts: Vec<_> =
            machine.recovered().into_iter().map(|state| state.region.start_key.clone()).collect();
        starts.sort();
        assert_eq!(starts, ["", "\0", "g", "p", "t"].map(str::as_bytes), "store {store}");
    }
}

#[test]
fn a_split_cluster_keeps_its_data_and_takes_writes_across_regions() {
    let dir = unpack(RELEASE);
    let new_keys = ["b", "i", "o", "y"];

    let running = start(dir.path(), &STORES);
    for store in &running {
        assert_old_data(store);
        assert_eq!(ask(store, "DBSIZE"), "12");
    }
    let pairs = new_keys.map(|key| format!("{key} new")).join(" ");
    assert_eq!(ask(&running[0], &format!("MSET {pairs}")), "OK");
    running.into_iter().for_each(|store| store.stop().unwrap());

    let running = start(dir.path(), &STORES);
    for store in &running {
        assert_old_data(store);
        assert_eq!(new_keys.map(|key| ask(store, &format!("GET {key}"))), ["new"; 4]);
        assert_eq!(ask(store, "DBSIZE"), "16");
    }
    running.iter().for_each(|store| store.stop().unwrap());
}
