//! The workloads that write a log, and therefore need a store.

pub mod commit;
mod connection;
pub mod device;
pub mod e2e;
pub mod floor;
mod key_value;
mod model;
mod network;
pub mod overload;
pub mod regions;
pub mod replicas;
mod replicated_log;
pub mod routes;
pub mod scripts;
mod servers;
pub mod stages;
pub mod wal;
