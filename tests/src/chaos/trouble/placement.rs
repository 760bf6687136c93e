//! Judges where the planner puts regions and leaders.
//!
//! The checks know less than the planner, and only demand a move that fits with [`MARGIN`] to spare.
//!
//! - No store exceeds its memory limit. It uses the size of its data, and 16 KiB per replica. Only its
//!   backlog may take the extra third, and so may the last writes in the runs that fill stores on purpose.
//! - A removal ends within five seconds, if the regions that are on the store or planned for it
//!   have a healthy majority and clearly fit elsewhere. Merged regions count until they retire.
//! - The planner comes to rest, and gives a sick store neither regions nor leaders.
//! - Once all stores are healthy, voters are spread over the zones. Leaders are in their zone,
//!   at the latest when its stores have outlasted their relapses.
//! - Without zones, stores of one size are balanced.
//! - Boundaries that were set by hand stay.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_db::Cf;
use kv_db::engine::Read as _;
use kv_db::service::REGION_BYTES;
use raftstore::{Region, RegionId, StoreId};

use super::changes::Changes;
use super::plan::{Opening, TroublePlan};
use super::truth::Truth;
use super::{GRACE, count};
use crate::chaos::Injected;
use crate::cluster::{ClusterBackend as _, SimCluster};
use crate::time::{Time, ms};

/// How long a removal may take once it is possible.
const REMOVAL: Time = ms(5000);

/// For sessions, locks, and what was written since a store's last beat.
const MARGIN: u64 = 4 << 10;

/// The checks that run all the time.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// The leaving stores, and since when their removal has been possible.
    leaving: BTreeMap<StoreId, Option<Time>>,
    /// As of the last check.
    regions: Vec<Arc<Region>>,
}

impl Placement {
    pub(super) fn awaits_removal(&self) -> bool {
        self.leaving.values().any(Option::is_some)
    }

    pub(super) fn judge(
        &mut self,
        sim: &SimCluster,
        truth: &Truth,
        plan: &TroublePlan,
        judged: &mut Injected,
    ) -> Result<(), String> {
        let is_filled = matches!(plan.opening, Opening::Late | Opening::Small(_));
        for store in sim.stores() {
            if let Some((used, max)) = sim.memory_used(store).zip(sim.profile(store).memory_max) {
                count(judged, "judged: memory of a store");
                let data = used - sim.world().backlogs().bytes(store);
                if used > max + max / 3 || (data > max && !is_filled) {
                    return Err(format!(
                        "a store exceeds its memory: {store:?} uses {used} of {max}"
                    ));
                }
            }
        }
        self.judge_new_members(truth, judged)?;
        self.judge_removals(&Cluster { sim, truth }, judged)
    }

    fn judge_new_members(&mut self, truth: &Truth, judged: &mut Injected) -> Result<(), String> {
        let before = std::mem::replace(&mut self.regions, truth.regions.clone());
        let is_sick = |store: StoreId| {
            !truth.is_healthy(store)
                && truth.excused_until + GRACE < truth.now
                && truth.changed_at(store).is_some_and(|at| at + 2 * GRACE < truth.now)
        };
        if !truth.first().peers.iter().any(|peer| is_sick(peer.store)) {
            return Ok(());
        }

        for old in before.iter().filter(|old| old.id != RegionId::FIRST) {
            let Some(new) = truth.region(old.id) else { continue };
            let stores = new.peers.iter().map(|peer| peer.store);
            for store in stores.filter(|id| is_placed_on(new, *id) && !is_placed_on(old, *id)) {
                count(judged, "judged: new member beside a sick store");
                if is_sick(store) {
                    return Err(format!("a sick store gets a region: {store:?} joins {new:?}"));
                }
            }
        }
        Ok(())
    }

