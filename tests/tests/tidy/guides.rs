//! Checks that the functions named by the tour, `docs/architecture.md` and
//! `docs/study/tinykv.md` exist.
//!
//! A page names a function with a link to its file. The text of the link is `function`, or
//! `Type::function` for a method.

use std::fs;

use pulldown_cmark::{Event, Options, Parser, Tag};

use crate::links::pages;
use crate::{assert_none, root, start_of_tests};

/// Returns the name and the file of each function that a page links to.
fn named_functions(page: &str) -> Vec<(String, String)> {
    let events: Vec<Event<'_>> = Parser::new_ext(page, Options::ENABLE_TABLES).collect();

    let mut found = Vec::new();
    for pair in events.windows(2) {
        let [Event::Start(Tag::Link { dest_url, .. }), Event::Code(name)] = pair else { continue };
        let last = name.rsplit("::").next().unwrap_or_default();
        // Types are capitalized, and a module or a crate is named after its path.
        let is_identifier = last.starts_with(char::is_lowercase) && !last.contains(['.', '-', ' ']);
        let is_module = dest_url.split(['/', '.']).any(|part| part == name.as_ref());
        if is_identifier && !is_module && dest_url.ends_with(".rs") {
            found.push((name.to_string(), dest_url.to_string()));
        }
    }
    found
}

/// Returns whether the code defines a function outside of its tests.
fn defines(code: &str, name: &str) -> bool {
    let (owner, function) = name.split_once("::").unwrap_or(("", name));
    let signatures = ['(', '<'].map(|next| format!("fn {function}{next}"));

    let mut block = "";
    code[..start_of_tests(code)].lines().any(|line| {
        let line = line.split("//").next().unwrap_or_default();
        if line.starts_with("impl") || line.contains("trait ") || line == "}" {
            block = line;
        }

        let mut words = block.split(|c: char| !c.is_alphanumeric());
        let has_owner = owner.is_empty() || words.any(|word| word == owner);
        has_owner && signatures.iter().any(|signature| line.contains(signature))
    })
}

#[test]
fn the_guides_name_existing_functions() {
    let docs = root().join("docs");
    let mut guides = pages(&docs.join("tour"));
    guides.extend(["architecture.md", "study/tinykv.md"].map(|name| docs.join(name)));

    let (mut names, mut hits) = (Vec::new(), Vec::new());
    for page in guides {
        for (name, file) in named_functions(&fs::read_to_string(&page).expect("the page")) {
            let code = fs::read_to_string(page.with_file_name(&file));
            if !code.is_ok_and(|code| defines(&code, &name)) {
                hits.push(format!("{}: {name} in {file}", page.display()));
            }
            names.push(name);
        }
    }

    assert_none(&hits, "functions that don't exist");
    for known in ["Store::propose", "Applying::lock", "Wal::open"] {
        assert!(names.iter().any(|name| name == known), "{names:?}");
    }
}

#[test]
fn a_method_must_belong_to_its_type() {
    let code = "impl<M> Store<M> {\n    fn ready() {}\n    // fn gone()\n}\nfn free() {}\n";
    let names = ["Store::ready", "free", "Group::ready", "Store::free", "Store::read", "gone"];
    assert_eq!(names.map(|name| defines(code, name)), [true, true, false, false, false, false]);
}
