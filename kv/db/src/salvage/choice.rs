//! Ranks the replicas of stores that share one history, and says what each may lack.
//!
//! 1. Of the replicas of one region, the most up-to-date log wins, as in an election (§5.4.1), unless
//!    it lacks an entry that another one knows to be committed.
//! 2. Where regions overlap, the higher version wins, unless the other provably still has its keys.
//!    Regions that were merged away, and replicas that have lost in the first step, only fill gaps.
//!
//! `combine` then gives out the keys, one history after the other, and `locks` settles their locks.
//!
//! # An example
//!
//! Stores 1 to 3 are the voters of regions 2 and 3, and store 3 is lost. An earlier repair gave up
//! store 4, whose directory has turned up too:
//!
//! | store | region 2, keys `a..p` | region 3, keys `p..` |
//! |---|---|---|
//! | 1 | ends at entry 9, a split at `h` that isn't known to be committed | has a lock on `x` |
//! | 2 | ends at entry 8, the commit of a transaction on `b` and `x` | the same |
//! | 4 | as before the repair | as before the repair |
//!
//! * Stores 1 and 2 share a history, and are the newest *layer*. Store 4 is the next one. It would
//!   only provide keys if a region couldn't go on in the first.
//! * Store 1 wins region 2, which has `a..h` after entry 9. Replaying that entry also creates a
//!   region for `h..p`, an *heir*. It is adopted because its parent has won, and no store has a
//!   replica of its own.
//! * Store 2 has lost, but its replica still has `a..p`, so it is kept as a *spare*. If store 1 had
//!   completed the split and then dropped the new region, the spare would fill `h..p`, with a warning.
//! * Region 2 is the transaction's *home*, which records its outcome. The winning replica has the
//!   commit, so the backup gets the write to `x`.
//! * Stores 1 and 2 are *witnesses*: they are intact and haven't left these regions, so they have all
//!   that they acknowledged. Every majority includes one of them, so no committed entry is missing.
//!   With store 1 alone, stores 2 and 3 could have committed more, and the keys would get a warning.

pub(super) mod combine;
mod gaps;
mod locks;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::{LogId, NodeId};
use raftstore::store::repair::has_majority;
use raftstore::{Epoch, Region, RegionId, StoreId};

use self::gaps::Gaps;
use super::layers::Layer;
use super::replay::{Replica, Survivor};
pub use super::warning::KeyRange;
use super::warning::{Risk, Warning, joined};
use crate::directory::Directory;
use crate::engine::rows::ledger::{self, Facts};
use crate::engine::{RegionData, RegionState};
use crate::machine::flatten::{Head, RegionTime};

/// The replicas that may be needed, of the directories of one layer.
#[derive(Default)]
pub struct Candidates {
    pub(super) layer: Layer,
    /// The stores whose directories have all that they have acknowledged, also those of newer layers.
    intact: BTreeSet<StoreId>,
    newest: BTreeMap<RegionId, Replica>,
    /// Older replicas that may have keys which the newest one has split off.
    spares: Vec<Replica>,
    /// The last entry of each region's log on each intact store.
    logs: BTreeMap<RegionId, BTreeMap<StoreId, LogId>>,
    /// The directory of regions on each store.
    directories: Vec<(StoreId, Directory)>,
    /// The newest of those. That of another layer would misjudge this one's regions.
    directory: Directory,
    /// The regions that compete in the next layer instead.
    handed_down: BTreeSet<RegionId>,
}

pub struct Salvaged {
    pub(super) head: Head,
    /// In the order of their keys.
    pub(super) parts: Vec<Part>,
    pub warnings: Vec<Warning>,
    /// Any warnings only come from mixing layers, so no further directory could remove them.
    pub(super) is_only_mixed: bool,
}

/// The keys that one replica provides.
pub(super) struct Part {
    pub(super) range: KeyRange,
    pub(super) data: RegionData,
    pub(super) time: RegionTime,
}

impl Candidates {
    pub(super) fn new(layer: Layer) -> Candidates {
        Candidates { layer, ..Candidates::default() }
    }

    pub fn add(&mut self, Survivor { store, replicas, logs, flaw, .. }: Survivor) {
        let firsts = replicas.iter().filter(|it| it.id() == RegionId::FIRST);
        let own = firsts.max_by_key(|it| it.state.applied);
        self.directories.push((store, directory_in(own)));

        replicas.into_iter().for_each(|replica| self.keep_newest(replica));
        self.directory = directory_in(self.newest.get(&RegionId::FIRST));

        // A store that has lost entries proves nothing about what was committed.
        if flaw.is_none() {
            self.intact.insert(store);
            for (id, last) in logs {
                let known = self.logs.entry(id).or_default().entry(store).or_default();
                *known = last.max(*known);
            }
        }
    }