    fn judge_removals(
        &mut self,
        cluster: &Cluster<'_>,
        judged: &mut Injected,
    ) -> Result<(), String> {
        let Cluster { truth, .. } = cluster;
        let before = std::mem::take(&mut self.leaving);
        for _ in before.keys().filter(|store| truth.first().has_left(**store)) {
            count(judged, "judged: removal that has ended");
        }

        for store in truth.leaving_stores() {
            let since = before.get(&store).copied().flatten().unwrap_or(truth.now);
            let since = cluster.can_remove(store).then_some(since);
            if since.is_some_and(|since| since + REMOVAL < truth.now) {
                return Err(format!(
                    "a possible removal doesn't end: {store:?} in {:?}",
                    truth.regions
                ));
            }
            self.leaving.insert(store, since);
        }
        Ok(())
    }
}

/// Judges a cluster in which nothing moves any more.
pub(super) fn judge_rest(
    sim: &SimCluster,
    truth: &Truth,
    plan: &TroublePlan,
    changes: &Changes,
    judged: &mut Injected,
) -> Result<(), String> {
    count(judged, "judged: planner at rest");
    for key in changes.boundaries.lock().iter() {
        count(judged, "judged: boundary set by hand");
        if truth.regions.iter().all(|region| region.start_key != key[..]) {
            return Err(format!("a boundary set by hand is gone: {key:?}"));
        }
    }

    let cluster = Cluster { sim, truth };
    for region in truth.regions.iter().filter(|region| truth.is_healthy_region(region)) {
        let leader = truth.leader(region.id).filter(|store| truth.is_healthy(*store));
        let leader = leader.ok_or_else(|| format!("no healthy store leads {region:?}"))?;
        if !truth.is_whole() {
            continue;
        }

        if sim.profile(leader).zone.is_some() {
            count(judged, "judged: zones of a region");
            cluster.judge_zones(region)?;
        } else if !plan.moves_by_hand && region.id != RegionId::FIRST {
            cluster.judge_balance(region, judged)?;
        }

        let is_chosen = region.id == RegionId::FIRST && changes.is_first_pinned;
        if *changes.has_leader_zone.lock() && !is_chosen {
            count(judged, "judged: zone of a leader");
            if cluster.is_led_from_afar(region, plan) {
                return Err(format!("a leader is outside of its zone: {leader:?} of {region:?}"));
            }
        }
    }
    Ok(())
}

/// Returns for how long the planner may distrust the leader zone, if a leader has yet to move there.
pub(super) fn awaited_trust(
    sim: &SimCluster,
    truth: &Truth,
    plan: &TroublePlan,
    changes: &Changes,
) -> Time {
    let cluster = Cluster { sim, truth };
    let is_awaited = *changes.has_leader_zone.lock()
        && truth.is_whole()
        && truth.regions.iter().any(|region| cluster.is_led_from_afar(region, plan));

    let near = truth.healthy_stores().filter(|it| sim.profile(*it).zone == plan.leader_zone);
    near.filter(|_| is_awaited).map(|store| truth.distrust_max(store)).max().unwrap_or(0)
}

struct Cluster<'a> {
    sim: &'a SimCluster,
    truth: &'a Truth,
}

