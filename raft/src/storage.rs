//! The interface to the log on disk, with an in-memory implementation for tests.
//!
//! Unapplied entries are kept in memory, as are the terms of all entries. The storage is thus only
//! read after a restart or for lagging followers. [`kit`] tests an implementation of your own.

pub mod kit;

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::entry::{Entries, Run};
use crate::error::StorageError;
use crate::membership::Membership;
use crate::ready::Write;
use crate::terms::Terms;
use crate::types::{ConfState, HardState, Index, LogId, Snapshot, SnapshotMeta};

/// The state on disk when the server starts.
#[derive(Clone, Debug, Default)]
pub struct InitialState {
    pub hard_state: HardState,
    /// The membership at [`Storage::members_index`], or else at
    /// [`Config::applied`](crate::Config::applied).
    pub conf_state: ConfState,
    /// The position of the last compacted entry, where the log starts.
    pub compacted: LogId,
    /// Where each term starts, in ascending order.
    pub terms: Vec<LogId>,
    /// The last index, or that of `compacted` if the log is empty.
    pub last: Index,
}

/// Access to the log on disk. Everything reported as persisted must be available, unless
/// it was compacted.
///
/// # Contract
///
/// [`kit::check`] tests these clauses, and names the one that is broken.
///
/// | clause | method | what it demands |
/// |---|---|---|
/// | `HardState` | `initial_state` | The hard state is the last one written. Only a commit index whose write [needed no sync](Write::must_sync) may be lost. |
/// | `Members` | `initial_state` | The members are those of the saved state that the server continues from, or else the first ones, in any order. |
/// | `MembersIndex` | `members_index` | At a start, it is `None` or the index of the saved state that has the members, which is 0 for the first ones. Another committed index from `compacted` on is fine if no membership change lies between the two. |
/// | `Start` | `initial_state` | `compacted` has the index and term of the entry before the log. That is not before an installed snapshot, and not after the last compaction. So a compaction may be put off. |
/// | `Last` | `initial_state` | `last` is where the last write of entries or of a snapshot has ended the log. |
/// | `Terms` | `initial_state` | `terms` has the first entry after `compacted`, and the first of each later term. Other entries may be listed too. |
/// | `Range` | `entries` | If the log has the range, the result starts at its start, has at least one entry, and doesn't go beyond its end. The log includes all that `initial_state` has reported, until the next compaction. |
/// | `Content` | `entries` | Each entry has the term, kind and data that were last written at its index. |
/// | `Limit` | `entries` | Several entries never exceed `bytes_max` together. Fewer than would fit are fine, since Raft asks for the rest. |
/// | `Compacted` | `entries` | A range that starts at a removed entry fails with [`StorageError::Compacted`]. An installed snapshot removes all earlier entries at once. |
/// | `Unavailable` | `entries` | A range that ends beyond the log fails with [`StorageError::Unavailable`]. Replaced entries and snapshots can shorten the log. |
/// | `Later` | `entries` | After [`StorageError::Later`], the same call gets its answer once the entries are fetched. |
/// | `Snapshot` | `snapshot` | The result is a snapshot as it was saved or installed, or else [`StorageError::SnapshotUnavailable`]. Once the log is compacted, repeated calls lead to one that covers all removed entries. |
/// | `NoError` | all | Starting, writing and compacting succeed as long as the disk works. |
/// | `NoPanic` | all | No call panics, not even for a range outside of the log. |
///
/// Raft never asks for an empty range, or for index 0.
pub trait Storage {
    /// Returns the state to start from.
    ///
    /// # Errors
    /// Fails if the state can't be read.
    fn initial_state(&self) -> Result<InitialState, StorageError>;

    /// Returns the first entries in `range`: at least one, and at most as many as fit into
    /// `bytes_max`. The limit refers to [`Entry::size`](crate::Entry::size).
    ///
    /// # Errors
    /// Returns [`StorageError::Compacted`] or [`StorageError::Unavailable`] if some of the entries
    /// do not exist, and [`StorageError::Other`] if they cannot be read. Raft will try again later.
    /// To fetch the entries in the background, return [`StorageError::Later`] and call
    /// [`RawNode::entries_fetched`](crate::RawNode::entries_fetched) when they are available.
    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError>;

