//! A replicated key-value database on [`raftstore`]. It applies commands and resolves proposals, and
//! takes each request to the leader of its region. The crate `kv` puts a Redis server on top of it.
//!
//! This starts a cluster of one store, and counts a visit:
//!
//! ```
//! use kv_db::node::{KvNode, NodeOptions};
//! use kv_db::{KvCallback, Op, OpResult};
//! use raftstore::StoreId;
//! use raftstore::identity::ClusterId;
//! use raftstore::transport::local::Network;
//!
//! let (dir, store) = (tempfile::tempdir()?, StoreId(1));
//! let mut options = NodeOptions::new(store, ClusterId(7), vec![store], dir.path().to_owned());
//! options.leader_timeout = std::time::Duration::from_secs(60);
//! let node = KvNode::start(options, Network::new().transport(store))?;
//!
//! let (callback, answer) = KvCallback::pair();
//! node.service().execute([(Op::add("visits", 1).into(), callback)]);
//! assert_eq!(answer.recv()??.results, [OpResult::Integer(1)]);
//! node.stop()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! **To read the code, start with [`machine`]**: `KvRegion::apply` in `machine/apply.rs` executes a
//! committed entry and answers its proposal. `docs/tour/6-apply.md` explains it, and
//! `docs/study/tinykv.md` has TinyKV's names.
//!
//! In comments, § cites the Raft paper and T§ Ongaro's thesis. A code such as (K1) names an entry of
//! `tests/FAILURES.md`, which describes the failure that a rule prevents.
//!
//! Each module only uses those above it in this table:
//!
//! | module | job |
//! |---|---|
//! | `directory` | which regions exist, and which stores have them |
//! | [`command`] | requests, answers, limits, and their encodings |
//! | [`engine`] | the data in memory |
//! | `heap` | the limit on memory, and what counts towards it |
//! | `persist` | checkpoints, snapshots and recovery |
//! | [`machine`] | applies entries, answers proposals, and executes reads |
//! | `redis` | Redis's commands and scripts, without a connection |
//! | `salvage` | makes a backup from the directories of a cluster that can't start |
//! | [`service`] | what a store decides outside of Raft: routing, admission, transactions, placement |
//! | [`client`] | sessions and retries, over any link |
//! | [`node`] | runs a store on threads |
//!
//! The crate has no sockets, TLS or allocator. Its features are off by default: `lua` runs scripts,
//! and `clap` lets [`service::Reads`] be an option of a command line.

#![forbid(unsafe_code)]
// Not every field and getter needs a comment.
#![allow(missing_docs)]

pub mod client;
pub mod command;
pub mod engine;
pub mod machine;
pub mod node;
pub mod service;

mod directory;
#[doc(hidden)]
pub mod heap;
#[doc(hidden)]
pub mod persist;
#[doc(hidden)]
pub mod redis;
#[doc(hidden)]
pub mod salvage;

pub use client::Client;
pub use command::answer::{self, Answer, Error};
pub use command::{
    Cf, Condition, Expiry, Op, OpError, OpResult, Request, Response, Session, limits,
};
pub use machine::callback::{self, KvCallback, Query};
pub use machine::{Background, CheckpointOptions, KvMachine, OpenError, RegionSnapshot, sessions};
pub use redis::script::{Interpreter, Program};
