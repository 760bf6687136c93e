//! How a state machine tells its store which replicas to have.

use raft::{LogId, NodeId};

use crate::region::{Region, RegionId, StoreId};

/// The position of a new region's data. Its log begins after this, so a replica without the data
/// needs a snapshot before it can accept any entry.
pub const SPLIT_START: LogId = LogId::new(1, 1);

/// A consequence of applied entries for the replicas on this store, see
/// [`Machine::replica_changes`](super::Machine::replica_changes).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaChange {
    /// The store should have this replica, in place of any earlier one of the region.
    Assign(Assignment),
    /// The store is no member of this region, and the region no longer needs it for anything.
    Revoke(RegionId),
    /// The machine has taken the data of `child`, as of [`SPLIT_START`], from `parent`.
    Split {
        parent: RegionId,
        child: Region,
    },
    /// After a crash, this region's log would have to recreate another region. Until a checkpoint
    /// makes that unnecessary, it's neither replaced by a snapshot nor removed.
    Pin(RegionId),
    Unpin(RegionId),
    /// These stores have replicas of other regions, and must stay in the first one for now.
    InUse(Vec<StoreId>),
}

/// A replica that a store should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub(crate) region: Region,
    pub(crate) peer: NodeId,
    pub(crate) parent: Option<RegionId>,
}

impl Assignment {
    /// Assigns `peer` of a region. Its id must never have been used in that region before. `parent`
    /// is the region whose split may provide the data.
    #[must_use]
    pub fn new(region: &Region, peer: NodeId, parent: Option<RegionId>) -> Assignment {
        // Without data, a replica has neither members nor an epoch, so it never campaigns.
        let region = Region { epoch: <_>::default(), conf: <_>::default(), ..region.clone() };
        Assignment { region, peer, parent }
    }
}
