//! Tests for common mistakes and problems: the wrong directory, garbage, too many clients, a full
//! disk. They should all result in a clear error, without losing any data.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use harness::processes::{
    ChildProcess, LONG, Ports, ProcessCluster, RedisClient, RedisReply, wait_for,
};

use crate::program::run;
use crate::{PROGRAM, report_missing, start};

fn alone() -> ProcessCluster {
    let stores = start(1);
    serve(&stores);
    stores
}

fn serve(stores: &ProcessCluster) {
    wait_for("service", LONG, || stores.ask(0, &["SET", "kept", "v"])?.is_ok().then_some(()))
        .unwrap();
}

/// The arguments of a single-store cluster, with some of them replaced.
fn elsewhere(stores: &ProcessCluster, replace: &[(&str, &str)]) -> Vec<String> {
    let mut args = stores.args(0);
    for (flag, value) in replace {
        let at = args.iter().position(|arg| arg == flag).unwrap();
        args[at + 1] = (*value).to_owned();
    }
    args
}

#[test]
fn a_foreign_directory_is_refused_and_unchanged() {
    let mut stores = alone();
    let data = stores.data(0);
    let dir = data.parent().unwrap();
    let own = stores.args(0);
    let (code, text) = run(&own);
    assert!(code == 1 && text.contains("Address already in use"), "{code} {text}");
    let ports = Ports::reserve().unwrap();
    let others = |stores: &ProcessCluster, args: &[(&str, &str)]| {
        let (peers, listen) =
            (format!("1=127.0.0.1:{}", ports.at(0)), format!("127.0.0.1:{}", ports.at(1)));
        let all = [("--peers", peers.as_str()), ("--listen", listen.as_str())];
        run(&elsewhere(stores, &[&all, args].concat()))
    };
    let (code, text) = others(&stores, &[]);
    assert!(code == 1 && text.contains("is in use by process"), "{code} {text}");

    let notes = dir.join("notes");
    fs::create_dir(&notes).unwrap();
    fs::write(notes.join("todo.txt"), "buy milk").unwrap();
    let notes = notes.to_str().unwrap();
    let (code, text) = others(&stores, &[("--data", notes)]);
    let clear = "is not a raftkv data directory: it contains \"todo.txt\"";
    assert!(code == 2 && text.contains(clear), "{code} {text}");
    assert_eq!(fs::read_dir(notes).unwrap().count(), 1, "nothing was written there");

    let file = format!("{notes}/todo.txt");
    let (code, text) = others(&stores, &[("--data", &file)]);
    assert!(code == 2 && text.contains("todo.txt is not a directory"), "{code} {text}");
    let args = ["cluster".to_owned(), "--data".into(), data.to_str().unwrap().into()];
    let (code, text) = run(&args);
    assert!(
        code == 2 && text.contains("belongs to a single store, so use `raftkv server`"),
        "{code} {text}"
    );

    stores.kill(0).unwrap();
    let peers = format!("2=127.0.0.1:{}", ports.at(0));
    let (code, text) = others(&stores, &[("--id", "2"), ("--peers", &peers)]);
    assert!(code == 2 && text.contains("belongs to store 1, not to store 2"), "{code} {text}");
    stores.start_one(0).unwrap();
    wait_for("the value", LONG, || (stores.ask(0, &["GET", "kept"])?.text() == "v").then_some(()))
        .unwrap();
}

#[test]
fn garbage_and_disconnects_do_not_affect_other_clients() {
    let mut stores = alone();
    let open = || RedisClient::open(stores.address(0), Duration::from_secs(10)).unwrap();
    let mut good = open();
    let mut rng = fastrand::Rng::with_seed(7);
    for round in 0..200 {
        let mut bad = open();
        let bytes: Vec<u8> = match round % 4 {
            0 => (0..rng.usize(1..2000)).map(|_| rng.u8(..)).collect(),
            // Half a command, and then the client is gone.
            1 => b"*3\r\n$3\r\nSET\r\n$4\r\nkept\r\n$1000\r\nxx".to_vec(),
            2 => b"GET / HTTP/1.1\r\nHost: store\r\n\r\n".to_vec(),
            // The announced length exceeds the memory.
            _ => format!("*2\r\n$3\r\nGET\r\n${}\r\n", 1_u64 << rng.u32(20..63)).into_bytes(),
        };
        let _ = bad.send(&bytes);
        drop(bad);
        assert!(good.call(&["PING"]).is_ok());
    }
    let mut oversized = open();
    let value = vec![b'x'; 5 << 20];
    let told = oversized.call(&[&b"SET"[..], b"kept", &value]).unwrap();
    let text = "ERR value has 5242880 bytes, the limit is 4194304 (a key: 65536)";
    assert_eq!(told, RedisReply::Error(text.to_owned()));
    assert_eq!(oversized.call(&["GET", "kept"]).unwrap().text(), "v");
    stores.check().unwrap();
}

