//! Checks an implementation of [`Storage`] against [its contract](Storage#contract).
//!
//! Raft only reads from a storage, so the kit also needs your code that writes to it. Put that
//! behind a [`Subject`], and call [`check`] in a test. This is a whole test, for a storage that
//! keeps its entries in a `Vec`:
//!
//! ```
//! use std::ops::Range;
//! use std::sync::{Arc, Mutex};
//!
//! use raft::storage::kit::{self, Fallible, Subject};
//! use raft::{ConfState, Entries, Entry, HardState, Index, InitialState, LogId, Run};
//! use raft::{Snapshot, Storage, StorageError, Write};
//!
//! #[derive(Default)]
//! struct Disk {
//!     hard_state: HardState,
//!     members: ConfState,
//!     snapshot: Option<Snapshot>,
//!     compacted: LogId,
//!     entries: Vec<(LogId, Entry)>,
//! }
//!
//! #[derive(Clone)]
//! struct Mine(Arc<Mutex<Disk>>);
//!
//! impl Storage for Mine {
//!     fn initial_state(&self) -> Result<InitialState, StorageError> {
//!         let disk = self.0.lock().unwrap();
//!         Ok(InitialState {
//!             hard_state: disk.hard_state,
//!             conf_state: disk.members.clone(),
//!             compacted: disk.compacted,
//!             terms: disk.entries.iter().map(|(id, _)| *id).collect(),
//!             last: disk.compacted.index + disk.entries.len() as u64,
//!         })
//!     }
//!
//!     fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
//!         let disk = self.0.lock().unwrap();
//!         let first = disk.compacted.index + 1;
//!         let start = range.start.checked_sub(first).ok_or(StorageError::Compacted)?;
//!         let found = disk.entries.get(start as usize..(range.end - first) as usize);
//!
//!         let mut entries = Entries::default();
//!         for (id, entry) in found.ok_or(StorageError::Unavailable)? {
//!             entries.push(Run::new(id.term, id.index, [entry.clone()]).unwrap()).unwrap();
//!         }
//!         Ok(entries.limit(bytes_max))
//!     }
//!
//!     fn snapshot(&self) -> Result<Snapshot, StorageError> {
//!         self.0.lock().unwrap().snapshot.clone().ok_or(StorageError::SnapshotUnavailable)
//!     }
//!
//!     fn members_index(&self) -> Option<Index> {
//!         Some(self.0.lock().unwrap().snapshot.as_ref().map_or(0, |it| it.meta.last.index))
//!     }
//! }
//!
//! impl Subject for Mine {
//!     fn open(&mut self) -> Fallible<Box<dyn Storage>> {
//!         // With files, close them here and open them again.
//!         Ok(Box::new(self.clone()))
//!     }
//!
//!     fn write(&mut self, write: &mut Write) -> Fallible {
//!         if let Some(snapshot) = write.snapshot() {
//!             self.0.lock().unwrap().entries.clear();
//!             self.compact(snapshot, snapshot.meta.last)?;
//!         }
//!         let mut disk = self.0.lock().unwrap();
//!         if let Some(first) = write.entries().first() {
//!             disk.entries.retain(|(id, _)| id.index < first);
//!         }
//!         disk.entries.extend(write.entries().iter().map(|it| (it.id, it.entry.clone())));
//!         disk.hard_state = write.hard_state().unwrap_or(disk.hard_state);
//!         Ok(())
//!     }
//!
//!     fn compact(&mut self, snapshot: &Snapshot, to: LogId) -> Fallible {
//!         let mut disk = self.0.lock().unwrap();
//!         disk.entries.retain(|(id, _)| id.index > to.index);
//!         disk.compacted = to;
//!         disk.members = snapshot.meta.conf_state.clone();
//!         disk.snapshot = Some(snapshot.clone());
//!         Ok(())
//!     }
//! }
//!
//! # /*
//! #[test]
//! # */
//! fn my_storage_keeps_the_contract() -> Result<(), kit::Violation> {
//!     kit::check(|members| Mine(Arc::new(Mutex::new(Disk { members, ..Disk::default() }))))
//! }
//! # my_storage_keeps_the_contract().unwrap();
//! ```
//!
//! A failure names the clause, and lists the calls that led to it:
//!
//! ```text
//! the storage breaks the clause `Unavailable` in the contract of `raft::Storage`
//!   called:   entries(3..4, u64::MAX)
//!   expected: Err(Unavailable), since the last index is 2
//!   got:      Ok([3@1])
//! after these calls, in which 7@2 is the entry with index 7 and term 2:
//!   open()
//!   write(entries [1@1 to 4@1], term 1, vote None, commit 0)
//!   write(entries [2@2], term 2, vote None, commit 0)
//! ```
//!
//! # What it does
//!
//! The kit only writes what a server could: votes, appends, replaced tails, commit indexes,
//! compactions and snapshots. After each step, it reads around all boundaries of the log, with
//! various limits. It runs a few fixed scenarios and then seeded ones, so each check makes the same
//! calls. They take fewer than 50 storages and 1,000 writes. Entries have up to 100 KiB, and
//! indexes, terms and ids go beyond 32 bits.
//!
//! It doesn't damage a disk, interrupt a write or use threads, and it waits for a call that never
//! returns. It only notices a missing sync if [`Subject::open`] discards what wasn't synced.

