//! Faults of what the services of the stores depend on: wall clocks and memory.

use raftstore::{RegionId, StoreId};

use crate::cluster::{ClusterBackend as _, SimCluster};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResourcePlan {
    /// The number of clients that take locks.
    pub(super) locks: usize,
    /// How many of the other faults come with one of these, in percent.
    clock_percent: u8,
    memory_percent: u8,
    /// Whether a majority of the clocks may be wrong. Keys may then expire early, but the cluster
    /// must still recover.
    may_outvote: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResourceFault {
    Clock,
    Memory,
}

impl ResourcePlan {
    pub(super) fn draw(seed: u64) -> ResourcePlan {
        let mut rng = fastrand::Rng::with_seed(seed.rotate_left(24) ^ 0x71_3e);
        let mut plan = ResourcePlan::default();
        if rng.bool() {
            plan.locks = rng.usize(1..4);
            plan.clock_percent = rng.u8(..50);
            plan.may_outvote = rng.u8(..4) == 0;
        }
        if rng.u8(..3) == 0 {
            plan.memory_percent = rng.u8(1..30);
        }
        plan
    }

    pub(super) fn draw_fault(&self, rng: &mut fastrand::Rng) -> Option<ResourceFault> {
        match rng.u8(..100).checked_sub(self.clock_percent) {
            None => Some(ResourceFault::Clock),
            Some(rest) => (rest < self.memory_percent).then_some(ResourceFault::Memory),
        }
    }

    /// Injects a fault or ends one, and returns its name if there was anything to do.
    pub(super) fn inject(
        &self,
        fault: ResourceFault,
        sim: &mut SimCluster,
        rng: &mut fastrand::Rng,
    ) -> Option<&'static str> {
        match fault {
            ResourceFault::Clock => self.set_clock(sim, rng),
            ResourceFault::Memory => limit_memory(sim, rng),
        }
    }

    fn set_clock(&self, sim: &mut SimCluster, rng: &mut fastrand::Rng) -> Option<&'static str> {
        let stores = sim.stores();
        let region = stores.iter().find_map(|id| sim.status(*id, RegionId::FIRST))?.region;

        let wrong = sim.world().wrong_clocks();
        let has_room = self.may_outvote || 2 * (wrong.len() + 1) < region.conf.voters.len();
        let store = rng.choice(if has_room { stores } else { wrong })?;

        // From just above the tolerance to years.
        let size = rng.i64(200_000..400_000) << rng.choice([0, 1, 2, 4, 10, 29])?;
        let error = rng.choice([0, size, size, -size])?;
        sim.world_mut().set_clock(store, error);
        Some("clock jumped")
    }
}

fn limit_memory(sim: &mut SimCluster, rng: &mut fastrand::Rng) -> Option<&'static str> {
    let store: StoreId = rng.choice(sim.stores())?;
    let used = sim.world().machine(store)?.reader().memory().live_bytes;
    let limit = rng.bool().then(|| rng.u64(used / 2..=used + 500));

    let bytes = limit.map_or("any number of".to_owned(), |bytes| bytes.to_string());
    sim.world_mut().note(format!("{store:?} has memory for {bytes} bytes"));
    if limit.is_some() {
        sim.world().mark_fault();
    }
    sim.limit_memory(store, limit);
    Some("memory limited")
}
