//! Decides how many commands may wait for a slow [`State`](super::State).
//!
//! A command that times out stays in the log, and still has to be applied. If commands keep coming
//! faster than that, each waits longer than the one before, until none is answered in time.
//!
//! A store is *overloaded* once an entry has waited for a whole timeout, and the backlog would take
//! most of another. It then only takes what it can apply in half a timeout. That ends when the state
//! has been idle for as long as the refused commands would have taken.
//!
//! It waits for that first late entry because a burst may well finish in time. Changes of members
//! always pass. A replica doesn't retry the refusal: each free place would go to the oldest command,
//! which has the least time left.
//!
//! A single pause, as for a copy of the state, says nothing about the next commands. So it takes two
//! slow batches in a row, and the faster of two measurements counts.

use std::collections::VecDeque;
use std::time::Duration;

use raft::Index;

/// What a store knows about the pace of its state. The caller provides all times.
#[derive(Debug, Default)]
pub(super) struct Overload {
    timeout: Duration,
    /// The commit indexes that have yet to be applied, each with the time when it was first seen.
    commits: VecDeque<(Index, Duration)>,
    is_applying: bool,
    /// When the current batch began, or up to when the idle time is counted.
    since: Duration,
    /// The last two measurements, and the one that is still too short.
    measured: [Work; 2],
    measuring: Work,
    /// The idle time that ends the overload, or zero if there is none.
    excess: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Work {
    entries: u32,
    time: Duration,
}

impl Overload {
    pub(super) fn new(timeout: Duration) -> Overload {
        Overload { timeout, ..Overload::default() }
    }

    pub(super) fn is_overloaded(&self) -> bool {
        !self.excess.is_zero()
    }

    /// Returns whether to take a command while this many others wait.
    pub(super) fn admits(&mut self, waiting: u64) -> bool {
        let is_refused = self.is_overloaded() && self.time_for(waiting) > self.timeout / 2;
        if is_refused {
            self.excess = (self.excess + self.time_for(1)).min(self.timeout);
        }
        !is_refused
    }

    pub(super) fn begin_batch(&mut self, now: Duration) {
        self.count_idle_time(now);
        self.is_applying = true;
    }

    pub(super) fn end_batch(&mut self, now: Duration, entries: u32) {
        self.measuring.entries += entries;
        self.measuring.time += now.saturating_sub(self.since);
        (self.is_applying, self.since) = (false, now);

        // During an overload, a few cheap entries must not lift the limit.
        let Work { entries, time } = self.measuring;
        let is_long = self.is_slow(time.max(self.time_for(entries.into())));
        if entries > 0 && (is_long || !self.is_overloaded()) {
            self.measured = [self.measured[1], std::mem::take(&mut self.measuring)];
        }
    }

    /// Looks at the log, to find out whether an overload has begun or ended.
    pub(super) fn tick(&mut self, now: Duration, commit: Index, applied: Index) {
        self.count_idle_time(now);
        if self.commits.back().is_none_or(|(known, _)| *known < commit) {
            self.commits.push_back((commit, now));
        }
        while self.commits.pop_front_if(|(index, _)| *index <= applied).is_some() {}

        let is_late = self.commits.front().is_some_and(|(_, seen)| now - *seen >= self.timeout);
        let stays_slow =
            self.is_slow(self.measured[1].time) && self.is_slow(now.saturating_sub(self.since));
        let backlog = self.time_for(commit.saturating_sub(applied));
        if is_late && stays_slow && backlog > self.timeout / 4 * 3 {
            self.excess = self.excess.max(self.timeout / 4);
        }
    }

    fn count_idle_time(&mut self, now: Duration) {
        if !self.is_applying {
            self.excess = self.excess.saturating_sub(now.saturating_sub(self.since));
            self.since = now;
        }
    }

    fn is_slow(&self, time: Duration) -> bool {
        time >= self.timeout / 32
    }

    /// Returns how long the state needs for this many entries.
    fn time_for(&self, entries: u64) -> Duration {
        let [older, newer] = self.measured.map(|work| work.time / work.entries.max(1));
        older.min(newer).saturating_mul(entries.try_into().unwrap_or(u32::MAX))
    }
}
