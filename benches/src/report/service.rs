//! The results of `cargo compare COMMIT sim`: whether two versions serve their clients alike.
//!
//! The requests of a run depend on each other, so a seed is one sample. Both sides run the same
//! seeds, and so get the same stores and troubles. Each figure is compared within a seed, which
//! cancels out most of the differences between the seeds.
//!
//! The rows of [`ALL`] have the most seeds, and so see the smallest changes. They share one half of
//! the risk of a false alarm, and the many rows of single kinds share the other half.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::statistics::{Ratio, Verdict};
use super::text::{markdown, rounded};

/// The probability that all intervals of the table contain their true ratios.
const CONFIDENCE: f64 = 0.99;

/// With fewer seeds, counts could all differ alike by chance, which would look like certainty.
const SEEDS_MIN: usize = 8;

/// If the old side has failed seeds too, a side only fails more if its surplus exceeds this many
/// standard deviations. That happens by chance in under 1 % of all runs.
const FAILURE_DEVIATIONS: f64 = 2.6;

/// The name of the rows that sum up all kinds.
const ALL: &str = "all kinds";

/// A figure of the simulator. Less is always better.
struct Figure {
    key: &'static str,
    title: &'static str,
    /// Is added to both sides of a ratio, so that zero has one and tiny amounts don't matter.
    offset: f64,
}

const FIGURES: [Figure; 8] = [
    Figure { key: "refused_percent", title: "refused, %", offset: 1.0 },
    Figure { key: "unknown_percent", title: "unknown, %", offset: 1.0 },
    Figure { key: "latency_mean_ms", title: "mean latency, ms", offset: 1.0 },
    Figure { key: "latency_max_ms", title: "longest latency, ms", offset: 10.0 },
    Figure { key: "crash_outage_ms", title: "outage after a crash, ms", offset: 10.0 },
    Figure { key: "silence_outage_ms", title: "outage after a freeze or cut, ms", offset: 10.0 },
    Figure { key: "elections", title: "elections", offset: 1.0 },
    Figure { key: "memory_peak_kib", title: "peak memory, KiB", offset: 1.0 },
];

/// The figures of one run, by kind of trouble and by key. Those without a case are `None`.
type Run = BTreeMap<String, BTreeMap<String, Option<f64>>>;

/// All runs of one version.
#[derive(Debug, Default)]
pub(crate) struct Runs {
    by_seed: BTreeMap<u64, Run>,
    /// The failed seeds, by the kind of their failure.
    failures: BTreeMap<String, BTreeSet<u64>>,
}

impl Runs {
    /// Adds the output of `sim --measure`, and returns the number of seeds that it has passed over,
    /// including those without lasting trouble. Returns `None` for any other output.
    pub(crate) fn add(&mut self, output: &[u8]) -> Option<u64> {
        let mut summary: Value = serde_json::from_slice(output).ok()?;
        let runs: BTreeMap<u64, Run> =
            serde_json::from_value(summary.get_mut("figures")?.take()).ok()?;
        let failures: BTreeMap<String, Vec<u64>> =
            serde_json::from_value(summary["failures"].take()).ok()?;
        let span = runs.keys().last()?.checked_sub(summary["first_seed"].as_u64()?)? + 1;

        self.by_seed.extend(runs);
        for (kind, seeds) in failures {
            self.failures.entry(kind).or_default().extend(seeds);
        }
        Some(span)
    }

    fn kinds(&self) -> BTreeSet<&str> {
        self.by_seed.values().flat_map(Run::keys).map(String::as_str).collect()
    }

    fn failed_seeds(&self) -> BTreeSet<u64> {
        self.failures.values().flatten().copied().collect()
    }

