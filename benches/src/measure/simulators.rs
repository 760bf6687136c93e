//! Runs the simulators of two versions on the same seeds, for `cargo compare COMMIT sim`.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use crate::report::service::Runs;

/// Enough for a doubled outage, and takes a few minutes on two cores.
const DEFAULT_SEEDS: u64 = 160;

/// The sides wait for each other after this many seeds for each core.
const BATCH_SEEDS: u64 = 4;

/// Far enough below the seeds with repairs that no run reaches them.
pub(super) const FIRST_MAX: u64 = 1 << 32;

/// Runs the seeds with lasting trouble from `first` on, until one of the limits is reached.
pub(super) fn run(
    programs: [&Path; 2],
    mut first: u64,
    seeds: Option<u64>,
    time: Option<Duration>,
) -> Result<[Runs; 2], String> {
    let seeds = seeds.unwrap_or(if time.is_some() { u64::MAX } else { DEFAULT_SEEDS });
    let cores = thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let [mut old, mut new] = [Runs::default(), Runs::default()];

    let start = Instant::now();
    let mut done = 0;
    loop {
        let batch = (seeds - done).min(BATCH_SEEDS * cores);
        // The time is simulated, so the sides can't disturb each other.
        let spans = thread::scope(|scope| {
            let old = scope.spawn(|| run_batch(programs[0], first, batch, &mut old));
            let new = run_batch(programs[1], first, batch, &mut new);
            (old.join().expect("a batch doesn't panic"), new)
        });
        first += spans.0?.max(spans.1?);
        done += batch;

        let is_over = done == seeds || time.is_some_and(|time| start.elapsed() >= time);
        let end = if !is_over && io::stderr().is_terminal() { '\r' } else { '\n' };
        eprint!("  {done} seeds in {} s{end}", start.elapsed().as_secs());
        if is_over {
            return Ok([old, new]);
        }
    }
}

/// Adds some seeds to `runs`, and returns how far to advance `first` for the next ones.
fn run_batch(program: &Path, first: u64, seeds: u64, runs: &mut Runs) -> Result<u64, String> {
    let mut sim = Command::new(program);
    sim.args(["--regions", "--keep-going", "--json", "--measure"]);
    sim.args(["--first", &first.to_string(), "--seeds", &seeds.to_string()]);
    let output = sim.output().map_err(|error| format!("{}: {error}", program.display()))?;

    // The exit code doesn't matter, since failed seeds have figures too.
    runs.add(&output.stdout).ok_or_else(|| {
        let (program, errors) = (program.display(), String::from_utf8_lossy(&output.stderr));
        match errors.contains("unexpected argument '--measure'") {
            true => format!("{program} can't measure; use a simulator of 0.12.0 or later"),
            false => format!(
                "{program} has printed no figures from --first {first} on ({})\n{}",
                output.status,
                errors.trim_end()
            ),
        }
    })
}
