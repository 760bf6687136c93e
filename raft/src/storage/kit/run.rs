//! Runs the scenarios of the kit, and compares each answer of the storage with the model.

use std::collections::BTreeSet;
use std::fmt::{Debug, Display};
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};

use super::model::{self, Change, Model, Step};
use super::{Clause, Subject, Violation};
use crate::entry::{Entries, Entry};
use crate::error::StorageError;
use crate::ready::Write;
use crate::storage::{InitialState, Storage};
use crate::terms::Terms;
use crate::types::{ConfState, HardState, Index, Snapshot};

/// How often [`Subject::fetch`] is called for one answer.
const FETCHES_MAX: usize = 100;

type New<'a> = dyn FnMut(ConfState) -> Box<dyn Subject> + 'a;
type Checked<T = ()> = Result<T, Violation>;

/// The calls so far, which outlive a panic.
#[derive(Default)]
struct Calls {
    steps: Vec<String>,
    current: String,
}

/// One scenario on one storage.
struct Session<'a> {
    subject: Box<dyn Subject>,
    model: Model,
    /// Raft may read all entries after this index. A restart lowers it if the storage still has
    /// entries that it was allowed to remove.
    start: Index,
    calls: &'a mut Calls,
}

pub(super) fn all(new: &mut New<'_>) -> Checked {
    for steps in model::scenarios() {
        let mut calls = Calls::default();
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| scenario(new, &steps, &mut calls)));

        outcome.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(calls.broke(Clause::NoPanic, "no panic", format!("a panic: {text}")))
        })?;
    }
    Ok(())
}

fn scenario(new: &mut New<'_>, steps: &[Step], calls: &mut Calls) -> Checked {
    calls.current = "the function that creates the subject".to_owned();
    let subject = new(model::founders());
    let mut session = Session { subject, model: Model::default(), start: 0, calls };
    let mut storage = session.open()?;
    session.check_reads(&*storage)?;

    for step in steps {
        match session.model.take(*step) {
            None => continue,
            Some(Change::Write(mut write)) => {
                session.start = write.snapshot().map_or(session.start, |it| it.meta.last.index);
                session.change(describe_write(&write), |subject| subject.write(&mut write))?;
            }
            Some(Change::Compact(snapshot, to)) => {
                session.start = to.index;
                let call = format!("compact(snapshot at {}, to {to})", snapshot.meta.last);
                session.change(call, |subject| subject.compact(&snapshot, to))?;
            }
            Some(Change::Restart) => {
                session.calls.current = "drop(storage)".to_owned();
                drop(storage);
                storage = session.open()?;
            }
        }
        session.check_reads(&*storage)?;
    }

    session.calls.current = "drop(storage), then drop(subject)".to_owned();
    Ok(())
}

impl Calls {
    /// Returns a violation by the current call.
    fn broke(&self, clause: Clause, expected: impl Display, got: impl Display) -> Violation {
        let (called, steps) = (self.current.clone(), self.steps.clone());
        Violation { clause, called, expected: expected.to_string(), got: got.to_string(), steps }
    }

    fn succeeded<T>(&self, result: Result<T, impl Debug>) -> Checked<T> {
        result.map_err(|error| self.broke(Clause::NoError, "Ok", format!("Err({error:?})")))
    }
}

