//! Picks the newest data for each key from the replicas that are left, and says what may be lost.
//!
//! 1. Of the replicas of one region, the most up-to-date log wins, as in an election (§5.4.1). It
//!    has all committed entries if every majority of the voters includes a surviving store.
//! 2. Where regions overlap, the higher version wins. Replicas that have lost in the first step only
//!    fill the gaps that remain.
//! 3. A lock is executed if a record at its home names it, and is otherwise discarded.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::{LogId, NodeId};
use raftstore::{Epoch, Region, RegionId, StoreId};

use super::doubt::{Doubt, KeyRange, Loss, joined};
use super::replay::{Replica, Survivor};
use crate::command::Op;
use crate::command::step::Ticket;
use crate::directory::Directory;
use crate::engine::rows::ledger::{self, Facts, SavedLock};
use crate::engine::{MemEngine, RegionData, RegionState};
use crate::machine::execute;
use crate::machine::flatten::{Head, RegionTime};

/// The replicas that may be needed, of the directories that were read so far.
#[derive(Default)]
pub struct Candidates {
    stores: BTreeSet<StoreId>,
    newest: BTreeMap<RegionId, Replica>,
    /// Older replicas that may have keys which the newest one has split off.
    spares: Vec<Replica>,
    /// The most up-to-date log of each region.
    logs: BTreeMap<RegionId, LogId>,
}

pub struct Salvaged {
    pub(super) head: Head,
    /// In the order of their keys.
    pub(super) parts: Vec<Part>,
    pub doubts: Vec<Doubt>,
}

/// The keys that one replica provides.
pub(super) struct Part {
    pub(super) range: KeyRange,
    pub(super) data: RegionData,
    pub(super) time: RegionTime,
}

fn recency(last: LogId) -> (u64, u64) {
    (last.term, last.index)
}

impl Candidates {
    pub fn add(&mut self, Survivor { store, replicas, logs, flaw }: Survivor) {
        // A store that has lost entries proves nothing about what was committed.
        self.stores.extend(flaw.is_none().then_some(store));
        for (id, last) in logs {
            let known = self.logs.entry(id).or_insert(last);
            *known = std::cmp::max_by_key(*known, last, |last| recency(*last));
        }

        for mut replica in replicas {
            let id = replica.state.region.id;
            if let Some(mut older) = self.newest.remove(&id) {
                if recency(older.state.applied) >= recency(replica.state.applied) {
                    std::mem::swap(&mut older, &mut replica);
                }
                let has_more = older.state.region.end_key != replica.state.region.end_key;
                self.spares.extend(take_heirs(&mut older));
                self.spares.extend(has_more.then_some(older));
            }
            self.newest.insert(id, replica);
        }
    }

    /// Needs at least one survivor.
    pub fn choose(mut self) -> Salvaged {
        let heirs: Vec<Replica> = self.newest.values_mut().flat_map(take_heirs).collect();
        for heir in heirs {
            self.newest.entry(heir.state.region.id).or_insert(heir);
        }
        let first = &self.newest[&RegionId::FIRST];
        let directory = ledger::read_directory(&first.data).unwrap_or_default();

        let version = |replica: &&Replica| Reverse(replica.state.region.epoch.version);
        let mut newest: Vec<&Replica> = self.newest.values().collect();
        let mut spares: Vec<&Replica> = self.spares.iter().collect();
        newest.sort_by_key(version);
        spares.sort_by_key(version);

        let mut gaps = Gaps::all();
        let mut parts = Vec::new();
        let mut losses = Vec::new();
        let mut transactions = Vec::new();
        for (at, replica) in newest.iter().chain(&spares).enumerate() {
            let whole = KeyRange::of(&replica.state.region);
            let ranges = gaps.fill(&whole);
            if ranges.is_empty() {
                continue;
            }

            let is_current = at < newest.len() && ranges == [whole];
            let loss =
                if is_current { self.loss(replica, &directory) } else { Some(Loss::Outdated) };
            let data = self.settle(replica, &directory, &mut transactions);
            let time = RegionTime::of(&replica.state, &data);
            for range in ranges {
                losses.extend(loss.map(|loss| (range.clone(), loss)));
                parts.push(Part { range, data: data.clone(), time });
            }
        }
        losses.extend(gaps.rest().map(|range| (range, Loss::Missing)));
        parts.sort_by(|a, b| a.range.start.cmp(&b.range.start));

        let doubts = joined(losses).chain(transactions).chain(self.lost_shares(&directory));
        Salvaged { head: Head::of(&first.state, &first.data), parts, doubts: doubts.collect() }
    }

