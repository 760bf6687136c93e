//! Gives Raft access to the log and to snapshots.
//!
//! Raft runs on the ready loop, which must not wait for the disk. When a leader needs entries for a
//! lagging follower, another thread first reads them into memory:
//!
//! ```text
//!  Raft ─ entries? ─► Slot ─► StoreReady::reads ─► LogReader::read_ahead, on any thread
//!  Raft ◄── later ────┘                                    │
//!  Raft ◄── entries_fetched ◄── Store::has_read ◄──────────┘
//!  Raft ─ entries? ─► decoded from memory
//! ```
//!
//! This way, a lagging follower doesn't slow down the others. Followers and candidates do
//! read from disk, because they can't start an election before checking the log for
//! unapplied membership changes.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use raft::{Entries, Index, InitialState, Snapshot, SnapshotMeta, Storage, StorageError};

use crate::region::RegionId;
use crate::wal::{LogReadError, LogReader};

pub use crate::wal::LogRead;

/// Entries and snapshots that Raft has asked for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slot(Arc<SlotContent>);

#[derive(Debug, Default)]
struct SlotContent {
    meta: Mutex<Option<SnapshotMeta>>,
    /// Set if Raft has asked for a snapshot, but there was none.
    is_wanted: AtomicBool,
    reads: Mutex<LeaderReads>,
}

/// A leader's pending reads. They all start at different entries, so there can't be more of them
/// than followers, plus one for the state machine.
#[derive(Debug, Default)]
struct LeaderReads {
    is_leader: bool,
    all: Vec<(LogRead, LogReadState)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogReadState {
    Wanted,
    Running,
    /// In memory, where Raft will find the entries in the next round.
    Done,
}

impl Slot {
    pub(crate) fn storage(
        &self,
        region: RegionId,
        initial: InitialState,
        reader: LogReader,
    ) -> Box<dyn Storage + Send> {
        let is_damaged = AtomicBool::new(false);
        Box::new(GroupStorage { region, initial, reader, is_damaged, slot: self.clone() })
    }

    pub(crate) fn put_snapshot(&self, meta: Option<SnapshotMeta>) {
        *self.0.meta.lock() = meta;
    }

    pub(crate) fn wants_snapshot(&self) -> bool {
        self.0.is_wanted.load(Ordering::Relaxed)
    }

    pub(crate) fn settle_snapshot(&self) {
        self.0.is_wanted.store(false, Ordering::Relaxed);
    }

    /// Drops all reads. From now on, only a leader has to wait for them.
    pub(crate) fn set_leader(&self, is_leader: bool) {
        *self.0.reads.lock() = LeaderReads { is_leader, all: Vec::new() };
    }

    /// Moves new reads to `out` (after each round).
    pub(crate) fn take_reads(&self, out: &mut Vec<LogRead>) {
        let all = &mut self.0.reads.lock().all;
        // By now, Raft has taken these if it still needs them.
        all.retain(|(_, state)| *state != LogReadState::Done);
        for (read, state) in all.iter_mut().filter(|(_, state)| *state == LogReadState::Wanted) {
            *state = LogReadState::Running;
            out.push(read.clone());
        }
    }

    pub(crate) fn has_read(&self, read: &LogRead) {
        let all = &mut self.0.reads.lock().all;
        all.iter_mut()
            .filter(|(it, _)| it == read)
            .for_each(|(_, state)| *state = LogReadState::Done);
    }

    /// Returns true if Raft can read the entries now, rather than after they've been
    /// loaded into memory.
    fn may_read(&self, read: LogRead) -> bool {
        let LeaderReads { is_leader, all } = &mut *self.0.reads.lock();
        let known = all.iter().position(|(it, _)| it.range.start == read.range.start);
        match known {
            _ if !*is_leader => true,
            Some(at) if all[at].1 == LogReadState::Done => {
                all.swap_remove(at);
                true
            }
            Some(_) => false,
            None => {
                all.push((read, LogReadState::Wanted));
                false
            }
        }
    }
}

/// The log and snapshot of one region.
struct GroupStorage {
    region: RegionId,
    initial: InitialState,
    reader: LogReader,
    /// Set once we've logged that the log is damaged.
    is_damaged: AtomicBool,
    slot: Slot,
}

impl Storage for GroupStorage {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        Ok(self.initial.clone())
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        let region = self.region;
        if !self.slot.may_read(LogRead { region, range: range.clone(), bytes_max }) {
            return Err(StorageError::Later);
        }
        self.reader.entries(region, range, bytes_max).map_err(|error| {
            // Raft will try again, but once is enough for the log file.
            let is_damage = matches!(error, LogReadError::Damaged { .. });
            if is_damage && !self.is_damaged.swap(true, Ordering::Relaxed) {
                log::error!("region {region}: could not read the log: {error}");
            }
            error.into()
        })
    }

    /// Returns the current snapshot. If we don't have one, we request it from the state machine and
    /// Raft will try again later.
    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        match &*self.slot.0.meta.lock() {
            Some(meta) => Ok(Snapshot { meta: meta.clone(), ..Snapshot::default() }),
            None => {
                self.slot.0.is_wanted.store(true, Ordering::Relaxed);
                Err(StorageError::SnapshotUnavailable)
            }
        }
    }

    /// The members are saved with the state, so they belong to the applied index.
    fn members_index(&self) -> Option<Index> {
        None
    }
}

#[cfg(test)]
mod tests;
