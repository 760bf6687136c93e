//! A complete store: data on disk, Raft, the state machine and the server.
//!
//! ```text
//! clients ─► server ─►  service  ─► node ─► log, other stores
//!                          ▲          └──► state machine
//!          requests of other stores
//! ```
//!
//! ```
//! use std::net::TcpListener;
//! use kv::store::{RunningStore, KvStartError, StoreOptions};
//! use raftstore::StoreId;
//! use raftstore::identity::ClusterId;
//! use raftstore::transport::local::Network;
//!
//! let dir = tempfile::tempdir()?;
//! let options = |store| {
//!     let data = dir.path().to_owned();
//!     StoreOptions::new(StoreId(store), ClusterId(7), vec![StoreId(store)], data)
//! };
//! let (network, port) = (Network::new(), || TcpListener::bind("127.0.0.1:0"));
//! let store = RunningStore::start(options(1), network.transport(StoreId(1)), port()?)?;
//! println!("clients connect to {}", store.address());
//! store.stop()?;
//! drop(store);
//!
//! // The directory now belongs to store 1.
//! let other = RunningStore::start(options(2), network.transport(StoreId(2)), port()?);
//! assert!(matches!(other, Err(KvStartError::Identity { .. })));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! **Startup.** Nothing is modified before it's clear that the directory belongs to this store, its
//! log is intact, and the log matches the data. The caller must already have bound the port, so any
//! conflict shows up early.
//!
//! **Shutdown.** The server stops accepting commands and finishes those in progress. After that,
//! the store hands over its leadership and closes the log. There's a timeout for all of this.

mod backend;
mod workers;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use raftstore::disk::{DirDisk, Disk, WriteRoute};
use raftstore::identity::{Claim, ClusterId, IdentityError, StoreFile};
use raftstore::node::{NodeConfig, NodeError, NodeHandle, NodeStartError, Ticker};
use raftstore::snapshot::schedule::Pacer;
use raftstore::start::{self, Directory};
use raftstore::store::StoreConfig;
use raftstore::transport::Transport;
use raftstore::transport::tls::Tls;
use raftstore::wal::{WalError, WalOptions};
use raftstore::{Machine, RecoveredRegion, StoreId};

use self::backend::{StoreBackend, list_stores};
use crate::command::Cf;
use crate::engine::MemReader;
use crate::machine::{CheckpointOptions, KvMachine, OpenError};
use crate::memory;
use crate::metrics::{Figures, Recovery};
pub use crate::options::Reads;
use crate::persist::checkpoint;
use crate::persist::snapshot::RegionSnapshot;
use crate::redis::script::Interpreter;
use crate::server::{ClientLoad, RedisOptions, RedisServer, Stopper};
use crate::service::{KvService, ServiceOptions};

#[doc(hidden)]
pub use crate::compat::store::*;

pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// How long writes wait for a leader by default. This should be enough for three elections.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct StoreOptions {
    pub store: StoreId,
    pub cluster: ClusterId,
    /// The founding members of the cluster, in ascending order.
    pub members: Vec<StoreId>,
    pub data: PathBuf,
    /// Some of these settings get random values on startup.
    pub node: NodeConfig,
    pub wal: WalOptions,
    pub checkpoints: CheckpointOptions,
    pub server: RedisOptions,
    /// Replaces the setting in `node`.
    pub reads: Reads,
    pub leader_timeout: Duration,
    /// Opens the data directory (replaced by tests and benchmarks).
    pub open_disk: fn(&Path) -> io::Result<Arc<dyn Disk>>,
}

/// Opens the data directory, and creates it if necessary.
pub fn open_directory(path: &Path) -> io::Result<Arc<dyn Disk>> {
    directory_opener(WriteRoute::default())(path)
}

