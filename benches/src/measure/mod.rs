//! How it is measured: rounds, clients, disks and comparisons. Nothing here knows our Raft.

pub mod against;
pub(crate) mod builds;
mod catalog;
pub mod cells;
mod checkout;
pub(crate) mod choices;
pub mod compare;
mod costs;
pub(crate) mod cpu;
pub mod delay;
pub mod fresh;
// Only `benches/peers` uses it, and has no tests of its own.
#[cfg(test)]
mod leader;
pub mod medium;
pub mod options;
#[cfg(feature = "store")]
pub(crate) mod processes;
#[cfg_attr(not(feature = "store"), allow(dead_code, unreachable_pub))]
pub(crate) mod rig;
mod rounds;
pub(crate) mod routine;
mod scope;
pub mod scratch;
#[allow(dead_code, reason = "`benches/peers` uses the rest")]
pub(crate) mod server_loads;
pub mod servers;
pub mod sides;
mod simulators;
mod timings;
pub(crate) mod turn;
