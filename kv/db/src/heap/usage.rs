//! Decides who waits for memory. Each rule is a pure function of one reading.

use crate::command::answer::{Error, MemoryHolder};

// These are fractions, normally of the limit: 10 stands for a tenth.

/// Views may take this much without delaying anything, and so may gaps. It exceeds what a view holds
/// of a tree's nodes, unless the values are small.
const SPARE: u64 = 10;

/// Entries wait at this excess. It is beyond [`SPARE`], so a leader has stopped taking writes by then.
const PAUSE: u64 = 8;

/// The last resort begins at this excess. The rest of the extra third is for ordinary gaps, the
/// allocator's own tables, and writes in flight.
const LAST: u64 = 7;

/// Closing less than this isn't worth a pass over all values.
const FEW_GAPS: u64 = 32;

/// Any heap has this many gaps. Even a small one has a partly used page for each size.
const ORDINARY_GAPS: u64 = 16;
const ORDINARY_GAP_BYTES_MIN: u64 = 4 << 20;

/// Stacks and the allocator's tables take about this much at any limit, which a small store can't spare.
const FIXED_BYTES: u64 = 4 << 20;

/// New keys take more than their size, by up to this fraction of it.
const KEY_OVERHEAD: u64 = 2;

/// A reading of the memory, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) max: u64,
    pub(crate) used: u64,
    pub(super) gaps: u64,
    /// The gaps that a pass has failed to close, so that waiting for them is of no use.
    pub(super) lasting_gaps: u64,
    /// The owner of a view, if there is any.
    pub(super) holder: Option<MemoryHolder>,
    /// What all views together hold, as the engine counts it. That leaves out the allocator's rounding.
    pub(super) held: u64,
    /// How much `used` has grown during the views, apart from the data. That includes buffers.
    pub(super) grown: u64,
    /// How much the data has grown during the views.
    pub(super) added: u64,
    /// The entries that have yet to be applied, if they are known.
    pub(super) backlog: u64,
}

impl Usage {
    /// Returns the most that keys and values of this size take.
    pub(crate) fn with_overhead(bytes: u64) -> u64 {
        bytes + bytes / KEY_OVERHEAD
    }

    pub(crate) fn with_backlog(self, backlog: u64) -> Usage {
        Usage { backlog, ..self }
    }

    /// Returns what would be in use without any view or backlog.
    pub(crate) fn lasting(&self) -> u64 {
        (self.used - self.grown).saturating_sub(self.backlog)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.lasting() > self.max
    }

    /// Returns why a write that adds data can't be taken now.
    pub(crate) fn shortage(&self) -> Option<Error> {
        // `grown` is too small if buffers were freed during the view.
        if self.is_full() && self.used.saturating_sub(self.held) > self.max {
            return Some(Error::OutOfMemory);
        }

        // The overhead of new keys is part of `grown`. Only the end of the view shows whether they fit.
        let may_be_full = self.used.min(self.lasting() + self.added / KEY_OVERHEAD) > self.max;
        let waits = may_be_full
            || self.exceeds(self.used, SPARE)
            || self.waits_for_gaps()
            || self.is_stuck_behind_views();
        waits.then(|| Error::MemoryHeld(self.holder.unwrap_or(MemoryHolder::Fragmentation)))
    }

    /// Returns whether new writes wait for a pass, which no view holds up.
    pub(super) fn waits_for_gaps(&self) -> bool {
        self.holder.is_none() && self.has_gaps_to_close() && self.exceeds(self.load(), SPARE)
    }

    /// Returns whether a follower's entries must wait for the end of a pass, which frees most pages
    /// only then. A leader that has finished its own pass takes writes again.
    pub(super) fn outruns_pass(&self) -> bool {
        self.waits_for_gaps() && self.exceeds(self.load().saturating_add(FIXED_BYTES), LAST)
    }

    /// Returns why not even a write that adds no data can be taken: a view would keep the old value.
    pub(crate) fn emergency(&self) -> Option<Error> {
        let is_urgent = self.views_hold_much() && self.exceeds(self.load(), LAST);
        self.holder.filter(|_| is_urgent).map(Error::MemoryHeld)
    }

    /// Returns whether entries must wait for the views, if `backlog` bytes of them may arrive meanwhile.
    pub(super) fn must_pause(&self, backlog: u64) -> bool {
        self.views_hold_much()
            && (self.exceeds(self.used + backlog, PAUSE) || self.exceeds(self.load(), LAST))
    }

    /// Returns whether to end a view. A leader lets writes wait for a backup or a snapshot instead.
    /// A checkpoint has to be repeated, so it only gives way to gaps, and only if no other view remains.
    pub(super) fn must_revoke(&self, holder: MemoryHolder, is_follower: bool) -> bool {
        match holder {
            MemoryHolder::Checkpoint => self.is_stuck_behind_views() && self.holder == Some(holder),
            _ => is_follower && (self.is_stuck_behind_views() || self.emergency().is_some()),
        }
    }

    /// Returns whether checkpoints and checks should do without their rests. They do once views
    /// have taken half of the room, since they will take more before they end.
    pub(super) fn must_hurry(&self) -> bool {
        self.load().saturating_add(self.held) > self.max
    }

    pub(super) fn has_gaps_to_close(&self) -> bool {
        self.load() > self.max && self.excess_gaps() > self.max / FEW_GAPS
    }

    /// Returns whether a pass may take more pages for a while, in order to free more in the end.
    pub(super) fn has_room_to_trim(&self) -> bool {
        !self.exceeds(self.load(), LAST)
    }

    /// Returns whether a pass that has freed this much shows that the gaps aren't between the values.
    pub(super) fn is_futile(&self, freed: u64) -> bool {
        freed < self.max / FEW_GAPS
    }

    fn views_hold_much(&self) -> bool {
        self.held.min(self.grown) > self.max / SPARE
    }

    /// Returns whether the gaps endanger the bound, and views keep them from being closed.
    fn is_stuck_behind_views(&self) -> bool {
        self.has_gaps_to_close() && self.exceeds(self.load(), LAST) && !self.is_full()
    }

    fn exceeds(&self, bytes: u64, fraction: u64) -> bool {
        bytes.saturating_sub(self.max) > self.max / fraction
    }

    /// Returns the memory in use, plus the gaps that a pass might close.
    fn load(&self) -> u64 {
        self.used.saturating_add(self.excess_gaps())
    }

    fn excess_gaps(&self) -> u64 {
        let ordinary = (self.max / ORDINARY_GAPS).max(ORDINARY_GAP_BYTES_MIN);
        self.gaps.saturating_sub(ordinary.max(self.lasting_gaps))
    }
}
