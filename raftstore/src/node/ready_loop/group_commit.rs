//! Group commit: decides how long proposals wait, so that clients that were answered together share
//! a write. `docs/tour/4-ready-loop.md` has a timeline.
//!
//! Proposals wait while others are *expected*: one for each that has just been committed, and those
//! of the last write, once they are. A lone client is the only one expected, so it never waits.
//! Independent clients don't come back because they were answered. Waiting for them is in vain, and
//! each time that happens, more writes go without a wait.
//!
//! The disk stays idle for at most three quarters of a sync, and not at all once 1,024 proposals are
//! there. After a few waits in vain, only one write in 129 tries it. The others pause for a
//! sixteenth of a slow sync, which keeps the followers in step.
//!
//! Any wait also ends once 256 KiB have gathered. These numbers don't limit a batch. Proposals are
//! still held while the disk is busy and a commit is pending, so independent writes can be held the
//! longest.
//!
//! All times are in microseconds.

use crate::store::Load;

/// A larger batch gains less from one sync than it loses by leaving the disk and the CPU idle.
const BATCH_PROPOSALS_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 256 << 10;

/// A shorter sync counts as this long, since clients need about half of that to come back.
const SYNC_MICROS_MIN: u64 = 100;
/// A longer one counts as this long, so that a stall doesn't lead to long waits.
const SYNC_MICROS_MAX: u64 = 10_000;
/// From here on, the rest of a sync costs a reply more than waking two threads for it does.
const SLOW_SYNC_MICROS: u64 = 500;

/// Each wait in vain multiplies the writes until the next one. A success only halves them.
const REST_FACTOR: u32 = 4;
const REST_WRITES_MAX: u32 = 128;

#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    /// A moving average.
    sync_time: u64,
    /// Clients that were answered, and have yet to propose again.
    returning: usize,
    committed_at: u64,
    released_at: u64,
    /// Since when the disk has been idle for the sake of a larger batch.
    waits_since: Option<u64>,
    /// The writes that go without a wait after the next one in vain, and those that are left now.
    next_rest: u32,
    rest: u32,
}

/// What the log is doing, apart from the proposals that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogState {
    Idle,
    /// A write begins in any case.
    Due,
    Writing,
}

impl GroupCommit {
    pub(crate) fn synced(&mut self, time: u64) {
        self.sync_time = (7 * self.sync_time + time.clamp(SYNC_MICROS_MIN, SYNC_MICROS_MAX)) / 8;
    }

    pub(crate) fn is_sync_slow(&self) -> bool {
        self.sync_time >= SLOW_SYNC_MICROS
    }

    /// Returns until when to hold the proposals, or `None` if they enter the log now.
    pub(crate) fn hold_until(&mut self, load: Load, log: LogState, now: u64) -> Option<u64> {
        self.count_returning(load, now);
        if load.gathered == 0 {
            return None;
        }

        // After two syncs, it's the network or another store that keeps a commit waiting.
        let commit_by = self.released_at + 2 * self.sync_time;
        let awaits_commit = load.awaits_commit && now < commit_by;
        let expects_more = (self.returning > 0 || awaits_commit) && load.bytes < BATCH_BYTES_MAX;
        let is_complete = !expects_more || load.gathered >= BATCH_PROPOSALS_MAX;
        let until = match log {
            LogState::Writing if expects_more => Some(commit_by),
            LogState::Idle if !is_complete => {
                Some(*self.waits_since.get_or_insert(now) + self.patience(awaits_commit))
            }
            _ => None,
        };

        let until = until.filter(|until| now < *until);
        if until.is_none() {
            self.release(is_complete, now);
        }
        until
    }

    /// Returns how long the disk may be idle.
    fn patience(&self, awaits_commit: bool) -> u64 {
        match self.rest {
            // Enough to join the last write's clients if a round trip takes half a sync.
            0 => self.sync_time * 3 / 4,
            // Without any pause, a follower that is late for one sync stays late for all that follow.
            _ if awaits_commit && self.is_sync_slow() => self.sync_time / 16,
            _ => 0,
        }
    }

