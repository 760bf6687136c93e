//! The proposals that have yet to enter a log. Normally, the next [`Store::ready`] appends them, but
//! the loop may hold them for a larger write (`node/ready_loop/group_commit.rs`).
//!
//! They wait in their groups, in order. So they count for all limits, and a group that stops or
//! loses its leadership refuses them like any others.

use std::mem;

use super::group::Group;
use super::{List, Store};
use crate::machine::Machine;
use crate::region::RegionId;

#[derive(Debug, Default)]
pub(super) struct Gathered {
    pub(super) is_held: bool,
    regions: Vec<RegionId>,
    /// The regions of the proposals that were appended last.
    last_regions: Vec<RegionId>,
    load: Load,
}

/// What the clients of a store are doing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// Proposals that have yet to enter a log, and their size.
    pub(crate) gathered: usize,
    pub(crate) bytes: usize,
    /// Proposals that have arrived since the last look, and those that were committed.
    pub(crate) arrived: usize,
    pub(crate) committed: usize,
    /// Some of the proposals that were appended last should be committed soon.
    pub(crate) awaits_commit: bool,
    /// Entries from another store need a write.
    pub(crate) has_appends: bool,
}

impl Gathered {
    pub(super) fn on_proposal(&mut self, region: RegionId, bytes: usize) {
        if self.regions.last() != Some(&region) {
            self.regions.push(region);
        }
        self.load.gathered += 1;
        self.load.arrived += 1;
        self.load.bytes += bytes;
    }

    pub(super) fn on_append(&mut self, has_entries: bool) {
        self.load.has_appends |= has_entries;
    }

    pub(super) fn on_ready(&mut self) {
        self.load.has_appends = false;
        if !self.is_held && !self.regions.is_empty() {
            mem::swap(&mut self.regions, &mut self.last_regions);
            self.regions.clear();
            self.load = Load::default();
        }
    }
}

impl<M: Machine> Store<M> {
    /// Returns the load. Call this before [`Store::ready`], so that a commit is counted before its
    /// clients can come back.
    pub(crate) fn look_at_load(&mut self) -> Load {
        let Store { groups, lists, gathered: Gathered { last_regions, load, .. }, .. } = self;
        let count = |id| groups.get_mut(&id).map(Group::count_committed);
        let committed = lists.regions(List::Dirty).filter_map(count).sum();

        let mut last = last_regions.iter().filter_map(|id| groups.get(id));
        let awaits_commit = load.gathered > 0 && last.any(Group::commits_soon);
        Load { arrived: mem::take(&mut load.arrived), committed, awaits_commit, ..*load }
    }

    /// Begins or ends to keep proposals out of the logs.
    pub(crate) fn hold_proposals(&mut self, is_held: bool) {
        if mem::replace(&mut self.gathered.is_held, is_held) && !is_held {
            for at in 0..self.gathered.regions.len() {
                self.input(self.gathered.regions[at]);
            }
        }
    }
}
