//! Begins trouble, lets it last until the cluster is at rest, and ends it.
//!
//! - A disk fills up or hangs.
//! - Stores die, freeze or are cut off: one, several, or a whole zone.
//! - Several stores are removed, dead or alive, with or without room for their regions.
//! - A store joins.
//! - The wall clocks of an idle region's voters step by an hour, and the voters restart in turn two
//!   seconds later.

use raftstore::disk::sim::Crash;
use raftstore::{StoreChange, StoreId};

use super::truth::Ailment;
use super::{GRACE, TroubleRun};
use crate::cluster::ClusterBackend as _;
use crate::cluster::members::Joining;
use crate::sim::world::faults::UNTIL_RELEASED;
use crate::time::ms;

/// Enough for the small files that a store rewrites, but not for its log.
const FULL_DISK_BYTES: u64 = 4 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Episode {
    FullDisk,
    HungDisk,
    /// Stores die, freeze or are cut off, so that some regions may lose their majority.
    Outage,
    ZoneLoss,
    /// Several stores are to leave, of which some may be down.
    Removal,
    Join,
    /// See [`super::expiry`].
    Clocks,
}

impl Episode {
    pub(super) fn draw(has_zones: bool, rng: &mut fastrand::Rng) -> Episode {
        use Episode::{Clocks, FullDisk, HungDisk, Join, Outage, Removal, ZoneLoss};
        let loss = if has_zones { ZoneLoss } else { Outage };
        [FullDisk, HungDisk, Outage, Outage, loss, Removal, Removal, Join, Clocks][rng.usize(..9)]
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Episode::FullDisk => "trouble: full disk",
            Episode::HungDisk => "trouble: hung disk",
            Episode::Outage => "trouble: outage",
            Episode::ZoneLoss => "trouble: zone lost",
            Episode::Removal => "trouble: removal",
            Episode::Join => "trouble: store joins",
            Episode::Clocks => "trouble: clocks step",
        }
    }
}

impl TroubleRun<'_> {
    pub(super) fn episode(&mut self, episode: Episode) -> Result<(), String> {
        let mut stores: Vec<StoreId> = self.truth.healthy_stores().collect();
        self.rng.shuffle(&mut stores);
        let Some(&first) = stores.first() else { return Ok(()) };
        let outage = [Ailment::Dead, Ailment::Frozen, Ailment::CutOff][self.rng.usize(..3)];
        self.stir()?;

        match episode {
            Episode::Clocks => return self.step_clocks(),
            Episode::FullDisk => self.afflict(&[first], Ailment::DiskFull)?,
            Episode::HungDisk => self.afflict(&[first], Ailment::DiskHung)?,
            Episode::Outage => {
                let count = self.rng.usize(1..=stores.len().div_ceil(2));
                self.afflict(&stores[..count], outage)?;
            }
            Episode::ZoneLoss => {
                stores.retain(|id| self.plan.stores[id].zone == self.plan.stores[&first].zone);
                self.afflict(&stores, outage)?;
            }
            Episode::Removal => self.remove_some(stores, outage)?,
            Episode::Join => self.join(),
        }
        self.run_for(GRACE)?;

        // This gives the planner work that it must not pass to a sick store.
        if matches!(episode, Episode::FullDisk | Episode::HungDisk) && self.rng.u8(..3) == 0 {
            self.join();
        }
        self.stir()?;
        self.rest()?;
        self.recover()
    }

    /// Sometimes begins a few changes, which are under way during what follows.
    pub(super) fn stir(&mut self) -> Result<(), String> {
        for _ in 0..self.rng.u8(..6).saturating_sub(2) {
            self.change_regions()?;
        }
        let pause = self.rng.u64(..ms(30));
        self.run.driver.run_for(&mut self.run.cluster, pause)?;
        self.step()
    }

    pub(super) fn afflict(&mut self, stores: &[StoreId], ailment: Ailment) -> Result<(), String> {
        let sim = self.run.sim()?;
        for &store in stores {
            let world = sim.world_mut();
            world.note_fault(format!("{store:?}: {ailment:?}"));
            match ailment {
                Ailment::Dead => world.crash(store, Crash::Power),
                Ailment::Frozen => world.pause(store, UNTIL_RELEASED),
                Ailment::CutOff => world.stores().into_iter().for_each(|other| {
                    world.cut(store, other);
                    world.cut(other, store);
                }),
                Ailment::DiskFull => world.limit_disk(store, Some(FULL_DISK_BYTES)),
                Ailment::DiskHung => world.hang_disk(store, UNTIL_RELEASED),
                // The episode says in which way.
                Ailment::Slow => {}
            }
            self.truth.injected.insert(store, ailment);
        }
        self.truth.look(sim);
        Ok(())
    }

    fn remove_some(&mut self, mut stores: Vec<StoreId>, outage: Ailment) -> Result<(), String> {
        // No store can leave unless the first region keeps its majority.
        if self.rng.bool() {
            stores.sort_by_key(|store| self.truth.first().voters().any(|voter| voter == *store));
        }
        let spare = stores.len().saturating_sub(self.plan.replicas as usize);
        let leaving = self.rng.usize(1..=2 * spare + 1).min(spare);
        let down = [0, 0, 1, leaving, leaving, leaving + 1][self.rng.usize(..6)];
        if down > 0 {
            self.afflict(&stores[..down], outage)?;
            self.run_for(GRACE)?;
        }
        stores[..leaving].iter().try_for_each(|id| self.change_stores(&StoreChange::Leave(*id)))
    }

    fn join(&mut self) {
        self.changes.last = self.truth.now;
        self.run.chaos.joining.get_or_insert(Joining::new(self.rng.u64(..), None));
    }

    /// Ends the trouble, and cancels the removals that weren't possible.
    pub(super) fn recover(&mut self) -> Result<(), String> {
        self.run.sim()?.world_mut().note("recover");
        self.run.sim()?.world_mut().heal();
        if !std::mem::take(&mut self.truth.cuts).is_empty() {
            self.truth.excuse_for(GRACE);
            self.truth.last_change = (self.truth.now, "the links are back".to_owned());
        }
        for store in std::mem::take(&mut self.truth.injected).into_keys() {
            if self.run.sim()?.stores().contains(&store) {
                self.run.sim()?.world_mut().release(store);
                self.run.sim()?.world_mut().slow_disk(store, 0);
                self.run.sim()?.world_mut().heal_disk(store);
                self.run.restart(store)?;
            }
        }
        self.truth.look(self.run.sim()?);
        self.run_for(GRACE)?;

        let leaving: Vec<StoreId> = self.truth.leaving_stores().collect();
        leaving.into_iter().try_for_each(|store| self.change_stores(&StoreChange::Keep(store)))
    }
}
