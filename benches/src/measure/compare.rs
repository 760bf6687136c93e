//! `cargo compare`: whether the working tree is faster or slower than a commit, costs more, or
//! serves worse.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use serde_json::Value;

use crate::measure::cells::warn_if_busy;
use crate::measure::checkout::Checkout;
use crate::measure::costs::{self, CostOptions};
use crate::measure::options::{BUDGET, check_output, check_program};
use crate::measure::scope::Scope;
use crate::measure::simulators::{self, FIRST_MAX};
use crate::measure::timings::{self, Effort};
use crate::measure::{catalog, routine};
use crate::report::service::ServiceChanges;

/// A few benchmarks of the core, the replicated log and the key-value store.
const DEFAULT_FILTERS: [&str; 3] = [
    "^core/commit/n3/p256/b(1|64)$",
    "^log/commit/mapped/p256/w(1|64|512)$",
    "^kv/commit/mapped/p256/w(64|512)$",
];

/// The command line of `cargo compare`.
#[derive(Debug, clap::Args)]
pub struct CompareOptions {
    /// The commit to compare the working tree with, such as main or HEAD
    commit: String,
    /// The word cost for exact, simulated costs, or sim for the service in lasting trouble. Otherwise,
    /// regular expressions for criterion's ids, such as core/commit. Those that begin with core, quorum
    /// or log/ build less [default: a few benchmarks of the core, the log and the key-value store]
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Stop repeating the unclear benchmarks after this time, such as 90s or 30m, once they have intervals
    #[arg(long, value_parser = humantime::parse_duration, default_value = BUDGET, conflicts_with = "secs")]
    budget: Duration,
    /// Measure each benchmark for this many seconds on each side, whatever its verdict, or for four times
    /// as many with kv/commit and store/regions. With sim, the seconds after which no further seeds start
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
    #[arg(long, conflicts_with_all = ["budget", "secs", "seeds", "first", "json"])]
    no_run: bool,
    /// Use this build of the commit's benchmarks or simulator, instead of building it
    #[arg(long, value_name = "PROGRAM")]
    old: Option<PathBuf>,
    /// Use this build of the working tree's benchmarks or simulator, instead of building it
    #[arg(long, value_name = "PROGRAM")]
    new: Option<PathBuf>,
    #[command(flatten)]
    cost: CostOptions,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let secs = text.parse().ok().filter(|secs| (0.001..=86_400.0).contains(secs));
    secs.map(Duration::from_secs_f64).ok_or("expected 0.001 to 86400 seconds, without a unit")
}

/// Runs `cargo compare`, with the options that were parsed from `given`. The exit code is 1 if anything
/// is slower or worse, and 2 after an error.
#[must_use]
pub fn compare(options: &CompareOptions, given: &ArgMatches) -> ExitCode {
    run(options, given).unwrap_or_else(|why| {
        eprintln!("error: {why}");
        ExitCode::from(2)
    })
}

/// Fails if an option is wrong, or doesn't apply to this kind of comparison.
fn check_options(options: &CompareOptions, given: &ArgMatches, scope: Scope) -> Result<(), String> {
    check_output("--json", options.json.as_deref())?;
    check_program("--old", options.old.as_deref())?;
    check_program("--new", options.new.as_deref())?;
    if scope != Scope::Service && options.seeds.or(options.first).is_some() {
        return Err("--seeds and --first only apply to `cargo compare COMMIT sim`".to_owned());
    }
    if scope.is_simulator() && given.value_source("budget") == Some(ValueSource::CommandLine) {
        return Err("--budget only applies to benchmarks".to_owned());
    }

    match (scope, costs::arguments(given).first()) {
        (Scope::Costs, _) if options.secs.is_some() => {
            Err("--secs doesn't apply to `cargo compare COMMIT cost`".to_owned())
        }
        (Scope::Costs, _) => options.cost.cases().map(drop),
        (_, Some(option)) => Err(format!("{option} only applies to `cargo compare COMMIT cost`")),
        (_, None) => Ok(()),
    }
}

fn run(options: &CompareOptions, given: &ArgMatches) -> Result<ExitCode, String> {
    // Builds take minutes, so each argument is checked as early as it can be.
    let scope = Scope::of(&options.filters)?;
    check_options(options, given, scope)?;
    let checkout = Checkout::open()?;
    if let (Some(old), None) = (&options.old, &options.new)
        && let Ok(own) = checkout.working_tree_program().canonicalize()
        && old.canonicalize().is_ok_and(|old| old == own)
    {
        return Err(format!("the new build would replace {}; copy it first", old.display()));
    }
    if !scope.is_simulator() && options.new.is_none() {
        catalog::check(&checkout, &options.filters)?;
    }
    let commit = match options.old {
        Some(_) => options.commit.clone(),
        None => checkout.resolve(&options.commit, scope)?,
    };
    let new = options.new.clone().map_or_else(|| checkout.build_working_tree(scope), Ok)?;
    let ids = (!scope.is_simulator()).then(|| select(&new, &options.filters)).transpose()?;
    let old = options.old.clone().map_or_else(|| checkout.build_commit(&commit, scope), Ok)?;
    checkout.prune([&old, &new]);
    let ids = ids.map(|ids| shared_with(&old, &options.commit, ids)).transpose()?;
    if options.no_run {
        println!("{}\n{}", old.display(), new.display());
        return Ok(ExitCode::SUCCESS);
    }

    let outcome = match ids {
        Some(ids) => compare_benchmarks([&old, &new], ids, &commit, options)?,
        None if scope == Scope::Costs => compare_costs([&old, &new], &commit, given)?,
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

fn compare_costs(
    programs: [&Path; 2],
    commit: &str,
    given: &ArgMatches,
) -> Result<Outcome, String> {
    let changes = costs::compare(programs, given)?;
    Ok(Outcome {
        table: changes.to_string(),
        json: changes.json(commit),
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
    let effort = options.secs.map_or(Effort::UpTo(options.budget), Effort::Each);
    let changes = timings::compare(programs, ids, effort)?;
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
            return Err(catalog::no_match(filter));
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
