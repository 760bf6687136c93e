//! Works out what becomes of each region, from the directory and from what the survivors have.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::LogId;
use raftstore::store::internal::{
    Force, Report, Tail, choose, has_majority, is_lost, newest_log, next_commit,
};
use raftstore::{Region, RegionId, StoreId};

use super::messages::Replica;
use crate::command::step::{Repaired, Step};
use crate::directory::{Directory, Row, Standing};

/// What a repair means for a region that it affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It has lost its majority, and goes on with the data on this store.
    Continues(StoreId),
    /// It has its majority, but holds writes that this lost region decides about.
    Depends(RegionId),
    /// It has lost its majority, but its left neighbor already has its keys.
    Merged,
    /// Refused: no survivor has its data.
    NoReplica,
    /// Refused: the survivors have seen only a part of a split or a merge.
    Outdated,
}

impl Fate {
    #[must_use]
    pub fn is_refusal(self) -> bool {
        matches!(self, Fate::NoReplica | Fate::Outdated)
    }
}

/// What it costs to continue a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Price {
    /// The survivors have every acknowledged write, and the repair keeps them all.
    pub is_lossless: bool,
    /// At most this many entries of the survivors' logs are dropped. `None` if one of them can't tell.
    pub dropped: Option<u64>,
    /// The entries that the chosen survivor lacked at the last news from a leader, and the age of that.
    pub lag: Option<(u64, Duration)>,
}

pub(super) struct Damage<'a> {
    directory: &'a Directory,
    lost: &'a BTreeSet<StoreId>,
    pub(super) reports: BTreeMap<RegionId, Vec<Report>>,
    tails: BTreeMap<RegionId, Vec<Tail>>,
    /// The rows that have yet to hear of a split or a merge.
    resized: Vec<&'a Row>,
    /// A survivor has split off a region that the directory lacks. After a merge, the ranges may not show that.
    has_unknown_child: bool,
    /// The regions that know that they were merged away.
    retired: BTreeSet<RegionId>,
    homes: BTreeMap<RegionId, BTreeSet<RegionId>>,
}

impl<'a> Damage<'a> {
    pub(super) fn new(
        directory: &'a Directory,
        lost: &'a BTreeSet<StoreId>,
        replicas: impl Iterator<Item = Replica>,
    ) -> Damage<'a> {
        let reports = directory.rows().map(|row| (row.region.id, Vec::new())).collect();
        let mut damage = Damage {
            directory,
            lost,
            reports,
            tails: BTreeMap::new(),
            resized: Vec::new(),
            has_unknown_child: false,
            retired: BTreeSet::new(),
            homes: BTreeMap::new(),
        };

        for Replica { report, is_retired, homes, tail, last_child } in replicas {
            // A region without an end has merged all of its children back.
            let last_child = last_child.filter(|_| !report.region.end_key.is_empty());
            damage.has_unknown_child |= last_child.is_some_and(|id| !directory.knows(id));

            // Any other replica is about to be dropped.
            let id = report.region.id;
            let is_named = directory
                .row(id)
                .is_some_and(|row| row.peers.iter().any(|it| it.id == report.peer));
            if is_named || id == RegionId::FIRST {
                damage.reports.entry(id).or_default().push(report);
                damage.tails.entry(id).or_default().extend(tail);
                damage.retired.extend(is_retired.then_some(id));
                // A retired region has handed its keys to its neighbor.
                let heir =
                    directory.row(id).filter(|_| is_retired).and_then(|it| directory.left_of(it));
                damage
                    .homes
                    .entry(id)
                    .or_default()
                    .extend(homes.into_iter().chain(heir.map(|it| it.region.id)));
            }
        }

