//! Bugs to add to the source code, in order to see if the tests find them.
//!
//! `tests/rules.txt` breaks one rule of Raft at a time, and `tests/mutants/*.txt` contains bugs in
//! other parts of the code. `rules.txt` explains the format. To run the tests against every bug,
//! use `cargo run -p tests --bin mutants`.

pub mod grader;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use course::files::Sources;
use course::source;

/// As the code to replace, this stands for the entire body of the function.
const WHOLE_BODY: &str = "*";

/// The lines that [`crate::lab::rules`] reads.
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

/// Lists the rules of Raft that are missing from the source code in `root`, one per line. If the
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
            described += &format!("{} breaks a rule: {}\n", change.file, rule.says);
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
        if let Some(body) = source::body(&text, &self.function) {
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

/// The crates that can have bugs. The grader includes `raft/examples/peer.rs`, and the test `node`
/// includes `tests/examples/figure_2.rs`.
const CRATE_ROOTS: [&str; 6] = [
    "raft/src/lib.rs",
    "raftstore/src/lib.rs",
    "kv/db/src/lib.rs",
    "kv/src/lib.rs",
    "tests/src/bin/grader/main.rs",
    "tests/tests/node/main.rs",
];

/// Added to each crate, in order to read from the environment which bug is enabled.
pub(crate) const SWITCH: &str = r#"
pub(crate) fn mutant(number: usize) -> bool {
    static NUMBER: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    let read = || std::env::var("RAFTKV_MUTANT").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    *NUMBER.get_or_init(read) == number
}
"#;

/// Adds all bugs to a source file, where each can be enabled by its number.
pub(crate) fn plant(
    source: &str,
    mut changes: Vec<(usize, &TextChange)>,
) -> Result<String, String> {
    // The longest changes come first, because they may contain others.
    changes.sort_by_key(|(_, change)| std::cmp::Reverse(change.find.len()));
    // New code is filled in last, so that no other change applies to it.
    let gap = |at: usize| format!("__planted_{at}__");

    let mut planted = source.to_owned();
    for (at, (number, TextChange { file, function, find, .. })) in changes.iter().enumerate() {
        if !source.contains(find) {
            return Err(format!("{find:?} is not in {file}"));
        }
        let switched = format!("if crate::mutant({number}) {{ {} }} else {{ {find} }}", gap(at));
        let switched = if find.ends_with(';') { switched } else { format!("({switched})") };

        let body = source::find(&planted, function).map(|found| found.body);
        let scope = body.filter(|body| planted[body.clone()].contains(find));
        let scope = scope.unwrap_or(0..planted.len());
        let changed = replace_whole(&planted[scope.clone()], find, &switched);
        planted.replace_range(scope, &changed);
    }

    for (at, (_, change)) in changes.iter().enumerate() {
        let end = if change.replace.contains("//") { "\n" } else { "" };
        planted = planted.replace(&gap(at), &format!("{}{end}", change.replace));
    }
    Ok(planted)
}

/// Replaces code that isn't part of a longer expression (e.g. `a == b` doesn't match `x.a == b`).
fn replace_whole(source: &str, find: &str, replace: &str) -> String {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut out = String::with_capacity(source.len() + replace.len());
    let mut rest = source;
    while let Some(at) = rest.find(find) {
        let (before, after) = (&rest[..at], &rest[at + find.len()..]);
        let begins_inside = find.starts_with(is_word)
            && before
                .chars()
                .next_back()
                .or(out.chars().next_back())
                .is_some_and(|c| is_word(c) || c == '.');
        let ends_inside = find.ends_with(is_word) && after.starts_with(is_word);
        out.push_str(before);
        out.push_str(if begins_inside || ends_inside { find } else { replace });
        rest = after;
    }
    out + rest
}

/// A copy of the workspace with all bugs in it, each of which can be enabled.
pub struct PlantedCopy {
    pub workspace: PathBuf,
    pub(crate) target: PathBuf,
    /// The workspace without the bugs.
    root: PathBuf,
}

impl PlantedCopy {
    /// Copies the workspace at `root` to `target/mutants`, or updates the copy.
    pub fn new(root: &Path, lists: &[List]) -> Result<PlantedCopy, String> {
        PlantedCopy::named("mutants", root, lists)
    }

    /// The same with another directory in `target`.
    pub(crate) fn named(name: &str, root: &Path, lists: &[List]) -> Result<PlantedCopy, String> {
        let target = std::env::var_os("CARGO_TARGET_DIR").map_or(root.join("target"), Into::into);
        let dir = target.join(name);
        let workspace = dir.join("workspace");
        planted(root, lists)?.mirror(&workspace)?;
        Ok(PlantedCopy { workspace, target: dir.join("target"), root: root.to_owned() })
    }

    /// Runs cargo in the copy, and returns its output.
    pub fn cargo(&self, args: &[&str]) -> Result<String, String> {
        let mut cargo = Command::new("cargo");
        // Some bugs leave variables unused.
        cargo.env("CARGO_TARGET_DIR", &self.target).env("RUSTFLAGS", "-A warnings");
        let output = cargo.args(args).current_dir(&self.workspace).output();
        let output = output.map_err(|e| format!("cargo: {e}"))?;
        let says = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(says) } else { Err(says) }
    }

    /// Builds a program of the harness that only needs the feature `sim`, and returns its path.
    pub fn build(&self, bin: &str) -> Result<PathBuf, String> {
        self.cargo(&[
            "build",
            "-p=tests",
            "--no-default-features",
            "--features=sim",
            "--bin",
            bin,
        ])?;
        Ok(self.program(bin))
    }

    #[must_use]
    pub fn program(&self, bin: &str) -> PathBuf {
        self.target.join("debug").join(bin)
    }
}

