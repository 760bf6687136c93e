//! Presents a failure to the student, as text and as a run for the lab.

use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::iter::repeat;
use std::path::Path;

use course::copy::{self, StudentCopy};
use course::stages::{self, Function, Requirement, Stage};
use course::switch;
use raftkv_source::{self as source, Location};
use serde_json::{Value, json};

use crate::cause::Cause;
use crate::supervisor::Failed;
use crate::worker::Fault;

/// A failure, with the requirement that it violates.
pub(crate) struct Finding<'a> {
    pub(crate) stage: &'a Stage,
    pub(crate) requirement: Requirement,
    pub(crate) failed: Failed,
}

impl Finding<'_> {
    /// Returns the lines that say what has failed.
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

    /// Returns the lines that say where the mistake is.
    pub(crate) fn advice(&self, cause: &Cause) -> String {
        let named: Vec<String> = cause.functions().iter().map(|it| self.name(*it)).collect();
        match cause {
            Cause::Found(_) => format!("Look at {}.", named.join(" and ")),
            Cause::Guessed(_) => format!(
                "Look at {}.\n        That is a guess: a comparison with the shipped code wasn't possible.",
                named.join(" or ")
            ),
            Cause::Elsewhere => "The shipped functions fail here too. Look at what you have changed outside of them.".to_owned(),
        }
    }

    fn name(&self, function: Function) -> String {
        let Function { file, name, .. } = function;
        let line = locate(file, name).map_or(1, |(_, at)| at.lines.start);
        let stage = stages::all().into_iter().find(|stage| stage.functions.contains(&function));
        match stage.filter(|stage| stage.name != self.stage.name) {
            Some(other) => format!("{name} ({file}:{line}, from the {} stage)", other.name),
            None => format!("{name} ({file}:{line})"),
        }
    }

    /// Returns the recorded run, which ends with the failure and the student's functions.
    pub(crate) fn run(&self, cause: &Cause) -> Option<Value> {
        let Requirement { check, says, read, .. } = self.requirement;
        let says = says.replace('`', "");
        let mut run = self.failed.recording.clone()?;
        run["title"] = format!("{}: {}", self.stage.name, check.replace('_', " ")).into();
        run["script"][0] = format!("# {says} The captions say what should happen.").into();

        // The recorder quotes the code that was compiled, which has switches.
        let rules = run["rules"].as_object_mut().into_iter().flat_map(|rules| rules.values_mut());
        for line in rules.filter_map(|rule| rule.get_mut("code")?.as_array_mut()).flatten() {
            line[1] = switch::strip(line[1].as_str()?).into();
        }

        let mut listings = self.listings(cause).into_iter();
        let mut rule = listings.next().unwrap_or_default();
        rule["says"] = says.trim_end_matches('.').into();
        rule["cites"] = read.into();
        rule["others"] = listings.collect();
        run["rules"]["course"] = rule;

        let why = json!({ "rule": "course", "conditions": [] });
        let failure =
            json!({ "text": self.sentence(), "server": null, "violation": true, "why": why });
        run["events"].as_array_mut()?.push(failure);
        Some(run)
    }

    /// Returns the code of the guilty functions, the others of the stage, and the student's helpers.
    fn listings(&self, cause: &Cause) -> Vec<Value> {
        // A stage that wasn't started still has the shipped solution.
        let copy = StudentCopy::open(Path::new(".")).ok().flatten();
        let is_started = copy.is_none_or(|copy| copy.has_started(self.stage));
        let is_own = |it: &&Function| is_started || self.failed.called.contains(&it.to_string());
        let functions = cause.functions().iter().chain(&self.stage.functions).filter(is_own);
        let files: BTreeSet<&str> = functions.clone().map(|it| it.file).collect();

        let mut seen = BTreeSet::new();
        functions
            .map(|it| (it.file, it.name.to_owned()))
            .chain(files.into_iter().flat_map(|file| repeat(file).zip(helpers(file))))
            .filter(|function| seen.insert(function.clone()))
            .filter_map(|(file, name)| self.listing(file, &name))
            .collect()
    }

    /// Returns a function as the page expects it, with the line of a panic marked.
    fn listing(&self, file: &str, name: &str) -> Option<Value> {
        let (text, at) = locate(file, name)?;
        let lines = (1..).zip(text.lines()).filter(|(number, _)| at.lines.contains(number));
        let code = lines.map(|(n, line)| json!([n, line, self.panic_line(file) == Some(n)]));
        Some(json!({ "place": format!("{file}, {name}"), "code": code.collect::<Value>() }))
    }

    fn sentence(&self) -> String {
        let Fault { what, panic } = &self.failed.fault;
        let Some((file, line)) = panic else { return what.clone() };
        match self.unwritten_function() {
            Some(function) => {
                format!("{} is not written yet ({file}:{line})", function.name)
            }
            // A test of the harness fails by panicking.
            _ if file.starts_with("tests/") => what.clone(),
            _ if file.ends_with("invariants.rs") => {
                format!("a server breaks an invariant of the core: {what} ({file}:{line})")
            }
            _ => format!("a server panics: {what} ({file}:{line})"),
        }
    }

    /// Returns the function whose placeholder was reached.
    pub(crate) fn unwritten_function(&self) -> Option<Function> {
        self.panicking_function()
            .filter(|_| self.failed.fault.what.starts_with("not yet implemented"))
    }

    /// Returns the function of any stage that contains the line of a panic.
    pub(crate) fn panicking_function(&self) -> Option<Function> {
        stages::functions().find(|Function { file, name, .. }| {
            let contains =
                |line| locate(file, name).is_some_and(|(_, at)| at.lines.contains(&line));
            self.panic_line(file).is_some_and(contains)
        })
    }

    fn panic_line(&self, file: &str) -> Option<usize> {
        let (path, line) = self.failed.fault.panic.as_ref()?;
        path.ends_with(file).then_some(*line)
    }
}

/// Returns the names of the functions that the student has added to a file.
fn helpers(file: &str) -> Vec<String> {
    let Some(shipped) = copy::shipped(Path::new("."), file) else { return Vec::new() };
    let shipped = source::names(&shipped);
    let own = source::names(&read_to_string(file).unwrap_or_default());
    own.into_iter().filter(|name| !shipped.contains(name)).collect()
}

fn locate(file: &str, name: &str) -> Option<(String, Location)> {
    let text = read_to_string(file).ok()?;
    let at = source::find(&text, name)?;
    Some((text, at))
}
