//! Runs the course's grader on planted bugs and variants.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use course::source;
use course::stages::{self, Stage};
use serde_json::Value;

use super::{Mutant, PlantedCopy, TextChange};

/// The grader of a [`PlantedCopy`].
#[derive(Debug)]
pub struct PlantedGrader {
    program: PathBuf,
    workspace: PathBuf,
}

/// The grader's verdict on code that fails.
#[derive(Debug)]
#[non_exhaustive]
pub struct Rejection {
    /// The name of the check.
    pub check: String,
    /// What the student is told.
    pub text: String,
    /// The recording for the page.
    pub run: Value,
}

impl PlantedGrader {
    /// Builds a grader for all stages.
    pub fn build(copy: &PlantedCopy) -> Result<PlantedGrader, String> {
        PlantedGrader::build_for(copy, &stages::all())
    }

    /// Builds a grader for these stages, which is much quicker if none of them needs stores.
    pub fn build_for(copy: &PlantedCopy, stages: &[Stage]) -> Result<PlantedGrader, String> {
        copy.cargo(&[
            "build",
            "--profile=course",
            "-p=tests",
            "--no-default-features",
            if stages.iter().any(Stage::needs_stores) { "--features=sim" } else { "--features=" },
            "--bin=grader",
        ])?;
        Ok(PlantedGrader {
            program: copy.target.join("course/grader"),
            workspace: copy.workspace.clone(),
        })
    }

    /// Grades stages with a bug or variant enabled. It is an error if they fail without a page that
    /// leads up to the failure.
    pub fn grade(&self, stages: &[Stage], mutant: &Mutant) -> Result<Option<Rejection>, String> {
        let mut command = Command::new(&self.program);
        command.arg("--json").args(stages.iter().map(|stage| stage.name));
        command.env("RAFTKV_MUTANT", mutant.number.to_string()).current_dir(&self.workspace);
        let output = command.output().map_err(|e| format!("grader: {e}"))?;
        let mut verdict: Value = serde_json::from_slice(&output.stdout)
            .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())?;
        if verdict.is_null() {
            return Ok(None);
        }

        let field = |name: &str| verdict[name].as_str().unwrap_or_default().to_owned();
        let (check, text) = (field("check"), field("text"));
        match verdict["run"]["events"].as_array().map(Vec::as_slice) {
            Some([_, .., last]) if last["violation"] == true => {
                Ok(Some(Rejection { check, text, run: verdict["run"].take() }))
            }
            _ => Err(format!("{} fails without a page: {text}", mutant.name)),
        }
    }
}

/// Returns the stage in which a student could write this bug or variant.
#[must_use]
pub fn stage_of(root: &Path, mutant: &Mutant) -> Option<Stage> {
    let contains = |stage: &Stage, change: &TextChange| {
        let text = fs::read_to_string(root.join(&change.file)).unwrap_or_default();
        stage.functions.iter().any(|function| {
            function.file == change.file
                && ["", function.name].contains(&change.function.as_str())
                && source::body(&text, function.name)
                    .is_some_and(|body| body.contains(&change.find))
        })
    };
    stages::all()
        .into_iter()
        .find(|stage| mutant.changes.iter().any(|change| contains(stage, change)))
}
