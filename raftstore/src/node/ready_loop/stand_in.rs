//! Lets two threads take turns at running the ready loop.
//!
//! ```text
//!  loop      [ run ][ work ][ run ][ work, which takes long                          ][ run ]
//!  stand-in                                   [ run ]      [ run ]     [ run ]
//! ```
//!
//! *Work* means applying a small batch and writing the log. The ready loop does this itself, because
//! passing it to another thread and back would often take longer than the work. Most input can wait
//! until the work is done, where it forms the next batch. Meanwhile, the stand-in runs the loop
//! every few milliseconds, and whenever there is input that doesn't depend on the disk. This way,
//! reads, heartbeats and elections continue even if the disk hangs. During a slow sync, it also takes
//! the replies that commit earlier batches.

use std::mem;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::input::Urgency;
use super::state::LONG_WORK_MICROS;

#[derive(Default)]
pub(crate) struct StandIn {
    state: Mutex<Turn>,
    wake: Condvar,
}

#[derive(Default)]
struct Turn {
    /// As in `LoopState`, for the threads that don't hold its lock.
    is_working: bool,
    /// True if replies should not wait for this work.
    is_reply_urgent: bool,
    /// True if there was any work since the stand-in last waited.
    is_busy: bool,
    /// True if the stand-in should run the loop during this work, or the next.
    is_called: bool,
}

impl StandIn {
    /// Allows the stand-in to run the loop.
    pub(crate) fn begin_work(&self, is_reply_urgent: bool, is_inbox_empty: impl Fn() -> bool) {
        self.change(|state| {
            // A reply may have arrived since the loop emptied its inbox.
            let is_called = state.is_called || (is_reply_urgent && !is_inbox_empty());
            *state = Turn { is_working: true, is_busy: true, is_reply_urgent, is_called };
        });
    }

    pub(crate) fn end_work(&self) {
        self.state.lock().is_working = false;
    }

    pub(crate) fn is_working(&self) -> bool {
        self.state.lock().is_working
    }

    /// Calls the stand-in if new input should not wait for the disk.
    pub(crate) fn call(&self, urgency: Urgency) {
        if urgency != Urgency::CanWait {
            self.change(|state| {
                state.is_called |=
                    urgency.wakes_stand_in(state.is_working && state.is_reply_urgent);
            });
        }
    }

    fn change(&self, change: impl FnOnce(&mut Turn)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.is_working && state.is_called {
            drop(state);
            self.wake.notify_one();
        }
    }

    /// Waits for a write during which the stand-in is needed. This is the first one after `time`,
    /// unless it is called earlier.
    pub(crate) fn wait(&self, time: Duration) {
        let mut state = self.state.lock();
        let is_busy = mem::take(&mut state.is_busy) || state.is_working;
        let time_max = if is_busy { Duration::from_micros(LONG_WORK_MICROS) } else { time };
        let deadline = Instant::now() + time.min(time_max);
        while !(state.is_working && state.is_called) {
            if state.is_called {
                self.wake.wait(&mut state);
            } else if self.wake.wait_until(&mut state, deadline).timed_out() {
                state.is_called = true;
            }
        }
        state.is_called = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_that_arrives_just_before_the_work_calls_the_stand_in() {
        for (urgency, is_reply_urgent, is_called) in [
            (Urgency::Urgent, false, true),
            (Urgency::Reply, true, true),
            (Urgency::Reply, false, false),
        ] {
            let stand_in = StandIn::default();
            stand_in.call(urgency);
            stand_in.begin_work(is_reply_urgent, || false);
            assert_eq!(stand_in.state.lock().is_called, is_called);
        }
    }

    #[test]
    fn a_reply_only_calls_the_stand_in_during_work_that_makes_it_urgent() {
        for (is_urgent, has_ended) in [(true, false), (true, true), (false, false)] {
            let stand_in = StandIn::default();
            stand_in.begin_work(is_urgent, || true);
            if has_ended {
                stand_in.end_work();
            }
            stand_in.call(Urgency::Reply);
            assert_eq!(stand_in.state.lock().is_called, is_urgent && !has_ended);
        }
    }
}
