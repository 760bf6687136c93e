//! Decides whether the ready loop polls for input before it sleeps.
//!
//! Waking a thread takes longer than a round of Raft, so a short wait is better spent polling. But
//! polling in vain wastes a core, and on a busy machine, yielding it can cost an entire time slice.
//! After either, the loop doesn't poll for many times as long, which bounds the share of time lost.
//! It doesn't poll at all if its own disk is slower than a wakeup, since replies then are as well.

use std::time::{Duration, Instant};

/// About the time that it takes to sleep and to be woken up.
const POLL_TIME_MAX: Duration = Duration::from_micros(50);
/// At most one part in this many is lost.
const REST_FACTOR: u32 = 50;
/// A process that was suspended while it polled soon polls again.
const REST_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Polling {
    is_disk_fast: bool,
    rests_until: Option<Instant>,
}

impl Polling {
    /// Notes how long the last synced write took.
    pub(crate) fn wrote(&mut self, time: Duration) {
        self.is_disk_fast = time <= POLL_TIME_MAX;
    }

    /// Calls `pause`, which returns the time, until there is input or it's better to sleep.
    pub(crate) fn poll(
        &mut self,
        began: Instant,
        is_idle: impl Fn() -> bool,
        mut pause: impl FnMut() -> Instant,
    ) {
        if !self.is_disk_fast || self.rests_until.is_some_and(|until| began < until) {
            return;
        }

        while is_idle() {
            let now = pause();
            let spent = now - began;
            if spent > POLL_TIME_MAX {
                self.rests_until = Some(now + (spent * REST_FACTOR).min(REST_TIME_MAX));
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Returns the share of time spent polling, if input arrives after `wait` and a pause takes
    /// `pause`. All times are in microseconds.
    fn share_polled(write: u64, wait: u64, pause: u64) -> f64 {
        let start = Instant::now();
        let now = Cell::new(0);
        let time = || start + Duration::from_micros(now.get());
        let mut polling = Polling::default();
        polling.wrote(Duration::from_micros(write));

        let mut polled = 0;
        while now.get() < 10_000_000 {
            let arrival = now.get() + wait;
            let pause = || {
                polled += pause;
                now.set(now.get() + pause);
                time()
            };
            polling.poll(time(), || now.get() < arrival, pause);
            now.set(now.get().max(arrival));
        }
        polled as f64 / now.get() as f64
    }

    #[test]
    fn short_waits_are_polled_and_little_time_is_lost_otherwise() {
        let most = 1.0 / f64::from(REST_FACTOR);
        assert_eq!(share_polled(5, 20, 10), 1.0);
        assert_eq!(share_polled(100, 20, 10), 0.0, "the disk is slow");
        assert!(share_polled(5, 1000, 10) <= most, "input is rare");
        assert!(share_polled(5, 20, 4000) <= most, "the machine is busy");
    }
}