#[test]
fn a_client_that_does_not_read_delays_no_others() {
    let mut stores = alone();
    let open = || RedisClient::open(stores.address(0), Duration::from_secs(10)).unwrap();
    let value = "x".repeat(1 << 20);
    assert!(open().call(&["SET", "large", &value]).unwrap().is_ok());
    let mut slow = open();
    slow.send(&b"GET large\r\n".repeat(200)).unwrap();
    let mut good = open();
    for _ in 0..200 {
        assert_eq!(good.call(&["GET", "kept"]).unwrap().text(), "v");
    }
    for _ in 0..200 {
        assert_eq!(slow.reply().unwrap().text().len(), value.len());
    }
    stores.check().unwrap();
}

/// Restarts the store in a shell with resource limits.
fn restart_within(stores: &mut ProcessCluster, limits: &str) -> ChildProcess {
    stores.kill(0).unwrap();
    let script = format!("{limits}; exec '{PROGRAM}' \"$@\"");
    let args = ["-c".to_owned(), script, "sh".to_owned()].into_iter().chain(stores.args(0));
    let log = stores.data(0).with_extension("limited.log");
    ChildProcess::start(Path::new("/bin/sh"), &args.collect::<Vec<_>>(), &log).unwrap()
}

/// Tests that the log keeps working when clients use up all file descriptors, and that further
/// connections are rejected.
#[test]
fn running_out_of_file_descriptors_does_not_stop_the_store() {
    connect_too_many(alone());
}

#[test]
fn encrypted_clients_leave_file_descriptors_for_the_store() {
    let stores = ProcessCluster::start_encrypted(Path::new(PROGRAM), 1).unwrap();
    serve(&stores);
    connect_too_many(stores);
}

/// Connects more clients than the limit on open files permits.
fn connect_too_many(mut stores: ProcessCluster) {
    let mut process = restart_within(&mut stores, "ulimit -n 200");
    let address = stores.address(0);
    let connect = || stores.connect(0, Duration::from_secs(20)).ok();
    let mut first = wait_for("a connection", LONG, || {
        let mut connection = connect()?;
        (connection.call(&["GET", "kept"]).ok()?.text() == "v").then_some(connection)
    })
    .unwrap();
    let crowd: Vec<TcpStream> = (0..400).filter_map(|_| TcpStream::connect(address).ok()).collect();
    let refusal = wait_for("a refusal", LONG, || connect()?.reply().ok()).unwrap();
    assert_eq!(refusal, RedisReply::Error("ERR max number of clients reached".into()));
    // Enough data for new log segments and a checkpoint.
    let value = "x".repeat(4 << 20);
    for n in 0..40 {
        let told = first.call(&["SET", &format!("large{}", n % 4), &value]).unwrap();
        assert!(told.is_ok(), "{}", told.text());
    }
    assert_eq!(process.ended(), None);
    drop(crowd);
    process.kill().unwrap();
    stores.start_one(0).unwrap();
    serve(&stores);
    assert_eq!(stores.ask(0, &["STRLEN", "large3"]), Some(RedisReply::Integer(4 << 20)));
}

/// Connects ten thousand clients, and one more.
#[test]
fn ten_thousand_clients_are_served_and_one_more_is_refused() {
    let (soft, stores) = (raise_open_files(), alone());
    if soft < 10_100 {
        report_missing(&format!("a limit of 10,100 open files instead of {soft}"));
        return;
    }
    // If connections arrive faster than they're accepted, the system refuses some of them.
    let connect = || RedisClient::open(stores.address(0), LONG).ok();
    let open = || wait_for("a connection", LONG, connect).unwrap();
    let mut all: Vec<RedisClient> = (0..9_990).map(|_| open()).collect();
    for connection in all.iter_mut().step_by(97) {
        assert_eq!(connection.call(&["GET", "kept"]).unwrap().text(), "v");
    }
    let mut info = || all[0].call(&["INFO", "clients"]).unwrap().text();
    let expected = "connected_clients:9990\r\nmaxclients:10000";
    wait_for("all to be counted", LONG, || info().contains(expected).then_some(())).unwrap();
    all.extend((0..10).map(|_| open()));
    assert_eq!(all[9_999].call(&["PING"]).unwrap(), RedisReply::Simple("PONG".into()));
    let told = open().reply().unwrap();
    assert_eq!(told, RedisReply::Error("ERR max number of clients reached".into()));
    drop(all);
    serve(&stores);
}

