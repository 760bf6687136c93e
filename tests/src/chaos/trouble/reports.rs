//! Checks what each store reports about itself, the other stores and the regions, once nothing has
//! changed for a while. A store that can't know the truth must say that it doesn't.
//!
//! This covers leaders, pending members, trouble and memory.

use kv_db::service::{RegionInfo, StoreHealth, Trouble};
use raftstore::{RegionId, StoreId};

use super::count;
use super::truth::{Ailment, Truth};
use crate::chaos::Injected;
use crate::cluster::{ClusterBackend as _, SimCluster};

/// What the clients can write between a beat and the nearest look at the truth.
const MEMORY_ERROR_MAX: u64 = 4 << 10;

pub(super) fn judge(
    sim: &mut SimCluster,
    truth: &Truth,
    judged: &mut Injected,
) -> Result<(), String> {
    for store in truth.first().peers.iter().map(|peer| peer.store) {
        if matches!(truth.ailment(store), Some(Ailment::Dead | Ailment::Frozen)) {
            continue;
        }
        let mut report = None;
        sim.with_service(store, &mut |it| {
            report = Some((it.regions(), it.stores(), it.is_in_touch()));
        });
        let Some((regions, stores, is_in_touch)) = report else { continue };

        let view = View { sim, truth, store };
        view.judge_touch(is_in_touch)
            .and_then(|()| view.judge_list(&regions, &stores))
            .and_then(|()| regions.iter().try_for_each(|info| view.judge_region(info)))
            .and_then(|()| stores.iter().try_for_each(|health| view.judge_store(health)))
            .map_err(|what| format!("a report of {store:?} is wrong: {what}"))?;
        count(
            judged,
            if view.is_current() { "judged: current report" } else { "judged: old report" },
        );
    }
    Ok(())
}

/// The truth, as far as it can reach one store.
struct View<'a> {
    sim: &'a SimCluster,
    truth: &'a Truth,
    store: StoreId,
}

impl View<'_> {
    fn hears(&self, other: StoreId) -> bool {
        // A store with a sick disk may not know one that has joined since. Before the first split, it
        // answers the beats of that one.
        let first = self.sim.status(other, RegionId::FIRST);
        let is_known = first.is_some_and(|first| first.region.peer_on(self.store).is_some());
        let are_connected = self.truth.is_connected(self.store) && self.truth.is_connected(other);
        other == self.store || (are_connected && (is_known || self.truth.regions.len() == 1))
    }

    fn leader(&self, region: RegionId) -> Option<StoreId> {
        self.truth.leader(region).filter(|leader| self.hears(*leader))
    }

    /// Returns whether the store's copy of the first region must be up to date.
    fn is_current(&self) -> bool {
        self.truth.is_healthy(self.store) && self.truth.is_healthy_region(self.truth.first())
    }

    fn judge_touch(&self, is_in_touch: bool) -> Result<(), String> {
        let named = self.sim.status(self.store, RegionId::FIRST).and_then(|status| status.leader);
        let leader = self.leader(RegionId::FIRST);
        if named != leader && (named.is_some() || self.is_current()) {
            return Err(format!("it follows {named:?}, but the leader is {leader:?}"));
        }

        let led =
            self.truth.regions.iter().filter(|region| self.leader(region.id).is_some()).count();
        let is_wrong = if is_in_touch { led == 0 } else { self.is_current() };
        match is_wrong {
            true => Err(format!("in touch: {is_in_touch}, with {led} leaders in reach")),
            false => Ok(()),
        }
    }

    fn judge_list(&self, regions: &[RegionInfo], stores: &[StoreHealth]) -> Result<(), String> {
        if !self.is_current() {
            return Ok(());
        }
        for real in &self.truth.regions {
            // A region may have lost its majority before it could tell of its last change.
            let listed = regions.iter().find(|info| info.region.contains(&real.start_key));
            let is_true = listed.is_some_and(|info| {
                (info.region.id, info.region.epoch) == (real.id, real.epoch)
                    || (info.age.is_some() && !self.truth.is_healthy_region(real))
            });
            if !is_true {
                return Err(format!("it lists {listed:?} instead of {real:?}"));
            }
        }

        let members = self.truth.first().peers.iter().map(|peer| peer.store);
        match stores.iter().map(|health| health.id).eq(members) {
            true => Ok(()),
            false => Err(format!("it lists {stores:?}")),
        }
    }

    fn judge_region(&self, info: &RegionInfo) -> Result<(), String> {
        let Some(real) = self.truth.region(info.region.id) else {
            // It was merged into a region that has yet to say so.
            let heir = self.truth.regions.iter().find(|it| it.contains(&info.region.start_key));
            return match self.is_current()
                && heir.is_some_and(|it| self.truth.is_healthy_region(it))
            {
                true => Err(format!("there is no such region: {info:?}")),
                false => Ok(()),
            };
        };
        let leader = self.leader(info.region.id);
        let must_know = self.truth.is_healthy(self.store) && self.truth.is_healthy_region(real);
        if info.leader != leader && (info.leader.is_some() || must_know) {
            return Err(format!("the leader is {leader:?}: {info:?}"));
        }

        // The size of the first region is that of the local replica.
        let is_fresh = info.age.is_none() && info.keys.is_some();
        if info.region.id != RegionId::FIRST && is_fresh && leader.is_none() {
            return Err(format!("news without a leader aren't marked as old: {info:?}"));
        }

        if info.leader.is_none() {
            return Ok(());
        }
        let is_wrong = |store: &StoreId| match info.pending.contains(store) {
            true => {
                self.truth.is_healthy(*store)
                    && real.voters().any(|voter| voter == *store)
                    && !self.truth.awaits_snapshot(*store, real.id)
            }
            false => !self.truth.is_connected(*store) && info.region.has_member_on(*store),
        };
        match real.peers.iter().map(|peer| peer.store).find(is_wrong) {
            Some(store) => Err(format!("{store:?} is {:?}: {info:?}", self.truth.ailment(store))),
            None => Ok(()),
        }
    }

    fn judge_store(&self, health: &StoreHealth) -> Result<(), String> {
        let trouble = match self.truth.ailment(health.id) {
            _ if !self.hears(health.id) => Some(Trouble::Silent),
            Some(Ailment::DiskFull) => Some(Trouble::DiskFull),
            Some(Ailment::DiskHung) => Some(Trouble::DiskHung),
            _ => None,
        };
        let lags =
            || self.truth.regions.iter().any(|it| self.truth.awaits_snapshot(health.id, it.id));
        let trouble = trouble.or(health.trouble.filter(|it| *it == Trouble::Lagging && lags()));
        if health.trouble != trouble {
            return Err(format!("the trouble is {trouble:?}: {health:?}"));
        }

        let profile = self.sim.profile(health.id);
        let used = self.sim.memory_used(health.id).filter(|_| self.hears(health.id));
        let is_true = match (health.memory, used) {
            (Some((said, max)), Some(_)) => {
                self.truth.recent_memory(health.id).any(|it| said.abs_diff(it) <= MEMORY_ERROR_MAX)
                    && profile.memory_max.is_none_or(|it| it == max)
            }
            (said, used) => said.is_none() && used.is_none(),
        };
        if !is_true {
            return Err(format!("the memory in use is {used:?}: {health:?}"));
        }

        let may_lack_zone = health.zone.is_none() && !(self.is_current() && trouble.is_none());
        match health.zone == profile.zone || may_lack_zone {
            true => Ok(()),
            false => Err(format!("the zone is {:?}: {health:?}", profile.zone)),
        }
    }
}
