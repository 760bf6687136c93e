//! The status of a store and its regions.

use std::fmt;
use std::sync::Arc;

use raft::{Index, LogId, NodeId, RoleKind, Term};

use crate::region::{Region, RegionId, StoreId};

/// A new role, or a new leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleChange {
    pub region: RegionId,
    pub peer: NodeId,
    pub term: Term,
    pub role: RoleKind,
    pub leader: Option<NodeId>,
    pub last: LogId,
    pub commit: Index,
}

impl fmt::Display for RoleChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RoleChange { region, peer, term, role, leader, last, commit } = self;
        write!(f, "region {region}, term {term}: peer {peer} is {role}")?;
        if let Some(leader) = leader.filter(|_| *role == RoleKind::Follower) {
            write!(f, " of {leader}")?;
        }
        write!(f, "; its log ends at {last}, committed up to {commit}")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionStatus {
    pub region: Arc<Region>,
    pub peer: NodeId,
    pub term: Term,
    pub role: RoleKind,
    pub leader: Option<StoreId>,
    pub last: Index,
    pub commit: Index,
    pub applied: Index,
    /// The log was truncated up to here.
    pub compacted: Index,
    /// Proposed, but not applied yet.
    pub pending_proposals: usize,
    /// Not confirmed yet.
    pub pending_reads: usize,
    /// Empty on other stores than the leader.
    pub members: Arc<[MemberStatus]>,
}

/// A member, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: NodeId,
    /// The log is known to match up to here.
    pub matched: Index,
    pub is_active: bool,
    /// The disk is too full for more data.
    pub is_full: bool,
}

/// Whether a store's disk can do its work. By default, it can.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskStatus {
    /// Commands or entries are refused for lack of space.
    pub is_full: bool,
    /// A write has been taking an election timeout or longer, and twice as long as usual.
    pub is_hung: bool,
    /// The bytes that a new file may take, or `None` if no limit is known.
    pub room: Option<u64>,
    /// How long a sync usually takes, or `None` if there have been too few.
    pub sync_micros: Option<u64>,
    /// The same without the time that any disk would need for the data, or else 0.
    pub bare_sync_micros: u64,
    /// The loop has lately stood still for this long several times.
    pub pause_micros: u64,
    /// The size of all entries since the start.
    pub written_bytes: u64,
    /// The size of the entries that the store holds in memory until it has applied them.
    pub backlog_bytes: u64,
}

/// Counters of a store, starting at 0 on each startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub proposals: u64,
    /// Rejected, and thus not executed.
    pub proposals_failed: u64,
    pub reads: u64,
    /// Timed out before they were confirmed.
    pub reads_expired: u64,
    /// Log entries committed and passed to the state machine.
    pub committed: u64,
    pub messages_in: u64,
    pub messages_out: u64,
    /// Invalid, or for an unknown region.
    pub messages_refused: u64,
    /// Rounds with any work.
    pub rounds: u64,
    pub batches: u64,
    /// In any region.
    pub elections_won: u64,
    pub leader_changes: u64,
    pub snapshots_begun: u64,
    pub snapshots_sent: u64,
    pub snapshots_failed: u64,
    /// Snapshots that have replaced the local log.
    pub snapshots_taken: u64,
    /// Received, but not needed.
    pub snapshots_refused: u64,
    /// Loaded by the state machine.
    pub snapshots_installed: u64,
    /// States hashed to compare them with those of other stores.
    pub states_hashed: u64,
}
