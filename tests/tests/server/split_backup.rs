//! Joining, backups and recovery in a cluster that has split.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use harness::processes::{
    ChildProcess, LONG, Ports, ProcessCluster, RedisClient, RedisReply, wait_for,
};
use tempfile::TempDir;

use crate::program::run;
use crate::{PROGRAM, start};

/// One in each region but the first.
const ACCOUNTS: [&str; 4] = ["a", "h", "p", "x"];

/// Sends a command that can safely be repeated, until it succeeds.
fn ask(address: SocketAddr, words: &[&str]) -> RedisReply {
    let reply = || {
        let reply = RedisClient::open(address, LONG).ok()?.call(words).ok()?;
        Some(reply).filter(|reply| !reply.is_error(""))
    };
    wait_for(&words[..words.len().min(2)].join(" "), LONG, reply).unwrap()
}

/// Starts a cluster with five regions, in which each account has 100.
fn start_split(count: usize) -> ProcessCluster {
    let stores = start(count);
    for key in &ACCOUNTS[1..] {
        ask(stores.address(0), &["CTL", "SPLIT", key]);
    }
    for key in ACCOUNTS {
        ask(stores.address(0), &["SET", key, "100"]);
    }
    stores
}

fn sum(address: SocketAddr) -> i64 {
    let RedisReply::Array(values) = ask(address, &[&["MGET"], &ACCOUNTS[..]].concat()) else {
        panic!("MGET returns an array");
    };
    values.iter().map(|value| value.text().parse::<i64>().unwrap()).sum()
}

/// Runs `work` while a client of each store moves amounts between the accounts. `work` gets a
/// function that waits for some more transfers.
fn with_transfers<R>(addresses: &[SocketAddr], work: impl FnOnce(&dyn Fn()) -> R) -> R {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let (stop, done) = (&AtomicBool::new(false), &AtomicU64::new(0));
    let transfer = move |address, seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut client = RedisClient::open(address, LONG).unwrap();
        while !stop.load(Ordering::Relaxed) {
            let [from, to] = [(); 2].map(|()| ACCOUNTS[random.usize(..ACCOUNTS.len())]);
            let commands =
                [&["MULTI"][..], &["DECRBY", from, "7"], &["INCRBY", to, "7"], &["EXEC"]];
            let commands = commands.map(|words| words.iter().copied().map(Bytes::from).collect());
            let Ok(replies) = client.pipeline(&commands) else { return };
            done.fetch_add(matches!(replies[3], RedisReply::Array(_)).into(), Ordering::Relaxed);
        }
    };
    let await_some = || {
        let goal = done.load(Ordering::Relaxed) + 10;
        let is_reached = || (done.load(Ordering::Relaxed) >= goal).then_some(());
        wait_for("transfers", LONG, is_reached).unwrap();
    };

    std::thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        for (&address, seed) in addresses.iter().zip(0..) {
            scope.spawn(move || transfer(address, seed));
        }
        work(&await_some)
    })
}

/// A single store from a backup.
pub(crate) struct Restored {
    pub(crate) address: SocketAddr,
    _process: ChildProcess,
    _ports: Ports,
    _dir: TempDir,
}

pub(crate) fn restore(file: &str) -> Restored {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let data = path(&dir, "data");
    let address = SocketAddr::from(([127, 0, 0, 1], ports.at(0)));
    let (listen, peers) = (address.to_string(), format!("1=127.0.0.1:{}", ports.at(1)));
    let (code, says) =
        run(&["restore", file, &data, "--id", "1", "--peers", &peers, "--listen", &listen]);
    assert_eq!(code, 0, "{says}");

    let args = ["server", "--data", &data].map(String::from);
    let process = ChildProcess::start(Path::new(PROGRAM), &args, &dir.path().join("log")).unwrap();
    Restored { address, _process: process, _ports: ports, _dir: dir }
}

pub(crate) fn path(dir: &TempDir, name: &str) -> String {
    dir.path().join(name).to_str().unwrap().to_owned()
}

/// Takes a backup as soon as there is a leader, and returns the output.
pub(crate) fn back_up(address: SocketAddr, file: &str) -> String {
    let is_done = || {
        let (code, says) = run(&["backup", &address.to_string(), file]);
        assert!(code == 0 || says.contains("TRYAGAIN "), "{code}: {says}");
        (code == 0).then_some(says)
    };
    wait_for("a backup", LONG, is_done).unwrap()
}

