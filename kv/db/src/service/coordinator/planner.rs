//! Decides where regions live and who leads them. The leader of the first region runs this pure
//! function about twice per second. In order, it
//!
//! 1. replaces peers on dead or leaving stores, and follows the number of replicas, in each region
//!    that has a majority;
//! 2. moves a region to an emptier store, if the two differ by more than twice its size;
//! 3. moves a leader to a store that leads at least two regions fewer;
//! 4. merges neighbors if one of them has less than an eighth of the size at which regions split.
//!
//! Moves under way count as done. Nothing changes while half of the stores are silent, since this
//! store may be the one that is cut off.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::ConfState;
use raftstore::{Region, RegionId, StoreId};

use crate::directory::{Directory, Row};
use crate::machine::MERGE_BYTES_MAX;
use crate::service::context::census::{Census, Lead};

/// Added to the size of each region, so that empty ones are spread too.
const REGION_BYTES: u64 = 16 << 10;

/// A store receives two regions at a time, or up to [`SMALL_MOVES_MAX`] while they add up to less
/// than [`SMALL_MOVES_BYTES`].
const MOVES_MAX: usize = 2;
const SMALL_MOVES_MAX: usize = 32;
const SMALL_MOVES_BYTES: u64 = 1 << 20;

/// In one call.
const TRANSFERS_MAX: usize = 64;
const MERGES_MAX: usize = 16;

pub(crate) struct Survey<'a> {
    pub(crate) directory: &'a Directory,
    /// With the table of stores.
    pub(crate) first: &'a Region,
    pub(crate) census: &'a Census,
    /// Regions whose leaders and sizes may be outdated by an earlier order.
    pub(crate) resting: &'a BTreeSet<RegionId>,
    /// When this store began to listen to beats.
    pub(crate) began: Duration,
    pub(crate) now: Duration,
    pub(crate) silent_after: Duration,
    pub(crate) dead_after: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Replace this plan of a region.
    Place {
        region: RegionId,
        plan: u64,
        stores: Vec<StoreId>,
    },
    Transfer {
        region: RegionId,
        to: StoreId,
    },
    /// Merge the second region into the first.
    Merge(RegionId, RegionId),
}

#[derive(Debug, Default)]
struct Store {
    is_up: bool,
    /// Dead or leaving.
    is_lost: bool,
    is_full: bool,
    memory_max: u64,
    bytes: u64,
    leaders: usize,
    incoming: usize,
    incoming_bytes: u64,
}

impl Store {
    fn can_receive(&self, bytes: u64) -> bool {
        let is_small =
            self.incoming < SMALL_MOVES_MAX && self.incoming_bytes + bytes < SMALL_MOVES_BYTES;
        self.is_up && !self.is_lost && !self.is_full && (self.incoming < MOVES_MAX || is_small)
    }
}

struct Planner<'a> {
    survey: &'a Survey<'a>,
    stores: BTreeMap<StoreId, Store>,
    /// Of the smallest store that is up.
    memory_min: u64,
    /// Regions that have got an order.
    taken: BTreeSet<RegionId>,
    orders: Vec<Order>,
}

pub(crate) fn plan(survey: &Survey<'_>) -> Vec<Order> {
    let mut planner = Planner::new(survey);
    if 2 * planner.stores.values().filter(|store| store.is_up).count() <= planner.stores.len() {
        return Vec::new();
    }

    let rows = survey.directory.live().map(|row| &**row);
    let rows: Vec<&Row> = rows.filter(|row| row.region.id != RegionId::FIRST).collect();
    rows.iter().for_each(|row| planner.count(row));

    rows.iter().for_each(|row| planner.repair(row));
    while planner.move_region(&rows).is_some() {}
    planner.move_leaders(&rows);
    planner.merge(&rows);
    planner.orders
}

impl<'a> Planner<'a> {
    fn new(survey: &'a Survey<'a>) -> Planner<'a> {
        let Survey { first, census, began, now, .. } = survey;
        let mut stores = BTreeMap::new();
        for peer in &first.peers {
            let report = census.stores.get(&peer.store);
            let silence = now.saturating_sub(report.map_or(*began, |(heard, _)| *heard));
            let store = Store {
                is_up: census.has_heard(peer.store, survey.silent_after, *now),
                is_lost: peer.is_leaving || silence >= survey.dead_after,
                is_full: census.is_full(peer.store),
                memory_max: report.map_or(u64::MAX, |(_, report)| report.memory_max.max(1)),
                ..Store::default()
            };
            stores.insert(peer.store, store);
        }

