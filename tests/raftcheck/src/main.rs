//! Runs the suite of `raftkv-node` on a program in any language.
//! `docs/testing/raftcheck.md` is the manual.
//!
//! | file | what it does |
//! |---|---|
//! | `protocol` | the lines that a program reads and writes |
//! | `process` | one running copy of the program, and all the ways in which it can fail to reply |
//! | `output`, `patience` | what it prints, and how long its call has taken |
//! | `scratch` | the folder for its temporary files |
//! | `piped` | makes such a process a `Node` |
//! | `verdict` | runs one seed, confirms a failure with fresh processes, and shrinks it |
//! | `schedule` | runs all seeds in parallel, and prints the results |
//! | `tinykv` | writes the adapters for TinyKV into a student's checkout |

mod output;
mod patience;
mod piped;
mod process;
mod protocol;
mod schedule;
mod scratch;
mod tinykv;
mod verdict;

use std::num::NonZero;
use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand, value_parser};
use raftkv_node::cases::{CASES, Case};
use raftkv_node::suite::parse_seeds;
use raftkv_node::trial::Setup;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::process::{Process, Program, TIMEOUT_SECS};
use crate::scratch::Scratch;
use crate::verdict::{SHRINK_SECS, Subject};

/// The exit codes.
const WRONG_RAFT: u8 = 1;
const WRONG_PROGRAM: u8 = 2;

/// Each job needs about 50, and the usual soft limit is 1,024.
const OPEN_FILES: u64 = 8192;

/// Tests a Raft in any language, with simulated time, partitions, lost messages and power loss
///
/// COMMAND runs one node, which exchanges JSON lines on its standard input and output. See
/// docs/testing/raftcheck.md in raftkv's repository.
///
/// Exits with 0 if all tests pass, with 1 if the Raft is wrong, and with 2 if the program doesn't
/// speak the protocol or the machine can't run it.
#[derive(Parser)]
#[command(name = "raftcheck", version, disable_help_subcommand = true)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(subcommand_value_name = "COURSE", subcommand_help_heading = "Courses")]
struct Options {
    #[command(subcommand)]
    course: Option<Course>,
    /// Only run the tests whose names contain one of these words, e.g. 2b. A whole name, e.g.
    /// figure_8, only means that test
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Leave out the tests whose names contain this word. Can be repeated
    #[arg(long, value_name = "FILTER")]
    skip: Vec<String>,
    /// Run these seeds, e.g. 0..1000. A single one, e.g. 7, runs once without shrinking, and shows
    /// the nodes' standard error
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<RangeInclusive<u64>>,
    /// Run this many seeds at a time [default: the number of processors]
    #[arg(long, short)]
    jobs: Option<NonZero<usize>>,
    /// Start a new process whenever a node starts. This is slow, but allows global variables
    #[arg(long)]
    fresh: bool,
    /// Ignore the nodes' statuses, to see how a mistake reaches the clients
    #[arg(long)]
    no_status: bool,
    /// Only inject the faults of TinyKV's own tests: lost messages, partitions and clean stops. No
    /// message is repeated or overtaken, and the power never fails
    #[arg(long)]
    course_faults: bool,
    /// Fail if a call takes longer than this. A program gets twice as long to start
    #[arg(long, value_name = "SECONDS", default_value_t = TIMEOUT_SECS)]
    #[arg(value_parser = value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Stop shrinking a failure after this time
    #[arg(long, value_name = "SECONDS", default_value_t = SHRINK_SECS)]
    #[arg(value_parser = value_parser!(u64).range(..=86_400))]
    shrink_secs: u64,
    /// Print the names of the tests, and run nothing
    #[arg(long)]
    list: bool,
    /// The program and its arguments, e.g. python3 raft.py
    #[arg(last = true, value_name = "COMMAND", required_unless_present = "list")]
    command: Vec<String>,
}

#[derive(Subcommand)]
enum Course {
    /// Write the adapter for a TinyKV solution into its repository, and print how to build and run it
    Tinykv(tinykv::Options),
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(code) => ExitCode::from(code),
        Err(why) => {
            eprintln!("raftcheck: {why}");
            ExitCode::from(WRONG_PROGRAM)
        }
    }
}

fn run(options: &Options) -> Result<u8, String> {
    if let Some(Course::Tinykv(options)) = &options.course {
        schedule::print(&tinykv::install(options)?);
        return Ok(0);
    }

    let mut cases = select(options)?;
    if options.list {
        cases.iter().for_each(|case| schedule::print(case.name));
        return Ok(0);
    }

    raise_file_limit();
    let runs_once = options.seeds.as_ref().is_some_and(|seeds| seeds.start() == seeds.end());
    let timeout = Duration::from_secs(options.timeout);
    let scratch = Scratch::new().map_err(|why| format!("can't make a temporary folder: {why}"))?;
    let (words, folder) = (options.command.clone(), scratch.path().to_owned());
    let program = Program { words, timeout, shows_errors: runs_once, folder };
    let (_, hello) = Process::start(&program).map_err(|why| format!("the program {why}"))?;

    let mut left_out = Vec::new();
    if !hello.snapshots && cases.extract_if(.., |case| case.needs_snapshots()).count() > 0 {
        left_out
            .push("snapshots, since the program doesn't declare them (for TinyKV, add -snapshots)");
    }
    if cases.is_empty() {
        return Err("these tests need snapshots, which the program doesn't declare. \
                    For TinyKV, add -snapshots at the end of the command"
            .to_owned());
    }

    let setup = Setup {
        election_ticks: hello.election_ticks,
        trusts_clocks: hello.trusts_clocks,
        has_disk: hello.has_disk,
        ignores_status: options.no_status,
        keeps_to_course: options.course_faults,
    };
    let is_fresh = options.fresh || runs_once;
    let shrink_time = Duration::from_secs(options.shrink_secs);
    let subject = Subject { program, setup, is_fresh, runs_once, shrink_time };

    // The output of two runs would be mixed.
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let jobs = if runs_once { 1 } else { options.jobs.map_or(cores, NonZero::get) };
    Ok(schedule::run(&subject, &cases, options.seeds.as_ref(), jobs, left_out))
}

/// If this fails, the tests go on with fewer jobs.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(OPEN_FILES, |hard| hard.min(OPEN_FILES));
    limit.current = limit.current.map(|soft| soft.max(wanted));
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Returns the tests that the filters choose. A filter that matches nothing is probably mistyped.
fn select(options: &Options) -> Result<Vec<&'static Case>, String> {
    let matches = |case: &Case, word: &String| {
        let word = word.to_lowercase();
        let is_whole_name = CASES.iter().any(|case| case.name == word);
        if is_whole_name { case.name == word } else { case.name.contains(&word) }
    };
    for word in options.filters.iter().chain(&options.skip) {
        if !CASES.iter().any(|case| matches(case, word)) {
            return Err(format!("no test has {word:?} in its name; see --list"));
        }
    }

    let matches_any = |case: &Case, words: &[String]| words.iter().any(|word| matches(case, word));
    let mut cases: Vec<_> = CASES.iter().collect();
    cases.retain(|case| options.filters.is_empty() || matches_any(case, &options.filters));
    cases.retain(|case| !matches_any(case, &options.skip));
    if cases.is_empty() { Err("--skip leaves no test".to_owned()) } else { Ok(cases) }
}
