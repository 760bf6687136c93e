//! Runs a store on threads, without a server for its clients.
//!
//! Everything below this module also runs in the simulator. It only has threads of its own for
//! writing checkpoints (see [`Background`](crate::Background)) and for freeing large trees. The
//! exception is the guard of the memory in `heap`, which only this module installs.
//!
//! The front page of [`kv_db`](crate) has an example.
//!
//! Nothing is modified before it's clear that the directory belongs to this store, its log is
//! intact, and the log matches the data.

pub mod cluster;
mod error;
pub(crate) mod files;
mod list;
pub mod spread;
pub mod unsynced;
pub(crate) mod workers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use raft::Index;
use raftstore::disk::{Disk, check_lasting};
use raftstore::identity::{Claim, ClusterId, IDENTITY_FILE};
use raftstore::node::{NodeConfig, NodeError, NodeHandle, Ticker};
use raftstore::start::Directory;
use raftstore::store::StoreConfig;
use raftstore::transport::PacketTransport;
use raftstore::wal::{LogReader, WalOptions};
use raftstore::{Machine, RecoveredRegion, RegionId, StoreId};

pub use raftstore::disk::directory_opener;

pub use self::error::KvStartError;
pub use self::files::{fill, open_directory, take_over};
use self::list::list_stores;
pub use self::workers::script_stacks_bytes;
use crate::command::Cf;
use crate::engine::MemReader;
use crate::heap::{Gauge, Heap};
use crate::machine::shared::Shared;
use crate::machine::{CheckpointOptions, KvMachine};
use crate::persist::lineage::has_other_founders;
use crate::redis::script::Interpreter;
use crate::service::{KvService, Reads, ServiceOptions};

pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// How long writes wait for a leader by default. This should be enough for three elections.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
    pub store: StoreId,
    pub cluster: ClusterId,
    /// The founding members of the cluster, in ascending order.
    pub members: Vec<StoreId>,
    /// Lets a single founder create its cluster in an empty directory. Only set this for its first start,
    /// since a directory is also empty while its disk is missing. A store on the in-process network doesn't need it.
    pub founds_alone: bool,
    pub data: PathBuf,
    /// Some of these settings get random values on startup.
    pub node: NodeConfig,
    pub wal: WalOptions,
    pub checkpoints: CheckpointOptions,
    /// Replaces the setting in `node`.
    pub reads: Reads,
    pub leader_timeout: Duration,
    /// Writes that add data are refused while `memory_used` returns more than this, apart from what
    /// only checkpoints, snapshots and backups hold.
    pub memory_max: u64,
    /// Asks the program's allocator. By default, this returns 0, so there is no limit.
    pub memory_used: fn() -> u64,
    /// If `memory_used` reuses its readings, this must make it take a new one.
    pub refresh_memory: fn(),
    /// Must keep the files in `data`. For any other disk, call [`KvNode::start_on`].
    pub open_disk: fn(&Path) -> io::Result<Arc<dyn Disk>>,
    /// Stores that share an allocator must share this too.
    pub heap: Option<Arc<Heap>>,
}

impl NodeOptions {
    #[must_use]
    pub fn new(
        store: StoreId,
        cluster: ClusterId,
        members: Vec<StoreId>,
        data: PathBuf,
    ) -> NodeOptions {
        NodeOptions {
            store,
            cluster,
            members,
            founds_alone: false,
            data,
            node: NodeConfig::new(StoreConfig::new(store)),
            wal: WalOptions::default(),
            checkpoints: CheckpointOptions::default(),
            reads: Reads::default(),
            leader_timeout: LEADER_TIMEOUT,
            memory_max: u64::MAX,
            memory_used: || 0,
            refresh_memory: || {},
            open_disk: open_directory,
            heap: None,
        }
    }
}

/// The state of the log on startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    pub records: u64,
    pub bytes: u64,
    /// The size of an incomplete write that was discarded.
    pub torn_bytes: u64,
    pub took: Duration,
}

/// What a store holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    pub keys: u64,
    /// The keys that have a deadline.
    pub expiring: u64,
    /// The regions of which this store has a replica.
    pub replicas: u64,
    /// The regions of the whole cluster.
    pub regions: u64,
}

