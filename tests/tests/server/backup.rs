//! Recovery after the loss of disks, with the same commands as an operator would use.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use harness::processes::{ChildProcess, LONG, ProcessCluster, RedisReply, wait_for};
use tempfile::TempDir;

use crate::program::run;
use crate::split_backup::back_up;
use crate::{PROGRAM, regions, start};

#[test]
fn a_backup_has_its_name_only_when_it_is_whole() {
    let mut stores = start(3);
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");
    let name = file.to_str().unwrap();
    let names = || fs::read_dir(dir.path()).unwrap().count();
    let set = || stores.ask(0, &["SET", "k", "v"]).filter(RedisReply::is_ok);
    wait_for("a write", LONG, set).unwrap();
    let follower = stores.address(2).to_string();

    let partial = format!("{name}.partial");
    fs::write(&partial, "left over").unwrap();
    fs::set_permissions(partial, Permissions::from_mode(0o644)).unwrap();
    let says = back_up(stores.address(2), name);
    assert_eq!(fs::metadata(name).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(says.starts_with(&format!("{name}: 1 keys, ")), "{says}");
    let (code, says) = run(&["backup", &follower, name]);
    assert_eq!((code, names()), (1, 1), "{says}");
    assert!(says.ends_with("already exists. Choose another name\n"), "{says}");

    // Without a majority, we don't know which writes were acknowledged.
    stores.kill(0).unwrap();
    stores.kill(1).unwrap();
    let (code, says) = run(&["backup", &follower, &format!("{name}2")]);
    assert_eq!((code, names()), (1, 1), "{says}");
    assert!(says.contains("TRYAGAIN "), "{says}");
}

#[test]
fn a_packed_backup_is_not_called_damaged() {
    let dir = TempDir::new().unwrap();
    let tar = [&b"BZh.backup"[..], &[0; 247], b"ustar"].concat();
    for (start, code, what) in [
        (&b"\x1f\x8b\x08"[..], 2, "is compressed with gzip"),
        (b"\x28\xb5\x2f\xfd", 2, "is compressed with zstd"),
        (b"PK\x03\x04", 2, "is a zip archive"),
        (&tar, 2, "is a tar archive"),
        (b"Salted__", 2, "is encrypted with OpenSSL"),
        // This could be a backup whose first bytes are damaged.
        (b"unknown", 3, "compressed or encrypted"),
    ] {
        let content = [start, &[7; 100]].concat();
        fs::write(dir.path().join("file"), &content).unwrap();

        for input in ["file", "-"] {
            let (pipe, mut feed) = std::io::pipe().unwrap();
            std::io::Write::write_all(&mut feed, &content).unwrap();
            drop(feed);

            let mut restore = Command::new(PROGRAM);
            restore.args(["restore", input, "new", "--id", "1", "--peers", "1=127.0.0.1:1"]);
            restore.arg("--allow-memory-fs");
            let output = restore.current_dir(&dir).stdin(pipe).output().unwrap();
            let says = String::from_utf8_lossy(&output.stderr);
            assert!(says.contains(what) && !says.contains("damaged"), "{says}");
            assert_eq!(output.status.code(), Some(code));
            assert!(!dir.path().join("new").exists());
        }

        let file = dir.path().join("file");
        for command in [&["recover"][..], &["wal", "verify"]] {
            let (_, says) = run(&[command, &[file.to_str().unwrap()]].concat());
            assert_eq!(says.contains(what), code == 2, "{says}");
        }
    }
}

#[test]
fn a_backup_passes_through_a_pipe() {
    for (out, input) in [("-", "-"), ("/dev/stdout", "/dev/stdin")] {
        let mut stores = start(1);
        let address = stores.address(0);
        assert_eq!(ask(address, "SET k v"), "OK");

        let dir = TempDir::new().unwrap();
        let mut backup = Command::new(PROGRAM);
        backup.current_dir(&dir).args(["backup", &address.to_string(), out]);
        let mut backup = backup.stdout(Stdio::piped()).spawn().unwrap();
        let mut restore = Command::new(PROGRAM);
        restore.current_dir(&dir).args(["restore", input, "new", "--id", "1", "--allow-memory-fs"]);
        for name in ["--peers", "--listen"] {
            restore.args([name, &option(&stores.args(0), name)]);
        }
        let restored = restore.stdin(backup.stdout.take().unwrap()).output().unwrap();
        assert!(backup.wait().unwrap().success() && restored.status.success(), "{restored:?}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);

        stores.kill(0).unwrap();
        fs::remove_dir_all(stores.data(0)).unwrap();
        fs::rename(dir.path().join("new"), stores.data(0)).unwrap();
        let _restored = start_with_data_alone(&stores, 0);
        assert_eq!(ask(address, "GET k"), "v");
    }
}

#[test]
fn a_restored_store_keeps_the_password_of_the_restore_and_takes_its_usual_options() {
    let mut stores = start(1);
    let address = stores.address(0);
    let dir = TempDir::new().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    assert_eq!(ask(address, "SET k v"), "OK");
    back_up(address, &path("backup"));
    stores.kill(0).unwrap();
    fs::remove_dir_all(stores.data(0)).unwrap();

    fs::write(path("password"), "secret").unwrap();
    let mut args = stores.args(0);
    let (data, peers) = (option(&args, "--data"), option(&args, "--peers"));
    let restore = ["restore", &path("backup"), &data, "--id", "1", "--peers", &peers];
    let (code, says) = run(&[&restore[..], &["--password-file", &path("password")]].concat());
    assert!(code == 0 && says.contains("is without TLS"), "{code}: {says}");

    args.push("--cluster-id=0".to_owned());
    let _restored =
        ChildProcess::start(Path::new(PROGRAM), &args, &dir.path().join("log")).unwrap();
    assert!(ask(address, "GET k").starts_with("NOAUTH "));
}

/// The value of an option from a store's command line.
fn option(args: &[String], name: &str) -> String {
    let at = args.iter().position(|arg| arg == name).unwrap();
    args[at + 1].clone()
}

/// All disks are lost, but there is a backup.
#[test]
fn three_empty_disks_and_a_backup_make_a_cluster() {
    let mut stores = start(3);
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup").to_str().unwrap().to_owned();
    let address = stores.address(0);
    let session = ask(address, "SESSION");
    let once = format!("ONCE {session} 1 INCR n");
    assert_eq!(ask(address, &once), "1");
    back_up(stores.address(1), &file);
    assert_eq!(ask(address, "SET late 1"), "OK");

    for store in 0..3 {
        stores.kill(store).unwrap();
        fs::remove_dir_all(stores.data(store)).unwrap();
        let args = stores.args(store);
        let data = option(&args, "--data");
        let options =
            ["--id", "--peers", "--listen"].map(|name| [name.into(), option(&args, name)]);
        let restore = |file: &str| {
            let options = options.iter().flatten().map(String::as_str);
            run(&["restore", file, &data].into_iter().chain(options).collect::<Vec<_>>())
        };

        let mut damaged = fs::read(&file).unwrap();
        let middle = damaged.len() / 2;
        damaged[middle] ^= 1;
        fs::write(dir.path().join("damaged"), damaged).unwrap();
        let (code, says) = restore(dir.path().join("damaged").to_str().unwrap());
        assert!(code == 3 && says.contains("damaged"), "{code}: {says}");
        assert!(!stores.data(store).exists());

        let (code, says) = restore(&file);
        assert!(code == 0 && says.contains("without a password or TLS"), "{code}: {says}");
        let (code, says) = restore(&file);
        assert!(code == 1 && says.contains("Use an empty directory"), "{code}: {says}");
    }
    let _restored = [0, 1, 2].map(|store| start_with_data_alone(&stores, store));
    assert_eq!(ask(address, &once), "1", "the session knows that it was done");
    assert_eq!(ask(address, &format!("ONCE {session} 2 INCR n")), "2");
    assert_eq!(ask(address, "EXISTS late"), "0");
}

/// Sends a command that can safely be repeated, and returns its definite reply as text.
fn ask(address: SocketAddr, line: &str) -> String {
    regions::ask(address, line).text()
}

/// Starts a store whose directory knows all addresses.
fn start_with_data_alone(stores: &ProcessCluster, store: usize) -> ChildProcess {
    let data = option(&stores.args(store), "--data");
    let args = ["server".to_owned(), "--data".to_owned(), data];
    ChildProcess::start(Path::new(PROGRAM), &args, &stores.data(store).with_extension("log"))
        .unwrap()
}

/// Two out of three disks are lost, and there is no backup. The log contains membership changes,
/// which must not give the lost stores a vote in the new cluster.
#[test]
fn the_last_store_of_three_recovers_alone() {
    let mut stores = start(3);
    let voters = |count: usize| {
        let set = || stores.ask(0, &["CTL", "SET", "REPLICAS", &count.to_string()]);
        wait_for("the change", LONG, || set().filter(|it| it.text() == "ACCEPTED")).unwrap();
        let is_done = || {
            let listed = stores.ask(0, &["CTL", "STORES"])?.text();
            (listed.matches("role=learner").count() == 3 - count).then_some(())
        };
        wait_for("the members", LONG, is_done).unwrap();
    };
    voters(2);
    voters(3);
    let set = || stores.ask(0, &["SET", "k", "v"]).filter(RedisReply::is_ok);
    wait_for("a write", LONG, set).unwrap();
    // The last store can only return this write if it has it on disk.
    assert_eq!(ask(stores.address(0), "GET k"), "v");
    let (address, data) = (stores.address(0), option(&stores.args(0), "--data"));
    let (code, says) = run(&["recover", &data, "--yes"]);
    assert!(code == 1 && says.contains("in use by"), "{code}: {says}");
    for store in 0..3 {
        stores.kill(store).unwrap();
    }
    let (code, says) = run(&["recover", &data]);
    assert!(code == 1 && says.contains("nothing was changed"), "{code}: {says}");
    let files = || fs::read_dir(&data).unwrap().map(|file| file.unwrap().path());
    let before: Vec<_> = files().map(|path| (path.clone(), fs::read(path).unwrap())).collect();
    let recover = || assert_eq!(run(&["recover", &data, "--yes"]).0, 0);
    recover();

    // The same, but interrupted after the first step.
    files().filter(|path| !path.ends_with("store")).for_each(|path| fs::remove_file(path).unwrap());
    let others = before.iter().filter(|(path, _)| !path.ends_with("store"));
    others.for_each(|(path, content)| fs::write(path, content).unwrap());
    let (code, says) = run(&["server", "--data", &data]);
    assert!(code == 2 && says.contains("Run `raftkv recover` again"), "{code}: {says}");
    recover();

    let mut alone = start_with_data_alone(&stores, 0);
    let ask = |line| ask(address, line);
    assert_eq!((ask("GET k"), ask("SET k w"), ask("GET k")), ("v".into(), "OK".into(), "w".into()));

    // A supervisor still lists the lost stores.
    alone.kill().unwrap();
    stores.start_one(0).unwrap();
    assert_eq!(ask("GET k"), "w");
}

/// Waits for a checkpoint of all that a store has applied, and for the compaction of its log.
fn compact(stores: &ProcessCluster, store: usize) {
    let checkpoint = || {
        let names = fs::read_dir(stores.data(store)).unwrap().map(|it| it.unwrap().file_name());
        let names = names.map(|name| name.into_string().unwrap());
        names.filter(|name| name.starts_with("checkpoint-") && !name.ends_with(".tmp")).max()
    };
    let value = "x".repeat(512 << 10);
    for _ in 0..3 {
        let before = checkpoint();
        let grow = || {
            stores.ask(store, &["SET", "large", &value])?;
            (checkpoint() > before).then_some(())
        };
        wait_for("a checkpoint", LONG, grow).unwrap();
    }
}

#[test]
fn a_cluster_that_has_shrunk_to_its_highest_founder_is_not_taken_for_a_recovered_one() {
    let mut stores = start(3);
    let address = stores.address(2);
    wait_for("a write", LONG, || (ask(address, "SET k v") == "OK").then_some(())).unwrap();
    for line in ["CTL SET replicas 1", "CTL REMOVE 1", "CTL REMOVE 2"] {
        wait_for(line, LONG, || (ask(address, line) == "ACCEPTED").then_some(())).unwrap();
    }
    let is_alone = || (ask(address, "CTL STORES").matches("role=").count() == 1).then_some(());
    wait_for("the removals", LONG, is_alone).unwrap();
    compact(&stores, 2);
    stores.kill(2).unwrap();
    stores.start_one(2).unwrap();
    assert_eq!(ask(address, "GET k"), "v");
    stores.kill(2).unwrap();

    // The members are the same after a recovery, so only the compacted log can tell.
    let (data, file) = (option(&stores.args(2), "--data"), stores.data(2).join("store"));
    let old = fs::read(&file).unwrap();
    let (code, says) = run(&["recover", &data, "--yes"]);
    assert!(code == 0 && !file.with_extension("old").exists(), "{code}: {says}");
    fs::write(file, old).unwrap();
    let (code, says) = run(&["server", "--data", &data]);
    assert!(code == 3 && says.contains("A recovery can't be undone"), "{code}: {says}");
}
