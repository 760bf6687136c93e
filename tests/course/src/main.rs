//! `cargo course`: starts the stages of the course, and builds and runs their grader.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use clap::{Parser, Subcommand};
use course::copy::StudentCopy;
use course::stages::{self, Stage};
use serde_json::Value;

/// Write Raft yourself, stage by stage. In your copy, `cargo course` alone grades your code
#[derive(Parser)]
#[command(name = "course", bin_name = "cargo course")]
struct CourseArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Search many more runs for failures, which takes a minute or more
    #[arg(long, global = true)]
    thorough: bool,
}

#[derive(Subcommand)]
enum Action {
    /// Copy the project to a new directory, and empty the functions of a stage there
    Start { stage: String, directory: PathBuf },
    /// Once your code passes, keep it and empty the functions of the next stage, or of this one
    Next { stage: Option<String> },
    /// Grade a stage [default: all that you have started]
    Check { stage: Option<String> },
    /// Print the text of a stage [default: the current one]
    Show {
        stage: Option<String>,
        /// Add the hints, which give away the solution
        #[arg(long)]
        hints: bool,
    },
    /// List the stages
    List,
}

const NO_COPY: &str =
    "this is the project itself. Begin with `cargo course start election ../mine`";

fn main() -> ExitCode {
    match run(CourseArgs::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(why) => {
            eprintln!("course: {why}");
            ExitCode::from(2)
        }
    }
}

/// Returns false if the student's code was graded and has failed.
fn run(args: CourseArgs) -> Result<bool, String> {
    let root = workspace()?;
    let copy = StudentCopy::open(&root)?;

    match (args.action, copy) {
        (Some(Action::Start { stage, directory }), None) => {
            let stage = stages::by_name(&stage)?;
            StudentCopy::create(&root, &directory, &stage)?;
            introduce(&stage, &directory);
            println!(
                "Your copy is in {}. Run `cargo course` there after each edit.\n\
                 The first run takes about a minute to compile.",
                directory.display()
            );
        }
        (Some(Action::Start { .. }), Some(_)) => {
            return Err("this is your copy. Use `cargo course next` here, or start another copy \
                        from the project itself"
                .to_owned());
        }
        (Some(Action::Next { stage }), Some(mut copy)) => {
            return next(&root, &mut copy, stage.as_deref(), args.thorough);
        }
        (Some(Action::Check { stage: Some(stage) }), _) => {
            return grade(&root, &[stages::by_name(&stage)?], args.thorough);
        }
        (None | Some(Action::Check { stage: None }), Some(copy)) => {
            let has_passed = grade_copy(&root, &copy, args.thorough)?;
            if has_passed {
                println!("{}", outlook(&copy));
            }
            return Ok(has_passed);
        }
        (Some(Action::Show { stage: Some(stage), hints }), _) => {
            show(&stages::by_name(&stage)?, hints)
        }
        (Some(Action::Show { stage: None, hints }), Some(copy)) => {
            copy.started().last().into_iter().for_each(|stage| show(stage, hints));
        }
        (Some(Action::List), Some(copy)) => list(copy.started()),
        (None | Some(Action::List), None) => {
            list(&[]);
            println!("\nBegin with any of them: cargo course start election ../mine");
        }
        (Some(Action::Next { .. } | Action::Check { .. } | Action::Show { .. }), None) => {
            return Err(NO_COPY.to_owned());
        }
    }
    Ok(true)
}

/// Returns the workspace in which cargo has started this program. Several workspaces may share a
/// target directory, so it need not be the one that the program was compiled in.
fn workspace() -> Result<PathBuf, String> {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").ok_or("run this as `cargo course`")?;
    let root = Path::new(&package).ancestors().find(|dir| dir.join("tests/course").is_dir());
    root.map(Path::to_owned).ok_or_else(|| "run this as `cargo course`".to_owned())
}

fn next(
    root: &Path,
    copy: &mut StudentCopy,
    stage: Option<&str>,
    thorough: bool,
) -> Result<bool, String> {
    let wanted = stage.map(stages::by_name).transpose()?;
    if !grade_copy(root, copy, thorough)? {
        println!("\nNothing was changed: only one stage can be unfinished at a time.");
        return Ok(false);
    }

    let Some(stage) = wanted.or_else(|| copy.next_stage()) else {
        println!("{}", outlook(copy));
        return Ok(true);
    };
    let kept = copy.start(&stage)?;

    println!();
    introduce(&stage, root);
    for function in kept {
        println!(
            "{} in {} was not emptied, since you have changed it.",
            function.name, function.file
        );
    }
    Ok(true)
}

