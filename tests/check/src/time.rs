//! The time of a test run.

/// Microseconds since the start of the run.
pub type Time = u64;

pub const fn ms(milliseconds: u64) -> Time {
    milliseconds * 1000
}
