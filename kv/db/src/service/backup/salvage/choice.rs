//! Picks the newest data for each key from the replicas that are left, and says what may be lost.
//!
//! 1. Of the replicas of one region, the most up-to-date log wins, as in an election (§5.4.1), unless
//!    it lacks an entry that another one knows to be committed.
//! 2. Where regions overlap, one that went on after a repair wins, and otherwise the higher version.
//!    Regions that were merged away, and replicas that have lost in the first step, only fill gaps.
//! 3. A lock is executed if a record at its home names it, and is otherwise discarded.

mod gaps;
mod locks;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::LogId;
use raftstore::{Epoch, Region, RegionId, StoreId};

use self::gaps::{Gaps, is_before};
use self::locks::Outcome;
pub use super::compat::{Doubt, Loss};
use super::replay::{Replica, Survivor};
use super::voters::{Voters, lacks_quorum};
pub use super::warning::KeyRange;
use super::warning::{Risk, Warning, joined};
use crate::command::step::Scope;
use crate::directory::Directory;
use crate::engine::rows::ledger::{self, Facts};
use crate::engine::{RegionData, RegionState};
use crate::machine::flatten::{Head, RegionTime};

/// Each repair of a region begins a history, with a higher [offset](ledger::offset).
type History = u64;

/// The [era](Voters::era) of a replica, and the number of later histories that its region has abandoned.
/// Offsets say nothing across regions, since one that is split off begins without any.
type Rank = (usize, Reverse<usize>);

/// The replicas that may be needed, of the directories that were read so far.
#[derive(Default)]
pub struct Candidates {
    pub(super) voters: Voters,
    newest: BTreeMap<RegionId, Replica>,
    /// The same for each history that a repaired cluster has left behind. It may use their ids again.
    abandoned: BTreeMap<History, BTreeMap<RegionId, Replica>>,
    /// Older replicas that may have keys which the newest one has split off, or verdicts which it has
    /// lost in a repair.
    spares: Vec<Replica>,
    /// The last entry of each region's log on each intact store, apart for each abandoned history.
    logs: BTreeMap<(RegionId, Option<History>), BTreeMap<StoreId, LogId>>,
    /// The directory on each store. After a repair, the newest one doesn't know all that the others do.
    directories: Vec<(StoreId, Directory)>,
}

pub struct Salvaged {
    pub(super) head: Head,
    /// In the order of their keys.
    pub(super) parts: Vec<Part>,
    pub warnings: Vec<Warning>,
    /// The same, for earlier callers.
    pub doubts: Vec<Doubt>,
}

/// The keys that one replica provides.
pub(super) struct Part {
    pub(super) range: KeyRange,
    pub(super) data: RegionData,
    pub(super) time: RegionTime,
}

impl Candidates {
    pub(super) fn new(voters: Voters) -> Candidates {
        Candidates { voters, ..Candidates::default() }
    }

    /// The stores that were given up must come last, and among them those of the earliest repair.
    pub fn add(&mut self, Survivor { store, replicas, logs, flaw, .. }: Survivor) {
        let directory = directory_in(self.newest.get(&RegionId::FIRST));
        let firsts = replicas.iter().filter(|it| it.state.region.id == RegionId::FIRST);
        let own = firsts.max_by_key(|it| it.state.applied);
        self.directories.push((store, directory_in(own)));

        let mut abandoned = BTreeMap::new();
        for replica in replicas {
            let rivals = if self.has_other_history(&replica, &directory) {
                let history = ledger::offset(&replica.data);
                abandoned.insert(replica.state.region.id, history);
                self.abandoned.entry(history).or_default()
            } else {
                &mut self.newest
            };
            self.spares.extend(keep_newest(rivals, replica));
        }

        // A store that has lost entries proves nothing about what was committed.
        if flaw.is_none() {
            self.voters.intact.insert(store);
            for (id, last) in logs {
                let logs = self.logs.entry((id, abandoned.get(&id).copied())).or_default();
                let known = logs.entry(store).or_default();
                *known = last.max(*known);
            }
        }
    }

    /// Returns whether a replica's store was given up, and the survivors' region of that id has been
    /// repaired since, or shares no such store with it.
    fn has_other_history(&self, replica: &Replica, directory: &Directory) -> bool {
        let region = &replica.state.region;
        if region.id == RegionId::FIRST || !self.voters.is_given_up(replica.store) {
            return false;
        }

        let own = self.newest.get(&region.id);
        let is_unrelated = directory.row(region.id).is_some_and(|row| {
            let peers = row.peers.iter().chain(own.iter().flat_map(|it| &it.state.region.peers));
            let mut stores = peers.map(|peer| peer.store);
            !stores.any(|store| self.voters.is_given_up(store) && region.peer_on(store).is_some())
        });
        is_unrelated || own.is_some_and(|it| has_later_repair(it, replica))
    }

