//! The write of one pass: append, sync, and only then report.
//!
//! ```text
//! begin_work ──► Work ── append, sync ──► SyncedWork ──► end_work
//! ```
//!
//! The report releases the votes and acknowledgements, and only [`Work::sync`] makes what it
//! takes. So a loop that reports before it syncs doesn't compile. The threads and the simulator both
//! write through this file, so each simulated power failure tests the code that is shipped.

use crate::applier::Task;
use crate::identity::Claim;
use crate::machine::Machine;
use crate::store::Batch;
use crate::wal::{GroupRecord, LogRoom, Lsn, Wal, WalError};

/// What the loop's own thread does between two rounds, in this order.
pub struct Work<M: Machine> {
    pub tasks: Vec<Task<M>>,
    /// Whether to look for log files that are obsolete.
    pub cleans_up: bool,
    /// The most files that this may retire.
    pub(super) files_max: u64,
    cleaning: CleaningDebt,
    batches: Vec<Batch>,
    /// This many of the batches are in the log, where they take this much space.
    appended: usize,
    bytes: u64,
    must_sync: bool,
    /// Whether replies to earlier appends wake the stand-in meanwhile.
    pub is_reply_urgent: bool,
}

/// The proof that a work's batches are as durable as they have to be.
#[must_use = "what is written must be reported, or the groups stall"]
pub struct SyncedWork {
    batches: Vec<Batch>,
    has_synced: bool,
    pub(super) cleaning: CleaningDebt,
}

/// The cleaning that a work leaves to later ones.
#[derive(Clone, Copy, Default)]
pub(super) struct CleaningDebt {
    /// It has stopped at its limit of files.
    pub(super) is_unfinished: bool,
    /// The number of segments that its batches have started.
    pub(super) new_segments: u64,
}

impl<M: Machine> Work<M> {
    /// Returns a work that only writes.
    pub(super) fn new(batches: Vec<Batch>, must_sync: bool) -> Work<M> {
        let tasks = Vec::new();
        Work {
            tasks,
            cleans_up: false,
            files_max: u64::MAX,
            cleaning: CleaningDebt::default(),
            batches,
            appended: 0,
            bytes: 0,
            must_sync,
            is_reply_urgent: false,
        }
    }

    pub fn batches(&self) -> &[Batch] {
        &self.batches
    }

    #[must_use]
    pub fn must_sync(&self) -> bool {
        self.must_sync
    }

    /// Retires obsolete log files. Returns whether none of those is left.
    pub fn clean_up(&mut self, wal: &mut Wal) -> Result<bool, WalError> {
        for _ in 0..self.files_max {
            match wal.collect() {
                Ok(true) => {}
                Ok(false) => return Ok(true),
                // There is no space to copy live records. The cleanup after the next write tries again.
                Err(WalError::Full { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        self.cleaning.is_unfinished = true;
        Ok(false)
    }

    /// Returns whether [`Work::clean_up`] has stopped at its limit of files.
    #[must_use]
    pub fn has_more_to_clean(&self) -> bool {
        self.cleaning.is_unfinished
    }

    /// Appends one record for each batch, and returns their size. `observe` sees each attempt.
    /// After [`WalError::Full`], the next call resumes with the batch that didn't fit.
    pub fn append(
        &mut self,
        wal: &mut Wal,
        mut observe: impl FnMut(&[GroupRecord<'_>], &Result<Lsn, WalError>),
    ) -> Result<u64, WalError> {
        for batch in &self.batches[self.appended..] {
            let records = batch.records();
            if !records.is_empty() {
                let before = wal.written_bytes();
                let segment = wal.active_segment();
                let outcome = wal.append(&records);
                observe(&records, &outcome);
                outcome?;
                self.bytes += wal.written_bytes() - before;
                self.cleaning.new_segments += wal.active_segment() - segment;
            }
            self.appended += 1;
        }
        Ok(self.bytes)
    }

    /// Makes the appended batches durable, unless none of them needs that.
    pub fn sync(self, wal: &mut Wal, claim: &Claim) -> Result<SyncedWork, WalError> {
        assert_eq!(self.appended, self.batches.len(), "all batches are appended before the sync");
        if self.must_sync {
            wal.sync()?;
            // Messages carry this position, so that other stores notice if this one loses its log.
            claim.set_durable(wal.durable());
        }
        Ok(SyncedWork {
            batches: self.batches,
            has_synced: self.must_sync,
            cleaning: self.cleaning,
        })
    }
}

impl SyncedWork {
    pub(crate) fn has_synced(&self) -> bool {
        self.has_synced
    }

    pub(super) fn into_batches(self) -> Vec<Batch> {
        self.batches
    }
}

/// Estimates the log's room after [`Work::append`], until the next tick measures it.
#[must_use]
pub fn room_after(appended: &Result<u64, WalError>, room: LogRoom) -> LogRoom {
    // Twice the size leaves a margin for the unused end of a segment.
    let bytes = appended.as_ref().map_or(0, |bytes| room.bytes.saturating_sub(2 * bytes));
    LogRoom { bytes, ..room }
}
