//! Runs a store on real threads, using [`Store`](crate::store::Store),
//! [`Applier`](crate::applier::Applier) and [`Wal`](crate::wal::Wal).
//!
//! ```text
//!  handles ───┐                     ┌─► transport ─► other stores
//!  transport ─┼─► inbox ─► [ loop ] ┼─► batches ───► log ────────┐ synced
//!             │               ▲     └─► tasks ─────► machine ────┤ applied
//!             │               └──────────────────────────────────┘
//! ```
//!
//! | thread | responsible for | waits for |
//! |---|---|---|
//! | loop | the store, its clock, the log, and small batches of tasks | messages and requests |
//! | stand-in | the store, while the loop's thread is busy | long writes |
//! | apply | large batches of tasks | requests from the loop |
//! | segments | preallocating log files | requests from the loop |
//! | read | reading the log for lagging followers | requests from the loop |
//!
//! If everything that a read must observe is already applied, it skips the state machine and goes
//! straight back to the caller ([`LocalRead::confirmed`](crate::LocalRead::confirmed)).
//!
//! Each thread drains its entire queue at once. During a sync, the next batch fills up, so batches
//! grow with the load.
//!
//! Each outgoing snapshot has a thread of its own, see `snapshots`.
//!
//! **Backpressure.** The loop only blocks when writing the log, and never on other threads. Under
//! too much load, client requests are rejected with [`Refusal::Busy`](crate::Refusal::Busy), and
//! Raft messages are dropped, with a notification to the sender if possible.
//!
//! **Few thread switches.** The loop writes the log and applies small batches itself. If that takes
//! long, the stand-in runs the loop in the meantime, see `ready_loop/stand_in.rs`.
//!
//! **A full disk** is not an error: when it's almost full, we only accept commands that
//! free up space.
//!
//! **Errors.** The store stops after a failed log write, an entry that can't be applied, or a
//! panic (see [`NodeHandle::wait`] for the error). From then on, it acknowledges no more
//! commands, and tells pending clients that the outcome is unknown. In particular, it never
//! retries a failed sync (W10). It also stops if a read finds its log damaged, after
//! [`Machine::save_now`].
//!
//! **Shutdown.** [`NodeHandle::shutdown`] transfers leadership, gives pending commands some time to
//! complete, and refuses forwarded requests until the other stores have turned to the next leader.
//! It then flushes the log and joins all threads.
//!
//! The loop itself is in [`ready_loop`]. Its decisions are in [`ready_loop::state`],
//! which the simulator runs without the threads.
//!
//! If a thread that the store depends on dies, for example from a panic in a callback, the store
//! ends. `NodeHandle::wait` then names the thread, and the store reports neither a leader nor
//! contact with others. A thread that makes one hash, one backup or one reply with metrics only
//! fails that job. The threads that watch certificates and accept requests for metrics belong to
//! the process, and no store ends with them.

mod apply;
mod election;
mod handle;
mod host;
mod lifecycle;
pub mod metrics;
mod monitor;
pub mod ready_loop;
mod snapshots;
mod workers;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft::ReadMode;

use crate::disk::{ALLOW_MEMORY_FS, allows_memory_fs};
use crate::identity::{Forgotten, Settings};
use crate::machine::{Halt, Machine};
use crate::snapshot::ReceiveError;
use crate::start::{Directory, DirectoryError, StartError, Started};
use crate::store::StoreConfig;
use crate::transport::PacketTransport;
use crate::wal::WalError;

pub use crate::forward::{Proposal, Service};
pub use crate::pass::Pass;
pub use election::elect_first;
pub use handle::NodeHandle;
pub use host::Ticker;
pub use lifecycle::save_if_damaged;
pub use monitor::stores::{Silence, StoreStatus};
pub use monitor::watch::{ClusterView, ClusterWatch};

/// The interval at which we save [`crate::identity`].
const SAVE_PERIOD: Duration = Duration::from_secs(5);
/// The interval at which we look for files that have lost their names.
const RESTORE_PERIOD: Duration = Duration::from_millis(250);

/// Returns the time of the ready loop, in microseconds. Unlike `Instant`, it goes on while the
/// machine is suspended, or an expired lease would still appear to be valid.
fn now() -> u64 {
    crate::platform::boot_time().as_micros() as u64
}

#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub store: StoreConfig,
    /// Elections, heartbeats and request timeouts are all measured in ticks.
    pub tick: Duration,
    /// Maximum number of pending commands and reads. Any more are rejected with
    /// [`Refusal::Busy`](crate::Refusal::Busy), although a burst may slightly exceed the limit.
    pub requests_max: usize,
    /// Maximum size of the commands queued for the ready loop.
    pub requests_bytes_max: usize,
    /// Maximum size of the Raft messages queued for the ready loop. Any more are dropped.
    pub messages_bytes_max: usize,
    /// Maximum size of the input per round. Raising this allows larger batches at the
    /// expense of latency.
    pub round_bytes_max: usize,
    /// Bandwidth for all snapshots together. A higher limit brings followers up to date sooner, but
    /// may slow down everything else.
    pub snapshot_bytes_per_second: u64,
    /// How long a shutdown waits for another store to take over.
    pub stop_timeout: Duration,
    /// Allows the first start of a store on a file system in memory. A store on the in-process
    /// [`Network`](crate::transport::local::Network) doesn't need this.
    pub allow_memory_fs: bool,
}