    fn is_abandoned(&self, replica: &Replica) -> bool {
        self.abandoned_history(replica).is_some()
    }

    fn abandoned_history(&self, replica: &Replica) -> Option<History> {
        self.abandoned.iter().find_map(|(history, replicas)| {
            std::ptr::eq(replicas.get(&replica.state.region.id)?, replica).then_some(*history)
        })
    }

    /// Returns the newest replica of each history that a region has abandoned, the latest first.
    fn abandoned_by(&self, id: RegionId) -> impl Iterator<Item = &Replica> {
        self.abandoned.values().rev().filter_map(move |replicas| replicas.get(&id))
    }

    /// Needs at least one survivor.
    pub fn choose(mut self) -> Salvaged {
        add_heirs(vec![&mut self.newest]);
        add_heirs(self.abandoned.values_mut().rev().collect());
        let first = &self.newest[&RegionId::FIRST];
        let directory = directory_in(Some(first));
        self.voters.find_unseen(&first.state.region, self.unreplayed(&directory));

        let mut gaps = Gaps::all();
        let mut parts = Vec::new();
        let (mut losses, mut tails, mut transactions) = (Vec::new(), Vec::new(), Vec::new());
        let ranked = self.ranked(&directory);
        for same_era in ranked.chunk_by(|a, b| a.0 == b.0) {
            let mut gaps_of_era = Gaps::all();
            for &(era, replica) in same_era {
                // To lose keys to a repaired region says nothing against the others.
                let whole = KeyRange::of(&replica.state.region);
                let ranges = gaps.fill(&whole);
                let is_current = era.is_some() && gaps_of_era.fill(&whole) == [whole];
                if ranges.is_empty() {
                    continue;
                }

                // A store that has joined between two repairs can't show its era, so it may rank too low.
                let is_hidden = |(era, other): &(Option<Rank>, &Replica)| {
                    let is_covered = ranges.iter().any(|range| range.overlaps(&other.state.region));
                    era.is_some() && is_covered && has_later_repair(other, replica)
                };
                let hides_repair = self.is_abandoned(replica) && ranked.iter().any(is_hidden);

                let mut loss = if is_current && !hides_repair {
                    self.loss(replica, &directory)
                } else {
                    Some(self.outdated(replica))
                };
                let has_tail = loss.is_some() && replica.state.applied > replica.commit;
                let data = self.settle(replica, &directory, &mut loss, &mut transactions);
                transactions.extend(self.lost_shares(replica, &directory));

                let time = RegionTime::of(&replica.state, &data);
                for range in ranges {
                    losses.extend(loss.map(|loss| (range.clone(), loss)));
                    tails.extend(has_tail.then(|| (range.clone(), Risk::Uncommitted)));
                    parts.push(Part { range, data: data.clone(), time });
                }
            }
        }
        losses.extend(gaps.rest().map(|range| (range, Risk::Missing)));
        parts.sort_by(|a, b| a.range.start.cmp(&b.range.start));

        let warnings: Vec<_> = joined(losses).chain(joined(tails)).chain(transactions).collect();
        let doubts = warnings.iter().filter_map(Doubt::of).collect();
        Salvaged { head: Head::of(&first.state, &first.data), parts, warnings, doubts }
    }

    /// Returns the stores with a log that reaches further than any replica of its region. For example, the
    /// checkpoint before a damaged one lacks the regions that were split off since.
    fn unreplayed(&self, directory: &Directory) -> BTreeSet<StoreId> {
        let is_covered = |id, store, last| {
            // The log of an heir doesn't count as abandoned, even if its parent does.
            let lost = self.abandoned_by(id).chain(&self.spares);
            let lost = lost.filter(|it| it.state.region.id == id && self.voters.is_given_up(store));
            last == LogId::ZERO
                || self.is_gone(id, store, directory)
                || self.newest.get(&id).into_iter().chain(lost).any(|it| it.state.applied >= last)
        };

        let mut stores = BTreeSet::new();
        for ((id, _), logs) in self.logs.iter().filter(|((_, abandoned), _)| abandoned.is_none()) {
            stores.extend(logs.keys().filter(|store| !is_covered(*id, **store, logs[store])));
        }
        stores
    }