#[cfg(test)]
mod legal;
mod model;
mod run;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::fmt;

use super::Storage;
use crate::ready::Write;
use crate::types::{ConfState, LogId, Snapshot};

/// The result of a call to a [`Subject`]. An error breaks [`Clause::NoError`].
pub type Fallible<T = ()> = Result<T, Box<dyn Error>>;

/// A storage under test, along with the part of the application that writes to it.
pub trait Subject {
    /// Returns the storage as a starting server would get it. Each further call is a restart, before
    /// which the kit drops the previous storage. Until then, that one must see all changes.
    fn open(&mut self) -> Fallible<Box<dyn Storage>>;

    /// Stores a write, as the application does before it calls [`Write::synced`].
    fn write(&mut self, write: &mut Write) -> Fallible;

    /// Saves a snapshot of the server's own state machine, from which it continues after a restart.
    /// The entries up to `to` may then be removed, now or later. `to` is what
    /// [`RawNode::compact`](crate::RawNode::compact) has returned, and never after the snapshot.
    fn compact(&mut self, snapshot: &Snapshot, to: LogId) -> Fallible;

    /// Waits for the work that the storage has begun in the background, to fetch entries or to
    /// create a snapshot. The kit then asks again, up to 100 times.
    fn fetch(&mut self) -> Fallible {
        Ok(())
    }

    /// Returns false if the application transfers the state by other means, so that
    /// [`Storage::snapshot`] doesn't return the [`Snapshot::data`] that was saved.
    fn keeps_snapshot_data(&self) -> bool {
        true
    }
}

/// A clause of [the contract](Storage#contract), which is where each one is stated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Clause {
    HardState,
    Members,
    Start,
    Last,
    Terms,
    Range,
    Content,
    Limit,
    Compacted,
    Unavailable,
    Later,
    Snapshot,
    NoError,
    NoPanic,
    MembersIndex,
}

/// A call that broke the contract. `Debug` prints the same as `Display`, for the output of tests.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Violation {
    pub clause: Clause,
    pub called: String,
    pub expected: String,
    pub got: String,
    /// The earlier calls that have opened or changed this storage.
    pub steps: Vec<String>,
}

/// Checks a storage against [the contract](Storage#contract). `new` is called for each scenario, and
/// creates an empty storage for a group with the given members.
///
/// # Errors
/// Returns the first violation. That includes a panic, unless the program aborts on panics.
pub fn check<S: Subject + 'static>(mut new: impl FnMut(ConfState) -> S) -> Result<(), Violation> {
    run::all(&mut |members| Box::new(new(members)))
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { clause, called, expected, got, steps } = self;
        writeln!(
            f,
            "the storage breaks the clause `{clause:?}` in the contract of `raft::Storage`"
        )?;
        write!(f, "  called:   {called}\n  expected: {expected}\n  got:      {got}")?;

        if !steps.is_empty() {
            write!(f, "\nafter these calls, in which 7@2 is the entry with index 7 and term 2:")?;
        }
        steps.iter().try_for_each(|step| write!(f, "\n  {step}"))
    }
}

impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error for Violation {}
