//! The results of a comparison, and their tables in Markdown: one per metric, with a row per cell.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::statistics::{CONFIDENCE, Looks, Ratio, median, sorted};
use super::text::{in_words, markdown, rounded, split_number};

/// The variants of other implementations.
pub(crate) const VARIANTS: &[(&str, &str)] = &[
    ("raft-rs", "one call per entry, with its MemStorage"),
    ("raft-rs-many", "one message with all entries of a batch"),
    ("raft-rs-many-lean", "the same, with a storage that takes entries without cloning them"),
    ("raft-rs-tikv", "like raft-rs, with TiKV's limit on the size of messages"),
    ("raft-rs+floor", "raft-rs with a preallocated file and one fdatasync per batch"),
    ("raft-rs+floor-async", "the preallocated file, written by a second thread of each node"),
    ("raft-rs+raft-engine", "raft-rs with TiKV's log, written by the thread of the node"),
    ("raft-rs+raft-engine-async", "raft-rs with TiKV's log, written by a second thread"),
    ("openraft+memory-1thread", "its log is in memory. Ours is in a file, NOT SYNCED"),
    ("openraft+memory-2threads", "its log is in memory. Ours is in a file, NOT SYNCED"),
    (
        "openraft+raft-log-1thread",
        "large batches of writes, and a sync for each append. Its files grow, while ours are filled beforehand",
    ),
    (
        "openraft+raft-log-2threads",
        "small batches, and one sync for the appends of 10 µs. Its files grow, while ours are filled beforehand",
    ),
    ("etcd", "three servers, which sync each write"),
    (
        "redis",
        "a master with `appendfsync always`, and two replicas. It promises less than raftkv: it \
         answers without waiting for the replicas, so a failover can lose acknowledged writes, and \
         its reads aren't linearizable",
    ),
];

/// In entries or writes per second.
const RATE: &str = "per_s";
/// The lowest possible latency. Only our subjects report it.
const FLOOR: &str = "floor";
/// The highest possible rate, likewise.
const LIMIT: &str = "limit";

/// An interval is narrow enough if its high end is at most this many times its low end.
const SPAN_MAX: f64 = 1.3;

/// The writes per second and the median latency in ms, by the size of the load.
pub(super) type Curve = BTreeMap<usize, (f64, f64)>;

/// The metrics that get a table: name, title, and the divisor for the title's unit.
const METRICS: [(&str, &str, f64); 7] = [
    (RATE, "per second", 1.0),
    ("p50", "median latency in ms", 1e3),
    ("p99", "p99 in ms", 1e3),
    ("server_cpu", "CPU µs per request", 1.0),
    ("cpu_per_write", "CPU µs per write", 1.0),
    ("syncs_per_write", "delayed syncs per write", 1.0),
    ("sync", "median delay of a sync in ms", 1e3),
];

/// The values of all rounds, for both sides.
#[derive(Default)]
pub(crate) struct Results {
    /// What the tables and the chart must say about the conditions.
    pub(crate) caveat: Option<&'static str>,
    pub(crate) looks: Looks,
    /// In the order of their measurement.
    cells: Vec<String>,
    /// By cell and metric, and then by subject. Each list is in the order of the rounds.
    values: BTreeMap<(String, String), BTreeMap<String, Vec<f64>>>,
}

impl Results {
    /// Adds lines with a name, metric, value and unit, separated by tabs.
    pub(crate) fn add(&mut self, text: &str) {
        for line in text.lines() {
            let Some((_, [subject, cell, metric], value)) = figure_in(line) else { continue };
            let metric = if metric.ends_with("_per_s") { RATE } else { metric };

            if !self.cells.iter().any(|known| known == cell) {
                self.cells.push(cell.to_owned());
            }
            let subjects = self.values.entry((cell.to_owned(), metric.to_owned())).or_default();
            let values = subjects.entry(subject.to_owned()).or_default();
            values.push(value);
        }
    }

    /// Returns each subject and cell that has missed its rate in any round.
    pub(crate) fn missed_rates(&self) -> Vec<String> {
        let mut missed = Vec::new();
        for ((cell, _), subjects) in self.values.iter().filter(|((_, it), _)| it == "unsent") {
            let late = subjects.iter().filter(|(_, rounds)| rounds.iter().any(|it| *it > 0.0));
            missed.extend(late.map(|(subject, _)| format!("{subject}/{cell}")));
        }
        missed
    }

    /// Returns whether any ratio of a cell needs further rounds.
    pub(crate) fn is_wide(&self, cell: &str, ours: &[&str], peer: &str) -> bool {
        METRICS.iter().any(|(metric, ..)| {
            let theirs = self.best(cell, metric, peer).map_or(&[][..], |(_, values)| values);
            let compared = self.compare(cell, metric, ours, theirs).into_iter();
            let mut ratios = compared.filter_map(|(_, ratio)| ratio);
            ratios.any(|ratio| ratio.interval.is_none_or(|[low, high]| high > SPAN_MAX * low))
        })
    }

