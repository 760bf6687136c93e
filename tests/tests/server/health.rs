//! What probes, metrics and `ctl` say about a cluster that is in trouble.

use std::fs;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use harness::processes::{ChildProcess, LONG, Ports, ProcessCluster, RedisReply, wait_for};
use kv::KvCallback;
use kv::bench::{LocalCluster, Sync};
use kv::http::Page;
use kv::store::RunningStore;
use raftstore::{RegionId, StoreId};
use tempfile::TempDir;

use crate::PROGRAM;
use crate::program::run;
use crate::regions::{Fields, ask, list_until, must, settled, start_current};

/// A store that has joined with a port for metrics.
struct Watched {
    at: SocketAddr,
    ports: Ports,
}

impl Watched {
    fn join(stores: &mut ProcessCluster, variable: &str) -> Watched {
        let ports = Ports::reserve().unwrap();
        let metrics = format!("RAFTKV_METRICS=127.0.0.1:{}", ports.at(0));
        stores.set_variables(stores.count(), vec![metrics, variable.to_owned()]);
        let store = stores.add().unwrap();
        Watched { at: stores.address(store), ports }
    }

    /// Waits until the response for a path contains all of these.
    fn await_page(&self, path: &str, parts: &[&str]) {
        let mut last = String::new();
        let outcome = wait_for(path, LONG, || {
            let mut socket = TcpStream::connect(("127.0.0.1", self.ports.at(0))).ok()?;
            socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
            last = std::io::read_to_string(socket).ok()?;
            parts.iter().all(|part| last.contains(part)).then_some(())
        });
        outcome.unwrap_or_else(|why| panic!("{why}: {parts:?}:\n{last}"));
    }
}

fn names_a_master(at: SocketAddr) -> bool {
    let reply = ask(at, "SENTINEL MASTER raftkv");
    let RedisReply::Array(fields) = &reply else { panic!("{reply:?}") };
    fields.iter().any(|flags| flags.text() == "master")
}

#[test]
fn a_learner_that_is_cut_off_says_so_and_lists_the_stores_by_itself() {
    let mut stores = start_current(1);
    must(stores.address(0), "CTL SPLIT m");
    let learner = Watched::join(&mut stores, "RAFTKV_ZONE=b");
    learner.await_page("/ready", &[" 200 "]);
    wait_for("a master", LONG, || names_a_master(learner.at).then_some(())).unwrap();
    // It can only list its zone once that is in its own replica of region 1.
    learner.await_page("/metrics", &["raftkv_store_trouble{store=\"1\",kind=\"silent\"} 0\n"]);
    list_until(learner.at, "CTL STORES", |all| {
        all.last().is_some_and(|it| it.contains_key("zone"))
    });
    must(learner.at, "CTL SET REGION-BYTES 1MiB");
    wait_for("the entry", LONG, || {
        (ask(learner.at, "CTL GET REGION-BYTES") != RedisReply::Integer(0)).then_some(())
    })
    .unwrap();

    stores.pause(0).unwrap();
    learner.await_page("/metrics", &["raftkv_store_trouble{store=\"1\",kind=\"silent\"} 1\n"]);
    learner.await_page("/metrics", &["raftkv_server_is_in_touch 0\n"]);
    learner.await_page("/ready", &[" 503 ", "out of touch with the cluster; "]);
    assert!(!names_a_master(learner.at));

    // Without retries, since a store that asks the leader would get `TRYAGAIN`.
    let listed = stores.ask(1, &["CTL", "STORES"]).unwrap().text();
    let [first, own] = listed.lines().collect::<Vec<_>>()[..] else { panic!("{listed}") };
    assert!(first.contains(" state=silent") && first.contains(" regions="), "{listed}");
    assert!(own.contains(" zone=b regions=") && own.contains(" memory="), "{listed}");
    assert!(!first.contains(" votes=0") && own.contains(" votes=0"), "{listed}");

    stores.resume(0).unwrap();
    learner.await_page("/ready", &[" 200 "]);
}

