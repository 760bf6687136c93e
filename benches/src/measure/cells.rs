//! Cells: workloads that are measured in turn.
//!
//! Benchmark machines are often shared and noisy. Every cell is therefore measured once per round,
//! and the median over all rounds counts. The order alternates, so that a cell doesn't always
//! follow the same one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::measure::options::FigureOptions;
pub use crate::measure::rig::noise;
use crate::measure::turn;
use crate::report::statistics::median;
pub use crate::report::text::print;

/// One result of one round.
#[derive(Clone, Copy, Debug)]
pub struct Figure {
    /// The name of the result.
    pub metric: &'static str,
    /// The value, in `unit`.
    pub value: f64,
    /// The unit of the value.
    pub unit: &'static str,
}

/// Returns a figure.
#[must_use]
pub fn figure(metric: &'static str, value: f64, unit: &'static str) -> Figure {
    Figure { metric, value, unit }
}

/// A workload, measured once per round.
pub struct Cell {
    name: String,
    measure: Box<dyn FnMut() -> Vec<Figure>>,
}

impl Cell {
    /// `measure` is called once per round.
    pub fn new(name: impl Into<String>, measure: impl FnMut() -> Vec<Figure> + 'static) -> Cell {
        Cell { name: name.into(), measure: Box::new(measure) }
    }
}

/// Measures all selected cells, and prints the median and range of each result.
pub fn run(mut cells: Vec<Cell>, rounds: usize, options: &FigureOptions) {
    for part in &options.filter {
        if !cells.iter().any(|cell| cell.name.contains(part)) {
            eprintln!("warning: --filter {part} matches nothing");
        }
    }
    cells.retain(|cell| options.wants(&cell.name));
    // The values of each result, by cell and position.
    let mut seen: BTreeMap<(usize, usize), (Figure, Vec<f64>)> = BTreeMap::new();
    for round in 0..rounds {
        let forth = 0..cells.len();
        let order: Vec<usize> =
            if round % 2 == 0 { forth.collect() } else { forth.rev().collect() };
        for at in order {
            for (place, figure) in (cells[at].measure)().into_iter().enumerate() {
                let (_, values) = seen.entry((at, place)).or_insert((figure, Vec::new()));
                values.push(figure.value);
            }
        }
    }
    for ((at, _), (Figure { metric, unit, .. }, mut values)) in seen {
        values.sort_by(f64::total_cmp);
        let name = &cells[at].name;
        print(name, metric, median(&values), unit);
        if let [least, .., most] = values[..]
            && !options.no_range
        {
            print(name, &format!("{metric}.min"), least, unit);
            print(name, &format!("{metric}.max"), most, unit);
        }
    }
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

/// A collection of latencies.
#[derive(Clone, Debug, Default)]
pub struct Latencies(Vec<u64>);

impl Latencies {
    /// Adds a latency.
    pub fn push(&mut self, latency: Duration) {
        self.0.push(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Adds all latencies of `other`.
    pub fn extend(&mut self, other: Latencies) {
        self.0.extend(other.0);
    }

    /// Returns the number of latencies.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns the median and the 99th percentile in microseconds, or nothing without any samples.
    #[must_use]
    pub fn figures(mut self) -> Vec<Figure> {
        self.0.sort_unstable();
        let Some(last) = self.0.len().checked_sub(1) else { return Vec::new() };
        let at = |share: f64| self.0[(last as f64 * share).round() as usize] as f64 / 1e3;
        vec![figure("p50", at(0.50), "us"), figure("p99", at(0.99), "us")]
    }
}

/// Calls `step` until `time` has passed, and returns the sum of its results along with
/// the actual time.
pub fn during(time: Duration, mut step: impl FnMut() -> u64) -> (u64, Duration) {
    let start = Instant::now();
    let mut done = 0;
    loop {
        done += step();
        let elapsed = start.elapsed();
        if elapsed >= time {
            return (done, elapsed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn during_sums_the_results() {
        let (done, elapsed) = during(Duration::ZERO, || 7);
        assert_eq!((done, elapsed >= Duration::ZERO), (7, true));
    }
}