        let live = directory.live().skip(1).map(|row| &**row);
        damage.resized =
            live.filter(|row| damage.range(row).end_key != row.region.end_key).collect();
        damage
    }

    pub(super) fn latest(&self, id: RegionId) -> Option<&Report> {
        choose(self.reports.get(&id)?)
    }

    /// Returns all regions but those that are only reserved, each with its fate if it is affected.
    pub(super) fn fates(&self) -> Vec<(Region, Option<Fate>)> {
        let rows = self.directory.rows().skip(1).filter(|row| self.exists(row));
        let first = self.latest(RegionId::FIRST).map(|it| {
            // A directory that has missed a split would drop the right half, which `recover` can save.
            let is_whole = !self.has_unknown_child
                && self.resized.iter().all(|row| self.next(self.range(row)).is_some());
            let fate = if is_whole { Fate::Continues(it.store) } else { Fate::Outdated };
            let fate = self.keeper(RegionId::FIRST).map_or(fate, Fate::Continues);
            (Region::clone(&it.region), self.is_lost(RegionId::FIRST).then_some(fate))
        });

        let mut fates: Vec<_> = first
            .into_iter()
            .chain(rows.map(|row| (self.range(row).clone(), self.fate(row))))
            .collect();
        for (region, fate) in &mut fates {
            let mut homes = self.homes.get(&region.id).into_iter().flatten();
            *fate = fate.or_else(|| {
                homes.find(|home| self.is_lost(**home)).map(|home| Fate::Depends(*home))
            });
        }
        fates
    }

    pub(super) fn tails(&self, id: RegionId) -> &[Tail] {
        self.tails.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Returns the entry that the survivors of a lost region should commit next.
    fn next_commit(&self, id: RegionId) -> Option<LogId> {
        next_commit(self.reports.get(&id)?, self.tails(id)).filter(|_| self.is_lost(id))
    }

    /// Returns that entry, unless a survivor that has yet to report may help to elect a leader without it.
    pub(super) fn due_commit(&self, id: RegionId) -> Option<LogId> {
        let entry = self.next_commit(id)?;
        let may_outvote = |Report { applied, region, .. }: &Report| {
            let lacks_entry = |peer| {
                region.peer(peer).is_some_and(|it| !self.lost.contains(&it.store))
                    && !self.tails(id).iter().any(|it| it.peer == peer && it.last >= entry)
            };
            *applied > 0 && has_majority(&region.conf, lacks_entry)
        };
        (self.has_all_reports(id) || !self.reports[&id].iter().any(may_outvote)).then_some(entry)
    }

    /// Returns the store whose tail a region has yet to commit. That may bring a split or a merge that
    /// the survivors seem to have missed.
    fn keeper(&self, id: RegionId) -> Option<StoreId> {
        self.next_commit(id).and(newest_log(&self.reports[&id], self.tails(id))).map(|it| it.store)
    }

    /// Returns the price of a region that continues, as far as the logs show it.
    pub(super) fn price(&self, id: RegionId) -> Price {
        let (reports, tails) = (&self.reports[&id], self.tails(id));
        let dropped = match newest_log(reports, tails) {
            Some(newest) => newest.last.index - newest.safe_end().index,
            None => {
                let end = tails.iter().map(|tail| tail.last.index).max().unwrap_or(0);
                end.saturating_sub(self.latest(id).map_or(0, |it| it.commit))
            }
        };

        // A write across regions also needs the decision of its home.
        let keeps_all = |id: &RegionId| {
            !self.is_lost(*id)
                || newest_log(&self.reports[id], self.tails(*id))
                    .is_some_and(|it| it.change.is_none() && !self.has_moved(*id))
        };
        let is_lossless =
            keeps_all(&id) && self.homes.get(&id).into_iter().flatten().all(keeps_all);
        Price { is_lossless, dropped: (tails.len() == reports.len()).then_some(dropped), lag: None }
    }

    /// Returns whether all survivors of a region have reported. One that has only just heard of its replica may
    /// have the data, or complete a majority.
    pub(super) fn has_all_reports(&self, id: RegionId) -> bool {
        let peers = self.directory.row(id).into_iter().flat_map(|row| &row.peers);
        let mut survivors = peers.filter(|peer| !self.lost.contains(&peer.store));
        survivors.all(|peer| self.reports[&id].iter().any(|it| it.peer == peer.id))
    }

    /// Returns the order that continues a region, once all of its survivors have reported.
    pub(super) fn force(&self, id: RegionId) -> Option<Force> {
        if !self.has_all_reports(id) {
            return None;
        }

        let era = self.lost.len() as u64;
        let mut step = Repaired { era, ..Repaired::default() };
        if let Some(row) = self.directory.row(id) {
            step.conf_ver = row.region.epoch.conf_ver;
            step.plan = row.plan;
            step.peers
                .extend(row.peers.iter().filter(|it| !self.lost.contains(&it.store)).cloned());
        }

        let mut force = Force::new(self.latest(id)?, &self.reports[&id], era);
        force.command = Some(Step::Repaired(step).encode());
        Some(force)
    }

    pub(super) fn is_lost(&self, id: RegionId) -> bool {
        self.has_moved(id)
            || self.reports.get(&id).is_some_and(|reports| is_lost(reports, self.lost))
    }

    /// Returns whether a region depends on the lost stores since a move that no survivor has applied.
    fn has_moved(&self, id: RegionId) -> bool {
        let Some((row, own)) = self.directory.row(id).zip(self.latest(id)) else { return false };
        let survives = |id| row.region.peer(id).is_some_and(|it| !self.lost.contains(&it.store));
        row.region.epoch.conf_ver > own.region.epoch.conf_ver
            && !has_majority(&row.region.conf, survives)
    }

    /// Returns whether a region's leader has yet to commit a change that may cost it its majority.
    pub(super) fn may_become_lost(&self, id: RegionId) -> bool {
        self.reports[&id].iter().filter(|it| it.is_leader).any(|leader| {
            leader.region.peers.iter().any(|it| self.lost.contains(&it.store))
                && self.tails(id).iter().any(|it| it.peer == leader.peer && it.change.is_some())
        })
    }

    /// Returns whether a follower has yet to apply a split, which may give it the data of this region.
    pub(super) fn may_be_split_off(&self, region: &Region) -> bool {
        let has_keys = |it: &Report| it.applied > 0 && it.region.contains(&region.start_key);
        let is_member =
            |it: &&Report| self.directory.row(region.id).is_some_and(|row| row.names(it.store));
        self.reports.values().any(|reports| {
            reports.iter().filter(is_member).any(has_keys)
                && reports.iter().any(|it| it.is_leader && !has_keys(it))
        })
    }

    /// Returns the parent of a region, if that must be continued before the directory hears of the split.
    pub(super) fn lost_parent(&self, id: RegionId) -> Option<RegionId> {
        let row =
            self.directory.row(id).filter(|it| matches!(it.standing, Standing::Reserved(_)))?;
        let fate = self.fate(self.directory.row(row.parent)?);
        matches!(fate, Some(Fate::Continues(_))).then_some(row.parent)
    }

    /// Returns a region with the latest range that any survivor knows.
    fn range<'r>(&'r self, row: &'r Row) -> &'r Region {
        let own = self.latest(row.region.id).map(|it| &*it.region);
        own.filter(|it| it.epoch.version >= row.region.epoch.version).unwrap_or(&row.region)
    }

    /// Returns whether a region is only reserved, and no survivor has seen its parent split.
    pub(super) fn awaits_split(&self, id: RegionId) -> bool {
        self.latest(id).is_none() && self.directory.row(id).is_some_and(|row| !self.exists(row))
    }

    /// A lost parent can't tell the directory of its split.
    fn exists(&self, row: &Row) -> bool {
        let Region { id, start_key, .. } = &row.region;
        // If the parent has split again, only the child's data shows that it exists.
        let has_split = |parent: &Region| {
            parent.end_key == *start_key
                || !parent.contains(start_key) && self.latest(*id).is_some()
        };
        !matches!(row.standing, Standing::Reserved(_))
            || self.directory.row(row.parent).is_some_and(|it| has_split(self.range(it)))
    }

    fn fate(&self, row: &Row) -> Option<Fate> {
        let start = &row.region.start_key;
        let heir = self
            .resized
            .iter()
            .find(|it| it.region.start_key < *start && self.range(it).contains(start));

        self.is_lost(row.region.id).then(|| match (heir, self.latest(row.region.id)) {
            _ if row.standing == Standing::Merged => Fate::Merged,
            // Only the heir can tell the directory.
            (Some(heir), _) => self.fate(heir).filter(|it| it.is_refusal()).unwrap_or(Fate::Merged),
            (None, None) => Fate::NoReplica,
            (None, Some(_)) if let Some(store) = self.keeper(row.region.id) => {
                Fate::Continues(store)
            }
            (None, Some(latest)) if self.fits(row, &latest.region) => Fate::Continues(latest.store),
            (None, Some(_)) => Fate::Outdated,
        })
    }

    /// Returns whether a survivor's range ends exactly where the next region begins.
    fn fits(&self, row: &Row, own: &Region) -> bool {
        let child = self.directory.reservation_of(own.id);
        let has_missed_split =
            child.is_some_and(|it| !self.exists(it) && self.latest(it.region.id).is_some());

        let has_next = self.next(own).is_some_and(|next| !self.retired.contains(&next));

        own.epoch.version >= row.region.epoch.version && !has_missed_split && has_next
    }

    /// Returns the region that begins where this one ends. The first one follows the last.
    fn next(&self, region: &Region) -> Option<RegionId> {
        let rows = self
            .directory
            .reservation_of(region.id)
            .into_iter()
            .chain(self.directory.find(&region.end_key));
        rows.map(|row| &row.region).find(|it| it.start_key == region.end_key).map(|it| it.id)
    }
}

#[cfg(test)]
mod tests;
