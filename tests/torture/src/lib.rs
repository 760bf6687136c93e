//! Tests any key-value store in any language. While clients access it, nodes are killed and cut off
//! from each other. Afterwards, the results are checked for linearizability.
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::sync::Mutex;
//!
//! use raftkv_torture::{NoAnswer, TestedStore, Torture};
//!
//! type Pairs = BTreeMap<String, String>;
//!
//! /// A store of one node that writes every tenth change to its disk.
//! #[derive(Default)]
//! struct Mine(Mutex<(Option<Pairs>, Pairs, u32)>);
//!
//! impl TestedStore for Mine {
//!     fn get(&self, _: usize, key: &str) -> Result<Option<String>, NoAnswer> {
//!         let mine = self.0.lock().unwrap();
//!         mine.0.as_ref().map(|memory| memory.get(key).cloned()).ok_or(NoAnswer::Refused)
//!     }
//!     fn put(&self, _: usize, key: &str, value: &str) -> Result<(), NoAnswer> {
//!         let (memory, disk, writes) = &mut *self.0.lock().unwrap();
//!         let memory = memory.as_mut().ok_or(NoAnswer::Refused)?;
//!         memory.insert(key.into(), value.into());
//!         *writes += 1;
//!         if *writes % 10 == 0 {
//!             *disk = memory.clone();
//!         }
//!         Ok(())
//!     }
//!     fn kill(&self, _: usize) {
//!         self.0.lock().unwrap().0 = None;
//!     }
//!     fn start(&self, _: usize) {
//!         let mut mine = self.0.lock().unwrap();
//!         mine.0 = Some(mine.1.clone());
//!     }
//! }
//!
//! let store = Mine::default();
//! store.start(0);
//! let why = Torture::new(1).run(&store).unwrap_err();
//! assert!(why.contains("node 0 is killed"), "{why}");
//! ```
//!
//! A program that speaks the protocol of Redis or Maelstrom needs no code: see
//! `docs/testing/torture.md`.
//!
//! | file | what's in it |
//! |---|---|
//! | `suite` | the program `raftkv-torture`, and its tests by name |
//! | `schedule` | which faults strike, and when |
//! | `workload` | the clients |
//! | `journal` | their calls, and the checks on these |
//! | `servers`, `proxies` | nodes that speak the Redis protocol, and the connections between them |
//! | `maelstrom` | nodes that speak Maelstrom's protocol |
//! | `children`, `wires` | the processes and the partitions of both |
//! | `loopback` | free ports, and a Redis client |

// The harness depends on this package also in the lab's module, which has no processes.
#![cfg(unix)]
#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "as in the harness, which re-exports it"
)]

mod children;
mod journal;
#[doc(hidden)]
pub mod loopback;
mod maelstrom;
mod proxies;
mod schedule;
mod servers;
mod suite;
#[cfg(test)]
mod tests;
mod wires;
mod workload;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use children::Children;
use journal::KeyAnswer;
use schedule::{Fault, Plan};
pub use servers::TestedPrograms;
pub use suite::main;
use wires::Wires;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoAnswer {
    /// The write has had no effect, and never will.
    Refused,
    /// The write may take effect (e.g. after a timeout or a lost connection).
    Unknown,
}

/// The store under test. Note that several threads call these methods at the same time.
pub trait TestedStore: Sync {
    /// Reads the value of a key from a node.
    fn get(&self, node: usize, key: &str) -> Result<Option<String>, NoAnswer>;

    /// Writes a value through a node.
    fn put(&self, node: usize, key: &str, value: &str) -> Result<(), NoAnswer>;

    /// Kills a node, like `kill -9`.
    fn kill(&self, node: usize);

    /// Starts a node again from its disk.
    fn start(&self, node: usize);

    /// The number of nodes (numbered from 0).
    fn nodes(&self) -> usize {
        1
    }

    /// Cuts off the nodes in `side` from all others, or ends the partition if `side` is empty.
    /// Returns false if the store doesn't support this.
    fn partition(&self, side: &[usize]) -> bool {
        let _ = side;
        false
    }

    /// Fails if a node has crashed by itself, which ends the test. This is called often.
    fn check_nodes(&self) -> Result<(), String> {
        Ok(())
    }
}

/// What a test can do beyond [`TestedStore`], if the harness runs the nodes itself.
trait Controls: Sync {
    /// Returns what reports call a node.
    fn name(&self, node: usize) -> String {
        self.children().map_or_else(|| format!("node {node}"), |children| children.name(node))
    }

    /// Returns a prefix that sets the keys of a test apart from those of earlier ones.
    fn new_key_prefix(&self) -> String {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        format!("{}-{}-", std::process::id(), RUNS.fetch_add(1, Ordering::Relaxed))
    }

    fn has_cas(&self) -> bool {
        false
    }

    /// Changes a value if it is `from`.
    fn cas(&self, _node: usize, _key: &str, _from: &str, _to: &str) -> Result<KeyAnswer, NoAnswer> {
        Err(NoAnswer::Refused)
    }

    fn children(&self) -> Option<&Children> {
        None
    }

    fn wires(&self) -> Option<&Wires> {
        None
    }
}

impl Controls for () {}

/// If a store doesn't answer for this long, assume that it never will.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub struct Torture {
    pub clients: usize,
    pub keys: usize,
    /// The number of times that nodes are killed: one, a minority, or all at once.
    pub kills: usize,
    /// The number of network partitions, each of which isolates a minority.
    pub partitions: usize,
    /// Time between two faults, not counting the time needed for a few responses.
    pub pause: Duration,
    pub seed: u64,
}

/// TinyKV's tests of this kind, by name: clients, kills and partitions.
pub const SUITE: [(&str, usize, usize, usize); 7] = [
    ("Basic2B", 1, 0, 0),
    ("Concurrent2B", 5, 0, 0),
    ("OnePartition2B", 1, 0, 1),
    ("ManyPartitionsManyClients2B", 5, 0, 10),
    ("PersistOneClient2B", 1, 10, 0),
    ("PersistConcurrent2B", 5, 10, 0),
    ("PersistPartition2B", 5, 10, 10),
];

impl Torture {
    /// Returns the default settings: four clients, three keys, ten kills and ten partitions.
    pub fn new(seed: u64) -> Torture {
        let pause = Duration::from_millis(20);
        Torture { clients: 4, keys: 3, kills: 10, partitions: 10, pause, seed }
    }

    /// Runs clients while faults are injected, and returns the number of responses. An
    /// error describes the impossible response and the events around it, or says that the
    /// store has stopped answering. A history that the checker can't decide is an error too, as is
    /// a run in which no read or no write succeeded.
    pub fn run(&self, store: &dyn TestedStore) -> Result<u64, String> {
        let faults = [(Fault::Kill, self.kills), (Fault::Partition, self.partitions)];
        let plan = Plan {
            keys: self.keys,
            rest: self.pause,
            needs_failover: false,
            ..Plan::new(self.clients, &faults, self.seed)
        };

        let report = plan.run(store, &())?;
        if let Some(why) = report.ineffective {
            eprintln!("partitions were not tested: {why}");
        }
        Ok(report.answers)
    }
}
