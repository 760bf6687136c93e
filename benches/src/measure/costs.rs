//! Runs `sim --cost` of two versions, for `cargo compare COMMIT cost`.
//!
//! The options and the table are the simulator's own files. Depending on its package would compile it
//! before the first option is checked.

#![allow(dead_code, unreachable_pub, reason = "the simulator uses the rest of its files")]

#[path = "../../../tests/src/cost/cases.rs"]
mod cases;
#[path = "../../../tests/src/cost/table.rs"]
mod table;

use std::path::Path;
use std::process::Command;
use std::thread;

use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory as _};

pub(super) use self::cases::CostOptions;
use self::table::{CostChanges, Costs};

/// Simulates the cases that the command line chooses on the old and on the new side.
pub(super) fn compare(programs: [&Path; 2], given: &ArgMatches) -> Result<CostChanges, String> {
    let arguments = arguments(given);
    // The time is simulated, so the sides can't disturb each other.
    let (old, new) = thread::scope(|scope| {
        let old = scope.spawn(|| run(programs[0], &arguments));
        let new = run(programs[1], &arguments);
        (old.join().expect("a side doesn't panic"), new)
    });
    Ok(old?.changes_to(&new?))
}

/// Returns the part of the command line that is for the simulators.
pub(super) fn arguments(given: &ArgMatches) -> Vec<String> {
    let mut arguments = Vec::new();
    for option in CostOptions::command().get_arguments() {
        let id = option.get_id().as_str();
        if given.value_source(id) == Some(ValueSource::CommandLine) {
            arguments.extend(option.get_long().map(|name| format!("--{name}")));
            let values = given.get_raw(id).into_iter().flatten().map(|it| it.to_string_lossy());
            let values = Vec::from_iter(values).join(",");
            arguments.extend(option.get_action().takes_values().then_some(values));
        }
    }
    arguments
}

fn run(program: &Path, arguments: &[String]) -> Result<Costs, String> {
    let output = Command::new(program).arg("--cost").args(arguments).output();
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;

    // The exit code doesn't matter, since the table says which cases have failed.
    String::from_utf8_lossy(&output.stdout).parse().map_err(|why| {
        let (program, errors) = (program.display(), String::from_utf8_lossy(&output.stderr));
        format!("{program} has printed no costs ({}): {why}\n{}", output.status, errors.trim_end())
    })
}
