//! Crash tests of the write-ahead log, e.g. `cargo run --release -p tests --bin crashes
//! -- --budget 60s`.
//!
//! See `harness::crashes`. If a test fails, this prints how to reproduce it and exits with 1.
//! That's also the exit code if some kind of fault was not tested often enough.

use std::io;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use harness::crashes::{self, AttackCounts};

/// Test the write-ahead log with power failures, flipped bits and failing system calls
#[derive(Debug, Parser)]
struct CrashArgs {
    /// Do not start another round after this time, e.g. 90s or 10m
    #[arg(long, value_parser = humantime::parse_duration, default_value = "60s")]
    budget: Duration,
    /// Run only the round with this seed
    #[arg(long)]
    seed: Option<u64>,
    /// The first seed
    #[arg(long, default_value_t = 0, conflicts_with = "seed")]
    first: u64,
    /// Number of rounds to run in parallel [default: number of CPUs]
    #[arg(long)]
    jobs: Option<usize>,
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
}

fn again(seed: u64) -> String {
    format!("again: cargo run --release -p tests --bin crashes -- --seed {seed}")
}

/// Runs rounds until the time is up, or one of them fails.
fn run(args: &CrashArgs, started: Instant) -> (AttackCounts, Vec<(u64, String)>) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = if args.seed.is_some() { 1 } else { args.jobs.unwrap_or(cores).max(1) };
    let next = AtomicU64::new(args.seed.unwrap_or(args.first));
    let is_over = AtomicBool::new(false);
    let results = Mutex::new((AttackCounts::default(), Vec::new()));
    let work = || {
        // Even without any time left, each job runs at least one round.
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let (counts, result) = crashes::round(seed);
            let mut results = results.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            results.0.merge(counts);
            if let Err(what) = result {
                results.1.push((seed, what));
                is_over.store(true, Ordering::Relaxed);
            }
            let is_late = args.seed.is_some() || started.elapsed() >= args.budget;
            if is_late || is_over.load(Ordering::Relaxed) {
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(work);
        }
    });
    results.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn main() -> ExitCode {
    let args = CrashArgs::parse();
    let started = Instant::now();
    let mut lines = Vec::new();
    let mut counts = AttackCounts::default();
    if args.seed.is_none() {
        let (full, result) = crashes::full::attack();
        counts.merge(full);
        lines.extend(result.err());
    }
    let (rounds, found) = run(&args, started);
    counts.merge(rounds);
    let took = started.elapsed();
    lines.extend(found.iter().map(|(seed, what)| format!("seed {seed}: {what}; {}", again(*seed))));
    let mut out = io::stdout().lock();
    let told = if args.json {
        counts.print_json(&mut out, took, &lines)
    } else {
        let told = counts.print(&mut out, took);
        lines.iter().fold(told, |told, line| {
            told.and_then(|()| io::Write::write_fmt(&mut out, format_args!("FAILED {line}\n")))
        })
    };
    // A single seed needn't cover everything.
    let is_fine = lines.is_empty() && (args.seed.is_some() || counts.rare().is_empty());
    if is_fine && told.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