    /// Forgets a subject, so that it can't count as a variant of another.
    pub(crate) fn remove(&mut self, subject: &str) {
        self.values.values_mut().for_each(|subjects| _ = subjects.remove(subject));
    }

    /// Compares each of our subjects that has results with the best subject whose name starts with
    /// `peer`. Fails if they have no cell in common.
    pub(crate) fn tables(&self, ours: &[&str], peer: &str) -> Result<String, String> {
        let has_results = |own: &&str| self.values.values().any(|it| it.contains_key(*own));
        let ours: Vec<_> = ours.iter().copied().filter(has_results).collect();
        let has = |wanted| self.values.keys().any(|(_, metric)| metric == wanted);
        let mut variants = BTreeSet::new();
        let mut text = String::new();
        for (metric, title, divisor) in METRICS {
            let has_floor = has(FLOOR) && [RATE, "p50", "p99"].contains(&metric);
            let has_limit = has(LIMIT) && metric == RATE;
            let slowdown =
                |cell: &str| self.slowdown(cell, ours.first()?).filter(|_| metric == "p50");
            let has_slowdown = self.cells.iter().any(|cell| slowdown(cell).is_some());

            let mut header = vec![title.to_owned()];
            header.extend(has_floor.then(|| "floor in ms".to_owned()));
            header.extend(has_limit.then(|| LIMIT.to_owned()));
            header.extend([peer, "variant"].map(str::to_owned));
            header.extend(ours.iter().flat_map(|own| [*own, "ratio"]).map(str::to_owned));
            header.extend(has_slowdown.then(|| format!("{} against 1 in flight", ours[0])));

            let mut rows = vec![header];
            for cell in &self.cells {
                let best = self.best(cell, metric, peer);
                let theirs = best.map_or(&[][..], |(_, values)| values);
                let compared = self.compare(cell, metric, &ours, theirs);
                if compared.iter().all(|(own, _)| own.is_empty()) {
                    continue;
                }
                variants.extend(best.map(|(variant, _)| variant));

                let mut row = vec![self.label(cell)];
                row.extend(has_floor.then(|| rounded(self.pooled(cell, FLOOR) / 1e3)));
                row.extend(has_limit.then(|| rounded(self.pooled(cell, LIMIT))));
                row.push(with_spread(theirs, divisor));
                row.push(best.map_or("-", |(variant, _)| short_name(variant, peer)).to_owned());
                for (own, ratio) in compared {
                    row.push(with_spread(own, divisor));
                    row.push(ratio.map_or("-".to_owned(), |ratio| ratio.to_string()));
                }
                row.extend(has_slowdown.then(|| slowdown(cell).map(rounded).unwrap_or_default()));
                rows.push(row);
            }
            if rows.len() > 1 {
                text += &markdown(&rows);
            }
        }
        if variants.is_empty() {
            return Err(format!("raftkv and {peer} have no load in common; try without options"));
        }

        text += "Each figure is the median of the repetitions, ± half their interquartile range.\n\
                 A ratio above 1 means that raftkv is better, also for times. It is the median of the \
                 repetitions' ratios.\nEach is within its brackets with a confidence of 95 %.\n";
        let rounds = || self.values.values().flat_map(BTreeMap::values).map(Vec::len);
        let (least, most) = (rounds().min().unwrap_or(0), rounds().max().unwrap_or(0));
        text += &match least == most {
            true => format!("Repetitions of each row: {most}.\n"),
            false => format!("Repetitions of each row: {least} to {most}.\n"),
        };
        if self.cells.iter().any(|cell| self.is_wide(cell, &ours, peer)) {
            text += match self.looks {
                Looks::Once => "Leave out --rounds to go on until the brackets are narrow.\n",
                Looks::AfterEachRound => {
                    "The time ran out before all were narrow; raise --budget.\n"
                }
            };
        }
        text +=
            "Each row has the other side's best variant, and benches/peers/src has all settings.";
        for (name, what) in VARIANTS.iter().filter(|(name, _)| variants.contains(name)) {
            // Writing to a string always works.
            let _ = write!(text, "\n- {}: {what}", short_name(name, peer));
        }
        text.extend(self.caveat.map(|caveat| format!("\nAll sides had {caveat}.")));
        Ok(text)
    }

