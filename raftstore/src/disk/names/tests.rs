use tempfile::TempDir;

use super::*;
use crate::disk::{DirDisk, Disk, LockError, WriteRoute, read, replace};
use crate::ids::{ClusterId, Identity, StoreId};
use crate::wal::{Damage, Wal, WalError, WalOptions, segment_name};

struct Scene {
    disk: Arc<DirDisk>,
    lock: Box<dyn Lock>,
    root: TempDir,
}

impl Scene {
    fn new(route: WriteRoute) -> Scene {
        let root = TempDir::new().expect("a directory");
        let disk = DirDisk::open_with(root.path().join("a/data"), route).expect("opens");
        Scene { lock: disk.lock("a store").expect("free"), disk: Arc::new(disk), root }
    }

    /// Runs a shell command in the parent of the data directory.
    fn sh(&self, command: &str) {
        let mut shell = std::process::Command::new("sh");
        let status = shell.args(["-ec", command]).current_dir(self.root.path().join("a")).status();
        assert!(status.expect("runs").success(), "{command}");
    }

    /// Returns a directory as another process would find it.
    fn outside(&self, name: &str) -> Arc<DirDisk> {
        let path = self.root.path().join("a").join(name);
        Arc::new(DirDisk::open_with(path, WriteRoute::Written).expect("opens"))
    }

    fn content(&self, name: &str) -> Vec<u8> {
        read(&*self.outside("data"), name).expect("reads").expect("exists")
    }
}

fn open_log(disk: Arc<DirDisk>) -> Result<Wal, WalError> {
    let identity =
        Identity { store: StoreId(1), cluster: ClusterId(1), generation: 1, reached: None };
    Ok(Wal::open(disk, &identity, WalOptions { segment_bytes: 16 << 10 })?.0)
}

fn assert_refused(disk: Arc<DirDisk>) {
    let error = open_log(disk).expect_err("a segment has a mark");
    assert!(matches!(error, WalError::Corrupt { reason: Damage::NotRestored, .. }), "{error}");
}

#[test]
fn the_lock_of_a_log_follows_its_store_and_outlasts_it() {
    let scene = Scene::new(WriteRoute::Written);
    drop(open_log(scene.outside("data")).expect("any disk of the process shares the lock"));
    let wal = open_log(scene.disk.clone()).expect("opens");
    scene.sh("mv data moved");
    scene.disk.restore().expect("restores");
    scene.outside("moved").lock_to_read().expect("it is no longer in use");

    let data = scene.outside("data");
    drop(scene.lock);
    assert!(matches!(open_log(data.clone()), Err(WalError::InUse { .. })));
    data.lock_to_read().expect_err("the log may change its files");
    drop(wal);
    data.lock_to_read().expect("free");
}

#[test]
fn files_return_with_all_writes_however_they_lose_their_names() {
    let mishaps = [
        "rm data/*",
        "mv data/log data/file .",
        "cp data/log data/file .; mv log file data",
        "mv data/log .; ln -s ../log data/log",
        "mv data moved",
        "rm -r data; mkdir data",
        "cd ..; rm -r a",
    ];
    for &route in WriteRoute::ALL {
        let scene = Scene::new(route);
        scene.disk.create_log("log", 64 << 10, &|_| true).expect("there is room");
        let mut log = scene.disk.append_log("log").expect("opens");
        let file = scene.disk.create("file").expect("there is room");
        let mut expected = Vec::new();

        for (mishap, byte) in mishaps.into_iter().zip(1..) {
            scene.sh(mishap);
            // One write before the copy, and one after it.
            for _ in 0..2 {
                log.append(&[byte; 4096]).expect("fits");
                file.write_at(expected.len() as u64, &[byte; 4096]).expect("there is room");
                expected.extend([byte; 4096]);
                scene.disk.restore().expect("there is room");
            }
            log.sync().expect("syncs");

            assert!(scene.content("log").starts_with(&expected), "{route}: {mishap}");
            assert!(scene.content("file") == expected, "{route}: {mishap}");
            let mut names = scene.disk.list().expect("lists");
            names.retain(|name| !name.ends_with(FOREIGN_SUFFIX));
            assert_eq!(names, ["LOCK", "file", "log"], "{mishap}");
            assert!(matches!(scene.outside("data").lock("second"), Err(LockError::Held { .. })));
        }
    }
}

#[test]
fn a_lost_file_can_be_used_before_the_next_check() {
    let scene = Scene::new(WriteRoute::default());
    for name in ["read", "renamed", "removed"] {
        replace(&*scene.disk, name, name.as_bytes()).expect("there is room");
    }
    scene.sh("rm -r data");

    scene.disk.sync_dir().expect("syncs");
    assert_eq!(read(&*scene.disk, "read").expect("reads"), Some(b"read".to_vec()));
    scene.disk.rename("renamed", "new").expect("renames");
    scene.disk.remove("removed").expect("removes");
    scene.disk.restore().expect("there is room");
    assert_eq!(scene.disk.list().expect("lists"), ["LOCK", "new", "read"]);
    assert_eq!(scene.content("new"), b"renamed");

    scene.sh("rm -r data");
    drop(scene.lock);
    scene.disk.restore().expect("does nothing");
    assert!(!scene.disk.path().exists());
}

