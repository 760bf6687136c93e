//! Finds the client that is waiting for a log entry.
//!
//! Proposals are in the same order as log entries, so the next one to be decided is always
//! at the front:
//!
//! ```text
//! proposed    10@1  11@1 │ 10@3  11@3        applied 10@3:  10@1 stale, 11@1 stale, 10@3 result
//! ```
//!
//! Applying an entry with index `i` and term `t` decides the following proposals:
//! - Those with an earlier term are stale. They weren't committed before this entry, and can't be
//!   committed after it, because terms never decrease.
//! - The one with the same index and term is the applied entry.
//!
//! Nothing else decides a proposal, apart from a snapshot or a shutdown. Not even a new leader
//! does, and neither does a matching index without the term (K1, K4).

use std::collections::VecDeque;

use raft::LogId;

#[derive(Debug)]
pub struct Proposals<C> {
    queue: VecDeque<(LogId, C)>,
}

impl<C> Default for Proposals<C> {
    fn default() -> Proposals<C> {
        Proposals { queue: VecDeque::new() }
    }
}

/// Why there is no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalFate {
    /// Another entry was committed instead.
    Stale,
    /// A snapshot covers this index, so the outcome is unknown.
    Overtaken,
}

impl<C> Proposals<C> {
    /// Adds a proposal, which must come after the previous one (panics otherwise).
    pub fn push(&mut self, at: LogId, callback: C) {
        assert!(self.queue.back().is_none_or(|(last, _)| *last < at), "proposals come in order");
        self.queue.push_back((at, callback));
    }

    #[must_use]
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Returns the log positions of the waiting proposals, oldest first.
    pub fn positions(&self) -> impl Iterator<Item = LogId> + '_ {
        self.queue.iter().map(|(at, _)| *at)
    }

    /// Returns the callback waiting for the applied entry, if any. Proposals that can't be
    /// committed anymore are passed to `decided`.
    #[doc(alias("notify", "NotifyStaleReq"))]
    pub fn applied(&mut self, at: LogId, decided: impl FnMut(ProposalFate, C)) -> Option<C> {
        self.decide(at, decided);
        let (front, _) = self.queue.front()?;
        if *front != at {
            return None;
        }
        self.queue.pop_front().map(|(_, callback)| callback)
    }

    /// Decides all proposals covered by a snapshot that has replaced the log.
    pub fn overtaken(&mut self, last: LogId, decided: impl FnMut(ProposalFate, C)) {
        self.decide(LogId::new(last.term, last.index + 1), decided);
    }

    pub fn drain(&mut self) -> impl Iterator<Item = C> + '_ {
        self.queue.drain(..).map(|(_, callback)| callback)
    }

    /// Removes all proposals that can't be at `next` or later, because a snapshot has skipped their
    /// index or their term is over.
    fn decide(&mut self, next: LogId, mut decided: impl FnMut(ProposalFate, C)) {
        while self.queue.front().is_some_and(|(at, _)| *at < next || at.index < next.index)
            && let Some((at, callback)) = self.queue.pop_front()
        {
            decided(
                if at.index < next.index { ProposalFate::Overtaken } else { ProposalFate::Stale },
                callback,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const fn at(index: u64, term: u64) -> LogId {
        LogId::new(term, index)
    }

    fn queue(of: &[LogId]) -> Proposals<LogId> {
        let mut proposals = Proposals::default();
        of.iter().for_each(|&id| proposals.push(id, id));
        proposals
    }

    /// K4: entries with the same index must not be confused.
    #[test]
    fn k4_same_index_two_terms() {
        let mut proposals = queue(&[at(10, 1), at(11, 1), at(10, 3)]);
        let mut decided = Vec::new();
        let waiting = proposals.applied(at(10, 3), |fate, id| decided.push((fate, id)));
        assert_eq!(waiting, Some(at(10, 3)));
        assert_eq!(decided, [(ProposalFate::Stale, at(10, 1)), (ProposalFate::Stale, at(11, 1))]);
        assert_eq!(proposals.waiting(), 0);
    }

    /// Later terms and indexes are still undecided.
    #[test]
    fn earlier_entries_leave_later_proposals_waiting() {
        let mut proposals = queue(&[at(12, 2), at(13, 2), at(14, 4)]);
        let none = |fate, id: LogId| panic!("{id} decided {fate:?}");
        assert_eq!(proposals.applied(at(10, 1), none), None);
        assert_eq!(proposals.applied(at(11, 2), none), None);
        assert_eq!(proposals.applied(at(12, 2), none), Some(at(12, 2)));
        let mut decided = Vec::new();
        assert_eq!(proposals.applied(at(13, 3), |fate, id| decided.push((fate, id))), None);
        assert_eq!(decided, [(ProposalFate::Stale, at(13, 2))]);
        assert_eq!(proposals.applied(at(14, 4), none), Some(at(14, 4)));
    }

    /// K2: if a snapshot covers a proposal, its outcome is unknown. After the snapshot, those from
    /// earlier terms are stale, while those from later terms could still be committed.
    #[test]
    fn k2_a_snapshot_overtakes_only_what_it_covers() {
        let mut proposals = queue(&[at(5, 1), at(9, 1), at(6, 2), at(9, 2), at(10, 3)]);
        let mut decided = Vec::new();
        proposals.overtaken(at(6, 2), |fate, id| decided.push((fate, id)));
        let expected = [
            (ProposalFate::Overtaken, at(5, 1)),
            (ProposalFate::Stale, at(9, 1)),
            (ProposalFate::Overtaken, at(6, 2)),
        ];
        assert_eq!(decided, expected);
        assert_eq!(proposals.waiting(), 2);
        assert_eq!(proposals.applied(at(9, 2), |_, id| panic!("{id}")), Some(at(9, 2)));
    }

    proptest! {
        /// Many leaders overwrite each other's entries. Every proposal must be decided exactly
        /// once, and only succeed if its own entry was applied.
        #[test]
        fn every_proposal_is_decided_exactly_once(
            leaders in prop::collection::vec((1..4u64, 0..4usize, 0..5usize, any::<bool>()), 1..20),
        ) {
            // Each leader truncates the unapplied tail of the log, appends entries and
            // applies a few.
            let mut log: Vec<LogId> = Vec::new();
            let (mut term, mut applied) = (0, 0);
            let mut proposals = Proposals::default();
            let (mut proposed, mut decided) = (Vec::new(), Vec::new());
            for (terms, appended, applies, ours) in leaders {
                term += terms;
                log.truncate((applied + appended / 2).min(log.len()));
                for _ in 0..appended {
                    let id = LogId::new(term, log.len() as u64 + 1);
                    log.push(id);
                    if ours {
                        proposals.push(id, id);
                        proposed.push(id);
                    }
                }
                for _ in 0..applies.min(log.len() - applied) {
                    let entry = log[applied];
                    applied += 1;
                    let waiting = proposals.applied(entry, |fate, id: LogId| {
                        assert_eq!(fate, ProposalFate::Stale, "no snapshot here");
                        assert!(log.get(id.index as usize - 1) != Some(&id), "stale, but in the log");
                        decided.push(id);
                    });
                    if let Some(id) = waiting {
                        assert_eq!(id, entry);
                        decided.push(id);
                    }
                }
            }
            decided.extend(proposals.drain());
            decided.sort_unstable();
            proposed.sort_unstable();
            prop_assert_eq!(decided, proposed);
        }
    }
}
