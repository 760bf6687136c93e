//! Adds the waiting and the metrics of a real node to the write of a [`Work`], and deletes old log files.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::state::FULL_DISK_PAUSE_MICROS;
use super::write::{SyncedWork, Work, room_after};
use crate::machine::Machine;
use crate::mailbox::Queue;
use crate::node::handle::NodeInner;
use crate::node::{RESTORE_PERIOD, now};
use crate::wal::{Wal, WalError};

/// The log of a running node. Each error that it returns is fatal.
pub(crate) struct LogWriter<'a, M: Machine> {
    pub(crate) wal: &'a mut Wal,
    pub(crate) node: &'a NodeInner<M>,
    /// Closed when the node ends, which interrupts any wait for the disk.
    pub(crate) running: &'a Queue<()>,
}

impl<M: Machine> LogWriter<'_, M> {
    /// Appends one record for each batch, and returns how long that took. Waits while the disk is
    /// full or lacks files.
    pub(crate) fn append(&mut self, work: &mut Work<M>) -> Result<u64, WalError> {
        let LogWriter { node, running, .. } = *self;
        let counts = &node.counts.log;
        if work.batches().is_empty() {
            return Ok(0);
        }

        let (bytes, time) = self.timed(|wal| {
            while node.lacks_files.load(Ordering::Relaxed) {
                if running.sleep(Instant::now() + RESTORE_PERIOD) {
                    node.disk
                        .restore()
                        .map_err(|why| WalError::io("restore lost files", "", why))?;
                    break;
                }
            }

            let pause = Duration::from_micros(FULL_DISK_PAUSE_MICROS);
            loop {
                let appended = work.append(wal, |_, outcome| match outcome {
                    Ok(_) => _ = counts.appends.fetch_add(1, Ordering::Relaxed),
                    Err(WalError::Full { .. }) => {
                        counts.ran_out_of_space.store(true, Ordering::Relaxed);
                    }
                    Err(_) => _ = counts.write_failures.fetch_add(1, Ordering::Relaxed),
                });
                let mut room = counts.room.lock();
                *room = room_after(&appended, *room);
                drop(room);

                let is_full = matches!(appended, Err(WalError::Full { .. }));
                if !is_full || running.sleep(Instant::now() + pause) {
                    return appended;
                }
            }
        })?;

        if bytes > 0 {
            counts.batch_bytes.record(bytes);
        }
        Ok(time)
    }

    /// Calls [`Work::sync`], and also returns how long that took.
    pub(crate) fn sync(&mut self, work: Work<M>) -> Result<(SyncedWork, u64), WalError> {
        let (claim, counts) = (&self.node.claim, &self.node.counts.log);
        if !work.must_sync() {
            return Ok((work.sync(self.wal, claim)?, 0));
        }

        counts.syncs.fetch_add(1, Ordering::Relaxed);
        let (synced, time) = self.timed(|wal| work.sync(wal, claim)).inspect_err(|_| {
            counts.sync_failures.fetch_add(1, Ordering::Relaxed);
        })?;
        counts.sync_times.record_time(Duration::from_micros(time));
        Ok((synced, time))
    }

    /// Calls [`Work::clean_up`], and publishes the new size of the log.
    pub(crate) fn clean_up(&mut self, work: &mut Work<M>) -> Result<(), WalError> {
        let node = self.node;
        if node.lacks_files.load(Ordering::Relaxed) {
            return Ok(());
        }

        self.timed(|wal| work.clean_up(wal))?;
        node.counts.log.wants_segment.store(self.wal.wants_segment(), Ordering::Relaxed);
        node.counts.log.show(&self.wal.stats());
        Ok(())
    }

    /// Also returns the microseconds that some I/O takes. Meanwhile, a stall counts against the disk.
    fn timed<T>(
        &mut self,
        io: impl FnOnce(&mut Wal) -> Result<T, WalError>,
    ) -> Result<(T, u64), WalError> {
        let began = now();
        self.node.counts.log.is_writing.store(true, Ordering::Relaxed);
        let result = io(self.wal)?;
        self.node.counts.log.is_writing.store(false, Ordering::Relaxed);
        Ok((result, now() - began))
    }
}
