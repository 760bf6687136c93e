//! What operators and tests can ask about regions.
//!
//! A command answers with [`OpResult::Count`](crate::OpResult::Count) once this store's directory
//! shows its effect. If it can't be carried out, it fails with [`Error::Rejected`], which says why.

use bytes::Bytes;
use raftstore::{Region, RegionId, StoreChange, StoreId};

use super::KvService;
use crate::command::Op;
use crate::command::answer::Error;
use crate::directory::{Row, Standing};
use crate::machine::callback::KvCallback;
use crate::service::router::admin::Goal;

/// A region as one store knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionInfo {
    /// With the members that its leader has last reported.
    pub region: Region,
    /// The stores that should have it. They differ from its members during a move.
    pub wanted: Vec<StoreId>,
    /// Like the following fields, this is a hint that may be a second old.
    pub leader: Option<StoreId>,
    /// The memory that its keys and values take.
    pub bytes: Option<u64>,
    pub keys: Option<u64>,
    /// Members that don't respond to the leader, or have no data yet.
    pub pending: Vec<StoreId>,
}

impl KvService {
    /// Makes `key` the first key of a region, which is never merged automatically.
    pub fn split(&self, key: Bytes, callback: KvCallback) {
        self.router.pursue(Goal::Split(key), callback);
    }

    /// Merges a region of at most 4 MiB into its left neighbor.
    pub fn merge(&self, region: RegionId, callback: KvCallback) {
        self.router.pursue(Goal::Merge(region), callback);
    }

    /// Begins to move a region to exactly these stores. From then on, it only moves by itself if one
    /// of them dies or leaves.
    pub fn place(&self, region: RegionId, stores: Vec<StoreId>, callback: KvCallback) {
        self.router.pursue(Goal::Place(region, stores), callback);
    }

    /// Sets the size above which a region splits. With 0, none splits or merges by itself.
    pub fn set_region_bytes(&self, bytes: u64, callback: KvCallback) {
        self.router.pursue(Goal::RegionBytes(bytes), callback);
    }

    #[must_use]
    pub fn region_bytes(&self) -> u64 {
        self.context.shared.directory.read().header.region_bytes
    }

    /// Makes a voter the leader of a region, and keeps the planner from undoing that for
    /// [`ServiceOptions::dead_after`](super::ServiceOptions::dead_after).
    pub fn transfer(&self, region: RegionId, to: StoreId, callback: KvCallback) {
        if region == RegionId::FIRST {
            let change = StoreChange::Lead(to).encode().into();
            return self.submit(region, [(Op::ChangeStores { change }.into(), callback)]);
        }
        let row = self.context.shared.directory.read().row(region).cloned();
        if row.is_none_or(|row| row.standing != Standing::Live) {
            return callback.answer(Err(Error::Rejected(format!("no region {region}"))));
        }

        self.work.lock().transferred.insert(region, self.context.now() + self.dead_after);
        self.router.transfer(region, to, callback);
    }

    /// Returns all regions in the order of their keys, according to this store's directory.
    #[must_use]
    pub fn regions(&self) -> Vec<RegionInfo> {
        let context = &self.context;
        let mut first = context.host.status(RegionId::FIRST).map(|status| {
            let (bytes, keys) = self.size(RegionId::FIRST);
            RegionInfo {
                region: Region::clone(&status.region),
                wanted: status
                    .region
                    .peers
                    .iter()
                    .filter(|it| !it.is_leaving)
                    .map(|it| it.store)
                    .collect(),
                leader: status.leader,
                bytes: Some(bytes),
                keys: Some(keys),
                pending: Vec::new(),
            }
        });

        let directory = context.shared.directory.read();
        // The status is only updated on each tick, so it may not show the first split yet.
        if let Some((first, row)) = first.as_mut().zip(directory.row(RegionId::FIRST)) {
            first.region.end_key.clone_from(&row.region.end_key);
        }

        let census = context.census().lock();
        let info = |row: &Row| {
            let lead = census.regions.get(&row.region.id);
            RegionInfo {
                region: row.region.clone(),
                wanted: row.wanted().collect(),
                leader: lead.map(|(store, _)| *store),
                bytes: lead.map(|(_, lead)| lead.bytes),
                keys: lead.map(|(_, lead)| lead.keys),
                pending: lead.map(|(_, lead)| lead.pending.clone()).unwrap_or_default(),
            }
        };
        first.into_iter().chain(directory.live().skip(1).map(|row| info(row))).collect()
    }
}
