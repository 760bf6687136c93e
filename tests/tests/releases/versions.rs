//! Data of an old cluster version needs only a majority to reach the previous release's.

use harness::processes::{LONG, wait_for};
use kv::store::RunningStore;
use raftstore::cluster::OLDEST_VERSION;
use raftstore::identity::{Claim, ClusterId, Settings};
use raftstore::transport::local::Network;
use raftstore::{StoreId, VERSION};

use crate::simulated;
use crate::stores::{CLUSTER, STORES, ask, options, start_on, unpack};

/// A release, the id of its cluster, and a key with its value.
type Fixture = (&'static str, ClusterId, [&'static str; 2]);

const VERSION_3: Fixture = ("182da50", CLUSTER, ["tail", "kept"]);
const VERSION_8: Fixture = ("97356ae", ClusterId(0), ["d:renamed", "abxyz"]);
const VERSION_12: Fixture = ("e217fef", ClusterId(16_668_602_738_811_220_814), ["z", "3"]);
const VERSION_13: Fixture = ("e1c60e6", ClusterId(0), ["z", "3"]);

/// Checks that a store has the old key and these new ones, and this version in all regions.
fn serves(store: &RunningStore, [key, value]: [&str; 2], new: &str, version: u32) {
    assert_eq!(ask(store, &format!("GET {key}")), value);
    assert_eq!([ask(store, "GET b:new"), ask(store, "GET y:new")], [new; 2]);
    let is_current = || store.node().statuses().iter().all(|it| it.region.version == version);
    wait_for("the version", LONG, || is_current().then_some(())).unwrap();
}

fn write(store: &RunningStore, value: &str) {
    assert_eq!(ask(store, &format!("MSET b:new {value} y:new {value}")), "OK");
}

#[test]
fn two_of_three_stores_serve_and_the_third_catches_up() {
    for (release, cluster, pair) in [VERSION_3, VERSION_8, VERSION_12, VERSION_13] {
        let (dir, network) = (unpack(release), Network::new());
        let start = |id| start_on(&network, options(dir.path(), cluster, &STORES, StoreId(id)));

        let [one, three] = [1, 3].map(start);
        assert_eq!(ask(&one, "CTL SPLIT x"), "OK", "{release}");
        write(&one, "1");
        [&one, &three].into_iter().for_each(|store| serves(store, pair, "1", OLDEST_VERSION));

        // From here on, no write commits without the store that was down.
        let two = start(2);
        serves(&two, pair, "1", VERSION);
        one.stop().unwrap();
        write(&three, "2");
        serves(&two, pair, "2", VERSION);
        [two, three].iter().for_each(|store| store.stop().unwrap());
    }
}

fn repair((release, cluster, pair): Fixture) {
    let dir = unpack(release);
    let store = start_on(&Network::new(), options(dir.path(), cluster, &STORES, StoreId(1)));
    let is_done = || ask(&store, "CTL REPAIR 2 3 --accept-loss").contains("state=done");
    wait_for("the repair", LONG, || is_done().then_some(())).unwrap();

    write(&store, "1");
    serves(&store, pair, "1", VERSION);
    store.stop().unwrap();
}

#[test]
fn the_last_store_is_repaired() {
    std::thread::scope(|scope| {
        for fixture in [VERSION_3, VERSION_8, VERSION_12, VERSION_13] {
            scope.spawn(move || repair(fixture));
        }
    });
}

#[test]
fn both_sides_of_a_mixed_cluster_name_the_store_to_upgrade() {
    let (release, cluster, _) = VERSION_13;
    let [new, old] = [1, 2].map(|id| {
        let disk = simulated(&format!("{release}/store{id}"));
        Claim::new(disk.mount(), StoreId(id), cluster, &STORES).unwrap()
    });
    old.set_settings(Settings { newest: 13, ..Settings::default() });

    let says = new.meet(&old.hello(StoreId(1))).unwrap_err().to_string();
    assert!(says.starts_with("store 2 only") && says.ends_with("Upgrade that store"), "{says}");
    let says = old.meet(&new.hello(StoreId(2))).unwrap_err().to_string();
    assert!(says.ends_with("Upgrade this store"), "{says}");
}

#[test]
fn a_store_that_is_too_old_gets_no_entry_until_it_is_upgraded() {
    let (release, cluster, pair) = VERSION_13;
    let (dir, network) = (unpack(release), Network::new());
    let start = |id, version| {
        let mut options = options(dir.path(), cluster, &STORES, StoreId(id));
        options.db.node.store.version = version;
        start_on(&network, options)
    };

    let (old, new) = (start(3, 13), [1, 2].map(|id| start(id, VERSION)));
    write(&new[0], "1");
    serves(&new[1], pair, "1", OLDEST_VERSION);
    assert!(
        old.node()
            .statuses()
            .iter()
            .all(|it| it.leader.is_none() && it.region.version < OLDEST_VERSION)
    );
    old.stop().unwrap();

    let upgraded = start(3, VERSION);
    serves(&upgraded, pair, "1", VERSION);
    new.iter().chain([&upgraded]).for_each(|store| store.stop().unwrap());
}