/// Returns a function like [`open_directory`] whose log takes the given route, for
/// [`StoreOptions::open_disk`].
#[must_use]
pub fn directory_opener(route: WriteRoute) -> fn(&Path) -> io::Result<Arc<dyn Disk>> {
    fn open(path: &Path, route: WriteRoute) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(DirDisk::open_with(path, route)?))
    }
    match route {
        WriteRoute::Direct => |path| open(path, WriteRoute::Direct),
        WriteRoute::Written => |path| open(path, WriteRoute::Written),
        _ => |path| open(path, WriteRoute::Mapped),
    }
}

impl StoreOptions {
    #[must_use]
    pub fn new(
        store: StoreId,
        cluster: ClusterId,
        members: Vec<StoreId>,
        data: PathBuf,
    ) -> StoreOptions {
        StoreOptions {
            store,
            cluster,
            members,
            data,
            node: NodeConfig::new(StoreConfig::new(store)),
            wal: WalOptions::default(),
            checkpoints: CheckpointOptions::default(),
            server: RedisOptions::default(),
            reads: Reads::default(),
            leader_timeout: LEADER_TIMEOUT,
            open_disk: open_directory,
        }
    }

    /// Sets the election timeout, and derives the others from it: heartbeats, leases, and the
    /// timeouts of reads and writes.
    pub fn set_election_timeout(&mut self, timeout: Duration) {
        self.node.tick = timeout / self.node.store.election_ticks;
        self.leader_timeout = LEADER_TIMEOUT.max(6 * timeout);
        let answer = self.leader_timeout + Duration::from_secs(2);
        self.server.answer_timeout = self.server.answer_timeout.max(answer);
    }
}

/// All threads other than the node's.
struct Threads {
    serve: JoinHandle<()>,
    ticker: Ticker,
}

/// A running store. Stop it with [`RunningStore::stop`].
pub struct RunningStore {
    backend: Arc<StoreBackend>,
    memory_max: u64,
    stopper: Stopper,
    address: SocketAddr,
    threads: Mutex<Option<Threads>>,
    /// The state of the log on startup.
    recovery: Recovery,
    clients: Arc<ClientLoad>,
    tls: Option<Arc<Tls>>,
}

impl fmt::Debug for RunningStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RunningStore({} at {})", self.store(), self.address)
    }
}

impl RunningStore {
    /// Starts a store. `transport` connects it to the other stores, and `listener` to clients.
    pub fn start(
        options: StoreOptions,
        transport: Arc<dyn Transport>,
        listener: TcpListener,
    ) -> Result<RunningStore, KvStartError> {
        let store = options.store;
        let server_options = options.server.clone();
        let memory_max = server_options.memory_max;
        let tls = server_options.tls.clone();
        let Opened { node, reader, mut service, recovery } = open(options, transport)?;
        let failed = |source| {
            if let Err(e) = node.shutdown() {
                log::error!("store {store}: {e}");
            }
            KvStartError::Server { store, source }
        };

        let shared = Arc::clone(&service.shared);
        let listed = (node.clone(), Arc::clone(&shared));
        service.list_stores =
            Arc::new(move |status| list_stores(&listed.0, &listed.1, status.region.id));
        let (service, ticker) = node.serve(|host| KvService::new(host, service)).map_err(failed)?;
        let backend = Arc::new(StoreBackend {
            node: node.clone(),
            service,
            reader,
            shared,
            advertised: Mutex::default(),
        });

        let server = RedisServer::new(listener, Arc::clone(&backend) as Arc<_>, server_options);
        let server = server.map_err(failed)?;
        let (address, stopper, clients) = (server.address(), server.stopper(), server.load());
        let serve = spawn(store, server).map_err(failed)?;

        let threads = Mutex::new(Some(Threads { serve, ticker }));
        Ok(RunningStore { backend, memory_max, stopper, address, threads, recovery, clients, tls })
    }

    #[must_use]
    pub fn store(&self) -> StoreId {
        self.node().store()
    }

    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    #[must_use]
    pub fn node(&self) -> &NodeHandle<KvMachine> {
        &self.backend.node
    }

