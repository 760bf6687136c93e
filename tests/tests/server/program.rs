//! The output and exit codes of the program, especially for errors.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::processes::{ChildProcess, LONG, Ports, RedisClient, wait_for};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::PROGRAM;

/// Runs the program until it exits, and returns its exit code and output.
pub(crate) fn run(args: &[impl AsRef<str>]) -> (i32, String) {
    let dir = TempDir::new().unwrap();
    let log = dir.path().join("log");
    let args: Vec<String> = args.iter().map(|arg| arg.as_ref().to_owned()).collect();
    let mut process = ChildProcess::start(Path::new(PROGRAM), &args, &log).unwrap();
    let status = wait_for(&format!("{args:?} to end"), LONG, || process.ended()).unwrap();
    (status.code().unwrap(), fs::read_to_string(log).unwrap())
}

/// Creates a cluster of one store.
pub(crate) fn init(data: &str, peers: &str) {
    let (code, says) = run(&["init", data, "--id", "1", "--peers", peers]);
    assert_eq!(code, 0, "{says}");
}

/// A running server. Killed at the end of the test.
struct Running {
    process: ChildProcess,
    log: PathBuf,
}

impl Running {
    /// Starts the program, and waits until it is ready.
    fn start(log: &Path, args: &[impl AsRef<str>]) -> Running {
        let args: Vec<String> = args.iter().map(|arg| arg.as_ref().to_owned()).collect();
        fs::write(log, "").unwrap();
        let process = ChildProcess::start(Path::new(PROGRAM), &args, log).unwrap();
        let mut running = Running { process, log: log.to_owned() };
        wait_for("the greeting", LONG, || {
            let ended = running.process.ended();
            assert_eq!(ended, None, "{}", running.says());
            running.says().contains("\nCtrl-C stops.\n").then_some(())
        })
        .unwrap();
        running
    }

    fn says(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Sends a signal to the process, and returns its entire output. It must exit with code 0.
    fn stop(mut self, signal: Signal) -> String {
        self.process.signal(signal).unwrap();
        let status = wait_for("the end", LONG, || self.process.ended()).unwrap();
        assert_eq!(status.code(), Some(0), "{}", self.says());
        self.says()
    }
}

/// Sends a command to a local port, and returns the reply as text.
fn ask(port: u16, command: &str) -> String {
    let mut connection = RedisClient::open((Ipv4Addr::LOCALHOST, port).into(), LONG).unwrap();
    connection.ask(command).text()
}

/// A directory for stores, and their ports. The first four are for clients, and the rest for
/// connections between stores.
struct Scene {
    dir: TempDir,
    ports: Ports,
}

impl Scene {
    fn new() -> Scene {
        Scene { dir: TempDir::new().unwrap(), ports: Ports::reserve().unwrap() }
    }

    fn data(&self) -> String {
        self.dir.path().join("data").to_str().unwrap().to_owned()
    }

    fn store(&self, store: u16) -> PathBuf {
        self.dir.path().join(format!("data/store{store}"))
    }

    fn start(&self, args: &[impl AsRef<str>]) -> Running {
        Running::start(&self.dir.path().join("log"), args)
    }

    fn cluster(&self, first_port: u16, more: &[&str]) -> Vec<String> {
        // Each store takes two ports, and those beyond the block belong to another test.
        let stores = more.iter().skip_while(|arg| **arg != "--stores").nth(1);
        let stores: u16 = stores.map_or(3, |count| count.parse().unwrap());
        assert!(first_port + 2 * stores <= Ports::COUNT, "the cluster needs too many ports");

        let (data, port) = (self.data(), self.ports.at(first_port).to_string());
        let args = [&["cluster", "--data", &data, "--port", &port], more].concat();
        args.into_iter().map(str::to_owned).collect()
    }

    fn server(&self, peers: &str) -> Vec<String> {
        let (data, listen) = (self.store(1), format!("127.0.0.1:{}", self.ports.at(0)));
        let data = data.to_str().unwrap();
        if !peers.contains(',') && !self.store(1).exists() {
            init(data, peers);
        }
        ["server", "--id", "1", "--peers", peers, "--data", data, "--listen", &listen]
            .map(str::to_owned)
            .to_vec()
    }

