//! Other people's clients: `redis-cli`, `redis-benchmark` and redis-py.
//!
//! If one isn't installed, its test prints a notice and does nothing.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use harness::processes::{LONG, ProcessCluster, RedisReply, wait_for};

use crate::regions::ask;
use crate::{report_missing, start};

/// Starts three stores. Returns them, and their order beginning with the leader.
fn cluster() -> (ProcessCluster, Vec<usize>) {
    let stores = start(3);
    for store in 0..3 {
        let serves = || stores.ask(store, &["SET", "first", "x"])?.is_ok().then_some(());
        wait_for("service", LONG, serves).unwrap();
    }
    assert!(!ask(stores.address(0), "DEL first").is_error(""));
    let leader = wait_for("a leader", LONG, || stores.leader()).unwrap();
    (stores, (0..3).map(|n| (leader + n) % 3).collect())
}

/// Returns true if a program is installed, and prints a notice if it isn't.
pub(crate) fn is_installed(program: &str, args: &[&str]) -> bool {
    let tried = Command::new(program).args(args).output();
    let is_there = tried.is_ok_and(|output| output.status.success());
    if !is_there {
        report_missing(&format!("{program} {}", args.join(" ")));
    }
    is_there
}

/// Runs a client against a store, and returns its output: as `Err` if it has a temporary error.
fn run(
    stores: &ProcessCluster,
    store: usize,
    program: &str,
    args: &[&str],
    input: &str,
) -> Result<String, String> {
    let port = stores.address(store).port().to_string();
    let mut command = Command::new(program);
    command.args(["-p", &port]).args(args);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    if ["TRYAGAIN ", "BUSY ", "UNKNOWN "].iter().any(|word| text.contains(word)) {
        return Err(text);
    }
    assert!(output.status.success(), "{program} {args:?}: {text}");
    Ok(text)
}

#[test]
fn redis_cli() {
    if !is_installed("redis-cli", &["--version"]) {
        return;
    }

    // A write that an election interrupts may have taken effect, so start over with new stores.
    for _ in 0..5 {
        let (stores, order) = cluster();
        let term = lowest_term(&stores);
        let Err(output) = use_redis_cli(&stores, &order) else { return };
        let has_elected = || (lowest_term(&stores) > term).then_some(());
        wait_for("an election that explains it", LONG, has_elected).expect(&output);
    }
    panic!("each attempt was interrupted by an election");
}

fn lowest_term(stores: &ProcessCluster) -> u64 {
    let term = |at| {
        let info = ask(at, "INFO raft").text();
        info.lines().find_map(|line| line.strip_prefix("term:")?.parse().ok()).unwrap()
    };
    stores.addresses().into_iter().map(term).min().unwrap()
}

fn use_redis_cli(stores: &ProcessCluster, order: &[usize]) -> Result<(), String> {
    let cli = |n: usize, args: &[&str]| run(stores, order[n], "redis-cli", args, "");
    assert_eq!(cli(0, &["set", "name", "kim"])?, "OK\n");
    assert_eq!(cli(1, &["get", "name"])?, "kim\n");
    assert_eq!(cli(2, &["-3", "get", "none"])?, "\n");
    assert_eq!(cli(2, &["--no-raw", "-3", "get", "none"])?, "(nil)\n");
    assert_eq!(cli(1, &["--no-raw", "incrby", "n", "42"])?, "(integer) 42\n");
    let unknown = cli(0, &["nosuch", "a", "b"])?;
    assert_eq!(
        unknown.trim_end(),
        "ERR unknown command 'nosuch', with args beginning with: 'a' 'b'"
    );
    assert_eq!(cli(1, &["-n", "0", "exists", "name", "n"])?, "2\n");
    assert_eq!(cli(2, &["--scan", "--pattern", "na*"])?, "name\n");
    let leads = |n: &usize| cli(*n, &["info", "raft"]).unwrap().contains("role:leader\r\n");
    wait_for("a store to say that it leads", LONG, || (0..3).find(leads)).unwrap();
    // Newer versions send this before they look at the keys.
    assert_eq!(cli(1, &["READONLY"])?.trim(), "OK");
    assert!(cli(1, &["COMMAND", "LIST"])?.contains("client|info"));
    assert!(cli(1, &["--bigkeys"])?.contains("2 strings with"));
    assert!(cli(1, &["-r", "3", "incr", "n"])?.ends_with("45\n"));
    let lines: String = (0..2000).map(|n| format!("SET pipe:{n} {n}\r\n")).collect();
    let piped = run(stores, order[1], "redis-cli", &["--pipe"], &lines)?;
    assert!(piped.contains("errors: 0, replies: 2000"), "{piped}");
    assert_eq!(cli(2, &["dbsize"])?, "2002\n");
    let script = "MULTI\nSET name lee\nINCR n\nEXEC\nGET name\n";
    let typed = run(stores, order[2], "redis-cli", &[], script)?;
    assert_eq!(typed, "OK\nQUEUED\nQUEUED\nOK\n46\nlee\n");
    Ok(())
}

