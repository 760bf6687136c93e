//! The settings of a store.

use raft::{Index, NodeId};

use super::group::{CompactionLimits, ReadLimits};
use crate::cluster::VERSION;
use crate::machine::Machine;
use crate::region::{RegionId, StoreId};

#[derive(Clone, Debug)]
pub struct StoreConfig {
    pub store: StoreId,
    /// Different on each start of the store (e.g. a random number), in order to
    /// recognize outdated messages.
    pub incarnation: u64,
    /// Election timeout in ticks, see [`raft::Config::election_ticks`]. This is also how long a
    /// leader's disk may hang before another store takes over.
    pub election_ticks: u32,
    pub heartbeat_ticks: u32,
    /// Maximum size of the entries in a message.
    pub append_bytes_max: u64,
    /// Maximum number of unacknowledged appends per follower.
    pub inflight_max: usize,
    /// The same in bytes. A store that has received more than this plus `apply_bytes_max` to apply,
    /// in all its regions, ignores further entries.
    pub inflight_bytes_max: u64,
    /// Maximum size of the committed entries waiting to be applied, per region.
    pub apply_bytes_max: u64,
    /// Maximum size of the uncommitted commands per region, after which new ones are
    /// rejected with [`Refusal::Busy`](crate::Refusal::Busy).
    pub uncommitted_bytes_max: u64,
    /// Must be the same on all stores.
    pub read_mode: raft::ReadMode,
    /// Ticks until an unconfirmed read is retried. This should be more than a network round trip.
    pub read_retry_ticks: u32,
    /// Ticks until a read fails with [`Refusal::Timeout`](crate::Refusal::Timeout). This should be
    /// longer than an election, or reads will fail when the leader changes.
    pub read_deadline_ticks: u32,
    /// Maximum number of concurrent read rounds, each of which confirms all reads that arrived
    /// together. With a limit of 1, reads have to wait for the previous round, and higher limits
    /// cause more heartbeats.
    pub read_rounds_max: usize,
    /// The leader truncates the log when this many entries can go. Lower values save disk space,
    /// but mean more work.
    pub compact_entries: u64,
    /// The same in bytes, where reaching one of the two is enough.
    pub compact_bytes: u64,
    /// How many log entries to retain for an unreachable store. A slow one gets four times as many.
    /// With a higher limit, a store can be down for longer without needing a snapshot, but the log
    /// takes up more space.
    pub log_gc_count_limit: u64,
    /// The same in bytes, where the lower limit counts. The state machine can reduce it
    /// further (see [`Machine::log_bytes_max`](crate::Machine::log_bytes_max)).
    pub log_gc_bytes_limit: u64,
    /// Ticks until a silent store loses its vote to another one. If it returns after that, it
    /// becomes a learner.
    pub dead_ticks: u64,
    /// Minimum number of ticks between state checks
    /// ([`Machine::IS_COMPARABLE`](crate::Machine::IS_COMPARABLE)).
    pub state_check_ticks: u64,
    /// The latest supported version ([`VERSION`] except in upgrade tests).
    pub version: u32,
    /// Maximum number of snapshots sent at the same time.
    pub snapshot_sends_max: usize,
    pub seed: u64,
}

impl StoreConfig {
    /// Returns the default settings for 20 ticks per second.
    #[must_use]
    pub fn new(store: StoreId) -> StoreConfig {
        StoreConfig {
            store,
            incarnation: 0,
            election_ticks: 10,
            heartbeat_ticks: 2,
            append_bytes_max: 1 << 20,
            inflight_max: 256,
            inflight_bytes_max: 64 << 20,
            apply_bytes_max: 16 << 20,
            uncommitted_bytes_max: 256 << 20,
            read_mode: raft::ReadMode::Safe,
            read_retry_ticks: 4,
            read_deadline_ticks: 40,
            read_rounds_max: 1,
            // A lone write takes a block of 4 KiB. That must stay far below a segment between two
            // compactions, or the log would need more files than it keeps.
            compact_entries: 1024,
            compact_bytes: 8 << 20,
            log_gc_count_limit: 128_000,
            log_gc_bytes_limit: 256 << 20,
            dead_ticks: 12_000,
            state_check_ticks: 1200,
            version: VERSION,
            snapshot_sends_max: 4,
            seed: store.0,
        }
    }

    /// Reduces the entries that a follower holds while it catches up to about a tenth of its memory.
    /// Returns their size.
    pub fn fit_memory(&mut self, memory_max: u64) -> u64 {
        let share = (memory_max / 32).max(self.append_bytes_max);
        self.apply_bytes_max = self.apply_bytes_max.min(share);
        self.inflight_bytes_max = self.inflight_bytes_max.min(share.saturating_mul(2));
        self.apply_bytes_max.saturating_add(self.inflight_bytes_max)
    }

    pub(crate) fn raft<M: Machine>(
        &self,
        peer: NodeId,
        region: RegionId,
        applied: Index,
    ) -> raft::Config {
        raft::Config {
            election_ticks: self.election_ticks,
            heartbeat_ticks: self.heartbeat_ticks,
            write_ticks_max: self.election_ticks,
            patient_elections: true,
            append_bytes_max: self.append_bytes_max,
            inflight_max: self.inflight_max,
            inflight_bytes_max: self.inflight_bytes_max.max(self.append_bytes_max),
            apply_bytes_max: self.apply_bytes_max,
            uncommitted_bytes_max: self.uncommitted_bytes_max,
            read_mode: self.read_mode,
            applied,
            // We'd never learn the outcome of forwarded proposals.
            disable_proposal_forwarding: true,
            // This halves the number of messages for single writes. Reads on followers aren't
            // delayed, since the heartbeats that confirm them include the commit index.
            lazy_commits: !M::ANSWERS_ON_FOLLOWERS,
            // Otherwise, a region can get stuck if its leader fails during a membership change.
            commit_hints: true,
            // Our contexts include the incarnation.
            read_tag: raft::ReadTag::Off,
            seed: self.seed ^ region.0.rotate_left(32) ^ self.incarnation.rotate_left(16),
            ..raft::Config::new(peer)
        }
    }

    pub(crate) fn compaction(&self) -> CompactionLimits {
        CompactionLimits {
            step: self.compact_entries,
            step_bytes: self.compact_bytes,
            count_max: self.log_gc_count_limit,
            bytes_max: self.log_gc_bytes_limit,
            away_ticks: 2 * self.election_ticks,
        }
    }

    pub(crate) fn read_limits(&self) -> ReadLimits {
        ReadLimits {
            retry_ticks: u64::from(self.read_retry_ticks),
            deadline_ticks: u64::from(self.read_deadline_ticks),
            rounds_max: self.read_rounds_max,
        }
    }
}