    /// Returns the value of a figure in each seed that has one. For [`ALL`], that is the mean over
    /// the kinds that `other` has run in the seed too, since a failure may have ended its run early.
    fn values(&self, kind: &str, figure: &Figure, other: &Runs) -> BTreeMap<u64, f64> {
        let value = |(seed, run): (&u64, &Run)| {
            let counts = |name: &String| match kind {
                ALL => other.by_seed.get(seed).is_some_and(|run| run.contains_key(name)),
                _ => name == kind,
            };
            let kinds = run.iter().filter(|(name, _)| counts(name));
            let values: Vec<f64> = kinds.filter_map(|(_, it)| *it.get(figure.key)?).collect();
            (!values.is_empty()).then(|| (*seed, mean(&values)))
        };
        self.by_seed.iter().filter_map(value).collect()
    }
}

/// How the service has changed from the old side to the new one.
pub(crate) struct ServiceChanges {
    sides: [Runs; 2],
    rows: Vec<Row>,
}

struct Row {
    kind: String,
    figure: &'static Figure,
    /// The paired values of the old and of the new side.
    values: [Vec<f64>; 2],
    /// New over old.
    ratio: Option<Ratio>,
}

impl ServiceChanges {
    pub(crate) fn new(sides: [Runs; 2]) -> ServiceChanges {
        let [old, new] = &sides;
        let shared = Vec::from_iter(&old.kinds() & &new.kinds());

        let mut rows = Vec::new();
        for kinds in [&shared[..], &[ALL]] {
            let cells = kinds.iter().flat_map(|kind| FIGURES.iter().map(move |it| (*kind, it)));
            let mut group: Vec<Row> =
                cells.filter_map(|(kind, figure)| Row::new(kind, figure, old, new)).collect();
            let risk = (1.0 - CONFIDENCE) / 2.0 / group.len() as f64;
            group.iter_mut().for_each(|row| row.estimate(risk));
            rows.extend(group);
        }
        ServiceChanges { sides, rows }
    }

    pub(crate) fn is_any_worse(&self) -> bool {
        !self.worse().is_empty()
    }

    /// Returns the names of all that is worse.
    fn worse(&self) -> Vec<String> {
        let rows = self.rows.iter().filter(|row| row.verdict() == "worse");
        let names = rows.map(|row| format!("{}: {}", row.kind, row.figure.title));
        names.chain((self.failure_verdict() == "worse").then(|| "failed seeds".into())).collect()
    }

    /// Compares the seeds that only one side fails (McNemar's test).
    fn failure_verdict(&self) -> &'static str {
        let [old, new] = self.sides.each_ref().map(Runs::failed_seeds);
        let (mended, broken) = ((&old - &new).len() as f64, (&new - &old).len() as f64);
        let chance = FAILURE_DEVIATIONS * (mended + broken).sqrt();
        match broken - mended {
            0.0 => "same",
            _ if old.is_empty() => "worse",
            surplus if surplus > chance => "worse",
            surplus if surplus < -chance => "better",
            _ => "unclear",
        }
    }

    /// Returns the kinds that only the old side has, and those that only the new one has.
    fn unshared_kinds(&self) -> [Vec<&str>; 2] {
        let [old, new] = self.sides.each_ref().map(Runs::kinds);
        [&old - &new, &new - &old].map(Vec::from_iter)
    }

    /// Returns a table in Markdown, how to read it, the failed seeds, and all that is worse.
    pub(crate) fn table(&self, commit: &str) -> String {
        let header = ["trouble", "figure", "seeds", "old", "new", "ratio", "verdict"];
        let mut rows = vec![header.map(String::from).to_vec()];
        for row @ Row { kind, figure, values, ratio } in &self.rows {
            let [old, new] = values.each_ref().map(|values| rounded(mean(values)));
            let ratio = ratio.map_or("-".to_owned(), |ratio| ratio.to_string());
            let seeds = values[0].len().to_string();
            let fields = [kind, figure.title, &seeds, &old, &new, &ratio, row.verdict()];
            rows.push(fields.map(String::from).to_vec());
        }
        let [old, new] = self.sides.each_ref().map(|side| side.failed_seeds().len().to_string());
        let seeds = self.sides[0].by_seed.len().to_string();
        let fields = [ALL, "failed seeds", &seeds, &old, &new, "-", self.failure_verdict()];
        rows.push(fields.map(String::from).to_vec());

        let mut text = markdown(&rows);
        text += &format!(
            "The mean of the seeds in {commit} (old) and in the working tree (new), and the typical \
             ratio of new to old within a seed.\nWith a confidence of {} %, all ratios are within \
             their brackets. More --seeds narrow them.\n",
            100.0 * CONFIDENCE
        );
        for (at, name) in ["old", "new"].into_iter().enumerate() {
            for kind in &self.unshared_kinds()[at] {
                text += &format!("Only the {name} side has run this trouble: {kind}\n");
            }
            for (kind, seeds) in &self.sides[at].failures {
                let first = Vec::from_iter(seeds.iter().take(3));
                let count = seeds.len();
                text += &format!(
                    "The {name} side fails {count} of the seeds, such as {first:?}: {kind}\n"
                );
            }
        }
        match &self.worse()[..] {
            [] => text + "\nNothing is worse.",
            worse => text + "\nWorse:\n- " + &worse.join("\n- "),
        }
    }

    pub(crate) fn json(&self, commit: &str, first: u64) -> Value {
        let row = |row: &Row| {
            json!({
                "trouble": row.kind,
                "figure": row.figure.key,
                "ratio": row.ratio.map(|ratio| ratio.estimate),
                "interval": row.ratio.and_then(|ratio| ratio.interval),
                "verdict": row.verdict(),
                "old": row.values[0],
                "new": row.values[1],
            })
        };
        let ([old, new], [only_old, only_new]) = (&self.sides, self.unshared_kinds());
        json!({
            "commit": commit,
            "first": first,
            "seeds": old.by_seed.len(),
            "confidence": CONFIDENCE,
            "figures": Vec::from_iter(self.rows.iter().map(row)),
            "failures": { "old": old.failures, "new": new.failures, "verdict": self.failure_verdict() },
            "unshared_troubles": { "old": only_old, "new": only_new },
        })
    }
}

