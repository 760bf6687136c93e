//! The terms of all log entries.
//!
//! These fit into memory because the term only changes with a new leader. For a log with a million
//! entries from three leaders, all it takes is the three positions at which their terms start.
//!
//! ```text
//! index  5 | 6 7 8 9 | 10 11        kept: 5@1 (the position before the log), 6@2; newest = 10; last = 11@4
//! term   1 | 2 2 2 2 |  4  4
//! ```

use crate::types::{Index, LogId, Term};

/// The terms of all entries in a log.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The last compacted entry, after which the log starts.
    pub(crate) compacted: LogId,
    /// The start of each term except for the latest. The first one may already be compacted.
    older: Vec<LogId>,
    /// Where the latest term starts. If the log is empty, this doesn't exceed the compacted index.
    /// Most lookups end here, and a log with a single term doesn't need an allocation.
    newest: Index,
    /// The position of the last entry, or `compacted` if the log is empty.
    pub(crate) last: LogId,
}

impl Terms {
    /// Returns the terms of an empty log that starts after `compacted`.
    #[must_use]
    pub fn new(compacted: LogId) -> Terms {
        Terms { compacted, older: Vec::new(), newest: compacted.index, last: compacted }
    }

    /// Restores the terms from the positions at which they start, or returns `None`
    /// if these are inconsistent.
    #[must_use]
    pub fn from_runs(compacted: LogId, runs: &[LogId], last: Index) -> Option<Terms> {
        let mut terms = Terms::new(compacted);
        for (at, run) in runs.iter().enumerate() {
            let to = runs.get(at + 1).map_or(last, |next| next.index.saturating_sub(1));
            if run.index != terms.last.index + 1 || run.term < terms.last.term || to < run.index {
                return None;
            }
            terms.append(run.term, run.index, to);
        }
        (terms.last.index == last).then_some(terms)
    }

    #[must_use]
    pub fn compacted(&self) -> LogId {
        self.compacted
    }

    /// Returns the index of the last entry, or the compacted index if the log is empty.
    #[must_use]
    pub fn last(&self) -> Index {
        self.last.index
    }

    #[must_use]
    pub fn last_id(&self) -> LogId {
        self.last
    }

    /// Returns the position at which each term starts, in ascending order.
    pub fn runs(&self) -> impl Iterator<Item = LogId> {
        let first = self.compacted.index + 1;
        let newest = (first <= self.last.index).then_some(self.newest_run());
        let runs = self.older.iter().copied().chain(newest);
        runs.map(move |run| LogId::new(run.term, run.index.max(first)))
    }

    /// Returns the term of the entry at `index`, or `None` if it's not in the log. The last
    /// compacted entry is still known.
    #[must_use]
    #[inline]
    pub fn get(&self, index: Index) -> Option<Term> {
        if index > self.last.index || index < self.compacted.index {
            return None;
        }
        if index >= self.newest {
            return Some(self.last.term);
        }
        let run = self.older.iter().rev().find(|run| run.index <= index);
        Some(run.map_or(self.compacted.term, |run| run.term))
    }

    fn newest_run(&self) -> LogId {
        LogId::new(self.last.term, self.newest)
    }

    /// Returns true if there is such an entry in the log or directly before it.
    #[must_use]
    #[inline]
    pub fn matches(&self, id: LogId) -> bool {
        self.get(id.index) == Some(id.term)
    }

    /// Appends the entries from `first` to `last`, all of the same term.
    #[inline]
    pub(crate) fn append(&mut self, term: Term, first: Index, last: Index) {
        assert!(first == self.last.index + 1, "the log has no gap");
        if term != self.last.term {
            self.begin_term(term, first);
        }
        self.last = LogId { term, index: last };
    }

    /// Records that a new term starts at index `first`.
    #[cold]
    fn begin_term(&mut self, term: Term, first: Index) {
        assert!(term > self.last.term, "terms never fall along the log");
        if self.last.index > self.compacted.index {
            self.older.push(self.newest_run());
        }
        self.newest = first;
    }

    /// Removes everything from `from` on.
    pub(crate) fn truncate(&mut self, from: Index) {
        assert!(from > self.compacted.index, "what is compacted is committed");
        while self.newest >= from {
            let run = self.older.pop().unwrap_or(self.compacted);
            (self.newest, self.last.term) = (run.index, run.term);
        }
        self.last.index = self.last.index.min(from - 1);
    }

    pub(crate) fn compact(&mut self, to: LogId) {
        debug_assert!(self.matches(to));
        let begins = |at: usize| self.older.get(at).map_or(self.newest, |run| run.index);
        let gone = (0..self.older.len()).take_while(|at| begins(at + 1) <= to.index + 1).count();
        self.older.drain(..gone);
        self.compacted = to;
    }

    /// Returns the last position up to `index` whose term is at most `term`.
    ///
    /// If another log ends at (`term`, `index`), it can't match ours beyond this point. The term is
    /// 0 if the result is outside of this log.
    #[must_use]
    pub fn find_conflict(&self, index: Index, term: Term) -> LogId {
        if index > self.last.index || index < self.compacted.index {
            return LogId::new(0, index);
        }
        let mut end = self.last.index;
        for run in std::iter::once(self.newest_run()).chain(self.older.iter().rev().copied()) {
            if run.index <= index && run.term <= term {
                return LogId::new(run.term, end.min(index));
            }
            end = run.index.saturating_sub(1);
        }
        if self.compacted.term <= term {
            return self.compacted;
        }
        // Nothing is known about earlier entries, except that index 0 always matches.
        LogId::new(0, self.compacted.index.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests;
