//! The grader of the course. `cargo course` builds it, and runs it in the root of the workspace.
//!
//! It checks properties, never the exact output of the shipped code. `tests/course/stages` says
//! which checks a stage has, and `mutants --suite course` tests the grader itself. Exits with 0 if the
//! code passes, 1 if it fails, and 2 after any other error.
//!
//! ```text
//! main ─► supervisor ─► worker (a process) ─► check ─► servers with the student's code
//!   ▲         │  ▲                                        │ camera
//! report ◄────┘  └───── progress, recording ──── scene ◄──┘
//! ```

mod cause;
mod checks;
mod group;
mod peer;
mod report;
mod scene;
#[cfg(feature = "sim")]
mod store;
mod supervisor;
mod verdict;
mod worker;

use std::fs;
use std::process::ExitCode;

use clap::Parser;
use course::stages::{self, Function, Requirement, Stage};
use raftkv_refute::rig as common;
use serde_json::json;

use cause::Cause;
use report::Finding;
use worker::Place;

/// Grade stages of the course, and write the first failure to STAGE.html
#[derive(Parser)]
#[command(name = "grader")]
struct GraderArgs {
    /// The stages, in the order in which to grade them
    #[arg(required = true)]
    names: Vec<String>,
    /// Run only this check
    #[arg(long)]
    check: Option<String>,
    /// A function that differs from the shipped one, but has no switch
    #[arg(long, hide = true)]
    unswitched: Vec<String>,
    /// Search many more runs for failures
    #[arg(long)]
    thorough: bool,
    /// Print the failure and its run as JSON, or null, instead of writing a page
    #[arg(long)]
    json: bool,
    /// Run the checks with these names in this process
    #[arg(long, hide = true)]
    worker: bool,
    /// Repeat only this run of the check
    #[arg(long, hide = true)]
    run: Option<String>,
    /// Record this scene, and report each step from this one on
    #[arg(long, hide = true, num_args = 2)]
    record: Vec<u64>,
}

fn main() -> ExitCode {
    let args = GraderArgs::parse();
    let failed = args.record.first_chunk().map(|&[scene, step]| Place { scene, step });
    let outcome = match args.worker {
        true => worker::run(&args.names, args.run, failed, args.thorough).map(|()| true),
        false => grade(&args),
    };

    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(why) => {
            eprintln!("grader: {why}");
            ExitCode::from(2)
        }
    }
}

/// Prints the verdict, and returns whether all stages pass.
fn grade(args: &GraderArgs) -> Result<bool, String> {
    let stages: Result<Vec<Stage>, String> =
        args.names.iter().map(|name| stages::by_name(name)).collect();
    let stages = stages?;
    let finding = first_finding(&stages, args)?;
    let cause_of =
        |finding| Cause::of(finding, &args.unswitched, args.thorough).map_err(|e| e.to_string());

    match &finding {
        None if args.json => println!("null"),
        Some(finding) if args.json => {
            let cause = cause_of(finding)?;
            let guilty = if let Cause::Found(guilty) = &cause { &guilty[..] } else { &[] };
            let failure = json!({
                "check": finding.failed.check,
                "text": finding.text(),
                "guilty": guilty.iter().map(Function::to_string).collect::<Vec<_>>(),
                "run": finding.run(&cause),
            });
            println!("{failure}");
        }
        None => match &args.check {
            Some(check) => println!("passed  {check}"),
            None => {
                stages.iter().rev().for_each(pass);
                stages.first().and_then(Stage::once_it_passes).inspect(|next| println!("{next}"));
            }
        },
        Some(finding @ Finding { stage, requirement: Requirement { check, read, .. }, .. }) => {
            if args.check.is_none() {
                stages.iter().take_while(|it| it.name != stage.name).for_each(pass);
                list("passed", stage.checks.iter().take_while(|row| row.check != *check));
            }
            println!("{}", finding.text());

            let cause = cause_of(finding)?;
            println!("        {}", finding.advice(&cause));
            println!("        Read {read}. {}", write_page(finding, &cause)?);
            let thorough = if args.thorough { " --thorough" } else { "" };
            println!("        Run it alone: cargo course check {} {check}{thorough}", stage.name);
        }
    }
    Ok(finding.is_none())
}

/// Says that a stage has passed, and removes the page of its last failure.
fn pass(stage: &Stage) {
    let _ = fs::remove_file(page_of(stage));
    println!("PASSED  {}: {} checks", stage.name, stage.checks.len());
    list("", stage.checks.iter());
}

/// Prints the names of checks, a few to a line.
fn list<'a>(label: &str, checks: impl Iterator<Item = &'a Requirement>) {
    for line in checks.map(|row| row.check).collect::<Vec<_>>().chunks(5) {
        println!("{label:<8}{}", line.join(", "));
    }
}

fn first_finding<'a>(
    stages: &'a [Stage],
    args: &GraderArgs,
) -> Result<Option<Finding<'a>>, String> {
    let mut rows = Vec::new();
    for stage in stages {
        match &args.check {
            Some(check) => rows.push((stage, stage.check(check)?)),
            None => rows.extend(stage.checks.iter().map(|row| (stage, *row))),
        }
    }
    let mut checks = Vec::new();
    for (_, row) in &rows {
        if !checks.contains(&row.check) {
            checks.push(row.check);
        }
    }

    let failed = supervisor::first_failure(&checks, args.thorough).map_err(|e| e.to_string())?;
    let Some(failed) = failed else { return Ok(None) };
    let row = rows.into_iter().find(|(_, row)| row.check == failed.check);
    let (stage, requirement) = row.ok_or_else(|| format!("no stage has {}", failed.check))?;
    Ok(Some(Finding { stage, requirement, failed }))
}

fn page_of(stage: &Stage) -> String {
    format!("{}.html", stage.name)
}

/// Writes the page of a failure, and returns a sentence about it.
fn write_page(finding: &Finding<'_>, cause: &Cause) -> Result<String, String> {
    let Some(run) = finding.run(cause) else {
        return Ok("There is no page, since a second run was different. The order of a HashMap, \
                   a clock or a global variable can cause this."
            .to_owned());
    };

    let path = page_of(finding.stage);
    fs::write(&path, harness::lab::page(&[run], false)).map_err(|e| format!("{path}: {e}"))?;
    Ok(format!("Watch it: {path}"))
}