/// For a missing field of `INFO`, it prints the smallest integer.
#[test]
fn redis_cli_finds_its_statistics() {
    if !is_installed("redis-cli", &["--version"]) {
        return;
    }
    let (stores, _) = cluster();
    let port = stores.address(0).port().to_string();
    let mut command = Command::new("redis-cli");
    // It only flushes its output when the buffer is full.
    command.args(["-p", &port, "--stat", "-i", "0.001"]).stdout(Stdio::piped());
    let mut cli = command.spawn().unwrap();
    let row = BufReader::new(cli.stdout.take().unwrap()).lines().nth(2);
    cli.kill().unwrap();
    cli.wait().unwrap();

    let row = row.unwrap().unwrap();
    assert!(!row.contains('-') && row.split_whitespace().count() == 7, "{row}");
}

#[test]
#[ignore = "long"]
fn redis_benchmark() {
    if !is_installed("redis-benchmark", &["--version"]) {
        return;
    }
    let (stores, order) = cluster();
    // The leader, and a store that forwards requests.
    for store in [order[0], order[1]] {
        for pipeline in ["1", "16"] {
            let tests = "ping_inline,ping_mbulk,set,get,incr,mset";
            let args =
                ["-t", tests, "-n", "1600", "-c", "30", "-r", "100", "-P", pipeline, "--csv"];
            let told = run(&stores, store, "redis-benchmark", &args, "").unwrap();
            for test in ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)"] {
                let line = told.lines().find(|l| l.starts_with(&format!("\"{test}\""))).unwrap();
                let rate = line.split(',').nth(1).map(|rate| rate.trim_matches('"').parse::<f64>());
                assert!(rate.is_some_and(|rate| rate.is_ok_and(|rate| rate > 0.0)), "{line}");
            }
            assert!(!told.contains("rror"), "{told}");
        }
    }
    // Every INCR must have taken effect exactly once.
    let keys: Vec<String> = (0..100).map(|n| format!("counter:{n:012}")).collect();
    let words: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let Some(RedisReply::Array(values)) = stores.ask(order[2], &words) else { panic!("no list") };
    let sum: u64 = values.iter().filter_map(|value| value.text().parse::<u64>().ok()).sum();
    assert_eq!(sum, 4 * 1600);
}

#[test]
fn redis_py() {
    if !is_installed("python3", &["-c", "import redis; assert redis.VERSION[0] >= 5"]) {
        return;
    }
    let (mut stores, order) = cluster();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/server/ordinary_client.py");
    let mut command = Command::new("python3");
    command.arg(script);
    command.args(order.iter().map(|&store| stores.address(store).port().to_string()));
    let mut python = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut to = python.stdin.take().unwrap();
    let mut said = Vec::new();
    for line in BufReader::new(python.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        match line.as_str() {
            "kill" => stores.kill(order[0]).unwrap(),
            "start" => stores.start_one(order[0]).unwrap(),
            _ => {}
        }
        // The program may have exited already, in which case its exit code shows the reason.
        let _ = to.write_all(b"\n");
        said.push(line);
    }
    assert!(python.wait().unwrap().success(), "see its errors above; its output: {said:?}");
    assert!(said.last().is_some_and(|line| line.starts_with("done, by redis-py ")), "{said:?}");
    stores.check().unwrap();
}
