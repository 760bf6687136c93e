//! Builds the grader, with a [switch](crate::switch) in each function that the student has changed.
//!
//! The student's files stay as they are: cargo runs in a mirror of the workspace. The same program
//! finds a failure and its cause, so the search needs no build of its own.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::files::{Sources, TOOL, copy_times};
use crate::stages::{self, Function, Stage};
use crate::switch::{KEPT, Switch};
use raftkv_source as source;

/// A grader that was built from a workspace.
#[derive(Debug)]
pub struct Grader {
    program: PathBuf,
    root: PathBuf,
    /// The changed functions whose shipped body doesn't compile with the student's code.
    unswitched: Vec<Function>,
}

/// A product of the compiler, or its errors. Warnings are left out, since empty functions cause
/// dozens of them.
pub type Compiled<T> = Result<T, String>;

impl Grader {
    /// Builds the grader of the workspace at `root` for these stages, in the directory `target`.
    /// `shipped` returns the shipped text of a file, if that is known.
    ///
    /// # Errors
    /// Fails if cargo or the disk does.
    pub fn build(
        root: &Path,
        target: &Path,
        stages: &[Stage],
        shipped: impl Fn(&str) -> Option<String>,
    ) -> Result<Compiled<Grader>, String> {
        let switch = |function: Function| {
            let own = read_to_string(root.join(function.file)).ok()?;
            let shipped = shipped(function.file)?;
            if own == shipped || source::has_same_body(&own, &shipped, function.name) {
                return None;
            }
            Switch::new(function, &own, &shipped)
        };
        let mut switches: Vec<Switch> = stages::functions().filter_map(switch).collect();
        let mut unswitched = Vec::new();

        let mirror = target.join("graded");
        loop {
            switched(root, &switches)?.mirror(&mirror)?;
            copy_times(root, &mirror, &TOOL)?;
            let errors = match compile(&mirror, target, stages)? {
                Ok(program) => {
                    return Ok(Ok(Grader { program, root: root.to_owned(), unswitched }));
                }
                Err(errors) if switches.is_empty() => return Ok(Err(errors)),
                Err(errors) => errors,
            };

            // The student may have changed a type or removed a helper. Only errors that remain
            // without any switch are the student's.
            let is_named = |switch: &Switch| errors.contains(&switch.name());
            let names_none = !switches.iter().any(is_named);
            let removed = switches.extract_if(.., |switch| names_none || is_named(switch));
            unswitched.extend(removed.map(|switch| switch.function));
        }
    }

    /// Returns a command that grades these stages in order.
    #[must_use]
    pub fn command(&self, stages: &[Stage]) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(&self.root).env_remove(KEPT);
        command.args(stages.iter().map(|stage| stage.name));
        command.args(self.unswitched.iter().map(|function| format!("--unswitched={function}")));
        command
    }
}

fn switched(root: &Path, switches: &[Switch]) -> Result<Sources, String> {
    let mut sources = Sources::read(root)?;
    for switch in switches {
        let mut text = sources.text(switch.function.file)?;
        switch.insert(&mut text);
        sources.set(switch.function.file, text);
        sources.set(switch.path(), switch.code.clone());
    }
    Ok(sources)
}

fn compile(workspace: &Path, target: &Path, stages: &[Stage]) -> Result<Compiled<PathBuf>, String> {
    let failed = |error| format!("cargo: {error}");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--quiet", "--profile=course", "--message-format=json"]);
    cargo.args(["--package=raftkv-lab", "--no-default-features", "--bin=grader"]);
    cargo.args(stages.iter().any(Stage::needs_stores).then_some("--features=sim"));
    cargo.arg("--target-dir").arg(std::path::absolute(target).map_err(failed)?);
    let output = cargo.current_dir(workspace).output().map_err(failed)?;

    let mut program = None;
    let mut errors = String::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let report: Value = serde_json::from_str(line).unwrap_or_default();
        if report["message"]["level"] == "error" {
            errors += report["message"]["rendered"].as_str().unwrap_or_default();
        }
        program = report["executable"].as_str().map(PathBuf::from).or(program);
    }

    if program.is_none() && errors.is_empty() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(format!("cargo could not build the grader:\n{}", why.trim_end()));
    }
    Ok(program.ok_or(errors))
}