    /// Returns the router of this store, which executes requests and manages regions.
    #[must_use]
    pub fn service(&self) -> &Arc<KvService> {
        &self.backend.service
    }

    /// Sets the address (`HOST:PORT`) that `SENTINEL` returns. By default, that is the address on
    /// which the client's connection was accepted.
    pub fn advertise(&self, address: &str) {
        *self.backend.advertised.lock() = Some(address.to_owned());
    }

    /// Returns all metrics, even if the store has failed.
    #[must_use]
    pub fn figures(&self) -> Figures {
        let StoreBackend { node, reader, .. } = &*self.backend;
        let state = reader.memory();
        let mut metrics = node.metrics();
        metrics.certificate_expiry = self.tls.as_ref().and_then(|tls| tls.expiry());
        Figures {
            store: node.store(),
            node: metrics,
            regions: node.statuses(),
            keys: reader.read(|state| state.content().pair_count(Cf::Default)),
            state_bytes: state.live_bytes,
            memory_used: memory::used(),
            memory_max: self.memory_max,
            clients: self.clients.connected.load(Ordering::Relaxed),
            client_bytes: self.clients.bytes.load(Ordering::Relaxed),
            links: node.links(),
            recovery: self.recovery,
        }
    }

    /// Completes the commands in progress, hands over leadership and closes the log. If the store
    /// has failed (now or earlier), this returns the error.
    pub fn stop(&self) -> Result<(), NodeError> {
        self.stopper.stop();
        let threads = self.threads.lock().take();
        let ticker = threads.map(|Threads { serve, ticker }| {
            join(serve);
            ticker
        });
        let outcome = self.node().shutdown();
        drop(ticker);
        outcome
    }
}

fn join(thread: JoinHandle<()>) {
    // Panics were already logged.
    let _ = thread.join();
}

fn spawn(store: StoreId, server: RedisServer) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(format!("s{store}-clients")).spawn(move || {
        if let Err(e) = server.run() {
            log::error!("store {store} can no longer serve clients: {e}");
        }
    })
}

struct Opened {
    node: NodeHandle<KvMachine>,
    reader: MemReader,
    service: ServiceOptions,
    recovery: Recovery,
}

/// Opens the data and starts the node.
fn open(options: StoreOptions, transport: Arc<dyn Transport>) -> Result<Opened, KvStartError> {
    let (open_disk, reads) = (options.open_disk, options.reads);
    let StoreOptions { store, cluster, members, data: path, mut node, .. } = options;
    let StoreOptions { wal, checkpoints, .. } = options;
    let disk = open_disk(&path)
        .map_err(|source| KvStartError::Directory { path: path.clone(), source })?;
    let claim = Claim::new(disk, store, cluster, &members)
        .map_err(|source| KvStartError::Identity { path: path.clone(), source })?;
    let directory = Directory::open(claim, wal)
        .map_err(|source| KvStartError::Log { path: path.clone(), source })?;
    let recovered = directory.recovered();
    let recovery = Recovery {
        records: recovered.records,
        bytes: recovered.bytes,
        torn_bytes: recovered.torn.as_ref().map_or(0, |torn| torn.bytes),
        took: directory.took(),
    };

    let mut machine = KvMachine::open(directory.disk(), checkpoints, directory.compacted())
        .map_err(|source| KvStartError::Checkpoint { path: path.clone(), source })?;
    // Recovering a store replaces its identity first, and then the members in its data.
    let is_founded = |state: &RecoveredRegion| {
        state.region.peers.iter().map(|peer| peer.store).eq(members.iter().copied())
    };
    let is_first_start = directory.claim().start() == 0 && !recovered.groups.is_empty();
    if is_first_start && !machine.recovered().iter().any(is_founded) {
        return Err(KvStartError::HalfRecovered { path });
    }

    let reader = machine.reader();
    let mut service = ServiceOptions::new(&mut machine, directory.disk().random());
    service.reads = reads;
    service.timeout = options.leader_timeout;
    service.dead_after =
        node.tick.saturating_mul(node.store.dead_ticks.try_into().unwrap_or(u32::MAX));
    service.memory_max = options.server.memory_max;
    service.memory_used = Box::new(memory::used);
    service.interpreter = Interpreter { spawn: workers::spawner(store), ..Interpreter::lua() };

    machine.limit_memory(service.memory_max, memory::used);
    limit_entries(&mut node.store, service.memory_max);

    node.store.read_mode = reads.mode();
    let node = NodeHandle::open(node, machine, directory, transport)
        .map_err(|source| KvStartError::Node { store, source })?;
    Ok(Opened { node, reader, service, recovery })
}