    fn peers(&self) -> String {
        [1, 2, 3].map(|id| format!("{id}=127.0.0.1:{}", self.ports.at(3 + id))).join(",")
    }
}

#[test]
fn a_cluster_keeps_its_data_across_restarts() {
    let scene = Scene::new();
    let port = scene.ports.at(0);
    let running = scene.start(&scene.cluster(0, &[]));
    let says = running.says();
    for line in [
        concat!("raftkv ", env!("CARGO_PKG_VERSION"), ": 3 stores running, data in "),
        &format!("  store 1  127.0.0.1:{port}"),
        &format!("  store 2  127.0.0.1:{}", port + 1),
        &format!("  store 3  127.0.0.1:{}", port + 2),
        &format!("Try: redis-cli -p {port} set k v"),
    ] {
        assert!(says.lines().any(|said| said.starts_with(line)), "no {line:?} in {says}");
    }
    assert_eq!(ask(port, "SET k v"), "OK");
    assert_eq!(ask(port + 2, "GET k"), "v");
    running.stop(Signal::INT);

    let running = scene.start(&scene.cluster(0, &[]));
    assert_eq!(ask(port + 1, "GET k"), "v");
    running.stop(Signal::TERM);
}

/// The order contains each change from one route to another. A start without a route keeps the last.
#[test]
fn each_route_opens_the_directory_of_the_others_after_a_kill() {
    use raftstore::disk::WriteRoute::{Direct, Mapped, Written};
    use raftstore::disk::{DirDisk, Disk};

    let scene = Scene::new();
    let port = scene.ports.at(0);
    let changes = [Direct, Written, Mapped, Written, Direct, Mapped, Direct].map(Some);
    let mut asked = Mapped;
    for (count, route) in (1..).zip([None].into_iter().chain(changes).chain([None])) {
        let mut args = scene.server(&format!("1=127.0.0.1:{}", scene.ports.at(4)));
        args.extend(route.map(|route| format!("--wal={route}")));
        let running = scene.start(&args);
        assert_eq!(ask(port, "INCR starts"), count.to_string());

        // The temporary directory may not support the route.
        asked = route.unwrap_or(asked);
        let used = DirDisk::open_with(scene.dir.path(), asked).unwrap().write_route().unwrap();
        assert!(ask(port, "INFO persistence").contains(&format!("wal_route:{used}")));
        let is_logged = || running.says().contains(&format!("route is {used}")).then_some(());
        wait_for("the route in the log", LONG, is_logged).unwrap();
    }
}

#[test]
fn an_invalid_command_line_exits_with_2_and_the_usage() {
    for args in [&["--nonsense"][..], &["cluster", "--stores", "0"], &["server", "--id", "1"]] {
        let (code, text) = run(args);
        assert_eq!(code, 2, "{args:?}");
        assert!(text.contains("Usage: raftkv"), "{text}");
    }
}

#[test]
fn a_password_keeps_clients_and_backups_out() {
    let scene = Scene::new();
    let path = |name: &str| scene.dir.path().join(name).to_str().unwrap().to_owned();
    let (password, file) = (path("password"), path("backup"));
    fs::write(&password, "secret\n").unwrap();
    let _running = scene.start(&scene.cluster(0, &["--password-file", &password]));
    assert!(ask(scene.ports.at(0), "SET k v").starts_with("NOAUTH "));
    let address = format!("127.0.0.1:{}", scene.ports.at(0));
    let (code, says) = run(&["backup", &address, &file]);
    assert!(code == 1 && says.contains("NOAUTH ") && says.contains("--password-file"), "{says}");
    let back_up = || {
        let outcome = run(&["backup", &address, &file, "--password-file", &password]);
        Some(outcome).filter(|(_, says)| !says.contains("TRYAGAIN "))
    };
    let (code, says) = wait_for("a leader", LONG, back_up).unwrap();
    assert_eq!(code, 0, "{says}");

    fs::write(&password, "\n").unwrap();
    let (code, says) = run(&scene.cluster(4, &["--password-file", &password]));
    assert!(code == 2 && says.contains("the file is empty"), "{says}");
}

#[test]
fn a_taken_port_is_named() {
    let scene = Scene::new();
    let taken = scene.ports.at(1);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, taken)).unwrap();
    for args in [
        scene.cluster(0, &[]),
        scene.cluster(8, &["--metrics", &format!("127.0.0.1:{}", taken - 1)]),
    ] {
        let (code, text) = run(&args);
        assert_eq!(code, 1);
        assert!(text.contains(&format!("can't listen on 127.0.0.1:{taken}: ")), "{text}");
        assert!(!Path::new(&scene.data()).exists(), "the data directory is not created");
    }
    drop(listener);

    let taken = scene.ports.at(4);
    let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, taken)).unwrap();
    let (code, text) = run(&scene.server(&scene.peers()));
    assert_eq!(code, 1);
    assert!(text.contains(&format!("can't listen on 127.0.0.1:{taken}: ")), "{text}");
}

