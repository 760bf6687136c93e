//! Simulates clusters until each kind of fault has struck, and each oracle has had a case to judge.
//! That takes minutes, so plain `cargo test` leaves it to `cargo test --test long`.

use harness::chaos;

#[test]
fn seeds() {
    let mut kinds = chaos::Injected::new();
    let mut operations = 0;
    let mut stops = 0;
    let mut late_stops = 0;
    for seed in 0..100 {
        match chaos::run(seed) {
            Ok(report) => {
                operations += report.operations();
                stops += report.rot.get("store stopped gracefully").unwrap_or(&0);
                late_stops += report.rot["store stopped after healing"];
                for (kind, count) in report.injected.clone() {
                    *kinds.entry(kind).or_default() += count;
                }
            }
            Err(found) => fail(seed, &found),
        }
    }
    // A broken generator wouldn't cause any failures, which could be mistaken for success.
    assert!(operations > 5_000, "only {operations} operations");
    assert!(stops >= 5, "only {stops} graceful stops");
    assert!(late_stops > 0, "no fault has stopped a store after the network was repaired");
    assert_eq!(kinds.len(), 26, "kinds of faults that were there: {kinds:?}");
    for (kind, count) in kinds {
        assert!(count >= 20, "{kind}: only {count} times");
    }
}

/// An oracle that never finds a case to judge would pass every seed.
#[test]
fn ordinary_trouble_has_cases_for_every_oracle() {
    let seeds = (chaos::REGION_SEEDS..).filter(|seed| chaos::is_trouble_seed(*seed));
    run_until_seen(seeds, chaos::TROUBLE_KINDS);
}

#[test]
fn lost_majorities_are_repaired() {
    let kinds = ["first region repaired", "other region repaired", "lost store refused"];
    run_until_seen(harness::internal::REPAIR_SEEDS.., &kinds);
}

fn run_until_seen(seeds: impl Iterator<Item = u64>, kinds: &[&str]) {
    let mut missing = kinds.to_vec();
    for seed in seeds.take(100) {
        let report = chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
        missing.retain(|kind| !report.injected.contains_key(kind));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no seed had these: {missing:?}");
}

fn fail(seed: u64, found: &chaos::FailedSeed) -> ! {
    let again = format!("cargo run --release -p tests --bin sim -- --seed {seed}");
    panic!("{}\n{found}\nagain: {again}", found.recent);
}
