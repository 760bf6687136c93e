//! A multi-Raft engine: many Raft groups in a single process, with a shared write-ahead log.
//!
//! **To replicate a data structure of your own**, implement [`State`] and use [`Replica`]. You only
//! need the rest of the crate for multiple regions, custom storage, or control over the threads.
//!
//! At the core, there are no threads or clocks and everything is deterministic, so simulations can
//! run the production code. [`store::Store`] runs Raft and emits pending work as a
//! [`store::StoreReady`], [`wal::Wal`] persists it, and [`applier::Applier`] passes committed
//! entries on to a [`Machine`]:
//!
//! ```
//! use raftstore::applier::Applier;
//! use raftstore::codec::message::PeerMessage;
//! use raftstore::store::{Store, StoreReady};
//! use raftstore::wal::{Wal, WalError};
//! use raftstore::{Machine, StoreId};
//!
//! /// After inputs: `store.step()`, `propose()`, `read()`, and once in a while `store.tick()` and
//! /// `applier.tick()`.
//! fn rounds<M: Machine>(
//!     store: &mut Store<M>,
//!     applier: &mut Applier<M>,
//!     wal: &mut Wal,
//!     ready: &mut StoreReady<M>, // kept, for its buffers
//!     send: &mut dyn FnMut(StoreId, Vec<PeerMessage>),
//! ) -> Result<(), WalError> {
//!     while store.has_ready() && store.halted().is_none() {
//!         store.ready(ready);
//!         ready.messages.drain().for_each(|(to, messages)| send(to, messages));
//!         let mut reports = Vec::new();
//!         ready.tasks.drain(..).for_each(|task| applier.run(task, &mut reports));
//!         if let Some(batch) = ready.batch.take() {
//!             wal.append(&batch.records())?; // does nothing if there are none
//!             if batch.must_sync() {
//!                 wal.sync()?; // an error here is the end of this store
//!             }
//!             store.persisted(batch.synced());
//!         }
//!         ready.reads.drain(..).for_each(|read| store.has_read(&read)); // after reading them ahead
//!         reports.into_iter().for_each(|report| store.applied(report));
//!     }
//!     while wal.collect()? {} // drops segments that no group needs
//!     Ok(())
//! }
//! ```
//!
//! [`start::start`] recovers the store and the applier from disk. A simulation can delay and
//! interleave these steps in any way, as long as batches and tasks are completed in order. Use
//! `store.raw(region)` to look at the Raft state of a group.
//!
//! In comments, § cites the Raft paper and T§ Ongaro's thesis. A code such as (W10) names an entry of
//! `tests/FAILURES.md`, which describes the failure that a rule prevents.
//!
//! | module | purpose |
//! |---|---|
//! | [`region`] [`machine`] | key ranges and their members; the state machine interface |
//! | [`cluster`] | the table of stores, and format versions |
//! | [`store`] | runs Raft for all regions |
//! | [`snapshot`] | snapshot transfers to followers whose log has been truncated |
//! | [`applier`] | hands committed entries and reads to the state machine |
//! | [`proposals`] | matches clients with the log entries they wait for |
//! | [`state`] | a [`Machine`] around any [`State`] |
//! | [`forward`] | takes commands to the leader, from any store |
//! | [`start`] | recovery from disk |
//! | [`storage`] | reads from disk that do not block the main loop |
//! | [`node::metrics`] | metrics |
//! | [`command`] [`codec`] | the on-disk and wire encodings |
//! | [`node`] [`transport`] | threads and connections |
//! | [`identity`] | detects lost data and misconfigured stores |
//! | [`wal`] [`disk`] | the write-ahead log and disk access |

// Not every field and getter needs a comment.
#![allow(missing_docs)]

pub mod applier;
pub mod cluster;
pub mod codec;
pub mod command;
pub mod disk;
pub mod forward;
pub mod identity;
#[doc(hidden)]
pub mod internal;
pub mod machine;
pub mod node;
#[doc(hidden)]
pub mod platform;
pub mod proposals;
pub mod region;
pub mod snapshot;
pub mod start;
pub mod state;
pub mod storage;
pub mod store;
pub mod transport;
pub mod wal;

mod ids;
mod mailbox;
mod pass;
mod replica;
mod task;
#[cfg(test)]
mod testing;

pub use cluster::{StoreChange, StoreChangeError, VERSION};
pub use machine::{Callback, Effects, LocalRead, Machine, RecoveredRegion, Refusal, Unknown};
pub use node::{ClusterView, ClusterWatch, StoreStatus};
pub use region::{Epoch, Peer, Region, RegionId, StoreId};
pub use replica::{Replica, ReplicaBuilder, ReplicaOpenError};
pub use state::{ReplicaError, ReplicaFuture, State};

mod compat;

#[doc(hidden)]
pub use crate::compat::root::*;
