//! Sums up the rounds of a measurement: medians, ratios with their intervals, and verdicts.
//!
//! Two clusters of the same build can differ for as long as they run, e.g. by where their files lie.
//! More turns don't average that out. So each round starts new clusters, and counts as one sample.
//! The output and the manual call it a *repetition*.
//!
//! A result is the geometric mean of the rounds' ratios, with Student's interval. That is widened for
//! the number of ratios (Bonferroni), so that all intervals of a table hold together.

use std::fmt;

use distrs::StudentsT;

/// The probability that all intervals of a table contain their true ratios.
pub(crate) const CONFIDENCE: f64 = 0.95;

/// Two rates count as the same if their ratio is in this range.
const SAME: std::ops::RangeInclusive<f64> = 0.95..=1.05;

/// The ratio of two sides' figures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ratio {
    pub(crate) estimate: f64,
    /// A single round has none.
    pub(crate) interval: Option<[f64; 2]>,
}

/// What a ratio of rates says about a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Same,
    Faster,
    Slower,
    Unclear,
}

impl Ratio {
    /// Divides each round's figure in `over` by that in `under`, for a table with this many ratios.
    /// Returns `None` unless there are figures, and all are positive.
    pub(crate) fn of(over: &[f64], under: &[f64], ratios: usize) -> Option<Ratio> {
        // The ratios of a table share the risk of a miss (Bonferroni).
        Ratio::with_risk(over, under, (1.0 - CONFIDENCE) / ratios as f64)
    }

    /// Like [`Ratio::of`], with an interval that misses the true ratio with the probability `risk`.
    pub(crate) fn with_risk(over: &[f64], under: &[f64], risk: f64) -> Option<Ratio> {
        // As logarithms, twice and half as fast cancel out.
        let logs: Vec<f64> = over.iter().zip(under).map(|(a, b)| (a / b).ln()).collect();
        let rounds = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / rounds;
        if !mean.is_finite() {
            return None;
        }

        // Student's interval.
        let interval = (logs.len() > 1).then(|| {
            let squares: f64 = logs.iter().map(|log| (log - mean).powi(2)).sum();
            let standard_error = (squares / (rounds - 1.0) / rounds).sqrt();
            let margin = StudentsT::ppf(1.0 - risk / 2.0, rounds - 1.0) * standard_error;
            [(mean - margin).exp(), (mean + margin).exp()]
        });
        Some(Ratio { estimate: mean.exp(), interval })
    }

    pub(crate) fn verdict(self) -> Verdict {
        match self.interval {
            Some([low, high]) if SAME.contains(&low) && SAME.contains(&high) => Verdict::Same,
            _ if SAME.contains(&self.estimate) => Verdict::Unclear,
            Some([low, _]) if low > 1.0 => Verdict::Faster,
            Some([_, high]) if high < 1.0 => Verdict::Slower,
            _ => Verdict::Unclear,
        }
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.interval {
            Some([low, high]) => write!(f, "{:.2} ({low:.2} to {high:.2})", self.estimate),
            None => write!(f, "{:.2}", self.estimate),
        }
    }
}

impl Verdict {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Verdict::Same => "same",
            Verdict::Faster => "faster",
            Verdict::Slower => "slower",
            Verdict::Unclear => "unclear",
        }
    }
}

pub(crate) fn geometric_mean(values: &[f64]) -> f64 {
    (values.iter().map(|value| value.ln()).sum::<f64>() / values.len() as f64).exp()
}

pub(crate) fn sorted(values: &[f64]) -> Vec<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted
}

pub(crate) fn median(values: &[f64]) -> f64 {
    let sorted = sorted(values);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 {
        sorted[middle]
    } else {
        sorted[middle - 1..=middle].iter().sum::<f64>() / 2.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares ten rounds on a machine whose speed varies threefold. Each cluster is also off by
    /// up to `spread`.
    fn simulate(truth: f64, spread: f64, ratios: usize, rng: &mut fastrand::Rng) -> Ratio {
        let machine = [(); 10].map(|()| 1.0 + 2.0 * rng.f64());
        let mut side =
            |rate| machine.map(|it| rate * it * (1.0 + spread * (rng.f64() - rng.f64())));
        Ratio::of(&side(truth), &side(1.0), ratios).unwrap()
    }

    #[test]
    fn one_table_in_twenty_has_a_miss_whatever_its_size() {
        let mut rng = fastrand::Rng::with_seed(1);
        for ratios in [1, 7, 20] {
            let mut misses = |_| {
                let [low, high] = simulate(1.0, 0.2, ratios, &mut rng).interval.unwrap();
                low > 1.0 || high < 1.0
            };
            let tables = (0..1000).filter(|_| (0..ratios).any(&mut misses)).count();
            assert!((30..=70).contains(&tables), "{tables} of 1000 with {ratios} ratios");
        }
    }

    #[test]
    fn a_change_is_found_although_the_machine_varies_more() {
        let mut rng = fastrand::Rng::with_seed(2);
        for (truth, spread, verdict) in [
            (1.0, 0.03, Verdict::Same),
            (0.9, 0.05, Verdict::Slower),
            (0.8, 0.2, Verdict::Slower),
            (1.25, 0.2, Verdict::Faster),
            (1.0, 0.4, Verdict::Unclear),
        ] {
            let right =
                (0..100).filter(|_| simulate(truth, spread, 7, &mut rng).verdict() == verdict);
            assert!(right.count() >= 90, "{truth} ± {spread}");
        }
    }

    #[test]
    fn a_verdict_needs_both_size_and_certainty() {
        for (low, estimate, high, verdict) in [
            (0.95, 1.0, 1.05, "same"),
            (1.01, 1.02, 1.03, "same"),
            (0.94, 0.96, 0.98, "unclear"),
            (1.02, 1.05, 1.08, "unclear"),
            (0.64, 0.8, 1.0, "unclear"),
            (1.0, 1.2, 1.44, "unclear"),
            (0.89, 0.94, 0.99, "slower"),
            (1.01, 1.06, 1.11, "faster"),
        ] {
            let ratio = Ratio { estimate, interval: Some([low, high]) };
            assert_eq!(ratio.verdict().name(), verdict, "{ratio}");
        }
    }

    #[test]
    fn too_little_data_decides_nothing() {
        assert_eq!(Ratio::of(&[1.0], &[2.0], 1).unwrap().verdict(), Verdict::Unclear);
        assert!(Ratio::of(&[], &[], 1).is_none());
        assert!(Ratio::of(&[1.0, 1.0], &[1.0, 0.0], 1).is_none());
    }

    #[test]
    fn the_median_of_an_even_count_is_the_mean_of_the_middle_two() {
        assert_eq!(median(&[1.0, 2.0, 9.0]), 2.0);
        assert_eq!(median(&[1.0, 2.0, 4.0, 9.0]), 3.0);
    }
}
