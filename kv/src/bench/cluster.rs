//! A cluster in this process. Its stores have their own threads and logs, but no
//! network between them.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use raft::RoleKind;
use raftstore::disk::{DirDisk, Disk, File, Lock, LockError, LogFile, LogView, Route, WriteRoute};
use raftstore::identity::ClusterId;
use raftstore::node::{NodeError, NodeHandle, Proposal};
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
use crate::store::{KvStartError, RunningStore, StoreOptions, take_over};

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
pub struct LocalCluster {
    stores: Vec<RunningStore>,
    network: Network,
}

impl fmt::Debug for LocalCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalCluster").field("stores", &self.stores).finish_non_exhaustive()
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
        let network = Network::new();
        let members: Vec<StoreId> = (1..=stores).map(StoreId).collect();
        let mut cluster = LocalCluster { stores: Vec::new(), network: network.clone() };
        for &store in &members {
            let data = dir.join(format!("store{store}"));
            let mut options = StoreOptions::new(store, ClusterId(1), members.clone(), data);
            if sync == Sync::Never {
                options.open_disk = open_unsynced;
            }
            configure(&mut options);
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            match RunningStore::start(options, network.transport(store), listener) {
                Ok(running) => cluster.stores.push(running),
                Err(error) => {
                    // The first error is the interesting one.
                    let _ = cluster.stop();
                    return Err(error.into());
                }
            }
        }
        match cluster.elect_first() {
            Ok(()) => Ok(cluster),
            Err(error) => {
                let _ = cluster.stop();
                Err(error)
            }
        }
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
    pub fn address(&self) -> SocketAddr {
        self.stores[0].address()
    }

    #[must_use]
    pub fn stores(&self) -> &[RunningStore] {
        &self.stores
    }

    /// Executes an operation through the first store, and waits for its result.
    pub fn execute(&self, op: Op) -> Result<Option<OpResult>, ClusterError> {
        let response = wait(|callback| self.stores[0].service().execute([(op.into(), callback)]))?;
        Ok(response.results.into_iter().next())
    }

    /// Adds a store with default options, as `raftkv server --join` does.
    pub fn join(&mut self, dir: &Path) -> Result<(), ClusterError> {
        let start = fastrand::u64(1..);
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
        let options = StoreOptions::new(store, ClusterId(1), record.founders(), path.clone());
        let copied = (options.open_disk)(&path).and_then(|disk| take_over(&disk, &record, &state));
        copied.map_err(|source| KvStartError::Directory { path, source })?;

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        self.stores.push(RunningStore::start(options, self.network.transport(store), listener)?);
        Ok(())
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
        let router = is_routed.then(|| &**cluster.stores[0].service());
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
