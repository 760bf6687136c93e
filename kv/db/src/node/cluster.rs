//! A cluster in this process, for measurements. Its stores have their own threads and logs, but no
//! network between them.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftstore::identity::ClusterId;
use raftstore::node::{NodeError, NodeHandle, elect_first};
use raftstore::transport::PacketTransport;
use raftstore::transport::local::Network;
use raftstore::{RegionId, StoreChange, StoreId};

use super::{KvNode, KvStartError, NodeOptions, open_directory, take_over};
use crate::command::answer::{Answer, Error};
use crate::command::{Op, OpResult};
use crate::machine::KvMachine;
use crate::machine::callback::KvCallback;
use crate::service::KvService;

pub(super) const PATIENCE: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(20);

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

/// What a [`Cluster`] is made of: a node, or a node with a server.
pub trait LocalStore: Sized {
    type Options;

    /// Returns the default options of a store whose data is in `data`.
    fn options(store: StoreId, founders: Vec<StoreId>, data: PathBuf) -> Self::Options;

    fn start(
        options: Self::Options,
        transport: Arc<dyn PacketTransport>,
    ) -> Result<Self, ClusterError>;

    fn node(&self) -> &NodeHandle<KvMachine>;

    fn service(&self) -> &KvService;

    fn stop(&self) -> Result<(), NodeError>;
}

impl LocalStore for KvNode {
    type Options = NodeOptions;

    fn options(store: StoreId, founders: Vec<StoreId>, data: PathBuf) -> NodeOptions {
        NodeOptions::new(store, ClusterId(1), founders, data)
    }

    fn start(
        options: NodeOptions,
        transport: Arc<dyn PacketTransport>,
    ) -> Result<Self, ClusterError> {
        Ok(KvNode::start(options, transport)?)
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
        let nodes = Vec::from_iter(self.stores.iter().map(S::node));
        elect_first(&nodes, PATIENCE).then_some(()).ok_or(ClusterError::NoLeader)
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