    /// Returns the latest snapshot, for followers that lag too far behind.
    ///
    /// # Errors
    /// Returns [`StorageError::SnapshotUnavailable`] if there's none yet, in which case
    /// Raft will ask again.
    fn snapshot(&self) -> Result<Snapshot, StorageError>;

    /// Returns the index at which the group had the members of [`Storage::initial_state`]. That is
    /// 0 for the first ones, until the log is compacted. Return at least the compacted index if the
    /// members still hold there. A lower one marks them as outdated, and the server won't start.
    ///
    /// With this, a restart neither skips a change nor applies one twice. It reads the entries from
    /// here to [`Config::applied`](crate::Config::applied), and fails if it can't get them at once.
    /// With `None`, Raft has to trust that the members belong to `applied`. If you save members
    /// without the state machine, save the commit index with them, so that the server gets back to
    /// that index on its own.
    fn members_index(&self) -> Option<Index>;
}

/// An in-memory log, shared between all clones.
#[derive(Clone, Debug, Default)]
pub struct MemStorage(Arc<Mutex<MemLog>>);

#[derive(Debug)]
struct MemLog {
    hard_state: HardState,
    /// The newest members that were stored.
    conf_state: ConfState,
    /// Created on first use, to keep a new log small.
    saved: Option<Box<Saved>>,
    terms: Terms,
    runs: Vec<Run>,
}

/// The snapshot, and how the stored members relate to the log.
#[derive(Debug, Default)]
struct Saved {
    snapshot: Option<Box<Snapshot>>,
    /// The entry that the stored members belong to.
    members_at: LogId,
    /// The last membership change that has left the log. Members from before it are outdated.
    compacted_change: Index,
    /// No later entry is a membership change, so most compactions needn't look for any.
    changes_end: Index,
}

impl Default for MemLog {
    fn default() -> MemLog {
        MemLog {
            hard_state: HardState::default(),
            conf_state: ConfState::default(),
            saved: None,
            terms: Terms::new(LogId::ZERO),
            runs: Vec::new(),
        }
    }
}

impl MemLog {
    fn append(&mut self, entries: Entries) {
        match entries.first() {
            Some(first) if first <= self.terms.last() => self.replace(&entries),
            _ => self.extend(entries),
        }
    }

    /// Appends `entries` in place of any that overlap with them, except for compacted entries.
    #[cold]
    fn replace(&mut self, entries: &Entries) {
        let rest = entries.slice(self.terms.compacted().index + 1..Index::MAX);
        if let Some(first) = rest.first().filter(|first| *first <= self.terms.last()) {
            self.truncate(first);
        }
        self.extend(rest);
    }

    /// The entries must directly follow the last one.
    fn extend(&mut self, entries: Entries) {
        // An idle group only has the entry of its leader, and a push would make room for four runs.
        if self.runs.capacity() == 0 {
            self.runs.reserve_exact(entries.runs().len());
        }

        entries.for_each_run(|run| {
            self.terms.append(run.term(), run.first(), run.end() - 1);
            if run.has_changes() {
                self.saved_mut().changes_end = run.end();
            }
            self.runs.push(run);
        });
    }

    /// Removes all entries starting at `from`.
    fn truncate(&mut self, from: Index) {
        self.terms.truncate(from);
        while let Some(last) = self.runs.pop_if(|run| run.end() > from) {
            self.runs.extend(last.slice(0..from));
        }
    }

    #[cold]
    fn install(&mut self, snapshot: Snapshot) -> Result<(), StorageError> {
        let stored = self.snapshot_index();
        if stored != 0 && stored >= snapshot.meta.last.index {
            return Err(StorageError::SnapshotOutOfDate);
        }
        self.terms = Terms::new(snapshot.meta.last);
        self.runs.clear();
        // Any of the entries that it stands for may be a change.
        self.saved_mut().compacted_change = snapshot.meta.last.index;
        if self.saved().members_at.index < snapshot.meta.last.index {
            self.conf_state = ConfState::default();
        }
        self.set_snapshot(snapshot);
        Ok(())
    }