impl NodeConfig {
    /// Returns the default settings: 20 ticks per second, and election timeouts of 500 to 1000 ms.
    #[must_use]
    pub fn new(store: StoreConfig) -> NodeConfig {
        NodeConfig {
            store,
            tick: Duration::from_millis(50),
            requests_max: 64 << 10,
            requests_bytes_max: 256 << 20,
            messages_bytes_max: 256 << 20,
            round_bytes_max: 16 << 20,
            snapshot_bytes_per_second: 100 << 20,
            stop_timeout: Duration::from_millis(1000),
            allow_memory_fs: false,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeStartError {
    #[error(transparent)]
    Store(#[from] StartError),
    #[error("the identity file cannot be written: {0}")]
    Identity(io::Error),
    #[error("incomplete snapshots cannot be deleted: {0}")]
    Snapshots(io::Error),
    #[error("a thread cannot be started: {0}")]
    Thread(io::Error),
    #[error("the network connections cannot be started: {0}")]
    Transport(io::Error),
    #[error(
        "the data directory is on a file system in memory, such as tmpfs, so a restart of the machine would lose all \
         data. Use a directory on a disk, or set `NodeConfig::allow_memory_fs` or {ALLOW_MEMORY_FS}=1"
    )]
    InMemory,
}

impl From<DirectoryError> for NodeStartError {
    fn from(error: DirectoryError) -> NodeStartError {
        match error {
            DirectoryError::Store(error) => NodeStartError::Store(error),
            DirectoryError::Identity(error) => NodeStartError::Identity(error),
            DirectoryError::Snapshots(error) => NodeStartError::Snapshots(error),
        }
    }
}

/// The error that stopped a node. Acknowledged commands are safe, but others may be lost.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    #[error("the log failed: {0}")]
    Log(Arc<WalError>),
    #[error("the identity file could not be written: {0}")]
    Identity(Arc<io::Error>),
    #[error("the data directory has lost files, which could not be written again: {0}")]
    Files(Arc<io::Error>),
    /// The store has lost data or was removed from the cluster, and can't be used any longer.
    #[error(transparent)]
    Forgotten(#[from] Forgotten),
    #[error("a snapshot could not be received: {0}")]
    Snapshot(Arc<ReceiveError>),
    #[error(transparent)]
    Halted(#[from] Halt),
    #[error("its {0} thread panicked")]
    Panicked(&'static str),
    #[error("its {0} thread failed: {1}")]
    Thread(&'static str, Arc<io::Error>),
}

/// An error here ends the node.
type NodeResult = Result<(), NodeError>;

impl From<WalError> for NodeError {
    fn from(error: WalError) -> NodeError {
        NodeError::Log(Arc::new(error))
    }
}

impl<M: Machine> NodeHandle<M> {
    /// Starts a store in `directory`, with a random [`StoreConfig::seed`]. A new store starts with
    /// a single region. This fails if the log doesn't fit the state machine, or if there are too
    /// few resources for another thread. See also [`NodeConfig::allow_memory_fs`].
    pub fn open(
        mut config: NodeConfig,
        machine: M,
        directory: Directory,
        transport: Arc<dyn PacketTransport>,
    ) -> Result<NodeHandle<M>, NodeStartError> {
        // Callers that know the path check it earlier, with `disk::check_lasting`.
        let is_exempt = directory.claim().start() != 0 || transport.is_in_process();
        if !is_exempt
            && directory.claim().is_on_memory_fs()
            && !allows_memory_fs(config.allow_memory_fs)
        {
            return Err(NodeStartError::InMemory);
        }

        config.store.seed = directory.disk().random();
        let election = config.tick * config.store.election_ticks;
        directory.claim().set_settings(Settings {
            newest: config.store.version,
            election_ms: election.as_millis() as u64,
            has_leases: config.store.read_mode == ReadMode::Lease,
        });
        let disk = directory.disk();
        // A configuration may be used for several starts, so its number can't tell them apart.
        let store_config = StoreConfig { incarnation: 0, ..config.store.clone() };
        let Started { store, applier, wal, claim } = directory.start(store_config, machine)?;

        let node = handle::NodeInner::new(&config, claim, transport, disk, &store);
        // From now on, only the ready loop does this, or an older list could replace a newer one.
        node.stores_changed();
        lifecycle::spawn(config, &node, store, applier, wal).map_err(NodeStartError::Thread)?;
        let handle = NodeHandle(Arc::clone(&node));
        if let Err(error) =
            node.transport.start(Arc::clone(&node.claim), Arc::clone(&node) as Arc<_>)
        {
            // This should be fast, because we don't lead any regions yet.
            let _ = handle.shutdown();
            return Err(NodeStartError::Transport(error));
        }
        Ok(handle)
    }
}

#[cfg(test)]
mod tests;