/// Raises the limit on open files to the maximum, and returns it.
fn raise_open_files() -> u64 {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = raftstore::platform::open_files_max();
    let _ = setrlimit(Resource::Nofile, limit);
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Mounts a file system for the store's data, if that's permitted.
fn mounted(dir: &Path, options: &str) -> Option<()> {
    let mount = |what: &str| {
        Command::new("mount").args(["-t", "tmpfs", "-o", what, "tmpfs"]).arg(dir).output()
    };
    let done = mount(options).is_ok_and(|output| output.status.success());
    if !done {
        report_missing("the right to mount a tmpfs");
    }
    done.then_some(())
}

fn mount_again(dir: &Path, options: &str) {
    let options = format!("remount,{options}");
    let done = Command::new("mount").args(["-o", &options]).arg(dir).status().unwrap();
    assert!(done.success(), "{options}");
}

/// Unmounts the file system when dropped, even if the test fails.
struct MountGuard<'a>(&'a Path);

impl Drop for MountGuard<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0).status();
    }
}

#[test]
fn a_full_disk_is_waited_for_and_a_read_only_one_is_refused() {
    let mut stores = start(1);
    stores.kill(0).unwrap();
    let data = stores.data(0);
    let _ = fs::remove_dir_all(&data);
    fs::create_dir(&data).unwrap();
    if mounted(&data, "size=96m").is_none() {
        return;
    }
    let mount = MountGuard(&data);
    stores.found().unwrap();
    serve(&stores);
    // Once the disk is full, this write and any later ones must not be acknowledged.
    let value = "x".repeat(4 << 20);
    let (mut acknowledged, mut unknown) = (0, 0);
    let refused = (0..100).find_map(|n| {
        let key = format!("large{n}");
        let mut connection = RedisClient::open(stores.address(0), LONG).unwrap();
        // The first six values fit, but on a busy machine, only once a checkpoint has freed the log.
        let told = wait_for("room", LONG, || {
            let told = connection.call(&["SET", &key, &value]).unwrap();
            // One write may be in progress when the disk fills up.
            let is_unknown = told.is_error("UNKNOWN ");
            unknown += u64::from(is_unknown);
            (!is_unknown && (n > 5 || !told.is_error("OOM "))).then_some(told)
        });
        let told = told.unwrap();
        acknowledged += u64::from(told.is_ok());
        (!told.is_ok()).then(|| told.text())
    });
    assert!(unknown <= 1, "{unknown}");
    let refused = refused.unwrap();
    assert!(refused.starts_with("OOM "), "{refused}");
    assert!(acknowledged > 5, "{acknowledged}");
    let is_logged = || stores.log(0).contains("only deletes are accepted").then_some(());
    wait_for("a line in the log", LONG, is_logged).unwrap();
    stores.check().unwrap();
    // Once there is space again, the store must resume with all acknowledged data.
    mount_again(&data, "size=600m");
    wait_for("service", LONG, || stores.ask(0, &["SET", "fresh", "v"])?.is_ok().then_some(()))
        .unwrap();
    let all_there = |stores: &ProcessCluster| {
        let length = |n| stores.ask(0, &["STRLEN", &format!("large{n}")]);
        (0..acknowledged).for_each(|n| assert_eq!(length(n), Some(RedisReply::Integer(4 << 20))));
    };
    all_there(&stores);

    stores.kill(0).unwrap();
    mount_again(&data, "ro");
    let (code, text) = run(&stores.args(0));
    assert!(code == 1 && text.contains("Read-only file system"), "{code} {text}");
    mount_again(&data, "rw");
    stores.start_one(0).unwrap();
    wait_for("the value", LONG, || (stores.ask(0, &["GET", "fresh"])?.text() == "v").then_some(()))
        .unwrap();
    all_there(&stores);
    stores.kill(0).unwrap();
    drop(mount);
}
