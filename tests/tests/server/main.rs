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
#[cfg(target_os = "linux")]
mod load;
mod locks;
mod lost_files;
mod members;
#[cfg(target_os = "linux")]
mod memory_fs;
mod misuse;
mod nemesis;
mod program;
mod regions;
mod repair;
mod security;
#[cfg(target_os = "linux")]
mod service;
mod split_backup;
mod unequal;
mod upgrade;
mod zones;

use std::io::{self, Write};
use std::path::Path;

use harness::processes::ProcessCluster;
use kv::store::Reads;

/// `raftkv`, built along with these tests.
const PROGRAM: &str = env!("CARGO_BIN_EXE_raftkv-tested");

/// Starts this many stores, one process each.
fn start(stores: usize) -> ProcessCluster {
    ProcessCluster::start(Path::new(PROGRAM), stores, Reads::default()).unwrap()
}

/// Reports that a check is skipped for lack of `what`. `.ci/run` lists these notices.
fn report_missing(what: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    // Unlike `eprintln`, this is visible even if the test passes.
    io::stderr().write_all(format!("NOT INSTALLED: {what}, for {test}\n").as_bytes()).unwrap();
}

/// The same as in the program, so that stores in this process know their memory usage.
#[path = "../../../kv/src/bin/raftkv/allocator.rs"]
mod allocator;