impl Cluster<'_> {
    fn can_remove(&self, store: StoreId) -> bool {
        // Only a region itself can tell whether it has carried out a move that was planned.
        let Some(viewer) = self.truth.leader(RegionId::FIRST) else { return false };
        let planned = self.sim.planned_for(store, viewer);
        let mut planned = planned.iter().filter_map(|id| self.truth.region(*id));
        if planned.any(|region| !self.truth.is_healthy_region(region)) {
            return false;
        }

        if self.is_in_stuck_merge(store) {
            return false;
        }

        let regions = || self.truth.regions.iter().filter(|region| region.peer_on(store).is_some());
        // Whichever store the planner chooses may have to take all of them.
        let has_room = |to: &StoreId| {
            let new = regions().filter(|region| region.peer_on(*to).is_none());
            self.has_room(*to, new.map(|region| self.weight(region)).sum())
        };

        regions().all(|region| {
            let leaving = self.truth.leaving_stores().filter(|id| has_vote(region, *id)).count();
            self.truth.is_healthy_region(region)
                && (!has_vote(region, store)
                    || self.targets(region).filter(has_room).count() >= leaving)
        })
    }

    /// Returns whether a store is in a region that was merged, and has no majority left to retire.
    fn is_in_stuck_merge(&self, store: StoreId) -> bool {
        let healthy = self.truth.healthy_stores();
        let processes = healthy.filter_map(|id| self.sim.world().host(id).process.as_ref());
        processes.flat_map(|process| process.store.statuses()).any(|status| {
            status.applied > 0
                && self.truth.region(status.region.id).is_none()
                && status.region.peer_on(store).is_some()
                && !self.truth.is_healthy_region(&status.region)
        })
    }

    /// Returns whether a region's leader is outside of the leader zone, and doesn't have to be.
    fn is_led_from_afar(&self, region: &Region, plan: &TroublePlan) -> bool {
        let is_near = |store: StoreId| self.sim.profile(store).zone == plan.leader_zone;
        // Fewer voters can be spread over the zones without being in that one.
        let targets = self.targets(region).filter(|_| region.voters().count() >= 3);
        self.truth.leader(region.id).is_some_and(|leader| !is_near(leader))
            && region.voters().chain(targets).any(is_near)
    }

    fn judge_zones(&self, region: &Region) -> Result<(), String> {
        let sharing = |store: StoreId| {
            let zone = self.sim.profile(store).zone;
            region.voters().filter(|voter| self.sim.profile(*voter).zone == zone).count()
        };
        let most = region.voters().map(sharing).max().unwrap_or(0);
        match self.targets(region).find(|to| sharing(*to) + 2 <= most) {
            Some(to) => Err(format!("voters share a zone, although {to:?} is free: {region:?}")),
            None => Ok(()),
        }
    }

    /// Stores of the same size must not differ by much more than a region that could move.
    fn judge_balance(&self, region: &Region, judged: &mut Injected) -> Result<(), String> {
        let used = |store| self.sim.memory_used(store).unwrap_or(0);
        for from in region.voters() {
            for to in
                self.targets(region).filter(|to| self.sim.profile(*to) == self.sim.profile(from))
            {
                count(judged, "judged: balance of a region");
                if used(to) + 2 * self.weight(region) + MARGIN < used(from) {
                    return Err(format!(
                        "stores are out of balance: {from:?} and {to:?}, with {region:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the stores that could become voters of a region.
    fn targets(&self, region: &Region) -> impl Iterator<Item = StoreId> {
        self.truth.healthy_stores().filter(move |store| {
            !has_vote(region, *store)
                && (region.peer_on(*store).is_some() || self.has_room(*store, self.weight(region)))
        })
    }

    fn has_room(&self, store: StoreId, bytes: u64) -> bool {
        let max = self.sim.profile(store).memory_max.unwrap_or(u64::MAX);
        self.sim
            .memory_used(store)
            .is_some_and(|used| bytes == 0 || used + bytes + MARGIN < max / 8 * 7)
    }

    /// Returns the memory that a replica takes.
    fn weight(&self, region: &Region) -> u64 {
        let mut bytes = REGION_BYTES;
        if let Some(machine) = region.voters().find_map(|store| self.sim.world().machine(store)) {
            let Region { start_key, end_key, .. } = region;
            machine.reader().snapshot().scan(
                Cf::Default,
                start_key,
                end_key,
                false,
                &mut |key, value| {
                    bytes += (key.len() + value.len() + 64) as u64;
                    true
                },
            );
        }
        bytes
    }
}

fn has_vote(region: &Region, store: StoreId) -> bool {
    region.voters().any(|voter| voter == store)
}

/// Returns whether a store has a replica, or is about to get one. If the directory has yet to hear
/// of a removal, its next plan lists that peer as leaving once more, which gives it nothing.
fn is_placed_on(region: &Region, store: StoreId) -> bool {
    region.has_member_on(store) || region.stays_on(store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_peer_counts_unless_it_is_leaving_and_no_member() {
        let stores = [1, 2, 3, 4].map(StoreId);
        let mut region = Region::first(&stores);
        region.conf.voters.truncate(2);
        region.peers[1].is_leaving = true;
        region.peers[3].is_leaving = true;
        assert_eq!(stores.map(|store| is_placed_on(&region, store)), [true, true, true, false]);
    }
}
