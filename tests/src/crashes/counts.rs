//! Counts the faults of each kind, to make sure that there are enough.
//!
//! A broken generator wouldn't cause any failures, which could be mistaken for success.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The minimum for a class of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClassFloor {
    /// This often per round, on average.
    Round(u64),
    /// This often in total, however many rounds there are.
    Once(u64),
}

/// All kinds of faults, with about a third of the number to be expected.
const CLASSES: &[(&str, ClassFloor)] = &[
    ("crash points", ClassFloor::Round(30)),
    ("crashes inside a sync", ClassFloor::Round(8)),
    ("crash images", ClassFloor::Round(1000)),
    ("exhaustive crash images", ClassFloor::Round(300)),
    ("sampled crash images", ClassFloor::Round(300)),
    ("sectors lost", ClassFloor::Round(300)),
    ("sectors torn", ClassFloor::Round(50)),
    ("sectors with an intermediate content", ClassFloor::Round(5)),
    ("directory entries lost", ClassFloor::Round(50)),
    ("lengths lost", ClassFloor::Round(10)),
    ("torn tails truncated", ClassFloor::Round(100)),
    ("processes killed, then a power failure", ClassFloor::Round(20)),
    ("crashes during recovery", ClassFloor::Round(300)),
    ("crashes during a second recovery", ClassFloor::Round(20)),
    ("overwrites after recovery, then a crash", ClassFloor::Round(50)),
    ("bits flipped after a recovery", ClassFloor::Round(20)),
    ("bits flipped", ClassFloor::Round(1000)),
    ("sectors zeroed", ClassFloor::Round(1)),
    ("sectors stale", ClassFloor::Once(1)),
    ("sectors swapped", ClassFloor::Round(20)),
    ("sectors misdirected", ClassFloor::Round(20)),
    ("images of mapped files", ClassFloor::Round(30)),
    ("images of files written", ClassFloor::Round(30)),
    ("images of files with direct writes", ClassFloor::Round(30)),
    ("images opened as real files", ClassFloor::Once(1)),
    ("failed: open", ClassFloor::Round(1)),
    ("failed: mmap", ClassFloor::Round(1)),
    ("failed: fallocate", ClassFloor::Round(1)),
    ("failed: write", ClassFloor::Round(10)),
    ("failed: fdatasync", ClassFloor::Round(6)),
    ("failed: rename", ClassFloor::Round(1)),
    ("failed: unlink", ClassFloor::Round(1)),
    ("failed: fsync of the directory", ClassFloor::Round(1)),
    ("failed: readdir", ClassFloor::Round(1)),
    ("failed: calls of the mapped route", ClassFloor::Round(10)),
    ("failed: calls of the direct route", ClassFloor::Round(10)),
    ("failed: simulated operations", ClassFloor::Round(20)),
    ("full: simulated operations", ClassFloor::Round(20)),
    ("full: tmpfs", ClassFloor::Once(6)),
];

/// The number of faults in each class.
#[derive(Clone, Debug, Default)]
pub struct AttackCounts {
    classes: BTreeMap<&'static str, u64>,
    /// Tests that can't run on this machine, and why.
    missing: BTreeMap<&'static str, String>,
    rounds: u64,
}

impl AttackCounts {
    pub(super) fn add(&mut self, class: &'static str, count: u64) {
        *self.classes.entry(class).or_default() += count;
    }

    pub(super) fn excuse(&mut self, class: &'static str, why: String) {
        self.missing.insert(class, why);
    }

    pub(super) fn finish_round(&mut self) {
        self.rounds += 1;
    }

    #[must_use]
    pub fn of(&self, class: &str) -> u64 {
        self.classes.get(class).copied().unwrap_or_default()
    }

    #[must_use]
    pub fn rounds(&self) -> u64 {
        self.rounds
    }

    pub fn merge(&mut self, other: AttackCounts) {
        self.rounds += other.rounds;
        for (class, count) in other.classes {
            self.add(class, count);
        }
        self.missing.extend(other.missing);
    }

    /// Adds up all disk images.
    #[must_use]
    pub fn images(&self) -> u64 {
        let opened = [
            "crash images",
            "processes killed, then a power failure",
            "crashes during recovery",
            "crashes during a second recovery",
            "overwrites after recovery, then a crash",
            "bits flipped after a recovery",
            "bits flipped",
            "sectors zeroed",
            "sectors stale",
            "sectors swapped",
            "sectors misdirected",
            "images of mapped files",
            "images of files written",
            "images of files with direct writes",
            "images opened as real files",
        ];
        opened.iter().map(|class| self.of(class)).sum()
    }

    fn floor(&self, floor: ClassFloor) -> u64 {
        match floor {
            ClassFloor::Round(each) => each * self.rounds.max(1),
            ClassFloor::Once(all) => all,
        }
    }

    /// Returns the kinds that were not tested often enough.
    #[must_use]
    pub fn rare(&self) -> Vec<(&'static str, u64)> {
        let floors = CLASSES.iter().map(|(class, floor)| (*class, self.floor(*floor)));
        floors
            .filter(|(class, floor)| self.of(class) < *floor && !self.missing.contains_key(class))
            .collect()
    }

    fn per_minute(&self, took: Duration) -> f64 {
        self.images() as f64 / took.as_secs_f64().max(1e-9) * 60.0
    }

    /// Prints the counts, one per line.
    pub fn print(&self, out: &mut dyn io::Write, took: Duration) -> io::Result<()> {
        for (class, floor) in CLASSES {
            let (count, floor) = (self.of(class), self.floor(*floor));
            match self.missing.get(class) {
                Some(why) => writeln!(out, "{count:>12} {class} (not here: {why})")?,
                None if count < floor => {
                    writeln!(out, "{count:>12} {class} (at least {floor}, TOO RARE)")?;
                }
                None => writeln!(out, "{count:>12} {class} (at least {floor})")?,
            }
        }
        writeln!(
            out,
            "{} rounds, {} images in {:.1} s ({:.0} a minute)",
            self.rounds,
            self.images(),
            took.as_secs_f64(),
            self.per_minute(took)
        )
    }

    /// Prints the results as JSON.
    pub fn print_json(
        &self,
        out: &mut dyn io::Write,
        took: Duration,
        found: &[String],
    ) -> io::Result<()> {
        writeln!(out, "{{")?;
        writeln!(out, "  \"rounds\": {},", self.rounds)?;
        writeln!(out, "  \"images\": {},", self.images())?;
        writeln!(out, "  \"seconds\": {:.3},", took.as_secs_f64())?;
        writeln!(out, "  \"images_per_minute\": {:.0},", self.per_minute(took))?;
        writeln!(out, "  \"classes\": {{")?;
        for (n, (class, floor)) in CLASSES.iter().enumerate() {
            let (count, floor) = (self.of(class), self.floor(*floor));
            let why = self.missing.get(class).map(|why| format!(", \"not_here\": {why:?}"));
            let comma = if n + 1 < CLASSES.len() { "," } else { "" };
            let why = why.unwrap_or_default();
            writeln!(
                out,
                "    \"{class}\": {{\"count\": {count}, \"floor\": {floor}{why}}}{comma}"
            )?;
        }
        writeln!(out, "  }},")?;
        let rare: Vec<String> =
            self.rare().iter().map(|(class, _)| format!("\"{class}\"")).collect();
        writeln!(out, "  \"too_rare\": [{}],", rare.join(", "))?;
        let found: Vec<String> = found.iter().map(|what| format!("{what:?}")).collect();
        writeln!(out, "  \"found\": [{}]", found.join(", "))?;
        writeln!(out, "}}")
    }
}
