//! Stores in zones: the option, the leader zone, and the loss of a whole zone.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use harness::processes::{LONG, ProcessCluster, RedisClient, wait_for};

use crate::program::run;
use crate::regions::{Fields, ask, list_until, must, start_current};

/// Starts a store again with this variable, such as `RAFTKV_ZONE=a`.
fn restart(stores: &mut ProcessCluster, store: usize, variable: &str) {
    // It only handles signals once it runs.
    ask(stores.address(store), "PING");
    stores.stop(store).unwrap();
    stores.set_variables(store, vec![variable.to_owned()]);
    stores.start_one(store).unwrap();
}

/// Waits until `CTL STORES` shows these zones, with `-` for a store without one.
fn await_zones(at: SocketAddr, zones: &[&str]) {
    list_until(at, "CTL STORES", |all| {
        all.iter().map(|it| it.get("zone").map_or("-", String::as_str)).eq(zones.iter().copied())
    });
}

fn await_info(at: SocketAddr, line: &str) {
    let is_shown = || ask(at, "INFO raft").text().lines().any(|it| it == line).then_some(());
    wait_for(line, LONG, is_shown).unwrap();
}

#[test]
fn a_bad_name_is_refused_before_anything_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    for name in ["", "a b", "a,b", "none", &"z".repeat(65)] {
        let (code, says) = run(&["server", "--data", data.to_str().unwrap(), "--zone", name]);
        assert!(code == 2 && says.contains("for '--zone <NAME>': "), "{name}: {code}: {says}");
        assert_eq!(says.contains("use --unset zone"), ["", "none"].contains(&name), "{says}");
    }
    assert!(!data.exists());
}

#[test]
fn a_zone_is_given_when_joining_and_remembered_until_it_is_unset() {
    let mut stores = start_current(1);
    stores.set_variables(1, vec!["RAFTKV_ZONE=east".to_owned()]);
    stores.add().unwrap();
    let (first, second) = (stores.address(0), stores.address(1));
    await_zones(first, &["-", "east"]);
    assert_eq!(ask(first, "CTL STORES").text().matches("missing=zone").count(), 1);
    await_info(first, "zone:none");

    restart(&mut stores, 1, "RAFTKV_ZONE=");
    await_info(second, "zone:east");

    assert_eq!(ask(first, "CTL GET LEADER-ZONE").text(), "none");
    let refusal = ask(first, "CTL SET LEADER-ZONE west");
    assert!(refusal.is_error("ERR no store is in that zone"), "{refusal:?}");
    for zone in ["east", "none"] {
        must(first, &format!("CTL SET LEADER-ZONE {zone}"));
        await_info(second, &format!("leader_zone:{zone}"));
        assert_eq!(ask(second, "CTL GET LEADER-ZONE").text(), zone);
    }

    restart(&mut stores, 1, "RAFTKV_UNSET=zone");
    await_zones(first, &["-", "-"]);
    await_info(second, "zone:none");
    stores.check().unwrap();
}

/// Each has a writer.
const REGIONS: usize = 8;

/// Writes new keys to one region until the test is over, and returns those that were acknowledged.
fn write(at: SocketAddr, region: usize, count: &AtomicU64, is_over: &AtomicBool) -> Vec<String> {
    let mut client = RedisClient::open(at, LONG).unwrap();
    let keys = (0..).map(|n| format!("k{region}:{n}"));
    let keys = keys.take_while(|_| !is_over.load(Ordering::Relaxed));
    let acknowledged = keys.filter(|key| client.ask(&format!("SET {key} v")).is_ok());
    acknowledged.inspect(|_| _ = count.fetch_add(1, Ordering::Relaxed)).collect()
}

/// Stops the writers, also if the test fails.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "long"]
fn six_stores_lose_the_zone_of_their_leaders_under_load() {
    const ZONES: [&str; 6] = ["a", "a", "b", "b", "c", "c"];
    let mut stores = start_current(6);
    let at = stores.address(5);
    must(at, "CTL SET REPLICAS 3");
    (1..REGIONS).for_each(|region| must(at, &format!("CTL SPLIT k{region}")));
    for (store, zone) in ZONES.iter().enumerate() {
        restart(&mut stores, store, &format!("RAFTKV_ZONE={zone}"));
    }
    await_zones(at, &ZONES);
    must(at, "CTL SET LEADER-ZONE a");

    let is_in_place = |it: &Fields| {
        it.get("zones").is_some_and(|zones| zones == "a,b,c")
            && it.get("leader").is_some_and(|leader| leader == "1" || leader == "2")
            && ["moving_to", "pending", "crowded"].iter().all(|name| !it.contains_key(*name))
    };
    let are_in_place = |all: &[Fields]| all.len() == REGIONS + 1 && all.iter().all(is_in_place);
    list_until(at, "CTL REGIONS", are_in_place);

    let (counts, is_over) = ([(); REGIONS].map(|()| AtomicU64::new(0)), AtomicBool::new(false));
    let await_writes = || {
        for (region, count) in counts.iter().enumerate() {
            let goal = count.load(Ordering::Relaxed) + 10;
            let is_served = || (count.load(Ordering::Relaxed) >= goal).then_some(());
            wait_for(&format!("writes to k{region}"), LONG, is_served).unwrap();
        }
    };
    let acknowledged: Vec<String> = std::thread::scope(|scope| {
        let stop = StopOnDrop(&is_over);
        let start = |(region, count)| {
            let (survivor, is_over) = (stores.address(2 + region % 4), &is_over);
            scope.spawn(move || write(survivor, region, count, is_over))
        };
        let writers: Vec<_> = counts.iter().enumerate().map(start).collect();

        await_writes();
        (0..2).for_each(|store| stores.kill(store).unwrap());
        await_writes();
        drop(stop);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });

    for keys in acknowledged.chunks(1000) {
        let found = ask(at, &format!("EXISTS {}", keys.join(" ")));
        assert_eq!(found.text(), keys.len().to_string(), "from {}", keys[0]);
    }

    stores.heal().unwrap();
    list_until(at, "CTL REGIONS", are_in_place);
    stores.check().unwrap();
}
