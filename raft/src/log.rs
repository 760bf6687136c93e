//! The Raft log (§5.3): its in-memory tail, and cursors for the entries that were written,
//! committed and applied.
//!
//! ```text
//!  compacted    applied  applying     committed        handed        last
//! ─────┼───────────┼────────┼─────────────┼──────────────┼────────────┤
//!      └ storage ┄┄┄┄┄┄┄┄┄┄┄┄┄┄ stable ┄┄┄┄┄┄┄┄┄┄┄┄┘     └ open: not in a run yet
//!                  └──────────── tail, in memory ───────────────────────┘
//! ◂┄┄┄┄┄┄┄┄┄┄┄┄ switched: usually up to applied, but may be anywhere ┄┄┄┄▸
//! ```
//!
//! * *applying* is the last entry passed to the state machine, and *applied* the last one
//!   it has completed.
//! * *committed* is the last entry known to be committed. Entries up to here can never change
//!   (State Machine Safety, Figure 3).
//! * *handed* is the last entry passed to the application for writing, and *stable* the last one
//!   known to be on the local disk.
//! * The membership includes all changes up to *switched*, and all applied ones. Members from the
//!   storage or a snapshot can put it ahead of *applied*, and on a joining server even of *last*.
//! * The *tail* contains all entries that are not yet on disk or have not been passed to
//!   the state machine. Older entries are only read back from storage after a restart or
//!   for lagging followers.
//!
//! The following always holds: `applied ≤ applying ≤ committed ≤ last`, `stable ≤ handed ≤ last`,
//! and `compacted ≤ committed`. Entries up to `committed` are never replaced.
//!
//! A snapshot that replaces the log is *pending* until it is on disk. Nothing is applied
//! in the meantime.
//!
//! # Applying entries (§5.3, T§10.2)
//!
//! Figure 2 says: "if commitIndex > lastApplied: increment lastApplied, apply log\[lastApplied\] to
//! state machine". Since the state machine runs concurrently, there are two separate cursors,
//! *applying* and *applied*, with a limit on the amount of data between them.
//!
//! Each entry is handed out exactly once, and in order. At most `bytes_max` can be outstanding,
//! unless a single entry is larger than that. Nothing is handed out while a snapshot is pending.

use std::collections::VecDeque;
use std::ops::Range;

use crate::entry::{Entries, Entry, Run};
use crate::error::{CompactError, StepError, StorageError};
use crate::obstacle::Blocked;
use crate::storage::Storage;
use crate::terms::Terms;
use crate::types::{Index, LogId, Snapshot, Term};

/// The log of a server.
pub(crate) struct Log {
    pub(crate) terms: Terms,
    /// The runs of the tail in order, followed by the entries in `open`.
    tail: VecDeque<Run>,
    /// This leader's latest proposals, before they become part of a run. They all have the term of
    /// the last entry.
    open: Vec<Entry>,
    pub(crate) handed: Index,
    pub(crate) stable: Index,
    pub(crate) committed: Index,
    pub(crate) applying: Index,
    pub(crate) applied: Index,
    /// The membership includes all changes up to here, even if that is beyond `applied`.
    pub(crate) switched: Index,
    apply: Paging,
    /// Why the next entries can't be applied.
    pub(crate) blocked: Blocked,
    pub(crate) pending_snapshot: Option<Box<Pending>>,
    storage: Box<dyn Storage + Send>,
}

pub(crate) struct Pending {
    snapshot: Snapshot,
    pub(crate) handed: bool,
}

impl Log {
    /// Creates the log on startup, with everything stable and nothing applied
    /// since the last compaction.
    pub(crate) fn new(terms: Terms, storage: Box<dyn Storage + Send>, apply_bytes_max: u64) -> Log {
        let (compacted, last) = (terms.compacted.index, terms.last.index);
        Log {
            terms,
            tail: VecDeque::new(),
            open: Vec::new(),
            handed: last,
            stable: last,
            committed: compacted,
            applying: compacted,
            applied: compacted,
            switched: compacted,
            apply: Paging { bytes_max: apply_bytes_max, ..Paging::default() },
            blocked: Blocked::default(),
            pending_snapshot: None,
            storage,
        }
    }

