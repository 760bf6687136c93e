//! The workloads that write a log, and therefore need a store.

pub use crate::measure::options::StoreWorkload;

pub mod catchup;
pub mod commit;
mod connection;
pub mod device;
pub mod e2e;
pub mod floor;
mod key_value;
mod model;
mod network;
pub mod overload;
pub mod recovery;
pub mod regions;
mod replicated_log;
pub mod routes;
pub mod scripts;
mod servers;
pub mod stages;
pub mod wal;

/// Runs a measurement.
pub fn run(workload: &StoreWorkload) {
    routes::routes_in(&workload.options().dir);
    match workload {
        StoreWorkload::Wal(options) => wal::run(options),
        StoreWorkload::Recovery(options) => recovery::run(options),
        StoreWorkload::E2e(options) => e2e::run(options),
        StoreWorkload::Floor(options) => floor::run(options),
        StoreWorkload::Catchup(options) => catchup::run(options),
    }
}