/// A running store. Stop it with [`KvNode::stop`]: if it is only dropped, its threads keep running, and
/// its directory stays locked.
pub struct KvNode {
    node: NodeHandle<KvMachine>,
    service: Arc<KvService>,
    reader: MemReader,
    log: LogReader,
    shared: Arc<Shared>,
    recovery: Recovery,
    /// The commit index of each region at the start, until all are applied.
    replaying: Mutex<Vec<(RegionId, Index)>>,
    ticker: Mutex<Option<Ticker>>,
}

impl fmt::Debug for KvNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KvNode({})", self.node.store())
    }
}

impl KvNode {
    /// Starts a store. `transport` connects it to the other stores.
    pub fn start(
        options: NodeOptions,
        transport: Arc<dyn PacketTransport>,
    ) -> Result<KvNode, KvStartError> {
        KvNode::start_with(options, transport, |_| {})
    }

    /// Like [`KvNode::start`], but passes the state machine to `prepare` before any entry is applied.
    pub fn start_with(
        options: NodeOptions,
        transport: Arc<dyn PacketTransport>,
        prepare: impl FnOnce(&mut KvMachine),
    ) -> Result<KvNode, KvStartError> {
        let failed = |source| KvStartError::Directory { path: options.data.clone(), source };
        // This comes before `open_disk`, which creates the directory.
        if !transport.is_in_process()
            && matches!(options.data.join(IDENTITY_FILE).try_exists(), Ok(false))
        {
            check_lasting(&options.data, options.node.allow_memory_fs)
                .map_err(KvStartError::InMemory)?;
            check_founders(&options)?;
        }
        let disk = (options.open_disk)(&options.data).map_err(failed)?;
        KvNode::start_on(disk, options, transport, prepare)
    }

    /// Like [`KvNode::start_with`], on a disk that is already open.
    pub fn start_on(
        disk: Arc<dyn Disk>,
        mut options: NodeOptions,
        transport: Arc<dyn PacketTransport>,
        prepare: impl FnOnce(&mut KvMachine),
    ) -> Result<KvNode, KvStartError> {
        let is_empty = |names: Vec<String>| !names.iter().any(|name| name == IDENTITY_FILE);
        if !transport.is_in_process() && disk.list().is_ok_and(is_empty) {
            check_founders(&options)?;
        }
        let (directory, mut machine) = open(disk, &options)?;
        prepare(&mut machine);
        let heap = options.heap.clone().unwrap_or_default();
        let gauge = Gauge {
            max: options.memory_max,
            used: Box::new(options.memory_used),
            refresh: options.refresh_memory,
            heap: Arc::clone(&heap),
        };
        machine.limit_memory(gauge, options.node.store.fit_memory(options.memory_max));

        let (reader, log, shared) = (machine.reader(), directory.reader(), machine.shared());
        let recovery = recovery_of(&directory);
        let mut service = service_options(&options, &mut machine, directory.disk().random());
        service.heap = heap;
        let logs = directory.recovered().groups.iter();
        let replaying = Mutex::new(logs.map(|(id, log)| (*id, log.hard_state.commit)).collect());

        let NodeOptions { store, node: mut config, reads, .. } = options;
        config.store.read_mode = reads.mode();
        let node = NodeHandle::open(config, machine, directory, transport)
            .map_err(|source| KvStartError::Node { store, source })?;

        service.interpreter.spawn = workers::spawner(node.clone());
        let listed = (node.clone(), Arc::clone(&shared));
        service.list_stores = Box::new(move |status, health| {
            list_stores(&listed.0, &listed.1, status.region.id, health)
        });
        let (service, ticker) =
            node.serve(|host| KvService::new(host, service)).map_err(|source| {
                node.shutdown().unwrap_or_else(|e| log::error!("store {store}: {e}"));
                KvStartError::Server { store, source }
            })?;

        let ticker = Mutex::new(Some(ticker));
        Ok(KvNode { node, service, reader, log, shared, recovery, replaying, ticker })
    }

    /// Returns the ready loop of this store.
    #[must_use]
    pub fn node(&self) -> &NodeHandle<KvMachine> {
        &self.node
    }

    /// Returns the service of this store, which executes requests and manages regions.
    #[must_use]
    pub fn service(&self) -> &Arc<KvService> {
        &self.service
    }

    /// Returns the applied data, which may lag behind the leader's.
    #[must_use]
    pub fn reader(&self) -> &MemReader {
        &self.reader
    }

    #[must_use]
    pub fn log(&self) -> &LogReader {
        &self.log
    }