    fn saved(&self) -> &Saved {
        let nothing =
            &Saved { snapshot: None, members_at: LogId::ZERO, compacted_change: 0, changes_end: 0 };
        self.saved.as_deref().unwrap_or(nothing)
    }

    #[cold]
    fn saved_mut(&mut self) -> &mut Saved {
        self.saved.get_or_insert_default()
    }

    fn snapshot_index(&self) -> Index {
        self.saved().snapshot.as_ref().map_or(0, |snapshot| snapshot.meta.last.index)
    }

    fn set_snapshot(&mut self, snapshot: Snapshot) {
        if snapshot.meta.last.index >= self.snapshot_index() {
            self.set_members(&snapshot.meta);
            self.saved_mut().snapshot = Some(Box::new(snapshot));
        }
    }

    fn set_members(&mut self, meta: &SnapshotMeta) {
        let is_newer = meta.last.index >= self.saved().members_at.index;
        if is_newer && !meta.conf_state.voters.is_empty() || self.conf_state.voters.is_empty() {
            self.conf_state.clone_from(&meta.conf_state);
            self.saved_mut().members_at = meta.last;
        }
    }

    /// Remembers if the entries up to `to` change the stored members, before they are removed.
    fn note_changes(&mut self, to: Index) {
        let runs = self.runs.iter().take_while(|run| run.first() <= to);
        let changes = runs.filter(|run| run.has_changes()).flat_map(Run::conf_changes);
        let changes = changes.map(|change| (change.id.index, change.entry.clone()));
        let mut changes: Vec<_> = changes.filter(|(index, _)| *index <= to).collect();
        let Some(&(last, _)) = changes.last() else { return };

        let saved = self.saved.get_or_insert_default();
        let stored = saved.members_at.index;
        changes.retain(|(index, _)| *index > stored);
        let members = Membership::from_conf_state(&self.conf_state).unwrap_or_default();
        let were_current = members.is_known() && (saved.compacted_change..last).contains(&stored);
        if were_current && members.is_same_after(&changes) {
            saved.members_at = LogId::new(self.terms.get(last).expect("in the log"), last);
        }
        saved.compacted_change = last;
    }
}

impl MemStorage {
    /// Creates an empty log for a new server. These must be the group's *first* members, even if
    /// the server joins later. For any others, use [`MemStorage::set_members`].
    #[must_use]
    pub fn with_conf_state(conf_state: ConfState) -> MemStorage {
        let storage = MemStorage::default();
        storage.log().conf_state = conf_state;
        storage
    }

