//! A replicated key-value store, based on [`raftstore`].
//!
//! | module | purpose |
//! |---|---|
//! | `directory` | which regions exist, and which stores have them |
//! | [`command`] | requests and responses, and their encoding |
//! | [`answer`] | the outcome of a request |
//! | `options` | settings that the server, its clients and the program share |
//! | [`callback`] | delivering results to clients |
//! | [`engine`] | the in-memory storage engine |
//! | `pattern` | matching keys against wildcards |
//! | `execute` | executing the operations of a request |
//! | `lua`, `script` | the sandbox for scripts, and running them on a copy of their keys |
//! | `clock` | time and key expiry |
//! | `ledger` | the locks of transactions across regions |
//! | `watches` | noticing writes to watched keys |
//! | `shared` | what the state machine tells the service |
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
//! # The path of a write
//!
//! The [`server`] combines a client's pipelined commands into one [`Request`], and the router takes
//! it to the leader. The leader proposes it together with all other waiting requests, and sends the
//! entries to its followers while it writes them to its own disk. Once a majority has persisted an
//! entry, the [`machine`] executes it and calls the [`KvCallback`] that waits for its index and term.
//!
//! `docs/write.md` follows this path through the code, and maps TinyKV's names to ours.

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
pub mod limits;
pub mod machine;
pub mod memory;
pub mod metrics;
pub mod node;
pub mod server;
pub mod service;
pub mod sessions;
pub mod store;

mod admission;
mod clock;
mod coordinator;
mod directory;
mod execute;
mod flatten;
mod ledger;
mod options;
mod pattern;
mod persist;
mod redis;
mod retrying;
mod router;
mod salvage;
mod shared;
mod text;
mod watches;

pub use answer::{Answer, Error};
pub use callback::{KvCallback, Query};
pub use client::Client;
pub use command::{Cf, Condition, Expiry, Op, OpError, OpResult, Request, Response, Session};
#[doc(inline)]
pub use kv_http as http;
pub use machine::{Background, CheckpointOptions, KvMachine, OpenError, RegionSnapshot};
pub use redis::script::{Interpreter, Program};

mod compat;

#[doc(hidden)]
pub use crate::compat::root::*;
