//! How much time and memory a program gets.
//!
//! ```text
//!        time         time
//! Brief ─────► Quick ─────► Slow
//!   └────────────┴────────────┴─── memory ───► Large
//! ```
//!
//! A program that exceeds its pace starts over at the next one. Each pace has its own workers, so an
//! endless script only takes a millisecond from short ones. Only one program at a time is large, so
//! it can have the store's free memory without reserving it.
//!
//! Different scripts take turns at the workers, so it takes a flood of *different* endless scripts
//! to crowd out the later paces, whose scripts then get `TRYAGAIN`.

use std::time::Duration;

/// Even a small store has this much for each script.
const MEMORY_BYTES_MIN: u64 = 512 << 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pace {
    #[default]
    Brief,
    Quick,
    Slow,
    Large,
}

impl Pace {
    pub(crate) const ALL: [Pace; 4] = [Pace::Brief, Pace::Quick, Pace::Slow, Pace::Large];

    /// Returns how many batches may run at once.
    pub(crate) fn workers(self) -> usize {
        if self == Pace::Large { 1 } else { 2 }
    }

    /// Returns the CPU time for a run.
    pub(crate) const fn time(self) -> Duration {
        match self {
            Pace::Brief => Duration::from_millis(1),
            Pace::Quick => Duration::from_millis(50),
            Pace::Slow | Pace::Large => Duration::from_secs(1),
        }
    }

    /// Returns the bytes that a script may allocate, in a store with a limit of `max`.
    ///
    /// A library function can need as much again while it builds a string. A full store still runs
    /// scripts, since they release locks and delete keys.
    pub(crate) fn memory(self, max: u64, used: impl FnOnce() -> u64) -> u64 {
        let share = match self {
            Pace::Brief | Pace::Quick | Pace::Slow => max / 128,
            Pace::Large => (max.saturating_sub(used()) / 2).max(max / 16),
        };
        share.max(MEMORY_BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_workers_together_stay_within_the_headroom_of_a_store() {
        for max in [64 << 20, 150_000_000, 1 << 30] {
            for used in [0, max / 2, max] {
                let peaks = Pace::ALL.map(|it| 2 * it.workers() as u64 * it.memory(max, || used));
                assert!(used + peaks.iter().sum::<u64>() <= max + max / 4, "{used} of {max}");
            }
        }
    }
}
