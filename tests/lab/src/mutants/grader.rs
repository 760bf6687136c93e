//! Runs the course's grader on planted bugs and variants.

use std::fs;
use std::path::Path;

use course::build::Grader;
use course::planted::{changes, contains};
use course::stages::{self, Function, Stage};
use raftkv_source::mutants::Mutant;
use serde_json::Value;

use super::PlantedCopy;

/// The grader of a [`PlantedCopy`].
#[derive(Debug)]
pub struct PlantedGrader {
    grader: Grader,
}

/// The grader's verdict on code that fails.
#[derive(Debug)]
#[non_exhaustive]
pub struct Rejection {
    /// The name of the check.
    pub check: String,
    /// What the student is told.
    pub text: String,
    /// The functions that the search has found. Guesses are left out.
    pub guilty: Vec<Function>,
    /// The recording for the page.
    pub run: Value,
}

impl Rejection {
    /// Returns whether the grader names only functions that the bug changes. It may name none if a
    /// part of the bug is outside of all stages.
    #[must_use]
    pub fn locates(&self, root: &Path, bug: &Mutant) -> bool {
        let is_outside = |change| !stages::functions().any(|it| contains(root, it, change));
        if self.guilty.is_empty() {
            return bug.changes.iter().any(is_outside);
        }
        self.guilty.iter().all(|function| changes(root, bug, *function))
    }
}

impl PlantedGrader {
    /// Builds a grader for all stages.
    pub fn build(copy: &PlantedCopy) -> Result<PlantedGrader, String> {
        PlantedGrader::build_for(copy, &stages::all())
    }

    /// Builds a grader for these stages, which is much quicker if none of them needs stores.
    pub fn build_for(copy: &PlantedCopy, stages: &[Stage]) -> Result<PlantedGrader, String> {
        // To the grader, each function with a planted change is a student's, even while that is off.
        let shipped = |file: &str| fs::read_to_string(copy.root.join(file)).ok();
        Ok(PlantedGrader {
            grader: Grader::build(&copy.workspace, &copy.target, stages, shipped)??,
        })
    }

    /// Grades stages with a bug or variant enabled. It is an error if they fail without a page that
    /// leads up to the failure.
    pub fn grade(&self, stages: &[Stage], mutant: &Mutant) -> Result<Option<Rejection>, String> {
        self.grade_check(stages, None, mutant)
    }

    /// Like [`PlantedGrader::grade`], but only runs this check, if one is given.
    pub fn grade_check(
        &self,
        stages: &[Stage],
        check: Option<&str>,
        mutant: &Mutant,
    ) -> Result<Option<Rejection>, String> {
        let mut command = self.grader.command(stages);
        command.args(check.map(|check| format!("--check={check}")));
        command.arg("--json").env("RAFTKV_MUTANT", mutant.number.to_string());
        let output = command.output().map_err(|e| format!("grader: {e}"))?;
        let mut verdict: Value = serde_json::from_slice(&output.stdout)
            .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())?;
        if verdict.is_null() {
            return Ok(None);
        }

        let field = |name: &str| verdict[name].as_str().unwrap_or_default().to_owned();
        let (check, text) = (field("check"), field("text"));
        let named = verdict["guilty"].as_array().cloned().unwrap_or_default();
        let guilty =
            stages::functions().filter(|it| named.contains(&it.to_string().into())).collect();

        // The other functions are the shipped solution, full of planted changes.
        verdict["run"]["rules"]["course"]["others"].take();
        match verdict["run"]["events"].as_array().map(Vec::as_slice) {
            Some([_, .., last]) if last["violation"] == true => {
                Ok(Some(Rejection { check, text, guilty, run: verdict["run"].take() }))
            }
            _ => Err(format!("{} fails without a page: {text}", mutant.name)),
        }
    }
}
