//! Finds the rules that a page names, and the lines of code that it shows beside them.

use raftkv_source::mutants;
use serde_json::{Value, json};

const LISTS: [&str; 3] = [
    include_str!("../../rules.txt"),
    include_str!("../../mutants/service.txt"),
    include_str!("../../mutants/store.txt"),
];

const SOURCES: [(&str, &str); 11] = [
    ("kv/db/src/machine/apply.rs", include_str!("../../../kv/db/src/machine/apply.rs")),
    ("kv/db/src/machine/mod.rs", include_str!("../../../kv/db/src/machine/mod.rs")),
    ("raft/src/election.rs", include_str!("../../../raft/src/election.rs")),
    ("raft/src/log.rs", include_str!("../../../raft/src/log.rs")),
    ("raft/src/read.rs", include_str!("../../../raft/src/read.rs")),
    ("raft/src/replication.rs", include_str!("../../../raft/src/replication.rs")),
    ("raft/src/state.rs", include_str!("../../../raft/src/state.rs")),
    ("raft/src/step.rs", include_str!("../../../raft/src/step.rs")),
    ("raftstore/src/forward/calls.rs", include_str!("../../../raftstore/src/forward/calls.rs")),
    ("raftstore/src/proposals.rs", include_str!("../../../raftstore/src/proposals.rs")),
    ("raftstore/src/store/group/mod.rs", include_str!("../../../raftstore/src/store/group/mod.rs")),
];

fn rules() -> impl Iterator<Item = mutants::Mutant> {
    LISTS.into_iter().flat_map(mutants::parse).flatten().filter(|mutant| mutant.is_rule)
}

/// A rule with its description, source and code.
pub fn rule(name: &str) -> Option<Value> {
    // The module's code is full of switches, so its page brings the shipped code along.
    if cfg!(target_os = "wasi") {
        return None;
    }

    let rule = rules().find(|rule| rule.name == name)?;
    let change = rule.changes.first()?;
    let (_, source) = SOURCES.iter().find(|(path, _)| *path == change.file)?;
    let (cites, says) = rule.says.split_once(": ")?;
    let lines = excerpt(source, &change.function, &change.find)?;
    Some(json!({
        "says": says, "cites": public_sources(cites), "place": format!("{}, {}", change.file, change.function),
        "code": lines,
    }))
}

/// Drops the ids in `FAILURES.md` from a list of sources, since readers of the page have no use for them.
pub fn public_sources(cites: &str) -> String {
    let is_public =
        |cite: &&str| !(cite.len() < 4 && cite.starts_with(|c: char| c.is_ascii_uppercase()));
    cites.split(", ").filter(is_public).collect::<Vec<_>>().join(", ")
}

/// Returns the lines around `text` in a function, each with its number and whether it is part of
/// `text`. If a student has written the function in another way, this returns all of it.
fn excerpt(source: &str, function: &str, text: &str) -> Option<Vec<Value>> {
    let whole = || raftkv_source::find(source, function).map(|found| found.lines);
    let (shown, hits) = match find(source, function, text) {
        Some((from, count)) => (from.saturating_sub(2)..from + count + 2, from..from + count),
        None => whole().map(|lines| (lines.start - 1..lines.end - 1, 0..0))?,
    };

    let lines = || source.lines().enumerate().take(shown.end).skip(shown.start);
    let indent = |text: &str| text.len() - text.trim_start().len();
    let filled = lines().filter(|(_, text)| !text.is_empty());
    let margin = filled.map(|(_, text)| indent(text)).min().unwrap_or_default();
    let lines: Vec<_> = lines()
        .map(|(n, text)| json!([n + 1, text.get(margin..).unwrap_or_default(), hits.contains(&n)]))
        .collect();
    Some(lines)
}

/// Finds code in a function regardless of line breaks. Returns the first line and the
/// number of lines.
fn find(source: &str, function: &str, text: &str) -> Option<(usize, usize)> {
    let squeeze = |text: &str| text.chars().filter(|c| !c.is_whitespace()).collect::<String>();
    let lines: Vec<String> = source.lines().map(squeeze).collect();
    let heads = ['(', '<'].map(|next| format!("fn{function}{next}"));
    let start = lines.iter().position(|line| heads.iter().any(|head| line.contains(head)))?;
    let text = squeeze(text);
    let contains = |from: usize, count: usize| {
        lines.get(from..from + count).is_some_and(|lines| lines.concat().contains(&text))
    };
    let is_next = |line: &&str| line.trim_start().starts_with("fn ") || line.contains(" fn ");
    let length = source.lines().skip(start + 1).take_while(|line| !is_next(line)).count();
    (start..=start + length).find_map(|from| {
        let count = (1..8).find(|count| contains(from, *count))?;
        (!contains(from + 1, count.saturating_sub(1).max(1))).then_some((from, count))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_that_is_named_leads_to_its_code() {
        let code = [include_str!("explain.rs"), include_str!("answers.rs")].concat();
        let named: Vec<_> =
            rules().filter(|rule| code.contains(&format!("\"{}\"", rule.name))).collect();
        assert!(named.len() >= 20, "{}", named.len());
        for named in named {
            let rule = rule(&named.name).unwrap_or_else(|| panic!("{} has no code", named.name));
            let lines = rule["code"].as_array().expect("lines");
            assert!(lines.iter().any(|line| line[2] == true), "{rule}");
        }
    }

    #[test]
    fn a_function_without_the_text_is_shown_whole() {
        let source = "fn f() {\n    mine();\n}\n\nfn g() {\n    ours();\n}\n";
        let whole = json!([[1, "fn f() {", false], [2, "    mine();", false], [3, "}", false]]);
        assert_eq!(excerpt(source, "f", "ours();").map(Value::from), Some(whole));
        assert_eq!(
            excerpt(source, "g", "ours();").expect("lines")[2],
            json!([6, "    ours();", true])
        );
    }
}