    pub(crate) fn first(&self) -> Index {
        self.terms.compacted.index + 1
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    // ---- Appending ----

    /// Appends a proposal on the leader (Leader Append-Only, Figure 3). It only becomes part of a
    /// run in [`Log::seal`].
    // Inlined, so that the entry is built in place. Copying it right after it was written to the
    // stack stalls the processor, and costs a fifth of a proposal in a large batch.
    #[inline(always)]
    pub(crate) fn append_own(&mut self, term: Term, entry: Entry) {
        if term != self.terms.last.term {
            self.seal();
        }
        self.open.push(entry);
        let index = self.terms.last.index + 1;
        self.terms.append(term, index, index);
    }

    /// Turns all open entries into a run.
    #[inline]
    pub(crate) fn seal(&mut self) {
        if !self.open.is_empty() {
            self.seal_open();
        }
    }

    fn seal_open(&mut self) {
        let LogId { term, index } = self.terms.last;
        let first = index + 1 - self.open.len() as u64;
        if let Some(run) = Run::drain(term, first, &mut self.open) {
            self.tail.push_back(run);
        }
    }

    /// Appends entries from a leader, which directly follow `prev` (Figure 2, AppendEntries,
    /// receiver rules 2 to 5). Existing entries are kept, except that the first conflicting one is
    /// replaced along with everything after it.
    ///
    /// Returns the index up to which the log matches the leader's, or `None` if `prev` is missing.
    pub(crate) fn append(
        &mut self,
        prev: LogId,
        mut entries: Entries,
        commit: Index,
    ) -> Result<Option<Index>, StepError> {
        if !self.terms.matches(prev) {
            return Ok(None);
        }
        let last_new = entries.last().map_or(prev.index, |id| id.index);
        // In most cases, we don't have any of these entries yet, so we can skip the comparison.
        if entries.first().is_some_and(|first| first <= self.terms.last.index) {
            entries = self.make_room(&entries)?;
        }
        entries.for_each_run(|run| {
            self.terms.append(run.term(), run.first, run.end() - 1);
            self.tail.push_back(run);
        });
        // Rule 5: don't commit beyond this message, because the rest of our log may not
        // match the leader's.
        self.commit_to(commit.min(last_new));
        Ok(Some(last_new))
    }

    /// Refuses to replace committed entries. A correct leader would never ask for this (§5.4.3), so
    /// one of the servers must have lost data. Only the ends of each run need checking, since terms
    /// never decrease within a log.
    pub(crate) fn check_committed(&self, prev: LogId, entries: &Entries) -> Result<(), StepError> {
        let (first, last) = (self.terms.compacted.index, self.committed);
        let ends = entries.runs().iter().filter(|run| run.first() <= last && run.end() > first);
        let ends = ends.flat_map(|run| {
            [run.first().max(first), last.min(run.end() - 1)].map(|at| LogId::new(run.term(), at))
        });
        let is_wrong = |id: &LogId| (first..=last).contains(&id.index) && !self.terms.matches(*id);
        let wrong = std::iter::once(prev).chain(ends).find(is_wrong);
        wrong.map_or(Ok(()), |at| Err(StepError::ConflictsWithCommitted { at }))
    }

    /// Returns the first of the given entries that is not in the log.
    fn first_difference(&self, entries: &Entries) -> Option<LogId> {
        entries.runs().iter().find_map(|run| {
            let here = run.first()..run.end().min(self.terms.last.index + 1);
            let differs = |index: &Index| !self.terms.matches(LogId::new(run.term(), *index));
            let index = here.clone().find(differs).unwrap_or(here.end.max(run.first()));
            (index < run.end()).then(|| LogId::new(run.term(), index))
        })
    }

    /// Truncates the log if it conflicts with `entries`, and returns those that are missing.
    #[cold]
    fn make_room(&mut self, entries: &Entries) -> Result<Entries, StepError> {
        let Some(missing) = self.first_difference(entries) else { return Ok(Entries::new()) };
        if missing.index <= self.committed {
            return Err(StepError::ConflictsWithCommitted { at: missing });
        }
        if missing.index <= self.terms.last.index {
            self.truncate(missing.index);
        }
        Ok(entries.slice(missing.index..Index::MAX))
    }

    /// Removes everything from `from` on, and moves the cursors back if necessary.
    fn truncate(&mut self, from: Index) {
        self.seal();
        while let Some(run) = self.tail.back_mut()
            && run.last().index >= from
        {
            match run.slice(0..from) {
                Some(kept) => *run = kept,
                None => {
                    self.tail.pop_back();
                }
            }
        }
        self.terms.truncate(from);
        self.handed = self.handed.min(from - 1);
        self.stable = self.stable.min(from - 1);
    }

    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        let last = snapshot.meta.last;
        assert!(last.index >= self.committed, "a snapshot never removes committed entries");
        self.open.clear();
        self.tail.clear();
        self.terms = Terms::new(last);
        (self.handed, self.stable, self.committed) = (last.index, last.index, last.index);
        self.switched = last.index;
        self.pending_snapshot = Some(Box::new(Pending { snapshot, handed: false }));
        self.apply.awaits_entries = false;
    }

