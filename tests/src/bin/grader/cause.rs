//! Chooses the suspects of a failure, and lets [`course::blame`] try them.

use std::io;

use course::blame::{self, Outcome};
use course::stages::{self, Function};

use crate::report::Finding;
use crate::supervisor;

/// Where the mistake is.
pub(crate) enum Cause {
    /// The failure comes and goes with these functions.
    Found(Vec<Function>),
    /// These functions can't be compared with the shipped ones. The likeliest is first.
    Guessed(Vec<Function>),
    /// The shipped functions fail too.
    Elsewhere,
}

impl Cause {
    /// Searches the functions that the student has changed, in any stage. Those that haven't run
    /// are innocent, even if they are empty. Nothing is known about the `unswitched` ones.
    pub(crate) fn of(
        finding: &Finding<'_>,
        unswitched: &[String],
        is_thorough: bool,
    ) -> io::Result<Cause> {
        let Finding { stage, failed, .. } = finding;
        if let Some(function) = finding.unwritten_function() {
            return Ok(Cause::Found(vec![function]));
        }

        let ranked = ranked(finding);
        let among = |names: &[String]| -> Vec<Function> {
            ranked.iter().copied().filter(|it| names.contains(&it.to_string())).collect()
        };
        let called = among(&failed.called);
        let changed = among(&[&failed.called, unswitched].concat());
        // Trials mean nothing if the same code has different outcomes.
        if changed.is_empty() || failed.recording.is_none() {
            let likeliest = changed.first().or(ranked.first());
            return Ok(Cause::Guessed(likeliest.copied().into_iter().collect()));
        }

        let trial = |checks: &[&str], kept: &[Function]| {
            supervisor::trial(checks, kept, failed, is_thorough)
        };
        let mut checks = vec![failed.check.as_str()];
        match trial(&checks, &[])? {
            Outcome::Passes if !called.is_empty() => {}
            _ if unswitched.is_empty() => return Ok(Cause::Elsewhere),
            Outcome::FailsOtherwise => {
                let guilty = blame::search(&called, |kept| trial(&checks, kept))?;
                return Ok(Cause::Guessed([guilty, among(unswitched)].concat()));
            }
            _ => return Ok(Cause::Guessed(among(unswitched))),
        }
        let guilty = blame::search(&called, |kept| trial(&checks, kept))?;

        // A rare failure depends on every function that affects its run. More checks may break the tie.
        checks.extend(stage.checks.iter().map(|row| row.check).filter(|it| *it != failed.check));
        blame::search(&guilty, |kept| trial(&checks, kept)).map(Cause::Found)
    }

    pub(crate) fn functions(&self) -> &[Function] {
        match self {
            Cause::Found(functions) | Cause::Guessed(functions) => functions,
            Cause::Elsewhere => &[],
        }
    }
}

/// Returns the functions of all stages, the likeliest cause first.
fn ranked(finding: &Finding<'_>) -> Vec<Function> {
    let panicking = finding.panicking_function();
    let mut functions: Vec<Function> = stages::functions().collect();
    functions.sort_by_key(|it| {
        let is_foreign = !finding.stage.functions.contains(it);
        (Some(*it) != panicking, is_foreign, it.name != finding.requirement.function)
    });
    functions
}
