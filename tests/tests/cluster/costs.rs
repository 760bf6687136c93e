//! What requests cost in the simulator, and how two versions' costs are compared.

use clap::Parser as _;
use harness::cost::{CostChanges, CostOptions, Costs, measure};
use harness::raftstore::node::NodeConfig;
use harness::raftstore::store::StoreConfig;
use harness::{SimOptions, StoreId};

fn try_costs(options: &str) -> Result<Costs, String> {
    let options = CostOptions::try_parse_from(["cost"].into_iter().chain(options.split(' ')));
    measure(&options.map_err(|why| why.to_string())?)
}

#[track_caller]
fn assert_near(costs: &Costs, case: &str, expected: &[(&str, f64)]) {
    for (title, value) in expected {
        let is_near = costs.figure(case, title).is_some_and(|it| (it / value - 1.0).abs() < 0.04);
        assert!(is_near, "expected {title} of about {value} for {case}\n{costs}");
    }
}

#[test]
fn the_costs_are_those_that_the_repository_records() {
    let recorded = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/costs.txt"));
    let costs = measure(&CostOptions::default()).expect("no default case is too long");
    assert!(!costs.has_failure(), "{costs}");

    let changes = recorded.map_err(|why| why.to_string()).and_then(|text| text.parse::<Costs>());
    let changes = changes.map(|recorded| recorded.changes_to(&costs));
    assert!(
        changes.as_ref().is_ok_and(CostChanges::is_same),
        "tests/costs.txt is outdated:\n{}\nIf you intend this, run `cargo sim --cost >tests/costs.txt`",
        changes.map_or_else(|why| why, |changes| changes.to_string())
    );
}

#[test]
fn a_healthy_cluster_replicates_with_the_limits_of_a_store() {
    let (options, node) = (SimOptions::new(3, 1), NodeConfig::new(StoreConfig::new(StoreId(1))));
    assert_eq!(
        (options.inflight_max, options.append_bytes_max, options.round_bytes_max),
        (node.store.inflight_max, node.store.append_bytes_max, node.round_bytes_max)
    );
}

#[test]
fn a_lone_write_takes_a_sync_and_the_round_trip_of_a_majority() {
    let costs = try_costs("--clients 1 --disk 2 --round-trip 1:1:8:8,1:8:8:8").unwrap();
    // The steps of the threads add an eighth of a millisecond.
    for (round_trips, millis) in [("1:1:8:8", 3.125), ("1:8:8:8", 10.125)] {
        let case =
            format!("1 write in flight, 5 stores, syncs of 2 ms, round trip {round_trips} ms");
        let expected = [("median ms", millis), ("per second", 1e3 / millis), ("syncs", 5.0)];
        assert_near(&costs, &case, &expected);
    }
}

#[test]
fn a_narrow_link_bounds_the_rate_of_large_values() {
    let costs = try_costs("--clients 4 --payload 100000 --bandwidth 80").unwrap();
    let expected = [("per second", 100.0), ("bytes sent", 2e5), ("log bytes", 3.05e5)];
    assert_near(&costs, "4 writes in flight, 100000 B, 80 Mbit/s", &expected);
}

#[test]
fn a_request_that_fails_leaves_its_row_without_figures() {
    // A write takes 8 s to reach a follower.
    let costs = try_costs("--clients 1 --payload 1000000 --bandwidth 1").unwrap();
    assert!(
        costs.has_failure() && costs.to_string().contains(": a request has failed: "),
        "{costs}"
    );
    assert_eq!(costs.to_string().parse(), Ok(costs));
}

#[test]
fn a_rate_that_the_link_cannot_carry_has_no_latencies() {
    let costs = try_costs("--rate 5000 --bandwidth 10").unwrap();
    assert!(costs.to_string().contains("don't keep up"), "{costs}");
}

#[test]
fn options_that_cannot_run_are_refused() {
    for (options, why) in [
        ("--disk 1ms", "0.05 to 100 milliseconds, without a unit"),
        ("--round-trip 1:NaN", "0 to 300 milliseconds"),
        ("--round-trip 1:2 --stores 5", "lists 2 followers"),
        ("--clients 512 --stalls 50", "Lower --clients"),
        ("--clients 64 --payload 4000000", "Lower --clients"),
    ] {
        let error = try_costs(options).unwrap_err();
        assert!(error.contains(why), "{options}: {error}");
    }
}

/// Returns a table with these rows.
fn table(rows: &str) -> Costs {
    let header = "|case|per second|median ms|p99 ms|messages|bytes sent|syncs|log bytes|";
    format!("{header}\n|-|\n{rows}").parse().expect("it is a table")
}

#[test]
fn a_figure_has_changed_once_it_has_moved_by_five_percent() {
    let old = table("|a|100|1|1|1|1|0|1|");
    for (new, is_same, is_worse, shown) in [
        ("|a|100|1|1|1|1|0|1|", true, false, "|a|both|100|"),
        ("|a|96|1.04|1|1|1|0|0.96|", true, false, "|ratio|0.96|1.04|1.00|1.00|1.00|-|0.96|"),
        ("|a|94|1|1|1|1|0|1|", false, true, "|worse0.94|"),
        ("|a|106|1|1|0.5|1|0|1|", false, false, "|better1.06|1.00|1.00|better0.50|"),
        ("|a|100|1|1|1|1.06|0|1|", false, true, "|worse1.06|"),
        ("|a|100|1|1|1|1|0|33|", true, false, "|33.00|"),
        ("|a|100|1|1|1|1|0|34|", false, true, "|worse34.00|"),
        ("|a|100|1|1|1|1|0.1|1|", false, true, "|worse-|"),
        ("|a|-|-|-|-|-|-|-|\nFAILED a: why", false, true, "newside,a:why"),
        ("|a|100|1|1|1|1|0|1|\n|b|1|1|1|1|1|1|1|", false, false, "Onlyonesidehasb"),
    ] {
        let changes = old.changes_to(&table(new));
        assert_eq!((changes.is_same(), changes.is_any_worse()), (is_same, is_worse), "{changes}");
        assert!(changes.to_string().replace(' ', "").contains(shown), "{shown}\n{changes}");
    }
}

#[test]
fn a_long_comparison_has_one_line_for_a_case_that_has_hardly_moved() {
    let rows = |last| {
        String::from_iter(
            (0..11).map(|at| format!("|{at}|{}|1|1|1|1|1|1|\n", if at < 10 { 101 } else { last })),
        )
    };
    let old = table(&rows(100).replace("101", "100"));
    let text = old.changes_to(&table(&rows(50))).to_string();
    assert_eq!(["same |", "ratio |"].map(|side| text.matches(side).count()), [10, 1], "{text}");
}