    #[must_use]
    pub fn recovery(&self) -> Recovery {
        self.recovery
    }

    /// Returns true until the store has applied what was committed when it started. That takes no leader.
    #[must_use]
    pub fn is_replaying(&self) -> bool {
        let mut replaying = self.replaying.lock();
        let lags = |(id, commit): &(RegionId, Index)| {
            self.node.status(*id).is_some_and(|status| status.applied < status.commit.min(*commit))
        };
        if !replaying.iter().any(lags) {
            replaying.clear();
        }
        !replaying.is_empty()
    }

    #[must_use]
    pub fn contents(&self) -> Contents {
        let regions = self.shared.directory.read().region_count() as u64;
        self.reader.read(|state| Contents {
            keys: state.content().pair_count(Cf::Default),
            expiring: state.content().pair_count(Cf::Expiry),
            replicas: state.content().region_count() as u64,
            regions,
        })
    }

    /// Returns the lines of `CTL STORES` as this store sees them, without asking the leader.
    #[must_use]
    pub fn list_stores(&self) -> String {
        list_stores(&self.node, &self.shared, RegionId::FIRST, &self.service.stores())
    }

    /// Hands over leadership and closes the log. If the store has failed (now or earlier), this
    /// returns the error.
    pub fn stop(&self) -> Result<(), NodeError> {
        let ticker = self.ticker.lock().take();
        let outcome = self.node.shutdown();
        drop(ticker);
        outcome
    }
}

/// Refuses to create a cluster that the caller may have meant to restart.
fn check_founders(options: &NodeOptions) -> Result<(), KvStartError> {
    let is_meant = options.members.len() > 1 || options.founds_alone;
    is_meant.then_some(()).ok_or_else(|| KvStartError::LoneFounder { path: options.data.clone() })
}

/// Opens the log and loads the latest checkpoint.
fn open(
    disk: Arc<dyn Disk>,
    options: &NodeOptions,
) -> Result<(Directory, KvMachine), KvStartError> {
    let NodeOptions { store, cluster, members, data: path, .. } = options;
    let claim = Claim::new(disk, *store, *cluster, members)
        .map_err(|source| KvStartError::Identity { path: path.clone(), source })?;

    let log_error = |source| KvStartError::Log { path: path.clone(), source };
    let directory = Directory::open(claim, options.wal).map_err(log_error)?;
    let machine = KvMachine::open(directory.disk(), options.checkpoints, directory.compacted())
        .map_err(|source| KvStartError::Checkpoint { path: path.clone(), source })?;

    // Recovering a store replaces its identity first, and then the members in its data.
    let is_founded = |state: &RecoveredRegion| {
        state.region.peers.iter().map(|peer| peer.store).eq(members.iter().copied())
    };
    let is_first_start = directory.claim().start() == 0 && !directory.recovered().groups.is_empty();
    if is_first_start && !machine.recovered().iter().any(is_founded) {
        return Err(KvStartError::HalfRecovered { path: path.clone() });
    }

    if let Some(first) = machine.recovered().iter().find(|it| it.region.id == RegionId::FIRST)
        && has_other_founders(members, directory.recovered(), &directory.reader(), first)
            .map_err(|e| log_error(e.into()))?
    {
        return Err(KvStartError::OtherFounders { path: path.clone() });
    }
    Ok((directory, machine))
}

fn recovery_of(directory: &Directory) -> Recovery {
    let recovered = directory.recovered();
    Recovery {
        records: recovered.records,
        bytes: recovered.bytes,
        torn_bytes: recovered.torn.as_ref().map_or(0, |torn| torn.bytes),
        took: directory.took(),
    }
}

fn service_options(options: &NodeOptions, machine: &mut KvMachine, seed: u64) -> ServiceOptions {
    let NodeConfig { tick, store, .. } = &options.node;
    let mut service = ServiceOptions::new(machine, seed);
    service.reads = options.reads;
    service.timeout = options.leader_timeout;
    service.dead_after = tick.saturating_mul(store.dead_ticks.try_into().unwrap_or(u32::MAX));
    service.memory_max = options.memory_max;
    service.memory_used = Box::new(options.memory_used);
    service.interpreter = Interpreter {
        cpu_time: Some(workers::cpu_time),
        refresh_memory: options.refresh_memory,
        ..Interpreter::lua()
    };
    service
}

#[cfg(test)]
mod tests;
