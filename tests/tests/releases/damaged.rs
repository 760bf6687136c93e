//! `raftkv recover --backup` saves what is intact in the directories of [`crate::stores`] and
//! [`crate::regions`]. Both have keys named `checkpoint` in a checkpoint, and `tail` in the log.

use std::path::{Path, PathBuf};
use std::{fs, io};

use raftstore::StoreId;

use crate::stores::{raftkv, unpack, unpack_stores};

fn spoil(dir: &Path, store: &str, prefix: &str, how: fn(PathBuf) -> io::Result<()>) {
    for file in fs::read_dir(dir.join(store)).unwrap().map(Result::unwrap) {
        if file.file_name().to_str().unwrap().starts_with(prefix) {
            how(file.path()).unwrap();
        }
    }
}

/// Returns which of the two names the backup has, or the exit code.
fn recover(dir: &Path, args: &str) -> Result<[bool; 2], i32> {
    let output = raftkv(dir, &format!("recover {args} --backup saved"));
    let saved = fs::read(dir.join("saved")).map_err(|_| output.status.code().unwrap())?;
    fs::remove_file(dir.join("saved")).unwrap();
    Ok(["checkpoint", "tail"].map(|name| String::from_utf8_lossy(&saved).contains(name)))
}

#[test]
fn a_checkpoint_is_saved_without_its_log_but_only_with_consent() {
    for release in ["182da50", "aae9b13"] {
        for how in [fs::remove_file, |path| fs::write(path, "")] {
            let dir = unpack(release);
            let dir = dir.path();
            spoil(dir, "store1", "wal-", how);

            assert_eq!(recover(dir, "store1 --accept-loss"), Ok([true, false]));
            assert_eq!(recover(dir, "store1 store2"), Err(1), "one log is no majority");
            assert_eq!(recover(dir, "store1 store2 store3"), Ok([true, true]));
        }
    }
}

#[test]
fn a_log_is_saved_up_to_its_damage_but_only_with_consent() {
    let dir = unpack("182da50");
    let dir = dir.path();
    spoil(dir, "store3", "wal-0", |path| {
        let mut bytes = fs::read(&path)?;
        let at = bytes.windows(4).position(|it| it == b"tail");
        at.into_iter().for_each(|at| bytes[at] ^= 1);
        fs::write(path, bytes)
    });

    assert_eq!(recover(dir, "store3 --accept-loss"), Ok([true, false]));
    assert_eq!(recover(dir, "store3 store1"), Err(1), "it counts as lost");
}

#[test]
fn a_directory_of_another_cluster_is_named_even_if_it_comes_first() {
    let (dir, other) = (unpack("182da50"), unpack("aae9b13"));
    fs::rename(other.path().join("store3"), dir.path().join("odd")).unwrap();

    let output = raftkv(dir.path(), "recover odd store1 store2 --accept-loss --backup saved");
    let says = String::from_utf8_lossy(&output.stderr);
    assert!(says.contains("odd belongs to another cluster than store1"), "{says}");
    assert!(!output.status.success() && !dir.path().join("saved").exists());
}

#[test]
fn a_directory_without_intact_data_gives_no_backup_and_hinders_no_other() {
    let dir = unpack("182da50");
    let dir = dir.path();
    spoil(dir, "store3", "wal-", fs::remove_file);
    assert_eq!(recover(dir, "store3 --accept-loss"), Err(3));
    assert_eq!(recover(dir, "store3 store1 --accept-loss"), Ok([true, true]));
}

#[test]
fn a_directory_that_its_store_has_left_behind_counts_as_lost() {
    let dir = unpack("182da50");
    let dir = dir.path();
    fs::write(dir.join("store1/OUTDATED"), "elsewhere\n").unwrap();
    assert_eq!(recover(dir, "store1 store2"), Err(1));
    assert_eq!(recover(dir, "store1 --accept-loss"), Ok([true, true]));
}

#[test]
fn snapshots_are_saved_without_a_log_or_a_checkpoint() {
    let dir = unpack_stores("1da3a04", &[StoreId(5)]);
    spoil(dir.path(), "store5", "wal-", fs::remove_file);
    assert!(raftkv(dir.path(), "recover store5 --accept-loss --backup saved").status.success());

    let saved = fs::read(dir.path().join("saved")).unwrap();
    assert!(String::from_utf8_lossy(&saved).contains("m:before"));
}