    /// Returns a side's points on used logs, for the loads of one kind: `c` or `rate`. Each is from
    /// the variant with the highest rate, or with the lowest latency if the rate is fixed.
    pub(super) fn curve(&self, side: &str, kind: &str) -> Curve {
        let point = |cell: &String| {
            let load = load_of(cell)?.strip_prefix(kind)?.parse().ok()?;
            let (variant, _) = self.best(cell, if kind == "c" { RATE } else { "p50" }, side)?;
            let value = |metric| self.median(cell, metric, variant);
            Some((load, (value(RATE)?, value("p50")? / 1e3)))
        };
        self.cells.iter().filter(|cell| !cell.ends_with("/new")).filter_map(point).collect()
    }

    /// Returns the first cell's network and disks in words, and its floor in ms.
    pub(super) fn setting(&self) -> (String, f64) {
        let cell = &self.cells[0];
        let parts: Vec<_> = cell.split('/').skip(3).filter(|part| *part != "new").collect();
        let words = [&self.label(&parts.join("/")), self.caveat.unwrap_or_default()].join(", ");
        (words.trim_matches([',', ' ']).to_owned(), self.pooled(cell, FLOOR) / 1e3)
    }

    /// Returns a subject's median latency, as a multiple of that with one write in flight.
    fn slowdown(&self, cell: &str, subject: &str) -> Option<f64> {
        let alone = cell.replacen(load_of(cell)?, "c1", 1);
        Some(self.median(cell, "p50", subject)? / self.median(&alone, "p50", subject)?)
    }

    fn median(&self, cell: &str, metric: &str, subject: &str) -> Option<f64> {
        Some(median(self.subjects(cell, metric)?.get(subject)?))
    }

    fn subjects(&self, cell: &str, metric: &str) -> Option<&BTreeMap<String, Vec<f64>>> {
        self.values.get(&(cell.to_owned(), metric.to_owned()))
    }

    /// Returns the name and the values of the peer's best variant.
    fn best(&self, cell: &str, metric: &str, peer: &str) -> Option<(&str, &[f64])> {
        let variants = self.subjects(cell, metric)?.iter().filter(|v| v.0.starts_with(peer));
        let best = variants.max_by(|a, b| merit(metric, a.1).total_cmp(&merit(metric, b.1)));
        best.map(|(name, values)| (&name[..], &values[..]))
    }

    /// Returns the values of each of our subjects, and how many times better they are than `theirs`.
    fn compare(
        &self,
        cell: &str,
        metric: &str,
        ours: &[&str],
        theirs: &[f64],
    ) -> Vec<(&[f64], Option<Ratio>)> {
        let compare = |own: &&str| {
            let values = self.subjects(cell, metric).and_then(|subjects| subjects.get(*own));
            let values = values.map_or(&[][..], Vec::as_slice);
            let (over, under) = if metric == RATE { (values, theirs) } else { (theirs, values) };
            (values, Ratio::median_of(over, under, 1.0 - CONFIDENCE, self.looks))
        };
        ours.iter().map(compare).collect()
    }

    /// Returns the median of a cell's floors or limits, whichever subject has measured them.
    fn pooled(&self, cell: &str, metric: &str) -> f64 {
        let Some(subjects) = self.subjects(cell, metric) else { return f64::INFINITY };
        let values: Vec<f64> = subjects.values().flatten().copied().collect();
        median(&values)
    }

    /// Puts a name like `n3/p256/c64/rtt5` into words. It leaves out the nodes and the payload if
    /// all cells have the same.
    fn label(&self, cell: &str) -> String {
        let in_all = |part| self.cells.iter().all(|cell| cell.split('/').any(|own| own == part));
        let is_size = |part| matches!(split_number(part).0, "n" | "p" | "k");
        let parts =
            cell.split('/').filter(|&part| part != "pass" && !(is_size(part) && in_all(part)));
        parts.map(in_words).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the whole name of a line's figure, its subject, its cell and its metric, and its value.
fn figure_in(line: &str) -> Option<(&str, [&str; 3], f64)> {
    let [name, metric, value, _] = line.split('\t').collect::<Vec<_>>()[..] else { return None };
    let [_, subject, cell] = name.splitn(3, '/').collect::<Vec<_>>()[..] else { return None };
    Some((name, [subject, cell, metric], value.parse().ok()?))
}

/// Returns the cells that a side has printed, by their whole names.
pub(crate) fn cells_in(text: &str) -> BTreeMap<&str, &str> {
    text.lines().filter_map(figure_in).map(|(name, [_, cell, _], _)| (name, cell)).collect()
}

/// Returns the `c64` of `n3/p256/c64/rtt5`.
fn load_of(cell: &str) -> Option<&str> {
    cell.split('/').nth(2)
}

/// Returns a number that is higher for better results.
fn merit(metric: &str, values: &[f64]) -> f64 {
    if metric == RATE { median(values) } else { 1.0 / median(values) }
}

/// Returns what a variant's name adds to that of the peer.
fn short_name<'a>(variant: &'a str, peer: &str) -> &'a str {
    variant.strip_prefix(peer).and_then(|rest| rest.strip_prefix('-')).unwrap_or("plain")
}

