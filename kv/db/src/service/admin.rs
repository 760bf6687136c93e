//! What operators and tests can see and change about regions.
//!
//! A command answers with [`OpResult::Count`](crate::OpResult::Count) once this store's directory
//! shows its effect. If it can't be carried out, it fails with [`Error::Rejected`], which says why.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raftstore::{RegionId, StoreChange, StoreId};

use super::{KvService, RegionInfo, StoreHealth};
use crate::command::Op;
use crate::command::answer::Error;
use crate::directory::{Standing, Zone};
use crate::machine::callback::KvCallback;
use crate::service::repair::Appraisal;
use crate::service::router::admin::Goal;
use crate::service::router::transfer::transfer;
use crate::service::task;

impl KvService {
    /// Returns all regions in the order of their keys, according to this store's directory.
    #[must_use]
    pub fn regions(&self) -> Vec<RegionInfo> {
        let mut regions = self.placement.regions();
        if self.host().why_stopped().is_some() {
            regions.iter_mut().for_each(|region| region.leader = None);
        }
        regions
    }

    /// Returns all stores, ordered by id.
    #[must_use]
    pub fn stores(&self) -> Vec<StoreHealth> {
        self.placement.stores()
    }

    /// Returns whether this store reaches a leader of the first region, or of most regions. If not,
    /// its clients are better off with another store.
    #[must_use]
    pub fn is_in_touch(&self) -> bool {
        self.host().why_stopped().is_none() && self.placement.is_in_touch()
    }

    /// Makes `key` the first key of a region, which is never merged automatically.
    pub fn split(&self, key: Bytes, callback: KvCallback) {
        match self.placement.admit_first_split() {
            Ok(()) => self.pursue(Goal::Split(key), callback),
            Err(why) => callback.answer(Err(why)),
        }
    }

    /// Merges a region of at most 4 MiB into its left neighbor.
    pub fn merge(&self, region: RegionId, callback: KvCallback) {
        match self.placement.admit_merge(region) {
            Ok(()) => self.pursue(Goal::Merge { region, is_by_hand: true }, callback),
            Err(why) => callback.answer(Err(why)),
        }
    }

    /// Begins to move a region to exactly these stores. From then on, it only moves by itself if one
    /// of them dies or leaves.
    pub fn place(&self, region: RegionId, stores: Vec<StoreId>, callback: KvCallback) {
        match self.placement.check_move(region, &stores) {
            Ok(()) => self.pursue(Goal::Place(region, stores), callback),
            Err(why) => callback.answer(Err(why)),
        }
    }

    /// Sets the size above which a region splits. With 0, none splits or merges by itself.
    pub fn set_region_bytes(&self, bytes: u64, callback: KvCallback) {
        self.pursue(Goal::RegionBytes(bytes), callback);
    }

    /// Lets the cluster choose that size, so that it has just enough regions to use all stores.
    pub fn set_auto_region_bytes(&self, callback: KvCallback) {
        self.pursue(Goal::AutoRegionBytes, callback);
    }

    #[must_use]
    pub fn has_auto_region_bytes(&self) -> bool {
        self.context.shared.directory.read().header.is_auto
    }

    #[must_use]
    pub fn region_bytes(&self) -> u64 {
        self.context.shared.directory.read().header.region_bytes
    }

    /// Makes a voter the leader of a region, and keeps the planner from undoing that for
    /// [`ServiceOptions::dead_after`](super::ServiceOptions::dead_after). The answer means that the
    /// leader has accepted the request, and not that the voter has taken over.
    pub fn transfer(&self, region: RegionId, to: StoreId, callback: KvCallback) {
        if region == RegionId::FIRST {
            let change = StoreChange::Lead(to).encode().into();
            return self.submit(region, [(Op::ChangeStores { change }.into(), callback)]);
        }
        match self.check_live(region) {
            Ok(()) => {
                self.router.transfer(
                    region,
                    to,
                    self.context.pinning(region, self.timed(callback)),
                );
            }
            Err(why) => callback.answer(Err(why)),
        }
    }

    /// Like [`KvService::transfer`], but only succeeds, and keeps the planner away, once the store leads.
    pub fn transfer_and_confirm(&self, region: RegionId, to: StoreId, callback: KvCallback) {
        match self.check_live(region) {
            Ok(()) => task::answer(callback, transfer(Arc::clone(&self.context), region, to)),
            Err(why) => callback.answer(Err(why)),
        }
    }

    fn pursue(&self, goal: Goal, callback: KvCallback) {
        task::answer(self.timed(callback), Arc::clone(&self.router).pursue(goal));
    }

    fn check_live(&self, region: RegionId) -> Result<(), Error> {
        let standing = self.context.shared.directory.read().row(region).map(|row| row.standing);
        match region == RegionId::FIRST || standing == Some(Standing::Live) {
            true => Ok(()),
            false => Err(Error::Rejected(format!("no region {region}"))),
        }
    }

    /// Takes the next step of `ctl repair`, or without `accepts_loss`, only looks.
    pub fn repair(
        &self,
        stores: BTreeSet<StoreId>,
        accepts_loss: bool,
        callback: KvCallback<Appraisal>,
    ) {
        task::answer(callback, Arc::clone(&self.placement.repairs).step(stores, accepts_loss));
    }

    /// Sets the zone of this store, or with `None`, clears it. The cluster remembers it once all
    /// stores are new enough, and spreads the voters of each region over the zones.
    pub fn set_zone(&self, zone: Option<Zone>) {
        self.placement.set_zone(zone);
    }

    /// Returns what [`KvService::set_zone`] has set, even if the cluster has yet to hear of it.
    #[must_use]
    pub fn zone(&self) -> Option<Zone> {
        self.placement.zone()
    }

    /// Keeps the leaders in a zone, as long as its stores are well.
    pub fn set_leader_zone(&self, zone: Option<Zone>, callback: KvCallback) {
        self.pursue(Goal::LeaderZone(zone), callback);
    }

    #[must_use]
    pub fn leader_zone(&self) -> Option<Zone> {
        self.context.shared.directory.read().zones.leaders.clone()
    }
}
