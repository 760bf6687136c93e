//! Writes the batches of the main loop to the log, and deletes old log files.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::RESTORE_PERIOD;
use super::control::FULL_DISK_PAUSE_MICROS;
use super::handle::NodeInner;
use super::metrics::LogCounts;
use crate::machine::Machine;
use crate::store::{Batch, WrittenBatch};
use crate::wal::{Wal, WalError};

/// Writes and syncs batches.
///
/// Waits while the disk is full or lacks files, until `sleep` returns true. All other errors are fatal.
pub(super) fn write<M: Machine>(
    wal: &mut Wal,
    batches: Vec<Batch>,
    node: &NodeInner<M>,
    sleep: impl Fn(Instant) -> bool,
) -> Result<Vec<WrittenBatch>, WalError> {
    while node.lacks_files.load(Ordering::Relaxed) {
        if sleep(Instant::now() + RESTORE_PERIOD) {
            node.disk.restore().map_err(|error| WalError::io("restore lost files", "", error))?;
            break;
        }
    }

    let (counts, before) = (&node.counts.log, wal.written_bytes());
    for records in batches.iter().map(Batch::records).filter(|records| !records.is_empty()) {
        while let Err(error) = wal.append(&records) {
            if !matches!(error, WalError::Full { .. }) {
                counts.write_failures.fetch_add(1, Ordering::Relaxed);
                return Err(error);
            }
            counts.room.lock().bytes = 0;
            if sleep(Instant::now() + Duration::from_micros(FULL_DISK_PAUSE_MICROS)) {
                return Err(error);
            }
        }
        counts.appends.fetch_add(1, Ordering::Relaxed);
    }
    let bytes = wal.written_bytes() - before;
    if bytes > 0 {
        counts.batch_bytes.record(bytes);
        // A rough estimate until the next tick, which includes the unused end of a segment.
        let mut room = counts.room.lock();
        room.bytes = room.bytes.saturating_sub(2 * bytes);
    }
    if batches.iter().any(Batch::must_sync) {
        counts.syncs.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let durable = wal.sync().inspect_err(|_| {
            counts.sync_failures.fetch_add(1, Ordering::Relaxed);
        })?;
        counts.sync_times.record_time(began.elapsed());
        node.claim.set_durable(durable);
    }
    Ok(batches.into_iter().map(Batch::synced).collect())
}

/// Deletes log files that are no longer needed.
pub(super) fn collect(wal: &mut Wal, counts: &LogCounts) -> Result<(), WalError> {
    let collected = loop {
        match wal.collect() {
            Ok(true) => {}
            // We'd need to copy live records first, but don't have any space for that.
            // Try again later.
            Ok(false) | Err(WalError::Full { .. }) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    counts.wants_segment.store(wal.wants_segment(), Ordering::Relaxed);
    counts.show(&wal.stats());
    collected
}
