//! Log entries, and the runs that contain them.
//!
//! Entries are stored and passed around in *runs*, i.e. consecutive entries of a single term in one
//! shared allocation. The term is only stored once, and indexes are implied by the position. When a
//! leader accepts a batch of proposals, the same run ends up in its log, in messages to followers,
//! in the write to disk and finally in the state machine. Cloning or slicing a run increments a
//! reference count; entries are never copied.
//!
//! ```text
//! Run { first: 7 } ──► Arc { term: 3, [ Entry, Entry, Entry, Entry ] }
//!     └ a slice: the same Arc with narrower bounds
//! ```

use std::fmt;
use std::iter::Sum;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::types::{Index, LogId, Term};

/// The kind of an entry, i.e. how to interpret its payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A command for the state machine, or an empty no-op appended by a new leader (§8).
    #[default]
    Normal,
    /// A membership change involving a single server, applied in one step (T§4.1).
    ConfChange,
    /// An arbitrary membership change, which uses a joint configuration if necessary (§6).
    ConfChangeV2,
}

/// A log entry. Its position is not stored here, since it follows from the [`Run`] that the
/// entry is in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub kind: EntryKind,
    /// Opaque to Raft, except in membership changes.
    pub data: Bytes,
}

impl Entry {
    #[must_use]
    pub fn normal(data: Bytes) -> Entry {
        Entry { kind: EntryKind::Normal, data }
    }

    /// Returns the payload size plus [`Entry::OVERHEAD_BYTES`]. This is the size that all limits in
    /// [`Config`](crate::Config) refer to.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.data.len() as u64 + Entry::OVERHEAD_BYTES
    }

    /// Roughly what an entry's position and kind take up on the wire.
    pub const OVERHEAD_BYTES: u64 = 12;
}

/// An entry and its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef<'a> {
    pub id: LogId,
    pub entry: &'a Entry,
}

/// Consecutive entries of the same term, at least one, shared by reference.
#[derive(Clone)]
pub struct Run {
    shared: Arc<RunData>,
    /// The position of the first entry in the allocation, which may contain more entries than this.
    start: u32,
    len: u32,
    pub(crate) first: Index,
    payload_bytes: u64,
}

/// The allocation shared by a run and its clones and slices.
struct RunData {
    term: Term,
    /// Whether there are any membership changes. These are rare, so we can usually skip the scan.
    has_changes: bool,
    entries: Held,
}

/// Single entries are stored inline, which saves an allocation per entry if proposals arrive
/// one at a time.
enum Held {
    One([Entry; 1]),
    Many(Box<[Entry]>),
}

impl Run {
    /// Creates a run from `entries`, starting at index `first`. Returns `None` if there are no
    /// entries or the last index would overflow.
    #[must_use]
    pub fn new(term: Term, first: Index, entries: impl Into<Vec<Entry>>) -> Option<Run> {
        Run::drain(term, first, &mut entries.into())
    }

    /// Does the same with all entries in `buffer`, which keeps its capacity.
    #[inline]
    pub(crate) fn drain(term: Term, first: Index, buffer: &mut Vec<Entry>) -> Option<Run> {
        let len = u32::try_from(buffer.len()).expect("a run has fewer than 2^32 entries");
        first.checked_add(len.into()).filter(|end| *end > first)?;
        let (mut payload_bytes, mut has_changes) = (0, false);
        for entry in buffer.iter() {
            payload_bytes += entry.data.len() as u64;
            has_changes |= entry.kind != EntryKind::Normal;
        }
        let entries = match buffer.pop_if(|_| len == 1) {
            Some(one) => Held::One([one]),
            None => {
                let mut many = Vec::with_capacity(buffer.len());
                many.append(buffer);
                Held::Many(many.into_boxed_slice())
            }
        };
        let shared = Arc::new(RunData { term, has_changes, entries });
        Some(Run { shared, start: 0, len, first, payload_bytes })
    }

    #[must_use]
    pub fn term(&self) -> Term {
        self.shared.term
    }

    #[must_use]
    pub fn first(&self) -> Index {
        self.first
    }

    #[must_use]
    pub fn last(&self) -> LogId {
        LogId::new(self.term(), self.end() - 1)
    }

    /// Returns the index after the last entry.
    pub(crate) fn end(&self) -> Index {
        self.first + u64::from(self.len)
    }

    /// Returns the number of entries (never 0).
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "a run is never empty")]
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Returns the total size of the payloads.
    #[must_use]
    pub fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    /// Returns the total size of the entries, see [`Entry::size`].
    #[must_use]
    #[inline]
    pub fn size(&self) -> u64 {
        self.payload_bytes() + u64::from(self.len) * Entry::OVERHEAD_BYTES
    }

    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        let all = match &self.shared.entries {
            Held::One(one) => &one[..],
            Held::Many(many) => many,
        };
        &all[self.start as usize..][..self.len()]
    }

    /// Returns the entry at `index`, if the run contains it.
    #[must_use]
    pub fn get(&self, index: Index) -> Option<&Entry> {
        self.entries().get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Returns the part of the run within `range`, if any.
    #[must_use]
    pub fn slice(&self, range: Range<Index>) -> Option<Run> {
        let end = self.end();
        if range.start <= self.first && end <= range.end {
            return Some(self.clone());
        }
        let (from, to) = (range.start.max(self.first), range.end.min(end));
        if from >= to {
            return None;
        }
        let mut part = self.clone();
        part.start += (from - self.first) as u32;
        (part.first, part.len) = (from, (to - from) as u32);
        part.payload_bytes = part.entries().iter().map(|entry| entry.data.len() as u64).sum();
        Some(part)
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.shared.has_changes
    }

    /// Iterates over the membership changes in the run.
    pub(crate) fn conf_changes(&self) -> impl Iterator<Item = EntryRef<'_>> {
        let looked_at = if self.has_changes() { self.len() } else { 0 };
        self.iter().take(looked_at).filter(|e| e.entry.kind != EntryKind::Normal)
    }

    pub fn iter(&self) -> impl Iterator<Item = EntryRef<'_>> {
        let (term, first) = (self.term(), self.first);
        self.entries()
            .iter()
            .zip(first..)
            .map(move |(entry, index)| EntryRef { id: LogId::new(term, index), entry })
    }
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}..={:?}]", self.first, self.last())
    }
}