    /// Returns all replicas, newest first, each with its rank unless it only fills gaps.
    fn ranked(&self, directory: &Directory) -> Vec<(Option<Rank>, &Replica)> {
        let newest = self.newest.values().chain(self.abandoned.values().flat_map(BTreeMap::values));
        let rank = |of: &Replica| {
            let depth = self.abandoned_by(of.state.region.id).position(|it| std::ptr::eq(it, of));
            (0, Reverse(depth.unwrap_or(0)))
        };
        let newest = newest.map(|it| ((!self.is_merged(it, directory)).then(|| rank(it)), it));
        let mut all: Vec<_> = newest.chain(self.spares.iter().map(|it| (None, it))).collect();
        all.sort_by_key(|(_, it)| {
            Reverse((it.state.region.epoch.version, it.committed.epoch.version))
        });

        // The survivors share one history, so none of their replicas may overtake a later version.
        let mut later: BTreeMap<usize, Gaps> = BTreeMap::new();
        let live = all.iter_mut().filter(|(era, it)| era.is_some() && !self.is_abandoned(it));
        for (era, Replica { store, state, .. }) in live {
            let mut own = self.voters.era(*store, &state.region);
            if !self.voters.is_given_up(*store) {
                // If a second repair has left it out, only its lost history may still show the first.
                own = own.max(usize::from(self.abandoned_by(state.region.id).next().is_some()));

                let whole = KeyRange::of(&state.region);
                let overlap = later.range(..own).find(|(_, gaps)| !gaps.contain(&whole));
                own = overlap.map_or(own, |(era, _)| *era);
                later.entry(own).or_insert_with(Gaps::all).fill(&whole);
            }
            *era = Some((own, Reverse(0)));
        }
        all.sort_by_key(|(era, _)| Reverse(*era));
        all
    }

    /// Returns whether a region has handed its keys to its neighbor.
    fn is_merged(&self, replica: &Replica, directory: &Directory) -> bool {
        let is_absorbed = self.locks(replica, directory).any(|(saved, outcome)| {
            saved.lock().scope == Scope::Merge && matches!(outcome, Outcome::Committed(_))
        });
        is_absorbed || self.is_retired(replica, directory)
    }

    fn is_retired(&self, replica: &Replica, directory: &Directory) -> bool {
        // The voters of a region that really is gone have retired or dropped it.
        let is_dropped = lacks_quorum(&replica.committed, |store| self.has_log(store, replica));
        Facts::of(&replica.data).is_some_and(|facts| facts.is_retired)
            || is_dropped && self.is_gone(replica.state.region.id, replica.store, directory)
    }

    /// Returns whether a region is gone in the history of this store. A repaired directory can't tell
    /// for one that was given up, since it takes all regions for gone that it has never heard of.
    fn is_gone(&self, id: RegionId, on: StoreId, directory: &Directory) -> bool {
        if !self.voters.is_given_up(on) {
            return directory.is_gone(id);
        }
        let is_peer = |store| store == on || !self.voters.has_outlasted(store, on);
        self.directories.iter().any(|(store, it)| is_peer(*store) && it.is_gone(id))
    }

    /// Returns whether a region is gone for the stores that were given up.
    fn was_gone(&self, id: RegionId) -> bool {
        self.directories.iter().any(|(store, it)| self.voters.is_given_up(*store) && it.is_gone(id))
    }

    fn has_log(&self, store: StoreId, of: &Replica) -> bool {
        let logs = self.logs.get(&(of.committed.id, self.abandoned_history(of)));
        logs.is_some_and(|logs| logs.contains_key(&store))
    }

    /// Returns what the newest replica of a region may lack.
    fn loss(&self, replica: &Replica, directory: &Directory) -> Option<Risk> {
        let RegionState { region, applied, .. } = &replica.state;
        let is_abandoned = self.is_abandoned(replica);
        let logs = self.logs.get(&(region.id, self.abandoned_history(replica)));
        let mut logs = logs.into_iter().flat_map(BTreeMap::values);
        // A repaired region may lack keys that it has absorbed in the lost history. If no survivor
        // has those, that history is still the newest for them.
        let is_superseded = !is_abandoned && is_ahead(directory, region);
        let is_outdated =
            self.is_retired(replica, directory) || is_superseded || logs.any(|last| last > applied);
        if is_outdated {
            return Some(self.outdated(replica));
        }

        let is_unreached = self.is_beyond_survivors(replica);
        let has_moved_on = |store| {
            if is_unreached && !self.voters.is_given_up(store) {
                return false;
            }
            // A store drops its log once its own directory says so, and then proves nothing.
            self.directories.iter().filter(|it| it.0 == store).any(|(_, own)| {
                let may_be_dropped = is_abandoned || own.is_gone(region.id);
                is_ahead(own, region) || may_be_dropped && !self.has_log(store, replica)
            })
        };
        let is_intact = |store| self.voters.intact.contains(&store);
        // A store that has joined after a repair only knows that the lost ones are no members.
        let first = &self.newest[&RegionId::FIRST].committed;
        let is_removed = |store| first.has_left(store) && !self.voters.is_given_up(store);
        let is_witness = |store| is_intact(store) && !has_moved_on(store) && !is_removed(store);
        [region, &replica.committed].iter().find_map(|it| {
            if lacks_quorum(it, is_intact) {
                Some(Risk::Possible)
            } else if lacks_quorum(it, is_witness) {
                Some(self.outdated(replica))
            } else {
                self.voters.may_miss_repair(it, is_witness).then_some(Risk::BeforeRepair)
            }
        })
    }

