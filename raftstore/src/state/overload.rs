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
//! slow batches in a row to begin an overload, and the faster of two measurements counts for that.
//!
//! During an overload, the errors aren't alike: a short backlog only idles the state for a moment,
//! while a long one makes commands time out. If commands differ in cost, a few expensive ones
//! in a row must fit. So the limit follows a slow measurement at once, and only forgets it gradually.

use std::collections::VecDeque;
use std::time::Duration;

use raft::Index;

/// The assumed cost halves over as many entries as would take this many timeouts at that cost.
const HALF_LIFE_TIMEOUTS: f64 = 4.0;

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
    /// The cost of an entry that the limit assumes.
    cost: Duration,
    /// The work since the overload began, which says what a refused command would have taken.
    total: Work,
    /// The idle time that ends the overload, or zero if there is none.
    excess: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Work {
    entries: u32,
    time: Duration,
}

impl Work {
    fn per_entry(self) -> Duration {
        self.time / self.entries.max(1)
    }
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
        let is_refused = self.is_overloaded() && times(self.cost, waiting) > self.timeout / 2;
        if is_refused {
            self.excess = (self.excess + self.total.per_entry()).min(self.timeout);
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

        // During an overload, a few cheap entries are no measurement.
        let Work { entries, time } = self.measuring;
        let expected = time.max(times(self.cost, entries.into()));
        if entries == 0 || (self.is_overloaded() && !self.is_slow(expected)) {
            return;
        }
        let work = std::mem::take(&mut self.measuring);
        self.measured = [self.measured[1], work];

        if self.is_overloaded() {
            let halvings = expected.div_duration_f64(self.timeout) / HALF_LIFE_TIMEOUTS;
            self.cost = self.cost.mul_f64(0.5_f64.powf(halvings)).max(work.per_entry());
            self.total.entries = self.total.entries.saturating_add(entries);
            self.total.time += time;
        } else {
            self.cost = self.measured[0].per_entry().min(work.per_entry());
            self.total = Work { entries: 1, time: self.cost };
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
        let backlog = times(self.cost, commit.saturating_sub(applied));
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
}

fn times(cost: Duration, entries: u64) -> Duration {
    cost.saturating_mul(entries.try_into().unwrap_or(u32::MAX))
}
