//! A short version of the crash tests for the log, since CI runs far more
//! rounds anyway (`.ci/run full`).

use std::io::{self, Write};
use std::process::{Command, Output};
use std::time::Duration;

use harness::crashes;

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
fn the_log_survives_a_round() {
    let (mut counts, result) = crashes::round(0);
    result.unwrap_or_else(|what| panic!("crashes --seed 0: {what}"));

    let (full, result) = crashes::full::attack();
    counts.merge(full);
    assert_eq!((result, counts.rare()), (Ok(()), Vec::new()));

    let mut report = Vec::new();
    counts.print(&mut report, Duration::from_secs(1)).expect("it is in memory");
    for skipped in String::from_utf8_lossy(&report).lines().filter(|it| it.contains("(not here")) {
        // Unlike `eprintln`, this is visible even if the test passes.
        let _ = io::stderr().write_all(format!("{skipped}\n").as_bytes());
    }
}
