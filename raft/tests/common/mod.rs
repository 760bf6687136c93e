//! A small test harness. It runs all servers in a single thread, using only the public API. The
//! course's grader and `cargo refute` run on it too.
//!
//! * [`build`] creates messages and servers.
//! * [`node`] is a server with its disk and state machine.
//! * [`net`] delivers messages between servers, or drops them.
//! * [`safety`] checks the properties in Figure 3, and [`check`] the rules that lead to them.
//! * [`watch`] lets a program follow the servers.

#![allow(dead_code, unused_imports, unreachable_pub, reason = "each test suite uses a part")]

pub mod build;
pub mod check;
pub mod net;
pub mod node;
pub mod safety;
pub mod watch;

pub use build::{
    Kind, Setup, append, entries, grant, heartbeat, id, ids, message, server, snapshot, vote,
};
pub use net::{Net, group};
pub use node::Node;