#[test]
fn with_any_port_taken_all_stores_serve_or_the_way_out_is_named() {
    for k in 0..6 {
        let scene = Scene::new();
        let taken = scene.ports.at(k);
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, taken)).unwrap();

        let text = if k < 3 {
            let (code, text) = run(&scene.cluster(0, &[]));
            assert_eq!(code, 1);
            text
        } else {
            let running = scene.start(&scene.cluster(0, &[]));
            (0..3).for_each(|store| must_succeed(scene.ports.at(store), "SET k v"));
            running.stop(Signal::INT)
        };
        assert!(text.contains(&format!(":{taken}: ")) && text.contains("Use --port"), "{text}");
    }
}

fn must_succeed(port: u16, command: &str) {
    wait_for(command, LONG, || (ask(port, command) == "OK").then_some(())).unwrap();
}

#[test]
fn a_whole_cluster_stops_without_a_handover() {
    let scene = Scene::new();
    let running = scene.start(&scene.cluster(0, &["--election-timeout", "2s"]));
    (0..3).for_each(|store| must_succeed(scene.ports.at(store), "SET k v"));

    let text = running.stop(Signal::INT);
    let (before, after) = text.split_once("stopping").unwrap();
    assert!(before.contains("is candidate") && !after.contains("is candidate"), "{text}");
}

fn metrics(port: u16) -> String {
    let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    socket.set_read_timeout(Some(LONG)).unwrap();
    socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n").unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn metrics_are_served_at_the_printed_address() {
    let scene = Scene::new();
    let first = scene.ports.at(8);
    let address = format!("127.0.0.1:{first}");
    let running = scene.start(&scene.cluster(0, &["--metrics", &address]));
    assert_eq!(ask(scene.ports.at(0), "SET k v"), "OK");
    for (store, port) in (1..=3).zip(first..) {
        let line = format!("Metrics of store {store}: http://127.0.0.1:{port}/metrics");
        assert!(running.says().lines().any(|l| l == line), "{}", running.says());
        let page = metrics(port);
        assert!(page.contains(&format!("\nraftkv_server_id{{store=\"{store}\"}} 1\n")), "{page}");
    }
    running.stop(Signal::TERM);

    let scene = Scene::new();
    let address = format!("127.0.0.1:{}", scene.ports.at(8));
    let running =
        scene.start(&[scene.server(&scene.peers()), vec!["--metrics".into(), address]].concat());
    let page = metrics(scene.ports.at(8));
    assert!(page.contains("\nraftkv_server_has_leader{region=\"1\"} 0\n"), "{page}");
    running.stop(Signal::TERM);
}

