//! The log being measured. Its groups grow at the same rate. As in a store, it is compacted, old
//! segments are deleted, and new ones are created in advance.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use bytes::Bytes;
use crossbeam::channel::{Sender, bounded};
use raft::{Entries, Entry, Index, LogId, Run, Term};
use raftstore::disk::{DirDisk, WriteRoute};
use raftstore::identity::{ClusterId, Identity};
use raftstore::wal::{GroupRecord, Preparer, Wal, WalOptions};
use raftstore::{RegionId, StoreId};

use crate::measure::cells::noise;

pub(super) const PAYLOAD: usize = 256;
const TERM: Term = 7;
/// After writing this much, the log certainly has all segments that it may keep.
const LAP_BYTES_MIN: u64 = 320 << 20;

/// Payloads that can't be compressed, and don't repeat any time soon.
struct Payloads {
    bytes: Vec<u8>,
    at: usize,
}

impl Payloads {
    const REPEAT: usize = 1 << 20;

    fn new() -> Payloads {
        Payloads { bytes: noise(Payloads::REPEAT + PAYLOAD, 11), at: 0 }
    }

    /// Returns `count` entries from index `first` on, each with its own payload.
    fn entries(&mut self, first: Index, count: usize) -> Entries {
        let entries: Vec<Entry> = (0..count)
            .map(|_| {
                self.at = (self.at + PAYLOAD) % Payloads::REPEAT;
                Entry::normal(Bytes::copy_from_slice(&self.bytes[self.at..self.at + PAYLOAD]))
            })
            .collect();
        Run::new(TERM, first, entries).map(Entries::from).unwrap_or_default()
    }
}

/// Creates segments in advance using a separate thread (joined on drop).
struct Ahead {
    /// Dropping this stops the thread, immediately if `is_over` is set.
    nudge: Option<Sender<()>>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Ahead {
    fn start(preparer: Preparer) -> Ahead {
        let (nudge, nudged) = bounded(1);
        let is_over = Arc::new(AtomicBool::new(false));
        let sleeper = Arc::clone(&is_over);
        let thread = thread::spawn(move || {
            let sleep = |deadline: Instant| {
                thread::sleep(deadline.saturating_duration_since(Instant::now()));
                sleeper.load(Ordering::Relaxed)
            };
            while nudged.recv().is_ok() {
                preparer.prepare_in_step(&sleep).expect("the disk has space for a segment");
            }
        });
        Ahead { nudge: Some(nudge), is_over, thread: Some(thread) }
    }

    fn nudge(&self) {
        // One pending nudge is enough.
        let _ = self.nudge.as_ref().map(|nudge| nudge.try_send(()));
    }
}

impl Drop for Ahead {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.nudge = None;
        // Panics were already logged. The log can also create segments itself, it
        // just takes longer.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A log whose groups grow at the same rate.
pub struct BenchLog {
    pub(crate) wal: Wal,
    payloads: Payloads,
    groups: Vec<LogGroup>,
    /// For all groups together, in bytes of payload.
    kept_max: u64,
    ahead: Ahead,
}

#[derive(Clone, Copy, Debug, Default)]
struct LogGroup {
    /// The last index written.
    last: Index,
    /// Entries since the last compaction.
    kept: u64,
}

impl BenchLog {
    /// Creates an empty log in `dir`. Together, the groups retain at most `kept_max` bytes of
    /// payload. When a group exceeds its share, it is compacted, each at a different time.
    #[must_use]
    pub fn create_with(dir: &Path, route: WriteRoute, kept_max: u64) -> BenchLog {
        let _ = std::fs::remove_dir_all(dir);
        let (wal, _) = open_with(dir, route);
        let ahead = Ahead::start(wal.preparer());
        BenchLog { wal, payloads: Payloads::new(), groups: Vec::new(), kept_max, ahead }
    }

    /// Appends until all segments have been recycled.
    #[must_use]
    pub fn run_in(mut self, groups: u64) -> BenchLog {
        let bytes = 3 * self.kept_max + LAP_BYTES_MIN;
        for _ in 0..bytes / (groups * 256 * PAYLOAD as u64) {
            self.append(groups, 256);
            self.sync();
        }
        self
    }

    /// Closes the log properly, and opens it again.
    pub(super) fn restart(self, dir: &Path, route: WriteRoute) -> BenchLog {
        let BenchLog { wal, payloads, groups, kept_max, ahead } = self;
        drop(ahead);
        wal.close().expect("closes");
        let (wal, _) = open_with(dir, route);
        let ahead = Ahead::start(wal.preparer());
        BenchLog { wal, payloads, groups, kept_max, ahead }
    }

    /// Appends `count` entries to each of the first `groups` groups, as a single batch.
    pub fn append(&mut self, groups: u64, count: usize) {
        let kept_max = (self.kept_max / (groups * PAYLOAD as u64)).max(1);
        // Groups start with different amounts of data, so that they aren't all compacted at once.
        for n in self.groups.len() as u64..groups {
            self.groups.push(LogGroup { last: 0, kept: n * kept_max / groups });
        }
        let mut batch = Vec::with_capacity(groups as usize);
        for group in &mut self.groups[..groups as usize] {
            let is_due = group.kept >= kept_max && group.last > 0;
            let compact = is_due.then(|| LogId::new(TERM, group.last));
            batch.push((self.payloads.entries(group.last + 1, count), compact));
            group.last += count as Index;
            group.kept = count as u64 + if is_due { 0 } else { group.kept };
        }
        let records: Vec<_> = (1..)
            .map(RegionId)
            .zip(&batch)
            .map(|(id, (entries, compact))| GroupRecord {
                compact: *compact,
                ..GroupRecord::new(id, entries)
            })
            .collect();
        self.wal.append(&records).expect("appends");
        self.see_to_the_next();
    }

    /// Makes all appended entries durable.
    pub fn sync(&mut self) {
        self.wal.sync().expect("syncs");
        self.collect();
    }

    /// Deletes obsolete segments. We don't need to sync first, because all compacted
    /// entries already are.
    pub fn collect(&mut self) {
        while self.wal.collect().expect("collects") {}
        self.see_to_the_next();
    }

    fn see_to_the_next(&self) {
        if self.wal.wants_segment() {
            self.ahead.nudge();
        }
    }
}

/// Opens the log in `dir`, and returns it with its number of entries.
#[must_use]
pub fn open_with(dir: &Path, route: WriteRoute) -> (Wal, u64) {
    let disk = DirDisk::open_with(dir, route).expect("a directory can be made");
    let (store, cluster) = (StoreId(1), ClusterId(1));
    let identity = Identity { store, cluster, generation: 1, reached: None };
    let opened = Wal::open(Arc::new(disk), &identity, WalOptions::default());
    let (wal, recovered) = opened.expect("the log opens");
    let entries = recovered.groups.values().map(|group| group.last - group.compacted.index);
    (wal, entries.sum())
}
