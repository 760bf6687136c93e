//! Counters for all parts of a store.
//!
//! The ready loop has plain counters ([`Counters`]), which are copied here on each tick. All other
//! threads use atomics, and to avoid false sharing, each thread has its own cache lines.
//!
//! | counters | updated by |
//! |---|---|
//! | the log | the threads that write the log |
//! | the state machine | the threads that run it |
//! | snapshots | the threads that send and receive snapshots |
//! | requests and messages | the threads that handle clients and other stores |
//!
//! Reads aren't atomic as a whole, so the values may not quite match each other.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::monitor::stages::StageCounts;
use crate::store::Counters;
use crate::wal::{LogRoom, WalStats};

/// Clients notice if applying an entry takes longer than this.
pub const SLOW_APPLY: Duration = Duration::from_millis(100);

/// Buckets for times, from 2^14 ns (16 µs) to 2^33 ns (8.6 s).
const TIMES: (u32, usize) = (14, 20);
/// Buckets for sizes, from 256 bytes to 16 MiB.
const SIZES: (u32, usize) = (8, 17);
/// Including the one for anything larger.
const BUCKETS_MAX: usize = 21;

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// A histogram whose buckets double in size.
#[derive(Debug)]
pub(crate) struct Histogram {
    buckets: [AtomicU64; BUCKETS_MAX],
    sum: AtomicU64,
    /// The end of the first bucket as a power of two, and the number of buckets.
    bounds: (u32, usize),
}

impl Histogram {
    pub(crate) const fn of_times() -> Histogram {
        Histogram::with(TIMES)
    }

    pub(crate) const fn of_sizes() -> Histogram {
        Histogram::with(SIZES)
    }

    const fn with(bounds: (u32, usize)) -> Histogram {
        let buckets = [const { AtomicU64::new(0) }; BUCKETS_MAX];
        Histogram { buckets, sum: AtomicU64::new(0), bounds }
    }

    fn bucket(&self, value: u64) -> &AtomicU64 {
        let (first, count) = self.bounds;
        // Round up to a power of two.
        let power = u64::BITS - value.saturating_sub(1).leading_zeros();
        &self.buckets[(power.saturating_sub(first) as usize).min(count)]
    }

    pub(crate) fn record(&self, value: u64) {
        self.bucket(value).fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    pub(crate) fn record_time(&self, took: Duration) {
        self.record(nanos(took));
    }

    pub(super) fn view(&self) -> HistogramView {
        let (first, count) = self.bounds;
        let load = |bucket: &AtomicU64| bucket.load(Ordering::Relaxed);
        let bound = |k: usize| 1 << (first + k as u32);
        let within = self.buckets[..count].iter().enumerate();
        HistogramView {
            buckets: within.map(|(k, bucket)| (bound(k), load(bucket))).collect(),
            beyond: load(&self.buckets[count]),
            sum: load(&self.sum),
        }
    }
}

/// The contents of a histogram, in nanoseconds for times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistogramView {
    /// The upper bound of each bucket, and the number of values in it.
    pub buckets: Vec<(u64, u64)>,
    /// Values larger than that.
    pub beyond: u64,
    pub sum: u64,
}

impl HistogramView {
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, count)| count).sum::<u64>() + self.beyond
    }
}

/// Only used for metrics.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) log: LogCounts,
    pub(crate) apply: ApplyCounts,
    pub(crate) snapshots: SnapshotCounts,
    pub(crate) traffic: TrafficCounts,
    pub(crate) stages: StageCounts,
}

#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct LogCounts {
    pub(crate) appends: AtomicU64,
    pub(crate) syncs: AtomicU64,
    pub(crate) sync_failures: AtomicU64,
    pub(crate) write_failures: AtomicU64,
    pub(crate) bytes: AtomicU64,
    /// A spare log file should be created.
    pub(crate) wants_segment: AtomicBool,
    /// The log may have more spare files than it is allowed now.
    pub(crate) has_surplus: AtomicBool,
    /// A segment or a snapshot hasn't fitted on the disk since the state machine's last tick.
    pub(crate) ran_out_of_space: AtomicBool,
    pub(crate) room: Mutex<LogRoom>,
    pub(crate) free_bytes: AtomicU64,
    pub(crate) is_disk_full: AtomicBool,
    /// The loop's thread is waiting for the disk.
    pub(crate) is_writing: AtomicBool,
    /// How long the oldest unfinished write has been waiting.
    pub(crate) oldest_write_millis: AtomicU64,
    pub(crate) sync_times: Histogram,
    /// Size of log writes.
    pub(crate) batch_bytes: Histogram,
    sizes: [AtomicU64; 6],
}

