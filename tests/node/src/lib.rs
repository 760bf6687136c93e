//! Runs your own Raft in a simulator. Implement [`Node`], and [`suite!`](crate::suite) tests it.
//! `docs/testing/own-raft.md` is the manual, and `tests/examples/figure_2.rs` is a whole node.
//!
//! | file | what it does |
//! |---|---|
//! | `request`, `io`, `disk` | what a node sees |
//! | `world`, `net` | run the nodes, event by event |
//! | `clients` | send and retry requests |
//! | `safety`, `answers` | check Figure 3 and linearizability |
//! | `watch`, `traffic` | notice a call that hangs, and messages that never end |
//! | `trace`, `naming`, `clues`, `report` | keep what has happened, and explain a failure |
//! | `cluster` | scripted tests |
//! | `plan`, `calm` | the steps of a random test, and what it demands once the faults have ended |
//! | `cases`, `trial`, `suite` | the tests by name, one run with its shrinking, and the seeds |

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "as in the harness, which re-exports it"
)]

mod answers;
mod calm;
mod cases;
mod clients;
mod clues;
mod cluster;
mod disk;
#[doc(hidden)]
pub mod internal;
mod io;
mod naming;
mod net;
mod panics;
mod plan;
mod report;
mod request;
mod safety;
mod suite;
mod trace;
mod traffic;
mod trial;
mod watch;
mod world;

use std::fmt::Debug;

pub use cluster::Cluster;
pub use io::Io;
pub use raft::RoleKind;
pub use request::{Answer, Op, Request};
pub use safety::Status;
pub use suite::check;

use raftkv_check::time::Time;
pub use raftkv_check::time::ms;

/// The paths of the whole harness, so that a test compiles with either package.
pub mod node {
    pub use crate::{Answer, Cluster, Io, Node, Op, Request, RoleKind, Status, check};
}

/// The time between two calls of [`Node::tick`].
const TICK: Time = ms(10);

/// One server of a replicated key-value store. It reaches the world only through its [`Io`].
pub trait Node: Sized {
    /// What nodes send to each other.
    type Message: Clone + Debug;

    /// The longest election timeout, in ticks. Faults and waits last multiples of this.
    const ELECTION_TICKS: u64 = 20;

    /// Whether safety depends on clocks, as with leases. If so, no clock jumps or stands still.
    const TRUSTS_CLOCKS: bool = false;

    /// Whether the node can restart from its files. If not, it is never restarted, and a test
    /// disconnects it in place of a crash.
    const HAS_DISK: bool = true;

    /// Starts the node from what its disk has kept. At first, the disk is empty.
    fn start(io: &mut Io<Self>) -> Self;

    /// Advances the node's clock by 10 ms.
    fn tick(&mut self, io: &mut Io<Self>);

    /// Handles a message, which may be late, out of order or a duplicate.
    fn receive(&mut self, from: u64, message: Self::Message, io: &mut Io<Self>);

    /// Takes a client's request, to be answered now or later with [`Io::reply`].
    fn request(&mut self, request: Request, io: &mut Io<Self>);

    /// Describes the node, so that Figure 3 can be checked after every call.
    fn status(&self) -> Option<Status> {
        None
    }
}

/// A promise that a run has broken.
#[derive(Clone, Debug)]
struct Broken {
    promise: &'static str,
    /// Which node has done what.
    how: String,
    /// How many events the report and the page cover, if not all.
    shown_events: Option<usize>,
    /// Whether the last of these has broken it, and not a wait or the test itself.
    is_in_call: bool,
    /// The index of the entry that `how` is about.
    entry: Option<u64>,
}

impl Broken {
    fn new(promise: &'static str, how: String) -> Broken {
        Broken { promise, how, shown_events: None, is_in_call: false, entry: None }
    }

    fn in_call(self) -> Broken {
        Broken { is_in_call: true, ..self }
    }

    fn about(self, entry: u64) -> Broken {
        Broken { entry: Some(entry), ..self }
    }
}

type Checked<T = ()> = Result<T, Broken>;

/// Returns a list such as "n1, n2 and n4".
fn names(nodes: &[u64]) -> String {
    raftkv_record::words::list(&nodes.iter().map(|id| format!("n{id}")).collect::<Vec<_>>())
}
