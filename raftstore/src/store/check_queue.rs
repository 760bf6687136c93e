//! Shares a store's time for state checks among its regions (see `group::checks`).
//!
//! The regions that this store leads take turns, longest overdue first. All hashing counts against
//! one budget of 1 %, also for regions that other stores lead. The first region has its own.

use std::collections::BTreeMap;

use super::group::{Group, pause_ticks};
use super::{List, StoreConfig, Worklists};
use crate::machine::Machine;
use crate::region::RegionId;

/// With this many states being hashed, the store skips further checks. A restart repeats those of
/// all regions at once.
const HASHING_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct CheckQueue {
    /// The states being hashed, and since when.
    hashing: BTreeMap<RegionId, u64>,
    /// No check begins before this tick.
    next_at: u64,
    /// The least time between two checks. Even that of an empty region wakes it and writes entries.
    gap_ticks: u64,
}

impl CheckQueue {
    pub(super) fn new(config: &StoreConfig) -> CheckQueue {
        let gap_ticks = config.state_check_ticks.min(4 * u64::from(config.election_ticks));
        CheckQueue { hashing: BTreeMap::new(), next_at: 0, gap_ticks }
    }

    /// Allows a region to begin its check, and returns it.
    pub(super) fn next<M: Machine>(
        &mut self,
        now: u64,
        lists: &mut Worklists,
        groups: &mut BTreeMap<RegionId, Group<M>>,
    ) -> Option<RegionId> {
        if now < self.next_at || !self.hashing.is_empty() {
            return None;
        }

        while lists.first_tick(List::Checks)? <= now {
            let (region, Some(group)) = lists.pop(List::Checks, groups)? else { continue };
            if group.check_due().is_some_and(|at| at <= now) {
                group.allow_check();
                self.next_at = now + self.gap_ticks;
                return Some(region);
            }
            lists.offer(List::Checks, group, now);
        }
        None
    }

    /// Returns whether a region's state may be hashed now. If so, [`CheckQueue::hashed`] must follow.
    pub(super) fn admits(&mut self, now: u64, region: RegionId) -> bool {
        if region == RegionId::FIRST {
            return true;
        }

        let has_room = self.hashing.len() < HASHING_MAX;
        if has_room {
            self.hashing.insert(region, now);
        }
        has_room
    }

    pub(super) fn hashed(&mut self, now: u64, region: RegionId, work_percent: u64) {
        if let Some(since) = self.hashing.remove(&region) {
            self.next_at = self.next_at.max(now) + pause_ticks(now - since, work_percent);
        }
    }
}
