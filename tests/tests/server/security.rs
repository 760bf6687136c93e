//! Who can reach the data of real processes.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::processes::forger::{self, ForgerOptions};
use harness::processes::{ChildProcess, LONG, Ports, RedisClient, wait_for};
use tempfile::TempDir;

use crate::PROGRAM;
use crate::clients::is_installed;
use crate::members::{server, wait_for_text};
use crate::program::{init, run};

#[test]
fn an_encrypted_cluster_serves_who_knows_its_authority() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (tls, other) = (path("tls"), path("other"));
    assert_eq!(run(&["cert", &tls]).0, 0);
    let authority = fs::read(path("tls/ca.pem")).unwrap();
    assert_eq!(run(&["cert", &tls, "localhost"]).0, 0);
    assert_eq!(fs::read(path("tls/ca.pem")).unwrap(), authority, "it stays");
    assert_eq!(run(&["cert", &other]).0, 0);

    let between = |id: u16| format!("{id}=127.0.0.1:{}", ports.at(8 + id));
    let peers = [1, 2, 3].map(between).join(",");
    let start = |id: u16, tls: &str| {
        let (id_text, data) = (id.to_string(), path(&format!("data{id}")));
        let listen = format!("127.0.0.1:{}", ports.at(id));
        let args = ["server", "--id", &id_text, "--peers", &peers, "--listen", &listen];
        let args = args.into_iter().chain(["--data", &data, "--tls", tls]).map(str::to_owned);
        let log = dir.path().join(format!("log{id}"));
        ChildProcess::start(Path::new(PROGRAM), &args.collect::<Vec<_>>(), &log).unwrap()
    };
    let _two = [start(1, &tls), start(2, &tls)];
    // All three stores must connect before they can found the cluster, and this one prevents that.
    let mut stranger = start(3, &other);
    let address = format!("127.0.0.1:{}", ports.at(1));
    let ctl = |tls: &str| run(&["ctl", "--address", &address, "--tls", tls, "stores"]);
    wait_for("an answer", LONG, || (ctl(&tls).0 == 0).then_some(())).unwrap();
    // The stranger keeps trying, until the warnings reach their limit.
    let is_last = |line: &str| {
        line.contains("a TLS connection has failed") && line.matches("are left out").count() == 1
    };
    let refused = || fs::read_to_string(path("log1")).unwrap().lines().any(is_last);
    wait_for("the refusals", LONG, || refused().then_some(())).unwrap();
    let (code, says) = ctl(&other);
    assert!(code == 1 && says.contains(&address), "{code}: {says}");
    let plain = RedisClient::open(address.parse().unwrap(), LONG).unwrap().call(&["PING"]);
    assert!(plain.is_err(), "{plain:?}");
    stranger.kill().unwrap();
    fs::remove_dir_all(path("data3")).unwrap();

    let _third = start(3, &tls);
    if !is_installed("redis-cli", &["--version"]) {
        return;
    }
    let (port, authority) = (ports.at(2).to_string(), path("tls/ca.pem"));
    let ask = || {
        let options = ["--tls", "--cacert", &authority, "-p", &port, "set", "k", "v"];
        let output = Command::new("redis-cli").args(options).output().ok()?;
        (output.stdout == b"OK\n").then_some(())
    };
    wait_for("a write", LONG, ask).unwrap();
}

#[test]
fn tools_and_sentinel_work_with_a_password_and_tls() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (tls, password, data) = (path("tls"), path("password"), path("data"));
    assert_eq!(run(&["cert", &tls]).0, 0);
    fs::write(&password, "secret\n").unwrap();
    let secure = ["--tls", &tls, "--password-file", &password];

    let (address, peers) =
        (format!("127.0.0.1:{}", ports.at(1)), format!("1=127.0.0.1:{}", ports.at(2)));
    init(&data, &peers);
    let server = ["server", "--listen", &address, "--data", &data];
    let args = [&server[..], &secure, &["--advertise-clients", "localhost:6379"]].concat();
    let args: Vec<String> = args.into_iter().map(str::to_owned).collect();
    let _store = ChildProcess::start(Path::new(PROGRAM), &args, &dir.path().join("log")).unwrap();
    let link = kv::client::RespLink::new([address.parse().unwrap()]).with_password("secret");
    let mut client = kv::Client::new(link.with_tls(&tls).unwrap());
    wait_for("a write", LONG, || client.put("k", "v").ok()).unwrap();

    let bench = ["bench", "put", "--address", &address, "--clients", "2", "--payload", "100000"];
    let bench = [&bench[..], &["--duration", "0.2", "--warm-up", "0"]].concat();
    let backup = path("backup");
    for tool in
        [&bench[..], &["ctl", "--address", &address, "stores"], &["backup", &address, &backup]]
    {
        for (given, why) in [(&secure[..2], "NOAUTH"), (&secure[2..], "only accepts TLS")] {
            let (code, says) = run(&[tool, given].concat());
            assert!(code != 0 && says.contains(why), "{code}: {says}");
        }
        let (code, says) = run(&[tool, &secure].concat());
        assert_eq!(code, 0, "{says}");
    }

    let mut cli = Command::new("redis-cli");
    cli.args(["--tls", "--cacert", &path("tls/ca.pem"), "-p", &ports.at(1).to_string()]);
    cli.args(["-a", "secret", "sentinel", "get-master-addr-by-name", "raftkv"]);
    if is_installed("redis-cli", &["--version"]) {
        let output = cli.output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "localhost\n6379\n");
    }
}

