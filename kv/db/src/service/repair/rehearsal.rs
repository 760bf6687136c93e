//! Tries a repair on a copy of the directory, to find the steps that do no harm.
//!
//! A *step* either continues a lost region, which then reports its range to the directory, or removes
//! the row of a lost region that was merged away. Stores delete the replicas that no row names. There
//! are two kinds of harm:
//!
//! 1. The live rows no longer cover each key once.
//! 2. The newest copy of a key is deleted. That counts even for a region that is refused, since
//!    `raftkv recover` needs the copy.
//!
//! A lost region is refused if it has no [current](Rehearsal::is_current) replica, or if its step would
//! do harm. Some harm needs no step: as soon as the first region has a leader, the regions with a
//! majority report, and lagging stores catch up with the directory. Only a refusal of the first
//! region, and thus of the whole repair, can prevent that.

use std::collections::{BTreeMap, BTreeSet};

use raft::Index;
use raftstore::{Region, RegionId};

use super::messages::Replica;
use crate::directory::{Change, Directory, Standing};

pub(super) struct Plan {
    /// The directory after all reports. It still has the merged rows.
    pub(super) directory: Directory,
    /// The regions that may go on.
    pub(super) continued: BTreeSet<RegionId>,
    /// The regions whose rows may be removed, if they are merged.
    pub(super) removed: BTreeSet<RegionId>,
    /// False if there is harm even without a step.
    pub(super) is_harmless: bool,
}

/// The highest version and commit index for each [sample](Rehearsal::samples) that has a copy.
type Newest<'a> = BTreeMap<&'a [u8], (u64, Index)>;

/// What is left after some steps.
struct Outcome<'a> {
    directory: Directory,
    newest: Newest<'a>,
}

struct Rehearsal<'a> {
    directory: &'a Directory,
    copies: &'a [Replica],
    /// The copy with which each region would go on.
    chosen: &'a BTreeMap<RegionId, &'a Replica>,
    running: &'a BTreeSet<RegionId>,
    /// All regions but the first, from left to right. That is the worst order for their reports, since
    /// a merge then discards the split that its right region has yet to report.
    order: Vec<RegionId>,
    /// The keys at which any range starts or ends. Each stands for all keys up to the next.
    samples: BTreeSet<&'a [u8]>,
}

/// Plans a repair. `copies` are all replicas with data, and the `running` regions need no step to go on.
pub(super) fn rehearse(
    directory: &Directory,
    copies: &[Replica],
    chosen: &BTreeMap<RegionId, &Replica>,
    running: &BTreeSet<RegionId>,
) -> Plan {
    let mut rows = Vec::from_iter(directory.rows().skip(1).map(|row| &row.region));
    rows.sort_by_key(|region| &region.start_key);
    let order = Vec::from_iter(rows.iter().map(|region| region.id));
    let ranges = copies.iter().map(|it| &*it.report.region).chain(rows);
    let samples = ranges.flat_map(|it| [&it.start_key[..], &it.end_key]).collect();
    let rehearsal = Rehearsal { directory, copies, chosen, running, order, samples };

    let now = Outcome { directory: directory.clone(), newest: rehearsal.newest(|_| true) };
    let current =
        chosen.keys().copied().filter(|id| rehearsal.is_current(chosen[id], &now)).collect();
    let play = |steps: &BTreeSet<_>| rehearsal.play(&(steps & &current), &(steps - &current));

    let mut steps = BTreeSet::new();
    let unavoidable = play(&steps);
    let is_harmless = unavoidable.is_no_worse_than(&now) && !rehearsal.has_unknown_child();

    admit(&rehearsal.order, &mut steps, &|steps| play(steps).is_no_worse_than(&unavoidable));
    let directory = play(&steps).directory;
    let (continued, removed) = (&steps & &current, &steps - &current);
    Plan { directory, continued, removed, is_harmless }
}

/// Adds each of the `wanted` steps that is safe. Nearly all are, so it tries many at once.
fn admit(
    wanted: &[RegionId],
    steps: &mut BTreeSet<RegionId>,
    is_safe: &impl Fn(&BTreeSet<RegionId>) -> bool,
) {
    let all = steps.iter().chain(wanted).copied().collect();
    if is_safe(&all) {
        *steps = all;
    } else if wanted.len() > 1 {
        let (left, right) = wanted.split_at(wanted.len() / 2);
        admit(left, steps, is_safe);
        admit(right, steps, is_safe);
    }
}

