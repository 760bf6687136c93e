//! The workloads that write a log, and therefore need a store.

use clap::Subcommand;

use crate::options::FigureOptions;

pub mod catchup;
pub mod device;
pub mod e2e;
pub mod floor;
pub mod recovery;
pub mod wal;

/// The measurements of a store.
#[derive(Debug, Subcommand)]
pub enum StoreWorkload {
    /// Appends to the log, synced and not.
    Wal(FigureOptions),
    /// Time to open a log.
    Recovery(FigureOptions),
    /// Three stores in one process, each with a synced log
    ///
    /// `raftkv` uses direct writes, like a server. `raftkv-written` writes to the page cache and
    /// then syncs. `raftkv-unsynced` never syncs, and only runs with `--filter unsynced`.
    E2e(FigureOptions),
    /// Theoretical minimum for `e2e`, i.e. syncs and thread switches without any stores
    Floor(FigureOptions),
    /// Like `e2e`, while one store catches up from a snapshot
    Catchup(FigureOptions),
}

impl StoreWorkload {
    /// Returns the options of the measurement.
    #[must_use]
    pub fn options(&self) -> &FigureOptions {
        match self {
            StoreWorkload::Wal(options)
            | StoreWorkload::Recovery(options)
            | StoreWorkload::E2e(options)
            | StoreWorkload::Floor(options)
            | StoreWorkload::Catchup(options) => options,
        }
    }
}

/// Runs a measurement.
pub fn run(workload: &StoreWorkload) {
    match workload {
        StoreWorkload::Wal(options) => wal::run(options),
        StoreWorkload::Recovery(options) => recovery::run(options),
        StoreWorkload::E2e(options) => e2e::run(options),
        StoreWorkload::Floor(options) => floor::run(options),
        StoreWorkload::Catchup(options) => catchup::run(options),
    }
}
