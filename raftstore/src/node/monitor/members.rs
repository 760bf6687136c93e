//! Logs when a store joins a region, gains or loses its vote there, or is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::Index;

use crate::region::{Region, RegionId, StoreId};
use crate::store::RegionStatus;

#[derive(Default)]
pub(crate) struct MemberWatch {
    /// Each region as it was last seen, and the end of its log when it was first seen.
    regions: BTreeMap<RegionId, (Arc<Region>, Index)>,
}

impl MemberWatch {
    pub(crate) fn forget(&mut self, region: RegionId) {
        self.regions.remove(&region);
    }

    /// Returns a message for each store whose role has changed since the last call.
    pub(crate) fn look(&mut self, status: &RegionStatus) -> Vec<String> {
        let new = &status.region;
        let seen = self.regions.entry(new.id).or_insert_with(|| (Arc::clone(new), status.last));
        let old = std::mem::replace(&mut seen.0, Arc::clone(new));

        // Neither a replay nor the first snapshot of an empty replica changes anything now.
        if old.conf == new.conf || status.applied <= seen.1 || old.conf.voters.is_empty() {
            return Vec::new();
        }

        let voters: Vec<String> = new.voters().map(|store| store.to_string()).collect();
        let stores: BTreeSet<_> = old.peers.iter().chain(&new.peers).map(|it| it.store).collect();
        let describe = |store| {
            let change = match (vote(&old, store), vote(new, store)) {
                (before, after) if before == after => return None,
                (_, None) => "was removed",
                (None, Some(false)) => "has joined as a learner",
                (Some(_), Some(false)) => "is no longer a voter",
                (_, Some(true)) => "has become a voter",
            };
            Some(format!(
                "region {}: store {store} {change}. Voters: {}",
                new.id,
                voters.join(", ")
            ))
        };
        let raise = (!new.is_chosen && new.id == RegionId::FIRST && new.replicas > old.replicas).then(|| {
            format!("replicas is now {}, since that many stores are ready and no other number was chosen", new.replicas)
        });
        stores.into_iter().filter_map(describe).chain(raise).collect()
    }
}

/// Returns whether a store has a vote, or `None` if it isn't a member.
fn vote(region: &Region, store: StoreId) -> Option<bool> {
    region.has_member_on(store).then(|| region.voters().any(|voter| voter == store))
}

#[cfg(test)]
mod tests {
    use raft::{NodeId, RoleKind};

    use super::*;

    /// Returns the status of a store whose log ends at entry 10.
    fn status(applied: Index, voters: &[u64], learners: &[u64]) -> RegionStatus {
        let mut region = Region::first(&[1, 2, 3].map(StoreId));
        let ids = |stores: &[u64]| stores.iter().filter_map(|id| NodeId::new(*id)).collect();
        (region.conf.voters, region.conf.learners) = (ids(voters), ids(learners));
        RegionStatus {
            region: Arc::new(region),
            peer: NodeId::new(1).expect("not zero"),
            term: 1,
            role: RoleKind::Follower,
            leader: None,
            last: applied.max(10),
            commit: applied,
            applied,
            compacted: 0,
            pending_proposals: 0,
            pending_reads: 0,
            members: Arc::default(),
        }
    }

    #[test]
    fn changes_are_logged_unless_they_are_replayed() {
        let mut watch = MemberWatch::default();
        let mut look = |at, voters: &[u64], learners: &[u64]| {
            watch.look(&status(at, voters, learners)).join("; ").replace("region 1: store ", "")
        };

        assert_eq!(look(5, &[1], &[]), "");
        assert_eq!(look(10, &[1, 2], &[]), "");
        assert_eq!(look(11, &[1, 2], &[3]), "3 has joined as a learner. Voters: 1, 2");
        assert_eq!(look(12, &[1, 2], &[3]), "");
        assert_eq!(
            look(14, &[1, 3], &[2]),
            "2 is no longer a voter. Voters: 1, 3; 3 has become a voter. Voters: 1, 3"
        );
        assert_eq!(look(15, &[1, 3], &[]), "2 was removed. Voters: 1, 3");
    }
}
