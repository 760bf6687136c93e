//! Gives each region its number of replicas, on stores that stay.
//!
//! A store that still serves is only emptied if a *trial* finds room for all of its regions, so that
//! a removal that can't end doesn't fill the others. Each removal has a trial of its own.
//!
//! A store that is silent or has disk trouble loses those regions that fit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raftstore::StoreId;

use super::Planner;
use crate::directory::Row;
use crate::service::health::table::Trouble;
use crate::service::placement::stores::{NoRoom, Overview, Shortage, Store};

/// Returns what keeps each store from losing its regions, or else what it lacks itself for a
/// replica or a split that is due.
pub(crate) fn shortages(overview: &Overview<'_>) -> BTreeMap<StoreId, Shortage> {
    let (mut planner, rows) = (Planner::new(overview), overview.rows());
    planner.is_trial = true;
    let mut found = planner.repair_all(&rows);

    // No room would help these. That includes a merged region, which keeps its stores until it has retired.
    let Overview { health, now, .. } = overview;
    let regions = overview.directory.rows().map(|row| &row.region);
    for region in regions.filter(|region| !health.has_majority(region, *now)) {
        // After an interrupted repair, only the survivors are listed.
        let is_unfinished = region.voters().any(|id| overview.first.has_left(id));
        let is_held = |id: &StoreId| {
            is_unfinished
                || !health.responds(*id, *now)
                || planner.stores.is(*id, |it| it.is_leaving)
        };
        for store in region.peers.iter().map(|peer| peer.store).filter(is_held) {
            found.insert(store, Shortage::Majority { region: region.id });
        }
    }

    let limit = overview.directory.header.region_bytes;
    for row in rows.iter().filter(|row| (1..overview.bytes(row)).contains(&limit)) {
        if let Err(NoRoom::Memory { store, bytes }) = planner.stores.admit_split(overview, row) {
            found.entry(store).or_insert(Shortage::Memory { bytes, on: vec![store] });
        }
    }
    found
}

