//! Sums up the rounds of a measurement: medians, ratios with their intervals, and verdicts.
//!
//! Two clusters of the same build can differ for as long as they run, e.g. by where their files lie.
//! More turns don't average that out. So each round starts new clusters, and counts as one sample.
//! The output and the manual call it a *repetition*.
//!
//! A timing's result is the median of the rounds' ratios, which a stalled round hardly moves. Its
//! interval lies between two of those ratios, as in the sign test. That only assumes that the rounds
//! are independent: each is as likely to be above the true median as below it.

use std::fmt;

use distrs::StudentsT;

/// The probability that an interval contains its true ratio, or that all of a table do.
pub(crate) const CONFIDENCE: f64 = 0.95;

/// A smaller change is never called faster or slower, since the layout of the code can cause it.
const CHANGE_MIN: f64 = 0.05;

/// With [`Looks::AfterEachRound`], half of the risk is used up after this many rounds.
const HALF_RISK_ROUNDS: f64 = 15.0;

/// When a measurement looks at its intervals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Looks {
    /// At its end, which doesn't depend on the results.
    #[default]
    Once,
    /// It may end after any round. Each look is a chance to miss, so all of them share the risk.
    AfterEachRound,
}

/// The ratio of two sides' figures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ratio {
    pub(crate) estimate: f64,
    /// Too few rounds have none.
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

impl Looks {
    /// Returns how many rounds an interval needs that may miss with the probability `risk`.
    pub(crate) fn rounds_min(self, risk: f64) -> usize {
        (1..).find(|&rounds| self.rank(rounds, risk) > 0).expect("the chance of a miss tends to 0")
    }

    /// Returns the highest `k` for which the interval may reach from the `k`th lowest ratio to the
    /// `k`th highest. That misses if fewer than `k` rounds are on one side of the true median.
    fn rank(self, rounds: usize, risk: f64) -> usize {
        // The probability that this many rounds are below it, and that no earlier look has missed.
        let mut below = vec![1.0_f64];
        let (mut rank, mut missed) = (0, 0.0);
        for round in 1..=rounds {
            below.push(0.0);
            (1..=round)
                .rev()
                .for_each(|count| below[count] = below[count].midpoint(below[count - 1]));
            below[0] /= 2.0;

            let allowed = match self {
                Looks::Once if round < rounds => 0.0,
                Looks::Once => risk,
                Looks::AfterEachRound => risk * round as f64 / (round as f64 + HALF_RISK_ROUNDS),
            };
            // Both ends are equally likely.
            while allowed > 0.0 && missed + 2.0 * below[rank] <= allowed {
                missed += 2.0 * below[rank];
                (below[rank], below[round - rank]) = (0.0, 0.0);
                rank += 1;
            }
        }
        rank
    }
}

impl Ratio {
    /// Divides each round's figure in `over` by that in `under`, and returns the median, with an
    /// interval that misses with the probability `risk` at most. Returns `None` unless there are
    /// figures, and all are positive.
    pub(crate) fn median_of(over: &[f64], under: &[f64], risk: f64, looks: Looks) -> Option<Ratio> {
        let logs: Vec<f64> = over.iter().zip(under).map(|(a, b)| (a / b).ln()).collect();
        if logs.is_empty() || !logs.iter().all(|log| log.is_finite()) {
            return None;
        }

        let (logs, rank) = (sorted(&logs), looks.rank(logs.len(), risk));
        let interval = (rank > 0).then(|| [logs[rank - 1].exp(), logs[logs.len() - rank].exp()]);
        Some(Ratio { estimate: median(&logs).exp(), interval })
    }

    /// Like [`Ratio::median_of`], but returns the geometric mean with Student's interval. That suits the
    /// seeds of a simulation, where an extreme value is no accident of the machine.
    pub(crate) fn mean_of(over: &[f64], under: &[f64], risk: f64) -> Option<Ratio> {
        // As logarithms, twice and half as fast cancel out.
        let logs: Vec<f64> = over.iter().zip(under).map(|(a, b)| (a / b).ln()).collect();
        let rounds = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / rounds;
        if !mean.is_finite() {
            return None;
        }

        let interval = (logs.len() > 1).then(|| {
            let squares: f64 = logs.iter().map(|log| (log - mean).powi(2)).sum();
            let standard_error = (squares / (rounds - 1.0) / rounds).sqrt();
            let margin = StudentsT::ppf(1.0 - risk / 2.0, rounds - 1.0) * standard_error;
            [(mean - margin).exp(), (mean + margin).exp()]
        });
        Some(Ratio { estimate: mean.exp(), interval })
    }