/// Returns the median with half the interquartile range, which a single stalled round doesn't move.
fn with_spread(values: &[f64], divisor: f64) -> String {
    if values.is_empty() {
        return "-".to_owned();
    }

    let sorted = sorted(values);
    let middle = median(values);
    let figure = rounded(middle / divisor);
    let quarter = sorted.len() / 4;
    match sorted[quarter..sorted.len() - quarter] {
        [low, .., high] => format!("{figure} ±{:.0} %", 50.0 * (high - low) / middle),
        _ => figure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rows of all tables, without their padding.
    fn rows(tables: &str) -> Vec<String> {
        let rows = tables.lines().filter(|line| line.starts_with('|') && !line.contains("--"));
        rows.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn the_best_of_the_peer_counts() {
        let mut results = Results::default();
        for (name, rate, p99) in
            [("raftkv", 600, 10), ("x", 100, 30), ("x-lean", 300, 40), ("floor", 900, 1)]
        {
            results.add(&format!("core/{name}/n3/p1/b1\tentries_per_s\t{rate}\t1/s"));
            results.add(&format!("core/{name}/n3/p1/b1\tp99\t{p99}\tus"));
        }

        results.tables(&["missing"], "x").expect_err("an empty table is an error");
        let expected = [
            "| per second | x | variant | raftkv | ratio |",
            "| batches of 1 | 300 | lean | 600 | 2.00 |",
            "| p99 in ms | x | variant | raftkv | ratio |",
            "| batches of 1 | 0.0300 | plain | 0.0100 | 3.00 |",
        ];
        assert_eq!(rows(&results.tables(&["raftkv"], "x").unwrap()), expected);
    }

    #[test]
    fn a_rate_that_any_round_has_missed_is_found() {
        let mut results = Results::default();
        for unsent in [0.0, 0.2, 0.0] {
            results.add(&format!("e2e/a/rate9\tunsent\t0\t%\ne2e/x/rate9\tunsent\t{unsent}\t%"));
            results.add("e2e/a/rate9\tp50\t7\tus");
        }
        assert_eq!(results.missed_rates(), ["x/rate9"]);
    }

    #[test]
    fn a_ratio_pairs_the_figures_of_each_round() {
        let mut results = Results::default();
        for (ours, theirs) in [(10, 11), (110, 100), (3, 3), (50, 50), (7, 7), (900, 900)] {
            assert!(results.cells.is_empty() || results.is_wide("c1", &["a"], "x"));
            results.add(&format!("s/a/c1\tops_per_s\t{ours}\t-\ns/x/c1\tops_per_s\t{theirs}\t-"));
        }
        let tables = results.tables(&["a"], "x").unwrap();
        assert!(tables.contains("| 1.00 (0.91 to 1.10) |"), "{tables}");
        assert!(!results.is_wide("c1", &["a"], "x") && !tables.contains("--rounds"));

        // Any metric keeps a cell open.
        for theirs in [10, 10, 10, 10, 10, 14] {
            results.add(&format!("s/a/c1\tp99\t10\t-\ns/x/c1\tp99\t{theirs}\t-"));
        }
        assert!(results.is_wide("c1", &["a"], "x"));
    }

    #[test]
    fn a_subject_without_results_gets_no_column() {
        let mut results = Results::default();
        results.add("s/a/c1\tops_per_s\t2\t-\ns/x/c1\tops_per_s\t1\t-");
        let rows = rows(&results.tables(&["a", "b"], "x").unwrap());
        assert_eq!(rows[1], "| 1 in flight | 1.00 | plain | 2.00 | 2.00 |");
    }

    #[test]
    fn a_row_has_its_floor_and_spreads() {
        let mut results = Results::default();
        for cell in ["n3/p1/c512", "n3/p1/c64/rtt5"] {
            for p50 in [6600, 90_000, 6000, 5400, 5300, 6000, 6000, 5400, 6600] {
                results
                    .add(&format!("e2e/a/{cell}\tp50\t{p50}\tus\ne2e/a/{cell}\tfloor\t5100\tus"));
                results.add(&format!("e2e/b/{cell}\tp50\t18000\tus\ne2e/x/{cell}\tp50\t9000\tus"));
            }
        }

        let figures = "5.10 | 9.00 ±0 % | plain | 6.00 ±10 % | 1.50 (1.36 to 1.67) | \
            18.0 ±0 % | 0.50 (0.50 to 0.50) |";
        let expected = [
            "| median latency in ms | floor in ms | x | variant | a | ratio | b | ratio |",
            &format!("| 512 in flight | {figures}"),
            &format!("| 64 in flight, round trip 5 ms | {figures}"),
        ];
        assert_eq!(rows(&results.tables(&["a", "b"], "x").unwrap()), expected);
    }
}
