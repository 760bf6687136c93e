//! `cargo refute`: searches on all cores until it finds a violation, or its budget ends.

use std::cell::Cell;
use std::io::{IsTerminal, stderr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, panic, thread};

use clap::Parser;
use raftkv_refute::draw::Limits;
use raftkv_refute::finding::Finding;
use raftkv_refute::moves::{SERVERS_MAX, count};
use raftkv_refute::run::Failure;
use raftkv_refute::search::{Tried, try_seed};

/// Search for a run of the Raft core that breaks Figure 3, serves a stale read, or panics
///
/// Exits with 1 if there is one, with 3 if only progress has failed, with 2 after an error, and otherwise with 0.
#[derive(Parser)]
#[command(name = "refute", bin_name = "cargo refute")]
struct RefuteArgs {
    /// The seed of the first run. The next run has the next one [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// How long to search, e.g. 10s or 1h
    #[arg(long, default_value = "50s", value_parser = budget)]
    budget: Duration,
    /// Stop after this many runs, even if the budget lasts
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    runs: Option<u64>,
    /// The number of servers, or a range, between 2 and 7
    #[arg(long, default_value = "2-6", value_parser = sizes)]
    servers: RangeInclusive<u64>,
    /// The number of moves in a run, at most 1000
    #[arg(long, default_value_t = Limits::default().moves as u16)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    moves: u16,
    /// Never change the members
    #[arg(long)]
    fixed_voters: bool,
    /// The directory for the scripts of findings
    #[arg(long, value_name = "DIR", default_value = "target/refuted")]
    save: PathBuf,
}

/// A run takes less than a millisecond, unless the core is in a loop.
const PATIENCE: Duration = Duration::from_secs(20);

/// A thread reports after this many runs.
const BATCH: u64 = 100;

/// The runs that the threads share, counted from 0.
static NEXT: AtomicU64 = AtomicU64::new(0);
static END: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static PANIC_PLACE: Cell<Option<String>> = const { Cell::new(None) };
}

enum Report {
    Tried(Tried),
    Failed(u64, Box<Finding>),
}

/// What a search has found so far. Of several findings, it keeps that of the first run.
#[derive(Default)]
struct Outcome {
    tried: Tried,
    violation: Option<(u64, Finding)>,
    stuck: Option<(u64, Finding)>,
    stuck_runs: u64,
}

fn main() -> ExitCode {
    let args = RefuteArgs::parse();
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let seed = args.seed.unwrap_or(fastrand::Rng::with_seed(now.as_nanos() as u64).u64(..1 << 40));
    panic::set_hook(Box::new(|info| PANIC_PLACE.set(info.location().map(ToString::to_string))));
    let budget = humantime::format_duration(args.budget);
    println!("Searching with --seed {seed}, for at most {budget}.");

    let began = Instant::now();
    let reported = search(&args, seed).and_then(|it| report(it, seed, began.elapsed(), &args.save));
    ExitCode::from(reported.unwrap_or_else(|why| {
        eprintln!("refute: {why}");
        2
    }))
}

fn budget(text: &str) -> Result<Duration, &'static str> {
    let budget = humantime::parse_duration(text).ok().filter(|it| !it.is_zero());
    budget.ok_or("give a time such as 10s, 5m or 1h")
}

fn sizes(text: &str) -> Result<RangeInclusive<u64>, String> {
    let (least, most) = text.split_once('-').unwrap_or((text, text));
    match (least.parse(), most.parse()) {
        (Ok(least), Ok(most)) if 2 <= least && least <= most && most <= SERVERS_MAX => {
            Ok(least..=most)
        }
        _ => {
            Err(format!("give a number such as 5, or a range such as 3-5, from 2 to {SERVERS_MAX}"))
        }
    }
}

