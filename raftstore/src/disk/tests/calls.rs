//! A test can't cut the power of a real disk, so these check the system calls instead.

use std::process::Command;
use std::{env, fs, thread};

use super::*;
use crate::disk::file_system::FileSystem;

/// Tells a test that it runs under `strace`, and where the output is.
const TRACE: &str = "RAFTSTORE_TEST_TRACE";

/// The calls of this process that weren't checked yet.
struct Calls(fs::File);

impl Calls {
    /// Runs the current test again under `strace`. Only that run gets `Some`.
    fn trace() -> Option<Calls> {
        if let Some(path) = env::var_os(TRACE) {
            return Some(Calls(fs::File::open(path).expect("strace writes it")));
        }
        let probe = Command::new("strace").arg("true").output();
        if !require(probe.is_ok_and(|it| it.status.success()), "strace, and the right to trace") {
            return None;
        }

        let trace = tempfile::NamedTempFile::new().expect("a temporary file");
        let output = Command::new("strace")
            .args(["-fy", "-s0", "-e", "trace=/sync|write|rename|open", "-o"])
            .args([trace.path(), &env::current_exe().expect("this program")])
            .args(["--exact", thread::current().name().expect("the test's name")])
            .env(TRACE, trace.path())
            .stderr(io::stderr())
            .output();
        let said = String::from_utf8(output.expect("runs").stdout).expect("text");
        assert!(said.contains("ok. 1 passed"), "{said}");
        None
    }

    /// Checks that the calls since the last check end with these. Repeated ones count once.
    #[track_caller]
    fn end_with(&mut self, expected: &str) {
        let calls = self.take();
        assert!(calls.ends_with(expected), "expected: {expected}\n   found: {calls}");
    }

    fn take(&mut self) -> String {
        let lines = io::read_to_string(&mut self.0).expect("text");
        let mut calls = Vec::from_iter(lines.lines().filter_map(describe));
        calls.dedup();
        calls.join(", ")
    }
}

/// Turns a line like `7 fsync(3</a/data/log>) = 0` into `sync log`.
fn describe(line: &str) -> Option<String> {
    let (call, arguments) = line.split_once('(')?;
    let on_file = |verb: &str| {
        let (_, name) = arguments.split_once('>')?.0.rsplit_once('/')?;
        let state = if arguments.contains("(deleted)") { "old " } else { "" };
        Some(format!("{verb} {state}{}", name.trim_end_matches(" (deleted)")))
    };
    match call.rsplit(' ').next()? {
        "write" | "pwrite64" => on_file("write"),
        "fsync" | "fdatasync" => on_file("sync"),
        "msync" if arguments.contains("MS_SYNC") => Some("msync".to_owned()),
        "open" | "openat" if arguments.contains("O_DSYNC") => Some("O_DSYNC".to_owned()),
        call => call.starts_with("rename").then(|| "rename".to_owned()),
    }
}

#[test]
fn every_sync_reaches_the_kernel_on_every_route() {
    let Some(mut calls) = Calls::trace() else { return };
    for &route in WriteRoute::ALL {
        let root = tempfile::tempdir().expect("a temporary directory");
        let disk = open_dir(&root.path().join("data"), route);

        replace(&disk, "x", b"one").expect("replaces");
        calls.end_with("write x.tmp, sync x.tmp, rename, sync data");
        disk.create_log("log", 64 << 10, &|_| true).expect("there is room");
        calls.end_with("write log, sync log");
        if FileSystem::of(disk.path()).ok() != Some(FileSystem::CopyOnWrite) {
            disk.allocate("log").expect("there is room");
            calls.end_with("sync log");
        }

        let mut log = disk.append_log("log").expect("opens");
        log.append(&[1; BLOCK_BYTES]).and_then(|()| log.sync()).expect("syncs");
        calls.end_with(match disk.write_route().expect("a real disk") {
            WriteRoute::Mapped => "msync",
            WriteRoute::Direct => "O_DSYNC, write log",
            WriteRoute::Written => "write log, sync log",
        });
    }
}

#[test]
fn new_directories_and_the_copies_of_lost_files_are_synced() {
    let Some(mut calls) = Calls::trace() else { return };
    let root = tempfile::tempdir().expect("a temporary directory");
    let disk = open_dir(&root.path().join("a/b/data"), WriteRoute::Written);
    calls.end_with("sync a, sync b");

    let _lock = disk.lock("a store").expect("free");
    disk.remove(dir::LOCK_FILE).expect("removes");
    disk.create_log("x", 4096, &|_| true).expect("there is room");
    let file = disk.open("x").expect("opens");
    let mut log = disk.append_log("x").expect("opens");

    let restored = "sync data, write x.lost, sync x.lost, rename, sync data";
    fs::remove_file(disk.path().join("x")).expect("removes");
    disk.restore().expect("there is room");
    calls.end_with(restored);

    file.write_at(0, b"one").and_then(|()| file.sync()).expect("syncs");
    calls.end_with("write x, sync old x, sync x");
    log.append(b"two").and_then(|()| log.sync()).expect("syncs");
    calls.end_with("write x, sync x");

    fs::rename(disk.path(), root.path().join("moved")).expect("renames");
    disk.restore().expect("there is room");
    let note = crate::disk::OUTDATED_FILE;
    calls.end_with(&format!(
        "sync b, {restored}, write {note}, sync {note}, sync moved, \
         write copy.tmp, sync copy.tmp, rename, sync moved"
    ));
}

#[test]
fn opening_the_log_syncs_a_fresh_copy_and_its_path() {
    let Some(mut calls) = Calls::trace() else { return };
    let root = tempfile::tempdir().expect("a temporary directory");
    let copy = root.path().join("copies/data");
    fs::create_dir_all(&copy).expect("there is room");
    for name in ["checkpoint-1", "own.db", "state"] {
        fs::write(copy.join(name), "copied").expect("there is room");
    }

    let _lock = open_dir(&copy, WriteRoute::Written).lock_log().expect("free");
    let found = calls.take();
    assert!(found.contains("sync checkpoint-1, sync state, sync copies"), "{found}");
}
