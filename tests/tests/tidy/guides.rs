//! Checks the guides on the crates' front pages, which lead through the code function by function.
//! Every function must exist.
//!
//! A guide is a section of a crate's `lib.rs` that lists functions as `file::function`, or
//! as `file::Type::function` if several types in the file have a method with that name.
//! Files are relative to the crate's `src` directory. For another crate, its name comes
//! first, e.g. `raftstore/node::propose`.

use std::fs;

use crate::root;

struct Guide {
    krate: &'static str,
    section: &'static str,
}

const GUIDES: [Guide; 3] = [
    Guide { krate: "raft", section: "An election" },
    Guide { krate: "raft", section: "The life of a proposal" },
    Guide { krate: "kv", section: "A `SET` from the socket to its answer" },
];

/// The functions listed in a guide, in order and without duplicates.
fn listed(guide: &Guide) -> Vec<String> {
    let page = root().join(guide.krate).join("src/lib.rs");
    let page = fs::read_to_string(page).expect("a front page");
    let heading = format!("//! # {}\n", guide.section);
    let (_, section) = page.split_once(&heading).unwrap_or_else(|| panic!("no {heading:?}"));
    let lines = section.lines().take_while(|line| line.starts_with("//!"));
    let text: String = lines.take_while(|line| !line.starts_with("//! # ")).collect();
    let mut names = Vec::new();
    for code in text.split('`').skip(1).step_by(2) {
        // Unlike files, types are capitalized.
        let is_name = code.contains("::") && code.starts_with(|c: char| c.is_ascii_lowercase());
        if is_name && !names.iter().any(|name| name == code) {
            names.push(code.to_owned());
        }
    }
    names
}

/// Checks that the name stands for exactly one function.
fn find(krate: &str, name: &str) -> Result<(), String> {
    let (file, function) = name.split_once("::").expect("file::function");
    let (krate, file) = match file.split_once('/') {
        Some((other, file)) if root().join(other).join("src").exists() => (other, file),
        _ => (krate, file),
    };
    let paths = [".rs", "/mod.rs"].map(|end| format!("{krate}/src/{file}{end}"));
    let path = paths.into_iter().find(|path| root().join(path).exists());
    let path = path.ok_or_else(|| format!("{name}: there is no such file"))?;
    let text = fs::read_to_string(root().join(&path)).expect("text");
    let text = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
    let (owner, function) = function.split_once("::").unwrap_or(("", function));
    // For each function with this name: whether it is a method.
    let (mut found, mut block) = (Vec::new(), "");
    for line in text.lines() {
        if line.starts_with("impl") || line.contains("trait ") {
            block = line;
        }
        let code = line.trim_start();
        let (before, after) = code.split_once("fn ").unwrap_or(("//", ""));
        let is_it = after.strip_prefix(function).is_some_and(|rest| rest.starts_with(['(', '<']));
        if !is_it || before.contains("//") || !block.contains(owner) {
            continue;
        }
        found.push(code.len() < line.len());
    }
    // Without a type, a free function takes precedence.
    if found.contains(&false) {
        found.retain(|is_method| !is_method);
    }
    match found[..] {
        [_] => Ok(()),
        [] => Err(format!("{name}: {path} has no such function")),
        _ => Err(format!("{name}: {path} has several; name the type, too")),
    }
}

#[test]
fn guides_name_existing_functions() {
    for guide in &GUIDES {
        let names = listed(guide);
        assert!(!names.is_empty(), "{} names no functions", guide.section);
        for name in names {
            find(guide.krate, &name).unwrap_or_else(|wrong| panic!("{}: {wrong}", guide.section));
        }
    }
}