        let memory_min = stores.values().filter(|it| it.is_up).map(|it| it.memory_max).min();
        let memory_min = memory_min.unwrap_or(1);
        Planner { survey, stores, memory_min, taken: BTreeSet::new(), orders: Vec::new() }
    }

    fn lead(&self, row: &Row) -> Option<&'a (StoreId, Lead)> {
        self.survey.census.regions.get(&row.region.id)
    }

    fn weight(&self, row: &Row) -> u64 {
        REGION_BYTES + self.lead(row).map_or(0, |(_, lead)| lead.bytes)
    }

    /// Returns the share of its memory that a store uses, as bytes of the smallest store.
    fn load(&self, store: StoreId) -> u64 {
        let Some(Store { bytes, memory_max, .. }) = self.stores.get(&store) else { return 0 };
        let scaled = u128::from(*bytes) * u128::from(self.memory_min) / u128::from(*memory_max);
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }

    fn is(&self, store: StoreId, what: impl Fn(&Store) -> bool) -> bool {
        self.stores.get(&store).is_some_and(what)
    }

    /// Returns false for a region that can't follow any plan. Its moves would never end, so they
    /// must not take the turn of others.
    fn has_majority(&self, row: &Row) -> bool {
        let ConfState { voters, voters_outgoing, .. } = &row.region.conf;
        let is_up = |id| row.region.peer(id).is_some_and(|peer| self.is(peer.store, |it| it.is_up));
        [voters, voters_outgoing].into_iter().all(|voters| {
            voters.is_empty() || 2 * voters.iter().filter(|id| is_up(**id)).count() > voters.len()
        })
    }

    fn count(&mut self, row: &Row) {
        row.wanted().for_each(|store| self.add(row, store));
        if let Some(store) = self.lead(row).and_then(|(store, _)| self.stores.get_mut(store)) {
            store.leaders += 1;
        }
    }

    fn add(&mut self, row: &Row, id: StoreId) {
        let weight = self.weight(row);
        let is_incoming = !has_vote(row, id) && self.has_majority(row);
        let Some(store) = self.stores.get_mut(&id) else { return };
        store.bytes += weight;
        if is_incoming {
            store.incoming += 1;
            store.incoming_bytes += weight;
        }
    }

    /// Returns the emptiest store that can take a region, other than those in `except`.
    fn target(&self, row: &Row, except: &[StoreId]) -> Option<StoreId> {
        let weight = self.weight(row);
        let able =
            self.stores.iter().filter(|(id, it)| !except.contains(id) && it.can_receive(weight));
        able.map(|(id, _)| *id).min_by_key(|id| (!has_vote(row, *id), self.load(*id)))
    }

    fn place(&mut self, row: &Row, stores: Vec<StoreId>) {
        let weight = self.weight(row);
        for old in row.wanted().filter(|old| !stores.contains(old)) {
            self.stores.entry(old).and_modify(|store| store.bytes -= weight);
        }
        for new in stores.iter().filter(|new| row.wanted().all(|old| old != **new)) {
            self.add(row, *new);
        }

        self.taken.insert(row.region.id);
        self.orders.push(Order::Place { region: row.region.id, plan: row.plan, stores });
    }

    fn repair(&mut self, row: &Row) {
        let wanted = row.wanted().count();
        let staying = self.survey.first.peers.iter().filter(|peer| !peer.is_leaving).count();
        let replicas = if row.is_placed_by_hand {
            wanted.min(staying)
        } else {
            self.survey.first.replicas as usize
        };
        // A move to a silent store would be stuck.
        let is_good =
            |id: &StoreId| self.is(*id, |it| !it.is_lost && (it.is_up || has_vote(row, *id)));
        if (wanted == replicas && row.wanted().all(|id| is_good(&id))) || !self.has_majority(row) {
            return;
        }

        let (mut stores, bad): (Vec<StoreId>, Vec<StoreId>) = row.wanted().partition(is_good);
        let leader = self.lead(row).map(|(store, _)| *store);
        stores
            .sort_by_key(|id| (!self.is(*id, |it| it.is_up), Some(*id) != leader, self.load(*id)));
        stores.truncate(replicas);
        while stores.len() < replicas
            && let Some(store) = self.target(row, &stores)
        {
            stores.push(store);
        }
        // Without a replacement, a lost store is better than none.
        stores.extend(bad.into_iter().take(replicas - stores.len()));

        if stores.len() != wanted || row.wanted().any(|id| !stores.contains(&id)) {
            self.place(row, stores);
        }
    }

    /// Returns the leader of a region that can take another order.
    fn leader_if_free(&self, row: &Row) -> Option<StoreId> {
        let id = row.region.id;
        let is_free = row.is_settled()
            && self.has_majority(row)
            && !self.taken.contains(&id)
            && !self.survey.resting.contains(&id)
            && self.survey.directory.reservation_of(id).is_none();
        self.lead(row)
            .map(|(store, _)| *store)
            .filter(|store| is_free && self.is(*store, |it| it.is_up))
    }

    fn pending(&self, row: &Row) -> &'a [StoreId] {
        self.lead(row).map_or(&[], |(_, lead)| &lead.pending)
    }

    /// Moves one region from the fullest store that has a suitable one.
    fn move_region(&mut self, rows: &[&Row]) -> Option<()> {
        let up = self.stores.iter().filter(|(_, store)| store.is_up && !store.is_lost);
        let mut sources: Vec<StoreId> = up.map(|(id, _)| *id).collect();
        sources.sort_by_key(|id| Reverse(self.load(*id)));
        let receivers = sources.iter().filter(|id| self.is(**id, |it| it.can_receive(0)));
        let least = receivers.map(|id| self.load(*id)).min()?;

        let (row, from, to) = sources.into_iter().find_map(|from| {
            let gap = self.load(from).checked_sub(least).filter(|gap| *gap > 2 * REGION_BYTES)?;
            let here = rows.iter().filter(|row| row.wanted().any(|id| id == from));
            let moves = here
                .filter(|row| 2 * self.weight(row) < gap)
                .filter_map(|row| self.move_of(row, from));
            moves.max_by_key(|(rank, ..)| *rank).map(|(_, row, to)| (row, from, to))
        })?;

        self.place(row, row.wanted().map(|id| if id == from { to } else { id }).collect());
        Some(())
    }

    /// Returns how good it is to move a region off a store, and where to. A peer that lags is the
    /// best to move, then a follower, and then a large one.
    fn move_of<'r>(
        &self,
        row: &'r Row,
        from: StoreId,
    ) -> Option<((bool, bool, u64), &'r Row, StoreId)> {
        let leader = self.leader_if_free(row).filter(|_| !row.is_placed_by_hand)?;
        let (pending, weight) = (self.pending(row), self.weight(row));
        let to = self.target(row, &row.wanted().collect::<Vec<_>>())?;

        let is_worthwhile = self.load(from).saturating_sub(self.load(to)) > 2 * weight;
        let rank = (pending.contains(&from), leader != from, weight);
        (is_worthwhile && pending.iter().all(|id| *id == from)).then_some((rank, row, to))
    }

    fn move_leaders(&mut self, rows: &[&Row]) {
        let reports = self.survey.census.stores.values();
        let by_hand: BTreeSet<_> = reports.flat_map(|(_, report)| &report.transferred).collect();
        let leaders = |planner: &Self, id| planner.stores.get(&id).map_or(0, |store| store.leaders);

        let mut transfers = 0;
        for row in
            rows.iter().filter(|row| !row.is_placed_by_hand && !by_hand.contains(&row.region.id))
        {
            let Some(from) = self.leader_if_free(row) else { continue };
            let is_fit = |id: &StoreId| {
                self.is(*id, |it| it.is_up && !it.is_lost) && !self.pending(row).contains(id)
            };
            let to = row.wanted().filter(is_fit).min_by_key(|id| leaders(self, *id));
            let Some(to) = to.filter(|to| leaders(self, *to) + 2 <= leaders(self, from)) else {
                continue;
            };

            self.stores.entry(from).and_modify(|store| store.leaders -= 1);
            self.stores.entry(to).and_modify(|store| store.leaders += 1);
            self.taken.insert(row.region.id);
            self.orders.push(Order::Transfer { region: row.region.id, to });

            transfers += 1;
            if transfers == TRANSFERS_MAX {
                return;
            }
        }
    }

    fn merge(&mut self, rows: &[&Row]) {
        let limit = self.survey.directory.header.region_bytes;
        let mut merges = 0;
        for (left, right) in rows.iter().zip(rows.iter().skip(1)) {
            let bytes =
                |row: &Row| self.leader_if_free(row).map(|_| self.weight(row) - REGION_BYTES);
            let Some((left_bytes, right_bytes)) = bytes(left).zip(bytes(right)) else { continue };
            // The result must be far from its next split.
            let is_small = left_bytes.min(right_bytes) < limit / 8
                && left_bytes + right_bytes < limit / 4 * 3
                && right_bytes <= MERGE_BYTES_MAX;

            if is_small && !right.is_split_by_hand && merges < MERGES_MAX {
                merges += 1;
                self.taken.extend([left.region.id, right.region.id]);
                self.orders.push(Order::Merge(left.region.id, right.region.id));
            }
        }
    }
}

fn has_vote(row: &Row, store: StoreId) -> bool {
    let peer = row.peers.iter().find(|peer| peer.store == store);
    peer.is_some_and(|peer| row.region.conf.voters.contains(&peer.id))
}

#[cfg(test)]
mod tests;
