//! `raftkv bench`: its output, and whether it notices lost writes.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use harness::processes::{ChildProcess, LONG, Ports, RedisClient, RedisReply, wait_for};
use kv::bench::{LocalCluster, Sync};
use raftstore::platform::is_ignored;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::PROGRAM;

/// Runs a short `raftkv bench`, and returns its exit code, output and errors.
fn bench(dir: &Path, args: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(PROGRAM);
    command.args(["bench"]).args(args).args(["--duration", "0.3", "--warm-up", "0.1"]);
    let output = command.current_dir(dir).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn a_split_cluster_is_measured_and_verified() {
    let dir = TempDir::new().unwrap();
    for workload in ["commit", "mixed"] {
        let args = [workload, "--regions", "5", "--clients", "2", "--batch", "4"];
        let (code, table, errors) = bench(dir.path(), &args);
        assert_eq!(code, Some(0), "{errors}");
        assert!(
            table.contains("5 regions, 3 stores") && table.contains("none is missing"),
            "{table}"
        );
    }

    for args in [&["--regions", "0"][..], &["put", "--regions", "2", "--address", "127.0.0.1:1"]] {
        let (code, _, errors) = bench(dir.path(), args);
        assert!(code == Some(2) && errors.contains("--regions"), "{errors}");
    }
}

#[test]
fn table_json_and_page_agree() {
    wait_for("a run with answers at each point", LONG, check_table_json_and_page).unwrap();
}

/// Returns `None` if a point has no answers. One slow sync can outlast its 300 ms.
fn check_table_json_and_page() -> Option<()> {
    let dir = TempDir::new().unwrap();
    let files = ["--json", "figures.json", "--html", "figures.html"];
    let args = [&["mixed", "--clients", "2,8", "--payload", "64,99"][..], &files].concat();
    let (code, table, errors) = bench(dir.path(), &args);
    assert_eq!(code, Some(0), "{errors}");
    assert!(table.contains("3 stores in this process, synced"), "{table}");
    assert!(table.contains("acknowledged writes on 1280 keys: none is missing"), "{table}");
    assert!(!dir.path().join("raftkv-bench-data").exists(), "its data is removed");

    let json = fs::read_to_string(dir.path().join("figures.json")).unwrap();
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["workload"], &json["sync"]), (&"mixed".into(), &"synced".into()));
    assert!(json["floor"]["sync_p50_ns"].as_u64() > Some(0), "{json}");
    let points = json["points"].as_array().unwrap();
    let loads = points.iter().map(|p| (p["clients"].as_u64(), p["payload_bytes"].as_u64()));
    let expected = [(2, 64), (8, 64), (2, 99), (8, 99)].map(|(n, bytes)| (Some(n), Some(bytes)));
    assert_eq!(loads.collect::<Vec<_>>(), expected);
    for point in points {
        assert_eq!(point["errors"], Value::Object(Default::default()));
        let latencies = point["latency_ns"].as_array().unwrap().iter();
        assert!(latencies.map(|at| at["ns"].as_u64()).is_sorted(), "{point}");
    }

    let page = fs::read_to_string(dir.path().join("figures.html")).unwrap();
    assert_eq!(page.matches("<svg").count(), 4);
    for outside in ["<script", "http:", "https:", "url(", "@import", "src="] {
        assert!(!page.contains(outside), "the page must not refer to {outside}");
    }

    points.iter().all(|point| point["requests"].as_u64() > Some(0)).then_some(())
}

#[test]
fn results_without_syncs_are_marked_everywhere() {
    let dir = TempDir::new().unwrap();
    let files = ["--json", "figures.json", "--html", "figures.html"];
    let args = [&["commit", "--clients", "1,4", "--sync", "never"][..], &files].concat();
    let (code, table, errors) = bench(dir.path(), &args);
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(table.lines().filter(|line| line.ends_with("NOT SYNCED")).count(), 2, "{table}");
    let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
    assert_eq!(read("figures.json").matches("\"sync\": \"NOT SYNCED\"").count(), 3);
    // The warning, the title, four charts and two rows.
    assert_eq!(read("figures.html").matches("NOT SYNCED").count(), 8);
}

#[test]
fn an_open_loop_keeps_its_rate() {
    // A stall can outlast a whole run.
    assert!((0..3).any(|_| check_open_loop() > 0), "no write is acknowledged");
}

