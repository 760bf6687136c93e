//! `cargo compare`: whether the working tree is faster or slower than a commit, or serves worse.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::measure::cells::warn_if_busy;
use crate::measure::checkout::Checkout;
use crate::measure::options::check_output;
use crate::measure::routine;
use crate::measure::scope::Scope;
use crate::measure::sides::{self, Cores};
use crate::measure::simulators::{self, FIRST_MAX};
use crate::report::changes::{Changes, Measured};
use crate::report::service::ServiceChanges;

/// A few benchmarks of the core, the replicated log and the key-value store.
const DEFAULT_FILTERS: [&str; 3] = [
    "^core/commit/n3/p256/b(1|64)$",
    "^log/commit/mapped/p256/w(1|64|512)$",
    "^kv/commit/mapped/p256/w(64|512)$",
];

const DEFAULT_TIME: Duration = Duration::from_secs(2);

/// With fewer rounds, an interval is too wide for any verdict.
const ROUNDS_MIN: u32 = 4;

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

/// The command line of `cargo compare`.
#[derive(Debug, clap::Args)]
pub struct CompareOptions {
    /// The commit to compare the working tree with, such as main or HEAD
    commit: String,
    /// Regular expressions for criterion's ids, such as core/commit. If all begin with core or
    /// quorum, only the core is built. The word sim compares the simulators instead [default: a
    /// few benchmarks of the core, the log and the key-value store]
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Seconds for each benchmark on each side, or four times as many for kv/commit and
    /// store/regions. Four times the seconds at least halve an interval. With sim, the seconds
    /// after which no further seeds start [default: 2, or no limit with sim]
    #[arg(long, value_parser = seconds, allow_negative_numbers = true)]
    secs: Option<Duration>,
    /// With sim, the number of seeds [default: 160, or no limit with --secs]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// With sim, where the seeds begin, as for `sim --regions` [default: random]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..FIRST_MAX))]
    first: Option<u64>,
    /// Also write the ratios, intervals, verdicts and the figures of each repetition or seed to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Only build both sides, and print the paths of their programs
    #[arg(long, conflicts_with_all = ["secs", "seeds", "first", "json"])]
    no_run: bool,
    /// Use this build of the commit's benchmarks or simulator, instead of building it
    #[arg(long, value_name = "PROGRAM")]
    old: Option<PathBuf>,
    /// Use this build of the working tree's benchmarks or simulator, instead of building it
    #[arg(long, value_name = "PROGRAM")]
    new: Option<PathBuf>,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let secs = text.parse().ok().filter(|secs| (0.001..=86_400.0).contains(secs));
    secs.map(Duration::from_secs_f64).ok_or("expected 0.001 to 86400 seconds, without a unit")
}

/// Runs `cargo compare`. The exit code is 1 if anything is slower or worse, and 2 after an error.
#[must_use]
pub fn compare(options: &CompareOptions) -> ExitCode {
    run(options).unwrap_or_else(|why| {
        eprintln!("error: {why}");
        ExitCode::from(2)
    })
}

