//! Lets criterion and `cargo compare` time the same routines.
//!
//! Each benchmark passes [`timed`] or [`self_timed`] to criterion's `iter_custom`. `cargo compare`
//! starts the benchmarks' program in criterion's test mode, which names each benchmark and calls its
//! routine once. In that call, the routine takes all of its turns, and prints a line for each.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::measure::cpu::cpu_time;
use crate::measure::turn;
use crate::report::changes::Turn;

/// Returns a routine that times a number of calls of `iteration`.
pub fn timed<T>(mut iteration: impl FnMut() -> T) -> impl FnMut(u64) -> Duration {
    self_timed(move |iterations| {
        let start = Instant::now();
        for _ in 0..iterations {
            black_box(iteration());
        }
        start.elapsed()
    })
}

/// Wraps a routine that does a number of iterations, and returns their time.
pub fn self_timed(mut routine: impl FnMut(u64) -> Duration) -> impl FnMut(u64) -> Duration {
    move |iterations| run(&mut routine, iterations)
}

fn run(routine: &mut dyn FnMut(u64) -> Duration, iterations: u64) -> Duration {
    if let Ok(times) = std::env::var(turn::VARIABLE) {
        let time = |nanos: &str| Duration::from_nanos(nanos.parse().expect("nanoseconds"));
        let (total, length) = times.split_once(' ').expect("`side` has set the variable");
        take_turns(routine, time(total), time(length));
    }
    routine(iterations)
}

fn take_turns(routine: &mut dyn FnMut(u64) -> Duration, total: Duration, length: Duration) {
    // The warm-up tells how many iterations fit into the first turn.
    let start = Instant::now();
    let mut done = 0;
    while done == 0 || start.elapsed() < length {
        routine(done + 1);
        done = 2 * done + 1;
    }
    let mut spent = start.elapsed();

    let mut cpu_before = None;
    turn::take(total, length, |time| {
        let iterations = (done as f64 * time.div_duration_f64(spent)).ceil().max(1.0) as u64;
        let before = cpu_before.unwrap_or_else(cpu_time);
        let start = Instant::now();
        let elapsed = routine(iterations);
        spent += start.elapsed();
        done += iterations;

        // What other threads do after a turn counts for the next one.
        let cpu = *cpu_before.insert(cpu_time()) - before;
        println!("turn\t{iterations}\t{}\t{}", elapsed.as_nanos(), cpu.as_nanos());
    });
}

/// Returns the ids of a program's benchmarks that match a regular expression.
pub(super) fn ids(program: &Path, filter: &str) -> Result<Vec<String>, String> {
    let output = criterion(program).args(["--list", &format!("(?:{filter})")]).output();
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    let messages = String::from_utf8_lossy(&output.stderr);
    if messages.contains("regular expression") {
        return Err(format!("the filter {filter:?} is not a regular expression"));
    }
    if !output.status.success() {
        return Err(format!("{} can't list its benchmarks:\n{messages}", program.display()));
    }

    Ok(ids_in(&String::from_utf8_lossy(&output.stdout)))
}

/// Returns the ids in the output of criterion's `--list`.
pub(super) fn ids_in(list: &str) -> Vec<String> {
    list.lines().filter_map(|line| line.strip_suffix(": benchmark")).map(From::from).collect()
}

/// Returns a side that measures each of these benchmarks for `total`, in turns of `length`.
pub(super) fn side(program: &Path, ids: &[String], total: Duration, length: Duration) -> Command {
    let mut command = criterion(program);
    command.args(["--test", &format!("^({})$", ids.join("|"))]);
    command.env(turn::VARIABLE, format!("{} {}", total.as_nanos(), length.as_nanos()));
    command
}

fn criterion(program: &Path) -> Command {
    let mut command = Command::new(program);
    // Nothing is saved, but without a home, criterion would first ask Cargo for one.
    command.arg("--bench").env("CRITERION_HOME", std::env::temp_dir());
    command
}

/// Returns the turns in the output of a [`side`], by the id of their benchmark.
pub(super) fn turns(printed: &str) -> BTreeMap<&str, Vec<Turn>> {
    let mut turns: BTreeMap<&str, Vec<Turn>> = BTreeMap::new();
    let mut id = "";
    for line in printed.lines() {
        if let Some(next) = line.strip_prefix("Testing ") {
            id = next;
        } else if let Some(numbers) = line.strip_prefix("turn\t")
            && let [iterations, nanos, cpu_nanos] =
                numbers.split('\t').flat_map(str::parse).collect::<Vec<f64>>()[..]
        {
            turns.entry(id).or_default().push(Turn { iterations, nanos, cpu_nanos });
        }
    }
    turns
}
