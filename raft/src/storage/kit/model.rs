//! The scenarios of the kit, and what a storage should contain after each of their steps.

use std::ops::RangeInclusive;

use bytes::Bytes;
use fastrand::Rng;

use crate::entry::{Entries, Entry, EntryKind, Run};
use crate::membership::{ConfChange, ConfChangeKind};
use crate::ready::{Stable, Write, Written};
use crate::types::{ConfState, HardState, Index, LogId, NodeId, Snapshot, SnapshotMeta, Term};

/// An event in the life of a server. One that is impossible at the time is skipped.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Raises the term by this much, and has no vote in the new one.
    Term(u64),
    /// Votes for this server.
    Vote(u64),
    /// Appends this many entries.
    Append(u64),
    /// Appends entries of two new terms in one write.
    AppendTwoTerms,
    /// Replaces the last `back` entries with `count` entries of a new term.
    Replace {
        back: u64,
        count: u64,
    },
    /// Replaces the entries of the last term with one of the term before it, as in Figure 8.
    ReplaceWithOlder,
    /// Commits all but this many entries.
    Commit(u64),
    /// Takes a snapshot at the commit index, and retains this many of the entries that it covers.
    Compact(u64),
    /// Installs a leader's snapshot `ahead` of the commit index, followed by `count` entries.
    Install {
        ahead: u64,
        count: u64,
    },
    /// A write without any data, as for an acknowledgement.
    Nothing,
    Restart,
}

/// A number that doesn't fit into 32 bits.
const LARGE: u64 = (1 << 40) + 5;

/// The entry at this index has 100 KiB.
const LONG_ENTRY: Index = 300;

/// Returns all scenarios. The short ones come first, since their failures are easier to read.
pub(super) fn scenarios() -> Vec<Vec<Step>> {
    use Step::{
        Append, AppendTwoTerms, Commit, Compact, Install, Nothing, Replace, ReplaceWithOlder,
        Restart, Term, Vote,
    };
    let fixed: [&[Step]; 10] = [
        &[Term(1), Vote(2), Nothing, Term(1), Vote(LARGE)],
        &[Append(1), Append(5), Commit(3), AppendTwoTerms, Nothing],
        &[Append(4), Replace { back: 3, count: 1 }, Replace { back: 2, count: 3 }, Append(2)],
        &[Append(2), Term(1), Append(3), ReplaceWithOlder, Append(1)],
        &[Append(6), Commit(2), Compact(1), Replace { back: 2, count: 1 }, Commit(0), Compact(1)],
        &[AppendTwoTerms, Commit(2), Compact(0), Commit(0), Compact(0), Append(2)],
        &[Install { ahead: 5, count: 0 }, Append(2), Install { ahead: 9, count: 2 }],
        &[Append(8), Commit(6), Install { ahead: 2, count: 0 }, Append(1)],
        &[Append(1100), Replace { back: 600, count: 20 }, Commit(1), Compact(262)],
        &[Term(LARGE), Install { ahead: LARGE, count: 3 }, Commit(1), Compact(1)],
    ];

    let with_restarts = fixed.map(|steps| steps.iter().flat_map(|step| [*step, Restart]).collect());
    let mut all: Vec<Vec<Step>> = fixed.map(<[Step]>::to_vec).into();
    all.extend(with_restarts);
    all.extend((0..24).map(random_scenario));
    all.iter_mut().for_each(|steps| steps.push(Restart));
    all
}

fn random_scenario(seed: u64) -> Vec<Step> {
    let mut rng = Rng::with_seed(seed);
    let step = |_| match rng.u8(..16) {
        0 => Step::Term(rng.u64(1..3)),
        1 => Step::Vote(rng.u64(1..4)),
        2..=4 => Step::Append(rng.u64(1..6)),
        5 => Step::AppendTwoTerms,
        6 | 7 => Step::Replace { back: rng.u64(1..6), count: rng.u64(1..4) },
        8 => Step::ReplaceWithOlder,
        9 | 10 => Step::Commit(rng.u64(..4)),
        11 | 12 => Step::Compact(rng.u64(..3)),
        13 => Step::Install { ahead: rng.u64(1..6), count: rng.u64(..3) },
        _ => Step::Restart,
    };
    (0..24).map(step).collect()
}