impl PartialEq for Run {
    fn eq(&self, other: &Run) -> bool {
        self.term() == other.term()
            && self.first == other.first
            && self.entries() == other.entries()
    }
}

impl Eq for Run {}

/// The error returned by [`Entries::push`] for a run that does not follow the existing entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotConsecutive;

impl fmt::Display for NotConsecutive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("entries are not consecutive, or their terms fall")
    }
}

impl std::error::Error for NotConsecutive {}

/// Consecutive log entries that may span several terms, stored as a list of adjacent runs.
///
/// Almost always a single run, so the list usually needs no allocation.
#[derive(Clone)]
pub struct Entries(Runs);

/// The runs of [`Entries`]. With only two variants, this is no larger than a run.
#[derive(Clone)]
enum Runs {
    One(Run),
    /// No runs, or several.
    List(Vec<Run>),
}

impl Default for Entries {
    fn default() -> Entries {
        Entries::new()
    }
}

impl Entries {
    #[must_use]
    pub const fn new() -> Entries {
        Entries(Runs::List(Vec::new()))
    }

    /// # Errors
    /// Returns an error if the run doesn't directly follow the last entry, or has a lower term.
    pub fn push(&mut self, run: Run) -> Result<(), NotConsecutive> {
        if let Some(last) = self.last()
            && (run.first != last.index + 1 || run.term() < last.term)
        {
            return Err(NotConsecutive);
        }
        match &mut self.0 {
            Runs::List(runs) if runs.is_empty() => self.0 = Runs::One(run),
            Runs::One(one) => self.0 = Runs::List(vec![one.clone(), run]),
            Runs::List(runs) => runs.push(run),
        }
        Ok(())
    }

    #[must_use]
    #[inline]
    pub fn runs(&self) -> &[Run] {
        match &self.0 {
            Runs::One(run) => std::slice::from_ref(run),
            Runs::List(runs) => runs,
        }
    }

    #[inline]
    pub(crate) fn for_each_run(self, mut take: impl FnMut(Run)) {
        match self.0 {
            Runs::One(run) => take(run),
            Runs::List(runs) => runs.into_iter().for_each(take),
        }
    }

    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.runs().is_empty()
    }

    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        self.sum(Run::len)
    }

    #[must_use]
    #[inline]
    pub fn first(&self) -> Option<Index> {
        self.runs().first().map(Run::first)
    }

    #[must_use]
    #[inline]
    pub fn last(&self) -> Option<LogId> {
        match &self.0 {
            Runs::One(run) => Some(run.last()),
            Runs::List(runs) => runs.last().map(Run::last),
        }
    }

    /// Returns the total size of the payloads.
    #[must_use]
    #[inline]
    pub fn payload_bytes(&self) -> u64 {
        self.sum(Run::payload_bytes)
    }

    /// Returns the total size of the entries, see [`Entry::size`].
    #[must_use]
    #[inline]
    pub fn size(&self) -> u64 {
        self.sum(Run::size)
    }

    /// Adds up a measure of all runs.
    #[inline]
    fn sum<T: Sum>(&self, measure: impl Fn(&Run) -> T) -> T {
        match &self.0 {
            Runs::One(run) => measure(run),
            Runs::List(runs) => runs.iter().map(measure).sum(),
        }
    }

    #[must_use]
    pub fn get(&self, index: Index) -> Option<EntryRef<'_>> {
        let run = self.runs().iter().find(|r| r.last().index >= index)?;
        let entry = run.get(index)?;
        Some(EntryRef { id: LogId::new(run.term(), index), entry })
    }

    /// Returns the entries within `range`, without copying them.
    #[must_use]
    pub fn slice(&self, range: Range<Index>) -> Entries {
        if let Runs::One(run) = &self.0 {
            return run.slice(range).map_or(Entries::new(), Entries::from);
        }
        let mut part = Entries::new();
        for run in self.runs().iter().filter_map(|r| r.slice(range.clone())) {
            part.push(run).expect("a part of consecutive runs is consecutive");
        }
        part
    }

    /// Returns as many entries as fit into `bytes_max`, but at least one.
    #[must_use]
    pub fn limit(self, bytes_max: u64) -> Entries {
        let Some(first) = self.first() else { return self };
        if let Runs::One(run) = &self.0
            && run.size() <= bytes_max
        {
            return self;
        }
        let mut bytes = 0;
        for run in self.runs() {
            if bytes + run.size() <= bytes_max {
                bytes += run.size();
                continue;
            }
            let fits = run.entries().iter().take_while(|entry| {
                bytes += entry.size();
                bytes <= bytes_max
            });
            let end = run.first() + fits.count() as u64;
            return self.slice(first..end.max(first + 1));
        }
        self
    }

    pub fn iter(&self) -> impl Iterator<Item = EntryRef<'_>> {
        self.runs().iter().flat_map(Run::iter)
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Entries) -> bool {
        self.runs() == other.runs()
    }
}

impl Eq for Entries {}

impl From<Run> for Entries {
    fn from(run: Run) -> Entries {
        Entries(Runs::One(run))
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.runs()).finish()
    }
}

#[cfg(test)]
mod tests;
