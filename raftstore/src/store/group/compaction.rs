//! Decides when to truncate the log (§7).
//!
//! ```text
//!  agreed         floor     slowest                         durable   applied
//!  ──┼───────────────┼─────────┼───────────────────────────────┼─────────┤
//!    └── compacted ─────────►  │  within its limits, the log keeps what the slowest member needs
//!                    └── the most that is kept for an unreachable member
//! ```
//!
//! The leader proposes an index (CompactLog), and each member truncates its log up to there once
//! the entries are applied and covered by a checkpoint. Normally, everything that the slowest
//! member still needs is retained, so that a short interruption doesn't result in a snapshot. For
//! an unreachable member, this ends when the log exceeds [`CompactionLimits::count_max`] entries or
//! [`CompactionLimits::bytes_max`] bytes. For one that is merely slow, the limits are
//! [`SLOW_FACTOR`] times higher. Otherwise, under a heavy write load, the entries it needs could
//! already be gone each time it has installed a snapshot.
//!
//! The log isn't truncated until that frees [`CompactionLimits::step`] entries
//! or [`CompactionLimits::step_bytes`] bytes.
//!
//! Entries that follow a snapshot in transfer are also retained, within the limits for slow members
//! (see [`crate::snapshot`]).

use std::collections::VecDeque;

use raft::{Index, LogId, NodeId, RawNode};

/// Slow members get this many times more log than unreachable ones.
const SLOW_FACTOR: u64 = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionLimits {
    /// Don't truncate for fewer entries than this, or half of `count_max` if that is lower.
    pub(crate) step: u64,
    /// The same in bytes. It's enough to reach one of the two.
    pub(crate) step_bytes: u64,
    /// The number of entries to retain for an unreachable member.
    pub(crate) count_max: u64,
    /// The same in bytes.
    pub(crate) bytes_max: u64,
    /// Ticks without a message until a member counts as unreachable.
    pub(crate) away_ticks: u32,
}