/// Returns the number of acknowledged writes.
fn check_open_loop() -> u64 {
    let dir = TempDir::new().unwrap();
    let args = ["commit", "--clients", "4", "--rate", "100", "--json", "figures.json"];
    let (code, table, errors) = bench(dir.path(), &args);
    assert_eq!(code, Some(table.contains("RATE MISSED").into()), "{errors}");
    let json = fs::read_to_string(dir.path().join("figures.json")).unwrap();
    let json: Value = serde_json::from_str(&json).unwrap();
    let done = json["verified"]["acknowledged_writes"].as_u64().unwrap();
    assert!(done <= 41, "{done} requests in 0.4 s at 100 per second");
    done
}

#[test]
fn a_missed_rate_is_named_and_a_bad_path_is_refused_first() {
    let dir = TempDir::new().unwrap();
    let args = ["--clients", "1", "--rate", "100000000", "--json", "missed.json"];
    let (code, table, errors) = bench(dir.path(), &args);
    assert!(code == Some(1) && errors.contains("fallen behind --rate"), "{errors}");
    assert!(dir.path().join("missed.json").exists());
    assert!(table.contains("RATE MISSED") && !table.contains(" 0 ns"), "{table}");

    // A run would complain about the address instead.
    let args = ["put", "--address", "127.0.0.1:1", "--json", "a.json", "--html", "missing/a.html"];
    let (code, _, errors) = bench(dir.path(), &args);
    assert!(code == Some(1) && errors.contains("missing/a.html"), "{errors}");
    assert!(!dir.path().join("a.json").exists());
}

#[test]
fn running_stores_are_measured_and_cleaned_up() {
    let dir = TempDir::new().unwrap();
    let cluster = LocalCluster::start(&dir.path().join("data"), 1, Sync::Always, |_| {});
    let cluster = cluster.unwrap();
    let address = cluster.address().to_string();
    let (code, table, errors) =
        bench(dir.path(), &["get", "--address", &address, "--clients", "3", "--batch", "4"]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(table.contains(&format!("the stores at {address}, synced")), "{table}");
    assert!(table.contains("192 acknowledged writes on 192 keys: none is missing"), "{table}");
    let mut client = RedisClient::open(cluster.address(), LONG).unwrap();
    assert_eq!(client.ask("DBSIZE"), RedisReply::Integer(0), "its keys are removed");
    cluster.stop().unwrap();
}

#[test]
fn a_given_number_of_keys_is_filled_and_the_page_shows_latency_over_time() {
    let dir = TempDir::new().unwrap();
    let args = ["put", "--keys", "1000", "--clients", "3", "--rate", "100", "--html", "page.html"];
    let (code, table, errors) = bench(dir.path(), &args);
    assert_eq!(code, Some(table.contains("RATE MISSED").into()), "{errors}");
    assert!(table.contains("writes on 1000 keys: none is missing"), "{table}");
    assert!(
        fs::read_to_string(dir.path().join("page.html")).unwrap().contains("Latency over time")
    );

    let (code, _, errors) = bench(dir.path(), &["--keys", "11", "--clients", "3", "--batch", "4"]);
    assert!(code == Some(2) && errors.contains("--keys must be at least 12"), "{errors}");
}

/// Starts a long `raftkv bench`, and returns once `has_begun` holds.
fn start_bench(dir: &Path, args: &[&str], mut has_begun: impl FnMut() -> bool) -> ChildProcess {
    let all = ["bench", "--clients", "2", "--duration", "600"].iter().chain(args);
    let all: Vec<_> = all.map(ToString::to_string).collect();
    let process = ChildProcess::start(Path::new(PROGRAM), &all, &dir.join("log")).unwrap();
    wait_for("the benchmark", LONG, || has_begun().then_some(())).unwrap();
    process
}

fn interrupt(mut process: ChildProcess) {
    process.signal(Signal::INT).unwrap();
    assert_eq!(wait_for("its end", LONG, || process.ended()).unwrap().code(), Some(130));
}

#[test]
fn an_interrupted_run_leaves_no_keys() {
    let dir = TempDir::new().unwrap();
    let cluster = LocalCluster::start(&dir.path().join("data"), 1, Sync::Always, |_| {}).unwrap();
    let mut client = RedisClient::open(cluster.address(), LONG).unwrap();
    let mut has_keys = || client.ask("DBSIZE") != RedisReply::Integer(0);

    // During the load, and while it fills the keys.
    for keys in ["2", "1000000"] {
        let args = ["put", "--address", &cluster.address().to_string(), "--keys", keys];
        interrupt(start_bench(dir.path(), &args, &mut has_keys));
        assert!(!has_keys());
    }
    cluster.stop().unwrap();
}

#[test]
fn a_run_takes_over_the_directory_of_a_killed_one_and_deletes_it_after_a_signal() {
    let dir = TempDir::new().unwrap();
    let data = dir.path().join("data");
    let args = ["--data", data.to_str().unwrap()];
    let is_refused = |why| bench(dir.path(), &args).2.contains(why);

    let first = start_bench(dir.path(), &args, || data.join("store3").exists());
    assert!(is_refused("another benchmark is using"));
    drop(first);

    fs::write(data.join("precious"), "x").unwrap();
    assert!(is_refused("is not empty"));
    fs::rename(data.join("precious"), data.join("store3/old")).unwrap();

    interrupt(start_bench(dir.path(), &args, || !data.join("store3/old").exists()));
    assert!(!data.exists());
}

#[test]
fn the_wait_for_a_frozen_store_is_named_and_ends_after_a_signal() {
    let (dir, frozen) = (TempDir::new().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (address, log) = (frozen.local_addr().unwrap().to_string(), dir.path().join("log"));
    // A background job of a script ignores Ctrl-C, and so do the programs that it starts.
    let signal = if is_ignored(Signal::INT.as_raw()) { Signal::TERM } else { Signal::INT };
    for words in [["bench", "put"], ["ctl", "stores"], ["backup", "/dev/null"]] {
        let args = [words[0], words[1], "--address", &address].map(str::to_owned);
        let _ = fs::remove_file(&log);
        let mut process = ChildProcess::start(Path::new(PROGRAM), &args, &log).unwrap();
        let has_said =
            || fs::read_to_string(&log).unwrap().contains(&format!("waiting for {address}"));
        wait_for("the notice", LONG, || has_said().then_some(())).unwrap();

        process.signal(signal).unwrap();
        assert!(!wait_for("its end", LONG / 3, || process.ended()).unwrap().success());
    }
}

/// Starts a server that acknowledges all writes, and forgets them.
fn forgetful_store() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let socket = socket.unwrap();
            std::thread::spawn(move || forget(&socket));
        }
    });
    address
}