/// Reduces the entries that a follower holds while it catches up to about a tenth of the memory.
fn limit_entries(config: &mut StoreConfig, memory_max: u64) {
    let share = (memory_max / 32).max(config.append_bytes_max);
    config.apply_bytes_max = config.apply_bytes_max.min(share);
    config.inflight_bytes_max = config.inflight_bytes_max.min(share.saturating_mul(2));
}

/// Copies the data of a cluster to the directory of a new store. If the store isn't a member
/// according to that data, this returns false and writes nothing. After an error, the
/// directory is unusable.
pub fn take_over(
    disk: &Arc<dyn Disk>,
    record: &StoreFile,
    state: &RegionSnapshot,
) -> io::Result<bool> {
    let is_member = state.region().has_member_on(record.store);
    if is_member {
        fill(disk, record, state)?;
    }
    Ok(is_member)
}

/// Writes a checkpoint, an empty log and the `store` file. The store can't be started without that
/// file, so write it last.
pub(crate) fn fill(
    disk: &Arc<dyn Disk>,
    record: &StoreFile,
    state: &RegionSnapshot,
) -> io::Result<()> {
    let (region, last) = (state.region().id, state.applied());
    checkpoint::write(&**disk, 1, state.whole(), &Pacer::default()).map_err(io::Error::other)?;
    start::begin_after(disk, record, region, last)
}

/// Why a store hasn't started. Its data is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KvStartError {
    #[error("{}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Identity { path: PathBuf, source: IdentityError },
    #[error("{}: {source}", path.display())]
    Log { path: PathBuf, source: WalError },
    #[error("{}: {source}", path.display())]
    Checkpoint { path: PathBuf, source: OpenError },
    #[error("{}: the recovery was interrupted. Run `raftkv recover` again", .path.display())]
    HalfRecovered { path: PathBuf },
    #[error("store {store}: {source}")]
    Node { store: StoreId, source: NodeStartError },
    #[error("store {store}: {source}")]
    Server { store: StoreId, source: io::Error },
}

impl KvStartError {
    /// Returns true if data is missing or damaged, so restarting the store won't help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            KvStartError::Directory { .. }
            | KvStartError::HalfRecovered { .. }
            | KvStartError::Server { .. } => false,
            KvStartError::Identity { source, .. } => {
                use IdentityError::{Damaged, Diverged, Wiped};
                matches!(source, Damaged(_) | Diverged(_) | Wiped(_))
            }
            KvStartError::Log { source, .. } => {
                matches!(
                    source,
                    WalError::Corrupt { .. } | WalError::Gap { .. } | WalError::Lost { .. }
                )
            }
            KvStartError::Checkpoint { source, .. } => {
                matches!(source, OpenError::Damaged { .. } | OpenError::Gap { .. })
            }
            KvStartError::Node { source, .. } => match source {
                NodeStartError::Store(source) => !matches!(
                    source,
                    start::StartError::NotAMember(_) | start::StartError::TooOld { .. }
                ),
                _ => false,
            },
        }
    }
}
