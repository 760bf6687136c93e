//! The workloads that write a log, and therefore need a store.

pub use self::routes::routes_in;
pub use crate::measure::options::StoreWorkload;

pub mod catchup;
pub(crate) mod commit;
mod connection;
pub mod device;
pub mod e2e;
pub mod floor;
mod key_value;
mod model;
mod network;
pub(crate) mod overload;
pub mod recovery;
pub mod regions;
mod replicated_log;
pub(crate) mod routes;
pub mod scripts;
mod servers;
pub(crate) mod stages;
pub mod wal;

/// Runs a measurement.
pub fn run(workload: &StoreWorkload) {
    routes_in(&workload.options().dir);
    match workload {
        StoreWorkload::Wal(options) => wal::run(options),
        StoreWorkload::Recovery(options) => recovery::run(options),
        StoreWorkload::E2e(options) => e2e::run(options),
        StoreWorkload::Floor(options) => floor::run(options),
        StoreWorkload::Catchup(options) => catchup::run(options),
    }
}
