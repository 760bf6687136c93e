//! The server from the outside, with real processes. To provoke errors, we also use stores
//! in this process.

#![allow(clippy::unwrap_used, reason = "panicking fails the test")]

mod backup;
mod bench;
mod clients;
mod differential;
mod embedded;
mod errors;
mod growth;
mod health;
mod locks;
mod members;
mod misuse;
mod nemesis;
mod program;
mod regions;
mod security;
#[cfg(target_os = "linux")]
mod service;
mod split_backup;
mod upgrade;
mod zones;

use std::path::Path;

use harness::processes::ProcessCluster;
use kv::store::Reads;

/// `raftkv`, built along with these tests.
const PROGRAM: &str = env!("CARGO_BIN_EXE_raftkv-tested");

/// Starts this many stores, one process each.
fn start(stores: usize) -> ProcessCluster {
    ProcessCluster::start(Path::new(PROGRAM), stores, Reads::default()).unwrap()
}

/// The same as in the program, so that stores in this process know their memory usage.
#[path = "../../../kv/src/bin/raftkv/allocator.rs"]
mod allocator;