impl Row {
    /// Pairs the values of each seed. A change can move a case to other seeds, so the values that
    /// remain are paired in their order. Returns `None` if there is no pair.
    fn new(kind: &str, figure: &'static Figure, old: &Runs, new: &Runs) -> Option<Row> {
        let (mut old, mut new) = (old.values(kind, figure, new), new.values(kind, figure, old));
        let mut pairs = Vec::new();
        old.retain(|seed, old| new.remove(seed).map(|new| pairs.push((*old, new))).is_none());
        pairs.extend(old.into_values().zip(new.into_values()));

        let (old, new): (Vec<f64>, Vec<f64>) = pairs.into_iter().unzip();
        (!old.is_empty()).then(|| Row {
            kind: kind.into(),
            figure,
            values: [old, new],
            ratio: None,
        })
    }

    /// Computes the ratio, with an interval that misses with this probability.
    fn estimate(&mut self, risk: f64) {
        let shifted = |values: &Vec<f64>| values.iter().map(|it| it + self.figure.offset).collect();
        let [old, new]: [Vec<f64>; 2] = self.values.each_ref().map(shifted);
        self.ratio = Ratio::mean_of(&new, &old, risk).map(|ratio| Ratio {
            interval: ratio.interval.filter(|_| old.len() >= SEEDS_MIN),
            ..ratio
        });
    }

