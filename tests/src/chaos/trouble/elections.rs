//! Checks that elections end while links are cut, since a region without a leader then owes the
//! [probes](super::probes) nothing.
//!
//! If the voters of some majority all reach each other, the one with the newest log can win.

use std::collections::BTreeMap;

use raftstore::{Region, RegionId, StoreId};

use super::truth::{Truth, has_majority};
use super::{GRACE, STEP, count};
use crate::chaos::Injected;
use crate::cluster::{ClusterBackend as _, SimCluster};
use crate::time::Time;

/// For the old leader to step down, and for several split votes.
const LIMIT: Time = 3 * GRACE;

#[derive(Debug, Default)]
pub(super) struct Elections {
    /// For how long each region has needlessly lacked a leader. This is a sum, so that leaders which
    /// don't last are no excuse either.
    spent: BTreeMap<RegionId, Time>,
}

impl Elections {
    pub(super) fn judge(
        &mut self,
        sim: &SimCluster,
        truth: &Truth,
        judged: &mut Injected,
    ) -> Result<(), String> {
        if truth.cuts.is_empty() {
            self.spent.clear();
            return Ok(());
        }

        let unled = truth.regions.iter().filter(|region| !truth.is_healthy_region(region));
        for region in unled.filter(|region| can_elect(sim, truth, region)) {
            let spent = self.spent.entry(region.id).or_default();
            if *spent == 0 {
                count(judged, "judged: election with cut links");
            }

            *spent += STEP;
            if *spent > LIMIT {
                return Err(format!(
                    "an election doesn't end: {region:?} without {:?}",
                    truth.cuts
                ));
            }
        }
        Ok(())
    }
}

fn can_elect(sim: &SimCluster, truth: &Truth, region: &Region) -> bool {
    // A replica that has missed a change of members may need votes from beyond the cut.
    let is_able = |store: &StoreId| {
        let status = sim.status(*store, region.id).filter(|it| it.applied > 0);
        truth.is_healthy(*store) && status.is_some_and(|it| it.region.conf == region.conf)
    };

    // Lists all groups whose members reach each other.
    let mut groups: Vec<Vec<StoreId>> = vec![Vec::new()];
    for store in region.peers.iter().map(|peer| peer.store).filter(is_able) {
        let open =
            groups.iter().filter(|group| group.iter().all(|it| truth.are_linked(*it, store)));
        let joined: Vec<_> = open.map(|group| [&group[..], &[store]].concat()).collect();
        groups.extend(joined);
    }
    groups.iter().any(|group| has_majority(region, |store| group.contains(&store)))
}
