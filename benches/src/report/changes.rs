//! The results of `cargo compare`, as a table and in JSON.

use serde_json::{Value, json};

use super::statistics::{CONFIDENCE, Looks, Ratio, Verdict, median};
use super::text::{markdown, rounded, unit_for};

/// A rate is the same if its interval rules out a change by more than this share.
const SAME_WITHIN: f64 = 0.1;

/// What a side has done in one turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(crate) iterations: f64,
    pub(crate) nanos: f64,
    /// Of all its threads.
    pub(crate) cpu_nanos: f64,
}

/// All turns of one benchmark.
pub(crate) struct Measured {
    pub(crate) id: String,
    /// For each round, those of the old and of the new side.
    pub(crate) rounds: Vec<[Vec<Turn>; 2]>,
}

/// How each benchmark has changed.
pub(crate) struct Changes(Vec<Change>);

struct Change {
    id: String,
    /// The time of an iteration in each round, on the old and on the new side.
    nanos: [Vec<f64>; 2],
    /// New over old, like `cpu`.
    rate: Ratio,
    cpu: f64,
}

impl Measured {
    /// Returns the cost of an iteration in each round, on the old and on the new side. All turns
    /// count, since the slow ones may be those with a checkpoint.
    fn per_iteration(&self, cost: fn(&Turn) -> f64) -> [Vec<f64>; 2] {
        let mean = |turns: &[Turn]| {
            let iterations: f64 = turns.iter().map(|turn| turn.iterations).sum();
            turns.iter().map(cost).sum::<f64>() / iterations
        };
        [0, 1].map(|side| self.rounds.iter().map(|round| mean(&round[side])).collect())
    }
}

impl Change {
    /// Returns the verdict, and what it rules out.
    fn finding(&self) -> String {
        let (verdict, [low, high]) = (self.verdict(), self.rate.interval.unwrap_or([1.0; 2]));
        // Each is rounded so that it claims no more than the interval does.
        let (words, percent) = match verdict {
            Verdict::Same => ("within", (100.0 * (1.0 - low).max(high - 1.0)).ceil()),
            Verdict::Faster => ("by at least", (100.0 * low - 100.0).floor()),
            Verdict::Slower => ("by at least", (100.0 - 100.0 * high).floor()),
            Verdict::Unclear => ("", 0.0),
        };
        let name = verdict.name();
        if percent > 0.0 { format!("{name} {words} {percent} %") } else { name.to_owned() }
    }

    fn verdict(&self) -> Verdict {
        self.rate.verdict(SAME_WITHIN)
    }
}

/// Returns the probability that one of this many rows may miss. They share that of the table
/// (Bonferroni), since each is another chance for a false alarm.
pub(crate) fn risk_of_each(rows: usize) -> f64 {
    (1.0 - CONFIDENCE) / rows as f64
}

impl Changes {
    /// Leaves out the benchmarks that have no rounds yet.
    pub(crate) fn new(all: &[Measured], looks: Looks) -> Result<Changes, String> {
        let mut changes = Vec::new();
        for measured in all.iter().filter(|it| !it.rounds.is_empty()) {
            let id = measured.id.clone();
            let ratio = |over, under| Ratio::median_of(over, under, risk_of_each(all.len()), looks);
            let [old, new] = measured.per_iteration(|turn| turn.nanos);
            let [old_cpu, new_cpu] = measured.per_iteration(|turn| turn.cpu_nanos);
            let rate = ratio(&old, &new).ok_or(format!("{id} took no time"))?;
            let cpu = ratio(&new_cpu, &old_cpu).map_or(f64::NAN, |it| it.estimate);
            changes.push(Change { id, nanos: [old, new], rate, cpu });
        }
        Ok(Changes(changes))
    }

    /// Returns whether a benchmark has a verdict other than `unclear`.
    pub(crate) fn is_decided(&self, id: &str) -> bool {
        self.0.iter().any(|change| change.id == id && change.verdict() != Verdict::Unclear)
    }

    pub(crate) fn is_any_slower(&self) -> bool {
        self.has(Verdict::Slower)
    }