#[test]
fn a_store_without_replicas_reports_lost_regions_and_stays_ready_without_the_first() {
    let dir = TempDir::new().unwrap();
    let cluster = LocalCluster::start(dir.path(), 3, Sync::Always, |_| {}).unwrap();
    must(cluster.address(), "CTL SET REPLICAS 1");
    cluster.split(8).unwrap();
    let all = list_until(cluster.address(), "CTL REGIONS", |all| all[0]["voters"].len() == 1);
    let voter: usize = all[0]["voters"].parse().unwrap();
    let [lost, holder, observer] = [2, 0, 1].map(|k| &cluster.stores()[(voter + k) % 3]);

    // Region 1 and its neighbor are on one store, and all others on a second one.
    let homes = || [lost, lost].into_iter().chain([holder; 7]).map(RunningStore::store);
    for (region, home) in all.iter().zip(homes()).skip(1) {
        let place = || {
            let (callback, answer) = KvCallback::pair();
            holder.service().place(RegionId(region["id"].parse().unwrap()), vec![home], callback);
            answer.recv().unwrap().ok()
        };
        wait_for("a move", LONG, place).unwrap();
    }
    let is_home = |(it, home): (&Fields, StoreId)| {
        let is_there = |name: &str| it.get(name) == Some(&home.to_string());
        is_there("voters") && is_there("leader") && !it.contains_key("moving_to")
    };
    for store in [holder, observer] {
        list_until(store.address(), "CTL REGIONS", |all| all.iter().zip(homes()).all(is_home));
    }
    let shows = |path: &str, text: &str| {
        let is_shown = || matches!(observer.page(path), Some(Page::Text(it)) if it.contains(text));
        wait_for(text, LONG, || is_shown().then_some(())).unwrap();
    };
    // The directory names a store until its replica is gone, and can't change without region 1.
    let held = format!("\nraftkv_store_regions{{store=\"{}\"}} 7\n", holder.store());
    shows("/metrics", &held);
    lost.stop().unwrap();

    shows("/ready", "ready; 2 of 9 regions have no leader\n");
    shows("/metrics", "\nraftkv_regions_without_leader 2\n");
    shows("/metrics", &format!("_trouble{{store=\"{}\",kind=\"silent\"}} 1\n", lost.store()));
    shows("/metrics", &held);
    wait_for("a master", LONG, || names_a_master(observer.address()).then_some(())).unwrap();
    list_until(observer.address(), "CTL REGIONS", |all| {
        !all[1].contains_key("leader") && all[1].contains_key("age")
    });
    must(observer.address(), "SET z 1");
    cluster.stop().unwrap();
}

#[test]
fn a_removal_without_room_says_what_is_lacking_and_ends_once_there_is_room() {
    let mut stores = start_current(1);
    let large = stores.address(0);
    must(large, "CTL SPLIT m");
    let value = "v".repeat(3 << 20);
    for key in (0..12).map(|n| format!("x{n}")) {
        let set = || stores.ask(0, &["SET", &key, &value]).filter(RedisReply::is_ok);
        wait_for("a large write", LONG, set).unwrap();
    }
    settled(large, 3);
    let small = Watched::join(&mut stores, "RAFTKV_MAX_MEMORY=32mb");
    list_until(small.at, "CTL STORES", |all| all.iter().all(|it| it.contains_key("memory")));

    let address = small.at.to_string();
    let remove = ["ctl", "--address", &address, "remove", "1"];
    let is_explained = |says: String| {
        let parts = ["store 1 can't leave yet: ", " MiB on store 2. ", "ctl keep 1"];
        parts.iter().all(|part| says.contains(part)).then_some(())
    };
    wait_for("the reason", LONG, || is_explained(run(&[&remove[..], &["--no-wait"]].concat()).1))
        .unwrap();
    small.await_page("/metrics", &["raftkv_store_has_shortage{store=\"1\"} 1\n"]);

    let log = stores.data(0).with_file_name("ctl");
    let args: Vec<String> = remove.map(String::from).into();
    let start = || ChildProcess::start(Path::new(PROGRAM), &args, &log).unwrap();
    let (mut waiting, says) = (start(), || fs::read_to_string(&log).unwrap());
    wait_for("the reason while waiting", LONG, || {
        // It gives up if the removal itself meets an election.
        if waiting.ended().is_some() {
            waiting = start();
        }
        is_explained(says())
    })
    .unwrap();

    must(small.at, "FLUSHALL");
    assert!(wait_for("the removal", LONG, || waiting.ended()).unwrap().success(), "{}", says());
    assert_eq!(says().matches("no memory").count(), 1, "{}", says());
}
