//! Works out which regions are lost, and what becomes of them according to the [rehearsal](super::rehearsal).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::LogId;
use raftstore::store::repair::{Force, Report, has_majority, is_lost};
use raftstore::store::tail::{Tail, newest_log, next_commit, successor};
use raftstore::{Peer, Region, RegionId, StoreId};

use super::messages::Replica;
use super::rehearsal::{Plan, rehearse};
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
    /// Refused: the survivors have seen only a part of a split, a merge or a move.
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
    /// At most this many entries of the survivors' logs are dropped.
    pub dropped: u64,
    /// The entries that the chosen survivor lacked at the last news from a leader, and the age of that.
    pub lag: Option<(u64, Duration)>,
}

pub(super) struct Damage<'a> {
    directory: &'a Directory,
    lost: &'a BTreeSet<StoreId>,
    pub(super) reports: BTreeMap<RegionId, Vec<Report>>,
    tails: BTreeMap<RegionId, Vec<Tail>>,
    /// All replicas with data, even those that aren't open or that the directory doesn't name.
    copies: Vec<Replica>,
    homes: BTreeMap<RegionId, BTreeSet<RegionId>>,
}

impl<'a> Damage<'a> {
    pub(super) fn new(
        directory: &'a Directory,
        lost: &'a BTreeSet<StoreId>,
        replicas: impl Iterator<Item = Replica>,
    ) -> Damage<'a> {
        let reports = directory.rows().map(|row| (row.region.id, Vec::new())).collect();
        let (tails, copies, homes) = Default::default();
        let mut damage = Damage { directory, lost, reports, tails, copies, homes };

