//! The workloads that write a log, and therefore need a store.

use std::path::Path;

use clap::Subcommand;
use raftstore::disk::{DirDisk, Disk, WriteRoute};

use crate::options::FigureOptions;

pub mod catchup;
pub(crate) mod commit;
mod connection;
pub mod device;
pub mod e2e;
pub mod floor;
mod model;
mod network;
pub mod recovery;
pub mod regions;
pub mod scripts;
mod servers;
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
    /// `raftkv` uses mapped appends, like a server. `raftkv-direct` and `raftkv-written` take the
    /// other routes. `raftkv-unsynced` never syncs, and only runs with `--filter unsynced`.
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
    routes_in(&workload.options().dir);
    match workload {
        StoreWorkload::Wal(options) => wal::run(options),
        StoreWorkload::Recovery(options) => recovery::run(options),
        StoreWorkload::E2e(options) => e2e::run(options),
        StoreWorkload::Floor(options) => floor::run(options),
        StoreWorkload::Catchup(options) => catchup::run(options),
    }
}

/// Returns the routes that work in `dir`. Warns of the others, since a log that asks for one of
/// them falls back, and its figures would have the wrong name.
#[allow(clippy::must_use_candidate, reason = "the warnings are useful by themselves")]
pub fn routes_in(dir: &Path) -> Vec<WriteRoute> {
    let mut routes = WriteRoute::ALL.to_vec();
    routes.retain(|&route| {
        let disk = DirDisk::open_with(dir, route).expect("the directory is writable");
        let works = disk.write_route() == Some(route);
        if !works {
            eprintln!("warning: {route} appends fall back to written ones in {}", dir.display());
        }
        works
    });
    routes
}
