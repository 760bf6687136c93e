//! The workloads that write a log, and therefore need a store.

pub mod commit;
#[cfg(feature = "store")]
mod connection;
#[cfg(feature = "store")]
pub mod device;
#[cfg(feature = "store")]
pub mod e2e;
pub mod floor;
#[cfg(feature = "store")]
mod key_value;
mod model;
mod network;
#[cfg(feature = "store")]
pub mod overload;
#[cfg(feature = "store")]
pub mod regions;
#[cfg(feature = "store")]
pub mod replicas;
pub mod replicated_log;
pub mod routes;
#[cfg(feature = "store")]
pub mod scripts;
#[cfg(feature = "store")]
mod servers;
#[cfg(feature = "store")]
pub mod stages;
#[cfg(feature = "store")]
pub mod wal;
