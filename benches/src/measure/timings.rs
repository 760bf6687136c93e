//! Times the benchmarks of two builds against each other, for `cargo compare`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::measure::routine;
use crate::measure::sides::{self, Cores, has_time_for};
use crate::report::changes::{Changes, Measured, risk_of_each};
use crate::report::statistics::Looks;

/// With more time, the rounds get longer.
const ROUNDS_MAX: usize = 1000;

/// How long to measure. Each benchmark gets at least the rounds that an interval needs.
#[derive(Clone, Copy)]
pub(super) enum Effort {
    /// This time for each benchmark on each side.
    Each(Duration),
    /// Until each benchmark has a verdict, or for this time in all.
    UpTo(Duration),
}

/// How a benchmark's time is divided into rounds and turns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Pace {
    cores: Cores,
    turn_millis: u64,
    /// The time on each side until both are restarted.
    round_millis: u64,
    /// Multiplies `--secs`.
    weight: u32,
}

impl Pace {
    fn of(id: &str) -> Pace {
        let is_in = |groups: &[&str]| groups.iter().any(|group| id.starts_with(group));
        if is_in(&["core/", "quorum/", "codec/", "kv/snapshot/"]) {
            // One thread starts at once, and the shorter its turns, the less the machine changes.
            Pace { cores: Cores::One, turn_millis: 4, round_millis: 100, weight: 1 }
        } else if is_in(&["kv/commit/", "store/regions/"]) {
            // These take seconds to start, and a round should last from one checkpoint to the next.
            Pace { cores: Cores::All, turn_millis: 40, round_millis: 1600, weight: 4 }
        } else {
            Pace { cores: Cores::All, turn_millis: 20, round_millis: 250, weight: 1 }
        }
    }
}

/// The rounds so far of the benchmarks that have one pace, and share their processes.
#[derive(Clone, Copy, Default)]
struct Spent {
    all: Duration,
    last: Duration,
}

/// Measures these benchmarks on the old and on the new side.
pub(super) fn compare(
    programs: [&Path; 2],
    ids: Vec<String>,
    effort: Effort,
) -> Result<Changes, String> {
    eprintln!("measuring {}", ids.join(", "));
    let looks = if matches!(effort, Effort::Each(_)) { Looks::Once } else { Looks::AfterEachRound };
    let rounds_min = looks.rounds_min(risk_of_each(ids.len()));
    let mut all: Vec<_> = ids.into_iter().map(|id| Measured { id, rounds: Vec::new() }).collect();
    let mut spent: BTreeMap<Pace, Spent> = BTreeMap::new();
    let mut progress = Progress::default();

    let start = Instant::now();
    loop {
        let changes = Changes::new(&all, looks)?;
        let spent_on = |pace| spent.get(&pace).copied().unwrap_or_default();
        let is_open = |Measured { id, rounds }: &Measured| {
            let pace = Pace::of(id);
            rounds.len() < effort.rounds(pace, rounds_min).0
                || matches!(effort, Effort::UpTo(budget) if !changes.is_decided(id)
                    && has_time_for(spent_on(pace).last, start.elapsed(), budget))
        };
        let mut open: Vec<_> = all.iter_mut().filter(|it| is_open(it)).collect();
        progress.show(start.elapsed(), open.len());

        // All paces get the same time, so that a quick one never waits for a slow one.
        let paces = open.iter().map(|it| Pace::of(&it.id));
        let Some(pace) = paces.min_by_key(|pace| spent_on(*pace).all) else { return Ok(changes) };
        open.retain(|it| Pace::of(&it.id) == pace);

        let began = Instant::now();
        let printed = round(programs, &mut open, pace, effort.rounds(pace, rounds_min).1)?;
        progress.warn(&printed);
        let last = began.elapsed();
        spent.insert(pace, Spent { all: spent_on(pace).all + last, last });
    }
}

impl Effort {
    /// Returns the least number of rounds, and a benchmark's time on each side in one of them.
    fn rounds(self, pace: Pace, rounds_min: usize) -> (usize, Duration) {
        let usual = Duration::from_millis(pace.round_millis);
        let Effort::Each(time) = self else { return (rounds_min, usual) };
        let time = time * pace.weight;
        let rounds = (time.div_duration_f64(usual) as usize).clamp(rounds_min, ROUNDS_MAX);
        (rounds, time / rounds as u32)
    }
}

/// Adds a round to these benchmarks, and returns what the sides have printed.
fn round(
    programs: [&Path; 2],
    open: &mut [&mut Measured],
    pace: Pace,
    time: Duration,
) -> Result<Vec<String>, String> {
    let ids: Vec<_> = open.iter().map(|it| it.id.clone()).collect();
    let turn = Duration::from_millis(pace.turn_millis);
    let commands = programs.map(|program| routine::side(program, &ids, time, turn));
    let printed = sides::round(commands.into(), pace.cores)?;

    let (mut old, mut new) = (routine::turns(&printed[0]), routine::turns(&printed[1]));
    for Measured { id, rounds } in open {
        let (Some(old), Some(new)) = (old.remove(&id[..]), new.remove(&id[..])) else {
            return Err(format!("{id} can't be compared; it must use `timed` or `self_timed`"));
        };
        rounds.push([old, new]);
    }
    Ok(printed)
}

/// What the user has been told.
#[derive(Default)]
struct Progress {
    open: usize,
    warnings: BTreeSet<String>,
}

impl Progress {
    fn show(&mut self, spent: Duration, open: usize) {
        let is_terminal = io::stderr().is_terminal();
        if std::mem::replace(&mut self.open, open) != open || is_terminal {
            let end = if open > 0 && is_terminal { '\r' } else { '\n' };
            eprint!("  after {:3} s, open rows: {open:<3}{end}", spent.as_secs());
        }
    }

    /// Passes on each warning of the sides once.
    fn warn(&mut self, printed: &[String]) {
        for (side, printed) in ["old", "new"].iter().zip(printed) {
            for warning in printed.lines().filter_map(|line| line.strip_prefix("warning: ")) {
                let warning = format!("warning: on the {side} side: {warning}");
                if self.warnings.insert(warning.clone()) {
                    eprintln!("{warning}");
                }
            }
        }
    }
}
