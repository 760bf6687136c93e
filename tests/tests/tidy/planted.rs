//! Checks that each bug can still be added, and lists a test suite that detects it. `cargo run -p
//! raftkv-lab --bin mutants` runs these suites.

use std::collections::BTreeSet;

use course::planted::stage_of;
use course::promises::{self, Evidence};
use raftkv_source::mutants::lists;

use crate::{root, texts};

#[test]
fn every_planted_bug_quotes_existing_code_and_names_a_suite() {
    let lists = lists(&root()).expect("lists of planted bugs");
    let (mut wrong, mut suites) = (Vec::new(), BTreeSet::new());
    for (list, mutant) in lists.iter().flat_map(|list| list.mutants.iter().map(move |m| (list, m)))
    {
        for change in &mutant.changes {
            if !change.is_in(&root()) || change.find == change.replace {
                wrong.push(format!(
                    "{}: {:?} is not in {} {}",
                    mutant.name, change.find, change.file, change.function
                ));
            }
        }
        if mutant.caught.is_empty() && !list.is_variant(&mutant.name) {
            wrong.push(format!("{} names no suite", mutant.name));
        }
        suites.extend(mutant.caught.iter().map(|caught| caught.suite.as_str()));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(suites.is_superset(&["scripts", "stories", "sim", "crashes"].into()), "{suites:?}");
}

/// The gate only tries a bug's first suite, and for some bugs only in a slice. A renamed test would
/// otherwise go unnoticed, or fail some later commit.
#[test]
fn the_tests_that_catch_planted_bugs_exist() {
    let texts = texts();
    let after_fn = texts.values().flat_map(|text| text.split("fn ").skip(1));
    let functions: BTreeSet<_> = after_fn.filter_map(|rest| rest.split('(').next()).collect();

    let lists = lists(&root()).expect("lists of planted bugs");
    for caught in lists.iter().flat_map(|list| &list.mutants).flat_map(|bug| &bug.caught) {
        let exists = match caught.suite.as_str() {
            "sim" | "regions" | "repairs" | "refute" => caught.count > 0,
            "crashes" | "course" => continue,
            _ if caught.what.is_empty() => false,
            "stories" => continue,
            // A macro names these, and `.ci/run full` plants all of their bugs.
            "node" | "blind" => continue,
            "scripts" => texts.contains_key(&caught.what),
            _ => caught.what.rsplit("::").next().is_some_and(|name| functions.contains(name)),
        };
        assert!(exists, "{} has no test or seed {}", caught.suite, caught.what);
    }
}

/// `mutants --suite course` runs these mistakes and variants.
#[test]
fn every_sentence_of_a_task_has_evidence_that_exists() {
    let lists = lists(&root()).expect("lists of planted bugs");
    let changes = || lists.iter().flat_map(|list| &list.mutants);
    let is_variant = |name: &str| lists.iter().any(|list| list.is_variant(name));

    for stage in course::stages::all() {
        for evidence in promises::evidence(&root(), &stage).unwrap_or_else(|why| panic!("{why}")) {
            let (name, must_pass) = match evidence {
                Evidence::Fails { mistake, .. } => (mistake, false),
                Evidence::Passes { variant } => (variant, true),
                _ => continue,
            };
            let change = changes().find(|it| it.name == name).expect(&name);
            let passes = changes().any(|it| it.changes == change.changes && is_variant(&it.name));
            assert_eq!(passes, must_pass, "whether {name} is a variant");
            assert_eq!(stage_of(&root(), change).map(|it| it.name), Some(stage.name), "{name}");
        }
    }
}