    /// Needs at least one survivor.
    #[must_use]
    pub fn choose(self) -> Salvaged {
        combine::combine(vec![self])
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    /// Keeps the newer of two replicas of a region, and what of the other may still be needed.
    fn keep_newest(&mut self, mut other: Replica) {
        let Some(newest) = self.newest.get_mut(&other.id()) else {
            self.newest.insert(other.id(), other);
            return;
        };

        let commit = newest.commit.max(other.commit);
        let rank = |it: &Replica| (it.includes(commit), it.state.applied);
        if rank(&other) > rank(newest) {
            std::mem::swap(newest, &mut other);
        }
        if newest.commit < commit {
            (newest.commit, newest.committed) = (commit, other.committed.clone());
        }

        self.spares.extend(other.all_heirs());
        if other.state.region.end_key != newest.state.region.end_key {
            self.spares.push(other);
        }
    }

    /// Adopts the heirs of the winners. Call this after the last replica.
    fn adopt_heirs(&mut self) {
        let heirs: Vec<Replica> = self.newest.values().flat_map(Replica::all_heirs).collect();
        for heir in heirs {
            self.newest.entry(heir.id()).or_insert(heir);
        }
    }

    /// Returns all replicas, newest first, each with what it may lack.
    fn ranked(&self) -> Vec<(&Replica, Option<Risk>)> {
        let is_live = |it| !self.is_absorbed(it) && !self.is_retired(it);
        let newest = self.newest.values().map(|it| (is_live(it), it));
        let mut all: Vec<_> = newest.chain(self.spares.iter().map(|it| (false, it))).collect();
        all.sort_by_key(|(is_live, it)| {
            Reverse((*is_live, it.state.region.epoch.version, it.committed.epoch.version))
        });

        let (mut gaps, mut ranked) = (Gaps::all(), Vec::new());
        for (is_live, replica) in all {
            if is_live && gaps.fill(&replica.range()) == [replica.range()] {
                ranked.push((replica, self.loss(replica)));
            } else if is_live && self.owns_its_keys(replica) {
                ranked.insert(0, (replica, None));
            } else {
                ranked.push((replica, Some(Risk::Outdated)));
            }
        }
        ranked
    }

    /// Returns whether a replica still has its keys, although one with a higher version overlaps it.
    /// That one's merge never committed, or this one's complete log would show it.
    fn owns_its_keys(&self, replica: &Replica) -> bool {
        let own = &replica.state.region;
        let has_taken_keys = |other: &Region| {
            other.epoch.version > own.epoch.version
                && (other.contains(&own.start_key) || own.contains(&other.start_key))
        };
        !self.layer.is_given_up
            && !self.newest.values().any(|other| has_taken_keys(&other.committed))
            && !self.directory.is_gone(own.id)
            && !locks::is_merging(replica)
            && self.loss(replica).is_none()
    }

    fn is_retired(&self, replica: &Replica) -> bool {
        // The voters of a region that really is gone have retired or dropped it.
        let is_dropped = lacks_quorum(&replica.committed, |store| self.has_log(store, replica));
        Facts::of(&replica.data).is_some_and(|facts| facts.is_retired)
            || is_dropped && self.directory.is_gone(replica.id())
    }

    fn has_log(&self, store: StoreId, of: &Replica) -> bool {
        self.logs.get(&of.committed.id).is_some_and(|logs| logs.contains_key(&store))
    }

    /// Returns what the newest replica of a region may lack. It has all committed entries if every
    /// majority includes a witness (§5.4.1).
    fn loss(&self, replica: &Replica) -> Option<Risk> {
        let RegionState { region, applied, .. } = &replica.state;
        let mut logs = self.logs.get(&region.id).into_iter().flat_map(BTreeMap::values);
        if self.is_retired(replica)
            || is_ahead(&self.directory, region)
            || logs.any(|last| last > applied)
        {
            return Some(Risk::Outdated);
        }

        // A store drops its log once its own directory says so, and then proves nothing.
        let has_moved_on = |store| {
            self.directories.iter().filter(|it| it.0 == store).any(|(_, own)| {
                is_ahead(own, region) || own.is_gone(region.id) && !self.has_log(store, replica)
            })
        };
        let first = &self.newest[&RegionId::FIRST].committed;
        let is_removed = |store| first.has_left(store) && !self.layer.is_given_up;
        let is_intact = |store| self.intact.contains(&store);
        let is_witness = |store| is_intact(store) && !has_moved_on(store) && !is_removed(store);
        let is_aware = |store| is_witness(store) && !self.layer.unaware.contains(&store);
        [region, &replica.committed].iter().find_map(|it| {
            // A leader counts the old majorities until it applies a change. Half of the voters can miss one.
            let votes = |id| it.peer(id).is_some_and(|peer| is_intact(peer.store));
            if lacks_quorum(it, is_intact) || replica.is_changing && !has_majority(&it.conf, votes)
            {
                Some(Risk::Possible)
            } else if lacks_quorum(it, is_witness) {
                Some(Risk::Outdated)
            } else {
                lacks_quorum(it, is_aware).then_some(Risk::BeforeRepair)
            }
        })
    }
}

/// Returns whether the voters on stores that don't count could have committed an entry.
fn lacks_quorum(region: &Region, counts: impl Fn(StoreId) -> bool) -> bool {
    let is_left = |id| region.peer(id).is_some_and(|peer| counts(peer.store));
    let is_lost =
        |voters: &[NodeId]| 2 * voters.iter().filter(|id| !is_left(**id)).count() > voters.len();
    is_lost(&region.conf.voters) || is_lost(&region.conf.voters_outgoing)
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

impl Replica {
    fn id(&self) -> RegionId {
        self.state.region.id
    }

    fn range(&self) -> KeyRange {
        let region = &self.state.region;
        KeyRange { start: region.start_key.clone(), end: region.end_key.clone() }
    }

    /// Returns its heirs, and theirs.
    fn all_heirs(&self) -> Vec<Replica> {
        self.heirs.iter().cloned().chain(self.heirs.iter().flat_map(Replica::all_heirs)).collect()
    }
}

#[cfg(test)]
mod tests;