    fn log(&self) -> MutexGuard<'_, MemLog> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub fn set_hard_state(&self, hard_state: HardState) {
        self.log().hard_state = hard_state;
    }

    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.log().hard_state
    }

    #[must_use]
    pub fn compacted(&self) -> LogId {
        self.log().terms.compacted()
    }

    #[must_use]
    pub fn last(&self) -> LogId {
        self.log().terms.last_id()
    }

    /// Stores the contents of `write`, moving its entries instead of copying them.
    ///
    /// # Errors
    /// Returns [`StorageError::SnapshotOutOfDate`] and stores nothing if there already
    /// is a newer snapshot.
    ///
    /// # Panics
    /// Panics if there is a gap between the existing entries and the new ones.
    #[doc(alias = "SaveReadyState")]
    pub fn write(&self, write: &mut Write) -> Result<(), StorageError> {
        let mut log = self.log();
        if let Some(snapshot) = write.snapshot() {
            log.install(snapshot.clone())?;
        }
        log.append(write.take_entries());
        if let Some(hard_state) = write.hard_state() {
            log.hard_state = hard_state;
        }
        Ok(())
    }

    /// Appends entries, replacing existing ones from the first new index on. Any that are already
    /// compacted are skipped.
    ///
    /// # Panics
    /// Panics if there is a gap between the existing entries and the new ones.
    pub fn append(&self, entries: &Entries) {
        self.log().append(entries.clone());
    }

    /// Replaces the entire log with a snapshot.
    ///
    /// # Errors
    /// Returns [`StorageError::SnapshotOutOfDate`] if there already is a newer snapshot.
    pub fn apply_snapshot(&self, snapshot: Snapshot) -> Result<(), StorageError> {
        self.log().install(snapshot)
    }

    /// Stores the members that the group had at `meta.last`, unless newer ones are stored. They
    /// take effect at the next start. [`RawNode::snapshot_meta`](crate::RawNode::snapshot_meta)
    /// returns them, on any server of the group. A `meta` without voters replaces no members.
    #[doc(alias = "set_conf_state")]
    pub fn set_members(&self, meta: &SnapshotMeta) {
        self.log().set_members(meta);
    }

    /// Sets the snapshot for followers that lag too far behind, and stores its members. Does nothing
    /// if there is a newer one, which may have arrived while this one was being saved.
    pub fn set_snapshot(&self, snapshot: Snapshot) {
        self.log().set_snapshot(snapshot);
    }

    /// Removes all entries up to `to`.
    ///
    /// # Errors
    /// Returns [`StorageError::Compacted`] if they have already been removed, or
    /// [`StorageError::Unavailable`] if there is no such entry.
    pub fn compact(&self, to: Index) -> Result<(), StorageError> {
        let mut log = self.log();
        if to <= log.terms.compacted().index {
            return Err(StorageError::Compacted);
        }
        let term = log.terms.get(to).ok_or(StorageError::Unavailable)?;
        if log.saved().changes_end > log.terms.compacted().index {
            log.note_changes(to);
        }
        log.terms.compact(LogId::new(term, to));
        let gone = log.runs.partition_point(|run| run.end() <= to + 1);
        log.runs.drain(..gone);
        if let Some(first) = log.runs.first_mut()
            && let Some(rest) = first.slice(to + 1..Index::MAX)
        {
            *first = rest;
        }
        Ok(())
    }
}

impl Storage for MemStorage {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        let log = self.log();

        // Members come from an applied entry, even if the commit index was never written. Until the
        // server has applied that entry again, it can't take a snapshot for a new member.
        let (mut hard_state, at) = (log.hard_state, log.saved().members_at);
        if at.index > log.snapshot_index() && log.terms.matches(at) {
            hard_state.commit = hard_state.commit.max(at.index);
        }
        Ok(InitialState {
            hard_state,
            conf_state: log.conf_state.clone(),
            compacted: log.terms.compacted(),
            terms: log.terms.runs().collect(),
            last: log.terms.last(),
        })
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        let log = self.log();
        if range.start <= log.terms.compacted().index {
            return Err(StorageError::Compacted);
        }
        if range.end > log.terms.last() + 1 {
            return Err(StorageError::Unavailable);
        }
        let start = log.runs.partition_point(|run| run.end() <= range.start);
        let mut found = Entries::new();
        let mut bytes = 0;
        for run in log.runs[start..].iter().map_while(|run| run.slice(range.clone())) {
            bytes += run.size();
            found.push(run).expect("a log has no gaps");
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(found.limit(bytes_max))
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        let log = self.log();
        let snapshot =
            log.saved().snapshot.as_ref().filter(|snapshot| snapshot.meta.last.index > 0);
        snapshot.map(|snapshot| Snapshot::clone(snapshot)).ok_or(StorageError::SnapshotUnavailable)
    }

    fn members_index(&self) -> Option<Index> {
        let log = self.log();
        let index = log.saved().members_at.index;
        let are_outdated = index < log.saved().compacted_change;
        Some(if are_outdated { index } else { index.max(log.terms.compacted().index) })
    }
}

#[cfg(test)]
mod tests;