impl Planner<'_> {
    /// Repairs the regions as far as possible, the largest first. Returns the shortages, which are
    /// only complete in a trial.
    pub(super) fn repair_all(&mut self, rows: &[&Row]) -> BTreeMap<StoreId, Shortage> {
        let mut rows: Vec<&Row> =
            rows.iter().copied().filter(|row| self.needs_repair(row)).collect();
        rows.sort_by_key(|row| Reverse(self.overview.weight(row)));

        let serving = self.stores.0.iter().filter(|(_, it)| it.is_leaving && it.outage.is_zero());
        let serving: Vec<StoreId> = serving.map(|(id, _)| *id).collect();
        let mut held: BTreeSet<StoreId> = serving.iter().copied().collect();
        let mut shortages = BTreeMap::new();
        for store in serving {
            held.remove(&store);
            let mut trial = Planner { is_trial: true, ..self.clone() };
            let mut found = trial.repair_each(&rows, &held);
            if let Some(lack @ (Shortage::Memory { .. } | Shortage::Disk { .. })) =
                found.remove(&store)
            {
                held.insert(store);
                shortages.insert(store, lack);
            }
        }

        let mut all = self.repair_each(&rows, &held);
        all.append(&mut shortages);
        all
    }

    fn replicas(&self, row: &Row) -> usize {
        let staying = self.stores.0.values().filter(|store| !store.is_leaving).count();
        match row.is_placed_by_hand {
            true => row.wanted().count().min(staying),
            false => self.overview.first.replicas as usize,
        }
    }

    /// Returns whether a store should keep a region that is planned for it.
    fn may_keep(&self, row: &Row, id: StoreId) -> bool {
        let is_stuck = |store: &Store| {
            store.outage >= self.overview.health.timing.timeout
                || store.trouble == Some(Trouble::MemoryFull)
        };
        self.stores.is(id, |store| !store.is_lost() && (row.has_vote(id) || !is_stuck(store)))
    }

    fn needs_repair(&self, row: &Row) -> bool {
        let is_removal = || row.wanted().any(|id| self.stores.is(id, |store| store.is_leaving));
        let has_number = row.wanted().count() == self.replicas(row);
        let is_sound = has_number && row.wanted().all(|id| self.may_keep(row, id));
        // The size of a region is unknown until its leader has been heard.
        let is_known = || self.overview.news(row).is_some() || !self.overview.has_majority(row);
        !is_sound && is_known() && (!self.is_half_silent() || is_removal() || !has_number)
    }

    /// The stores in `held` keep their regions.
    fn repair_each(
        &mut self,
        rows: &[&Row],
        held: &BTreeSet<StoreId>,
    ) -> BTreeMap<StoreId, Shortage> {
        let mut shortages = BTreeMap::new();
        for row in rows {
            let stays =
                |id: &StoreId| self.may_keep(row, *id) || (held.contains(id) && row.has_vote(*id));
            let (good, bad): (Vec<StoreId>, Vec<StoreId>) = row.wanted().partition(stays);
            if !self.overview.has_majority(row) {
                for store in bad {
                    shortages.entry(store).or_insert(Shortage::Majority { region: row.region.id });
                }
                continue;
            }

            let mut stores = self.choose(row, good);
            let missing = self.replicas(row) - stores.len();
            if missing > 0 {
                self.blame(row, &stores, &bad, &mut shortages);
            }
            // Without a replacement, a lost store is better than none. But a move that can't end
            // is taken back, or it would hold up the removal of its target.
            let mut sources: Vec<StoreId> = row.region.voters().collect();
            sources.retain(|id| !stores.contains(id) && row.wanted().all(|it| it != *id));
            let is_futile = |id| {
                !row.has_vote(id) && self.stores.is(id, |it| it.is_leaving && !it.outage.is_zero())
            };
            let kept = bad
                .into_iter()
                .filter_map(|id| if is_futile(id) { sources.pop() } else { Some(id) });
            let members = kept.filter(|id| !self.overview.first.has_left(*id));
            stores.extend(members.take(missing));

            if stores.len() != row.wanted().count() || row.wanted().any(|id| !stores.contains(&id))
            {
                self.place(row, stores);
            }
        }
        shortages
    }

    /// Returns at most as many stores as the region should have, and as many of `good` as possible.
    fn choose(&self, row: &Row, mut good: Vec<StoreId>) -> Vec<StoreId> {
        let (replicas, weight) = (self.replicas(row), self.overview.weight(row));
        let leader = self.overview.health.leader(row.region.id, self.overview.now);

        let mut stores = Vec::new();
        while stores.len() < replicas {
            let rank = |id: &StoreId| {
                let is_unwell = self.stores.is(*id, |it| !it.outage.is_zero() || it.is_leaving);
                (
                    is_unwell,
                    self.crowding_with(&stores, *id),
                    Some(*id) != leader,
                    self.load(*id, 0),
                )
            };
            // A store that was about to lose the region needs no room to keep it.
            let may_take = |id, it: &Store| {
                it.can_hold(weight)
                    || it.is_last_resort(weight)
                    || (row.has_vote(id) && !it.is_lost())
            };

            let kept = good.iter().copied().min_by_key(rank);
            let Some(next) = kept.or_else(|| self.target(row, &stores, may_take)) else { break };
            good.retain(|id| *id != next);
            stores.push(next);
        }
        stores
    }

    /// Notes why a region finds no store next to `chosen`: for the `bad` ones that should lose it, or
    /// without any, for those that should take it.
    fn blame(
        &self,
        row: &Row,
        chosen: &[StoreId],
        bad: &[StoreId],
        shortages: &mut BTreeMap<StoreId, Shortage>,
    ) {
        let bytes = self.overview.weight(row);
        let others = |what: &dyn Fn(&Store) -> bool| -> Vec<StoreId> {
            let others =
                self.stores.0.iter().filter(|(id, it)| !chosen.contains(id) && !it.is_leaving);
            others.filter(|(_, store)| what(store)).map(|(id, _)| *id).collect()
        };
        let is_heard = |store: &Store| store.trouble != Some(Trouble::Silent);
        let no_memory = others(&|store| is_heard(store) && store.lacks_memory(bytes) > 0);
        let no_disk = others(&|store| is_heard(store) && store.lacks_disk(bytes));
        let (on, shortage) = match (no_memory, no_disk) {
            (on, _) if !on.is_empty() => (on.clone(), Shortage::Memory { bytes, on }),
            (_, on) if !on.is_empty() => (on.clone(), Shortage::Disk { bytes, on }),
            _ => (Vec::new(), Shortage::Health { on: others(&|_| true) }),
        };

        for &store in if bad.is_empty() { &on } else { bad } {
            let earlier = shortages.remove(&store);
            shortages.insert(store, earlier.map_or(shortage.clone(), |it| combined(it, &shortage)));
        }
    }
}

/// Adds up two shortages of room. Otherwise, room counts more than health.
fn combined(mut earlier: Shortage, next: &Shortage) -> Shortage {
    match (&mut earlier, next) {
        (Shortage::Memory { bytes, on }, Shortage::Memory { bytes: more, on: others })
        | (Shortage::Disk { bytes, on }, Shortage::Disk { bytes: more, on: others }) => {
            *bytes = bytes.saturating_add(*more);
            on.extend(others);
            on.sort_unstable();
            on.dedup();
        }
        (Shortage::Health { .. }, Shortage::Memory { .. } | Shortage::Disk { .. }) => {
            return next.clone();
        }
        _ => {}
    }
    earlier
}
