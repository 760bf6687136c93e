//! Tells which functions of the course a planted bug changes.

use std::fs;
use std::path::Path;

use raftkv_source as source;
use raftkv_source::mutants::{Mutant, TextChange};

use crate::stages::{self, Function, Stage};

/// Returns the stage in which a student could write this bug or variant.
#[must_use]
pub fn stage_of(root: &Path, mutant: &Mutant) -> Option<Stage> {
    stages::all()
        .into_iter()
        .find(|stage| stage.functions.iter().any(|it| changes(root, mutant, *it)))
}

/// Returns whether any change of a bug is in this function.
#[must_use]
pub fn changes(root: &Path, mutant: &Mutant, function: Function) -> bool {
    mutant.changes.iter().any(|change| contains(root, function, change))
}

/// Returns whether a change is in this function.
#[must_use]
pub fn contains(root: &Path, function: Function, change: &TextChange) -> bool {
    let text = || fs::read_to_string(root.join(function.file)).unwrap_or_default();
    function.file == change.file
        && ["", function.name].contains(&change.function.as_str())
        && source::body(&text(), function.name).is_some_and(|body| body.contains(&change.find))
}
