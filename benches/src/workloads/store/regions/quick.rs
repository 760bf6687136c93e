//! What `--quick` does to sizes and times.

use std::time::Duration;

use crate::measure::options::FigureOptions;

/// Returns a size or a time, or a tenth of it in a quick run.
pub(super) fn scaled(options: &FigureOptions, full: u64) -> u64 {
    if options.quick { full.div_ceil(10) } else { full }
}

pub(super) fn seconds(options: &FigureOptions, full: f64) -> Duration {
    options.time(if options.quick { full / 5.0 } else { full })
}
