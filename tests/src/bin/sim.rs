//! Runs the simulator with many seeds, e.g. `cargo run --release -p tests --bin sim
//! -- --seeds 1000`.
//!
//! Each seed simulates an entire cluster with random faults (see `harness::chaos`). If one of them
//! fails, this prints the latest events, a minimized script of the faults, and how to reproduce it,
//! and exits with 1. With `--keep-going`, it runs all seeds and lists the failures by kind instead.
//!
//! It also prints how many cases each oracle of ordinary trouble has judged. From 500 seeds on, it
//! fails if one had too few. With `--regions`, the same check of the random faults needs 500 even
//! seeds.
//!
//! `sim --cost` injects no faults, and prints what requests cost instead (see `harness::cost`).

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::panic::{set_hook, take_hook};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser};
use harness::chaos::{self, Cuts, FailedSeed, Injected, REPAIR_SEEDS, SeedReport, shrink};
use harness::cost::{self, CostOptions};
use harness::linearizability::{self, lists};

/// Simulate clusters with random faults, one per seed
#[derive(Debug, Parser)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
struct SimArgs {
    #[command(subcommand)]
    instead: Option<Instead>,
    /// Number of seeds
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed, or "random"
    #[arg(long, value_parser = first_seed, default_value = "0")]
    first: u64,
    /// Go on after a failure, and list the failed seeds by kind
    #[arg(long, conflicts_with = "seed")]
    keep_going: bool,
    /// Count from the first seed in which regions split, move and merge
    #[arg(long, conflicts_with = "seed")]
    regions: bool,
    /// Count from the first seed in which stores are destroyed, and their regions repaired
    #[arg(long, conflicts_with_all = ["seed", "regions"])]
    repairs: bool,
    /// Run only this seed
    #[arg(long, conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Do not start another seed after this time, e.g. 90s or 10m
    #[arg(long, value_parser = humantime::parse_duration)]
    budget: Option<Duration>,
    /// Number of seeds to run in parallel [default: number of CPUs]
    #[arg(long)]
    jobs: Option<usize>,
    /// Print the trace hash of each seed
    #[arg(long)]
    hashes: bool,
    /// Only print a summary as JSON
    #[arg(long, conflicts_with = "hashes")]
    json: bool,
    /// Only run the seeds with lasting trouble, and add their figures to the JSON, as `cargo compare
    /// COMMIT sim` does. A run goes on after most failed checks
    #[arg(long, requires_all = ["regions", "keep_going", "json"])]
    measure: bool,
    /// Number of events to print after a failure
    #[arg(long, default_value_t = 60)]
    events: usize,
    /// File for the events of a failed run [default: a temporary file]
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Create a web page for stepping through the run. Failed runs always create one
    #[arg(long, value_name = "FILE", requires = "seed")]
    page: Option<PathBuf>,
    /// How long to spend on minimizing a failure, or 0s to skip this
    #[arg(long, value_parser = humantime::parse_duration, default_value = "30s")]
    shrink: Duration,
    #[command(flatten)]
    less: Less,
}

#[derive(Debug, clap::Subcommand)]
enum Instead {
    /// Print what requests cost in simulated time, messages, syncs and bytes
    ///
    /// Without options, this prints the table that tests/costs.txt records. With any, it prints a
    /// row for each of their combinations. It exits with code 1 if a request fails or a rule is broken.
    #[command(long_flag = "cost")]
    Cost(CostOptions),
}

impl SimArgs {
    fn first_seed(&self) -> u64 {
        let offset = if self.regions { chaos::REGION_SEEDS } else { 0 };
        let offset = if self.repairs { REPAIR_SEEDS } else { offset };
        self.seed.unwrap_or(self.first.saturating_add(offset))
    }
}

fn first_seed(text: &str) -> Result<u64, String> {
    match text {
        // Far enough below the seeds with regions that no run reaches them.
        "random" => Ok(RandomState::new().hash_one(()) % (chaos::REGION_SEEDS / 2)),
        _ => text.parse().map_err(|_| "expected a number or \"random\"".to_owned()),
    }
}

