//! Our stores on a choice of disks, with their limits, for criterion.

use std::path::Path;
use std::time::Duration;

use raftstore::StoreId;
use raftstore::disk::{WriteRoute, directory_opener};
use raftstore::store::StoreConfig;

use crate::measure::cpu::cpu_time;
use crate::measure::delay::Followers;
use crate::measure::rig::client::{Client, Load};
use crate::measure::rig::disks::{Disks, Site};
use crate::measure::rig::{Cluster, warm_up};
use crate::measure::turn;
use crate::report::cost::Cost;
use crate::workloads::store::floor::Limits;
#[cfg(feature = "store")]
use crate::workloads::store::key_value::KvStores;
use crate::workloads::store::replicated_log::Stores;

/// How much of a store a benchmark includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rung {
    /// The ready loop and the synced log. Commands are discarded.
    Log,
    /// The same, with a client that wakes the loop for each write.
    LogOneByOne,
    /// The log, the keys and their checkpoints. It has three stores, and no model of disks or of a network.
    #[cfg(feature = "store")]
    KeyValue,
}

impl Rung {
    /// Returns how many writes are enough for a compaction, or with a database, for a checkpoint.
    #[must_use]
    #[cfg_attr(not(feature = "store"), allow(unused_variables))]
    pub fn cycle(self, window: usize, payload_bytes: usize) -> f64 {
        match self {
            Rung::Log | Rung::LogOneByOne => StoreConfig::new(StoreId(1)).compact_entries as f64,
            #[cfg(feature = "store")]
            Rung::KeyValue => {
                // A batch takes at least a block of the log, which also grows during the checkpoint.
                let log_bytes = 1.5 * kv_db::CheckpointOptions::default().log_bytes_min as f64;
                log_bytes / payload_bytes.max(4096 / window) as f64
            }
        }
    }
}

/// Stores that reuse their logs, for criterion.
pub struct WarmStores {
    rung: Rung,
    cluster: Box<dyn Cluster>,
    limits: Limits,
    site: Site,
    payload: Vec<u8>,
    /// The CPU time and the writes since the last [`WarmStores::take_cost`].
    spent: (Duration, u64),
}

impl WarmStores {
    /// Starts the stores and warms them up. Panics if `routes_on` would fail.
    #[must_use]
    pub fn start(
        rung: Rung,
        dir: &Path,
        disks: &Disks,
        route: WriteRoute,
        followers: impl Into<Followers>,
        payload: Vec<u8>,
    ) -> WarmStores {
        let site = Site::create(dir, disks, followers).expect("each store has a directory");
        // `cargo compare` shows no limits, and starts many clusters.
        let limits =
            if turn::is_side() { Limits::of(&site.followers) } else { Limits::measure(&site) };

        let open = directory_opener(route);
        let cluster: Box<dyn Cluster> = match rung {
            Rung::Log | Rung::LogOneByOne => {
                let mut stores = Stores::start_on(&site, open);
                warm_up(&mut stores, Some(&site), payload.len());
                Box::new(stores)
            }
            #[cfg(feature = "store")]
            Rung::KeyValue => Box::new(KvStores::start(&site, open, payload.len())),
        };
        WarmStores { rung, cluster, limits, site, payload, spent: Default::default() }
    }

    /// Does `writes` writes with at most `window` in flight, and returns how long that took.
    pub fn commit(&mut self, window: usize, writes: u64) -> Duration {
        let before = cpu_time();
        let client = Client::counted(window, writes).in_passes(self.rung != Rung::LogOneByOne);
        let client = self.cluster.serve(client, &self.payload);
        self.spent.0 += cpu_time() - before;
        self.spent.1 += writes;
        self.site.audit(std::slice::from_ref(&client));
        client.elapsed()
    }

    /// Returns the cost of the writes since the last call, if there were any.
    pub fn take_cost(&mut self, window: usize) -> Option<Cost> {
        let (cpu, writes) = std::mem::take(&mut self.spent);
        let limits = &self.limits;
        (writes > 0).then(|| Cost {
            cpu_per_write: cpu.div_f64(writes as f64),
            floor: limits.floor,
            limit: limits.rate(Load::InFlight(window), self.payload.len()),
        })
    }

    /// Stops the stores, and deletes their logs.
    pub fn stop(self) {
        self.cluster.finish();
    }
}
