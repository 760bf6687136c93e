//! The contract for the in-memory storage, and what it promises beyond that (etcd: the TestStorage…
//! tests in storage_test.go).

use bytes::Bytes;

use super::kit::{self, Fallible, Subject, Violation};
use super::{MemStorage, Storage};
use crate::entry::{Entries, Entry, Run};
use crate::error::StorageError;
use crate::ready::Write;
use crate::types::{ConfState, HardState, Index, LogId, NodeId, Snapshot, SnapshotMeta, Term};

fn entries(first: Index, terms: &[Term]) -> Entries {
    let mut out = Entries::new();
    for (term, index) in terms.iter().zip(first..) {
        let entry = Entry::normal(Bytes::from(format!("{index}@{term}")));
        out.push(Run::new(*term, index, vec![entry]).expect("not empty")).expect("consecutive");
    }
    out
}

fn listed(entries: &Entries) -> Vec<LogId> {
    entries.iter().map(|e| e.id).collect()
}

/// Contains 4@4, 5@5 and 6@6, with everything up to 3@3 compacted.
fn storage() -> MemStorage {
    let storage = MemStorage::default();
    storage.append(&entries(1, &[1, 2, 3, 4, 5, 6]));
    storage.compact(3).expect("in the log");
    storage
}

impl Subject for MemStorage {
    fn open(&mut self) -> Fallible<Box<dyn Storage>> {
        Ok(Box::new(self.clone()))
    }

    fn write(&mut self, write: &mut Write) -> Fallible {
        Ok(MemStorage::write(self, write)?)
    }

    fn compact(&mut self, snapshot: &Snapshot, to: LogId) -> Fallible {
        self.set_snapshot(snapshot.clone());
        Ok(MemStorage::compact(self, to.index)?)
    }
}

/// etcd: TestStorageTerm, TestStorageFirstIndex, TestStorageLastIndex. Replaced entries must not
/// be returned (R10).
#[test]
fn the_memory_storage_keeps_the_contract() -> Result<(), Violation> {
    kit::check(MemStorage::with_conf_state)
}

/// etcd: TestStorageEntries.
#[test]
fn entries_respect_range_and_limit() {
    let storage = storage();
    let one = entries(4, &[4]).size();
    let get = |range, bytes_max| storage.entries(range, bytes_max);
    assert!(matches!(get(2..6, u64::MAX), Err(StorageError::Compacted)));
    assert!(matches!(get(3..4, u64::MAX), Err(StorageError::Compacted)));
    assert!(matches!(get(4..8, u64::MAX), Err(StorageError::Unavailable)));
    let ids = |range, bytes_max| {
        listed(&get(range, bytes_max).expect("there")).iter().map(|id| id.index).collect::<Vec<_>>()
    };
    assert_eq!(ids(4..5, u64::MAX), [4]);
    assert_eq!(ids(4..7, u64::MAX), [4, 5, 6]);
    assert_eq!(ids(4..7, 0), [4], "at least one");
    assert_eq!(ids(4..7, 2 * one), [4, 5]);
    assert_eq!(ids(4..7, 3 * one - 1), [4, 5]);
    assert_eq!(ids(4..7, 3 * one), [4, 5, 6]);
}

/// etcd: TestStorageCompact.
#[test]
fn compaction_keeps_the_last_compacted_position() {
    let storage = storage();
    assert!(matches!(storage.compact(2), Err(StorageError::Compacted)));
    assert!(matches!(storage.compact(3), Err(StorageError::Compacted)));
    assert!(matches!(storage.compact(7), Err(StorageError::Unavailable)));
    storage.compact(5).expect("in the log");
    assert_eq!(storage.compacted(), LogId::new(5, 5));
    storage.compact(6).expect("the whole log");
    assert_eq!(storage.last(), LogId::new(6, 6), "an empty log still has a position");
}

/// The new entries can overlap with the existing ones in six different ways (etcd:
/// TestStorageAppend).
#[test]
fn appended_entries_replace_what_was_there() {
    let cases: [(Index, &[Term], &[Term]); 6] = [
        (2, &[2, 3, 4], &[4, 4, 5, 6].as_slice()[..1]),
        (4, &[4, 5, 6], &[4, 5, 6]),
        (4, &[6, 7], &[6, 7]),
        (3, &[3, 6, 7, 8], &[6, 7, 8]),
        (5, &[5], &[4, 5]),
        (7, &[6], &[4, 5, 6, 6]),
    ];
    for (first, terms, expected) in cases {
        let storage = storage();
        storage.append(&entries(first, terms));
        let last = storage.last().index;
        let held = storage.entries(4..last + 1, u64::MAX).expect("all of it");
        let held: Vec<Term> = held.iter().map(|e| e.id.term).collect();
        assert_eq!(held, expected, "{terms:?} at {first}");
    }
    let storage = storage();
    storage.append(&entries(1, &[1, 2]));
    assert_eq!(storage.last().index, 6, "compacted entries are ignored");
}

/// etcd: TestStorageCreateSnapshot, TestStorageApplySnapshot.
#[test]
fn an_older_snapshot_is_refused() {
    let snapshot = |index| Snapshot {
        meta: SnapshotMeta {
            last: LogId::new(4, index),
            conf_state: ConfState::of_voters(NodeId::new(1)),
        },
        data: Bytes::from_static(b"state"),
    };
    let storage = MemStorage::default();
    assert!(matches!(storage.snapshot(), Err(StorageError::SnapshotUnavailable)));
    storage.apply_snapshot(snapshot(4)).expect("the first one");
    assert_eq!(storage.last(), LogId::new(4, 4));
    for index in [3, 4] {
        let refused = storage.apply_snapshot(snapshot(index));
        assert!(matches!(refused, Err(StorageError::SnapshotOutOfDate)));
    }
    storage.apply_snapshot(snapshot(9)).expect("a newer one");
    assert_eq!(storage.snapshot().expect("there"), snapshot(9));
    assert_eq!(storage.compacted(), LogId::new(4, 9));
}

#[test]
fn a_clone_is_the_same_log() {
    let storage = storage();
    let other = storage.clone();
    let hard_state = HardState { term: 7, vote: NodeId::new(2), commit: 5 };
    other.set_hard_state(hard_state);
    other.append(&entries(7, &[7]));
    assert_eq!(storage.hard_state(), hard_state);
    assert_eq!(storage.last(), LogId::new(7, 7));
}