#[test]
fn neither_a_half_restored_log_opens_nor_one_that_was_left_behind() {
    let scene = Scene::new(WriteRoute::default());
    let log = open_log(Arc::clone(&scene.disk)).expect("opens");

    // The copy of the segment can't get its name, which must not hold up the next file.
    replace(&*scene.disk, "z", b"last").expect("there is room");
    scene.sh(&format!("cd data; rm z {0}; mkdir {0}", segment_name(1)));
    assert_eq!(scene.disk.restore().expect_err("blocked").kind(), ErrorKind::IsADirectory);
    assert_eq!(scene.content("z"), b"last");
    scene.sh("rmdir data/wal-0*.seg; cp -R data half");
    assert_refused(scene.outside("half"));

    scene.disk.restore().expect("there is room");
    scene.sh("mv data moved");
    scene.disk.restore().expect("there is room");
    let refusal = scene.outside("moved").lock("second").expect_err("outdated").to_string();
    assert!(refusal.contains(&format!("went on in {}.", scene.disk.path().display())), "{refusal}");
    drop(log);
    open_log(scene.outside("data")).expect("it is whole");

    scene.sh("rm moved/OUTDATED");
    scene.outside("moved").lock("second").expect("free");
    open_log(scene.outside("moved")).expect("it is whole too");
}

#[test]
fn a_directory_that_was_left_behind_gets_no_later_writes() {
    for &route in WriteRoute::ALL {
        let scene = Scene::new(route);
        scene.disk.create_log("log", 8192, &|_| true).expect("there is room");
        let mut log = scene.disk.append_log("log").expect("opens");
        let mut write = |byte| log.append(&[byte; 4096]).and_then(|()| log.sync()).expect("fits");

        write(1);
        scene.sh("mv data moved");
        scene.disk.restore().expect("there is room");
        write(2);

        let moved = scene.outside("moved");
        assert_eq!(moved.list().expect("lists"), ["LOCK", "OUTDATED", "log"]);
        let left = read(&*moved, "log").expect("reads").expect("exists");
        assert!(left == [[1; 4096], [0; 4096]].concat(), "{route}");
        assert!(scene.content("log") == [[1; 4096], [2; 4096]].concat(), "{route}");
    }
}

#[test]
fn a_directory_that_was_swapped_in_stops_the_store_and_both_stay_whole() {
    for (removal, ours) in [
        ("mv data old", "old"),
        ("rm -r data", "data.displaced"),
        ("rm -r data; mkdir data.displaced", "data.displaced-2"),
    ] {
        let scene = Scene::new(WriteRoute::default());
        replace(&*scene.disk, "file", b"ours").expect("there is room");
        scene.sh(&format!("mkdir copy; printf theirs > copy/file; {removal}; mv copy data"));

        for _ in 0..2 {
            let error = scene.disk.restore().expect_err("swapped");
            assert_eq!(error.kind(), ErrorKind::Other);
            assert!(error.to_string().contains("replaced by another directory"), "{error}");
        }
        assert_eq!(scene.outside(ours).list().expect("lists"), ["LOCK", "file"]);
        assert_eq!(read(&*scene.outside(ours), "file").expect("reads"), Some(b"ours".to_vec()));
        assert_eq!(scene.outside("data").list().expect("lists"), ["file"]);
        assert_eq!(scene.content("file"), b"theirs");
    }
}

#[test]
fn a_file_that_was_swapped_in_is_kept() {
    let scene = Scene::new(WriteRoute::default());
    replace(&*scene.disk, "file", b"ours").expect("there is room");
    scene.sh("printf theirs > file; mv file data");

    scene.disk.restore().expect("there is room");
    assert_eq!(scene.content("file"), b"ours");
    assert_eq!(scene.content("file.foreign"), b"theirs");
}

#[test]
fn a_file_that_was_cut_short_or_the_directory_of_another_store_is_fatal() {
    let scene = Scene::new(WriteRoute::default());
    replace(&*scene.disk, "file", b"ours").expect("there is room");
    scene.sh(": > data/file");
    assert_eq!(scene.disk.restore().expect_err("cut short").kind(), ErrorKind::Other);

    scene.sh("rm -r data; mkdir data; printf theirs > data/file");
    let _lock = scene.outside("data").lock("second").expect("free");
    assert_eq!(scene.disk.restore().expect_err("taken").kind(), ErrorKind::Other);
    scene.disk.remove("file").expect("ours is beside it");
    assert_eq!(scene.content("file"), b"theirs");
}

#[test]
fn a_file_stays_removed_although_another_thread_opens_it() {
    let scene = Scene::new(WriteRoute::Written);
    std::thread::scope(|scope| {
        let remover = scope.spawn(|| {
            for _ in 0..300 {
                drop(scene.disk.create("file").expect("creates"));
                // A long wait makes the lock fair, so that the other thread gets in between.
                std::thread::sleep(std::time::Duration::from_millis(1));
                scene.disk.remove("file").expect("removes");
                assert!(scene.disk.open("file").is_err());
            }
        });
        while !remover.is_finished() {
            _ = scene.disk.open("file");
        }
    });
}