impl Default for LogCounts {
    fn default() -> LogCounts {
        LogCounts {
            appends: AtomicU64::default(),
            syncs: AtomicU64::default(),
            sync_failures: AtomicU64::default(),
            write_failures: AtomicU64::default(),
            bytes: AtomicU64::default(),
            wants_segment: AtomicBool::default(),
            has_surplus: AtomicBool::default(),
            ran_out_of_space: AtomicBool::default(),
            room: Mutex::new(LogRoom::UNLIMITED),
            free_bytes: AtomicU64::new(u64::MAX),
            is_disk_full: AtomicBool::default(),
            is_writing: AtomicBool::default(),
            oldest_write_millis: AtomicU64::default(),
            sync_times: Histogram::of_times(),
            batch_bytes: Histogram::of_sizes(),
            sizes: Default::default(),
        }
    }
}

impl LogCounts {
    /// Updates the gauges for the size of the log.
    pub(crate) fn show(&self, stats: &WalStats) {
        self.bytes.store(stats.bytes, Ordering::Relaxed);
        let values = [
            stats.segments_started,
            stats.segments_dropped,
            stats.carried_bytes,
            stats.segments,
            stats.file_bytes,
            stats.live_bytes,
        ];
        for (size, value) in self.sizes.iter().zip(values) {
            size.store(value, Ordering::Relaxed);
        }
    }

    fn shown(&self) -> LogSizes {
        let [started, dropped, carried_bytes, segments, file_bytes, live_bytes] =
            self.sizes.each_ref().map(|size| size.load(Ordering::Relaxed));
        LogSizes { started, dropped, carried_bytes, segments, file_bytes, live_bytes }
    }
}

/// Disk usage of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogSizes {
    pub started: u64,
    /// Deleted log files.
    pub dropped: u64,
    /// Bytes copied in order to free log files.
    pub carried_bytes: u64,
    pub segments: u64,
    /// All log files, including spare ones.
    pub file_bytes: u64,
    /// Data that is still needed.
    pub live_bytes: u64,
}

#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct ApplyCounts {
    pub(crate) entries: AtomicU64,
    pub(crate) slow: AtomicU64,
    pub(crate) times: Histogram,
}

impl Default for ApplyCounts {
    fn default() -> ApplyCounts {
        let (entries, slow) = (AtomicU64::default(), AtomicU64::default());
        ApplyCounts { entries, slow, times: Histogram::of_times() }
    }
}

impl ApplyCounts {
    pub(crate) fn applied(&self, entries: usize, took: Duration) {
        self.times.record_time(took);
        self.entries.fetch_add(entries as u64, Ordering::Relaxed);
        self.slow.fetch_add(u64::from(took >= SLOW_APPLY), Ordering::Relaxed);
    }
}

#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct SnapshotCounts {
    pub(crate) bytes_sent: AtomicU64,
    pub(crate) bytes_received: AtomicU64,
    /// Transfers that were aborted.
    pub(crate) receive_failures: AtomicU64,
    pub(crate) send_times: Histogram,
    pub(crate) receive_times: Histogram,
}

impl Default for SnapshotCounts {
    fn default() -> SnapshotCounts {
        SnapshotCounts {
            bytes_sent: AtomicU64::default(),
            bytes_received: AtomicU64::default(),
            receive_failures: AtomicU64::default(),
            send_times: Histogram::of_times(),
            receive_times: Histogram::of_times(),
        }
    }
}

#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct TrafficCounts {
    pub(crate) busy: AtomicU64,
    pub(crate) messages_dropped: AtomicU64,
}

