//! Compares the directory with the replicas on this store.

use std::collections::{BTreeMap, BTreeSet};

use raft::NodeId;
use raftstore::machine::{Assignment, ReplicaChange};
use raftstore::{Region, RegionId, StoreId};

use crate::directory::Directory;

#[derive(Debug, Default)]
pub(super) struct Replicas {
    /// What the store has been told.
    assigned: BTreeMap<RegionId, NodeId>,
    in_use: Vec<StoreId>,
    /// Regions whose rows may differ from that.
    dirty: BTreeSet<RegionId>,
    /// The number of the first checkpoint that releases each region.
    pins: BTreeMap<RegionId, u64>,
    /// The number of the last checkpoint that was looked at.
    saved: u64,
    changes: Vec<ReplicaChange>,
}

impl Replicas {
    pub(super) fn has_changes(&self) -> bool {
        !self.dirty.is_empty() || !self.changes.is_empty()
    }

    pub(super) fn review(&mut self, regions: impl IntoIterator<Item = RegionId>) {
        self.dirty.extend(regions);
    }

    /// Reviews everything after the directory has been replaced.
    pub(super) fn review_all(&mut self, directory: &Directory) {
        self.dirty.extend(self.assigned.keys());
        self.review(directory.rows().map(|row| row.region.id));
    }

    pub(super) fn split(&mut self, parent: RegionId, child: Region) {
        self.dirty.insert(child.id);
        self.changes.push(ReplicaChange::Split { parent, child });
    }

    pub(super) fn pin(&mut self, region: RegionId, checkpoint: u64) {
        self.pins.insert(region, checkpoint);
        self.changes.push(ReplicaChange::Pin(region));
    }

    /// Returns the number of the first checkpoint that releases all regions, if any is pinned.
    pub(super) fn awaited_checkpoint(&self) -> Option<u64> {
        self.pins.values().copied().max()
    }

    /// Releases the regions that have waited for this checkpoint or an earlier one.
    pub(super) fn saved(&mut self, checkpoint: u64) {
        if std::mem::replace(&mut self.saved, checkpoint) != checkpoint {
            let released = self.pins.extract_if(.., |_, awaited| *awaited <= checkpoint);
            self.changes.extend(released.map(|(region, _)| ReplicaChange::Unpin(region)));
        }
    }

    pub(super) fn take_changes(
        &mut self,
        store: StoreId,
        directory: &Directory,
        has_data: impl Fn(RegionId) -> bool,
    ) -> Vec<ReplicaChange> {
        let dirty = std::mem::take(&mut self.dirty).into_iter();
        for id in dirty.filter(|id| *id != RegionId::FIRST && directory.knows(*id)) {
            let row = directory.row(id);
            let peer = row.and_then(|row| row.peers.iter().find(|peer| peer.store == store));
            let Some((row, peer)) = row.zip(peer) else {
                if self.assigned.remove(&id).is_some() || has_data(id) {
                    self.changes.push(ReplicaChange::Revoke(id));
                }
                continue;
            };

            if self.assigned.insert(id, peer.id) != Some(peer.id) {
                let region = Region { peers: row.peers.clone(), ..row.region.clone() };
                let assignment = Assignment::new(&region, peer.id, Some(row.parent));
                self.changes.push(ReplicaChange::Assign(assignment));
            }
        }

        if !directory.stores_in_use().eq(self.in_use.iter().copied()) {
            self.in_use = directory.stores_in_use().collect();
            self.changes.push(ReplicaChange::InUse(self.in_use.clone()));
        }
        std::mem::take(&mut self.changes)
    }
}