/// K11: a data directory can only be used by one process, and only by its own store.
#[test]
fn a_directory_in_use_or_of_another_store_is_refused() {
    let scene = Scene::new();
    let running = scene.start(&scene.cluster(0, &[]));
    let (code, text) = run(&scene.cluster(8, &[]));
    assert_eq!(code, 1);
    let owner = format!("in use by process {} (store 1)", running.process.id());
    assert!(text.contains(&owner), "{text}");
    running.stop(Signal::TERM);

    let (code, text) = run(&scene.cluster(6, &["--stores", "5"]));
    assert_eq!(code, 2);
    assert!(
        text.contains("a cluster that was created by the stores 1 2 3, not 1 2 3 4 5"),
        "{text}"
    );

    fs::rename(scene.store(2), scene.store(4)).unwrap();
    fs::rename(scene.store(3), scene.store(2)).unwrap();
    let (code, text) = run(&scene.cluster(8, &[]));
    assert_eq!(code, 2);
    assert!(text.contains("belongs to store 3, not to store 2"), "{text}");

    let other = Scene::new();
    other.start(&other.cluster(0, &[])).stop(Signal::TERM);
    fs::remove_dir_all(scene.store(2)).unwrap();
    fs::rename(other.store(2), scene.store(2)).unwrap();
    let (code, text) = run(&scene.cluster(8, &[]));
    assert_eq!(code, 2);
    assert!(text.contains("belongs to cluster "), "{text}");
}

/// M12: a store has lost all data. K11: only its log is gone. The others keep running as long as
/// they have a majority.
#[test]
fn a_store_that_has_lost_its_data_does_not_stop_the_others() {
    let scene = Scene::new();
    let port = scene.ports.at(0);
    let running = scene.start(&scene.cluster(0, &[]));
    assert_eq!(ask(port, "SET k v"), "OK");
    running.stop(Signal::TERM);

    let kept = scene.dir.path().join("kept");
    for lost in [3, 1] {
        fs::rename(scene.store(lost), &kept).unwrap();
        let running = scene.start(&scene.cluster(0, &[]));
        let failed = format!("store {lost} failed: store ");
        wait_for("the error", LONG, || running.says().contains(&failed).then_some(())).unwrap();
        let write = || Some(ask(port + 1, "SET k v")).filter(|reply| reply == "OK");
        wait_for("a write", LONG, write).unwrap();
        let text = running.stop(Signal::TERM);
        let (_, why) = text.split_once(&failed).unwrap_or_else(|| panic!("{text}"));
        assert!(why[1..].starts_with(" remembers a different data directory"), "{text}");
        assert!(why.contains("raftkv server --join HOST:PORT"), "{text}");
        fs::remove_dir_all(scene.store(lost)).unwrap();
        fs::rename(&kept, scene.store(lost)).unwrap();
    }

    let delete_log = |store| {
        for entry in fs::read_dir(scene.store(store)).unwrap().flatten() {
            if entry.file_name().to_string_lossy().starts_with("wal-") {
                fs::remove_file(entry.path()).unwrap();
            }
        }
    };
    delete_log(2);
    let running = scene.start(&scene.cluster(0, &[]));
    let write = || Some(ask(port, "SET k v")).filter(|reply| reply == "OK");
    wait_for("a write", LONG, write).unwrap();
    let text = running.stop(Signal::TERM);
    assert!(
        text.contains("store 2 can't start: ") && text.contains("the end of the log is missing")
    );
    delete_log(3);
    let (code, text) = run(&scene.cluster(0, &[]));
    assert_eq!(code, 3, "{text}");
}

#[test]
fn a_server_with_a_different_list_of_stores_is_refused() {
    let scene = Scene::new();
    let peers = scene.peers();
    scene.start(&scene.server(&peers)).stop(Signal::TERM);

    // An address may change, but not the stores.
    let moved = peers.replacen(&format!(":{}", scene.ports.at(6)), ":1", 1);
    scene.start(&scene.server(&moved)).stop(Signal::TERM);
    let (code, text) = run(&scene.server(&moved.replace("3=", "4=")));
    assert_eq!(code, 2);
    assert!(
        text.contains(
            "a cluster that was created by the stores 1 2 3, not 1 2 4. Leave out --peers"
        ),
        "{text}"
    );
    let (code, text) =
        run(&[scene.server(&peers), vec!["--cluster-id".into(), "5".into()]].concat());
    assert_eq!(code, 2);
    assert!(text.contains("use --cluster-id 0"), "{text}");
}