/// Counters of a node, starting at 0 when it does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeCounters {
    pub store: Counters,
    pub appends: u64,
    pub syncs: u64,
    /// The first one stops the store.
    pub sync_failures: u64,
    /// A full disk doesn't count.
    pub write_failures: u64,
    pub log_bytes: u64,
    /// Writes are refused because this disk is almost full, or those of too many followers.
    pub is_disk_full: bool,
    /// How long the oldest unfinished write has been waiting.
    pub oldest_write_millis: u64,
    pub applied: u64,
    /// The number of times that applying entries took longer than [`SLOW_APPLY`].
    pub slow_applies: u64,
    /// Commands and reads rejected due to overload.
    pub busy: u64,
    /// Raft messages dropped because of a full queue or a missing connection.
    pub messages_dropped: u64,
    pub snapshot_bytes_sent: u64,
    pub snapshot_bytes_received: u64,
    /// Transfers that were aborted.
    pub snapshot_receive_failures: u64,
}

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeMetrics {
    pub counters: NodeCounters,
    pub log: LogSizes,
    pub sync_times: HistogramView,
    pub batch_bytes: HistogramView,
    /// Time to apply entries.
    pub apply_times: HistogramView,
    /// Where the time of a leader's writes goes, by the stages in `docs/server/metrics.md`.
    pub write_stages: Vec<(&'static str, HistogramView)>,
    pub send_times: HistogramView,
    pub receive_times: HistogramView,
    /// Snapshots being received right now.
    pub receiving: u64,
    pub reading: u64,
    pub is_failed: bool,
    /// When the certificate of the store stops working. The owner of the certificates sets this.
    pub certificate_expiry: Option<std::time::SystemTime>,
}

impl Counts {
    /// Adds the counters of the ready loop.
    pub(crate) fn counters(&self, store: Counters) -> NodeCounters {
        let Counts { log, apply, snapshots, traffic, .. } = self;
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        NodeCounters {
            store,
            appends: load(&log.appends),
            syncs: load(&log.syncs),
            sync_failures: load(&log.sync_failures),
            write_failures: load(&log.write_failures),
            log_bytes: load(&log.bytes),
            is_disk_full: log.is_disk_full.load(Ordering::Relaxed),
            oldest_write_millis: load(&log.oldest_write_millis),
            applied: load(&apply.entries),
            slow_applies: load(&apply.slow),
            busy: load(&traffic.busy),
            messages_dropped: load(&traffic.messages_dropped),
            snapshot_bytes_sent: load(&snapshots.bytes_sent),
            snapshot_bytes_received: load(&snapshots.bytes_received),
            snapshot_receive_failures: load(&snapshots.receive_failures),
        }
    }

    /// Returns all metrics except for `receiving`, `reading` and `is_failed` (these are up
    /// to the caller).
    pub(crate) fn metrics(&self, store: Counters) -> NodeMetrics {
        NodeMetrics {
            certificate_expiry: None,
            counters: self.counters(store),
            log: self.log.shown(),
            sync_times: self.log.sync_times.view(),
            batch_bytes: self.log.batch_bytes.view(),
            apply_times: self.apply.times.view(),
            write_stages: self.stages.view(),
            send_times: self.snapshots.send_times.view(),
            receive_times: self.snapshots.receive_times.view(),
            receiving: 0,
            reading: 0,
            is_failed: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_counts_in_the_first_bucket_that_holds_it() {
        let sizes = Histogram::of_sizes();
        for value in [0, 1, 255, 256, 257, 512, 513, 1 << 24, (1 << 24) + 1, 1 << 63] {
            sizes.record(value);
        }
        let view = sizes.view();
        assert_eq!(view.buckets[..3], [(256, 4), (512, 2), (1024, 1)]);
        assert_eq!(view.buckets.last(), Some(&(1 << 24, 1)));
        assert_eq!((view.beyond, view.count()), (2, 10));
        let times = Histogram::of_times();
        times.record_time(Duration::from_micros(3));
        let view = times.view();
        assert_eq!((view.buckets[0].0, view.buckets.last().map(|b| b.0)), (1 << 14, Some(1 << 33)));
        assert_eq!(view.count(), 1);
    }

    /// Tries values around the end of each bucket.
    #[test]
    fn bounds_double_and_are_included() {
        for histogram in [Histogram::of_times, Histogram::of_sizes] {
            let bounds: Vec<u64> = histogram().view().buckets.iter().map(|b| b.0).collect();
            assert!(bounds.windows(2).all(|pair| pair[1] == 2 * pair[0]), "{bounds:?}");
            for value in bounds.iter().flat_map(|bound| [bound - 1, *bound, bound + 1]) {
                let one = histogram();
                one.record(value);
                let view = one.view();
                let at = bounds.iter().position(|bound| *bound >= value);
                let found = view.buckets.iter().position(|(_, count)| *count == 1);
                assert_eq!(found, at, "{value}");
                assert_eq!((view.beyond, view.sum), (u64::from(at.is_none()), value));
            }
        }
    }

    #[test]
    fn counters_of_different_threads_share_no_cache_line() {
        assert!(std::mem::align_of::<Counts>() >= 128);
        assert_eq!(std::mem::offset_of!(Counts, apply) % 128, 0);
        assert_eq!(std::mem::offset_of!(Counts, snapshots) % 128, 0);
        assert_eq!(std::mem::offset_of!(Counts, traffic) % 128, 0);
    }
}