fn forget(mut socket: &TcpStream) {
    let mut lines = BufReader::new(socket.try_clone().unwrap()).lines();
    let mut line = || lines.next()?.ok();
    while let Some(head) = line() {
        let count: usize = head[1..].parse().unwrap();
        let args: Vec<String> = (0..count).filter_map(|_| line().and_then(|_| line())).collect();
        let answer = match args[0].as_str() {
            "MGET" => format!("*{}\r\n", count - 1) + &"$-1\r\n".repeat(count - 1),
            _ => "+OK\r\n".to_owned(),
        };
        if socket.write_all(answer.as_bytes()).is_err() {
            return;
        }
    }
}

#[test]
fn a_lost_write_exits_with_4() {
    let dir = TempDir::new().unwrap();
    let address = forgetful_store();
    // This server can't handle line breaks in values.
    let args = ["put", "--address", &address, "--clients", "2", "--payload", "16"];
    let (code, table, errors) = bench(dir.path(), &args);
    assert_eq!(code, Some(4), "{errors}");
    assert!(table.contains(" keys LOST an acknowledged write"), "{table}");
    assert!(table.contains("no value of this run, after value "), "{table}");
    assert!(errors.contains("LOST an acknowledged write"), "{errors}");
}

#[test]
fn a_non_empty_directory_is_refused() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("raftkv-bench-data/precious");
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::write(&file, "x").unwrap();
    let (code, _, errors) = bench(dir.path(), &["commit"]);
    assert_eq!(code, Some(1));
    assert!(errors.contains("raftkv-bench-data is not empty"), "{errors}");
    assert!(file.exists());
}

#[test]
fn a_failed_connection_exits_with_1() {
    let dir = TempDir::new().unwrap();
    let ports = Ports::reserve().unwrap();
    let address = format!("127.0.0.1:{}", ports.at(0));
    let (code, _, errors) = bench(dir.path(), &["put", "--address", &address]);
    assert_eq!(code, Some(1));
    assert!(errors.contains(&format!("the connection to {address} failed")), "{errors}");
}
