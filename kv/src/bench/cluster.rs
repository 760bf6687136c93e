//! A cluster in this process. Its stores have their own threads, logs and servers, but no
//! network between them.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use kv_db::node::cluster::{Cluster, ClusterError, LocalStore};
use kv_db::node::unsynced::open_unsynced;
use raftstore::identity::ClusterId;
use raftstore::node::{NodeError, NodeHandle, Proposal};
use raftstore::transport::PacketTransport;
use raftstore::{Epoch, RegionId, StoreId};

use crate::answer::Answer;
use crate::bench::BenchError;
use crate::bench::client::{BenchClient, JobResult, LoadJob};
use crate::bench::driver::{Answered, Port};
use crate::callback::KvCallback;
use crate::command::{Op, OpResult, Request};
use crate::machine::KvMachine;
use crate::service::KvService;
use crate::store::{RunningStore, StoreOptions};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Sync {
    /// Writes are on disk on a majority of the stores before they are acknowledged
    #[default]
    Always,
    /// Nothing is synced, so a power failure can lose acknowledged writes
    Never,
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
                options.db.open_disk = open_unsynced;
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

    fn start(
        options: StoreOptions,
        transport: Arc<dyn PacketTransport>,
    ) -> Result<Self, ClusterError> {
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
