//! A result of the rig.

use std::time::Duration;

/// A metric, its value and its unit.
pub(crate) type Reading = (&'static str, f64, &'static str);

pub(crate) fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
