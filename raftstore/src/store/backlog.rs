//! Bounds the entries that a store holds in memory until it has applied them, for all regions together.
//!
//! Raft acknowledges an entry as soon as it is on disk, and a follower answers its clients from its
//! own log. So nothing waits for a store that applies late, and only the store can slow its input.
//!
//! | entries | bound | beyond it |
//! |---|---|---|
//! | received as a follower | what [`StoreConfig`] allows to be in flight and in application | The store ignores appends, and their leaders repeat them. |
//! | proposed here, and committed | [`Room::backlog_bytes_max`](crate::machine::Room::backlog_bytes_max) | New proposals wait in their groups. After [`HOLD_TIMEOUTS`], they are refused. |
//!
//! In the server, a follower's bound is about a tenth of `--max-memory`, from 4 to 80 MiB, and a leader's
//! is a 16th of its free memory.
//!
//! A region only counts while it has something to apply. Its other entries may need the next append
//! to be committed, and one without a majority would hold up all others.

use std::collections::{BTreeSet, VecDeque};
use std::mem;

use raft::Index;

use super::StoreConfig;
use crate::region::RegionId;

/// A limit below this many full appends would only cost messages.
const APPENDS_MIN: u64 = 4;

/// Beyond the bound, the regions share this fraction of it, so that busy ones don't starve the others.
const RESERVE: u64 = 8;

/// In election timeouts. This ends before a client's timeout, which would make the outcome unknown.
const HOLD_TIMEOUTS: u64 = 4;

/// The bytes that one region, or all of them, have yet to apply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Unapplied {
    pub(super) received: u64,
    pub(super) proposed: u64,
}

/// What to do with the new proposals of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Append,
    Hold,
    Refuse,
}

pub(super) struct Backlog {
    total: Unapplied,
    received_max: u64,
    pub(super) proposed_max: u64,
    hold_ticks: u64,
    /// The regions whose proposals wait.
    held: BTreeSet<RegionId>,
    /// The tick at which they are refused, from the first wait until the backlog is within its bound.
    refuses_at: Option<u64>,
}

impl Backlog {
    pub(super) fn new(config: &StoreConfig) -> Backlog {
        let received_max = config.apply_bytes_max.saturating_add(config.inflight_bytes_max);
        Backlog {
            total: Unapplied::default(),
            received_max: received_max.max(config.append_bytes_max.saturating_mul(APPENDS_MIN)),
            proposed_max: u64::MAX,
            hold_ticks: HOLD_TIMEOUTS * u64::from(config.election_ticks),
            held: BTreeSet::new(),
            refuses_at: None,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.total.received + self.total.proposed
    }

    /// Replaces a region's share, which is `counted` so far.
    pub(super) fn count(&mut self, counted: &mut Unapplied, now: Unapplied) {
        let before = mem::replace(counted, now);
        self.total.received = self.total.received - before.received + now.received;
        self.total.proposed = self.total.proposed - before.proposed + now.proposed;
    }

    /// Returns whether to accept an append, with which one of `regions` would hold this many bytes.
    pub(super) fn admits(&self, bytes: u64, regions: usize) -> bool {
        self.total.received <= self.received_max
            || bytes <= self.received_max / RESERVE / regions as u64
    }

    pub(super) fn judge_proposals(&mut self, region: RegionId, now: u64) -> Verdict {
        if self.total.proposed <= self.proposed_max {
            return Verdict::Append;
        }
        if *self.refuses_at.get_or_insert(now + self.hold_ticks) <= now {
            return Verdict::Refuse;
        }
        self.held.insert(region);
        Verdict::Hold
    }

    pub(super) fn holds_any(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the regions whose proposals no longer wait, for better or worse.
    pub(super) fn release(&mut self, now: u64) -> BTreeSet<RegionId> {
        self.refuses_at.take_if(|_| self.total.proposed <= self.proposed_max);
        match self.refuses_at {
            Some(at) if now < at => BTreeSet::new(),
            _ => mem::take(&mut self.held),
        }
    }
}

/// The appends that a follower has accepted, but not applied.
#[derive(Default)]
pub(super) struct Appends {
    /// The last index and the size of each.
    all: VecDeque<(Index, u64)>,
    pub(super) bytes: u64,
}

impl Appends {
    pub(super) fn add(&mut self, last: Index, bytes: u64) {
        // These were rejected, or are being repeated or replaced.
        while let Some((_, bytes)) = self.all.pop_back_if(|(end, _)| *end >= last) {
            self.bytes -= bytes;
        }
        self.all.push_back((last, bytes));
        self.bytes += bytes;
    }

    pub(super) fn forget(&mut self, applied: Index) {
        while let Some((_, bytes)) = self.all.pop_front_if(|(end, _)| *end <= applied) {
            self.bytes -= bytes;
        }
    }
}