/// What a step asks of the subject.
pub(super) enum Change {
    Write(Write),
    Compact(Snapshot, LogId),
    Restart,
}

/// Everything that was written to a storage.
#[derive(Default)]
pub(super) struct Model {
    pub(super) hard_state: HardState,
    /// The commit index in the last write that had to be synced.
    pub(super) synced_commit: Index,
    /// The position of the last installed snapshot. The entries up to here were never valid, or
    /// were never written.
    pub(super) base: LogId,
    /// The term of each entry after `base`, even if it was compacted.
    terms: Vec<Term>,
    /// The highest index up to which the storage was allowed to remove entries.
    pub(super) compacted: Index,
    /// All snapshots, oldest first.
    pub(super) snapshots: Vec<Snapshot>,
    writes: u64,
}

impl Model {
    pub(super) fn last(&self) -> Index {
        self.base.index + self.terms.len() as u64
    }

    /// Returns the position at an index from `base` to `last`.
    pub(super) fn id(&self, index: Index) -> LogId {
        match index - self.base.index {
            0 => self.base,
            offset => LogId::new(self.terms[offset as usize - 1], index),
        }
    }

    /// Returns where each term starts in the log after `compacted`.
    pub(super) fn term_starts(&self, compacted: Index) -> Vec<LogId> {
        let mut starts: Vec<_> = (compacted + 1..=self.last()).map(|at| self.id(at)).collect();
        starts.dedup_by_key(|id| id.term);
        starts
    }

    pub(super) fn members(&self) -> ConfState {
        self.snapshots.last().map_or_else(founders, |snapshot| snapshot.meta.conf_state.clone())
    }

    /// Returns the indexes at which [`Model::members`] hold, in the log from `compacted` on. An
    /// uncommitted entry doesn't count, since a change may yet replace it.
    pub(super) fn members_span(&self, compacted: Index) -> RangeInclusive<Index> {
        let saved = self.snapshots.last().map_or(0, |snapshot| snapshot.meta.last.index);
        let is_change = |index: &Index| entry(self.id(*index)).kind != EntryKind::Normal;

        let first = (compacted + 1..=saved).rfind(is_change).unwrap_or(compacted);
        let next = (saved + 1..=self.hard_state.commit).find(is_change);
        first..=next.map_or(self.hard_state.commit, |index| index - 1)
    }

    /// Takes a step, or returns `None` and changes nothing if it is impossible.
    pub(super) fn take(&mut self, step: Step) -> Option<Change> {
        let before = self.hard_state;
        let (last, commit) = (self.last(), before.commit);
        let mut entries = Entries::new();
        let mut installed = None;

        match step {
            Step::Term(rise) => _ = self.raise_term(rise),
            Step::Vote(_) if before.term == 0 || before.vote.is_some() => return None,
            Step::Vote(id) => self.hard_state.vote = NodeId::new(id),
            Step::Append(count) => {
                self.hard_state.term = before.term.max(1);
                self.put(last + 1, self.hard_state.term, count, &mut entries);
            }
            Step::AppendTwoTerms => {
                let term = self.raise_term(2);
                self.put(last + 1, term - 1, 2, &mut entries);
                self.put(last + 3, term, 2, &mut entries);
            }
            Step::Replace { back, count } => {
                let kept = last.saturating_sub(back).max(commit);
                let term = self.raise_term(1);
                self.put(kept + 1, term, count, &mut entries);
            }
            Step::ReplaceWithOlder => {
                let first = self.term_starts(commit).last()?.index;
                let older = self.id(first - 1).term;
                if older == 0 || older == self.id(first).term {
                    return None;
                }
                self.raise_term(1);
                self.put(first, older, 1, &mut entries);
            }
            Step::Commit(back) => {
                self.hard_state.commit = last.checked_sub(back).filter(|to| *to > commit)?;
            }
            Step::Compact(retained) => return self.compact(retained),
            Step::Install { ahead, count } => {
                let at = LogId::new(self.raise_term(1), commit + ahead);
                (self.base, self.compacted, self.hard_state.commit) = (at, at.index, at.index);
                installed = Some(self.add_snapshot(at));
                self.put(at.index + 1, at.term, count, &mut entries);
            }
            Step::Nothing => {}
            Step::Restart => return Some(Change::Restart),
        }
        Some(Change::Write(self.write(before, installed, entries)))
    }