    fn count_returning(&mut self, load: Load, now: u64) {
        if self.committed_at + 2 * self.sync_time <= now {
            self.returning = 0;
        }
        self.returning = self.returning.saturating_sub(load.arrived) + load.committed;
        if load.committed > 0 {
            self.committed_at = now;
        }
    }

    fn release(&mut self, is_complete: bool, now: u64) {
        self.released_at = now;
        if !is_complete {
            self.returning = 0;
        }

        match self.waits_since.take() {
            _ if self.rest > 0 => self.rest -= 1,
            None => {}
            Some(_) if is_complete => self.next_rest /= 2,
            Some(_) => {
                self.rest = self.next_rest;
                self.next_rest = (self.next_rest * REST_FACTOR).clamp(2, REST_WRITES_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;

    /// Returns until when these proposals are held, just after some clients were answered.
    fn held(answered: usize, gathered: usize, bytes: usize, log: LogState) -> Option<u64> {
        let mut group_commit =
            GroupCommit { sync_time: 1000, released_at: NOW, ..GroupCommit::default() };
        group_commit.hold_until(Load { committed: answered, ..Load::default() }, log, NOW);
        group_commit.hold_until(
            Load { gathered, arrived: gathered, bytes, ..Load::default() },
            log,
            NOW,
        )
    }

    #[test]
    fn proposals_wait_for_part_of_a_sync_unless_the_batch_is_complete_or_large() {
        assert_eq!(held(8, 7, 0, LogState::Idle), Some(NOW + 750));
        assert_eq!(held(8, 8, 0, LogState::Idle), None);
        assert_eq!(held(1000, BATCH_PROPOSALS_MAX, 0, LogState::Idle), None);
        assert_eq!(held(8, 7, BATCH_BYTES_MAX, LogState::Idle), None);
    }

    #[test]
    fn they_join_a_write_that_is_due_and_do_not_wait_for_one_that_hangs() {
        assert_eq!(held(8, 7, 0, LogState::Due), None);
        assert_eq!(held(8, 7, 0, LogState::Writing), Some(NOW + 2000));
        assert_eq!(held(1, 1, 0, LogState::Writing), None);
    }

    #[test]
    fn a_client_is_expected_for_two_syncs() {
        for (later, is_held) in [(1999, true), (2000, false)] {
            let mut group_commit = GroupCommit { sync_time: 1000, ..GroupCommit::default() };
            group_commit.hold_until(Load { committed: 2, ..Load::default() }, LogState::Idle, NOW);
            let load = Load { gathered: 1, arrived: 1, ..Load::default() };
            assert_eq!(
                group_commit.hold_until(load, LogState::Idle, NOW + later).is_some(),
                is_held
            );
        }
    }

    #[test]
    fn while_waits_are_rare_the_disk_only_pauses_briefly_for_a_commit() {
        let resting = |sync_time| GroupCommit { sync_time, rest: 1, ..GroupCommit::default() };
        assert_eq!(resting(1600).patience(true), 100);
        assert_eq!(resting(1600).patience(false), 0);
        assert_eq!(resting(160).patience(true), 0);
    }

    #[test]
    fn waits_in_vain_become_rare() {
        let mut group_commit = GroupCommit { sync_time: 1000, ..GroupCommit::default() };
        let load = Load { gathered: 1, committed: 2, ..Load::default() };
        let waits = (0..400).filter(|write| {
            let until = group_commit.hold_until(load, LogState::Idle, write * 1500);
            until
                .is_some_and(|until| group_commit.hold_until(load, LogState::Idle, until).is_none())
        });
        assert_eq!(waits.collect::<Vec<_>>(), [0, 1, 4, 13, 46, 175, 304]);
    }

    #[test]
    fn they_also_do_if_every_other_wait_succeeds() {
        let mut group_commit = GroupCommit::default();
        for wait in 0..21 {
            (group_commit.waits_since, group_commit.rest) = (Some(NOW), 0);
            group_commit.release(wait % 2 == 1, NOW);
        }
        assert_eq!(group_commit.rest, REST_WRITES_MAX / 2);
    }
}
