//! A side's half of taking turns. The other half, and the reasons, are in `sides.rs`.
//!
//! A side prints a line when it wants a turn and another after its last one, and each time waits
//! for a line in reply. `benches/peers` includes this file. Builds of different commits talk to each
//! other this way, so the words must not change.

use std::time::Duration;
use std::{env, io, panic};

/// This environment variable makes a process a side.
pub(crate) const VARIABLE: &str = "BENCH_TURNS";

/// With this value of [`VARIABLE`], each workload takes a single turn.
pub(crate) const UNBROKEN: &str = "unbroken";

pub(crate) const WANTS_TURN: &str = "turns: waiting";
pub(crate) const DONE: &str = "turns: done";

/// The length of a turn for a workload on one thread.
pub(crate) const SHORT: Duration = Duration::from_millis(10);

pub(crate) fn is_side() -> bool {
    env::var_os(VARIABLE).is_some()
}

/// Divides `total` into turns of about `length`, and calls `work` in each with its time. Outside
/// of a comparison, there is a single turn.
pub(crate) fn take(total: Duration, length: Duration, mut work: impl FnMut(Duration)) {
    if !is_side() {
        return work(total);
    }

    let is_unbroken = env::var_os(VARIABLE).is_some_and(|value| value == UNBROKEN);
    let turns =
        if is_unbroken { 1 } else { total.div_duration_f64(length).round().max(1.0) as u32 };
    for _ in 0..turns {
        say_and_wait(WANTS_TURN);
        work(total / turns);
    }
    say_and_wait(DONE);
}

/// Like [`take`] with [`SHORT`] turns. Adds up the counts and the times that `work` returns.
pub(crate) fn sum(
    total: Duration,
    mut work: impl FnMut(Duration) -> (u64, Duration),
) -> (u64, Duration) {
    let mut sum = (0, Duration::ZERO);
    take(total, SHORT, |time| {
        let (count, elapsed) = work(time);
        sum = (sum.0 + count, sum.1 + elapsed);
    });
    sum
}

/// Runs `work` in a turn of its own, however long it takes.
pub(crate) fn alone<T>(work: impl FnOnce() -> T) -> T {
    say_and_wait(WANTS_TURN);
    let result = work();
    say_and_wait(DONE);
    result
}

fn say_and_wait(line: &str) {
    if !is_side() {
        return;
    }

    println!("{line}");
    if !matches!(io::stdin().read_line(&mut String::new()), Ok(1..)) {
        // Unlike an exit, unwinding deletes this side's logs.
        panic::resume_unwind(Box::new("the comparison has ended"));
    }
}