    /// Forgets the entries up to `to`, after which the storage may delete them.
    pub(crate) fn compact(&mut self, to: Index) -> Result<LogId, CompactError> {
        if to <= self.terms.compacted.index {
            return Err(CompactError::Compacted);
        }
        match self.terms.get(to) {
            // Unapplied entries are still needed.
            Some(term) if to <= self.applied => {
                self.terms.compact(LogId::new(term, to));
                Ok(LogId::new(term, to))
            }
            _ => Err(CompactError::NotApplied),
        }
    }

    /// Advances the commit index to `index` (if it isn't already there).
    pub(crate) fn commit_to(&mut self, index: Index) -> bool {
        if index <= self.committed {
            return false;
        }
        assert!(index <= self.terms.last.index, "the commit index never exceeds the last index");
        self.committed = index;
        true
    }

    // ---- Reading entries ----

    /// Returns the entries in `range` from the tail, provided that all open entries
    /// have been sealed.
    fn tail_entries(&self, range: Range<Index>, bytes_max: u64) -> Entries {
        debug_assert!(self.open.is_empty(), "open entries are in no run");
        let mut found = Entries::new();
        let mut bytes = 0;
        let start = self.tail.partition_point(|run| run.last().index < range.start);
        for run in self.tail.iter().skip(start) {
            let Some(run) = run.slice(range.clone()) else { break };
            let size = run.size();
            found.push(run).expect("the tail has no gap");
            if bytes + size > bytes_max {
                return found.limit(bytes_max);
            }
            bytes += size;
        }
        found
    }

    /// Returns as many entries in `range` as fit into `bytes_max`, but at least one.
    #[inline]
    pub(crate) fn entries(
        &self,
        range: Range<Index>,
        bytes_max: u64,
    ) -> Result<Entries, StorageError> {
        if range.is_empty() {
            return Ok(Entries::new());
        }
        // Almost always exactly the last run of the tail.
        let is_it = |run: &&Run| {
            run.first == range.start && run.end() == range.end && run.size() <= bytes_max
        };
        match self.tail.back().filter(is_it) {
            Some(run) => Ok(Entries::from(run.clone())),
            None => self.older_entries(range, bytes_max),
        }
    }

    /// Like [`Log::entries`], for any range that isn't empty. The part before the tail is read
    /// from storage.
    #[cold]
    fn older_entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        if range.start < self.first() {
            return Err(StorageError::Compacted);
        }
        let tail_first = self.tail.front().map_or(self.terms.last.index + 1, Run::first);
        if range.start >= tail_first {
            return Ok(self.tail_entries(range, bytes_max));
        }
        let stored_end = range.end.min(tail_first);
        let mut entries = self.storage.entries(range.start..stored_end, bytes_max)?;
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Err(StorageError::Unavailable);
        };
        if first != range.start || last.index >= stored_end {
            return Err(StorageError::Other(
                "the storage returned entries outside the requested range".into(),
            ));
        }
        let bytes = entries.size();
        if last.index + 1 < stored_end || bytes >= bytes_max || stored_end == range.end {
            return Ok(entries);
        }
        for run in self.tail_entries(tail_first..range.end, bytes_max - bytes).runs() {
            let fits = entries.size() + run.size() <= bytes_max;
            if !fits || entries.push(run.clone()).is_err() {
                break;
            }
        }
        Ok(entries)
    }

    /// Returns the membership changes in `range`, with their indexes.
    pub(crate) fn conf_changes(
        &self,
        mut range: Range<Index>,
    ) -> Result<Vec<(Index, Entry)>, StorageError> {
        let mut changes = Vec::new();
        while !range.is_empty() {
            let entries = self.entries(range.clone(), self.apply.bytes_max)?;
            let found = entries.runs().iter().flat_map(Run::conf_changes);
            changes.extend(found.map(|change| (change.id.index, change.entry.clone())));
            range.start = entries.last().ok_or(StorageError::Unavailable)?.index + 1;
        }
        Ok(changes)
    }

    /// Returns true if `range` has a membership change, or can't be read right now.
    pub(crate) fn may_change_members(&self, range: Range<Index>) -> bool {
        !self.conf_changes(range).is_ok_and(|changes| changes.is_empty())
    }

    // ---- Writing to disk ----

    /// Returns the entries that haven't been passed on for writing yet.
    pub(crate) fn take_unhanded(&mut self) -> Entries {
        self.seal();
        let range = self.handed + 1..self.terms.last.index + 1;
        self.handed = self.terms.last.index;
        self.entries(range, u64::MAX).expect("they stay in the tail until they are written")
    }

    /// Returns the pending snapshot the first time this is called, and `None` after that.
    #[cold]
    pub(crate) fn take_unhanded_snapshot(&mut self) -> Option<Box<Snapshot>> {
        let pending = self.pending_snapshot.as_mut().filter(|p| !p.handed)?;
        pending.handed = true;
        Some(Box::new(pending.snapshot.clone()))
    }

    /// Marks entries up to `id` as stable if this one is still in the log. The caller must ensure
    /// that none were replaced after they were passed on.
    #[inline]
    pub(crate) fn stable_to(&mut self, id: LogId) {
        if (self.stable + 1..=self.handed).contains(&id.index) && self.terms.matches(id) {
            self.stable = id.index;
            self.trim();
        }
    }

    /// The snapshot up to `index` is on disk, so it's no longer pending.
    pub(crate) fn stable_snapshot_to(&mut self, index: Index) {
        if self.pending_snapshot.as_ref().is_some_and(|p| p.snapshot.meta.last.index == index) {
            self.pending_snapshot = None;
        }
    }

    /// Removes runs that no longer need to be kept in memory.
    fn trim(&mut self) {
        let settled = self.stable.min(self.applying);
        while self.tail.front().is_some_and(|run| run.end() <= settled + 1) {
            self.tail.pop_front();
        }
    }

    pub(crate) fn free_empty_buffers(&mut self) {
        if self.open.is_empty() {
            self.open = Vec::new();
        }
        if self.tail.is_empty() {
            self.tail = VecDeque::new();
        }
    }
}

