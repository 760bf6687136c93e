//! A cluster in this process. Its stores have their own threads and logs, but no
//! network between them.

use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use raft::RoleKind;
use raftstore::disk::{DirDisk, Disk, File, Lock, LockError, LogFile, LogView, Route, WriteRoute};
use raftstore::identity::ClusterId;
use raftstore::node::{NodeError, NodeHandle, Proposal};
use raftstore::transport::Transport;
use raftstore::transport::local::Network;
use raftstore::{Epoch, RegionId, StoreChange, StoreId};

use crate::answer::{Answer, Error};
use crate::bench::BenchError;
use crate::bench::client::{BenchClient, JobResult, LoadJob};
use crate::bench::driver::{Answered, Port};
use crate::callback::KvCallback;
use crate::command::{Op, OpResult, Request};
use crate::machine::KvMachine;
use crate::service::KvService;
use crate::store::{KvStartError, RunningStore, StoreOptions, open_directory, take_over};

pub(super) const PATIENCE: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Sync {
    /// Writes are on disk on a majority of the stores before they are acknowledged
    #[default]
    Always,
    /// Nothing is synced, so a power failure can lose acknowledged writes
    Never,
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    #[error(transparent)]
    Start(#[from] KvStartError),
    #[error("could not bind a port: {0}")]
    Port(#[from] io::Error),
    #[error("no leader was elected within {} s", PATIENCE.as_secs())]
    NoLeader,
    #[error("a store failed: {0}")]
    Failed(#[from] NodeError),
    #[error("a request to the cluster failed: {0}")]
    Request(#[from] Error),
    #[error("the regions don't stop moving, or some have no leader")]
    Restless,
    #[error("the cluster has not added the new store")]
    NotAdded,
}

/// A running cluster. The first store is the leader.
pub struct LocalCluster(Cluster<RunningStore>);

impl fmt::Debug for LocalCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalCluster").field("stores", &self.stores()).finish_non_exhaustive()
    }
}

impl LocalCluster {
    /// Starts the stores with their data in subdirectories of `dir`, and waits until the
    /// first one is the leader. `configure` can modify the options. If anything fails, all
    /// stores are stopped again.
    pub fn start(
        dir: &Path,
        stores: u64,
        sync: Sync,
        configure: impl Fn(&mut StoreOptions),
    ) -> Result<LocalCluster, ClusterError> {
        let cluster = Cluster::start(dir, stores, |options: &mut StoreOptions| {
            if sync == Sync::Never {
                options.open_disk = open_unsynced;
            }
            configure(options);
        });
        cluster.map(LocalCluster)
    }

    /// Returns the store that was made leader at the start.
    #[must_use]
    pub fn leader(&self) -> &NodeHandle<KvMachine> {
        self.0.leader()
    }

    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.stores()[0].address()
    }

    #[must_use]
    pub fn stores(&self) -> &[RunningStore] {
        self.0.stores()
    }

    /// Executes an operation through the first store, and waits for its result.
    pub fn execute(&self, op: Op) -> Result<Option<OpResult>, ClusterError> {
        self.0.execute(op)
    }

    /// Adds a store with default options, as `raftkv server --join` does.
    pub fn join(&mut self, dir: &Path) -> Result<(), ClusterError> {
        self.0.join(dir)
    }

    /// Splits the [keys](super::spread_key) into this many equal regions, and waits until all have
    /// leaders and nothing moves. With one region, the cluster stays as it is.
    pub fn split(&self, regions: u16) -> Result<(), ClusterError> {
        self.0.split(regions)
    }

    /// Waits until all regions have leaders and their planned members, and have kept them for
    /// `still`. Returns the time of the last change.
    pub fn settle(&self, still: Duration) -> Result<Instant, ClusterError> {
        self.0.settle(still)
    }

    /// Stops all stores, and returns the first error.
    pub fn stop(&self) -> Result<(), ClusterError> {
        self.0.stop()
    }
}

impl LocalStore for RunningStore {
    type Options = StoreOptions;

    fn options(store: StoreId, founders: Vec<StoreId>, data: PathBuf) -> StoreOptions {
        StoreOptions::new(store, ClusterId(1), founders, data)
    }

    fn start(options: StoreOptions, transport: Arc<dyn Transport>) -> Result<Self, ClusterError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        Ok(RunningStore::start(options, transport, listener)?)
    }

    fn node(&self) -> &NodeHandle<KvMachine> {
        self.node()
    }

    fn service(&self) -> &KvService {
        self.service()
    }

    fn stop(&self) -> Result<(), NodeError> {
        self.stop()
    }
}

