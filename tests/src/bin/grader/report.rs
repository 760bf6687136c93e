//! Presents a failure to the student, as text and as a run for the lab.

use std::fs::read_to_string;

use course::source::{self, Location};
use course::stages::{Function, Requirement, Stage};
use serde_json::{Value, json};

use crate::supervisor::Failed;
use crate::worker::Fault;

/// A failure, with the requirement that it violates.
pub(crate) struct Finding<'a> {
    pub(crate) stage: &'a Stage,
    pub(crate) requirement: Requirement,
    pub(crate) failed: Failed,
}

impl Finding<'_> {
    /// Returns the lines for the terminal, except for the one that names the page.
    pub(crate) fn text(&self) -> String {
        let Requirement { check, says, .. } = self.requirement;
        let passed = self.stage.checks.iter().position(|row| row.check == check).unwrap_or(0);
        let (stage, all) = (self.stage.name, self.stage.checks.len());

        let mut text = String::new();
        if !self.failed.printed.is_empty() {
            text = format!("Your code has printed:\n{}\n\n", self.failed.printed.join("\n"));
        }
        text + &format!(
            "FAILED  {}\n        {stage}, check {} of {all} ({check}): {says}",
            self.sentence().replace('\n', "\n        "),
            passed + 1,
        )
    }

    /// Returns the recorded run, which ends with the failure and the student's function.
    pub(crate) fn run(&self) -> Option<Value> {
        let Requirement { check, says, read, .. } = self.requirement;
        let says = says.replace('`', "");
        let mut run = self.failed.recording.clone()?;
        run["title"] = format!("{}: {}", self.stage.name, check.replace('_', " ")).into();
        run["script"][0] = format!("# {says} The captions say what should happen.").into();

        let function = self.function()?;
        run["rules"]["course"] = json!({
            "says": says.trim_end_matches('.'),
            "cites": read,
            "place": format!("{}, {}", function.file, function.name),
            "code": self.code(function),
        });

        let why = json!({ "rule": "course", "conditions": [] });
        let failure =
            json!({ "text": self.sentence(), "server": null, "violation": true, "why": why });
        run["events"].as_array_mut()?.push(failure);
        Some(run)
    }

    /// Returns the function that has most likely caused the failure.
    pub(crate) fn function(&self) -> Option<Function> {
        let listed = self.stage.functions.iter().find(|it| it.name == self.requirement.function);
        self.panicking_function().or(listed.copied())
    }

    fn sentence(&self) -> String {
        let Fault { what, panic } = &self.failed.fault;
        let Some((file, line)) = panic else { return what.clone() };
        match self.panicking_function() {
            Some(function) if what.starts_with("not yet implemented") => {
                format!("{} is not written yet ({file}:{line})", function.name)
            }
            _ if file.ends_with("invariants.rs") => {
                format!("a server breaks an invariant of the core: {what} ({file}:{line})")
            }
            _ => format!("a server panics: {what} ({file}:{line})"),
        }
    }

    /// Returns the function of the stage that contains the line of a panic.
    fn panicking_function(&self) -> Option<Function> {
        self.stage.functions.iter().copied().find(|function| {
            let line = self.panic_line(*function);
            locate(*function).zip(line).is_some_and(|((_, at), line)| at.lines.contains(&line))
        })
    }

    fn panic_line(&self, function: Function) -> Option<usize> {
        let (file, line) = self.failed.fault.panic.as_ref()?;
        file.ends_with(function.file).then_some(*line)
    }

    /// Returns the lines of a function as the page expects them, with that of a panic marked.
    fn code(&self, function: Function) -> Vec<Value> {
        let Some((text, at)) = locate(function) else { return Vec::new() };
        let lines = (1..).zip(text.lines()).filter(|(number, _)| at.lines.contains(number));
        lines.map(|(n, line)| json!([n, line, self.panic_line(function) == Some(n)])).collect()
    }
}

fn locate(function: Function) -> Option<(String, Location)> {
    let text = read_to_string(function.file).ok()?;
    let at = source::find(&text, function.name)?;
    Some((text, at))
}