fn regions(address: SocketAddr) -> Vec<String> {
    ask(address, &["CTL", "REGIONS"]).text().lines().map(String::from).collect()
}

#[test]
fn every_backup_has_the_same_sum() {
    let mut stores = start_split(3);
    let dir = TempDir::new().unwrap();
    let files = ["0", "1", "2", "3", "4", "5"].map(|name| path(&dir, name));

    with_transfers(&stores.addresses(), |await_some| {
        for (file, store) in files.iter().zip((0..3).cycle()) {
            await_some();
            back_up(stores.address(store), file);
        }
    });
    stores.check().unwrap();

    for file in &files {
        assert_eq!(sum(restore(file).address), 400, "{file}");
    }
}

#[test]
fn a_restored_cluster_keeps_its_deadlines_and_splits_again() {
    let stores = start_split(3);
    let (address, dir) = (stores.address(0), TempDir::new().unwrap());
    let large = "v".repeat(200 << 10);
    for key in ["i1", "i2", "i3", "i4", "i5"] {
        ask(address, &["SET", key, &large]);
    }
    ask(address, &["SET", "", "empty"]);
    ask(address, &["SET", "b", "v", "EX", "100000"]);
    ask(address, &["SET", "y", "v", "EXAT", "9000000000"]);
    ask(address, &["CTL", "SET", "REGION-BYTES", "512KiB"]);
    let session = ask(address, &["SESSION"]).text();
    back_up(stores.address(1), &path(&dir, "backup"));
    drop(stores);

    let restored = restore(&path(&dir, "backup"));
    let text = |words: &[&str]| ask(restored.address, words).text();
    assert_eq!((text(&["DBSIZE"]), text(&["GET", ""])), ("12".into(), "empty".into()));
    assert!(text(&["GET", "i5"]) == large);
    assert!((90_000..=100_000).contains(&text(&["TTL", "b"]).parse::<i64>().unwrap()));
    assert_eq!(
        (text(&["EXPIRETIME", "y"]), text(&["TTL", "a"])),
        ("9000000000".into(), "-1".into())
    );
    assert!(text(&["SESSION"]).parse::<u64>().unwrap() > session.parse().unwrap());

    wait_for("splits", LONG, || (regions(restored.address).len() > 3).then_some(())).unwrap();
    assert_eq!(sum(restored.address), 400);
}

#[test]
fn a_backup_fails_if_a_store_stops_before_it_has_sent_its_part() {
    let mut stores = start_split(3);
    let address = stores.address(0);
    // This is more than the sockets can hold, so the backup waits before it gets to the last region.
    let large = "v".repeat(1 << 20);
    for n in 0..48 {
        ask(address, &["SET", &format!("b{n}"), &large]);
    }

    let last = regions(address).pop().unwrap();
    let id = last.split([' ', '=']).nth(1).unwrap();
    let is_piece = |it: &RedisReply| matches!(it, RedisReply::Bulk(Some(it)) if !it.is_empty());
    // If the first store leads all regions after all, the backup succeeds.
    let interrupt = || {
        ask(address, &["CTL", "TRANSFER", id, "3"]);
        let mut client = RedisClient::open(address, LONG).unwrap();
        Some(client.ask("BACKUP")).filter(is_piece)?;
        stores.kill(1).unwrap();
        stores.kill(2).unwrap();
        stores.heal().unwrap();

        let mut replies = std::iter::repeat_with(|| client.reply().unwrap());
        replies.find(|it| !is_piece(it)).filter(|end| end.is_error(""))
    };

    let end = wait_for("a backup to fail", LONG, interrupt).unwrap();
    assert!(end.is_error("TRYAGAIN store ") && end.text().ends_with("the backup again"), "{end:?}");
}

#[test]
fn a_store_joins_with_the_first_region_and_receives_the_others() {
    let mut stores = start_split(3);
    stores.replace(2).unwrap();

    let has_moved = || {
        let lines = regions(stores.address(0));
        let is_settled =
            |line: &String| line.contains(" voters=1,2,4 ") && !line.contains("pending");
        (lines.len() == 5 && lines.iter().all(is_settled)).then_some(())
    };
    wait_for("the replicas", LONG, has_moved).unwrap();
    stores.kill(0).unwrap();
    stores.kill(2).unwrap();
    stores.start_one(2).unwrap();

    ask(stores.address(2), &["MSET", "a", "101", "x", "101"]);
    assert_eq!(sum(stores.address(2)), 402);
    stores.check().unwrap();
}

