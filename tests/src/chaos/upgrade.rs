//! Starts some stores of a split cluster with an earlier version, and upgrades them one at a time.
//!
//! They run today's code, but the cluster has to keep to their version. `cluster::services` checks
//! that it does: no store sends a batch, or a step of the latest version, before the cluster has
//! that version. A quarter of the seeds with regions begin this way.

use std::collections::BTreeMap;

use raftstore::{StoreId, VERSION};

use super::faults::ChaosPlan;
use super::{ChaosRun, REGION_SEEDS, REPAIR_SEEDS};
use crate::cluster::{ClusterBackend as _, StopMode};

/// That of the first release with regions.
const OLDEST: u32 = 6;

/// The first one that serves during ordinary trouble.
const OLDEST_IN_TROUBLE: u32 = 7;

pub(super) struct Upgrade {
    /// The version at which the cluster begins.
    pub(super) from: u32,
    older: Vec<StoreId>,
    /// The chance of the next step, after each fault or change. Some upgrades never end.
    percent: u8,
    rng: fastrand::Rng,
}

impl Upgrade {
    /// A quarter of the seeds with regions have older stores.
    pub(super) fn draw(plan: &ChaosPlan) -> Upgrade {
        let mut rng = fastrand::Rng::with_seed(plan.seed.rotate_left(12));
        if !(REGION_SEEDS..REPAIR_SEEDS).contains(&plan.seed) || rng.u8(..4) > 0 {
            return Upgrade { from: VERSION, older: Vec::new(), percent: 0, rng };
        }

        let oldest = if plan.faults.trouble.is_some() { OLDEST_IN_TROUBLE } else { OLDEST };
        let count = rng.usize(1..=3);
        let older = rng.choose_multiple((1..=plan.options.stores).map(StoreId), count);
        Upgrade { from: rng.u32(oldest..VERSION), older, percent: rng.u8(..50), rng }
    }

    pub(super) fn versions(&self) -> BTreeMap<StoreId, u32> {
        self.older.iter().map(|store| (*store, self.from)).collect()
    }
}

impl ChaosRun {
    /// Sometimes upgrades the next store. With ordinary trouble, a restart would count as a fault
    /// and excuse errors, so the store keeps running.
    pub(super) fn upgrade_next(&mut self) -> Result<(), String> {
        let Upgrade { older, percent, rng, .. } = &mut self.upgrade;
        let Some(store) = older.pop_if(|_| rng.u8(..100) < *percent) else { return Ok(()) };
        *self.chaos.injected.entry("store upgraded").or_default() += 1;

        let must_restart = self.plan.faults.trouble.is_none();
        let sim = self.sim()?;
        sim.world_mut().set_version(store, VERSION);
        if must_restart && sim.is_running(store) {
            sim.stop(store, StopMode::Kill);
            sim.start(store);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_db::{Op, Request};
    use raftstore::RegionId;

    use super::*;
    use crate::cluster::{Cluster, SimCluster};
    use crate::sim::SimOptions;
    use crate::time::ms;

    /// Stores of version 8 know no detours, so the batcher has no way to the leader of `z`.
    #[test]
    fn a_batcher_hands_back_what_it_cannot_serve() {
        let [s1, s2, s3] = [1, 2, 3].map(StoreId);
        let sim =
            SimCluster::with_profiles(SimOptions::new(3, 1), BTreeMap::new(), &[(s3, 8)].into());
        let mut cluster = Cluster::over(Box::new(sim.unwrap()));
        cluster.ignore_history();
        let right = cluster.must_split("m").id;
        let left = cluster.get_region("a").id;
        for (region, leader) in [(RegionId::FIRST, s1), (left, s3), (right, s2)] {
            cluster.must_transfer_leader(region, leader);
        }
        cluster.run_for(ms(500));

        let world = cluster.sim_mut().unwrap().world_mut();
        world.cut(s1, s2);
        world.cut(s2, s1);
        cluster.run_for(ms(1000));
        cluster
            .route_within(s3, Request::new(vec![Op::add("a", 1), Op::add("z", 1)]), ms(500))
            .expect("s3 reaches both");
    }
}
