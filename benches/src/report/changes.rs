//! The results of `cargo compare`, as a table and in JSON.

use serde_json::{Value, json};

use super::statistics::{CONFIDENCE, Ratio, Verdict, geometric_mean};
use super::text::{markdown, rounded, unit_for};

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

impl Changes {
    pub(crate) fn new(all: &[Measured]) -> Result<Changes, String> {
        let mut changes = Vec::new();
        for measured in all {
            let id = measured.id.clone();
            let [old, new] = measured.per_iteration(|turn| turn.nanos);
            let rate = Ratio::of(&old, &new, all.len()).ok_or(format!("{id} took no time"))?;
            let [old_cpu, new_cpu] = measured.per_iteration(|turn| turn.cpu_nanos);
            let cpu = geometric_mean(&new_cpu) / geometric_mean(&old_cpu);
            changes.push(Change { id, nanos: [old, new], rate, cpu });
        }
        Ok(Changes(changes))
    }

    pub(crate) fn is_any_slower(&self) -> bool {
        self.has(Verdict::Slower)
    }

    fn has(&self, verdict: Verdict) -> bool {
        self.0.iter().any(|change| change.rate.verdict() == verdict)
    }

    /// Returns a table in Markdown, and how to read it.
    pub(crate) fn table(&self, commit: &str) -> String {
        let header = ["benchmark", "old", "new", "rate", "CPU time", "verdict"];
        let mut rows = vec![header.map(String::from).to_vec()];
        for Change { id, nanos, rate, cpu } in &self.0 {
            let nanos = nanos.each_ref().map(|rounds| geometric_mean(rounds));
            let (unit, size) = unit_for(nanos[0]);
            let [old, new] = nanos.map(|nanos| format!("{} {unit}", rounded(nanos / size)));
            let verdict = rate.verdict().name().to_owned();
            rows.push(vec![id.clone(), old, new, rate.to_string(), format!("{cpu:.2}"), verdict]);
        }

        let mut text = markdown(&rows);
        text += &format!(
            "The time of an iteration in {commit} (old) and in the working tree (new), and the \
             ratios of new to old.\nWith a confidence of {} %, all rates are within their brackets.",
            100.0 * CONFIDENCE
        );
        if self.has(Verdict::Unclear) {
            text += "\nTo decide an unclear row, repeat it alone with more --secs.";
        }
        text
    }

    pub(crate) fn json(&self, commit: &str) -> Value {
        let row = |Change { id, nanos, rate, cpu }: &Change| {
            json!({
                "id": id,
                "rate_ratio": rate.estimate,
                "interval": rate.interval,
                "cpu_ratio": cpu,
                "verdict": rate.verdict().name(),
                "old_nanos": nanos[0],
                "new_nanos": nanos[1],
            })
        };
        let rows: Vec<_> = self.0.iter().map(row).collect();
        json!({ "commit": commit, "confidence": CONFIDENCE, "benchmarks": rows })
    }
}
