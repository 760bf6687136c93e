//! A short version of the crash tests for the log, since CI runs far more
//! rounds anyway (`.ci/run`).

use std::process::{Command, Output};

use harness::crashes::{self, AttackCounts};

const ROUNDS: u64 = 1;

fn run(args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_crashes")).args(args).output();
    let Output { status, stderr, .. } = output.expect("the program was built");
    (status.code(), String::from_utf8(stderr).expect("text"))
}

#[test]
fn an_invalid_command_line_prints_the_usage() {
    for args in [&["--bogus"][..], &["--budget", "fast"], &["--seed", "x"], &["more"]] {
        let (code, said) = run(args);
        assert_eq!(code, Some(2), "{args:?}: {said}");
        assert!(said.contains("Usage: crashes") || said.contains("--help"), "{args:?}: {said}");
    }
}

#[test]
fn the_log_survives_a_few_rounds() {
    let mut counts = AttackCounts::default();
    let rounds = std::thread::scope(|scope| {
        let run = |seed| scope.spawn(move || (seed, crashes::round(seed)));
        let rounds: Vec<_> = (0..ROUNDS).map(run).collect();
        rounds.into_iter().map(|round| round.join().expect("no panic")).collect::<Vec<_>>()
    });
    for (seed, (round, result)) in rounds {
        counts.merge(round);
        result.unwrap_or_else(|what| panic!("crashes --seed {seed}: {what}"));
    }
    let (full, result) = crashes::full::attack();
    counts.merge(full);
    assert_eq!((result, counts.rare()), (Ok(()), Vec::new()));
}
