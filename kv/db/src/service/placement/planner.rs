//! Decides where regions live and who leads them. The leader of the first region runs this pure
//! function about twice per second. In order, it
//!
//! 1. [repairs](repair) regions: replaces peers on dead or leaving stores, and follows the number of
//!    replicas;
//! 2. moves a replica, or a vote of the first region, if fewer voters then share a zone;
//! 3. moves a region to another store, if that stays the emptier one relative to its memory, or if
//!    its own store is nearly full;
//! 4. moves a leader off a store that keeps failing, into the zone for leaders, or to a store that
//!    leads at least two regions fewer;
//! 5. merges neighbors if one of them has less than an eighth of the size at which regions split.
//!
//! Only a store that is well and has room gets any of this work, see [`super::stores`]. The planner
//! comes to rest, because steps 2 and 3 each lower a sum: that of the [`Crowding`], or else that of
//! the squared loads. A store that was full has no room to take anything back.
//!
//! While half of the stores are silent, not counting those being removed, the planner only carries
//! out removals and follows the number of replicas. Otherwise, the rest would have to take all data.

mod repair;
mod size;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raftstore::{RegionId, StoreId};

pub(crate) use self::repair::shortages;
use super::stores::{Overview, REGION_BYTES, Store, Stores};
use crate::directory::{Crowding, Row, Zones};
use crate::machine::MERGE_BYTES_MAX;
use crate::service::health::table::Trouble;

/// The most orders of each kind in one plan.
const TRANSFERS_MAX: usize = 64;
const MERGES_MAX: usize = 16;

/// Regions whose news may be outdated by an earlier order, each with the leader that it should get.
pub(crate) type Resting = BTreeMap<RegionId, Option<StoreId>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Replace this plan of a region.
    Place {
        region: RegionId,
        plan: u64,
        stores: Vec<StoreId>,
    },
    /// In the first region, which is on all stores.
    MoveVote {
        from: StoreId,
        to: StoreId,
    },
    Transfer {
        region: RegionId,
        to: StoreId,
    },
    /// Merge the second region into the first.
    Merge(RegionId, RegionId),
    /// Split regions above this size from now on.
    RegionBytes(u64),
}

#[derive(Clone)]
struct Planner<'a> {
    overview: &'a Overview<'a>,
    zones: &'a Zones,
    stores: Stores,
    /// Regions that rest, or have got an order.
    taken: BTreeSet<RegionId>,
    orders: Vec<Order>,
    /// Asks where the regions would end up, however many moves that takes.
    is_trial: bool,
}

pub(crate) fn plan(overview: &Overview<'_>, resting: &Resting) -> Vec<Order> {
    let (mut planner, rows) = (Planner::new(overview), overview.rows());
    planner.taken.extend(resting.keys());
    for (region, next) in resting {
        if let Some((from, to)) = overview.health.leader(*region, overview.now).zip(*next) {
            planner.count_transfer(*region, from, to);
        }
    }

    planner.repair_all(&rows);
    if planner.is_half_silent() {
        return planner.orders;
    }

    planner.spread_first();
    rows.iter().for_each(|row| _ = planner.spread(row));
    while planner.move_region(&rows).is_some() {}
    planner.move_leaders(&rows);
    planner.merge(&rows);
    planner.orders.extend(size::refit(overview).map(Order::RegionBytes));
    planner.orders
}

