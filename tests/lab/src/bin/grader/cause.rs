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
        let failed = &finding.failed;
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

        let trial = |kept: &[Function]| supervisor::trial(failed, kept, is_thorough);
        Ok(match trial(&[])? {
            Outcome::Passes if !called.is_empty() => {
                // A random run depends on every function that affects its course.
                let guilty = blame::search(&called, trial)?;
                let last = supervisor::try_last_call(failed, &guilty, is_thorough)?;
                Cause::Found(last.map_or(guilty, |last| vec![last]))
            }
            _ if unswitched.is_empty() => Cause::Elsewhere,
            Outcome::FailsOtherwise => {
                Cause::Guessed([blame::search(&called, trial)?, among(unswitched)].concat())
            }
            _ => Cause::Guessed(among(unswitched)),
        })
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