/// Later starts only need `--data`, but the store must not come back without its password.
#[test]
fn the_password_is_still_required_after_a_restart() {
    let scene = Scene::new();
    let (data, file) = (scene.data(), scene.dir.path().join("password"));
    fs::write(&file, "secret").unwrap();
    let (port, peer) = (scene.ports.at(0), format!("1=127.0.0.1:{}", scene.ports.at(4)));
    let (listen, file) = (format!("127.0.0.1:{port}"), file.to_str().unwrap().to_owned());
    let again = ["server", "--data", &data];
    let more = ["--id", "1", "--peers", &peer, "--listen", &listen, "--password-file", &file];
    init(&data, &peer);
    for args in [[&again[..], &more].concat(), again.to_vec()] {
        let running = scene.start(&args);
        assert!(ask(port, "GET k").starts_with("NOAUTH "), "{args:?}");
        running.stop(Signal::TERM);
    }
    let running = scene.start(&[&again[..], &["--no-password"]].concat());
    wait_for("a read", LONG, || (ask(port, "EXISTS k") == "0").then_some(())).unwrap();
    running.stop(Signal::TERM);
}

#[test]
fn a_restart_keeps_the_options_until_they_are_unset() {
    for command in ["server", "cluster"] {
        let scene = Scene::new();
        let (first, data) = match command {
            "server" => {
                (scene.server(&format!("1=127.0.0.1:{}", scene.ports.at(4))), scene.store(1))
            }
            _ => (scene.cluster(0, &[]), scene.data().into()),
        };
        let address = format!("127.0.0.1:{}", scene.ports.at(8));
        let more = ["--max-clients", "50", "--metrics", &address].map(str::to_owned);
        scene.start(&[&first[..], &more].concat()).stop(Signal::TERM);

        let again = [command, "--data", data.to_str().unwrap()];
        for (more, has_metrics) in [(&[][..], true), (&["--unset", "metrics"], false), (&[], false)]
        {
            let running = scene.start(&[&again[..], more].concat());
            assert!(ask(scene.ports.at(0), "INFO clients").contains("maxclients:50\r"));
            assert_eq!(running.stop(Signal::TERM).contains("Metrics of store 1"), has_metrics);
        }
    }
}

#[test]
fn the_limit_on_clients_is_logged_again_and_so_are_changes_of_the_voters() {
    let scene = Scene::new();
    let running = scene.start(&scene.cluster(0, &["--max-clients", "1"]));
    let open = |store| RedisClient::open((Ipv4Addr::LOCALHOST, scene.ports.at(store)).into(), LONG);

    let mut first = open(0).unwrap();
    let shrink = || (first.ask("CTL SET REPLICAS 1").text() == "ACCEPTED").then_some(());
    wait_for("a leader", LONG, shrink).unwrap();
    wait_for("the change", LONG, || running.says().find("is no longer a voter")).unwrap();

    let _refused = [open(0), open(0)];
    let count = || running.says().matches("rejecting clients").count();
    wait_for("both warnings", LONG, || (count() >= 2).then_some(())).unwrap();
}

#[test]
fn a_hangup_reloads_the_password_unless_the_file_is_unusable() {
    let scene = Scene::new();
    let file = scene.dir.path().join("password");
    fs::write(&file, "old").unwrap();
    let mut running = scene.start(&scene.cluster(0, &["--password-file", file.to_str().unwrap()]));

    for (content, line) in [
        ("new", "password has been reloaded"),
        ("new", "password stays the same"),
        ("", "the old one stays"),
    ] {
        fs::write(&file, content).unwrap();
        running.process.signal(Signal::HUP).unwrap();
        wait_for(line, LONG, || running.says().find(line)).unwrap();
        assert_eq!(ask(scene.ports.at(1), "AUTH new"), "OK");
        assert!(ask(scene.ports.at(1), "AUTH old").starts_with("WRONGPASS "));
    }
    running.stop(Signal::TERM);
}

