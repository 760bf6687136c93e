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
//!
//! # Async libraries
//!
//! Give each node a tokio runtime of its own, with one thread and a paused clock. This needs
//! tokio's features `rt`, `sync`, `time` and `test-util`.
//!
//! ```rs
//! use std::{sync::Arc, time::Duration};
//! use tokio::{runtime::{Builder, Runtime}, sync::Notify};
//!
//! struct Paused {
//!     runtime: Runtime,
//!     idle: Arc<Notify>,
//! }
//!
//! impl Paused {
//!     fn new() -> Paused {
//!         let idle = Arc::new(Notify::new());
//!         let signal = Arc::clone(&idle);
//!         let mut builder = Builder::new_current_thread();
//!         builder.enable_time().start_paused(true).on_thread_park(move || signal.notify_waiters());
//!         Paused { runtime: builder.build().unwrap(), idle }
//!     }
//!
//!     /// Runs all tasks until each one waits. The clock stands still.
//!     fn run_until_idle(&self) {
//!         self.runtime.block_on(self.idle.notified());
//!     }
//!
//!     fn tick(&self) {
//!         self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(10)).await });
//!         self.run_until_idle();
//!     }
//! }
//! ```
//!
//! - Create the runtime in `start`, and advance its clock only in `tick`. In `receive` and
//!   `request`, `spawn` a task that calls the library. Don't `block_on` that call: while it waits,
//!   the paused clock jumps from timer to timer.
//! - Tasks can't hold `io`, so let them put their writes, messages and answers into one queue. At
//!   the end of each call, run until idle, replay the queue in order, and keep what `status` needs.
//! - An RPC is two messages with the same number. Start these numbers at `io.random`, since a reply
//!   can arrive after a restart.
//! - The library must use tokio's clock and none of its own random numbers. For openraft, draw
//!   `election_timeout_min` from `io.random`, and set the maximum 1 ms higher. A `select!` without
//!   `biased` is random too, if several of its branches are ready.
//! - A panic in a task fails the test, although the runtime catches it.

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "as in the harness, which re-exports it"
)]

mod answers;
mod calm;
#[doc(hidden)]
pub mod cases;
mod clients;
mod clues;
mod cluster;
#[doc(hidden)]
pub mod costs;
mod disk;
mod io;
mod naming;
mod net;
mod panics;
mod plan;
mod report;
mod request;
mod safety;
#[doc(hidden)]
pub mod suite;
mod trace;
#[doc(hidden)]
pub mod traffic;
#[doc(hidden)]
pub mod trial;
#[doc(hidden)]
pub mod watch;
#[doc(hidden)]
pub mod world;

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
