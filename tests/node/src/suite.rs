//! Runs a test for its seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::RangeInclusive;
use std::sync::Mutex;

use super::Node;
use super::cases::{CASES, Case, SAME_RUN};
use super::costs::Costs;
use super::trial::{Setup, Trial};
use super::watch::Watch;

const SEEDS: &str = "RAFTKV_SEEDS";
const NO_STATUS: &str = "RAFTKV_NO_STATUS";

const NONDETERMINISM: &str = "the node may depend on the order of a HashMap, a clock, a static, \
                              or randomness other than `Io::random`";

/// Declares a `#[test]` for each test of a [`Node`](crate::Node): TinyKV's 2B and the hard
/// cases with `suite!(MyRaft)`, and also 2C with `suite!(MyRaft, snapshots)`.
#[macro_export]
macro_rules! suite {
    (@tests $node:ty: $($test:ident)*) => {
        $(#[test]
        fn $test() {
            if let ::std::result::Result::Err(report) = $crate::node::check::<$node>(stringify!($test)) {
                panic!("{}", report);
            }
        })*
    };
    ($node:ty) => {
        $crate::suite! { @tests $node:
            basic_2b concurrent_2b unreliable_2b one_partition_2b many_partitions_one_client_2b
            many_partitions_many_clients_2b persist_one_client_2b persist_concurrent_2b
            persist_concurrent_unreliable_2b persist_partition_2b persist_partition_unreliable_2b
            deposed_leader figure_8 figure_8_unreliable rival_candidates acknowledged_writes
            returning_leader old_replies old_read_replies old_forwarded_reads vote_in_known_term
            losing_candidate replaced_entries lost_append old_requests shortened_log leads_again
            campaigns_again voter_campaigns long_run long_tail many_refusals many_terms churn
            one_node two_nodes four_nodes few_messages_while_idle stable_leader same_seed_same_run
        }
    };
    ($node:ty, snapshots) => {
        $crate::suite!($node);
        $crate::suite! { @tests $node:
            one_snapshot_2c snapshot_recover_2c snapshot_recover_many_clients_2c
            snapshot_unreliable_2c snapshot_unreliable_recover_2c
            snapshot_unreliable_recover_concurrent_partition_2c snapshot_acknowledged_writes
            snapshot_after_vote snapshot_lost snapshot_power_loss snapshot_churn
        }
    };
}

/// Runs one test of [`suite!`](crate::suite), with its default seeds or those in the environment
/// variable `RAFTKV_SEEDS`. An error is the report on the first seed that fails.
pub fn check<N: Node>(test: &str) -> Result<(), String> {
    let case = CASES.iter().find(|case| case.name == test).ok_or_else(|| {
        let names: Vec<&str> = CASES.iter().map(|case| case.name).collect();
        format!("there is no test {test:?}. The tests are: {}", names.join(", "))
    })?;
    let chosen = std::env::var_os(SEEDS).map(|it| parse_seeds(&it.to_string_lossy()));
    let chosen = chosen.transpose().map_err(|why| format!("{SEEDS}: {why}"))?;
    let ignores_status = std::env::var_os(NO_STATUS).is_some_and(|it| it != "0");
    let setup = Setup { ignores_status, ..Setup::of::<N>() };

    // Through a pointer, the other thread needn't know that `N` outlives it.
    let run: fn(_, _, _, _) -> _ = run_seeds::<N>;
    let watch = Watch::default();
    let watched = watch.clone();
    let ran = watch.run(move || run(case, chosen, setup, watched));
    let ran = ran.unwrap_or_else(|hang| Err(hang.report(&how_to_repeat(case, hang.seed, setup))));

    if completes_suite::<N>(case, ran.is_ok()) {
        let (measure, watched): (fn(_, &Watch) -> _, _) = (Costs::watched::<N>, watch.clone());
        let costs = watch.run(move || measure(setup, &watched)).unwrap_or(Costs::UNKNOWN);
        let _ = writeln!(std::io::stderr(), "\n{costs}");
    }
    ran
}