/// Narrows the runs down. Apart from `stores`, these are for minimizing a failure.
#[derive(Debug, clap::Args)]
struct Less {
    /// Only simulate clusters of this size, whose voters never change
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=9))]
    stores: Option<u64>,
    /// Only inject these faults, e.g. 3,17 or none
    #[arg(long, value_parser = numbers, requires = "seed")]
    faults: Option<Numbers>,
    /// Limit the number of clients that use lists
    #[arg(long, requires = "seed")]
    lists: Option<usize>,
    /// Limit the number of clients that share keys
    #[arg(long, requires = "seed")]
    shared: Option<usize>,
    /// Limit the time with faults, in milliseconds
    #[arg(long, requires = "seed")]
    chaos_ms: Option<u64>,
    /// Limit the number of faults after the clients have stopped
    #[arg(long, requires = "seed")]
    tail: Option<u32>,
}

/// With a plain `BTreeSet`, clap would expect the option to be repeated.
#[derive(Clone, Debug)]
struct Numbers(BTreeSet<u32>);

fn numbers(text: &str) -> Result<Numbers, String> {
    if text == "none" {
        return Ok(Numbers(BTreeSet::new()));
    }
    let number = |word: &str| word.parse().map_err(|_| format!("{word:?} is not a number"));
    text.split(',').map(number).collect::<Result<_, _>>().map(Numbers)
}

impl Less {
    fn cuts(&self) -> Cuts {
        let Less { stores, ref faults, lists, shared, chaos_ms, tail } = *self;
        let faults = faults.clone().map(|Numbers(faults)| faults);
        Cuts { stores, faults, lists, shared, chaos_ms, tail }
    }
}

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Prints the seed of a panic.
fn tell_seeds_of_panics(cuts: Cuts) {
    let usual = take_hook();
    set_hook(Box::new(move |info| {
        usual(info);
        if let Some(seed) = SEED.get() {
            println!("FAILED seed {seed}: a panic");
            println!("{}", again(seed, &cuts));
        }
    }));
}

fn again(seed: u64, cuts: &Cuts) -> String {
    // The alias builds without real stores.
    let sim = if cfg!(feature = "stores") { "run --release -p tests --bin sim --" } else { "sim" };
    format!("again: cargo {sim} --seed {seed}{cuts}")
}

fn run(seed: u64, cuts: &Cuts) -> Result<SeedReport, Box<FailedSeed>> {
    SEED.set(Some(seed));
    let ran = chaos::run_less(seed, cuts, chaos::RECENT_EVENTS);
    SEED.set(None);
    ran
}