    fn raise_term(&mut self, rise: u64) -> Term {
        self.hard_state.term += rise;
        self.hard_state.vote = None;
        self.hard_state.term
    }

    /// Replaces the log from `first` on with `count` entries, and adds them to `out`.
    fn put(&mut self, first: Index, term: Term, count: u64, out: &mut Entries) {
        self.terms.truncate((first - self.base.index - 1) as usize);
        self.terms.extend((0..count).map(|_| term));

        let new: Vec<_> = (first..first + count).map(|at| entry(LogId::new(term, at))).collect();
        if let Some(run) = Run::new(term, first, new) {
            out.push(run).expect("the runs of a step are consecutive");
        }
    }

    fn compact(&mut self, retained: u64) -> Option<Change> {
        let applied = self.hard_state.commit;
        let to = applied.checked_sub(retained).filter(|to| *to > self.compacted)?;
        if self.snapshots.last().is_some_and(|snapshot| snapshot.meta.last.index == applied) {
            return None;
        }

        self.compacted = to;
        Some(Change::Compact(self.add_snapshot(self.id(applied)), self.id(to)))
    }

    /// Creates the next snapshot. Every other one has a joint configuration.
    fn add_snapshot(&mut self, last: LogId) -> Snapshot {
        let newcomer = 10 + self.snapshots.len() as u64;
        let mut conf_state = ConfState::of_voters(ids(&[1, 2, newcomer]));
        if newcomer.is_multiple_of(2) {
            conf_state.voters_outgoing = ids(&[1, 2, 3]);
            conf_state.learners = ids(&[LARGE]);
            conf_state.learners_next = ids(&[3]);
            conf_state.auto_leave = true;
        }

        let data = Bytes::from(format!("the state at {last}"));
        let snapshot = Snapshot { meta: SnapshotMeta { last, conf_state }, data };
        self.snapshots.push(snapshot.clone());
        snapshot
    }

    fn write(&mut self, before: HardState, snapshot: Option<Snapshot>, entries: Entries) -> Write {
        let hard_state = self.hard_state;
        let has_promise = (hard_state.term, hard_state.vote) != (before.term, before.vote);
        let must_sync = has_promise || snapshot.is_some() || !entries.is_empty();
        let is_hard_state_new =
            hard_state != before || must_sync && hard_state.commit != self.synced_commit;
        if must_sync {
            self.synced_commit = hard_state.commit;
        }

        self.writes += 1;
        let meta = snapshot.as_ref().map(|snapshot| Box::new(snapshot.meta.clone()));
        let stable = Stable { term: hard_state.term, last: entries.last(), snapshot: meta };
        let report = Written { number: self.writes, stable, promises: Vec::new() };
        let snapshot = snapshot.map(Box::new);
        Write { entries, hard_state, is_hard_state_new, must_sync, snapshot, report }
    }
}

/// Returns the members of a new group.
pub(super) fn founders() -> ConfState {
    ConfState::of_voters(ids(&[1, 2, 3]))
}

fn ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().filter_map(NodeId::new).collect()
}

/// Returns the entry at a position. There are all kinds, empty ones, and bytes that aren't text.
pub(super) fn entry(LogId { term, index }: LogId) -> Entry {
    let mut rng = Rng::with_seed(index ^ term.rotate_left(32));
    let node = NodeId::new(rng.u64(1..)).expect("not zero");
    let change = || ConfChange::single(ConfChangeKind::AddLearnerNode, node).encode();

    let len = match (index + term) % 7 {
        _ if index == LONG_ENTRY => 100 << 10,
        0 => return Entry { kind: EntryKind::ConfChange, data: change() },
        4 => return Entry { kind: EntryKind::ConfChangeV2, data: change() },
        5 => 0,
        _ => rng.usize(1..60),
    };
    let mut data = vec![0; len];
    rng.fill(&mut data);
    Entry::normal(data.into())
}