    /// Returns `Same` if the interval rules out a change by more than the share `within`.
    pub(crate) fn verdict(self, within: f64) -> Verdict {
        let Some([low, high]) = self.interval else { return Verdict::Unclear };
        if self.estimate > 1.0 + CHANGE_MIN && low > 1.0 {
            Verdict::Faster
        } else if self.estimate < 1.0 - CHANGE_MIN && high < 1.0 {
            Verdict::Slower
        } else if 1.0 - within <= low && high <= 1.0 + within {
            Verdict::Same
        } else {
            Verdict::Unclear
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

    /// The figures of two sides whose true ratio is `truth`. The machine's speed varies threefold,
    /// each cluster is off by up to `spread`, and one in twenty stalls for most of its round.
    fn simulate(truth: f64, spread: f64, rounds: usize, rng: &mut fastrand::Rng) -> [Vec<f64>; 2] {
        let machine: Vec<f64> = (0..rounds).map(|_| 1.0 + 2.0 * rng.f64()).collect();
        [truth, 1.0].map(|rate| {
            let figure = |speed: &f64| {
                let stall = if rng.u8(..20) == 0 { 2.0 + 18.0 * rng.f64() } else { 1.0 };
                rate * speed * (1.0 + spread * (rng.f64() - rng.f64())) / stall
            };
            machine.iter().map(figure).collect()
        })
    }

    fn misses(ratio: Option<Ratio>, truth: f64) -> bool {
        ratio.unwrap().interval.is_some_and(|[low, high]| truth < low || high < truth)
    }

    #[test]
    fn the_ranks_of_a_single_look_are_those_of_the_sign_test() {
        let ranks = [5, 6, 8, 9, 12, 20, 50, 100].map(|rounds| Looks::Once.rank(rounds, 0.05));
        assert_eq!(ranks, [0, 1, 1, 2, 3, 6, 18, 40]);
        assert_eq!([0.05, 0.01].map(|risk| Looks::Once.rounds_min(risk)), [6, 8]);
    }

    #[test]
    fn an_interval_holds_the_truth_as_often_as_it_claims_despite_stalls() {
        let mut rng = fastrand::Rng::with_seed(1);
        // For these numbers of rounds, the sign test misses in 3.1, 4.9 and 4.9 % of all cases.
        for (rounds, expected) in [(6, 95..155), (17, 160..235), (44, 160..235)] {
            let miss = |_: &u32| {
                let [over, under] = simulate(0.8, 0.2, rounds, &mut rng);
                misses(Ratio::median_of(&over, &under, 0.05, Looks::Once), 0.8)
            };
            let missed = (0..4000).filter(miss).count();
            assert!(expected.contains(&missed), "{missed} of 4000 with {rounds} rounds");
        }
    }

    #[test]
    fn looking_after_each_round_only_keeps_the_risk_if_the_intervals_allow_for_it() {
        let missed_ever = |looks, risk| {
            let mut rng = fastrand::Rng::with_seed(2);
            let miss = |_: &u32| {
                let [over, under] = simulate(1.0, 0.2, 45, &mut rng);
                (1..=45).any(|end| misses(Ratio::median_of(&over[..end], &under, risk, looks), 1.0))
            };
            (0..1000).filter(miss).count()
        };
        // Three quarters of the risk are used up by then.
        assert!((20..=50).contains(&missed_ever(Looks::AfterEachRound, 0.05)));
        assert!(missed_ever(Looks::Once, 0.05) > 100);
    }

    #[test]
    fn one_stall_does_not_move_a_ratio() {
        let mut over = vec![9.0; 9];
        over[3] = 0.1;
        let ratio = Ratio::median_of(&over, &[6.0; 9], 0.05, Looks::Once).unwrap();
        assert_eq!(ratio.to_string(), "1.50 (1.50 to 1.50)");
    }

    #[test]
    fn the_interval_of_a_mean_misses_as_often_as_its_risk_says() {
        let mut rng = fastrand::Rng::with_seed(1);
        let miss = |_: &u32| {
            let mut side = || [(); 10].map(|()| 1.0 + 0.2 * (rng.f64() - rng.f64()));
            misses(Ratio::mean_of(&side(), &side(), 0.05), 1.0)
        };
        let missed = (0..1000).filter(miss).count();
        assert!((30..=70).contains(&missed), "{missed} of 1000");
    }

    #[test]
    fn a_verdict_needs_both_size_and_certainty() {
        for (low, estimate, high, within, verdict) in [
            (0.95, 1.0, 1.05, 0.05, "same"),
            (1.01, 1.02, 1.03, 0.05, "same"),
            (0.94, 0.96, 0.98, 0.05, "unclear"),
            (0.94, 0.96, 0.98, 0.1, "same"),
            (1.02, 1.05, 1.08, 0.05, "unclear"),
            (0.99, 1.06, 1.11, 0.1, "unclear"),
            (0.64, 0.8, 1.0, 0.1, "unclear"),
            (1.0, 1.2, 1.44, 0.1, "unclear"),
            (0.91, 0.94, 0.99, 0.1, "slower"),
            (1.01, 1.06, 1.11, 0.1, "faster"),
        ] {
            let ratio = Ratio { estimate, interval: Some([low, high]) };
            assert_eq!(ratio.verdict(within).name(), verdict, "{ratio}");
        }
    }

    #[test]
    fn too_little_data_decides_nothing() {
        let ratio = |over: &[f64], under: &[f64]| Ratio::median_of(over, under, 0.05, Looks::Once);
        assert_eq!(ratio(&[1.0; 5], &[2.0; 5]).unwrap().verdict(0.1), Verdict::Unclear);
        assert!(ratio(&[], &[]).is_none());
        assert!(ratio(&[1.0, 1.0], &[1.0, 0.0]).is_none());
    }

    #[test]
    fn the_median_of_an_even_count_is_the_mean_of_the_middle_two() {
        assert_eq!(median(&[1.0, 2.0, 9.0]), 2.0);
        assert_eq!(median(&[1.0, 2.0, 4.0, 9.0]), 3.0);
    }
}