impl Session<'_> {
    fn change<T>(
        &mut self,
        call: String,
        change: impl FnOnce(&mut dyn Subject) -> super::Fallible<T>,
    ) -> Checked<T> {
        self.calls.current.clone_from(&call);
        let value = self.calls.succeeded(change(&mut *self.subject))?;
        self.calls.steps.push(call);
        Ok(value)
    }

    fn open(&mut self) -> Checked<Box<dyn Storage>> {
        let storage = self.change("open()".to_owned(), |subject| subject.open())?;

        self.calls.current = "initial_state()".to_owned();
        let state = self.calls.succeeded(storage.initial_state())?;
        self.check_initial_state(&state)?;
        self.start = state.compacted.index;

        self.calls.current = "members_index()".to_owned();
        let span = self.model.members_span(self.start);
        if let Some(index) = storage.members_index().filter(|index| !span.contains(index)) {
            let expected = format!("None, or an index in {span:?}, where the stored members hold");
            return Err(self.calls.broke(Clause::MembersIndex, expected, format!("Some({index})")));
        }
        Ok(storage)
    }

    fn check_initial_state(&self, state: &InitialState) -> Checked {
        let InitialState { hard_state, conf_state, compacted, terms, last } = state;
        let model = &self.model;
        let broke =
            |clause, expected: String, got: String| Err(self.calls.broke(clause, expected, got));

        let HardState { term, vote, commit } = model.hard_state;
        let commits = model.synced_commit..=commit;
        if (hard_state.term, hard_state.vote) != (term, vote)
            || !commits.contains(&hard_state.commit)
        {
            let expected = format!("term {term}, vote {vote:?}, commit in {commits:?}");
            return broke(Clause::HardState, expected, describe_hard_state(*hard_state));
        }
        if !conf_state.is_equivalent(&model.members()) {
            return broke(
                Clause::Members,
                format!("{:?}", model.members()),
                format!("{conf_state:?}"),
            );
        }

        let starts = model.base.index..=model.compacted;
        if !starts.contains(&compacted.index) {
            let expected = format!("compacted at an index in {starts:?}");
            return broke(Clause::Start, expected, format!("compacted {compacted}"));
        }
        if *compacted != model.id(compacted.index) {
            let expected = format!("compacted {}", model.id(compacted.index));
            return broke(Clause::Start, expected, format!("compacted {compacted}"));
        }
        if *last != model.last() {
            return broke(Clause::Last, format!("last {}", model.last()), format!("last {last}"));
        }

        let expected = model.term_starts(compacted.index);
        let restored = Terms::from_runs(*compacted, terms, *last);
        if !restored.is_some_and(|restored| restored.runs().eq(expected.iter().copied())) {
            return broke(Clause::Terms, format!("terms {expected:?}"), format!("terms {terms:?}"));
        }
        Ok(())
    }

    /// Reads from each boundary of the log, beyond both of its ends, and the snapshot.
    fn check_reads(&mut self, storage: &dyn Storage) -> Checked {
        let (base, start, end) = (self.model.base.index, self.start, self.model.last() + 1);

        // All of the log, in pages of any size that the storage chooses.
        let mut next = start + 1;
        while next < end {
            next += self.check_entries(storage, next..end, u64::MAX)?;
        }

        let mut firsts = BTreeSet::from([start + 1, start + 2, start.midpoint(end), end - 1]);
        firsts.extend(self.model.term_starts(start).iter().flat_map(|id| [id.index - 1, id.index]));
        for &first in firsts.range(start + 1..end) {
            for to in BTreeSet::from([first + 1, first + 2, end - 1]).range(first + 1..=end) {
                self.check_entries(storage, first..*to, u64::MAX)?;
            }

            let size = |index| model::entry(self.model.id(index)).size();
            let three: u64 = (first..end).take(3).map(size).sum();
            for bytes_max in [0, three - 1, three] {
                self.check_entries(storage, first..end, bytes_max)?;
            }
        }

        for first in BTreeSet::from([1, base, base + 1, start]) {
            if (1..=start).contains(&first) {
                self.check_entries(storage, first..first + 1, u64::MAX)?;
                self.check_entries(storage, first..end, u64::MAX)?;
            }
        }
        for range in [end..end + 1, start + 1..end + 1, end + 1..end + 3] {
            self.check_entries(storage, range, u64::MAX)?;
        }
        self.check_snapshot(storage)
    }

    /// Checks one read of a range that isn't empty, and returns the number of entries that it got.
    fn check_entries(
        &mut self,
        storage: &dyn Storage,
        range: Range<Index>,
        bytes_max: u64,
    ) -> Checked<u64> {
        let limit =
            if bytes_max == u64::MAX { "u64::MAX".to_owned() } else { bytes_max.to_string() };
        let call = format!("entries({range:?}, {limit})");
        let is_later = |got: &Result<_, _>| matches!(got, Err(StorageError::Later));
        let got = self.ask(&call, || storage.entries(range.clone(), bytes_max), is_later)?;

        let (base, last) = (self.model.base, self.model.last());
        let (clause, expected) = match &got {
            Err(StorageError::Later) => {
                (Clause::Later, format!("an answer within {FETCHES_MAX} calls of fetch()"))
            }
            Err(StorageError::Unavailable) if range.end > last + 1 => return Ok(0),
            Err(StorageError::Compacted) if range.start <= self.start => return Ok(0),
            _ if range.end > last + 1 => {
                (Clause::Unavailable, format!("Err(Unavailable), since the last index is {last}"))
            }
            _ if range.start <= base.index => (
                Clause::Compacted,
                format!("Err(Compacted), since a snapshot at {base} was installed"),
            ),
            Ok(entries) if is_prefix(entries, &range) => {
                self.check_content(entries, bytes_max)?;
                return Ok(entries.len() as u64);
            }
            _ if range.start <= self.start => {
                (Clause::Compacted, format!("Err(Compacted), or the entries from {}", range.start))
            }
            _ => (
                Clause::Range,
                format!("entries from {}, and none after {}", range.start, range.end - 1),
            ),
        };

        let got = match got {
            Ok(entries) => format!("Ok({})", describe_entries(&entries)),
            Err(error) => format!("Err({error:?})"),
        };
        Err(self.calls.broke(clause, expected, got))
    }

    fn check_content(&self, entries: &Entries, bytes_max: u64) -> Checked {
        for got in entries.iter() {
            let id = self.model.id(got.id.index);
            let entry = model::entry(id);
            if got.id != id || *got.entry != entry {
                let differs = entry.data.iter().zip(&got.entry.data).position(|(a, b)| a != b);
                let expected = format!("{id}, {}", describe_entry(&entry, differs));
                let got = format!("{}, {}", got.id, describe_entry(got.entry, differs));
                return Err(self.calls.broke(Clause::Content, expected, got));
            }
        }

        if entries.len() > 1 && entries.size() > bytes_max {
            let expected = format!("a single entry, or a total size of at most {bytes_max}");
            let got = format!("Ok({}), of size {}", describe_entries(entries), entries.size());
            return Err(self.calls.broke(Clause::Limit, expected, got));
        }
        Ok(())
    }

    fn check_snapshot(&mut self, storage: &dyn Storage) -> Checked {
        let start = self.start;
        let is_pending = |got: &Result<Snapshot, _>| match got {
            Ok(snapshot) => snapshot.meta.last.index < start,
            Err(error) => start > 0 && matches!(error, StorageError::SnapshotUnavailable),
        };
        let got = self.ask("snapshot()", || storage.snapshot(), is_pending)?;

        let has_data = self.subject.keeps_snapshot_data();
        let saved = &self.model.snapshots;
        let is_right = match &got {
            Ok(Snapshot { meta, data }) => saved.iter().any(|saved| {
                saved.meta.last == meta.last
                    && saved.meta.conf_state.is_equivalent(&meta.conf_state)
                    && (saved.data == data || !has_data)
            }),
            Err(error) => matches!(error, StorageError::SnapshotUnavailable),
        };
        if is_right && !is_pending(&got) {
            return Ok(());
        }

        let expected = saved.last().ok_or(StorageError::SnapshotUnavailable);
        Err(self.calls.broke(Clause::Snapshot, format!("{expected:?}"), format!("{got:?}")))
    }

    /// Repeats a call while its answer is pending, and returns the last answer.
    fn ask<T>(
        &mut self,
        call: &str,
        ask: impl Fn() -> T,
        is_pending: impl Fn(&T) -> bool,
    ) -> Checked<T> {
        call.clone_into(&mut self.calls.current);
        let mut got = ask();

        for _ in 0..FETCHES_MAX {
            if !is_pending(&got) {
                break;
            }
            self.calls.current = format!("fetch(), for {call}");
            self.calls.succeeded(self.subject.fetch())?;

            call.clone_into(&mut self.calls.current);
            got = ask();
        }
        Ok(got)
    }
}

