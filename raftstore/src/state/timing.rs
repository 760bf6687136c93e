//! Measures what the [window](super::window) depends on. The caller provides all times.
//!
//! The time of a command has two parts. Its *cost* keeps the state from other commands. Its *delay*
//! is the same however many commands there are: that of the commit, and of a fixed cost in
//! [`State::end_batch`](super::State::end_batch). A smaller window can't shorten the delay.

use std::time::Duration;

/// The end of a batch only counts with this fraction, since its time varies as a disk's does.
const END_FACTOR: u32 = 8;

#[derive(Default)]
pub(super) struct Timing {
    /// Of one command.
    pub(super) cost: Duration,
    pub(super) delay: Duration,
    /// The commands of the last batch, and their cost. Under overload, older batches count too.
    work: (usize, Duration),
    /// The cost of all commands so far.
    worked: Duration,
    /// The size of an earlier batch, and the time to end it.
    end: (usize, Duration),
    /// What each command adds to that time.
    end_cost: Duration,
    /// What remains of it without any command.
    pub(super) fixed: Duration,
    /// When the command that is being timed was let go, and `worked` at that time.
    probe: Option<(Duration, Duration)>,
    /// For how long the state did no work while the last such command was in flight.
    idle: Duration,
}

impl Timing {
    /// Notes how long it took to `apply` the commands of a batch, and to `end` it.
    pub(super) fn add_batch(
        &mut self,
        commands: usize,
        apply: Duration,
        end: Duration,
        is_overloaded: bool,
    ) {
        // Only batches of clearly different sizes tell a fixed cost from one for each command.
        let [small, large] = match commands < self.end.0 {
            true => [(commands, end), self.end],
            false => [self.end, (commands, end)],
        };
        let is_different = large.0 >= 2 * small.0.max(1);
        if is_different {
            self.end_cost = large.1.saturating_sub(small.1) / (large.0 - small.0) as u32;
            self.fixed = small.1.saturating_sub(self.end_cost * small.0 as u32);
        }
        self.fixed = if commands == 1 { end } else { self.fixed.min(end) };
        if is_different || commands <= self.end.0.max(1) {
            self.end = (commands, end);
        }
        let end = end.min(self.end_cost * commands as u32);
        self.worked += apply + end;

        // Under overload, a few cheap commands must not open the window for costly ones.
        let before = if is_overloaded { self.work } else { (0, Duration::ZERO) };
        self.work = (before.0 + commands, before.1 + apply + end / END_FACTOR);
        self.cost = self.work.1.div_f64(self.work.0 as f64);
    }

    /// Lets the batches so far count for half. If that opens the window too far, the next ones show it.
    pub(super) fn fade(&mut self) {
        self.work = (self.work.0 / 2, self.work.1 / 2);
        self.end_cost /= 2;
    }

    /// Returns whether to time a command that is let go now. Only one is timed at a time.
    pub(super) fn begin_probe(&mut self, now: Duration) -> bool {
        let is_free = self.probe.is_none();
        self.probe.get_or_insert((now, self.worked));
        is_free
    }

    pub(super) fn end_probe(&mut self, now: Duration, is_answered: bool) {
        let Some((began, worked)) = self.probe.take().filter(|_| is_answered) else { return };
        let latency = now.saturating_sub(began);
        let idle = latency.saturating_sub(self.worked - worked);

        // The delay lies between the two. A single pause only affects one probe, so it takes two to raise it.
        self.delay = self.delay.max(idle.min(self.idle)).min(latency);
        self.idle = idle;
    }

    /// Returns how many commands the state applies in this time.
    pub(super) fn commands_in(&self, time: Duration) -> usize {
        time.div_duration_f64(self.cost.max(Duration::from_nanos(1))) as usize
    }
}
