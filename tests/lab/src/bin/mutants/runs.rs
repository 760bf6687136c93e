//! The runs of a suite that make up the check of one bug.
//!
//! A bug first meets the test or seed that has caught it before.

use std::iter;

use raftkv_source::mutants::Caught;

/// A change of timing makes each seed another run, so a recorded count is only an estimate. A bug
/// has survived once it has passed this many times that count.
const MARGIN: u64 = 100;
const SEEDS_MIN: u64 = 300;

/// The runs of `refute` that fit into the time for one bug.
const RUNS_MAX: u64 = 1_000_000;

/// A round of `crashes` checks several times this many images.
const ROUND_IMAGES: u64 = 10_000;
const ROUNDS_MIN: u64 = 8;

/// Returns the arguments of each run, the cheapest first. `known` is what has caught the bug
/// before. With it, no run depends on the speed of the machine.
pub(crate) fn runs(suite: &str, known: Option<&Caught>) -> Vec<String> {
    let sim = if suite == "sim" { "--shrink 0s" } else { &format!("--{suite} --shrink 0s") };
    match (suite, known) {
        ("sim" | "regions" | "repairs", Some(Caught { count, .. })) => vec![
            format!("{sim} --first {} --seeds 1", count.saturating_sub(1)),
            format!("{sim} --seeds {}", SEEDS_MIN.max(MARGIN * count)),
        ],
        ("sim" | "regions" | "repairs", None) => {
            vec![format!("{sim} --jobs 1 --seeds 1000 --budget 240s")]
        }
        ("refute", Some(Caught { count, .. })) => vec![
            format!("--seed {} --runs 1", count.saturating_sub(1)),
            format!("--seed 0 --runs {} --budget 1h", SEEDS_MIN.max(MARGIN * count).min(RUNS_MAX)),
        ],
        ("refute", None) => vec![String::from("--seed 0")],
        ("crashes", Some(Caught { count, .. })) => {
            let full_disks_and_first_round = "--json --jobs 1 --budget 0s".to_owned();
            let seeds = 1..ROUNDS_MIN.max(count / ROUND_IMAGES);
            let rounds = seeds.map(|seed| format!("--json --seed {seed}"));
            iter::once(full_disks_and_first_round).chain(rounds).collect()
        }
        ("crashes", None) => vec!["--json --jobs 1 --budget 240s".to_owned()],
        ("stories", _) => vec!["--json".to_owned()],
        ("scripts", Some(script)) => vec![script.what.clone()],
        ("scripts", None) => vec!["tests/scripts".to_owned()],
        (_, Some(test)) => vec![format!("--exact {}", test.what)],
        ("node" | "blind", None) => vec!["example:: wrapped::".to_owned()],
        ("server", None) => vec!["differential::pipelines::".to_owned()],
        (_, None) => vec![String::new()],
    }
}

/// Returns the part of a result that [runs()] or the lab reads. The rest would only go stale in a
/// list.
pub(crate) fn worth_keeping(caught: Caught) -> Caught {
    match caught.suite.as_str() {
        "sim" | "regions" | "repairs" | "crashes" | "refute" => {
            Caught { what: String::new(), ..caught }
        }
        "course" => Caught { count: 0, what: String::new(), ..caught },
        _ => Caught { count: 0, ..caught },
    }
}
