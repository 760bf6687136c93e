//! Bugs to add to the source code, in order to see if the tests find them.
//!
//! `tests/rules.txt` breaks one rule of Raft at a time, and `tests/mutants/*.txt` contains bugs in
//! other parts of the code. `rules.txt` explains the format. To run the tests against every bug,
//! use `cargo run -p raftkv-lab --bin mutants`.

pub mod grader;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use course::files::Sources;
use raftkv_source as source;
use raftkv_source::mutants::{List, TextChange};

/// The crates that can have bugs. The grader includes `raft/examples/peer.rs`, and the test `node`
/// includes `tests/examples/figure_2.rs`.
const CRATE_ROOTS: [&str; 6] = [
    "raft/src/lib.rs",
    "raftstore/src/lib.rs",
    "kv/db/src/lib.rs",
    "kv/src/lib.rs",
    "tests/lab/src/bin/grader/main.rs",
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

    /// Builds a program of this package or the harness that needs no server, and returns its path.
    pub fn build(&self, bin: &str) -> Result<PathBuf, String> {
        self.cargo(&[
            "build",
            "-p=tests",
            "-p=raftkv-lab",
            "--no-default-features",
            "--features=sim,pages",
            "--bin",
            bin,
        ])?;
        Ok(self.program(bin))
    }

    /// Builds the search as `cargo refute` does, and returns its path.
    pub fn build_refute(&self) -> Result<PathBuf, String> {
        self.cargo(&["build", "--profile=refute", "-p=raftkv-refute"])?;
        Ok(self.target.join("refute/refute"))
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
    // The tests of `kv` don't compile without this page.
    let page = "docs/server/metrics.md";
    sources.set(page, std::fs::read_to_string(root.join(page)).unwrap_or_default());
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use raftkv_source::mutants::{Caught, parse};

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
    fn an_entry_includes_the_changes_that_it_does_not_override() {
        let list = format!("{LIST}\nmutant c\nsays c\nwith a b");
        let [a, b, c] = &parse(&list).expect("a list")[..] else { panic!("three entries") };
        assert_eq!(c.changes, [&a.changes[..], &b.changes].concat());

        let list = format!("{list}\nmutant d\nsays d\nfile x.rs f\n- a < b\n+ false\nwith c");
        let changes = parse(&list).expect("a list").remove(3).changes;
        assert_eq!((changes[0].replace.as_str(), &changes[1..]), ("false", &b.changes[..]));
        assert!(parse(&format!("{list} typo")).expect_err("unknown").contains("typo"));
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
