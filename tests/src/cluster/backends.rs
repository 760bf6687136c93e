//! What a [`Cluster`](super::Cluster) needs from its stores and their network.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use kv_db::engine::MemReader;
use kv_db::service::KvService;
use kv_db::{Cf, KvCallback, RegionSnapshot, Request};
use raft::Index;
use raftstore::disk::Disk;
use raftstore::disk::sim::Crash;
use raftstore::identity::StoreFile;
use raftstore::node::metrics::LogSizes;
use raftstore::store::{Counters, RegionStatus};
use raftstore::wal::LogReader;
use raftstore::{RegionId, StoreId};

use super::SimCluster;
use crate::filter::MessageFilter;
use crate::time::Time;

/// How a store ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Kills the process, but the page cache survives.
    Kill,
    /// Cuts the power, so unsynced data may be lost. That takes a simulated disk: on real files,
    /// this is the same as [`StopMode::Kill`].
    PowerLoss,
}

impl StopMode {
    pub(super) fn crash(self) -> Crash {
        match self {
            StopMode::Kill => Crash::Process,
            StopMode::PowerLoss => Crash::Power,
        }
    }
}

/// The stores and the network of a cluster.
///
/// This is the seam between a [`Cluster`](super::Cluster) and its two kinds of stores, simulated
/// and on threads. Implement it to wrap one of those, e.g. to observe requests or to falsify
/// answers. It is no way to test another system, because its methods use raftkv's own logs, disks
/// and statuses. For that, see [the other tools](crate#which-tool).
#[doc(alias = "NodeSimulator")]
pub trait ClusterBackend {
    fn stores(&self) -> Vec<StoreId>;

    /// In microseconds since the start.
    fn now(&self) -> Time;

    /// Waits for the next event, but no longer than `until`.
    fn advance(&mut self, until: Time);

    /// Gives a request to a store's own peer, which refuses a write unless it leads. The callback
    /// should always be called exactly once.
    fn submit(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback);

    /// Like [`ClusterBackend::submit`], but the store takes a write to the leader.
    fn route(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback);

    /// Calls the service of a store, e.g. to split a region. Returns false if it has none.
    fn with_service(&mut self, store: StoreId, call: &mut dyn FnMut(&KvService)) -> bool;

    fn is_running(&self, store: StoreId) -> bool;

    fn stop(&mut self, store: StoreId, how: StopMode);

    /// Stops all stores at the same moment.
    fn stop_all(&mut self, how: StopMode) {
        self.stores().into_iter().for_each(|store| self.stop(store, how));
    }

    /// Starts a store if it is down, and returns whether it's running.
    fn start(&mut self, store: StoreId) -> bool;

    /// Returns the initial record for a new store, see [`raftstore::identity::Claim::invite`].
    fn invite(&self, store: StoreId, new: StoreId, start: u64) -> Option<StoreFile>;

    fn region_state(&self, store: StoreId) -> Option<RegionSnapshot>;

    /// Starts a new store from a snapshot, and returns whether it's running.
    fn add_store(&mut self, record: &StoreFile, state: &RegionSnapshot) -> bool;

    /// Returns the status of a region, or `None` if the store is down.
    fn status(&self, store: StoreId, region: RegionId) -> Option<RegionStatus>;

    fn counters(&self, store: StoreId) -> Option<Counters>;

    fn log(&self, store: StoreId) -> Option<LogSight>;

    /// The store must be stopped.
    fn disk(&self, store: StoreId) -> Result<Arc<dyn Disk>, String>;

    /// Reads a value directly from a store, so it may be outdated.
    fn peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Option<Bytes>;

    /// Returns the data with which a store has ended, if the backend keeps it.
    fn last_data(&self, store: StoreId) -> Option<MemReader>;

    /// Returns the last applied index, and a hash of all data in the region.
    fn state(&self, store: StoreId, region: RegionId) -> Option<(Index, u64)>;

    /// Asks a region's leader once to hand over to `to`, without writing an entry or waiting.
    fn transfer(&mut self, region: RegionId, to: StoreId);

    /// Adds a filter for messages between stores.
    fn add_filter(&mut self, filter: Arc<dyn MessageFilter>);

    fn clear_filters(&mut self);

    /// Only for simulations.
    fn sim_mut(&mut self) -> Option<&mut SimCluster> {
        None
    }

    fn failure(&self) -> Option<String>;

    /// Describes the faults that are in effect, other than stores that are down.
    fn obstacles(&self) -> Vec<String> {
        Vec::new()
    }

    /// Describes the latest events, and how to reproduce them.
    fn describe(&self) -> String;
}

/// The log of a running store, at one point in time.
#[derive(Clone)]
pub struct LogSight {
    pub reader: LogReader,
    /// As of the last cleanup.
    pub sizes: LogSizes,
}

impl fmt::Debug for LogSight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sizes.fmt(f)
    }
}