        for replica in replicas {
            let id = replica.report.region.id;
            if replica.is_open && replica.is_named(directory) {
                damage.reports.entry(id).or_default().push(replica.report.clone());
                damage.tails.entry(id).or_default().extend(replica.tail);
                damage.homes.entry(id).or_default().extend(&replica.homes);
            }
            if replica.report.commit > 0 {
                damage.copies.push(replica);
            }
        }
        damage
    }

    pub(super) fn latest(&self, id: RegionId) -> Option<&Report> {
        successor(self.reports.get(&id)?, self.tails(id))
    }

    /// Returns all regions but those that are only reserved, each with its fate if it is affected.
    pub(super) fn fates(&self) -> Vec<(Region, Option<Fate>)> {
        // The most advanced copy of each region comes last, and replaces the others.
        let mut named = Vec::from_iter(self.copies.iter().filter(|it| it.is_named(self.directory)));
        let is_latest = |it: &Report| self.latest(it.region.id) == Some(it);
        named.sort_by_key(|it| (it.report.commit, is_latest(&it.report), it.report.store));
        let chosen = BTreeMap::from_iter(named.into_iter().map(|it| (it.report.region.id, it)));

        let running = chosen.keys().copied().filter(|id| self.will_run(chosen[id])).collect();
        let plan = rehearse(self.directory, &self.copies, &chosen, &running);

        let fate = |row: &Row| {
            let (id, is_merged) = (row.region.id, row.standing == Standing::Merged);
            if !self.is_lost(id) {
                // It has handed its keys to a neighbor that will never serve them.
                let is_stranded = !is_merged && chosen.get(&id).is_some_and(|it| it.is_retired);
                return if is_stranded { Some(Fate::Outdated) } else { self.dependence(id) };
            }

            if is_merged && plan.removed.contains(&id) {
                return Some(Fate::Merged);
            }

            let Some(copy) = chosen.get(&id) else { return Some(Fate::NoReplica) };
            let store = plan.continued.contains(&id).then_some(copy.report.store);
            Some(self.keeper(id).or(store).map_or(Fate::Outdated, Fate::Continues))
        };

        let rows = plan.directory.rows().skip(1).filter(|row| !is_reserved(row));
        let first = &chosen[&RegionId::FIRST].report;
        let first = (Region::clone(&first.region), self.fate_of_first(first.store, &plan));
        [first].into_iter().chain(rows.map(|row| (row.region.clone(), fate(row)))).collect()
    }

    /// A refusal of the first region stops the whole repair.
    fn fate_of_first(&self, chosen: StoreId, plan: &Plan) -> Option<Fate> {
        if !self.is_lost(RegionId::FIRST) {
            return self.dependence(RegionId::FIRST);
        }

        let keeper = self.keeper(RegionId::FIRST);
        let tails = || self.commits().map(|(id, _)| id).filter(|id| *id != RegionId::FIRST);

        // A missing report only comes once the first region goes on, and that tail may do harm then.
        if keeper.is_none() && tails().any(|id| !self.has_all_reports(id)) {
            return Some(Fate::Outdated);
        }

        // A tail can bring an outdated region up to date. The rehearsal after its commit then decides.
        let may_improve =
            tails().any(|id| !plan.continued.contains(&id) && self.has_all_reports(id));
        let is_safe = if keeper.is_some() { self.may_commit_first(plan) } else { plan.is_harmless };
        Some(if is_safe || may_improve {
            Fate::Continues(keeper.unwrap_or(chosen))
        } else {
            Fate::Outdated
        })
    }

    /// Nothing shows what the first region's tail has. It may remove any merged row and any leaving peer,
    /// and it may prevent the harm that comes from an outdated directory.
    fn may_commit_first(&self, plan: &Plan) -> bool {
        let is_outdated = self.copies.iter().any(|copy| {
            let Region { id, epoch, .. } = &*copy.report.region;
            self.directory.row(*id).is_some_and(|row| row.region.epoch.version < epoch.version)
        });
        let mut merged = self.directory.rows().filter(|row| row.standing == Standing::Merged);
        merged.all(|row| plan.removed.contains(&row.region.id))
            && !self.directory.rows().any(|row| self.may_lose_by_move(row))
            && (plan.is_harmless || is_outdated)
    }

    /// Returns whether the end of a move would make a survivor delete a copy that nothing can replace.
    fn may_lose_by_move(&self, row: &Row) -> bool {
        let newest = |is_leaving: bool| {
            let holds = |copy: &&Report| {
                let mut peers = row.peers.iter().filter(|peer| peer.is_leaving == is_leaving);
                copy.region.id == row.region.id && peers.any(|peer| peer.id == copy.peer)
            };
            self.copies.iter().map(|it| &it.report).filter(holds).map(|it| it.commit).max()
        };
        // With a majority, the staying copies catch up by themselves.
        let staying = newest(false);
        newest(true) > staying && (staying.is_none() || self.is_lost(row.region.id))
    }

    /// Returns whether a copy's region has a majority, or gets one when all survivors open their replicas.
    fn will_run(&self, copy: &Replica) -> bool {
        let Region { id, conf, .. } = &*copy.report.region;
        let votes = |peer| self.survivors(*id).any(|it| it.id == peer);
        !self.is_lost(*id) || self.is_lost(RegionId::FIRST) && has_majority(conf, votes)
    }

    fn dependence(&self, id: RegionId) -> Option<Fate> {
        self.homes.get(&id)?.iter().copied().find(|home| self.is_lost(*home)).map(Fate::Depends)
    }

    /// Returns the peers in a region's row that aren't lost.
    fn survivors(&self, id: RegionId) -> impl Iterator<Item = &Peer> {
        let peers = self.directory.row(id).into_iter().flat_map(|row| &row.peers);
        peers.filter(|peer| !self.lost.contains(&peer.store))
    }

    pub(super) fn tails(&self, id: RegionId) -> &[Tail] {
        self.tails.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Returns the entry that the survivors of a lost region should commit next.
    fn next_commit(&self, id: RegionId) -> Option<LogId> {
        let next = next_commit(self.reports.get(&id)?, self.tails(id));
        next.filter(|_| self.is_lost(id) && !self.holds_last_copy(id))
    }

    /// Returns whether a lagging replica has the newest copy of keys that its region has since split off.
    /// A tail can give the region a majority, whose leader would replace that replica with a snapshot.
    fn holds_last_copy(&self, id: RegionId) -> bool {
        let Some(latest) = self.latest(id) else { return false };
        let regions = || self.copies.iter().map(|it| &it.report.region);
        let is_newest_for = |own: &Region, key: &[u8]| {
            own.contains(key)
                && !regions().any(|it| it.epoch.version > own.epoch.version && it.contains(key))
        };

        // Any gap between the newer copies begins at the end of one, or with the replica's own range.
        let filled = self.reports[&id].iter().filter(|it| it.commit > 0).map(|it| &it.region);
        filled.filter(|it| it.epoch.version < latest.region.epoch.version).any(|own| {
            let ends = regions().map(|it| &it.end_key);
            ends.chain([&own.start_key]).any(|key| is_newest_for(own, key))
        })
    }

    /// Returns that entry for each region that has one.
    pub(super) fn commits(&self) -> impl Iterator<Item = (RegionId, LogId)> {
        self.reports.keys().filter_map(|id| Some((*id, self.next_commit(*id)?)))
    }

    /// Returns the replicas of lost regions that have yet to apply entries, which may change their ranges.
    pub(super) fn applying(&self) -> Vec<&Report> {
        let lost = self.reports.keys().filter(|id| self.is_lost(**id));
        lost.filter_map(|id| self.latest(*id)).filter(|it| it.applied < it.commit).collect()
    }

    /// Returns the store whose tail a region has yet to commit. That may bring a split or a merge that
    /// the survivors seem to have missed, so no refusal comes before it.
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
                let plain = |peer| tails.iter().find(|it| it.peer == peer).map_or(0, |it| it.plain);
                end.saturating_sub(self.latest(id).map_or(0, |it| it.commit + plain(it.peer)))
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
        Price { is_lossless, dropped, lag: None }
    }

    /// Returns whether all survivors of a region have reported. One that has only just heard of its replica may
    /// have the data, or complete a majority.
    pub(super) fn has_all_reports(&self, id: RegionId) -> bool {
        self.survivors(id).all(|peer| self.reports[&id].iter().any(|it| it.peer == peer.id))
    }

    /// Returns the order that continues a region, once all of its survivors have reported. Other stores
    /// only find a new region reliably after its parent has reported the split.
    pub(super) fn force(&self, id: RegionId) -> Option<Force> {
        if !self.has_all_reports(id) || self.directory.row(id).is_some_and(|row| is_reserved(row)) {
            return None;
        }

        let era = self.lost.len() as u64;
        let mut step = Repaired { era, ..Repaired::default() };
        if let Some(row) = self.directory.row(id) {
            step.conf_ver = row.region.epoch.conf_ver;
            step.plan = row.plan;
            step.peers.extend(self.survivors(id).cloned());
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

    /// Returns whether a region's leader has yet to apply a change that may cost it its majority.
    pub(super) fn may_become_lost(&self, id: RegionId) -> bool {
        self.reports[&id].iter().filter(|it| it.is_leader).any(|leader| {
            leader.region.peers.iter().any(|it| self.lost.contains(&it.store))
                && self.tails(id).iter().any(|it| it.peer == leader.peer && it.change.is_some())
        })
    }

    /// Returns whether a region is only reserved, and has no data yet.
    pub(super) fn awaits_split(&self, id: RegionId) -> bool {
        self.latest(id).is_none() && self.directory.row(id).is_some_and(|row| is_reserved(row))
    }
}

fn is_reserved(row: &Row) -> bool {
    matches!(row.standing, Standing::Reserved(_))
}

#[cfg(test)]
mod tests;