// ---- Applying entries ----

/// Keeps track of the entries being applied.
#[derive(Default)]
struct Paging {
    bytes_max: u64,
    outstanding_bytes: u64,
    paused: bool,
    /// True while waiting for the storage to fetch the next entries, or for a tick to retry them.
    awaits_entries: bool,
}

impl Log {
    /// Returns the last index that may be applied, or `None` if there is nothing new.
    #[inline]
    pub(crate) fn next_apply(&self, unpersisted_too: bool) -> Option<Index> {
        let to = if unpersisted_too { self.committed } else { self.committed.min(self.stable) };
        let may_apply = !self.apply.paused
            && !self.apply.awaits_entries
            && self.pending_snapshot.is_none()
            && self.applying < to;
        may_apply.then_some(to)
    }

    /// Returns the next entries to apply, within the limit on outstanding ones.
    pub(crate) fn take_next_apply(
        &mut self,
        unpersisted_too: bool,
    ) -> Result<Entries, StorageError> {
        let Some(to) = self.next_apply(unpersisted_too) else { return Ok(Entries::default()) };
        let first = self.applying + 1;
        let bytes_max = self.apply.bytes_max - self.apply.outstanding_bytes;
        // Usually it's exactly the oldest run and already on disk, so we can move it out of the
        // tail rather than cloning it.
        let is_settled = |run: &mut Run| {
            run.first == first
                && run.end() == to + 1
                && to <= self.stable
                && run.size() <= bytes_max
        };
        let entries = match self.tail.pop_front_if(is_settled) {
            Some(run) => Entries::from(run),
            None => self
                .entries(first..to + 1, bytes_max)
                .inspect_err(|error| self.pause_apply(error))?,
        };
        let last = entries.last().ok_or(StorageError::Unavailable)?;
        self.applying = last.index;
        self.apply.outstanding_bytes += entries.size();
        self.apply.paused =
            self.apply.outstanding_bytes >= self.apply.bytes_max || self.applying < to;
        self.trim();
        Ok(entries)
    }

    /// Waits for entries that the storage hasn't returned. A failed read is only retried once
    /// before the next tick, or the application's ready loop would never end.
    #[cold]
    fn pause_apply(&mut self, error: &StorageError) {
        let has_failed_before = self.blocked.is_after(self.applying);
        self.apply.awaits_entries = has_failed_before || matches!(error, StorageError::Later);
        self.blocked = Blocked::by_error(self.applying + 1, error);
    }

    /// Allows another attempt if a read has failed.
    pub(crate) fn retry_apply(&mut self) {
        if self.blocked.is_after(self.applying) {
            self.resume_apply();
        }
    }

    /// Continues after the storage has fetched the missing entries.
    pub(crate) fn resume_apply(&mut self) {
        self.apply.awaits_entries = false;
    }

    /// Marks everything up to `index` as applied, including `bytes` worth of entries.
    #[inline]
    pub(crate) fn applied_to(&mut self, index: Index, bytes: u64) {
        assert!(index <= self.committed, "only committed entries are applied");
        self.applied = self.applied.max(index);
        self.apply.outstanding_bytes = self.apply.outstanding_bytes.saturating_sub(bytes);
        self.apply.paused = self.apply.outstanding_bytes >= self.apply.bytes_max;
        if index > self.applying {
            // These were part of a snapshot, so we never passed them on.
            self.applying = index;
            self.trim();
        }
    }
}

#[cfg(test)]
mod tests;
