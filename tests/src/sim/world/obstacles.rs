//! Describes the faults that are in effect, for the report of a failed test.

use std::collections::BTreeMap;

use raftstore::{RegionId, StoreId};

use super::SimWorld;
use crate::filter::name_stores;
use crate::sim::Subject;
use crate::time::span;

impl<S: Subject> SimWorld<S> {
    /// Returns what keeps the running stores from working: faults of the network, of machines and
    /// of disks, and then regions without a leader.
    pub(crate) fn obstacles(&self) -> Vec<String> {
        let mut found = self.net.obstacles();
        for host in self.hosts.iter().filter(|host| host.process.is_some()) {
            if host.paused_until > self.now {
                found.push(format!("store {} is paused", host.id));
            }
            if host.hangs_until > self.now {
                found.push(format!("the disk of store {} hangs", host.id));
            }
            if host.sync_delay > 0 {
                found.push(format!(
                    "each sync of store {} takes {} more",
                    host.id,
                    span(host.sync_delay)
                ));
            }
        }

        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let statuses = processes.flat_map(|process| process.store.statuses());
        let voters: BTreeMap<RegionId, Vec<StoreId>> =
            statuses.map(|status| (status.region.id, status.region.voters().collect())).collect();
        for (region, voters) in voters.iter().filter(|(id, _)| self.leader(**id).is_none()) {
            found.push(format!("region {region} on {} has no leader", name_stores(voters)));
        }
        found
    }
}
