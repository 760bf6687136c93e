//! Measures how long a call has taken, without the time that a busy machine has kept from it.

use std::fs;
use std::time::{Duration, Instant};

/// How often to look at a process that hasn't replied.
pub(crate) const LOOK_PERIOD: Duration = Duration::from_millis(100);

pub(crate) struct Patience {
    pid: u32,
    last_look: Instant,
    /// The time of all looks. A long gap between two doesn't count, since we were suspended.
    passed: Duration,
    /// The usage at the first look, which most calls never get.
    before: Option<Usage>,
}

/// How long the threads of a process and of its descendants have run, and waited for a processor.
#[derive(Clone, Copy, Default)]
struct Usage {
    running: Duration,
    waiting: Duration,
}

impl Patience {
    pub(crate) fn new(pid: u32) -> Patience {
        Patience { pid, last_look: Instant::now(), passed: Duration::ZERO, before: None }
    }

    /// Returns the time that counts against the process, if another look is due.
    pub(crate) fn look(&mut self) -> Option<Duration> {
        let gap = Some(self.last_look.elapsed()).filter(|gap| *gap >= LOOK_PERIOD)?;
        self.last_look += gap;
        self.passed += gap.min(2 * LOOK_PERIOD);

        let mut now = Usage::default();
        now.add(self.pid);
        Some(now.since(*self.before.get_or_insert(now)).charge(self.passed))
    }
}

impl Usage {
    /// Adds nothing on a system without these files, so all time counts there.
    fn add(&mut self, pid: u32) {
        for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let numbers = |file| -> Vec<u64> {
                let text = fs::read_to_string(thread.path().join(file)).unwrap_or_default();
                text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
            };
            if let [running, waiting, ..] = numbers("schedstat")[..] {
                self.running += Duration::from_nanos(running);
                self.waiting += Duration::from_nanos(waiting);
            }
            numbers("children").into_iter().for_each(|child| self.add(child as u32));
        }
    }

    fn since(self, before: Usage) -> Usage {
        Usage {
            running: self.running.saturating_sub(before.running),
            waiting: self.waiting.saturating_sub(before.waiting),
        }
    }

    /// Threads that spin may wait for each other all the time, so running always counts.
    fn charge(self, passed: Duration) -> Duration {
        passed.saturating_sub(self.waiting).max(self.running.min(passed))
    }
}