    /// Returns whether a repair has continued a region from before this replica's last split or merge,
    /// and all stores are here. Only a lost leader can have acknowledged more, and we have its log.
    fn is_beyond_survivors(&self, lost: &Replica) -> bool {
        let Region { id, start_key, epoch, .. } = &*lost.state.region;
        let is_behind = |own: &Replica| {
            let region = &own.state.region;
            has_later_repair(own, lost)
                && region.start_key == *start_key
                && region.epoch.version < epoch.version
        };
        self.voters.has_all_stores() && self.newest.get(id).is_some_and(is_behind)
    }

    /// Returns the loss of a replica that something newer contradicts.
    fn outdated(&self, replica: &Replica) -> Risk {
        if self.voters.is_given_up(replica.store) { Risk::BeforeRepair } else { Risk::Outdated }
    }
}

fn has_later_repair(replica: &Replica, than: &Replica) -> bool {
    ledger::offset(&replica.data) > ledger::offset(&than.data)
}

fn directory_in(first: Option<&Replica>) -> Directory {
    first.and_then(|it| ledger::read_directory(&it.data).ok()).unwrap_or_default()
}

/// Returns whether a directory knows of later changes to a region.
fn is_ahead(directory: &Directory, region: &Region) -> bool {
    // The row of the first region has no members.
    let row = directory.row(region.id).filter(|_| region.id != RegionId::FIRST);
    row.map(|row| row.region.epoch).is_some_and(|Epoch { version, conf_ver }| {
        version > region.epoch.version || conf_ver > region.epoch.conf_ver
    })
}

/// Keeps the newer of two replicas of a region, and returns what of the other may still be needed.
fn keep_newest(rivals: &mut BTreeMap<RegionId, Replica>, mut other: Replica) -> Vec<Replica> {
    let id = other.state.region.id;
    let Some(newest) = rivals.get_mut(&id) else {
        rivals.insert(id, other);
        return Vec::new();
    };

    let commit = newest.commit.max(other.commit);
    let rank = |it: &Replica| (it.includes(commit), it.state.applied);
    if rank(&other) > rank(newest) {
        std::mem::swap(newest, &mut other);
    }
    if newest.commit < commit {
        (newest.commit, newest.committed) = (commit, other.committed.clone());
    }

    let has_more = other.state.region.end_key != newest.state.region.end_key
        || has_later_repair(newest, &other);
    let mut spares = take_heirs(&mut other);
    spares.extend(has_more.then_some(other));
    spares
}

/// Adds each heir to the history of its parent, unless any of these has its region.
fn add_heirs(histories: Vec<&mut BTreeMap<RegionId, Replica>>) {
    let mut known: BTreeSet<RegionId> =
        histories.iter().flat_map(|it| it.keys()).copied().collect();
    for history in histories {
        let heirs = Vec::from_iter(history.values_mut().flat_map(take_heirs));
        let heirs = heirs.into_iter().map(|it| (it.state.region.id, it));
        history.extend(heirs.filter(|(id, _)| known.insert(*id)));
    }
}

/// Removes and returns the heirs of a replica, and theirs.
fn take_heirs(replica: &mut Replica) -> Vec<Replica> {
    let mut heirs = std::mem::take(&mut replica.heirs);
    let theirs: Vec<Replica> = heirs.iter_mut().flat_map(take_heirs).collect();
    heirs.extend(theirs);
    heirs
}

impl KeyRange {
    fn of(region: &Region) -> KeyRange {
        KeyRange { start: region.start_key.clone(), end: region.end_key.clone() }
    }

    fn overlaps(&self, region: &Region) -> bool {
        is_before(&self.start, &region.end_key) && is_before(&region.start_key, &self.end)
    }
}

#[cfg(test)]
mod tests;
