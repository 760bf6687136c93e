//! A replicated key-value store, based on [`raftstore`].
//!
//! | module | purpose |
//! |---|---|
//! | [`command`] | requests and responses, and their encoding |
//! | [`answer`] | the outcome of a request |
//! | `options` | settings that the server, its clients and the program share |
//! | [`callback`] | delivering results to clients |
//! | [`engine`] | the in-memory storage engine |
//! | `pattern` | matching keys against wildcards |
//! | `execute` | executing the operations of a request |
//! | `clock` | time and key expiry |
//! | [`sessions`] | exactly-once semantics |
//! | [`client`] | a client with safe retries |
//! | `persist` | checkpoints, snapshots and backups |
//! | [`machine`] | the replicated state machine |
//! | `resp`, [`limits`] | the client protocol and its limits |
//! | [`server`] | the server and its commands |
//! | `router` | taking requests to the leader |
//! | `coordinator` | the periodic work of a leader |
//! | [`service`] | the router and the coordinators of a store |
//! | [`memory`] | memory usage |
//! | `admission` | rejecting writes when space is short |
//! | [`store`] | a complete store |
//! | [`metrics`] | monitoring |
//! | [`mod@bench`] | `raftkv bench` |
//! | [`cli`] | the `raftkv` program |
//!
//! # A `SET` from the socket to its answer
//!
//! This is a guided tour of the code, following a `SET` command on the leader. It leaves out:
//!
//! * Raft itself. Its documentation describes the path of a proposal.
//! * I/O, i.e. encoding (`resp`, `command/encoding`), log files ([`wal`](raftstore::wal)) and
//!   connections to other stores ([`transport`](raftstore::transport)).
//! * How trees and queues work.
//! * Counting things (e.g. for metrics).
//! * Trivial functions.
//!
//! 1. The event loop wakes up and reads the command from the socket: `server/event_loop::run`,
//!    `server/event_loop::wait`, `server/event_loop::on_event`, `server/event_loop::serve`,
//!    `server/connection::read`.
//! 2. The command is parsed, and combined with any other pipelined commands into a
//!    single request: `server/connection::dispatch`, `server/connection::next_command`,
//!    `server/batch::is_closed_to`, `server/commands::run`,
//!    `server/commands::carry_out`, `server/commands/strings::set`,
//!    `server/batch::answer`, `server/batch::request`, `server/event_loop::expect`.
//! 3. The request is passed to the Raft thread: `router::submit`, `router/leader::stamp`,
//!    `router/leader::admit`, `admission::check`, `raftstore/node/handle::propose`,
//!    `raftstore/node/handle::offer`.
//! 4. There, it is proposed together with all other pending requests:
//!    `raftstore/node/ready_loop::RaftLoop::run`, `raftstore/node/ready_loop::gather`,
//!    `raftstore/node/control::take`, `raftstore/store::Store::propose`, `raftstore/store::input`,
//!    `raftstore/store/group::propose`,
//!    `raftstore/node/ready_loop::rounds`, `raftstore/store::Store::ready`, `raftstore/store/group::ready`,
//!    `raftstore/store/group::propose_gathered`.
//! 5. The new log entry is sent to the followers, and written to disk in parallel:
//!    `raftstore/store/group::route`, `raftstore/store::Store::batch`,
//!    `raftstore/node/ready_loop::run_and_write`, `raftstore/node/log_writer::write`,
//!    `raftstore/store::record`, `raftstore/store::synced`.
//! 6. The entry is committed once a majority has persisted it:
//!    `raftstore/store::Store::persisted`, `raftstore/store/group::persisted`,
//!    `raftstore/node/handle::receive`, `raftstore/store::Store::step`,
//!    `raftstore/store::is_plausible`, `raftstore/store/group::check`, `raftstore/store/group::step`,
//!    `raftstore/node/apply::machine_for`.
//! 7. The state machine executes the command and finds the waiting client:
//!    `raftstore/node/apply::run_tasks`, `raftstore/applier::run`,
//!    `raftstore/applier::Applier::apply`, `machine::KvMachine::apply`, `machine::KvRegion::apply`,
//!    `machine::judge`, `execute::first_outside`, `raftstore/proposals::applied`,
//!    `raftstore/proposals::decide`, `engine::MemEngine::write`, `engine::WriteBatch::run`,
//!    `machine::run`, `machine::carry_out`, `execute::run`, `execute::put`, `engine::put`,
//!    `engine::set_expiry`.
//! 8. Back on the event loop, the reply is sent to the client: `raftstore/forward::settle`,
//!    `server/event_loop::on_answer`, `server/connection::complete`,
//!    `server/batch::finish`, `server/batch::Pipeline::write`,
//!    `server/batch::write`, `server/batch::fold`, `server/connection::flush`.

#![forbid(unsafe_code)]
// Not every field and getter needs a comment.
#![allow(missing_docs)]

pub mod answer;
pub mod bench;
pub mod callback;
pub mod cli;
pub mod client;
pub mod command;
pub mod engine;
pub mod http;
pub mod limits;
pub mod machine;
pub mod memory;
pub mod metrics;
pub mod server;
pub mod service;
pub mod sessions;
pub mod store;

mod admission;
mod clock;
mod coordinator;
mod execute;
mod options;
mod pattern;
mod persist;
mod resp;
mod router;
mod text;

pub use answer::{Answer, Error};
pub use callback::{KvCallback, Query};
pub use client::Client;
pub use command::{Cf, Condition, Expiry, Op, OpError, OpResult, Request, Response, Session};
pub use machine::{Background, CheckpointOptions, KvMachine, OpenError, RegionSnapshot};

mod compat;

#[doc(hidden)]
pub use crate::compat::root::*;
