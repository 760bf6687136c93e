//! Limits the entries that a follower holds in memory.
//!
//! Raft keeps an entry until it is applied, but acknowledges it as soon as it is on disk. A follower
//! that applies more slowly than it writes would thus end up with all the log that it has missed. At
//! the limit, it ignores further entries, and the leader sends them again.

use std::collections::VecDeque;

use raft::Index;

use crate::store::StoreConfig;

/// A limit below this many full appends would only cost messages.
const APPENDS_MIN: u64 = 4;

pub(super) struct Backlog {
    /// The last index and the size of each append that has yet to be applied.
    appends: VecDeque<(Index, u64)>,
    pub(super) bytes: u64,
    bytes_max: u64,
}

impl Backlog {
    pub(super) fn new(config: &StoreConfig) -> Backlog {
        let bytes_max = config.apply_bytes_max.saturating_add(config.inflight_bytes_max);
        let bytes_max = bytes_max.max(config.append_bytes_max.saturating_mul(APPENDS_MIN));
        Backlog { appends: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Stops counting the appends that have been applied.
    pub(super) fn forget(&mut self, applied: Index) {
        while let Some((_, bytes)) = self.appends.pop_front_if(|(end, _)| *end <= applied) {
            self.bytes -= bytes;
        }
    }

    /// Returns whether to accept `bytes` of entries that end at `last`, and if so, counts them.
    pub(super) fn admits(
        &mut self,
        last: Index,
        bytes: u64,
        applied: Index,
        commit: Index,
    ) -> bool {
        self.forget(applied);
        // These were rejected, or are being repeated or replaced.
        while let Some(&(_, bytes)) = self.appends.back().filter(|(end, _)| *end >= last) {
            self.appends.pop_back();
            self.bytes -= bytes;
        }

        // With nothing left to apply, it may take this very entry to commit the others.
        if self.bytes > self.bytes_max && applied < commit {
            return false;
        }
        self.appends.push_back((last, bytes));
        self.bytes += bytes;
        true
    }
}