fn run(options: &CompareOptions) -> Result<ExitCode, String> {
    // Builds take minutes, so each argument is checked as early as it can be.
    check_output("--json", options.json.as_deref())?;
    let scope = Scope::of(&options.filters)?;
    if scope != Scope::Simulator && options.seeds.or(options.first).is_some() {
        return Err("--seeds and --first only apply to `cargo compare COMMIT sim`".to_owned());
    }
    let checkout = Checkout::open()?;
    if let (Some(old), None) = (&options.old, &options.new)
        && let Ok(own) = checkout.working_tree_program().canonicalize()
        && old.canonicalize().is_ok_and(|old| old == own)
    {
        return Err(format!("the new build would replace {}; copy it first", old.display()));
    }
    let commit = match options.old {
        Some(_) => options.commit.clone(),
        None => checkout.resolve(&options.commit, scope)?,
    };
    let new = options.new.clone().map_or_else(|| checkout.build_working_tree(scope), Ok)?;
    let ids = (scope != Scope::Simulator).then(|| select(&new, &options.filters)).transpose()?;
    let old = options.old.clone().map_or_else(|| checkout.build_commit(&commit, scope), Ok)?;
    checkout.prune([&old, &new]);
    let ids = ids.map(|ids| shared_with(&old, &options.commit, ids)).transpose()?;
    if options.no_run {
        println!("{}\n{}", old.display(), new.display());
        return Ok(ExitCode::SUCCESS);
    }

    let outcome = match ids {
        Some(ids) => compare_benchmarks([&old, &new], ids, &commit, options)?,
        None => compare_simulators([&old, &new], &commit, options)?,
    };
    println!("{}", outcome.table);
    if let Some(path) = &options.json {
        let written = fs::write(path, format!("{:#}\n", outcome.json));
        written.map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(ExitCode::from(u8::from(outcome.is_regression)))
}

struct Outcome {
    table: String,
    json: Value,
    is_regression: bool,
}

fn compare_simulators(
    programs: [&Path; 2],
    commit: &str,
    options: &CompareOptions,
) -> Result<Outcome, String> {
    let first = options.first.unwrap_or_else(|| RandomState::new().hash_one(()) % FIRST_MAX);
    println!("simulating lasting trouble from --first {first}");
    let changes =
        ServiceChanges::new(simulators::run(programs, first, options.seeds, options.secs)?);
    Ok(Outcome {
        table: changes.table(&options.commit),
        json: changes.json(commit, first),
        is_regression: changes.is_any_worse(),
    })
}

fn compare_benchmarks(
    programs: [&Path; 2],
    ids: Vec<String>,
    commit: &str,
    options: &CompareOptions,
) -> Result<Outcome, String> {
    warn_if_busy();
    let time = options.secs.unwrap_or(DEFAULT_TIME);
    let mut by_pace: BTreeMap<Pace, Vec<String>> = BTreeMap::new();
    for id in ids {
        by_pace.entry(Pace::of(&id)).or_default().push(id);
    }
    let mut measured = Vec::new();
    for (pace, ids) in by_pace {
        measured.extend(measure(programs, &ids, pace, time * pace.weight)?);
    }
    let changes = Changes::new(&measured)?;
    Ok(Outcome {
        table: changes.table(&options.commit),
        json: changes.json(commit),
        is_regression: changes.is_any_slower(),
    })
}

/// Returns the ids that match any of the filters. Fails if a filter matches none.
fn select(program: &Path, filters: &[String]) -> Result<Vec<String>, String> {
    let default = DEFAULT_FILTERS.map(String::from);
    let mut ids = Vec::new();
    for filter in if filters.is_empty() { &default } else { filters } {
        let mut matches = routine::ids(program, filter)?;
        if matches.is_empty() && filters.is_empty() {
            // On this disk, a server would fall back too.
            matches = routine::ids(program, &filter.replace("mapped", "written"))?;
        }
        if matches.is_empty() {
            return Err(format!(
                "no benchmark matches {filter:?}; `cargo bench -p benches -- --list` has all ids"
            ));
        }
        matches.retain(|id| !ids.contains(id));
        ids.extend(matches);
    }
    Ok(ids)
}

/// Returns those of `ids` that the commit's program has too.
fn shared_with(program: &Path, commit: &str, ids: Vec<String>) -> Result<Vec<String>, String> {
    let known = routine::ids(program, ".")?;
    let (shared, added): (Vec<_>, Vec<_>) = ids.into_iter().partition(|id| known.contains(id));
    for id in added {
        eprintln!("warning: {id} is left out, since {commit} doesn't have it");
    }
    if shared.is_empty() {
        return Err(format!("{commit} has none of the selected benchmarks"));
    }
    Ok(shared)
}

/// Measures each benchmark for `time` on the old and on the new side.
fn measure(
    programs: [&Path; 2],
    ids: &[String],
    pace: Pace,
    time: Duration,
) -> Result<Vec<Measured>, String> {
    let rounds = ((time.as_millis() as u64 / pace.round_millis) as u32).max(ROUNDS_MIN);
    let turn = Duration::from_millis(pace.turn_millis);
    let mut all: Vec<_> =
        ids.iter().map(|id| Measured { id: id.clone(), rounds: Vec::new() }).collect();

    eprintln!("measuring {}", ids.join(", "));
    let mut warned = BTreeSet::new();
    let start = Instant::now();
    for round in 1..=rounds {
        let commands = programs.map(|program| routine::side(program, ids, time / rounds, turn));
        let printed = sides::round(commands.into(), pace.cores)?;
        for (side, printed) in ["old", "new"].iter().zip(&printed) {
            for warning in printed.lines().filter_map(|line| line.strip_prefix("warning: ")) {
                if warned.insert((side, warning.to_owned())) {
                    eprintln!("warning: on the {side} side: {warning}");
                }
            }
        }

        let mut old = routine::turns(&printed[0]);
        let mut new = routine::turns(&printed[1]);
        for Measured { id, rounds } in &mut all {
            let (Some(old), Some(new)) = (old.remove(&id[..]), new.remove(&id[..])) else {
                return Err(format!("{id} can't be compared; it must use `timed` or `self_timed`"));
            };
            rounds.push([old, new]);
        }

        let left = start.elapsed() / round * (rounds - round);
        let end = if round < rounds && io::stderr().is_terminal() { '\r' } else { '\n' };
        eprint!("  repetition {round} of {rounds}, {:4} s left{end}", left.as_secs());
    }
    Ok(all)
}
