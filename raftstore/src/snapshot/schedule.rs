//! Decides when a state machine saves its state, how fast, and how much disk space that needs.
//!
//! The log can only be truncated up to a saved state. The state machine writes the files, and tells
//! its [`SaveSchedule`] what has happened. Nothing here has a thread, a clock or a disk.
//!
//! **When.** A save is due once the log has grown by a minimum, and by a percentage of the size of
//! the state. Otherwise, a few changes could cause a large amount of data to be written again. If
//! the state was smaller at the last save, that size counts: new keys add as much to the state as
//! to the log, which would never catch up. On a disk that is almost full, a save is due as soon as
//! it would free space. After a failure, the schedule backs off exponentially, unless there is more
//! space in the meantime.
//!
//! **Limits near a quota.** Writes may be refused for a moment before each save, and a new save must
//! fit beside the previous one. A burst can fill the last segment before the quota is noticed. A
//! `Replica` can't tell which commands free space, so it accepts all while its log can grow. A file
//! system that reports no size, such as ramfs, counts as unlimited until a write fails.
//!
//! **Quotas.** The free space that a disk reports leaves out a user's quota. So while writes fail
//! for lack of space, our state machines take the disk to have none.
//!
//! **Pacing.** At full speed, a save would take most of the disk's time away from the log.
//! [`Pacer`] therefore spreads it over the time until the next one is due, up to two seconds. A
//! save that takes longer than that anyway has no pauses.
//!
//! That is too short to hide a large save from clients. A machine that can tell when its save holds
//! too much memory may ask for *slow* saves. While there are writes, those take 30 % of the time
//! until the next one is due, but they write at least 8 MiB per second. Meanwhile, the log grows
//! by another 30 %, so a restart just before the end of a save takes up to half as long again.
//!
//! ```text
//! tick ─► is_due? ─► begin ─► the machine writes, as the pacer allows ─► succeeded, failed or aborted
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::pace::Pace;

/// Even on a full disk, the log grows by this much between two saves.
const LOG_BYTES_LEAST: u64 = 1 << 20;

/// A small state is saved after this much log. This keeps the log of a small cluster so short that
/// it soon reuses the same few segments, and has no new ones to fill with zeros.
const LOG_BYTES_SMALL: u64 = 8 << 20;

/// Lagging followers get at least this much log, if there's space for it.
const LOG_BYTES_KEPT: u64 = 32 << 20;

/// The spare files within the log's own bound are enough for this much log between two saves. It may
/// only keep two files, and needs a spare one as soon as a segment is half full.
const LOG_BYTES_REUSED: u64 = LOG_BYTES_SMALL;

/// A save takes this long, unless the next one is due sooner. Writes may be waiting for the memory
/// or disk space that it will free.
const SAVE_MILLIS: u64 = 2000;

/// A slow save takes this percentage of the log between two saves. With a third, a restart just before
/// its end took half as long again as without slow saves.
const SLOW_PERCENT: u64 = 30;

/// A slow save writes this much per second, however slowly the log grows.
const SLOW_BYTES_PER_SECOND: u64 = 8 << 20;

/// After this many ticks without an entry, the writes have stopped. A stall of the disk is shorter.
const IDLE_TICKS: u32 = 10;

/// The disk is almost full with less free space than this, on top of twice the next file.
pub(crate) const FREE_BYTES_LOW: u64 = 128 << 20;

/// The ticks to wait after a failure. Doubled for each further failure, up to the limit.
const RETRY_TICKS: u32 = 64;
const RETRY_TICKS_MAX: u32 = 4096;

/// Under a quota, the wait stays short, since only another attempt can show that there is space again.
const QUOTA_DOUBLINGS_MAX: u32 = 5;

/// The ticks that a store gets to delete the files it can spare, once a write hasn't fitted.
const SHORTAGE_TICKS: u32 = 8;

/// The sizes that a [`SaveSchedule`] goes by. Some of them take a system call, so it only asks for
/// those that it needs.
pub trait SaveSizes {
    /// Returns the size of the state, as far as it is known.
    fn state_bytes(&self) -> u64;

    /// Returns the most that the size of the state can be.
    fn state_bytes_max(&self) -> u64 {
        self.state_bytes()
    }

    /// Returns roughly the size of the next file, and never too little.
    fn next_file_bytes(&self) -> u64;

    /// Returns the size of the last complete file, or 0 if there is none.
    fn last_file_bytes(&self) -> u64;

