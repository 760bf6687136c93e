//! A short version of `cargo run --release -p tests --bin nemesis`.

use std::process::Command;

use harness::processes::nemesis::{KINDS, NemesisOptions, NemesisReport, run};
use harness::torture::{SUITE, TestedPrograms, Torture};

use crate::PROGRAM;

/// One fault of each kind. Most of the time is spent waiting, so there are three
/// clusters in parallel.
#[test]
#[ignore = "long"]
fn histories_are_linearizable_under_process_faults() {
    let share = KINDS.len().div_ceil(3);
    let run = |skip| {
        let options =
            NemesisOptions { skip, faults: share, ..NemesisOptions::new(PROGRAM.into(), 1) };
        run(&options, &mut |line| eprintln!("{line}")).unwrap_or_else(|why| panic!("{why}"))
    };
    let reports = std::thread::scope(|scope| {
        let runs = [0, share, 2 * share].map(|skip| scope.spawn(move || run(skip)));
        runs.map(|run| run.join().unwrap())
    });
    let sum = |count: fn(&NemesisReport) -> u64| reports.iter().map(count).sum::<u64>();
    assert_eq!(sum(NemesisReport::faults), 3 * share as u64);
    assert_eq!(sum(|report| report.undecided), 0);
    assert!(sum(|r| r.kills) > 5 && sum(|r| r.pauses) > 5 && sum(|r| r.stops) > 1);
    assert!(sum(|r| r.tally.answered) > 1000 && sum(|r| r.kept) > 1000);
}

/// Runs the torture test. (This works with any key-value store.)
#[test]
fn the_program_survives_the_torture_of_any_store() {
    let start = format!("'{PROGRAM}' --port {{port}} --data {{dir}}/data --stores 1");
    let store = TestedPrograms::new(&start, 1).unwrap_or_else(|why| panic!("{why}"));
    let torture = Torture { kills: 5, ..Torture::new(1) };
    let answers = torture.run(&store).unwrap_or_else(|why| panic!("{why}"));
    assert!(answers >= 50, "{answers}");
}

#[test]
#[ignore = "long"]
fn torture_accounts_for_every_test() {
    let start = format!("'{PROGRAM}' --port {{port}} --data {{dir}}/data --stores 1");
    let torture = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO"));
        command
            .args(["run", "--quiet", "-p", "raftkv-torture", "--", "--start", &start])
            .args(args)
            .output()
            .unwrap()
    };

    for (name, hint) in [("Basic", "Concurrent2B"), ("OnePartition2B", "network partitions")] {
        let output = torture(&["--test", name]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(hint), "{output:?}");
    }

    let printed = String::from_utf8(torture(&[]).stdout).unwrap();
    for (name, _, _, partitions) in SUITE {
        let result = if partitions > 0 { "skipped" } else { "passed" };
        assert!(printed.contains(&format!("{result} {name}: ")), "{printed}");
    }
    let untested = "Not tested: pauses, partitions, message loss, power loss.\n";
    assert!(printed.ends_with(untested), "{printed}");
}
