//! Data and programs of past releases keep working.
//!
//! Each directory in `tests/releases`, except for `api`, was written by the release that it is named
//! after. Never regenerate one.

#![allow(clippy::unwrap_used, reason = "panicking fails the test")]
#![allow(deprecated, reason = "old programs use old names")]

mod batches;
mod damaged;
mod endings;
mod examples;
mod recovered;
mod regions;
mod repaired;
mod sessions;
mod split_batch;
mod store_loop;
mod stores;
mod wrappers;

use std::fs;
use std::path::Path;

use raftstore::disk::sim::{Crash, SimDisk};
use raftstore::disk::{self, Disk};
use raftstore::wal::{Record, Records, SegmentHeader, segment_id};

/// Copies a directory below `tests/releases` to a disk.
fn copy(fixture: &str, to: &dyn Disk) {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("releases").join(fixture);
    let mut names: Vec<_> =
        fs::read_dir(&from).unwrap().map(|file| file.unwrap().file_name()).collect();
    names.sort();
    for name in names {
        disk::replace(to, name.to_str().unwrap(), &fs::read(from.join(&name)).unwrap()).unwrap();
    }
}

fn simulated(fixture: &str) -> SimDisk {
    let disk = SimDisk::new(1);
    copy(fixture, &*disk.mount());
    disk
}

/// Returns the name of the last segment, and its records.
fn last_segment(disk: &SimDisk) -> (String, Vec<Record>) {
    let names = disk.mount().list().unwrap();
    let name = names.into_iter().max_by_key(|name| segment_id(name)).unwrap();
    let content = disk.content(&name).unwrap();
    let mut records = Records::new(&content, &SegmentHeader::decode(&content).unwrap());
    (name, std::iter::from_fn(|| records.next_record().ok()).collect())
}

/// Calls `start` on the disk, and again on what crashes before each of its operations leave behind.
fn crash_everywhere(disk: &SimDisk, start: impl Fn(&SimDisk)) {
    disk.record();
    start(disk);
    let moments = disk.recorded();
    assert!(!moments.is_empty());

    for moment in moments.iter().map(|moment| &moment.disk).chain([disk]) {
        for seed in 0..12 {
            let image = moment.fork();
            image.reseed(seed);
            image.crash(if seed == 0 { Crash::Process } else { Crash::Power });
            start(&image);
            image.crash(Crash::Power);
            start(&image);
        }
    }
}
