//! The time of a test run.

#[cfg(feature = "sim")]
use std::ops::Range;

pub use raftkv_check::time::{Time, ms};

/// A random number in `range`, or its start if the range is empty.
#[cfg(feature = "sim")]
pub(crate) fn draw(rng: &mut fastrand::Rng, range: &Range<Time>) -> Time {
    if range.is_empty() { range.start } else { rng.u64(range.clone()) }
}

/// Formats a time for a report.
#[cfg(feature = "sim")]
pub(crate) fn span(time: Time) -> String {
    format!("{} ms", time as f64 / 1000.0)
}
