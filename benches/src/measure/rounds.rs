//! Measures [cells](super::cells) round by round. `benches/peers` includes this file.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::report::text::print;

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
    pub(crate) name: String,
    measure: Box<dyn FnMut() -> Vec<Figure>>,
}

impl Cell {
    /// `measure` is called once per round.
    pub fn new(name: impl Into<String>, measure: impl FnMut() -> Vec<Figure> + 'static) -> Cell {
        Cell { name: name.into(), measure: Box::new(measure) }
    }
}

/// Returns each result of each cell, with the cell's name and the values of all rounds.
pub(crate) fn take_rounds(mut cells: Vec<Cell>, rounds: usize) -> Vec<(String, Figure, Vec<f64>)> {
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
    seen.into_iter()
        .map(|((at, _), (figure, values))| (cells[at].name.clone(), figure, values))
        .collect()
}

/// Prints the median of a result, and with `has_range`, its minimum and maximum.
pub(crate) fn print_median(name: &str, figure: Figure, mut values: Vec<f64>, has_range: bool) {
    let (Figure { metric, unit, .. }, last) = (figure, values.len() - 1);
    values.sort_by(f64::total_cmp);
    print(name, metric, values[last / 2].midpoint(values[last.div_ceil(2)]), unit);
    if has_range && last > 0 {
        print(name, &format!("{metric}.min"), values[0], unit);
        print(name, &format!("{metric}.max"), values[last], unit);
    }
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
        if self.0.is_empty() {
            return Vec::new();
        }
        vec![figure("p50", self.micros_at(0.50), "us"), figure("p99", self.micros_at(0.99), "us")]
    }

    /// Returns the latency that this share of the samples is within. Panics without any.
    pub(crate) fn micros_at(&mut self, share: f64) -> f64 {
        let rank = ((self.0.len() - 1) as f64 * share).round() as usize;
        *self.0.select_nth_unstable(rank).1 as f64 / 1e3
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
