//! A storage that fails to read for a while.

use std::ops::Range;
use std::sync::{Arc, Weak};

use raft::{Entries, Index, InitialState, MemStorage, RawNode, Snapshot, Storage, StorageError};

use crate::group::Group;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Entries,
    Snapshot,
}

/// Makes one kind of read fail, until it is dropped.
pub(super) struct Obstacle {
    reading: Reading,
    error: fn() -> StorageError,
}

struct Obstructed {
    storage: MemStorage,
    obstacle: Weak<Obstacle>,
}

/// Puts an obstacle into the storage of n1, in a group that has just started.
pub(super) fn obstruct(
    group: &mut Group,
    reading: Reading,
    error: fn() -> StorageError,
) -> Arc<Obstacle> {
    let obstacle = Arc::new(Obstacle { reading, error });
    group.act(1, |node| {
        let storage =
            Obstructed { storage: node.storage.clone(), obstacle: Arc::downgrade(&obstacle) };
        node.raw = RawNode::new(node.config.clone(), Box::new(storage)).expect("a valid disk");
    });
    obstacle
}

impl Obstructed {
    fn open(&self, reading: Reading) -> Result<&MemStorage, StorageError> {
        match self.obstacle.upgrade() {
            Some(obstacle) if obstacle.reading == reading => Err((obstacle.error)()),
            _ => Ok(&self.storage),
        }
    }
}

impl Storage for Obstructed {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        self.storage.initial_state()
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        self.open(Reading::Entries)?.entries(range, bytes_max)
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        self.open(Reading::Snapshot)?.snapshot()
    }
}