/// What a [`Cluster`] is made of: a node, or a node with a server.
pub trait LocalStore: Sized {
    type Options;

    /// Returns the default options of a store whose data is in `data`.
    fn options(store: StoreId, founders: Vec<StoreId>, data: PathBuf) -> Self::Options;

    fn start(options: Self::Options, transport: Arc<dyn Transport>) -> Result<Self, ClusterError>;

    fn node(&self) -> &NodeHandle<KvMachine>;

    fn service(&self) -> &KvService;

    fn stop(&self) -> Result<(), NodeError>;
}

/// A running cluster. The first store is the leader.
pub struct Cluster<S> {
    stores: Vec<S>,
    network: Network,
}

impl<S: LocalStore> Cluster<S> {
    /// Starts the stores with their data in subdirectories of `dir`, and waits until the
    /// first one is the leader. `configure` can modify the options. If anything fails, all
    /// stores are stopped again.
    pub fn start(
        dir: &Path,
        stores: u64,
        configure: impl Fn(&mut S::Options),
    ) -> Result<Cluster<S>, ClusterError> {
        let members: Vec<StoreId> = (1..=stores).map(StoreId).collect();
        let mut cluster = Cluster { stores: Vec::new(), network: Network::new() };

        let started = members.iter().try_for_each(|&store| {
            let mut options = S::options(store, members.clone(), dir.join(format!("store{store}")));
            configure(&mut options);
            cluster.add(store, options)
        });
        match started.and_then(|()| cluster.elect_first()) {
            Ok(()) => Ok(cluster),
            Err(error) => {
                // The first error is the interesting one.
                let _ = cluster.stop();
                Err(error)
            }
        }
    }

    fn add(&mut self, store: StoreId, options: S::Options) -> Result<(), ClusterError> {
        self.stores.push(S::start(options, self.network.transport(store))?);
        Ok(())
    }

    /// Makes the first store the leader, for reproducible results.
    fn elect_first(&self) -> Result<(), ClusterError> {
        let deadline = Instant::now() + PATIENCE;
        while !leads(self.leader()) {
            if Instant::now() > deadline {
                return Err(ClusterError::NoLeader);
            }
            self.leader().campaign(RegionId::FIRST);
            for other in &self.stores[1..] {
                other.node().transfer_leader(RegionId::FIRST, Some(self.leader().store()));
            }
            std::thread::sleep(STEP);
        }
        Ok(())
    }

    /// Returns the store that was made leader at the start.
    #[must_use]
    pub fn leader(&self) -> &NodeHandle<KvMachine> {
        self.stores[0].node()
    }

    #[must_use]
    pub fn stores(&self) -> &[S] {
        &self.stores
    }

    /// Executes an operation through the first store, and waits for its result.
    pub fn execute(&self, op: Op) -> Result<Option<OpResult>, ClusterError> {
        let response = wait(|callback| self.stores[0].service().execute([(op.into(), callback)]))?;
        Ok(response.results.into_iter().next())
    }

    /// Adds a store with default options, as `raftkv server --join` does.
    pub fn join(&mut self, dir: &Path) -> Result<(), ClusterError> {
        let start = RandomState::new().hash_one(0).max(1);
        let join = StoreChange::Join { start, address: format!("local-{start}:1"), replaces: None };
        let store = match self.execute(Op::ChangeStores { change: join.encode().into() })? {
            Some(OpResult::Integer(id)) => StoreId(id.cast_unsigned()),
            _ => return Err(ClusterError::NotAdded),
        };

        let deadline = Instant::now() + PATIENCE;
        let (record, state) = loop {
            let state = wait(|it| self.stores[0].service().snapshot(RegionId::FIRST, it))?;
            match self.leader().invite(store, start) {
                Some(record) if state.region().has_member_on(store) => break (record, state),
                _ if Instant::now() > deadline => return Err(ClusterError::NotAdded),
                _ => std::thread::sleep(STEP),
            }
        };

        let path = dir.join(format!("store{store}"));
        if let Err(source) = open_directory(&path).and_then(|it| take_over(&it, &record, &state)) {
            return Err(KvStartError::Directory { path, source }.into());
        }
        self.add(store, S::options(store, record.founders(), path))
    }