/// Runs all seeds in parallel, by default up to the first failure.
fn run_all(args: &SimArgs, started: Instant) -> (Total, Vec<FailedSeed>) {
    let (first, count) = (args.first_seed(), if args.seed.is_some() { 1 } else { args.seeds });
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let (jobs, cuts) = (args.jobs.unwrap_or(cores).max(1), args.less.cuts());
    let end = if args.measure { REPAIR_SEEDS } else { u64::MAX };
    let seeds = (first..end).filter(|seed| !args.measure || chaos::is_trouble_seed(*seed));
    let seeds = Mutex::new(seeds.take(usize::try_from(count).unwrap_or(usize::MAX)));
    let failed = AtomicBool::new(false);
    let results = Mutex::new((Total { stores: cuts.stores, ..Total::default() }, Vec::new()));
    let work = || {
        while !failed.load(Ordering::Relaxed)
            && args.budget.is_none_or(|budget| started.elapsed() < budget)
        {
            let Some(seed) = lock(&seeds).next() else { return };
            let ran = if args.measure {
                let (ran, figures) = chaos::run_measured(seed, &cuts);
                lock(&results).0.figures.insert(seed, figures);
                ran
            } else if args.keep_going {
                chaos::run_caught(seed, &cuts)
            } else {
                run(seed, &cuts)
            };
            let mut results = lock(&results);
            match ran {
                Ok(report) => results.0.add(&report, args.hashes || args.seed.is_some()),
                Err(what) if args.keep_going => {
                    eprintln!("seed {seed} fails: {}", what.kind());
                    results.1.push(*what);
                }
                Err(what) => {
                    failed.store(true, Ordering::Relaxed);
                    results.1.push(*what);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(work);
        }
    });
    std::mem::take(&mut *lock(&results))
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Prints a failure, and how to reproduce it.
fn tell(what: &FailedSeed, args: &SimArgs, out: &mut impl io::Write) -> io::Result<()> {
    let recent: Vec<_> = what.recent.lines().collect();
    let from = recent.len().saturating_sub(args.events);
    recent[from..].iter().try_for_each(|line| writeln!(out, "{line}"))?;
    writeln!(out, "FAILED {what}")?;
    writeln!(out, "{}", again(what.seed, &what.cuts))?;
    if args.shrink.is_zero() {
        return Ok(());
    }
    out.flush()?;
    let mut smallest = what.clone();
    if let Some(cuts) = shrink(what, args.shrink, &|cuts| kind_with(what.seed, cuts))
        && let Err(found) = chaos::run_less(what.seed, &cuts, usize::MAX)
    {
        smallest = *found;
    } else if let Err(found) = chaos::run_less(what.seed, &what.cuts, usize::MAX) {
        writeln!(out, "no shorter script was seen to fail in the same way")?;
        smallest = *found;
    }
    writeln!(out, "shrunk to {} faults:", smallest.script.len())?;
    smallest.script.iter().try_for_each(|line| writeln!(out, "  {line}"))?;
    writeln!(out, "  {}", smallest.what)?;
    writeln!(out, "{}", again(smallest.seed, &smallest.cuts))?;
    let name = format!("raftkv-sim-seed-{}.trace", smallest.seed);
    let page = std::env::temp_dir().join(&name).with_extension("html");
    write_page(args.page.as_ref().unwrap_or(&page), smallest.seed, &smallest.cuts, out)?;
    let path = args.trace.clone().unwrap_or_else(|| std::env::temp_dir().join(name));
    match fs::write(&path, format!("{}\nFAILED {smallest}\n", smallest.recent)) {
        Ok(()) => writeln!(out, "all its events: {}", path.display()),
        Err(why) => writeln!(out, "its events cannot be written to {}: {why}", path.display()),
    }
}

/// The failed seeds of each kind.
type Failures = BTreeMap<String, BTreeSet<u64>>;

fn by_kind(found: &[FailedSeed]) -> Failures {
    let mut kinds = Failures::new();
    for failure in found {
        kinds.entry(failure.kind()).or_default().insert(failure.seed);
    }
    kinds
}

fn tell_kinds(kinds: &Failures, cuts: &Cuts, out: &mut impl io::Write) -> io::Result<()> {
    for (kind, seeds) in kinds {
        writeln!(out, "FAILED {} of the seeds: {kind}", seeds.len())?;
        let mut seeds = seeds.iter();
        seeds.by_ref().take(3).try_for_each(|seed| writeln!(out, "  {}", again(*seed, cuts)))?;
        if seeds.len() > 0 {
            writeln!(out, "  and the seeds {:?}", Vec::from_iter(seeds))?;
        }
    }
    Ok(())
}

fn write_page(path: &Path, seed: u64, cuts: &Cuts, out: &mut impl io::Write) -> io::Result<()> {
    match fs::write(path, harness::lab::seed::page(seed, cuts)) {
        Ok(()) => writeln!(out, "step through it in a browser: {}", path.display()),
        Err(why) => writeln!(out, "its page cannot be written to {}: {why}", path.display()),
    }
}

fn main() -> ExitCode {
    let args = SimArgs::parse();
    if let Some(Instead::Cost(options)) = &args.instead {
        return print_costs(options);
    }
    if args.less.stores.is_some() && args.first_seed() >= chaos::REGION_SEEDS {
        let why = "--stores is for a single region, so not for the seeds of --regions or --repairs";
        SimArgs::command().error(ErrorKind::ArgumentConflict, why).exit();
    }
    tell_seeds_of_panics(args.less.cuts());
    if args.seed.is_none() && !args.json {
        println!("from seed {} (--first {})", args.first_seed(), args.first);
    }
    let started = Instant::now();
    let (total, found) = run_all(&args, started);
    let took = started.elapsed();
    let mut out = io::stdout().lock();
    let kinds = by_kind(&found);
    let told = match args.json {
        true => total.print_json(&mut out, took, args.first_seed(), &kinds),
        false => total.print(&mut out, took),
    };
    let told = match args.keep_going {
        true if args.json => told,
        true => told.and(tell_kinds(&kinds, &args.less.cuts(), &mut out)),
        false => found.iter().fold(told, |told, what| told.and(tell(what, &args, &mut out))),
    };
    let told = match (&args.page, args.seed) {
        (Some(path), Some(seed)) if found.is_empty() || args.shrink.is_zero() => {
            told.and(write_page(path, seed, &args.less.cuts(), &mut out))
        }
        _ => told,
    };
    if found.is_empty() && total.seeds == 0 {
        eprintln!("no seed has run, so nothing was checked. Raise --seeds or --budget");
    }
    let is_fine = found.is_empty() && total.seeds > 0 && total.rare().is_empty();
    // Also fails if stdout was closed.
    if is_fine && told.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_costs(options: &CostOptions) -> ExitCode {
    use io::Write as _;

    let costs = cost::measure(options)
        .unwrap_or_else(|why| SimArgs::command().error(ErrorKind::ValueValidation, why).exit());
    ExitCode::from(u8::from(writeln!(io::stdout(), "{costs}").is_err() || costs.has_failure()))
}

/// Returns the kind of failure of a run. It gets a process of its own, since it may panic.
fn kind_with(seed: u64, cuts: &Cuts) -> Option<String> {
    let mut attempt = Command::new(std::env::current_exe().ok()?);
    attempt.args(["--json", "--shrink", "0s", "--seed", &seed.to_string()]);
    let output = attempt.args(cuts.to_string().split_whitespace()).output().ok()?;

    // The events of a failure follow the summary.
    let mut values = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    let summary: serde_json::Value = values.next()?.ok()?;
    summary["failures"].as_object()?.keys().next().cloned()
}

/// All kinds of faults, each of which must occur.
const KINDS: [&str; 44] = [
    "running store reported gone",
    "bit flipped at rest",
    "bit flipped while running",
    "campaign",
    "clock jumped",
    "clogged link",
    "damage at rest",
    "deaf leader",
    "disk error",
    "disk full",
    "disk mended",
    "flapping store",
    "leader isolated",
    "lock ended",
    "members changed",
    "memory limited",
    "mended",
    "store stopped gracefully",
    "message cut off",
    "message doubled",
    "message late",
    "message lost",
    "message overtaken",
    "network storm",
    "one kind of message lost",
    "one-way cut",
    "partition",
    "pause",
    "power lost",
    "power lost within an operation",
    "process killed",
    "restart",
    "round full",
    "sector unreadable",
    "slow disk",
    "snapshot broken off",
    "snapshot damaged",
    "snapshot installed",
    "start refused over damage",
    "state damaged in memory",
    "transfer",
    "window full",
    "write gone astray",
    "write lost by the drive",
];

/// What must also occur in the seeds with regions.
const REGION_KINDS: [&str; 4] =
    ["backup complete", "region merged", "region split", "replica dropped"];

/// The same for the seeds with repairs, which have no other faults.
const REPAIR_KINDS: [&str; 17] = [
    "tail kept after a missed election",
    "entry of a minority's tail kept",
    "entry of a tail kept",
    "join missed",
    "link cut one way",
    "living store named",
    "other store asked",
    "first region repaired",
    "other region repaired",
    "acknowledged write given up",
    "lost store refused",
    "repair interrupted",
    "served during a repair",
    "loss with a refusal",
    "loss without a refusal",
    "loss without a lagging survivor",
    "repaired cluster lost again",
];

/// With fewer seeds, a rare fault may be missing by chance.
const SEEDS_MIN: u64 = 500;

/// Adds up all seeds that have passed.
#[derive(Debug, Default)]
struct Total {
    /// The size of all clusters, if it is fixed.
    stores: Option<u64>,
    seeds: u64,
    region_seeds: u64,
    trouble_seeds: u64,
    repair_seeds: u64,
    events: u64,
    checks: u64,
    virtual_ms: u64,
    operations: u64,
    lists: lists::ListTally,
    shared: linearizability::Tally,
    steps: u64,
    faults: Injected,
    lines: BTreeMap<u64, String>,
    /// With `--measure`, those of each seed, even if it has failed.
    figures: BTreeMap<u64, serde_json::Value>,
}

impl Total {
    fn add(&mut self, report: &SeedReport, keep_line: bool) {
        self.seeds += 1;
        self.region_seeds += u64::from(report.seed >= chaos::REGION_SEEDS);
        self.trouble_seeds += u64::from(chaos::is_trouble_seed(report.seed));
        self.repair_seeds += u64::from(report.seed >= REPAIR_SEEDS);
        self.events += report.events;
        self.checks += report.checks;
        self.virtual_ms += report.time / 1000;
        self.operations += report.operations();
        self.lists.add(&report.lists);
        self.shared.add(&report.shared);
        self.steps += report.steps;
        for (kind, count) in report.faults() {
            *self.faults.entry(kind).or_default() += count;
        }
        if keep_line {
            self.lines.insert(report.seed, report.to_string());
        }
    }

    /// How often a kind of fault must occur at least, assuming that it does in one of five
    /// seeds. On average, a kind is enabled in half of them, but some are rarer, e.g. losing the
    /// connection during a snapshot transfer.
    fn floor(&self, kind: &str) -> u64 {
        let seeds = self.seeds - self.trouble_seeds - self.repair_seeds;
        match kind {
            // Many faults need a minority that can fail.
            _ if self.stores.is_some_and(|stores| stores < 3 || kind == "members changed") => 0,
            // A repair that refuses everything would do no harm either.
            "loss without a refusal" => (self.repair_seeds * 4 / 5).saturating_sub(15),
            "tail kept after a missed election" if self.repair_seeds < SEEDS_MIN => 0,
            _ if REPAIR_KINDS.contains(&kind) => self.repair_seeds / 50,
            _ if chaos::TROUBLE_KINDS.contains(&kind) && self.seeds >= SEEDS_MIN => {
                self.trouble_seeds / 50
            }
            _ if seeds < SEEDS_MIN => 0,
            _ if REGION_KINDS.contains(&kind) => (self.region_seeds - self.trouble_seeds) / 5,
            "state damaged in memory" => (self.seeds - self.region_seeds) / 5,
            _ if !KINDS.contains(&kind) => 0,
            "store stopped gracefully" => seeds / 50,
            "snapshot broken off" | "disk mended" | "start refused over damage" => seeds / 50,
            "bit flipped at rest" | "sector unreadable" => seeds / 50,
            "bit flipped while running" | "round full" => seeds / 50,
            "write gone astray" | "write lost by the drive" => seeds / 50,
            _ => seeds / 5,
        }
    }

    /// The kinds of faults that were too rare. A broken fault injector wouldn't find any
    /// bugs, which could be mistaken for success.
    fn rare(&self) -> Vec<&'static str> {
        let count = |kind: &&str| self.faults.get(kind).copied().unwrap_or(0);
        KINDS
            .into_iter()
            .chain(REGION_KINDS)
            .chain(REPAIR_KINDS)
            .chain(chaos::TROUBLE_KINDS.iter().copied())
            .filter(|kind| count(kind) < self.floor(kind))
            .collect()
    }

    fn per_minute(&self, took: Duration) -> f64 {
        self.seeds as f64 / took.as_secs_f64().max(1e-9) * 60.0
    }

    fn print(&self, out: &mut impl io::Write, took: Duration) -> io::Result<()> {
        for line in self.lines.values() {
            writeln!(out, "{line}")?;
        }
        for (kind, count) in &self.faults {
            let floor = self.floor(kind);
            let rare = if *count < floor { ", TOO RARE" } else { "" };
            writeln!(out, "{count:>12} {kind} (at least {floor}{rare})")?;
        }
        for kind in self.rare().iter().filter(|kind| !self.faults.contains_key(*kind)) {
            writeln!(out, "           0 {kind} (at least {}, TOO RARE)", self.floor(kind))?;
        }
        let lists::ListTally { appends, reads, refused, unknown } = self.lists;
        writeln!(
            out,
            "lists: {appends} appended, {reads} read, {refused} refused, {unknown} unknown"
        )?;
        let linearizability::Tally { answered, refused, unknown } = self.shared;
        writeln!(
            out,
            "shared keys: {answered} answered, {refused} refused, {unknown} unknown; judged in {} \
             steps",
            self.steps
        )?;
        writeln!(
            out,
            "{} seeds passed in {:.1} s ({:.0} a minute), {} s of virtual time, {} events, {} \
             checks, {} operations found linearizable",
            self.seeds,
            took.as_secs_f64(),
            self.per_minute(took),
            self.virtual_ms / 1000,
            self.events,
            self.checks,
            self.operations
        )
    }

    fn print_json(
        &self,
        out: &mut impl io::Write,
        took: Duration,
        first_seed: u64,
        failures: &Failures,
    ) -> io::Result<()> {
        let json = serde_json::json!({
            "first_seed": first_seed,
            "failures": failures,
            "seeds": self.seeds,
            "virtual_ms": self.virtual_ms,
            "events": self.events,
            "checks": self.checks,
            "operations_linearizable": self.operations,
            "unknown": self.lists.unknown + self.shared.unknown,
            "refused": self.lists.refused + self.shared.refused,
            "search_steps": self.steps,
            // Such a seed fails. The field remains for the programs that read it.
            "undecided": 0,
            "seconds": took.as_secs_f64(),
            "seeds_per_minute": self.per_minute(took),
            "faults": self.faults,
            "too_rare": self.rare(),
            "figures": self.figures,
        });
        writeln!(out, "{json:#}")
    }
}