/// Notes a verdict. Returns whether it is the last one that a node needs to pass `suite!(N)`.
fn completes_suite<N>(case: &Case, has_passed: bool) -> bool {
    static VERDICTS: Mutex<BTreeMap<&str, BTreeMap<&str, bool>>> = Mutex::new(BTreeMap::new());
    let mut all = VERDICTS.lock().expect("no holder panics");
    let verdicts = all.entry(std::any::type_name::<N>()).or_default();

    // A library that isn't deterministic skips one test.
    let is_needed = |it: &&Case| !it.needs_snapshots() && it.name != SAME_RUN;
    verdicts.insert(case.name, has_passed).is_none()
        && is_needed(&case)
        && verdicts.values().all(|has_passed| *has_passed)
        && CASES.iter().filter(is_needed).all(|it| verdicts.contains_key(it.name))
}

fn run_seeds<N: Node>(
    case: &'static Case,
    chosen: Option<RangeInclusive<u64>>,
    setup: Setup,
    watch: Watch,
) -> Result<(), String> {
    // What the node prints should then come from a single run.
    let runs_once = chosen.as_ref().is_some_and(|seeds| seeds.start() == seeds.end());

    for seed in chosen.unwrap_or(0..=case.seeds - 1) {
        let trial = Trial::<N>::of(case, case.plan(seed, setup, watch.clone()));
        if case.name == SAME_RUN
            && let again = trial.again()
            && !trial.is_same(&again)
        {
            return Err(trial.report_difference(&again, NONDETERMINISM, ""));
        }

        if trial.broken().is_none() {
            trial.left_out().into_iter().for_each(tell_once::<N>);
        } else if runs_once {
            return Err(trial.report(""));
        } else if trial.is_same(&trial.again()) {
            return Err(trial
                .shrunk(|| false)
                .unwrap_or(trial)
                .report(&how_to_repeat(case, seed, setup)));
        } else {
            return Err(trial.report(&format!(
                ". It won't repeat this run, since the node isn't deterministic: see {SAME_RUN}"
            )));
        }
    }
    Ok(())
}

/// Parses one seed, or a range that excludes its end.
pub fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, String> {
    let parse = || match text.split_once("..") {
        Some((first, end)) => Some(first.parse().ok()?..=end.parse::<u64>().ok()?.checked_sub(1)?),
        None => text.parse().ok().map(|seed| seed..=seed),
    };
    parse().filter(|seeds| !seeds.is_empty()).ok_or_else(|| {
        format!("{text:?} names no seed. Give one such as 7, or a range such as 0..1000")
    })
}

fn how_to_repeat(case: &Case, seed: u64, setup: Setup) -> String {
    let blind = if setup.ignores_status { format!("{NO_STATUS}=1 ") } else { String::new() };
    format!(". To repeat it with all its faults: {blind}{SEEDS}={seed} cargo test {}", case.name)
}

/// Says what the tests of a node leave out, once for the whole suite.
fn tell_once<N>(left_out: &str) {
    static TOLD: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let line = format!("not checked for {}: {left_out}\n", std::any::type_name::<N>());
    if TOLD.lock().expect("no holder panics").insert(line.clone()) {
        // The test runner would swallow an `eprintln!` of a test that passes.
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_a_number_or_a_range_that_has_one() {
        assert_eq!([parse_seeds("7"), parse_seeds("2..5")], [Ok(7..=7), Ok(2..=4)]);
        for wrong in ["", "x", "-1", "0..0", "5..5", "5..2", "1..", "1..=2"] {
            assert!(parse_seeds(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_macro_declares_every_case() {
        let words: Vec<&str> = include_str!("suite.rs").split_whitespace().collect();
        for case in CASES {
            assert!(words.contains(&case.name), "{}", case.name);
        }
    }
}
