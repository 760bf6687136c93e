//! Cells: workloads that are measured in turn.
//!
//! Benchmark machines are often shared and noisy. Every cell is therefore measured once per round,
//! and the median over all rounds counts. The order alternates, so that a cell doesn't always
//! follow the same one.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::measure::options::FigureOptions;
pub use crate::measure::rig::noise;
pub use crate::measure::rounds::{Cell, Figure, Latencies, during, figure};
use crate::measure::rounds::{print_median, take_rounds};
use crate::measure::turn;
pub use crate::report::text::print;

/// Measures all selected cells, and prints the median and range of each result.
pub fn run(mut cells: Vec<Cell>, rounds: usize, options: &FigureOptions) -> Result<(), String> {
    options.check_filter(&Vec::from_iter(cells.iter().map(|cell| &cell.name)))?;
    cells.retain(|cell| options.wants(&cell.name));
    for (name, figure, values) in take_rounds(cells, rounds) {
        print_median(&name, figure, values, !options.no_range);
    }
    Ok(())
}

/// Fails if any run has missed its rate. Call this after all results have been written.
pub(crate) fn check_rates(missed: impl IntoIterator<Item = String>) -> Result<(), String> {
    let missed = Vec::from_iter(BTreeSet::from_iter(missed));
    // A side's comparison finds this in the results, and still needs the other rounds.
    if missed.is_empty() || turn::is_side() {
        return Ok(());
    }
    let runs = missed.join(", ");
    Err(format!("RATE MISSED in {runs}, so those latencies are lower bounds. Try a lower --rate"))
}

/// Warns if other programs are using the processors, because the figures are then worth little.
pub fn warn_if_busy() {
    // A side would see the others start. Its comparison has checked before.
    if turn::is_side() {
        return;
    }

    let before = processor_time();
    std::thread::sleep(Duration::from_millis(200));
    if let (Some((busy, all)), Some((busy_before, all_before))) = (processor_time(), before) {
        let percent = 100 * (busy - busy_before) / (all - all_before).max(1);
        if percent >= 10 {
            eprintln!(
                "warning: other programs use {percent} % of the processors; compare no figures now"
            );
        }
    }
}

/// How long all processors were busy, and their total time, in ticks since boot.
fn processor_time() -> Option<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    let ticks = text.lines().next()?.split_whitespace().skip(1).map(|n| n.parse().unwrap_or(0));
    // user, nice, system, idle, waiting for disks, …; guests are part of user.
    let ticks: Vec<u64> = ticks.take(8).collect();
    let all = ticks.iter().sum::<u64>();
    Some((all - ticks.get(3)? - ticks.get(4)?, all))
}