    /// Returns how much the save in progress has written, or 0 if there is none.
    fn written_bytes(&self) -> u64;

    /// Returns the free space on the disk.
    fn free_bytes(&self) -> u64;
}

/// Returns whether the disk is almost full, so that no spare files should be kept.
#[must_use]
pub fn is_disk_low(sizes: &impl SaveSizes) -> bool {
    // A save in progress is the first of the two files.
    let (free, next) = (sizes.free_bytes(), sizes.next_file_bytes());
    free < next.saturating_sub(sizes.written_bytes()) + next + FREE_BYTES_LOW
}

/// Returns the free space to reserve, for [`Machine::checkpoint_bytes`](crate::Machine::checkpoint_bytes).
/// This covers two saves, of which the second reuses the space of the current file.
#[must_use]
pub fn reserved_bytes(sizes: &impl SaveSizes) -> u64 {
    let written = sizes.written_bytes();
    let next = sizes.next_file_bytes();
    (next + next.saturating_sub(sizes.last_file_bytes())).saturating_sub(written)
}

/// Returns how much log to retain, for [`Machine::log_bytes_max`](crate::Machine::log_bytes_max).
/// Beyond the size of the state, a snapshot is cheaper. With little free space, it is even less.
#[must_use]
pub fn log_bytes_max(sizes: &impl SaveSizes) -> u64 {
    sizes.state_bytes().max(LOG_BYTES_KEPT).min(sizes.free_bytes() / 4)
}

/// The plan for one state machine's saves, of which at most one is in progress.
#[derive(Debug)]
pub struct SaveSchedule {
    log_bytes_min: u64,
    log_percent_of_state: u32,
    is_slow: bool,
    /// The size of the entries that no save covers, including those applied on startup.
    grown: u64,
    /// The size of the state at the last save. While it is unknown, the size of the file stands in.
    saved_state_bytes: Option<u64>,
    running: Option<RunningSave>,
    /// The ticks left until the next attempt.
    wait: u32,
    /// The ticks to wait after the next failure.
    backoff: u32,
    /// If the last save didn't fit on the disk, the approximate number of bytes missing.
    lacks: Option<u64>,
    /// The number of saves in a row that didn't fit, although the disk reported enough space.
    quota_failures: u32,
    /// The ticks for which [`SaveSchedule::ran_out_of_space`] still holds.
    shortage_ticks: u32,
}

#[derive(Debug)]
struct RunningSave {
    /// [`SaveSchedule::grown`] at the start of the save.
    grown: u64,
    /// [`SaveSizes::state_bytes_max`] at the start of the save.
    state_bytes: u64,
    /// [`SaveSizes::next_file_bytes`] at the start of the save.
    file_bytes: u64,
    pacer: Arc<Pacer>,
}

impl SaveSchedule {
    /// Creates a schedule in which the log grows by `log_bytes_min` between two saves, or by twice
    /// the size of the state (but at least 8 MiB) if that's less. In any case, it grows by
    /// `log_percent_of_state` percent of the size of the state. That size is the present one, or
    /// the one at the last save if that is smaller.
    #[must_use]
    pub fn new(log_bytes_min: u64, log_percent_of_state: u32) -> SaveSchedule {
        SaveSchedule {
            log_bytes_min,
            log_percent_of_state,
            is_slow: false,
            grown: 0,
            saved_state_bytes: None,
            running: None,
            wait: 0,
            backoff: RETRY_TICKS,
            lacks: None,
            quota_failures: 0,
            shortage_ticks: 0,
        }
    }

    /// Asks for slow saves. The machine must [hurry](Self::hurry) one if memory is short, or something waits for it.
    pub fn slow_down(&mut self) {
        self.is_slow = true;
    }

    /// Notes the size of the state that was loaded on startup, before any entry was applied to it.
    pub fn loaded(&mut self, state_bytes: u64) {
        self.saved_state_bytes = Some(state_bytes);
    }

    /// Counts entries of this size as applied.
    #[inline]
    pub fn grew(&mut self, bytes: u64) {
        self.grown += bytes;
        if let Some(running) = &self.running {
            running.pacer.log_bytes.fetch_add(bytes, Ordering::Relaxed);
            running.pacer.idle_ticks.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the size of the applied entries that no save covers.
    #[must_use]
    pub fn unsaved_bytes(&self) -> u64 {
        self.grown
    }

    /// Returns whether the state has yet to be saved after an attempt that didn't fit on the disk.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.lacks.is_some()
    }

    /// Notes that the write of another file, such as a log segment, has failed for lack of space.
    pub fn ran_out_of_space(&mut self) {
        self.shortage_ticks = SHORTAGE_TICKS;
    }

    /// Returns whether writes fail for lack of space. [`SaveSizes::free_bytes`] should then be 0.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.shortage_ticks > 0 || self.exceeds_quota()
    }