#[test]
fn the_first_region_alone_is_not_restored() {
    let stores = start_split(1);
    let dir = TempDir::new().unwrap();
    let mut client = stores.connect(0, LONG).unwrap();
    assert!(client.ask("BACKUP nonsense").is_error("ERR wrong number of arguments"));

    client.send(b"BACKUP JOIN\r\n").unwrap();
    let piece = || match client.reply().unwrap() {
        RedisReply::Bulk(piece) => piece.filter(|piece| !piece.is_empty()),
        other => panic!("{other:?}"),
    };
    let (file, data) = (path(&dir, "first"), path(&dir, "data"));
    fs::write(&file, std::iter::from_fn(piece).flatten().collect::<Vec<u8>>()).unwrap();

    let (code, says) = run(&["restore", &file, &data, "--id", "1", "--peers", "1=127.0.0.1:1"]);
    assert!(code == 1 && says.contains("only has the first region"), "{code}: {says}");
    assert!(!Path::new(&data).exists());
}

/// Returns the names and contents of the files in a directory.
fn contents(dir: &str) -> Vec<(String, Vec<u8>)> {
    let files = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let files = files.filter(|path| !path.ends_with("LOCK"));
    let mut all: Vec<_> =
        files.map(|it| (it.display().to_string(), fs::read(it).unwrap())).collect();
    all.sort();
    all
}

#[test]
fn the_directories_of_killed_stores_make_a_backup() {
    let mut stores = start_split(3);
    let dir = TempDir::new().unwrap();
    let file = path(&dir, "backup");
    let [one, two, three] = [0, 1, 2].map(|store| stores.data(store).display().to_string());
    let fails = |words: &[&str], why: &str| {
        let (code, says) = run(&[&["recover"], words].concat());
        assert!(code == 1 && says.contains(why), "{code}: {says}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    };
    fails(&[&one, "--backup", &file], "in use by");

    // A store certainly has the accounts once it has read them.
    stores.addresses().into_iter().for_each(|address| assert_eq!(sum(address), 400));
    with_transfers(&stores.addresses(), |await_some| {
        await_some();
        ask(stores.address(1), &["MSET", "b", "last", "y", "last"]);
        (0..3).for_each(|store| stores.kill(store).unwrap());
    });

    let before = contents(&one);
    fails(&[&one, "--yes"], "--backup FILE");
    fails(&[&one, "--backup", &file], "from \"\" to the end may lack the latest writes");
    fails(&[&one, &file, "--backup", &file], "is not the data directory of a store");
    assert_eq!(run(&["recover", &one, &two]).0, 2);

    for (others, name) in [([&two, &three].as_slice(), "all"), (&[&two], "2"), (&[&three], "3")] {
        let file = path(&dir, name);
        let mut words = vec!["recover", &one];
        words.extend(others.iter().map(|it| it.as_str()).chain(["--backup", &file]));
        let (code, says) = run(&words);
        assert!(code == 0 && says.contains(": 6 keys, "), "{code}: {says}");

        let restored = restore(&file);
        assert_eq!(sum(restored.address), 400);
        assert_eq!(ask(restored.address, &["GET", "y"]).text(), "last");
    }

    let (code, says) = run(&["recover", &one, "--backup", &file, "--accept-loss"]);
    assert!(code == 0 && says.contains("in only some of them"), "{code}: {says}");
    assert_eq!(ask(restore(&file).address, &["EXISTS", "a", "h", "p", "x"]).text(), "4");
    assert_eq!(run(&["wal", "verify", &one]).0, 0);
    assert!(contents(&one) == before, "the directory has changed");
}

#[test]
fn a_restored_cluster_still_chooses_the_size_of_its_regions() {
    let (stores, dir) = (start_split(3), TempDir::new().unwrap());
    ask(stores.address(0), &["CTL", "SET", "REGION-BYTES", "auto"]);
    back_up(stores.address(1), &path(&dir, "backup"));

    let restored = restore(&path(&dir, "backup"));
    assert_eq!(ask(restored.address, &["CTL", "GET", "REGION-BYTES"]).text(), "auto");
}