impl<'a> Planner<'a> {
    fn new(overview: &'a Overview<'a>) -> Planner<'a> {
        Planner {
            overview,
            zones: &overview.directory.zones,
            stores: Stores::of(overview),
            taken: BTreeSet::new(),
            orders: Vec::new(),
            is_trial: false,
        }
    }

    fn is_half_silent(&self) -> bool {
        let staying = || self.stores.0.values().filter(|store| !store.is_leaving);
        2 * staying().filter(|it| it.trouble == Some(Trouble::Silent)).count() >= staying().count()
    }

    /// Returns the share of its memory that a store would use with this many further bytes.
    fn load(&self, store: StoreId, more: u64) -> u128 {
        self.stores.0.get(&store).map_or(0, |it| it.share(it.bytes.saturating_add(more)))
    }

    fn crowding_with(&self, others: &[StoreId], store: StoreId) -> Crowding {
        match self.zones.stores.is_empty() {
            true => self.zones.crowding(&[]),
            false => self.zones.crowding(&[others, &[store]].concat()),
        }
    }

    /// Returns the best of the stores that `may_take` a region next to `others`: the emptiest of
    /// those in the best zones. If these are busy with other moves, the region waits for them.
    fn target(
        &self,
        row: &Row,
        others: &[StoreId],
        may_take: impl Fn(StoreId, &Store) -> bool,
    ) -> Option<StoreId> {
        let weight = self.overview.weight(row);
        let able =
            self.stores.0.iter().filter(|(id, it)| !others.contains(id) && may_take(**id, it));
        let ranked = able.map(|(&id, store)| {
            let is_new = !row.has_vote(id);
            let must_wait = is_new && !self.is_trial && !store.has_turn(weight);
            let is_slow = is_new && store.trouble == Some(Trouble::Slow);
            (
                (is_slow, self.crowding_with(others, id)),
                must_wait,
                is_new,
                self.load(id, weight),
                id,
            )
        });
        ranked.min().and_then(|(_, must_wait, .., id)| (!must_wait).then_some(id))
    }

    /// Returns the store to which the replica on `from` would move, and the crowding after that.
    fn target_instead(&self, row: &Row, from: StoreId) -> Option<(StoreId, Crowding)> {
        let others: Vec<StoreId> = row.wanted().filter(|id| *id != from).collect();
        let weight = self.overview.weight(row);
        let to = self.target(row, &others, |id, store| id != from && store.can_hold(weight))?;
        Some((to, self.crowding_with(&others, to)))
    }

    fn place(&mut self, row: &Row, stores: Vec<StoreId>) {
        let weight = self.overview.weight(row);
        for old in row.wanted().filter(|old| !stores.contains(old)) {
            self.stores.change(old, |store| {
                store.bytes = store.bytes.saturating_sub(weight);
                store.outgoing_bytes = store.outgoing_bytes.saturating_add(weight);
            });
        }
        for &new in stores.iter().filter(|new| row.wanted().all(|old| old != **new)) {
            self.stores.change(new, |store| {
                store.bytes = store.bytes.saturating_add(weight);
                if !row.has_vote(new) {
                    store.expect(weight);
                    store.reserve(weight);
                }
            });
        }

        self.taken.insert(row.region.id);
        self.orders.push(Order::Place { region: row.region.id, plan: row.plan, stores });
    }

    fn replace(&mut self, row: &Row, from: StoreId, to: StoreId) {
        self.place(row, row.wanted().map(|id| if id == from { to } else { id }).collect());
    }

    /// Returns the leader of a region that can take another order.
    fn leader_if_free(&self, row: &Row) -> Option<StoreId> {
        let id = row.region.id;
        let is_free = row.is_settled()
            && self.overview.has_majority(row)
            && !self.taken.contains(&id)
            && self.overview.directory.reservation_of(id).is_none();
        self.overview.health.leader(id, self.overview.now).filter(|_| is_free)
    }

    fn is_pending(&self, store: StoreId, region: RegionId) -> bool {
        self.overview.health.is_pending(store, region, self.overview.now)
    }

    /// Returns the leader of a region that can do without the replica on `from` for a while.
    fn leader_if_movable(&self, row: &Row, from: StoreId) -> Option<StoreId> {
        let is_needed = row.wanted().any(|id| id != from && self.is_pending(id, row.region.id));
        self.leader_if_free(row).filter(|_| !row.is_placed_by_hand && !is_needed)
    }

    /// Moves a vote of the first region to a better zone, or away from a store whose disk has failed.
    fn spread_first(&mut self) {
        let Overview { first, health, now, .. } = *self.overview;
        let voters: Vec<StoreId> = first.voters().collect();
        let leader = health.leader(first.id, now);

        let mut moves = Vec::new();
        for &from in voters.iter().filter(|from| Some(**from) != leader) {
            let others: Vec<StoreId> = voters.iter().copied().filter(|id| *id != from).collect();
            let is_dead = self.stores.is(from, |store| store.is_dead);
            for (&to, store) in self.stores.0.iter().filter(|(id, _)| !voters.contains(id)) {
                let crowding = self.crowding_with(&others, to);
                if store.can_lead
                    && !store.is_lost()
                    && (is_dead || crowding < self.zones.crowding(&voters))
                {
                    moves.push((!is_dead, crowding, from, to));
                }
            }
        }

        let best = moves.into_iter().min().filter(|_| first.conf.voters_outgoing.is_empty());
        self.orders.extend(best.map(|(.., from, to)| Order::MoveVote { from, to }));
    }

    /// Moves one replica of a region to a better zone.
    fn spread(&mut self, row: &Row) -> Option<()> {
        let before = self.zones.crowding(&row.wanted().collect::<Vec<_>>());
        let movable = |from: &StoreId| {
            before != Crowding::default() && self.leader_if_movable(row, *from).is_some()
        };
        let moves = row.wanted().filter(movable).filter_map(|from| {
            let (to, crowding) = self.target_instead(row, from)?;
            (crowding < before).then(|| (crowding, Reverse(self.load(from, 0)), from, to))
        });

        let (.., from, to) = moves.min()?;
        self.replace(row, from, to);
        Some(())
    }

    /// Returns whether `from` is nearly full, or would still be the fuller store after a move of this weight.
    fn is_worthwhile(&self, from: StoreId, to: StoreId, weight: u64) -> bool {
        let stays_fuller =
            |it: &Store| it.share(it.bytes.saturating_sub(weight)) > self.load(to, weight);
        self.stores.is(from, |store| store.needs_relief() || stays_fuller(store))
    }

    /// Moves one region from the fullest store that has a suitable one.
    fn move_region(&mut self, rows: &[&Row]) -> Option<()> {
        let with = |what: fn(&Store) -> bool| {
            self.stores.0.iter().filter(move |(_, store)| what(store)).map(|(id, _)| *id)
        };
        let receivers = with(|it| it.can_hold(REGION_BYTES) && it.has_turn(REGION_BYTES));
        let receivers: Vec<StoreId> = receivers.collect();
        let may_move =
            |from, weight| receivers.iter().any(|to| self.is_worthwhile(from, *to, weight));

        let sources = with(|it| it.trouble != Some(Trouble::Silent) && !it.is_lost());
        let mut sources: Vec<StoreId> = sources.filter(|id| may_move(*id, REGION_BYTES)).collect();
        sources.sort_by_key(|id| Reverse(self.load(*id, 0)));

        let (row, from, to) = sources.into_iter().find_map(|from| {
            let here = rows.iter().filter(|row| row.wanted().any(|id| id == from));
            let moves = here
                .filter(|row| may_move(from, self.overview.weight(row)))
                .filter_map(|row| self.move_of(row, from));
            moves.max_by_key(|(rank, ..)| *rank).map(|(_, row, to)| (row, from, to))
        })?;

        self.replace(row, from, to);
        Some(())
    }

    /// Returns how good it is to move a region off a store, and where to. A peer that lags is the
    /// best to move, then a follower, and then a large one.
    fn move_of<'r>(
        &self,
        row: &'r Row,
        from: StoreId,
    ) -> Option<((bool, bool, u64), &'r Row, StoreId)> {
        let leader = self.leader_if_movable(row, from)?;
        let (to, crowding) = self.target_instead(row, from)?;
        let weight = self.overview.weight(row);

        // A region that refuses writes is worse off than one in too few zones.
        let may_crowd = self.stores.is(from, Store::needs_relief);
        let is_better = self.is_worthwhile(from, to, weight)
            && (may_crowd || crowding <= self.zones.crowding(&row.wanted().collect::<Vec<_>>()));
        is_better.then_some((
            (self.is_pending(from, row.region.id), leader != from, weight),
            row,
            to,
        ))
    }

    fn move_leaders(&mut self, rows: &[&Row]) {
        let Overview { first, health, now, .. } = *self.overview;
        let reports = health.stores.iter().filter(|(id, _)| !health.is_silent(**id, now));
        let by_hand: BTreeSet<_> = reports.flat_map(|(_, (_, it))| &it.transferred).collect();

        let leader = health.leader(first.id, now).filter(|_| !self.taken.contains(&first.id));
        if let Some(from) = leader.filter(|_| !by_hand.contains(&first.id)) {
            self.move_leader(first.id, from, first.voters(), /* may_balance */ false);
        }

        let orders_max = self.orders.len() + TRANSFERS_MAX;
        for row in rows.iter().filter(|row| !by_hand.contains(&row.region.id)) {
            if let Some(from) = self.leader_if_free(row).filter(|_| self.orders.len() < orders_max)
            {
                self.move_leader(row.region.id, from, row.wanted(), !row.is_placed_by_hand);
            }
        }
    }

    fn move_leader(
        &mut self,
        region: RegionId,
        from: StoreId,
        voters: impl Iterator<Item = StoreId>,
        may_balance: bool,
    ) {
        let is_far = |id| !self.zones.is_for_leaders(id);
        let leaders = |id| self.stores.0.get(&id).map_or(0, |store| store.leaders);
        let is_fit = |id: &StoreId| {
            self.stores.is(*id, |it| it.can_lead && !it.is_lost())
                && self.overview.health.is_trusted(*id, self.overview.now)
                && !self.is_pending(*id, region)
        };
        let Some(to) = voters.filter(is_fit).min_by_key(|id| (is_far(*id), leaders(*id))) else {
            return;
        };

        // An election or a change of members ignores trust. The first region is exempt, since its
        // next leader may judge differently, and hand it back.
        let Overview { health, now, .. } = *self.overview;
        let is_safer = region != RegionId::FIRST && health.has_relapsed(from, now);
        let is_nearer = is_far(from) && !is_far(to);
        let is_fairer = is_far(from) == is_far(to) && leaders(to) + 2 <= leaders(from);
        if is_safer || is_nearer || (is_fairer && may_balance) {
            self.count_transfer(region, from, to);
            self.taken.insert(region);
            self.orders.push(Order::Transfer { region, to });
        }
    }

    fn count_transfer(&mut self, region: RegionId, from: StoreId, to: StoreId) {
        if region != RegionId::FIRST {
            self.stores.change(from, |store| store.leaders = store.leaders.saturating_sub(1));
            self.stores.change(to, |store| store.leaders += 1);
        }
    }

    fn merge(&mut self, rows: &[&Row]) {
        let limit = size::for_merges(self.overview.directory.header);
        let mut merges = 0;
        for (left, right) in rows.iter().zip(rows.iter().skip(1)) {
            let bytes = |row: &Row| self.leader_if_free(row).map(|_| self.overview.bytes(row));
            let Some((left_bytes, right_bytes)) = bytes(left).zip(bytes(right)) else { continue };
            // The result must be far from its next split.
            let is_small = left_bytes.min(right_bytes) < limit / 8
                && left_bytes.saturating_add(right_bytes) < limit / 4 * 3
                && right_bytes <= MERGE_BYTES_MAX;
            let can_take = |id| right.names(id) || self.stores.is(id, Store::is_well);

            let is_due = is_small && !right.is_split_by_hand && left.wanted().all(can_take);
            if is_due
                && merges < MERGES_MAX
                && self.stores.admit_merge(self.overview, left, right).is_ok()
            {
                merges += 1;
                self.taken.extend([left.region.id, right.region.id]);
                self.orders.push(Order::Merge(left.region.id, right.region.id));
            }
        }
    }
}

#[cfg(test)]
mod tests;