    fn has(&self, verdict: Verdict) -> bool {
        self.0.iter().any(|change| change.verdict() == verdict)
    }

    /// Returns a table in Markdown, and how to read it.
    pub(crate) fn table(&self, commit: &str) -> String {
        let header = ["benchmark", "old", "new", "rate", "CPU time", "repetitions", "verdict"];
        let mut rows = vec![header.map(String::from).to_vec()];
        for change @ Change { id, nanos, rate, cpu } in &self.0 {
            let (cpu, rounds) = (format!("{cpu:.2}"), nanos[0].len().to_string());
            let nanos = nanos.each_ref().map(|rounds| median(rounds));
            let (unit, size) = unit_for(nanos[0]);
            let [old, new] = nanos.map(|nanos| format!("{} {unit}", rounded(nanos / size)));
            rows.push(vec![id.clone(), old, new, rate.to_string(), cpu, rounds, change.finding()]);
        }

        let mut text = markdown(&rows);
        text += &format!(
            "The time of an iteration in {commit} (old) and in the working tree (new), and the \
             ratios of new to old.\nAll are medians of the repetitions. With a confidence of {} %, all rates are within their brackets.",
            100.0 * CONFIDENCE
        );
        if self.has(Verdict::Unclear) {
            text += "\nTo decide an unclear row, repeat it alone.";
        }
        text
    }

    pub(crate) fn json(&self, commit: &str) -> Value {
        let row = |change @ Change { id, nanos, rate, cpu }: &Change| {
            json!({
                "id": id,
                "rate_ratio": rate.estimate,
                "interval": rate.interval,
                "cpu_ratio": cpu,
                "verdict": change.verdict().name(),
                "old_nanos": nanos[0],
                "new_nanos": nanos[1],
            })
        };
        let rows: Vec<_> = self.0.iter().map(row).collect();
        json!({ "commit": commit, "confidence": CONFIDENCE, "benchmarks": rows })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_says_what_it_rules_out() {
        for (low, estimate, high, finding) in [
            (0.928, 1.0, 1.03, "same within 8 %"),
            (0.7, 0.8, 0.879, "slower by at least 12 %"),
            (1.129, 1.2, 1.3, "faster by at least 12 %"),
            (1.001, 1.2, 1.3, "faster"),
            (0.85, 1.0, 1.03, "unclear"),
        ] {
            let rate = Ratio { estimate, interval: Some([low, high]) };
            let change = Change { id: String::new(), nanos: Default::default(), rate, cpu: 1.0 };
            assert_eq!(change.finding(), finding);
        }
    }

    #[test]
    fn a_stall_inside_each_round_counts() {
        let turns =
            |last| [10.0, 10.0, last].map(|nanos| Turn { iterations: 1.0, nanos, cpu_nanos: 1.0 });
        let rounds = vec![[turns(10.0).to_vec(), turns(40.0).to_vec()]; 6];
        let changes =
            Changes::new(&[Measured { id: "a".to_owned(), rounds }], Looks::Once).unwrap();
        assert!(changes.table("HEAD").contains("0.50 (0.50 to 0.50)"));
    }

    #[test]
    fn at_most_one_table_in_twenty_has_a_false_alarm_whatever_its_size() {
        let mut rng = fastrand::Rng::with_seed(1);
        for rows in [1, 7] {
            // So much noise makes every miss an alarm. A row ends at its first verdict.
            let has_alarm = |_: &u32| {
                let new = |row: usize| Measured { id: row.to_string(), rounds: Vec::new() };
                let mut all: Vec<_> = (0..rows).map(new).collect();
                (0..20).any(|_| {
                    let mut side =
                        || vec![Turn { iterations: 1.0, nanos: 0.1 + rng.f64(), cpu_nanos: 1.0 }];
                    all.iter_mut().for_each(|row| row.rounds.push([side(), side()]));
                    let changes = Changes::new(&all, Looks::AfterEachRound).unwrap();
                    changes.has(Verdict::Slower) || changes.has(Verdict::Faster)
                })
            };
            let alarms = (0..600).filter(has_alarm).count();
            assert!((5..=30).contains(&alarms), "{alarms} of 600 with {rows} rows");
        }
    }
}
