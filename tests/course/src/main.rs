//! `cargo course`: starts the stages of the course, and builds and runs their grader.

mod scratch;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use clap::{Parser, Subcommand};
use course::build::{Compiled, Grader};
use course::copy::{StudentCopy, shipped};
use course::stages::{self, Stage};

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
    /// Grade a stage, or run one of its checks alone
    Check {
        /// A stage, or a check of the current stage [default: all stages that you have started]
        stage: Option<String>,
        /// A check of that stage [default: all of them]
        check: Option<String>,
    },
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
            StudentCopy::create(&root, &directory, &stage)?.reuse_build(&root);
            introduce(&stage, &directory);
            println!(
                "Your copy is in {}. Run `cargo course` there after each edit.\n\
                 The first run takes {} to compile.",
                directory.display(),
                if stage.needs_stores() { "a few minutes" } else { "about a minute" },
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
        (Some(Action::Check { stage: Some(name), check }), copy) => {
            let current = copy.as_ref().and_then(|copy| copy.started().last());
            let (stage, check) = select(&name, check.as_deref(), current)?;
            return grade(&root, &[stage], check, args.thorough);
        }
        (None | Some(Action::Check { stage: None, .. }), Some(copy)) => {
            let has_passed = grade_copy(&root, &copy, args.thorough)?;
            if has_passed {
                println!("{}", outlook(&copy));
            }
            return Ok(has_passed);
        }
        (Some(Action::Show { stage: Some(stage), hints }), _) => {
            show(&stages::by_name(&stage)?, hints);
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

/// Resolves `STAGE`, `STAGE CHECK`, or a `CHECK` of the current stage.
fn select(
    name: &str,
    check: Option<&str>,
    current: Option<&Stage>,
) -> Result<(Stage, Option<&'static str>), String> {
    let (row, stage) = match (stages::by_name(name), check, current) {
        (Ok(stage), ..) => (check.map(|check| stage.check(check)).transpose()?, stage),
        (Err(no_stage), None, Some(current)) => {
            let row = current.check(name).map_err(|why| format!("{why}.\nAlso, {no_stage}"))?;
            (Some(row), current.clone())
        }
        (Err(no_stage), ..) => return Err(no_stage),
    };
    Ok((stage, row.map(|row| row.check)))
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
    let optional = match copy.started().iter().any(|stage| stage.file.is_some()) {
        true => "",
        false => "\nIf you like, write a whole Raft in an empty file: `cargo course next scratch`.",
    };
    match copy.next_stage() {
        Some(stage) => format!("`cargo course next` keeps your code, and starts {}.", stage.name),
        None => "You have completed all stages. `cargo run --release` starts a store on your Raft, and\n\
                 `cargo run --release -p tests --bin sim -- --seeds 100` runs it under random faults."
            .to_owned() + optional,
    }
}

fn list(started: &[Stage]) {
    for stage in stages::with_optional() {
        let state = match started.iter().position(|other| other.name == stage.name) {
            Some(at) if at + 1 == started.len() => "  (current)",
            Some(_) => "  (done)",
            None => "",
        };
        let functions: Vec<&str> = stage.functions.iter().map(|function| function.name).collect();
        let task =
            stage.file.map_or(functions.join(", "), |file| format!("optional: all of {file}"));
        println!("{:<12} {task}{state}", stage.name);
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
    if stage.file.is_none() {
        println!("docs/course.html has this text too, with stories to watch and a broken rule.\n");
    }
}

/// Prints the text of a stage, and where its functions are.
fn introduce(stage: &Stage, root: &Path) {
    show(stage, false);
    for function in &stage.functions {
        let text = std::fs::read_to_string(root.join(function.file)).unwrap_or_default();
        if let Some(found) = raftkv_source::find(&text, function.name) {
            println!("{:<22} {}:{}", function.name, function.file, found.lines.start);
        }
    }
    println!("\n`cargo course show` prints the text again.");
}

/// Grades all stages that were started, and returns whether they pass.
fn grade_copy(root: &Path, copy: &StudentCopy, thorough: bool) -> Result<bool, String> {
    // Stores take longer to compile, so a stage of the core gets its verdict before they do.
    let is_in_store = copy.started().last().is_some_and(Stage::needs_stores);
    let (first, later): (Vec<Stage>, Vec<Stage>) =
        copy.started().iter().rev().cloned().partition(|it| is_in_store || !it.needs_stores());
    let has_passed = grade(root, &first, None, thorough)?
        && (later.is_empty() || grade(root, &later, None, thorough)?);

    for function in copy.changed_early().iter().filter(|_| !has_passed) {
        println!("        You have also changed {}, from a later stage.", function.name);
    }
    Ok(has_passed)
}

/// Grades these stages in order, or only one check, and returns whether the code passes.
fn grade(
    root: &Path,
    stages: &[Stage],
    check: Option<&str>,
    thorough: bool,
) -> Result<bool, String> {
    if let Some(at) = stages.iter().position(|stage| stage.file.is_some()) {
        let (before, after) = (&stages[..at], &stages[at + 1..]);
        return Ok((before.is_empty() || grade(root, before, check, thorough)?)
            && scratch::grade(root, thorough)?
            && (after.is_empty() || grade(root, after, check, thorough)?));
    }

    let mut command = match build(root, stages)? {
        Ok(grader) => grader.command(stages),
        Err(errors) => {
            eprint!("{errors}");
            println!("FAILED  the code doesn't compile");
            return Ok(false);
        }
    };

    command.args(check.map(|check| format!("--check={check}")));
    command.args(thorough.then_some("--thorough"));
    match command.status().map_err(|error| format!("the grader: {error}"))?.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        _ => Err("the grader has reached no verdict".to_owned()),
    }
}

/// Builds the grader, and explains the wait if it is long.
fn build(root: &Path, stages: &[Stage]) -> Result<Compiled<Grader>, String> {
    let (_building, end) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        if end.recv_timeout(Duration::from_secs(10)) == Err(RecvTimeoutError::Timeout) {
            eprintln!(
                "Still compiling. The first build takes a minute, or a few with whole stores."
            );
        }
    });

    // In a shared directory, cargo could take another copy's grader for an up-to-date one.
    Grader::build(root, &root.join("target"), stages, |file| shipped(root, file))
}
