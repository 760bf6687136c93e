//! Fuzzing of the Raft implementation, e.g. `cargo run --release -p tests --bin fuzz
//! -- --messages 10000000`.
//!
//! With `--frames`, it starts three stores and sends them forged network packets instead.
//!
//! See `harness::fuzz` and `harness::processes::forger`. After a failure or a panic, this prints
//! how to reproduce it and exits with 1. If the command line is invalid, it exits with 2.

use std::panic::{set_hook, take_hook};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use harness::fuzz::{FuzzCounts, LIFE, run};
use harness::processes::build_program;
use harness::processes::forger::{self, ForgerOptions, ForgerReport};

/// Send random messages to Raft servers
#[derive(Parser)]
#[command(name = "fuzz")]
struct FuzzArgs {
    /// Number of messages
    #[arg(long, default_value_t = 1_000_000)]
    messages: u64,
    /// Start three stores and send them this many forged packets instead
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    frames: Option<u64>,
    /// With --frames: encrypt all connections
    #[arg(long, requires = "frames")]
    tls: bool,
    /// Seed for the first group. It is incremented for each new group
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Do not start another group after this time, e.g. 90s or 10m
    #[arg(long, value_parser = humantime::parse_duration)]
    budget: Option<Duration>,
}

fn again(seed: u64) -> String {
    format!("again: cargo run --release -p tests --bin fuzz -- --seed {seed} --messages {LIFE}")
}

fn forge(frames: u64, args: &FuzzArgs) -> Result<ForgerReport, String> {
    let (program, seed, encrypted) = (build_program()?, args.seed, args.tls);
    forger::run(&ForgerOptions { program, seed, frames, encrypted })
}

fn main() -> ExitCode {
    let args = FuzzArgs::parse();
    if let Some(frames) = args.frames {
        return match forge(frames, &args) {
            Ok(report) => {
                println!("{report}");
                ExitCode::SUCCESS
            }
            Err(why) => {
                println!("FAILED {why}");
                ExitCode::FAILURE
            }
        };
    }
    let started = Instant::now();
    let current = Arc::new(AtomicU64::new(args.seed));
    let (usual, seed_of) = (take_hook(), current.clone());
    set_hook(Box::new(move |info| {
        usual(info);
        let seed = seed_of.load(Ordering::Relaxed);
        println!("FAILED seed {seed}: a panic\n{}", again(seed));
    }));
    let mut all = FuzzCounts::default();
    while all.messages < args.messages
        && args.budget.is_none_or(|budget| started.elapsed() < budget)
    {
        let seed = current.load(Ordering::Relaxed);
        match run(seed, LIFE.min(args.messages - all.messages)) {
            Ok(counts) => all.add(&counts),
            Err(broken) => {
                println!("FAILED seed {seed}: {broken}\n{}", again(seed));
                return ExitCode::FAILURE;
            }
        }
        current.store(seed.wrapping_add(1), Ordering::Relaxed);
    }
    if all.messages == 0 {
        println!(
            "FAILED no message was sent, so nothing was checked. Raise --messages or --budget"
        );
        return ExitCode::FAILURE;
    }
    let groups = current.load(Ordering::Relaxed).wrapping_sub(args.seed);
    println!("{all}");
    println!("{groups} groups, {:.1} s; no failures", started.elapsed().as_secs_f64());
    ExitCode::SUCCESS
}
