//! Runs a test for its seeds, and shrinks the plan of a failure.

use std::ops::RangeInclusive;

use raftkv_check::shrink::{Attempt, leave_out};

use super::cases::{CASES, SAME_RUN};
use super::plan::Plan;
use super::report::report;
use super::world::World;
use super::{Broken, Checked, Node};

const SEEDS: &str = "RAFTKV_SEEDS";
const NO_STATUS: &str = "RAFTKV_NO_STATUS";

/// Shrinking stops once its runs have had this many events. A time limit wouldn't be repeatable.
const SHRINK_EVENTS_MAX: usize = 60_000;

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
            returning_leader old_replies old_read_replies vote_in_known_term churn
            few_messages_while_idle same_seed_same_run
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
    let chosen =
        std::env::var_os(SEEDS).map(|it| parse_seeds(&it.to_string_lossy())).transpose()?;
    // What the node prints should then come from a single run.
    let runs_once = chosen.as_ref().is_some_and(|seeds| seeds.start() == seeds.end());
    let ignores_status = std::env::var_os(NO_STATUS).is_some_and(|it| it != "0");

    for seed in chosen.unwrap_or(0..=case.seeds - 1) {
        let plan = Plan { ignores_status, ..case.plan(seed) };
        let (world, checked) = plan.run::<N>();
        if test == SAME_RUN {
            check_repeats(&plan, &world).map_err(|it| report(&world, &it, ""))?;
        }

        match checked {
            Ok(()) => {}
            Err(broken) if runs_once => return Err(report(&world, &broken, "")),
            Err(broken) => return Err(explain(test, plan, world, broken)),
        }
    }
    Ok(())
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, String> {
    let parse = || match text.split_once("..") {
        Some((first, end)) => Some(first.parse().ok()?..=end.parse::<u64>().ok()?.checked_sub(1)?),
        None => text.parse().ok().map(|seed| seed..=seed),
    };
    parse().filter(|seeds| !seeds.is_empty()).ok_or_else(|| {
        format!("{SEEDS} is {text:?}, which names no seed. Give one such as 7, or a range such as 0..1000")
    })
}

fn explain<N: Node>(test: &str, plan: Plan, world: World<N>, broken: Broken) -> String {
    if check_repeats(&plan, &world).is_err() {
        let advice = format!(
            ". It won't repeat this run, since the node isn't deterministic: see {SAME_RUN}"
        );
        return report(&world, &broken, &advice);
    }

    let blind = if plan.ignores_status { format!("{NO_STATUS}=1 ") } else { String::new() };
    let command = format!("{blind}{SEEDS}={} cargo test {test}", plan.seed);
    let advice = format!(". To repeat it with all its faults: {command}");
    let (world, broken) = shrink(plan, world, broken);
    report(&world, &broken, &advice)
}

/// Runs a plan again, and fails at the first event that differs.
fn check_repeats<N: Node>(plan: &Plan, first: &World<N>) -> Checked {
    let (second, _) = plan.run::<N>();
    for at in 0..first.trace.events.len().max(second.trace.events.len()) {
        let [one, other] = [&first.trace, &second.trace].map(|trace| {
            trace.events.get(at).map_or("it is over".to_owned(), |event| trace.describe(event))
        });
        if one != other {
            let how = format!(
                "in one run, {one}\nin another, {other}\n\
                 the node may depend on the order of a HashMap, a clock, a static, or randomness other than `Io::random`"
            );
            let shown_until = first.trace.events.get(at).map(|(time, _)| *time);
            return Err(Broken { promise: "The same seed gives the same run", how, shown_until });
        }
    }
    Ok(())
}

/// Leaves out steps, as long as the same promise is broken.
fn shrink<N: Node>(plan: Plan, mut world: World<N>, mut broken: Broken) -> (World<N>, Broken) {
    let mut events = 0;
    leave_out(plan.steps.clone(), |steps| {
        if events > SHRINK_EVENTS_MAX {
            return Attempt::GivenUp;
        }
        let (tried, checked) = Plan { steps: steps.to_vec(), ..plan }.run::<N>();
        events += tried.trace.events.len();

        let Some(same) = checked.err().filter(|it| it.promise == broken.promise) else {
            return Attempt::Differs;
        };
        (world, broken) = (tried, same);
        Attempt::Fails
    });
    (world, broken)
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
