//! The lists of the regions that need something from their store.
//!
//! A store may have thousands of regions, most of them idle, so rounds and ticks only visit those on
//! a list. A group is on each list at most once. To ensure that without a search, it carries a flag
//! per list ([`Listed`]). Only [`Worklists`] can change lists and flags, so they always agree.

use std::collections::{BTreeMap, BTreeSet};

use super::group::Group;
use crate::machine::Machine;
use crate::region::RegionId;

#[derive(Clone, Copy)]
pub(super) enum List {
    /// The regions that the next round visits, in the order in which they got an input.
    Dirty,
    /// Those that get ticks.
    Awake,
    /// Those whose status may have changed since it was last published.
    Changed,
    /// Those with a commit index or a compaction that waits for a write, by the tick since when.
    Unwritten,
    /// Those whose leader wants a state check, by the tick at which it is due.
    Checks,
}

/// For each [`List`], whether a group is on it.
#[derive(Default)]
pub(super) struct Listed([bool; 5]);

#[derive(Default)]
pub(super) struct Worklists {
    /// Each [`List`], ordered by the rank that [`Worklists::offer`] gives, and then by id.
    lists: [BTreeSet<(u64, RegionId)>; 5],
    additions: u64,
}

impl Listed {
    pub(super) fn is_on(&self, list: List) -> bool {
        self.0[list as usize]
    }
}

impl Worklists {
    /// Adds a group to a list, if it belongs there and isn't on it yet.
    #[inline]
    pub(super) fn offer<M: Machine>(&mut self, list: List, group: &mut Group<M>, now: u64) {
        let rank = match list {
            _ if group.listed.is_on(list) => return,
            List::Dirty => self.additions,
            List::Awake if !group.is_quiet() => 0,
            List::Changed => 0,
            List::Unwritten if group.has_unwritten() => now,
            List::Checks if let Some(due) = group.check_due() => due,
            List::Awake | List::Unwritten | List::Checks => return,
        };
        group.listed.0[list as usize] = true;
        self.lists[list as usize].insert((rank, group.region().id));
        self.additions += 1;
    }

    /// Removes the first region from a list, and returns it with its group, unless that was closed.
    pub(super) fn pop<'a, M: Machine>(
        &mut self,
        list: List,
        groups: &'a mut BTreeMap<RegionId, Group<M>>,
    ) -> Option<(RegionId, Option<&'a mut Group<M>>)> {
        let (_, region) = self.lists[list as usize].pop_first()?;
        let Some(group) = groups.get_mut(&region) else { return Some((region, None)) };
        group.listed.0[list as usize] = false;
        Some((region, Some(group)))
    }

    /// Removes a group from [`List::Awake`].
    pub(super) fn stop_ticks<M: Machine>(&mut self, group: &mut Group<M>) {
        group.listed.0[List::Awake as usize] = false;
        self.lists[List::Awake as usize].remove(&(0, group.region().id));
    }

    pub(super) fn regions(&self, list: List) -> impl ExactSizeIterator<Item = RegionId> {
        self.lists[list as usize].iter().map(|(_, region)| *region)
    }

    /// Returns the earliest tick on [`List::Unwritten`] or [`List::Checks`].
    pub(super) fn first_tick(&self, list: List) -> Option<u64> {
        self.lists[list as usize].first().map(|(rank, _)| *rank)
    }
}
