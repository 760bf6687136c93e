//! A simulated disk that can lose data in the same ways as a real one.
//!
//! Tests hold a [`SimDisk`], and a store gets a [`Disk`] from [`SimDisk::mount`]. To simulate a
//! crash, the test decides which unsynced changes survive. The old mount and its open files only
//! return errors from then on.
//!
//! # What can go wrong
//!
//! - Files consist of 512-byte sectors. Since the kernel can write back a page at any time, a power
//!   failure leaves each sector with any of the versions written since the last sync, possibly
//!   followed by garbage after the first modified byte ([`Fate`]).
//! - File creations, renames, deletions and size changes are each lost independently. Real file
//!   systems are more orderly, but don't guarantee it.
//! - If only the process crashes, the page cache survives (P13).
//! - A failed sync only writes some of the pages, but marks them all as clean. Retrying it has no
//!   effect (ATC'20; W10).
//! - Log files use the page cache, unless [`SimDisk::set_direct`] makes them bypass it.
//! - A failed write may be partially applied, except when the disk is full.
//! - Durable data can be damaged: [`SimDisk::damage`] modifies it, [`SimDisk::before`] returns the
//!   version before the last sync, and [`SimDisk::make_unreadable`] causes read errors until the
//!   sector is overwritten.
//!
//! All random choices derive from a seed, so tests can be reproduced.

mod drive;
mod mount;

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Disk, SECTOR_BYTES};
use drive::Drive;
use mount::Mounted;

/// A simulated disk, shared between all clones.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<Drive>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process was killed, but the page cache survives.
    Process,
    /// The power failed, and each unsynced change may or may not survive.
    Power,
}

/// An unsynced change that may or may not survive a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsynced<'a> {
    /// Part of a file.
    Sector {
        /// An empty string if the file was deleted.
        file: &'a str,
        sector: usize,
        /// Versions written since the last sync.
        versions: usize,
    },
    /// The size of a file.
    Length { file: &'a str },
    /// A file was created, renamed or deleted.
    Name { name: &'a str },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Lost,
    /// The change survives. If a sector has several versions, this selects one of them: 0 is the
    /// first one after the sync, and anything past the end is the last.
    Kept(usize),
    /// Only the beginning of the sector was written, with old data or garbage after it. Changes
    /// other than sectors are lost.
    Torn,
}

/// An injected error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// An I/O error. A failed write may have been partially applied.
    Error,
    /// The disk is full.
    Full,
    /// The power is off, and nothing works until [`SimDisk::crash`] is called.
    PowerCut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create,
    Write,
    Sync,
    Rename,
    Remove,
    SyncDir,
}

/// A copy of the disk from just before a change.
#[derive(Clone, Debug)]
pub struct Moment {
    pub operation: Operation,
    /// The file to be changed, or an empty string for the directory.
    pub file: String,
    pub disk: SimDisk,
}

impl SimDisk {
    #[must_use]
    pub fn new(seed: u64) -> SimDisk {
        SimDisk { state: Arc::new(Mutex::new(Drive::new(seed))) }
    }

    /// Returns a disk for a store. It works until the next crash.
    #[must_use]
    pub fn mount(&self) -> Arc<dyn Disk> {
        Arc::new(Mounted::new(self.clone()))
    }

    /// Simulates a crash. After a power failure, the changes that survive are chosen at random, and
    /// one sector in eight is torn.
    pub fn crash(&self, how: Crash) {
        match how {
            Crash::Process => self.state.lock().unmount(),
            Crash::Power => {
                let mut rng = self.state.lock().rng.fork();
                self.lose_power(&mut |unsynced| match unsynced {
                    Unsynced::Sector { .. } if rng.u8(..8) == 0 => Fate::Torn,
                    Unsynced::Sector { versions, .. } => {
                        match drive::pick(&mut rng, 0..versions + 1) {
                            0 => Fate::Lost,
                            n => Fate::Kept(n - 1),
                        }
                    }
                    _ if rng.bool() => Fate::Kept(0),
                    _ => Fate::Lost,
                });
            }
        }
    }

