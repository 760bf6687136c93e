//! Code shared by the criterion benchmarks and the `figures` binary.
//!
//! * [`cluster`]: Raft nodes in a single thread, with direct message delivery.
//! * [`cells`]: measuring workloads alternately, and printing the results.
//! * [`delay`]: a network's delay between nodes in one process.
//! * `rig`: the client, the disks and the warm-up that all sides of `e2e` share.
//! * [`headline`]: a table and a chart of criterion's results.
//! * [`core`], [`idle`], [`memory`], and everything in `store`: the workloads. Each one is a subcommand of
//!   `figures`. Without the feature `store`, only those of the core are built, which takes seconds.
//!
//! The same workloads exist for other Raft implementations, so you can compare
//! results from the same machine, taken within minutes. Each result is a line of
//! the form `name<TAB>metric<TAB>value<TAB>unit`.

pub mod against;
pub mod cells;
pub mod cluster;
pub mod core;
pub mod delay;
pub mod headline;
pub mod idle;
#[doc(hidden)]
pub mod internal;
pub mod memory;
pub mod options;
#[cfg(feature = "store")]
pub mod store;

mod compat;
#[cfg_attr(not(feature = "store"), allow(dead_code, unreachable_pub))]
mod rig;

#[cfg(feature = "store")]
#[doc(hidden)]
pub use crate::compat::root::*;