#[test]
fn plain_text_beyond_loopback_is_asked_for_once_and_before_anything_is_written() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let data = dir.path().join("data").to_str().unwrap().to_owned();
    let [near, peer] = [0, 1].map(|at| format!("127.0.0.1:{}", ports.at(at)));
    let open = format!("0.0.0.0:{}", ports.at(2));
    let peers = format!("1={peer},2=127.0.0.1:1");
    // Nothing accepts its connections, so a store that had contacted it would still wait.
    let cluster = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let join = cluster.local_addr().unwrap().to_string();

    for role in [&["--id", "1", "--peers", &peers][..], &["--join", &join]] {
        for [clients, stores] in [[&open, &peer], [&near, &open]] {
            let listen = ["--listen", clients, "--listen-peers", stores];
            let (code, says) = run(&[&["server", "--data", &data], role, &listen].concat());
            assert!(code == 2 && says.contains("--tls DIR") && says.contains("--no-tls"), "{says}");
        }
    }
    cluster.set_nonblocking(true).unwrap();
    assert!(cluster.accept().is_err() && !Path::new(&data).exists());

    let first = ["--id", "1", "--peers", &peers, "--listen", &open, "--no-tls", "--no-password"];
    for options in [&first[..], &[]] {
        let (mut store, log) = server(Path::new(&data), options);
        wait_for_text(&log, "Ctrl-C stops");
        store.stop().unwrap();
        fs::remove_file(log).unwrap();
    }
    assert_eq!(run(&["server", "--data", &data, "--unset", "no-tls"]).0, 2);
}

#[test]
fn a_client_port_beyond_loopback_needs_a_choice_about_the_password() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (data, password) = (path("data"), path("password"));
    fs::write(&password, "secret").unwrap();
    let [near, peer] = [0, 1].map(|at| format!("127.0.0.1:{}", ports.at(at)));
    let open = format!("0.0.0.0:{}", ports.at(2));
    let is_refused = |options: &[&str]| {
        let (code, says) = run(&[&["server", "--data", &data, "--no-tls"], options].concat());
        assert!(code == 2 && says.contains("--password-file FILE"), "{says}");
        assert!(says.contains("--listen 127.0.0.1:") && !says.contains("no-password"), "{says}");
    };
    let starts = |options: &[&str]| {
        let (mut store, log) = server(Path::new(&data), &[&["--no-tls"], options].concat());
        wait_for_text(&log, "Ctrl-C stops");
        store.stop().unwrap();
        fs::remove_file(log).unwrap();
    };

    // Nothing accepts its connections, so a store that had contacted it would still wait.
    let cluster = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    is_refused(&["--listen", &open, "--join", &cluster.local_addr().unwrap().to_string()]);
    is_refused(&["--listen", &open, "--id", "1", "--peers", &format!("1={peer},2=127.0.0.1:1")]);
    assert!(!Path::new(&data).exists());

    let peers = format!("1={peer}");
    for (dir, listen) in [(&data, &*open), (&path("named"), "db1.example:7001")] {
        let (_, says) = run(&["init", dir, "--id", "1", "--peers", &peers, "--listen", listen]);
        assert!(says.ends_with("--password-file FILE --tls DIR\n"), "{says}");
    }
    let (_, says) = run(&["init", &path("peer"), "--id", "1", "--peers", "1=db1.example:8001"]);
    assert!(says.ends_with("--listen HOST:PORT --tls DIR\n"), "{says}");
    is_refused(&[]);
    starts(&["--password-file", &password]);
    starts(&[]);

    // This is the state of a store that an earlier release has run without a password.
    let before = fs::read(path("data/store")).unwrap();
    is_refused(&["--unset", "password-file"]);
    assert_eq!(fs::read(path("data/store")).unwrap(), before);
    starts(&["--unset", "password-file", "--listen", &near]);
}

/// A short version of `cargo run --release -p tests --bin fuzz -- --frames 10000000`.
#[test]
#[ignore = "long"]
fn forged_frames_change_nothing() {
    for encrypted in [false, true] {
        let (program, seed, frames) = (PROGRAM.into(), 1, 100_000);
        let report = forger::run(&ForgerOptions { program, seed, frames, encrypted });
        let report = report.unwrap_or_else(|why| panic!("{why}"));
        assert!(report.kept > 10, "{report}");
        eprintln!("{report}");
    }
}