    /// Simulates a power failure, where `decide` is called for all unsynced changes: first for the
    /// sizes and data of files, in order of creation, and then for the changes to the directory.
    pub fn lose_power(&self, decide: &mut dyn FnMut(&Unsynced<'_>) -> Fate) {
        let mut state = self.state.lock();
        state.lose_power(decide);
        state.unmount();
    }

    /// Returns a copy of the disk as of a power failure. `fates` apply in the order documented in
    /// [`SimDisk::lose_power`], and any further changes are lost.
    #[must_use]
    pub fn image(&self, fates: &[Fate], seed: u64) -> SimDisk {
        let image = self.fork();
        image.reseed(seed);
        let mut fates = fates.iter();
        image.lose_power(&mut |_| *fates.next().unwrap_or(&Fate::Lost));
        image
    }

    /// Copies the disk, so that the two share nothing.
    #[must_use]
    pub fn fork(&self) -> SimDisk {
        self.state.lock().fork()
    }

    /// Injects a fault into the `n`th operation from now, starting at 0.
    pub fn fail(&self, n: u64, fault: Fault) {
        let mut state = self.state.lock();
        let at = state.operations + n;
        state.faults.insert(at, fault);
        state.has_had_faults = true;
    }

    /// Returns whether a test has given the disk a reason to fail.
    #[must_use]
    pub fn may_fail(&self) -> bool {
        let state = self.state.lock();
        state.has_had_faults || state.capacity.is_some()
    }

    pub fn heal(&self) {
        self.state.lock().faults.clear();
    }

    #[must_use]
    pub fn has_failed_sync(&self) -> bool {
        self.state.lock().sync_failed
    }

    #[must_use]
    pub fn is_powerless(&self) -> bool {
        self.state.lock().powerless
    }

    /// Changes the seed, e.g. so that a copy behaves differently.
    pub fn reseed(&self, seed: u64) {
        self.state.lock().rng = fastrand::Rng::with_seed(seed);
    }

    /// Sets whether log files bypass the page cache, except for those already open.
    pub fn set_direct(&self, is_direct: bool) {
        self.state.lock().is_direct = is_direct;
    }

    /// Sets whether a log that is opened from now on pads its records to the blocks of a real disk.
    pub fn set_blocks(&self, has_blocks: bool) {
        self.state.lock().has_blocks = has_blocks;
    }

    #[must_use]
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Sets the size of the disk, or `None` for no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Makes the capacity work like a user's quota, which [`Disk::free_bytes`] leaves out.
    pub fn hide_capacity(&self) {
        self.state.lock().is_quota = true;
    }

    #[must_use]
    pub fn used(&self) -> u64 {
        self.state.lock().used()
    }

    /// Records a copy of the disk before each operation from now on.
    pub fn record(&self) {
        self.state.lock().moments = Some(Vec::new());
    }

    /// Stops recording, and returns the copies.
    #[must_use]
    pub fn recorded(&self) -> Vec<Moment> {
        self.state.lock().moments.take().unwrap_or_default()
    }

    /// Returns the contents of a file, if it exists.
    #[must_use]
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state.lock();
        let inode = state.names.get(name)?;
        Some(state.inodes[inode].cache.clone())
    }

    /// Modifies durable data, as a faulty drive would.
    pub fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state.lock();
        let Some(&inode) = state.names.get(name) else { return };
        state.has_had_faults = true;
        let inode = state.inode(inode);
        change(&mut inode.cache);
        inode.disk = inode.cache.clone();
        inode.dirty.clear();
    }

    /// Returns what a lost write would leave behind (i.e. the sector as it was before the last
    /// sync). `None` if it was never synced.
    #[must_use]
    pub fn before(&self, name: &str, sector: usize) -> Option<[u8; SECTOR_BYTES]> {
        let state = self.state.lock();
        let inode = state.names.get(name)?;
        state.inodes[inode].before.get(&sector).copied()
    }

    /// Makes a sector unreadable until it's overwritten.
    pub fn make_unreadable(&self, name: &str, sector: usize) {
        let mut state = self.state.lock();
        let Some(&inode) = state.names.get(name) else { return };
        state.inode(inode).unreadable.insert(sector);
        state.has_had_faults = true;
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("SimDisk")
            .field("names", &state.names)
            .field("operations", &state.operations)
            .finish_non_exhaustive()
    }
}
