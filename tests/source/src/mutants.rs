//! Reads the lists of planted bugs, `tests/rules.txt` and `tests/mutants/*.txt`. The first explains
//! their format.

#![allow(missing_docs, reason = "the format explains the fields")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// As the code to replace, this stands for the entire body of the function.
const WHOLE_BODY: &str = "*";

/// The lines that only the lab reads.
const LAB_KEYS: [&str; 2] = ["topic", "shown"];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mutant {
    /// Counted from 1 over all lists.
    pub number: usize,
    /// It breaks a rule of Raft.
    pub is_rule: bool,
    pub name: String,
    /// The rule and its source, or a description of the bug.
    pub says: String,
    pub changes: Vec<TextChange>,
    pub caught: Vec<Caught>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TextChange {
    /// Relative to the workspace.
    pub file: String,
    /// Only modify this function, if set.
    pub function: String,
    /// The code to replace: a statement if it ends with `;`, and otherwise an expression.
    pub find: String,
    pub replace: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caught {
    pub suite: String,
    /// The number of tests that failed, or the number of seeds or disk images needed. It is 0 if
    /// a list leaves it out.
    pub count: u64,
    /// A test that has failed, or an error message. It is empty if a list leaves it out.
    pub what: String,
}

#[derive(Clone, Debug)]
pub struct List {
    pub name: String,
    pub path: PathBuf,
    pub text: String,
    pub mutants: Vec<Mutant>,
}

pub fn lists(root: &Path) -> Result<Vec<List>, String> {
    let entries = fs::read_dir(root.join("tests/mutants")).map_err(|e| e.to_string())?;
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths.insert(0, root.join("tests/rules.txt"));
    let mut lists = Vec::new();
    let mut count = 0;
    for path in paths {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        let mut mutants = parse(&text).map_err(|why| format!("{name}: {why}"))?;
        mutants.iter_mut().for_each(|mutant| mutant.number += count);
        for change in mutants.iter_mut().flat_map(|mutant| &mut mutant.changes) {
            change.expand(root);
        }
        count += mutants.len();
        lists.push(List { name, path, text, mutants });
    }
    Ok(lists)
}

/// Lists the rules of Raft whose code in `root` differs from its quote, one per line. If the
/// same code implements several rules, only the first one counts.
#[must_use]
pub fn broken_rules(root: &Path) -> String {
    let lists = lists(root).unwrap_or_default();
    let rules = lists.iter().flat_map(|list| &list.mutants).filter(|mutant| mutant.is_rule);
    let (mut missing, mut described) = (BTreeSet::new(), String::new());
    for rule in rules {
        if let Some(change) = rule.changes.iter().find(|change| !change.is_in(root))
            && missing.insert(&change.find)
        {
            described += &format!(
                "{} has changed where it enforces this rule, which may still hold: {}\n",
                change.file, rule.says
            );
        }
    }
    described
}

pub fn parse(text: &str) -> Result<Vec<Mutant>, String> {
    let mut mutants: Vec<Mutant> = Vec::new();
    // Consecutive lines belong together, but a `-` after a `+` starts another change.
    let mut before = "";
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (key, value) = line.split_once(' ').unwrap_or((line, ""));
        if matches!(key, "rule" | "mutant" | "variant") {
            let (number, is_rule, name) = (mutants.len() + 1, key == "rule", value.to_owned());
            mutants.push(Mutant { number, is_rule, name, ..Mutant::default() });
        } else if key == "with"
            && let Some((mutant, earlier)) = mutants.split_last_mut()
        {
            for name in value.split(' ') {
                let other = earlier.iter().find(|other| other.name == name);
                mutant.include(other.ok_or_else(|| format!("{name:?} is no earlier entry"))?);
            }
        } else if !LAB_KEYS.contains(&key) {
            let mutant = mutants.last_mut();
            let taken = mutant.and_then(|mutant| mutant.take(key, value, key == before));
            taken.ok_or_else(|| format!("{line:?} is not part of a mutant"))?;
        }
        before = key;
    }
    for (at, Mutant { name, says, changes, .. }) in mutants.iter().enumerate() {
        if says.is_empty() || changes.is_empty() || changes.iter().any(|c| c.find.is_empty()) {
            return Err(format!("{name} is incomplete"));
        }
        if mutants[..at].iter().any(|other| other.name == *name) {
            return Err(format!("{name} is there twice"));
        }
    }
    Ok(mutants)
}

impl Mutant {
    /// Adds the changes of another entry, except for code that this one already replaces.
    fn include(&mut self, other: &Mutant) {
        for change in &other.changes {
            let place = (&change.file, &change.function, &change.find);
            if self.changes.iter().all(|own| (&own.file, &own.function, &own.find) != place) {
                self.changes.push(change.clone());
            }
        }
    }

    /// Parses another line of a bug, or returns `None` after a syntax error.
    fn take(&mut self, key: &str, value: &str, goes_on: bool) -> Option<()> {
        let last = self.changes.last_mut();
        match key {
            "says" => self.says = value.to_owned(),
            "file" => {
                let (file, function) = value.split_once(' ').unwrap_or((value, ""));
                let (file, function) = (file.to_owned(), function.to_owned());
                self.changes.push(TextChange { file, function, ..TextChange::default() });
            }
            "-" if goes_on => last?.find += &format!("\n{value}"),
            "-" => match last? {
                change if change.find.is_empty() => change.find = value.to_owned(),
                TextChange { file, function, .. } => {
                    let (file, function) = (file.clone(), function.clone());
                    let find = value.to_owned();
                    self.changes.push(TextChange { file, function, find, replace: String::new() });
                }
            },
            "+" if goes_on => last?.replace += &format!("\n{value}"),
            "+" => last?.replace = value.to_owned(),
            "caught" if !value.is_empty() => self.caught.push(Caught::parse(value)),
            _ => return None,
        }
        Some(())
    }
}

impl Caught {
    /// Parses `SUITE [COUNT] [WHAT]`.
    fn parse(text: &str) -> Caught {
        let (suite, rest) = text.split_once(' ').unwrap_or((text, ""));
        let (first, others) = rest.split_once(' ').unwrap_or((rest, ""));
        let (count, what) = first.parse().map_or((0, rest), |count| (count, others));
        Caught { suite: suite.to_owned(), count, what: what.to_owned() }
    }

    /// Returns the line for a list. A count of 0 is left out, unless `what` could pass for one.
    fn line(&self) -> String {
        let Caught { suite, count, what } = self;
        let line = match count {
            0 if !what.starts_with(char::is_numeric) => format!("caught {suite} {what}"),
            _ => format!("caught {suite} {count} {what}"),
        };
        line.trim_end().to_owned()
    }
}

impl TextChange {
    /// Replaces [`WHOLE_BODY`] with the code that it stands for.
    fn expand(&mut self, root: &Path) {
        if self.find != WHOLE_BODY {
            return;
        }
        let text = fs::read_to_string(root.join(&self.file)).unwrap_or_default();
        if let Some(body) = crate::body(&text, &self.function) {
            self.find = body.trim().to_owned();
        }
    }

    /// Returns true if the function still contains the text to replace.
    #[must_use]
    pub fn is_in(&self, root: &Path) -> bool {
        let text = fs::read_to_string(root.join(&self.file)).unwrap_or_default();
        let name = self.function.rsplit("::").next().unwrap_or_default();
        text.match_indices(&self.find).any(|(at, _)| {
            text[..at].rsplit_once("fn ").map_or("", |(_, function)| function).starts_with(name)
        })
    }
}

impl List {
    /// Returns whether an entry is a correct variation rather than a bug.
    #[must_use]
    pub fn is_variant(&self, name: &str) -> bool {
        self.text.lines().any(|line| line.strip_prefix("variant ") == Some(name))
    }

    pub fn set_caught(&mut self, name: &str, caught: &[Caught]) {
        let lines: Vec<String> = caught.iter().map(Caught::line).collect();
        let block = |block: &str| {
            let is_it = |line: &str| {
                line.split_once(' ')
                    .is_some_and(|(key, of)| matches!(key, "rule" | "mutant") && of == name)
            };
            if !block.lines().any(is_it) {
                return block.to_owned();
            }
            let kept = block.lines().filter(|line| !line.starts_with("caught "));
            kept.chain(lines.iter().map(String::as_str)).collect::<Vec<_>>().join("\n")
        };
        self.text =
            self.text.trim_end().split("\n\n").map(block).collect::<Vec<_>>().join("\n\n") + "\n";
    }
}