    /// Stops all stores, and returns the first error.
    pub fn stop(&self) -> Result<(), ClusterError> {
        let mut outcome = Ok(());
        // Stop the leader last, so that we don't cause an election.
        for store in self.stores.iter().rev() {
            outcome = outcome.and(store.stop());
        }
        Ok(outcome?)
    }
}

/// Passes a callback to `ask`, and returns its answer.
fn wait<T: Send + 'static>(ask: impl FnOnce(KvCallback<T>)) -> Answer<T> {
    let (callback, answer) = KvCallback::pair();
    ask(callback);
    answer.recv().unwrap_or(Err(raftstore::Unknown::ShuttingDown.into()))
}

fn leads(node: &NodeHandle<KvMachine>) -> bool {
    node.status(RegionId::FIRST).is_some_and(|status| status.role == RoleKind::Leader)
}

/// Sends requests directly to the leader, without a connection.
pub(super) struct Direct<'a> {
    node: &'a NodeHandle<KvMachine>,
    epoch: Epoch,
    /// If set, requests go through this router instead, and reach any region.
    router: Option<&'a KvService>,
    answers: (Sender<Answered>, Receiver<Answered>),
}

impl Direct<'_> {
    pub(super) fn new(cluster: &LocalCluster, is_routed: bool) -> Direct<'_> {
        let node = cluster.leader();
        let router = is_routed.then(|| &**cluster.stores()[0].service());
        let status = node.status(RegionId::FIRST);
        let epoch = status.map(|status| status.region.epoch).unwrap_or_default();
        Direct { node, epoch, router, answers: unbounded() }
    }
}

impl Port for Direct<'_> {
    fn send(&mut self, who: usize, client: &BenchClient, job: LoadJob) -> Result<(), BenchError> {
        let put = Op::put(client.key(job.slot), client.value(job.number));
        let answers = self.answers.0.clone();
        let callback = KvCallback::new(move |answer: Answer| {
            let outcome = match answer {
                Ok(_) => JobResult::Done,
                Err(error) => JobResult::Failed(error.to_string()),
            };
            // The receiver is dropped after the measurement.
            let _ = answers.send(Answered { who, job, outcome });
        });
        if let Some(router) = self.router {
            router.execute([(put.into(), callback)]);
            return Ok(());
        }

        let body = Request::from(put).encode().map_err(|e| BenchError::Request(e.to_string()))?;
        let (region, epoch) = (RegionId::FIRST, self.epoch);
        self.node.propose(Proposal { region, epoch, body, callback });
        Ok(())
    }

    fn receive(&mut self, until: Instant, answers: &mut Vec<Answered>) -> Result<(), BenchError> {
        match self.answers.1.recv_deadline(until) {
            Ok(first) => answers.push(first),
            // This can't be disconnected, since we hold one of the senders ourselves.
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return Ok(()),
        }
        answers.extend(self.answers.1.try_iter());
        Ok(())
    }
}

/// A directory where syncing does nothing.
#[derive(Debug)]
struct UnsyncedDisk(DirDisk);

/// Opens a directory whose log is never synced. A power failure can lose acknowledged writes.
pub fn open_unsynced(path: &Path) -> io::Result<Arc<dyn Disk>> {
    // With this route, data is written to the page cache, so we only need to skip the sync.
    Ok(Arc::new(UnsyncedDisk(DirDisk::open(path, Route::Written)?)))
}

impl Disk for UnsyncedDisk {
    fn free_bytes(&self) -> u64 {
        self.0.free_bytes()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.0.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.0.open(name)
    }

    fn create_log(
        &self,
        name: &str,
        len: u64,
        is_wanted: &dyn Fn(u64) -> bool,
    ) -> io::Result<bool> {
        self.0.create_log(name, len, is_wanted)
    }

    fn append_log(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        Ok(Box::new(UnsyncedLog(self.0.append_log(name)?)))
    }

    fn view_log(&self, name: &str) -> io::Result<Arc<dyn LogView>> {
        self.0.view_log(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }

    fn write_route(&self) -> Option<WriteRoute> {
        self.0.write_route()
    }

    fn random(&self) -> u64 {
        self.0.random()
    }

    fn lock(&self, owner: &str) -> Result<Box<dyn Lock>, LockError> {
        self.0.lock(owner)
    }
}

#[derive(Debug)]
struct UnsyncedLog(Box<dyn LogFile>);

impl LogFile for UnsyncedLog {
    fn len(&self) -> u64 {
        self.0.len()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.append(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn view(&self) -> Arc<dyn LogView> {
        self.0.view()
    }
}
