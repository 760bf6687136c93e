//! Compares `tests/FAILURES.md` with the code: every test in the list must exist and cite its
//! entry, and every id in the code must be listed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::{root, texts};

/// All ids in a text, e.g. W4. The prefix `w4_` in the name of a test counts as well.
fn ids(text: &str) -> BTreeSet<String> {
    let is_id = |word: &str| {
        let digits = word.strip_prefix(|c: char| "ERCMSITPWKLH".contains(c));
        digits
            .is_some_and(|n| !n.is_empty() && n.len() < 3 && n.bytes().all(|b| b.is_ascii_digit()))
    };
    let mut found = BTreeSet::new();
    for word in text.split(|c: char| !c.is_alphanumeric() && c != '_') {
        let leading = word.split('_').map(str::to_uppercase).take_while(|part| is_id(part));
        match word.contains('_') {
            true => found.extend(leading),
            false => found.extend(Some(word.to_owned()).filter(|word| is_id(word))),
        }
    }
    found
}

fn entries(list: &str) -> BTreeMap<&str, &str> {
    let entries = list.split("\n### ").skip(1);
    entries.filter_map(|entry| entry.split_once(' ')).collect()
}

/// All functions in a source file by name, with their comments.
fn functions(code: &str) -> impl Iterator<Item = (&str, &str)> {
    code.match_indices("fn ").filter_map(|(at, _)| {
        let (name, _) = code[at + 3..].split_once('(')?;
        let start = code[..at].rfind("\n\n").unwrap_or(0);
        let indent = at - code[..at].rfind('\n').map_or(0, |newline| newline + 1);
        let end = code[at..].find(&format!("\n{}}}\n", " ".repeat(indent)));
        Some((name, &code[start..end.map_or(code.len(), |end| at + end)]))
    })
}

#[test]
fn every_listed_check_exists_and_cites_its_entry() {
    let list = fs::read_to_string(root().join("tests/FAILURES.md")).expect("the list");
    let texts = texts();
    let mut cited_by: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let mut planted = BTreeSet::new();
    for (path, text) in &texts {
        if path.ends_with(".rs") {
            for (name, body) in functions(text).filter(|(name, _)| list.contains(name)) {
                cited_by.entry(name).or_default().extend(ids(body));
            }
        } else {
            cited_by.insert(path, ids(text));
            planted.extend(
                text.lines()
                    .filter(|line| line.starts_with("rule ") || line.starts_with("mutant ")),
            );
        }
    }
    let mut wrong = Vec::new();
    for (id, entry) in entries(&list) {
        let line = entry.split("\n- ").find(|line| line.starts_with("Checked by:"));
        if line.is_none() {
            wrong.push(format!("{id} does not say what checks it"));
        }
        for name in line.unwrap_or("").split('`').skip(1).step_by(2) {
            let is_planted =
                ["rule", "mutant"].iter().any(|kind| planted.contains(&*format!("{kind} {name}")));
            match cited_by.get(name) {
                _ if is_planted => {}
                None => wrong.push(format!("{id}: {name} does not exist")),
                Some(cited) if cited.contains(id) => {}
                Some(_) => wrong.push(format!("{id}: {name} does not cite it")),
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_cited_id_is_listed() {
    let list = fs::read_to_string(root().join("tests/FAILURES.md")).expect("the list");
    let entries = entries(&list);
    assert!(entries.len() >= 140, "only {} entries were found", entries.len());
    let mut wrong = Vec::new();
    for (path, text) in texts() {
        // In Rust code, ids only occur in comments and function names (generic
        // parameters look similar).
        let cites =
            |line: &&str| !path.ends_with(".rs") || line.contains("//") || line.contains("fn ");
        for line in text.lines().filter(cites) {
            let unknown = ids(line).into_iter().filter(|id| !entries.contains_key(&**id));
            wrong.extend(unknown.map(|id| format!("{path}: {id} in {line:?}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn ids_are_found_in_comments_and_names() {
    let text = "/// Lost (W4, E12); not W400, T3x or p99.\nfn p8_k10_after_a_crash_s1() {}";
    assert_eq!(ids(text), ["E12", "K10", "P8", "W4"].map(str::to_owned).into());
}