fn is_prefix(entries: &Entries, range: &Range<Index>) -> bool {
    entries.first() == Some(range.start) && entries.last().is_some_and(|id| id.index < range.end)
}

fn describe_write(write: &Write) -> String {
    let mut parts = Vec::new();
    parts.extend(write.snapshot().map(|snapshot| format!("snapshot at {}", snapshot.meta.last)));
    if !write.entries().is_empty() {
        parts.push(format!("entries {}", describe_entries(write.entries())));
    }
    parts.extend(write.hard_state().map(describe_hard_state));
    format!("write({})", parts.join(", "))
}

fn describe_hard_state(HardState { term, vote, commit }: HardState) -> String {
    format!("term {term}, vote {vote:?}, commit {commit}")
}

fn describe_entries(entries: &Entries) -> String {
    let first = entries.iter().next().map(|entry| entry.id);
    match first.zip(entries.last()) {
        None => "[]".to_owned(),
        Some((first, last)) if first == last => format!("[{first}]"),
        Some((first, last)) => format!("[{first} to {last}]"),
    }
}

/// Describes an entry with a few of its bytes, from the first one that `differs` from another's.
fn describe_entry(Entry { kind, data }: &Entry, differs: Option<usize>) -> String {
    let from = differs.unwrap_or(0);
    let shown = &data[from..data.len().min(from + 8)];
    format!("{kind:?}, {} bytes, with {shown:02x?} at byte {from}", data.len())
}