impl<'a> Rehearsal<'a> {
    /// Returns whether a copy has missed no split or merge, as far as any survivor knows.
    fn is_current(&self, copy: &'a Replica, now: &Outcome<'_>) -> bool {
        let region @ Region { start_key, end_key, epoch, .. } = &*copy.report.region;

        let mut rows = self.directory.overlapping(start_key, end_key);
        let has_newer_row = rows.any(|row| row.region.epoch.version > epoch.version);
        let has_newer_copy = self.samples_in(region).any(|key| now.newest[key].0 > epoch.version);
        !copy.is_retired && !has_newer_row && !has_newer_copy
    }

    /// Returns what is left once the first region has a leader, and these steps are taken.
    fn play(&self, continued: &BTreeSet<RegionId>, removed: &BTreeSet<RegionId>) -> Outcome<'a> {
        let mut going_on = self.running | continued;
        going_on.insert(RegionId::FIRST);

        let mut directory = self.directory.clone();
        for id in self.order.iter().filter(|id| going_on.contains(id)) {
            report(&mut directory, self.chosen[id]);
        }

        let stays = |copy: &Replica| {
            let Region { id, epoch, .. } = &*copy.report.region;
            let Some(chosen) = self.chosen.get(id) else { return false };

            // A merged region with a majority removes its own row, once its neighbor has confirmed the merge.
            let retires = chosen.is_retired || !chosen.homes.is_disjoint(&going_on);
            let is_merged = directory.row(*id).is_some_and(|row| row.standing == Standing::Merged);
            let is_removed =
                is_merged && (removed.contains(id) || self.running.contains(id) && retires);
            // A snapshot replaces a lagging replica, including the keys that it has yet to split off.
            let is_replaced =
                going_on.contains(id) && epoch.version < chosen.report.region.epoch.version;
            copy.is_named(&directory) && !is_removed && !is_replaced
        };
        Outcome { newest: self.newest(stays), directory }
    }

    fn newest(&self, counts: impl Fn(&Replica) -> bool) -> Newest<'a> {
        let mut newest = Newest::new();
        for Replica { report, .. } in self.copies.iter().filter(|it| counts(it)) {
            for key in self.samples_in(&report.region) {
                let known = newest.entry(key).or_default();
                *known = (report.region.epoch.version, report.commit).max(*known);
            }
        }
        newest
    }

    fn samples_in(&self, region: &'a Region) -> impl Iterator<Item = &'a [u8]> {
        let from_start = self.samples.range::<&[u8], _>(&region.start_key[..]..);
        from_start.copied().take_while(|key| region.contains(key))
    }

    /// Returns whether a copy has split off a region that the directory lacks. If no survivor lists
    /// the data of such a region, it would be deleted.
    fn has_unknown_child(&self) -> bool {
        // A region without an end has merged all of its children back.
        let parents = self.copies.iter().filter(|it| !it.report.region.end_key.is_empty());
        parents.filter_map(|it| it.last_child).any(|child| !self.directory.knows(child))
    }
}

impl Outcome<'_> {
    fn is_no_worse_than(&self, other: &Outcome<'_>) -> bool {
        self.misfits().is_subset(&other.misfits()) && self.newest == other.newest
    }

    /// Returns the live rows that don't end where the next one starts. The first follows the last.
    fn misfits(&self) -> BTreeSet<RegionId> {
        let regions = || self.directory.live().map(|row| &row.region);
        let pairs = regions().zip(regions().skip(1).chain(regions()));
        pairs.filter(|(left, right)| left.end_key != right.start_key).map(|it| it.0.id).collect()
    }
}

/// Applies the report of a region that goes on with this copy.
fn report(directory: &mut Directory, copy: &Replica) {
    let region = &*copy.report.region;
    let has_news = directory.row(region.id).is_some_and(|row| row.is_older_than(region.epoch, 0));
    if copy.is_retired || !has_news {
        return;
    }

    // An unopened copy names no child.
    let reserved = directory.reservation_of(region.id).map(|row| &row.region);
    let adjacent = reserved.filter(|it| it.start_key == region.end_key).map(|it| it.id);
    let last_child = copy.last_child.or(adjacent).unwrap_or(RegionId(0));

    // The directory ignores a region whose row isn't live.
    let report = Change::Report { region: Box::new(region.clone()), plan: 0, last_child };
    let _ = directory.apply(&report, &Region::first(&[]));
}

#[cfg(test)]
mod censuses;
#[cfg(test)]
mod tests;
