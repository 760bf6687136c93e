//! Writes the batches of the ready loop to the log, and deletes old log files.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::control::FULL_DISK_PAUSE_MICROS;
use super::handle::NodeInner;
use super::{RESTORE_PERIOD, now};
use crate::identity::Claim;
use crate::machine::Machine;
use crate::mailbox::Queue;
use crate::store::Batch;
use crate::wal::{Wal, WalError};

/// The log of a running node. Each error that it returns is fatal.
pub(super) struct LogWriter<'a, M: Machine> {
    pub(super) wal: &'a mut Wal,
    pub(super) node: &'a NodeInner<M>,
    /// Closed when the node ends, which interrupts any wait for the disk.
    pub(super) running: &'a Queue<()>,
}

impl<M: Machine> LogWriter<'_, M> {
    /// Appends one record for each batch, and returns how long that took. Waits while the disk is
    /// full or lacks files.
    pub(super) fn append(&mut self, batches: &[Batch]) -> Result<u64, WalError> {
        let LogWriter { node, running, .. } = *self;
        let counts = &node.counts.log;
        if batches.is_empty() {
            return Ok(0);
        }

        self.timed(|wal| {
            while node.lacks_files.load(Ordering::Relaxed) {
                if running.sleep(Instant::now() + RESTORE_PERIOD) {
                    node.disk
                        .restore()
                        .map_err(|why| WalError::io("restore lost files", "", why))?;
                    break;
                }
            }

            let before = wal.written_bytes();
            for records in batches.iter().map(Batch::records).filter(|it| !it.is_empty()) {
                while let Err(error) = wal.append(&records) {
                    if !matches!(error, WalError::Full { .. }) {
                        counts.write_failures.fetch_add(1, Ordering::Relaxed);
                        return Err(error);
                    }
                    counts.room.lock().bytes = 0;
                    let pause = Duration::from_micros(FULL_DISK_PAUSE_MICROS);
                    if running.sleep(Instant::now() + pause) {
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
            Ok(())
        })
    }

    /// Makes all records durable, and returns how long that took.
    pub(super) fn sync(&mut self) -> Result<u64, WalError> {
        let counts = &self.node.counts.log;
        counts.syncs.fetch_add(1, Ordering::Relaxed);
        let time = self.timed(|wal| wal.sync().map(drop)).inspect_err(|_| {
            counts.sync_failures.fetch_add(1, Ordering::Relaxed);
        })?;

        counts.sync_times.record_time(Duration::from_micros(time));
        self.node.claim.set_durable(self.wal.durable());
        Ok(time)
    }

    /// Deletes the log files that are no longer needed, and updates the names of the others.
    pub(super) fn clean_up(&mut self) -> Result<(), WalError> {
        let node = self.node;
        if node.lacks_files.load(Ordering::Relaxed) {
            return Ok(());
        }

        self.timed(|wal| clean_up_log(wal, &node.claim).map(drop))?;
        node.counts.log.wants_segment.store(self.wal.wants_segment(), Ordering::Relaxed);
        node.counts.log.show(&self.wal.stats());
        Ok(())
    }

    /// Returns the microseconds that some I/O takes. Meanwhile, a stall counts against the disk.
    fn timed(
        &mut self,
        io: impl FnOnce(&mut Wal) -> Result<(), WalError>,
    ) -> Result<u64, WalError> {
        let began = now();
        self.node.counts.log.is_writing.store(true, Ordering::Relaxed);
        io(self.wal)?;
        self.node.counts.log.is_writing.store(false, Ordering::Relaxed);
        Ok(now() - began)
    }
}

/// Renames and deletes log files. Returns false if live records would have to be copied first, and
/// the disk is too full for that. The next call then tries again.
pub fn clean_up_log(wal: &mut Wal, claim: &Claim) -> Result<bool, WalError> {
    claim.rename_log(wal)?;
    loop {
        match wal.collect() {
            Ok(true) => {}
            Ok(false) => return Ok(true),
            Err(WalError::Full { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
}