fn outlook(copy: &StudentCopy) -> String {
    match copy.next_stage() {
        Some(stage) => format!("`cargo course next` keeps your code, and starts {}.", stage.name),
        None => "You have completed all stages. `cargo run --release` starts a store on your Raft, and\n\
                 `cargo run --release -p tests --bin sim -- --seeds 100` runs it under random faults."
            .to_owned(),
    }
}

fn list(started: &[Stage]) {
    for stage in stages::all() {
        let state = match started.iter().position(|other| other.name == stage.name) {
            Some(at) if at + 1 == started.len() => "  (current)",
            Some(_) => "  (done)",
            None => "",
        };
        let functions: Vec<&str> = stage.functions.iter().map(|function| function.name).collect();
        println!("{:<10} {}{state}", stage.name, functions.join(", "));
    }
}

fn show(stage: &Stage, with_hints: bool) {
    let (prose, hints) = stage.split_hints();
    println!("# {}\n\n{prose}\n", stage.name);
    if with_hints {
        println!("## Hints\n\n{hints}\n");
    } else {
        println!("If you are stuck: `cargo course show {} --hints`.", stage.name);
    }
    println!("docs/course.html has this text too, with stories to watch and a broken rule.\n");
}

/// Prints the text of a stage, and where its functions are.
fn introduce(stage: &Stage, root: &Path) {
    show(stage, false);
    for function in &stage.functions {
        let text = std::fs::read_to_string(root.join(function.file)).unwrap_or_default();
        if let Some(found) = course::source::find(&text, function.name) {
            println!("{:<22} {}:{}", function.name, function.file, found.lines.start);
        }
    }
    println!("\n`cargo course show` prints the text again.");
}

/// Grades all stages that were started, and returns whether they pass.
fn grade_copy(root: &Path, copy: &StudentCopy, thorough: bool) -> Result<bool, String> {
    let has_passed = grade(root, copy.started(), thorough)?;
    for function in copy.changed_early().iter().filter(|_| !has_passed) {
        println!("        You have also changed {}, from a later stage.", function.name);
    }
    Ok(has_passed)
}

/// Grades these stages, the last one first, and returns whether all of them pass.
fn grade(root: &Path, stages: &[Stage], thorough: bool) -> Result<bool, String> {
    let Some(grader) = build(root, stages)? else {
        println!("FAILED  the code doesn't compile");
        return Ok(false);
    };

    let mut command = Command::new(grader);
    command.current_dir(root).args(stages.iter().rev().map(|stage| stage.name));
    command.args(thorough.then_some("--thorough"));
    match command.status().map_err(|error| format!("the grader: {error}"))?.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        _ => Err("the grader has reached no verdict".to_owned()),
    }
}

/// Builds the grader and returns its path, or prints the compiler's errors. Warnings are left out,
/// since empty functions cause dozens of them.
fn build(root: &Path, stages: &[Stage]) -> Result<Option<PathBuf>, String> {
    let failed = |error| format!("cargo: {error}");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--profile=course", "--message-format=json"]);
    // Only the first build takes long enough to need a sign of progress.
    cargo.args(root.join("target/course/grader").exists().then_some("--quiet"));
    cargo.args(["--package=tests", "--no-default-features", "--bin=grader"]);
    cargo.args(stages.iter().any(Stage::needs_stores).then_some("--features=sim"));
    // In a shared directory, cargo could take another copy's grader for an up-to-date one.
    cargo.arg("--target-dir").arg(root.join("target"));
    let mut child = cargo.current_dir(root).stdout(Stdio::piped()).spawn().map_err(failed)?;

    let mut program = None;
    let mut has_errors = false;
    for line in child.stdout.take().into_iter().flat_map(|out| BufReader::new(out).lines()) {
        let report: Value = serde_json::from_str(&line.map_err(failed)?).unwrap_or_default();
        if report["message"]["level"] == "error" {
            eprint!("{}", report["message"]["rendered"].as_str().unwrap_or_default());
            has_errors = true;
        }
        program = report["executable"].as_str().map(PathBuf::from).or(program);
    }

    match child.wait().map_err(failed)?.success() {
        true => Ok(program),
        false if has_errors => Ok(None),
        false => Err("cargo could not build the grader".to_owned()),
    }
}