fn search(args: &RefuteArgs, seed: u64) -> Result<Outcome, String> {
    let (servers, moves) = (args.servers.clone(), args.moves.into());
    let limits = Limits { servers, moves, has_fixed_voters: args.fixed_voters };
    END.store(args.runs.unwrap_or(u64::MAX), Relaxed);
    let (sender, reports) = mpsc::channel();
    let start = |_| {
        let (limits, sender) = (limits.clone(), sender.clone());
        thread::spawn(move || work(seed, &limits, &sender))
    };
    let workers: Vec<_> =
        (0..thread::available_parallelism().map_or(1, usize::from)).map(start).collect();
    drop(sender);

    let (began, is_terminal) = (Instant::now(), stderr().is_terminal());
    let (mut outcome, mut shown) = (Outcome::default(), 0);
    while let Ok(report) = reports.recv_timeout(PATIENCE) {
        outcome.add(report);
        if began.elapsed() >= args.budget {
            END.store(0, Relaxed);
        }
        let seconds = began.elapsed().as_secs();
        if seconds >= shown + if is_terminal { 1 } else { 10 } {
            let (runs, end) = (NEXT.load(Relaxed), if is_terminal { '\r' } else { '\n' });
            eprint!("{seconds} s: {runs} runs, {} without progress{end}", outcome.stuck_runs);
            shown = seconds;
        }
    }
    if is_terminal {
        eprint!("\x1b[K");
    }

    // A thread ends just after its last report.
    let is_hung = reports.try_recv().err() == Some(mpsc::TryRecvError::Empty);
    if is_hung && outcome.violation.is_none() {
        return Err("a call of the core never returns. Look for a loop without an end".to_owned());
    }
    match workers.into_iter().filter(|_| !is_hung).find_map(|worker| worker.join().err()) {
        Some(panic) => Err(format!(
            "a server panics at its start, or when it is asked for its state: {}",
            raftkv_check::panic_text(&*panic)
        )),
        None => Ok(outcome),
    }
}

fn work(seed: u64, limits: &Limits, reports: &Sender<Report>) {
    let mut tried = Tried::default();
    loop {
        let number = NEXT.fetch_add(1, Relaxed);
        let is_over = number >= END.load(Relaxed);
        if is_over || number.is_multiple_of(BATCH) {
            _ = reports.send(Report::Tried(std::mem::take(&mut tried)));
        }
        if is_over {
            return;
        }

        if let Some(finding) = try_seed(seed.wrapping_add(number), limits, &mut tried) {
            if !matches!(finding.failure, Failure::NoProgress(_)) {
                END.fetch_min(number, Relaxed);
            }
            _ = reports.send(Report::Failed(number, Box::new(finding)));
        }
    }
}

impl Outcome {
    fn add(&mut self, report: Report) {
        match report {
            Report::Tried(tried) => self.tried.add(&tried),
            Report::Failed(number, finding) => {
                let is_stuck = matches!(finding.failure, Failure::NoProgress(_));
                self.stuck_runs += u64::from(is_stuck);
                let first = if is_stuck { &mut self.stuck } else { &mut self.violation };
                if first.as_ref().is_none_or(|(earlier, _)| number < *earlier) {
                    *first = Some((number, *finding));
                }
            }
        }
    }
}

/// Prints the outcome, and returns the exit code.
fn report(outcome: Outcome, seed: u64, time: Duration, dir: &Path) -> Result<u8, String> {
    let Outcome { tried, violation, stuck, stuck_runs } = outcome;
    let (runs, seconds) = (tried.runs.values().sum(), time.as_secs_f64());
    let code = if stuck.is_some() { 3 } else { 0 };
    if let Some((_, finding)) = stuck {
        println!("\nNO PROGRESS in {stuck_runs} of {}, such as this one:", count(runs, "run"));
        explain(&finding.shrunk(), &dir.join("no_progress.txt"))?;
    }
    if let Some((number, finding)) = violation {
        let (run, seed) = (number + 1, seed.wrapping_add(number));
        println!("\nREFUTED by run {run}, after {seconds:.1} s. Its own seed is {seed}:");
        explain(&finding.shrunk(), &dir.join("violation.txt"))?;
        return Ok(1);
    }

    println!("\nNo violation in {}, within {seconds:.0} s. They had:", count(runs, "run"));
    tried.runs.iter().for_each(|(size, runs)| println!("{runs:>12} groups of {size} servers"));
    tried.events.iter().for_each(|(name, count)| println!("{count:>12} {name}"));
    println!(
        "This is no proof: a mistake may need more moves, more servers or more luck.\n\
         To learn whether the search reaches a line of the core, put a `panic!` there."
    );
    Ok(code)
}

fn explain(finding: &Finding, path: &Path) -> Result<(), String> {
    println!("{}\n", finding.failure);
    let story = finding.story();
    let width = story.iter().map(|(line, _)| line.len()).max().unwrap_or(0);
    story.iter().for_each(|(line, says)| println!("  {line:width$}  {says}"));
    println!("\nAt the end, with each entry as index@term, or ? if it is compacted:");
    finding.logs().iter().for_each(|log| println!("  {log}"));
    if let (Failure::Panic(_), Some(place)) = (&finding.failure, PANIC_PLACE.take()) {
        println!("\nThe panic is at {}.", place.rsplit("../").next().unwrap_or(&place));
    }

    let saved = fs::create_dir_all(path.parent().unwrap_or(path));
    let shown = path.display();
    saved.and_then(|()| fs::write(path, finding.script())).map_err(|e| format!("{shown}: {e}"))?;
    println!("\nStep through it with `cargo play {shown}`, or watch it with `cargo lab {shown}`.");
    Ok(())
}