    fn verdict(&self) -> &'static str {
        // These are costs, so a ratio that would be a higher rate is worse.
        match self.ratio.map_or(Verdict::Unclear, |ratio| ratio.verdict(0.05)) {
            Verdict::Faster => "worse",
            Verdict::Slower => "better",
            other => other.name(),
        }
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Draws 160 runs, each with the calm phase and two of 17 troubles. The figures are skewed, often
    /// zero, and only partly determined by the seed. A fifth of the seeds fail.
    fn simulate(outage_factor: f64, rng: &mut fastrand::Rng) -> Runs {
        let mut runs = Runs::default();
        for seed in 0..160 {
            let mut plan = fastrand::Rng::with_seed(seed);
            for kind in [0, plan.u8(1..10), plan.u8(10..18)] {
                let size = 1.0 + 9.0 * plan.f64();
                let mut skewed = || -size * (1.0 - rng.f64()).ln();
                let figures = [
                    ("refused_percent", Some((skewed() - 8.0).max(0.0))),
                    ("unknown_percent", Some((skewed() - 2.0).max(0.0))),
                    ("latency_mean_ms", Some(skewed())),
                    ("latency_max_ms", Some(skewed().powi(2))),
                    ("elections", Some((skewed() / 4.0).floor())),
                    ("crash_outage_ms", {
                        let outage = outage_factor * (100.0 + 300.0 * rng.f64() * rng.f64());
                        (kind % 4 == 1 && rng.bool()).then_some(outage)
                    }),
                ];
                let figures = figures.map(|(key, value)| (key.to_owned(), value)).into();
                runs.by_seed.entry(seed).or_default().insert(kind.to_string(), figures);
            }
            runs.failures
                .entry("late".into())
                .or_default()
                .extend((rng.u8(..5) == 0).then_some(seed));
        }
        runs
    }

    fn compare(outage_factor: f64, rng: &mut fastrand::Rng) -> Vec<String> {
        ServiceChanges::new([simulate(1.0, rng), simulate(outage_factor, rng)]).worse()
    }

    /// Returns ten runs with one figure of one kind, of which the first `failed` have failed.
    fn parse(kind: &str, elections: u32, failed: u64) -> Runs {
        let run = json!({ kind: { "elections": elections, "refused_percent": null } });
        let figures: BTreeMap<u64, _> = (0..10).map(|at| (101 + 2 * at, &run)).collect();
        let failed = Vec::from_iter(figures.keys().take(failed as usize));
        let summary =
            json!({ "first_seed": 100, "figures": figures, "failures": { "late": failed } });

        let mut runs = Runs::default();
        assert_eq!(runs.add(summary.to_string().as_bytes()), Some(20));
        runs
    }

    #[test]
    fn versions_that_behave_alike_are_rarely_called_worse() {
        let mut rng = fastrand::Rng::with_seed(1);
        let alarms = (0..50).filter(|_| !compare(1.0, &mut rng).is_empty()).count();
        assert!(alarms <= 1, "{alarms} of 50");
    }

    #[test]
    fn a_doubled_outage_is_found() {
        let mut rng = fastrand::Rng::with_seed(2);
        for _ in 0..10 {
            let worse = compare(2.0, &mut rng);
            assert!(worse.contains(&"all kinds: outage after a crash, ms".into()), "{worse:?}");
        }
    }

    #[test]
    fn failed_seeds_are_measured_and_compared() {
        for (old, new, verdict) in
            [(0, 0, "same"), (0, 1, "worse"), (1, 7, "unclear"), (1, 8, "worse"), (9, 0, "better")]
        {
            let changes = ServiceChanges::new([parse("calm", 1, old), parse("calm", 1, new)]);
            assert_eq!(changes.failure_verdict(), verdict);
            assert_eq!(changes.is_any_worse(), verdict == "worse");
            assert!(changes.rows.iter().all(|row| row.values[0].len() == 10));
        }
    }

    #[test]
    fn a_table_has_the_figures_that_both_sides_have() {
        let table = |new| ServiceChanges::new([parse("calm", 1, 0), new]).table("main");
        let shared = table(parse("calm", 3, 0)).replace(' ', "");
        assert!(
            shared.contains("|calm|elections|10|1.00|3.00|2.00(2.00to2.00)|worse|"),
            "{shared}"
        );
        assert!(!shared.contains("refused"), "{shared}");

        let unshared = table(parse("growth", 3, 0));
        assert!(unshared.contains("Only the new side has run this trouble: growth"), "{unshared}");
        assert!(unshared.ends_with("Nothing is worse."), "{unshared}");
    }

    #[test]
    fn output_without_figures_is_rejected() {
        for output in ["", "[]", r#"{"first_seed": 1, "failures": {}}"#] {
            assert_eq!(Runs::default().add(output.as_bytes()), None, "{output}");
        }
    }
}
