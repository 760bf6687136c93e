//! How it is measured: rounds, clients, disks and comparisons. Nothing here knows our Raft.

pub mod against;
pub(crate) mod builds;
pub mod cells;
pub(crate) mod choices;
pub mod delay;
pub mod options;
#[cfg_attr(not(feature = "store"), allow(dead_code, unreachable_pub))]
pub(crate) mod rig;
