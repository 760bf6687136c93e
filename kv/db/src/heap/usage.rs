//! Decides what a store does about its memory.
//!
//! The *load* is the memory in use, plus the gaps beyond those that any heap has.
//!
//! | above the limit | the store |
//! |---|---|
//! | the data | refuses writes that add more |
//! | the load | writes its checkpoint without pauses, and closes large gaps |
//! | the load, by 1/10 | makes new writes wait |
//! | the load, by 1/8 | stops applying entries until its views have released enough. A follower stops earlier |
//! | the load, by 1/7 | makes all writes but deletes wait. A follower revokes its views instead |
//!
//! The rest of the extra third is for ordinary gaps, the allocator's own tables, and writes in flight.

use crate::command::answer::{Error, MemoryHolder};

/// Even a small heap has a partly used page for each size.
const GAP_BYTES_MIN: u64 = 4 << 20;

/// While a follower pauses, it receives up to this much log, or 3/32 of its limit.
const BACKLOG_BYTES_MAX: u64 = 80 << 20;

/// A reading of the memory, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) max: u64,
    pub(crate) used: u64,
    pub(crate) gaps: u64,
    /// The gaps that repacking has failed to close, so that waiting for them is of no use.
    pub(crate) lasting_gaps: u64,
    /// The owner of a view, if there is any.
    pub(crate) holder: Option<MemoryHolder>,
    /// An estimate of the part of `used` that only views hold.
    pub(crate) held: u64,
    /// How much the data has grown during those views.
    pub(crate) added: u64,
}

impl Usage {
    /// Returns what would be in use without any view.
    pub(crate) fn lasting(&self) -> u64 {
        self.used - self.held
    }

    pub(crate) fn is_full(&self) -> bool {
        self.lasting() > self.max
    }

    /// Returns why a write that adds data can't be taken now.
    pub(crate) fn shortage(&self) -> Option<Error> {
        if self.is_full() {
            return Some(Error::OutOfMemory);
        }

        // The overhead of new keys looks like memory of the view. Only its end shows whether they fit.
        let may_be_full = self.used.min(self.lasting() + self.added / 2) > self.max;
        let holder = self.holder.filter(|_| self.held >= self.excess_gaps());
        (may_be_full || self.excess() > self.max / 10)
            .then(|| Error::MemoryHeld(holder.unwrap_or(MemoryHolder::Fragmentation)))
    }

    /// Returns why not even a write that adds no data can be taken: a view would keep the old value.
    pub(crate) fn emergency(&self) -> Option<Error> {
        self.holder
            .filter(|_| self.excess() > self.max / 7 && self.passing() > self.max / 8)
            .map(Error::MemoryHeld)
    }

    pub(crate) fn is_tight(&self) -> bool {
        self.excess() > 0
    }

    pub(crate) fn needs_repacking(&self) -> bool {
        self.is_tight() && self.excess_gaps() > self.max / 32
    }

    /// Returns whether entries must wait for the views. That doesn't help if the data is to blame.
    pub(crate) fn must_pause(&self, is_follower: bool) -> bool {
        let backlog = if is_follower { BACKLOG_BYTES_MAX.min(self.max / 32 * 3) } else { 0 };
        self.excess() > self.max / 8 - backlog && self.passing() > self.max / 32
    }

    /// Returns the part of the load that isn't lasting.
    fn passing(&self) -> u64 {
        self.held + self.excess_gaps()
    }

    /// Returns by how much the load exceeds the limit.
    fn excess(&self) -> u64 {
        self.used.saturating_add(self.excess_gaps()).saturating_sub(self.max)
    }

    fn excess_gaps(&self) -> u64 {
        self.gaps.saturating_sub((self.max / 16).max(GAP_BYTES_MIN).max(self.lasting_gaps))
    }
}