impl CompactionLimits {
    /// Returns one region's part of the limits. If each had all of them, the size of a store's log
    /// would grow with the number of regions rather than with the data.
    pub(crate) fn share(self, regions: u64) -> CompactionLimits {
        if regions <= 1 {
            return self;
        }
        let part = |whole: u64, least: u64| (whole / regions).max(whole.min(least));
        CompactionLimits {
            step: part(self.step, 64),
            step_bytes: part(self.step_bytes, 32 << 10),
            bytes_max: part(self.bytes_max, 4 << 20),
            ..self
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// All members may remove the entries up to here.
    pub(crate) agreed: Index,
    /// The end of the latest local checkpoint.
    pub(crate) durable: Index,
    /// Set until the last proposal has been applied.
    pub(crate) proposed: Option<Index>,
    /// Removed by Raft, but still on disk.
    pub(crate) unwritten: Option<LogId>,
    sizes: Sizes,
    /// Ticks since the last message from each member.
    silent: Vec<(NodeId, u32)>,
}

impl Compaction {
    pub(crate) fn new(compacted: Index, durable: Index) -> Compaction {
        Compaction { agreed: compacted, durable, ..Compaction::default() }
    }

    /// Records the size of newly applied entries.
    pub(crate) fn grew(&mut self, last: Index, bytes: u64, limits: CompactionLimits) {
        self.sizes.grew(last, bytes, limits.bytes_max);
    }

    /// Restarts at `to`, where a snapshot has replaced the log.
    pub(crate) fn reset(&mut self, to: Index) {
        self.agreed = self.agreed.max(to);
        self.durable = self.durable.max(to);
        self.unwritten = None;
    }

    /// Truncates the log up to the last checkpoint, without waiting for the leader. On a full disk,
    /// there may be no space for the entry that says so.
    pub(crate) fn hurry(&mut self, raw: &RawNode) {
        self.agreed = self.agreed.max(self.durable.min(raw.applied_index()));
    }

    /// Returns how far this store would truncate the log. A snapshot in transfer only protects the
    /// entries after it up to the same limits, because its receiver is a slow member once it has
    /// installed the snapshot, and would lose anything beyond them right away.
    fn bound(&self, raw: &RawNode, pin: Option<Index>, limits: CompactionLimits) -> Index {
        let applied = raw.applied_index();
        let kept = pin.map(|pin| pin.max(self.floor(applied, limits, SLOW_FACTOR)));
        applied.min(self.durable).min(kept.unwrap_or(Index::MAX))
    }

    /// Returns the index up to which we can truncate the log now. What follows the last checkpoint
    /// or a snapshot in transfer must be retained.
    pub(crate) fn due(
        &self,
        raw: &RawNode,
        pin: Option<Index>,
        limits: CompactionLimits,
    ) -> Option<Index> {
        let to = self.agreed.min(self.bound(raw, pin, limits));
        (to > raw.compacted().index).then_some(to)
    }

    /// Returns the index for the leader to propose. This should be called on every tick.
    ///
    /// Members for which `is_stuck` returns true have no space for the entries they need. Nothing
    /// is kept for them, since a snapshot may be smaller.
    pub(crate) fn target(
        &mut self,
        raw: &RawNode,
        pin: Option<Index>,
        limits: CompactionLimits,
        is_stuck: impl Fn(NodeId) -> bool,
    ) -> Option<Index> {
        let bound = self.bound(raw, pin, limits);
        if self.proposed.is_some() || !self.is_worthwhile(bound, limits) {
            return None;
        }
        let mut to = bound;
        for (id, progress) in raw.status().progress.iter().filter(|(id, _)| *id != raw.id()) {
            let is_stuck = is_stuck(*id);
            let silent = self.note(*id, progress.recent_active && !is_stuck);
            let factor = match silent >= limits.away_ticks {
                true if is_stuck => 0,
                true => 1,
                false => SLOW_FACTOR,
            };
            let floor = self.floor(raw.applied_index(), limits, factor);
            to = to.min(progress.matched.max(floor));
        }
        self.is_worthwhile(to, limits).then_some(to)
    }

    /// Returns whether [`Compaction::target`] has anything to propose if no member lags.
    pub(crate) fn may_be_due(&self, raw: &RawNode, limits: CompactionLimits) -> bool {
        self.is_worthwhile(self.bound(raw, None, limits), limits)
    }

    /// Returns true if truncating the log up to `to` frees enough space.
    fn is_worthwhile(&self, to: Index, limits: CompactionLimits) -> bool {
        let step = limits.step.min(limits.count_max / 2).max(1);
        let bytes = || self.sizes.up_to(to).saturating_sub(self.sizes.up_to(self.agreed));
        to >= self.agreed + step || (to > self.agreed && bytes() >= limits.step_bytes)
    }

    /// Returns the first entry to retain for a lagging member.
    fn floor(&self, applied: Index, limits: CompactionLimits, factor: u64) -> Index {
        let by_count = applied.saturating_sub(limits.count_max.saturating_mul(factor));
        by_count.max(self.sizes.floor(limits.bytes_max.saturating_mul(factor)))
    }

    /// Returns the ticks since the last message from this member. Must be called on every tick,
    /// since Raft resets its own activity flag after each election timeout.
    fn note(&mut self, id: NodeId, is_active: bool) -> u32 {
        if !self.silent.iter().any(|(known, _)| *known == id) {
            self.silent.push((id, 0));
        }
        let Some((_, looks)) = self.silent.iter_mut().find(|(known, _)| *known == id) else {
            return 0;
        };
        *looks = if is_active { 0 } else { looks.saturating_add(1) };
        *looks
    }

    /// Forgets the leader's state.
    pub(crate) fn follow(&mut self) {
        self.proposed = None;
        self.silent.clear();
    }
}

/// Samples of the log size, for finding the start of the last `n` bytes.
#[derive(Debug, Default)]
struct Sizes {
    /// The cumulative size at some of the entries.
    marks: VecDeque<(Index, u64)>,
    bytes: u64,
}

const MARKS: u64 = 128;

impl Sizes {
    fn grew(&mut self, last: Index, bytes: u64, bytes_max: u64) {
        self.bytes += bytes;
        let is_apart = |mark: &(Index, u64)| self.bytes - mark.1 >= bytes_max / MARKS;
        if self.marks.back().is_none_or(is_apart) {
            self.marks.push_back((last, self.bytes));
        }
        // No member gets more log than this, so older samples are useless.
        let kept = bytes_max.saturating_mul(2 * SLOW_FACTOR);
        while self.marks.front().is_some_and(|mark| mark.1 + kept < self.bytes) {
            self.marks.pop_front();
        }
    }

    fn up_to(&self, index: Index) -> u64 {
        let next = self.marks.partition_point(|mark| mark.0 <= index);
        next.checked_sub(1).map_or(0, |at| self.marks[at].1)
    }

    /// Returns the first known entry with at most `bytes` after it.
    fn floor(&self, bytes: u64) -> Index {
        if self.bytes <= bytes {
            return 0;
        }
        let at = self.marks.partition_point(|mark| self.bytes - mark.1 > bytes);
        self.marks.get(at).or(self.marks.back()).map_or(0, |mark| mark.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_know_where_the_last_bytes_begin() {
        let mut sizes = Sizes::default();
        assert_eq!(sizes.floor(0), 0, "the log is empty");
        for last in 1..=10_000 {
            sizes.grew(last, 10, 6400);
        }
        assert!(sizes.marks.len() <= 2 * SLOW_FACTOR as usize * MARKS as usize + 2);
        for wanted in [6400, 6400 * SLOW_FACTOR] {
            let floor = sizes.floor(wanted);
            let after = (10_000 - floor) * 10;
            assert!(after <= wanted && after + 6400 / MARKS >= wanted, "{after} of {wanted}");
        }
        assert_eq!(sizes.floor(1 << 20), 0, "everything fits");
    }

    /// A single entry larger than the limit must not prevent compaction.
    #[test]
    fn a_large_entry_does_not_prevent_compaction() {
        let mut sizes = Sizes::default();
        sizes.grew(1, 1 << 20, 1 << 10);
        sizes.grew(2, 1 << 20, 1 << 10);
        assert_eq!(sizes.floor(1 << 10), 2);
    }
}