    /// Returns whether a quota has prevented the last save.
    #[must_use]
    pub fn exceeds_quota(&self) -> bool {
        self.quota_failures > 0
    }

    /// Advances the time, once for each [`Machine::maintain`](crate::Machine::maintain).
    pub fn tick(&mut self, sizes: &impl SaveSizes) {
        self.wait = self.wait.saturating_sub(1);
        self.shortage_ticks = self.shortage_ticks.saturating_sub(1);

        if let Some(running) = &self.running {
            running.pacer.idle_ticks.fetch_add(1, Ordering::Relaxed);
            if is_disk_low(sizes) {
                self.hurry();
            }
        }

        let free = || if self.exceeds_quota() { 0 } else { sizes.free_bytes() };
        let lacking = || sizes.state_bytes_max().saturating_sub(free());
        if self.lacks.is_some_and(|lacks| lacking() < lacks / 8 * 7) {
            // Some data was deleted, so the save may fit now.
            self.wait = 0;
            self.quota_failures = self.quota_failures.min(1);
        }
    }

    /// Returns whether to begin a save. `log_bytes` is the size of the log written since the last.
    #[must_use]
    pub fn is_due(&self, log_bytes: u64, sizes: &impl SaveSizes) -> bool {
        if self.running.is_some() || self.wait > 0 {
            return false;
        }
        // If the last save didn't fit, keep trying: the log can't be truncated without one.
        if self.lacks.is_some() {
            return true;
        }

        let grown = log_bytes.max(self.grown);
        let is_large = grown >= self.interval_bytes(sizes);
        grown > 0 && (is_large || (is_disk_low(sizes) && frees_space(grown, sizes)))
    }

    /// Leaves out a save that is due, because the last one already covers all entries.
    pub fn skip(&mut self) {
        self.lacks = None;
        self.quota_failures = 0;
    }

    /// Begins a save of all entries applied so far, and returns its pacer. Only a save in the
    /// background gets pauses, which make it complete when the next one is due.
    pub fn begin(&mut self, sizes: &impl SaveSizes, in_background: bool) -> Arc<Pacer> {
        let mut pacer = Pacer::default();
        if in_background && !is_disk_low(sizes) {
            let log_bytes = self.interval_for(sizes.state_bytes());
            pacer.pace = Pace { bytes: sizes.next_file_bytes(), log_bytes, millis: SAVE_MILLIS };
            pacer.slow_pace = if self.is_slow { self.slow_pace(sizes) } else { Pace::default() };
        }

        let pacer = Arc::new(pacer);
        self.running = Some(RunningSave {
            grown: self.grown,
            state_bytes: sizes.state_bytes_max(),
            file_bytes: sizes.next_file_bytes(),
            pacer: Arc::clone(&pacer),
        });
        pacer
    }

    /// Stops the pacer of the save in progress, if there is one.
    pub fn stop(&self) {
        if let Some(running) = &self.running {
            running.pacer.stop();
        }
    }

    /// Lets the save in progress finish without pauses.
    pub fn hurry(&self) {
        if let Some(RunningSave { pacer, .. }) = &self.running {
            pacer.is_hurried.store(true, Ordering::Relaxed);
        }
    }

    /// Ends the save in progress, which is now durable.
    pub fn succeeded(&mut self) {
        if let Some(running) = self.running.take() {
            self.grown -= running.grown;
            self.saved_state_bytes = Some(running.state_bytes);
        }
        self.backoff = RETRY_TICKS;
        self.lacks = None;
        self.quota_failures = 0;
    }

    /// Ends the save in progress, which has failed without any harm. If the reason is a full disk,
    /// `free_bytes` is the free space after removing the unfinished file.
    pub fn failed(&mut self, free_bytes: Option<u64>) {
        self.wait = self.backoff;
        self.backoff = (2 * self.backoff).min(RETRY_TICKS_MAX);

        let (Some(running), Some(free_bytes)) = (self.running.take(), free_bytes) else { return };
        if free_bytes < running.file_bytes {
            self.lacks = Some(running.state_bytes.saturating_sub(free_bytes));
            self.quota_failures = 0;
            return;
        }

        // The file should have fitted. Retry soon, since the store may still have files to spare.
        self.lacks = Some(running.state_bytes);
        self.wait = SHORTAGE_TICKS << self.quota_failures.min(QUOTA_DOUBLINGS_MAX);
        self.quota_failures += 1;
    }