#[test]
fn without_a_leader_writes_fail_and_nothing_hangs() {
    let scene = Scene::new();
    let running = scene.start(&scene.server(&scene.peers()));
    let port = scene.ports.at(0);
    assert!(ask(port, "SET k v").starts_with("TRYAGAIN no leader"));
    assert!(ask(port, "GET k").starts_with("TRYAGAIN "));
    assert_eq!(ask(port, "PING"), "PONG");
    running.stop(Signal::TERM);
}

fn log_of(scene: &Scene) -> PathBuf {
    scene.store(1).join("wal-0000000001.seg")
}

/// Where the last record of store 1 ends, including padding, according to
/// `raftkv wal dump`.
fn end_of_log(scene: &Scene) -> usize {
    let dump = Command::new(PROGRAM).args(["wal", "dump"]).arg(scene.store(1)).output();
    let text = String::from_utf8(dump.unwrap().stdout).unwrap();
    // `    6656 record 6 mark, 512 bytes, durable up to 5`
    let last = text.lines().rfind(|line| line.contains(" record ")).expect("a record");
    let numbers: Vec<usize> =
        last.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse().ok()).collect();
    numbers[0] + numbers[2]
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    use std::os::unix::fs::FileExt;
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset as u64).unwrap();
}

#[test]
fn a_torn_tail_is_truncated_and_reported() {
    let scene = Scene::new();
    let running = scene.start(&scene.cluster(0, &[]));
    assert_eq!(ask(scene.ports.at(0), "SET k v"), "OK");
    running.stop(Signal::TERM);

    let end = end_of_log(&scene);
    overwrite(&log_of(&scene), end, &[0xab; 40]);
    let running = scene.start(&scene.cluster(0, &[]));
    assert_eq!(ask(scene.ports.at(0), "GET k"), "v");
    let says = running.stop(Signal::TERM);
    let lines: Vec<&str> = says.lines().filter(|l| l.contains("incomplete write")).collect();
    assert_eq!(lines.len(), 1, "{says}");
    let (line, at) = (lines[0], format!("from offset {end},"));
    assert!(line.contains("store 1: ") && line.contains("wal-0000000001.seg"), "{line}");
    assert!(line.contains("40 bytes") && line.contains(&at), "{line}");
}

#[test]
fn damage_is_reported_with_its_place_and_exits_with_3() {
    let scene = Scene::new();
    let port = scene.ports.at(0);
    let alone = scene.cluster(0, &["--stores", "1"]);
    let running = scene.start(&alone);
    for i in 0..20 {
        assert_eq!(ask(port, &format!("SET key{i} value{i}")), "OK");
    }
    running.stop(Signal::TERM);

    let path = log_of(&scene);
    let bytes = fs::read(&path).unwrap();
    let at = bytes.windows(6).position(|w| w == b"value3").expect("it was written");
    overwrite(&path, at, b"VALUE3");
    for _ in 0..2 {
        let (code, text) = run(&alone);
        assert_eq!(code, 3, "{text}");
        assert!(text.contains("wal-0000000001.seg: damaged at offset "), "{text}");
    }
    overwrite(&path, at, b"value3");
    let running = scene.start(&alone);
    assert_eq!(ask(port, "GET key19"), "value19", "the refused starts changed nothing");
    running.stop(Signal::TERM);
}

#[test]
fn a_second_signal_stops_the_server_at_once() {
    let scene = Scene::new();
    let mut running = scene.start(&scene.server(&scene.peers()));
    // After the first signal, the program waits for this write, which can't be completed
    // without a leader.
    let mut client =
        RedisClient::open((Ipv4Addr::LOCALHOST, scene.ports.at(0)).into(), LONG).unwrap();
    client.send(b"PING\r\nSET k v\r\n").unwrap();
    assert_eq!(client.reply().unwrap().text(), "PONG");
    running.process.signal(Signal::INT).unwrap();
    // If two signals arrive at the same moment on different threads, each may count as the first.
    let end = || {
        let status = running.process.ended();
        if status.is_none() {
            let _ = running.process.signal(Signal::TERM);
        }
        status
    };
    let status = wait_for("the end", LONG, end).unwrap();
    assert_eq!(status.code(), Some(130));
}