/// Returns the sources of the workspace at `root` with all bugs.
fn planted(root: &Path, lists: &[List]) -> Result<Sources, String> {
    let mut files = BTreeMap::<&str, Vec<_>>::new();
    for mutant in lists.iter().flat_map(|list| &list.mutants) {
        for change in &mutant.changes {
            files.entry(&change.file).or_default().push((mutant.number, change));
        }
    }

    let mut sources = Sources::read(root)?;
    for (file, changes) in files {
        sources.set(file, plant(&sources.text(file)?, changes)?);
    }
    for file in CRATE_ROOTS {
        sources.set(file, sources.text(file)? + SWITCH);
    }
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "# A list.\n\nrule a\nsays §1: a\nfile x.rs f\n- a < b\n+ true\ncaught paper 1 old\n\n\
                        mutant b\nsays b\nfile x.rs\n- a < b\n+ a <= b\n- go();\n-     stay();\n+\n";

    #[test]
    fn changes_are_planted_behind_switches() {
        let mutants = parse(LIST).expect("a list");
        let changes =
            mutants.iter().flat_map(|m| m.changes.iter().map(|change| (m.number, change)));
        let changes: Vec<_> = changes.collect();
        let planted =
            plant("if a < b { go();\n    stay(); }", changes.clone()).expect("all are there");
        let second = "(if crate::mutant(2) { a <= b } else { a < b })";
        let first = format!("(if crate::mutant(1) {{ true }} else {{ {second} }})");
        let statements = "if crate::mutant(2) {  } else { go();\n    stay(); }";
        assert_eq!(planted, format!("if {first} {{ {statements} }}"));
        assert_eq!(
            replace_whole("a < b && x.a < b && a < bc", "a < b", "c"),
            "c && x.a < b && a < bc"
        );
        assert!(
            plant("if a < b {}", changes).expect_err("go() is missing").contains("not in x.rs")
        );
    }

    #[test]
    fn a_change_stays_in_its_function_and_out_of_other_changes() {
        let list = "variant a\nsays a\nfile x.rs g\n- a && b\n+ b\n\nrule b\nsays b\nfile x.rs g\n- b\n+ c\n";
        let mutants = parse(list).expect("a list");
        let changes = mutants.iter().map(|mutant| (mutant.number, &mutant.changes[0])).collect();
        let second = "(if crate::mutant(2) { c } else { b })";
        let first = format!("(if crate::mutant(1) {{ b }} else {{ a && {second} }})");
        assert_eq!(
            plant("fn f() { a && b } fn g() { a && b }", changes),
            Ok(format!("fn f() {{ a && b }} fn g() {{ {first} }}"))
        );
    }

    #[test]
    fn results_are_replaced() {
        let mut list =
            List { name: "l".into(), path: "l.txt".into(), text: LIST.into(), mutants: Vec::new() };
        for (count, what, line) in [
            (2, "new one", "caught unit 2 new one"),
            (0, "new one", "caught unit new one"),
            (0, "3 stores", "caught unit 0 3 stores"),
            (2, "", "caught unit 2"),
            (0, "", "caught unit"),
        ] {
            let caught = vec![Caught { suite: "unit".into(), count, what: what.into() }];
            list.set_caught("a", &caught);
            assert_eq!(list.text, LIST.replace("caught paper 1 old", line));
            assert_eq!(parse(&list.text).expect("a list")[0].caught, caught);
        }
    }

    #[test]
    fn invalid_lists_are_refused() {
        for text in ["says nothing", "rule a\nsays a\n- x\n+ y", "rule a\nwrong x", "rule a"] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(parse(&format!("{LIST}\n{LIST}")).is_err(), "twice");
    }
}