    /// Returns what the newest replica of a region may lack.
    fn loss(&self, replica: &Replica, directory: &Directory) -> Option<Loss> {
        let RegionState { region, applied, .. } = &replica.state;
        let facts = Facts::of(&replica.data).unwrap_or_default();
        let is_ahead = |Epoch { version, conf_ver }| {
            version > region.epoch.version || conf_ver > region.epoch.conf_ver
        };
        // The row of the first region has no members.
        let row = directory.row(region.id).filter(|_| region.id != RegionId::FIRST);

        let is_outdated = facts.is_retired
            || directory.is_gone(region.id)
            || row.is_some_and(|row| is_ahead(row.region.epoch))
            || self.logs.get(&region.id).is_some_and(|last| recency(*last) > recency(*applied));
        if is_outdated {
            return Some(Loss::Outdated);
        }

        let is_possible = [region, &replica.committed].iter().any(|it| self.lacks_quorum(it));
        is_possible.then_some(Loss::Possible)
    }

    /// Returns whether the voters that are lost could have committed an entry.
    fn lacks_quorum(&self, region: &Region) -> bool {
        let is_left = |id| region.peer(id).is_some_and(|peer| self.stores.contains(&peer.store));
        let is_lost = |voters: &[NodeId]| {
            2 * voters.iter().filter(|id| !is_left(**id)).count() > voters.len()
        };
        is_lost(&region.conf.voters) || is_lost(&region.conf.voters_outgoing)
    }

    /// Returns a replica's data after the transactions that have committed.
    fn settle(
        &self,
        replica: &Replica,
        directory: &Directory,
        doubts: &mut Vec<Doubt>,
    ) -> RegionData {
        let RegionState { region, applied, .. } = &replica.state;
        let mut engine = MemEngine::new();
        engine.add_region(replica.state.clone(), replica.data.clone());

        for index in ledger::locks(&replica.data) {
            let Some(saved) = SavedLock::of(&replica.data, index) else { continue };
            let lock = saved.lock();
            let ticket = Ticket { region: region.id, index };
            let home_id = lock.home.region().unwrap_or(region.id);
            let home = self.newest.get(&home_id);

            if let Some(skips) = &home.and_then(|home| ledger::verdict(&home.data, ticket)) {
                engine.write(region.id, *applied, |to| {
                    execute::locked_writes(&lock, skips, region, to);
                });
                continue;
            }

            let record = |(home, id): (&Replica, Ticket)| ledger::record(&home.data, id.index);
            // A region is only merged while it has no records.
            let is_aborted = directory.is_gone(home_id)
                || home.zip(lock.home.ticket()).is_some_and(|it| !record(it).is_empty())
                || home.is_some_and(|home| self.loss(home, directory).is_none());
            let writes =
                lock.ops().filter(|op| !op.is_read_only() && !matches!(op, Op::Check { .. }));
            let writes: Vec<Op<&[u8]>> = writes.collect();
            if !is_aborted && !writes.is_empty() {
                let keys = writes.iter().filter_map(|op| Some(op.key()?.to_vec()));
                doubts.push(Doubt::Lock(region.id, keys.collect()));
            }
        }
        engine.read(|state| state.content().data(region.id).clone())
    }

    /// Returns the committed transactions that some region's survivors know nothing about.
    fn lost_shares(&self, directory: &Directory) -> Vec<Doubt> {
        let is_lost = |ticket: &Ticket| match self.newest.get(&ticket.region) {
            Some(replica) => {
                replica.state.applied.index + ledger::offset(&replica.data) < ticket.index
            }
            None => !directory.is_gone(ticket.region),
        };

        let mut doubts = Vec::new();
        for (&home, Replica { data, .. }) in &self.newest {
            let verdicts =
                ledger::records(data).into_iter().flat_map(|id| ledger::record(data, id));
            let lost = verdicts.map(|(ticket, _)| ticket).filter(is_lost);
            doubts.extend(lost.map(|Ticket { region, .. }| Doubt::Share { home, region }));
        }
        doubts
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
}

fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// The keys that no replica provides yet, as the end of each range by its start.
struct Gaps(BTreeMap<Vec<u8>, Vec<u8>>);

impl Gaps {
    fn all() -> Gaps {
        Gaps(BTreeMap::from([(Vec::new(), Vec::new())]))
    }

    /// Removes a range, and returns those parts of it that were gaps.
    fn fill(&mut self, range: &KeyRange) -> Vec<KeyRange> {
        let first = self.0.range(..=range.start.clone()).next_back();
        let from = first.map_or(&range.start, |(start, _)| start).clone();
        let near = self.0.range(from..).take_while(|(start, _)| is_before(start, &range.end));
        let overlapping = near.filter(|(_, end)| is_before(&range.start, end));
        let overlapping: Vec<_> =
            overlapping.map(|(start, end)| (start.clone(), end.clone())).collect();

        let mut filled = Vec::new();
        for (mut start, mut end) in overlapping {
            self.0.remove(&start);
            if start < range.start {
                self.0.insert(
                    std::mem::replace(&mut start, range.start.clone()),
                    range.start.clone(),
                );
            }
            if !range.end.is_empty() && is_before(&range.end, &end) {
                self.0.insert(range.end.clone(), std::mem::replace(&mut end, range.end.clone()));
            }
            filled.push(KeyRange { start, end });
        }
        filled
    }

    fn rest(self) -> impl Iterator<Item = KeyRange> {
        self.0.into_iter().map(|(start, end)| KeyRange { start, end })
    }
}

#[cfg(test)]
mod tests;