    /// Ends the save in progress, as if it had never begun.
    pub fn aborted(&mut self) {
        self.running = None;
    }

    /// Returns how many bytes of retired segments the log should keep beyond its own bound. It needs
    /// them again before the next save, and would otherwise fill new ones with zeros.
    #[must_use]
    pub fn spare_log_bytes(&self, sizes: &impl SaveSizes) -> u64 {
        let bytes = self.interval_bytes(sizes).saturating_sub(LOG_BYTES_REUSED);
        if bytes == 0 || is_disk_low(sizes) { 0 } else { bytes }
    }

    fn slow_pace(&self, sizes: &impl SaveSizes) -> Pace {
        // Only entries count here, so with the padding of small batches, fewer of them make a save due.
        // A save that begins late, as after a restart, has to make up for that.
        let (bytes, interval) = (sizes.next_file_bytes(), self.interval_bytes(sizes));
        let left =
            interval.saturating_add(interval / 100 * SLOW_PERCENT).saturating_sub(self.grown);
        let log_bytes = left.min(self.grown / 100 * SLOW_PERCENT);
        Pace { bytes, log_bytes, millis: bytes / (SLOW_BYTES_PER_SECOND / 1000) }
    }

    /// Returns how much the log grows between the last save and the next.
    fn interval_bytes(&self, sizes: &impl SaveSizes) -> u64 {
        let saved = self.saved_state_bytes.unwrap_or_else(|| sizes.last_file_bytes());
        self.interval_for(sizes.state_bytes().min(saved))
    }

    fn interval_for(&self, state: u64) -> u64 {
        let small = (2 * state).max(LOG_BYTES_SMALL);
        self.log_bytes_min.min(small).max(state / 100 * u64::from(self.log_percent_of_state))
    }
}

/// Returns true if a save would free space, because the log can't grow much further, or the state
/// is now much smaller than the last file.
fn frees_space(grown: u64, sizes: &impl SaveSizes) -> bool {
    let room = sizes.free_bytes().saturating_sub(reserved_bytes(sizes));
    grown >= (room / 4).max(LOG_BYTES_LEAST)
        || sizes.last_file_bytes() / 2 >= sizes.next_file_bytes()
}

/// The pace of one save, shared with the thread that writes it. `Pacer::default()` never pauses.
#[derive(Debug, Default)]
pub struct Pacer {
    is_stopped: AtomicBool,
    is_hurried: AtomicBool,
    pace: Pace,
    /// Adds further pauses while there are writes.
    slow_pace: Pace,
    /// The growth of the log since the save began, and the ticks since it last grew.
    log_bytes: AtomicU64,
    idle_ticks: AtomicU32,
}

impl Pacer {
    const PAUSE_MILLIS: u64 = 2;
    /// Each pause costs a wakeup, and a slow save has many.
    const SLOW_PAUSE_MILLIS: u64 = 10;

    /// Returns how long to sleep before asking again, if the save has made more progress than both
    /// the log and the clock. It has written `written` bytes in `elapsed_millis`.
    #[must_use]
    pub fn pause_millis(&self, written: u64, elapsed_millis: u128) -> Option<u64> {
        let log_bytes = self.log_bytes.load(Ordering::Relaxed);
        // The file may turn out larger than expected.
        let is_ahead =
            |pace: Pace| pace.is_ahead(written.min(pace.bytes), log_bytes, elapsed_millis);

        if self.is_stopped() || self.is_hurried.load(Ordering::Relaxed) {
            None
        } else if is_ahead(self.slow_pace) && self.idle_ticks.load(Ordering::Relaxed) < IDLE_TICKS {
            Some(Pacer::SLOW_PAUSE_MILLIS)
        } else {
            is_ahead(self.pace).then_some(Pacer::PAUSE_MILLIS)
        }
    }

    /// Returns whether a slow save is ahead. It can then afford the CPU time of more and smaller syncs.
    #[must_use]
    pub fn has_time_to_spare(&self, written: u64, elapsed_millis: u128) -> bool {
        self.pause_millis(written, elapsed_millis) == Some(Pacer::SLOW_PAUSE_MILLIS)
    }

    /// Ends all pauses, because the state machine is waiting. The writer may also give up.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests;
