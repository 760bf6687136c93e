//! Simulates entire clusters, as a short version of the `sim` program. The same seed must always
//! result in the same run, even in another process.

use std::process::Command;
use std::time::Duration;

use harness::chaos;

#[test]
#[ignore = "long"]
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
    assert_eq!(kinds.len(), 28, "kinds of faults that were there: {kinds:?}");
    for (kind, count) in kinds {
        assert!(count >= 20, "{kind}: only {count} times");
    }
}

/// An oracle that never finds a case to judge would pass every seed.
#[test]
#[ignore = "long"]
fn ordinary_trouble_has_cases_for_every_oracle() {
    let seeds = (chaos::REGION_SEEDS..).filter(|seed| chaos::is_trouble_seed(*seed));
    run_until_seen(seeds, chaos::TROUBLE_KINDS);
}

#[test]
#[ignore = "long"]
fn lost_majorities_are_repaired() {
    let kinds = ["first region repaired", "other region repaired", "lost store refused"];
    run_until_seen(harness::chaos::REPAIR_SEEDS.., &kinds);
}

#[test]
fn recover_gets_every_kind_of_directory() {
    let kinds = [
        "offline: damaged directory",
        "offline: old copy",
        "offline: wiped directory",
        "offline: foreign directory",
        "offline: loss reported",
    ];
    run_until_seen(harness::chaos::REPAIR_SEEDS.., &kinds);
}

/// In these seeds, the lost stores have merged regions that the repaired cluster still has.
#[test]
#[ignore = "long"]
fn recover_follows_merges_that_only_the_lost_stores_know() {
    for seed in [
        1_100_080_654_283,
        1_100_553_874_828,
        1_101_639_945_234,
        1_101_639_945_251,
        1_101_639_945_362,
    ] {
        chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
    }
}

/// In the first seed, three emptied regions merge after the repair. In the others, only a learner has
/// the entry of a split, which the repair commits.
#[test]
#[ignore = "long"]
fn a_repair_is_judged_with_the_merges_and_splits_that_follow_the_loss() {
    let seed = 1_100_072_114_687;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
    run_until_seen(harness::chaos::AIMED_SEEDS.., &["lag that only the repair reveals"]);
}

/// In this seed, a leader commits alone after the second voter has already applied its own promotion.
#[test]
fn recover_warns_if_half_of_the_voters_are_missing_during_a_change() {
    let seed = 1_101_203_741_887;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In this seed, a repair halves a transaction, and the region's only survivor is then lost too.
#[test]
fn recover_follows_a_repair_whose_survivor_is_lost() {
    let seed = 1_099_593_472_094;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In this seed, a survivor has a split in its tail, and gets the child as a snapshot with fewer keys.
#[test]
fn recover_keeps_the_keys_that_a_tail_splits_off_for_an_existing_child() {
    let seed = 1_100_577_767_410;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In this seed, a repaired region waits for its merge, while the lost stores have gone on to split it.
#[test]
fn recover_needs_no_consent_for_a_repaired_region_that_the_lost_stores_have_split() {
    let seed = 1_100_577_767_420;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In these seeds, a survivor of the first of two repairs is listed among the stores that it has
/// outlasted, or has never heard of one of their regions or merges.
#[test]
#[ignore = "long"]
fn recover_keeps_the_stores_of_two_repairs_apart() {
    for seed in [1_100_258_330_732, 1_099_982_988_426, 1_099_858_019_358] {
        chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
    }
}

/// In these seeds, the directory has missed a split, a follower has, a survivor has missed a move, or
/// a leader has yet to commit the promotion of a lost store.
#[test]
#[ignore = "long"]
fn a_repair_copes_with_survivors_that_lag() {
    for seed in [1_100_604_283_887, 1_100_604_284_860, 1_100_604_285_116, 1_099_553_840_762] {
        chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
    }
}

/// In these seeds, the tail of region 1 removes a region that was merged into one without a survivor.
#[test]
#[ignore = "long"]
fn a_repair_commits_no_tail_that_may_delete_a_last_copy() {
    for seed in [1_101_203_743_866, 1_101_203_743_970] {
        chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
    }
}

/// In these seeds, a restart could make a survivor forget a change of voters, or the report of a split.
#[test]
#[ignore = "long"]
fn a_repair_copes_with_survivors_that_lose_power() {
    for seed in [1_101_653_174_894, 1_100_751_550_151] {
        chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
    }
}

/// The cluster gives the id of the lost region to another.
#[test]
fn a_cluster_splits_again_after_a_repair_has_undone_its_first_split() {
    let (seed, cuts) = (1_099_512_404_984, chaos::Cuts { chaos_ms: Some(0), ..<_>::default() });
    let report = chaos::run_less(seed, &cuts, chaos::RECENT_EVENTS);
    let report = report.unwrap_or_else(|found| fail(seed, &found));
    assert!(report.injected.contains_key("first split undone"), "{:?}", report.injected);
}

/// In this seed, the sync of a checkpoint fails on a store whose pinned regions all need snapshots.
#[test]
#[ignore = "long"]
fn a_store_that_cannot_save_stops_without_a_further_entry() {
    let seed = 6_093_478_112;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In this seed, region 1 changes its leader between moves and splits that need the same memory.
#[test]
#[ignore = "long"]
fn a_new_leader_counts_the_moves_that_the_last_one_has_admitted() {
    let seed = 4_899_007_387;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In this seed, a leader has missed the joining of a store that forwards a write to it.
#[test]
#[ignore = "long"]
fn a_new_store_waits_for_a_leader_that_sends_it_no_beats() {
    let seed = 1_101_523_752_156;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In this seed, a snapshot that a full disk has delayed arrives in a cluster that seems at rest.
#[test]
#[ignore = "long"]
fn the_reports_get_time_to_notice_a_late_snapshot() {
    let seed = 5_525_222_855;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
}

/// In this seed, a request for a vote is still in flight when its sender stops, and its receiver starts
/// from an old copy.
#[test]
fn an_old_copy_hears_nothing_without_a_handshake() {
    let seed = 548_716_275;
    chaos::run(seed).unwrap_or_else(|found| fail(seed, &found));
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
    let again = format!("cargo run --release -p tests --bin sim -- --seed {seed}{}", found.cuts);
    panic!("{}\n{found}\nagain: {again}", found.recent);
}

/// Runs `sim`. Returns a line for each seed, with the trace hash, counts and times.
fn runs(args: &[&str]) -> Vec<String> {
    let ran = Command::new(env!("CARGO_BIN_EXE_sim")).args(args).output().expect("it can be run");
    let text = String::from_utf8(ran.stdout).expect("text");
    assert!(ran.status.success(), "{text}");
    text.lines().filter(|line| line.starts_with("seed ")).map(str::to_owned).collect()
}

#[test]
fn a_seed_is_the_same_run_in_every_process() {
    let one = runs(&["--seeds", "8", "--hashes", "--jobs", "2"]);
    let two = runs(&["--seeds", "8", "--hashes", "--jobs", "1"]);
    assert_eq!(one.len(), 8);
    assert_eq!(one, two);
    assert_eq!(runs(&["--seed", "7"]), one[7..]);
    let mut hashes: Vec<_> = one.iter().map(|line| line.split(' ').nth(3)).collect();
    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(hashes.len(), 8, "every seed gives another run");
}

#[test]
fn contradictory_flags_are_refused() {
    for args in [&["--seed", "1", "--seeds", "2"][..], &["--budget", "5 parsecs"], &["--nonsense"]]
    {
        let ran = Command::new(env!("CARGO_BIN_EXE_sim")).args(args).output().expect("runs");
        assert_eq!(ran.status.code(), Some(2), "{args:?}");
    }
}

#[test]
#[cfg(feature = "stores")]
fn a_run_that_checks_nothing_fails() {
    let (sim, fuzz) = (env!("CARGO_BIN_EXE_sim"), env!("CARGO_BIN_EXE_fuzz"));
    for (program, option) in [(sim, "--seeds"), (sim, "--budget"), (fuzz, "--messages")] {
        let ran = Command::new(program).args([option, "0"]).output().expect("it can be run");
        assert_eq!(ran.status.code(), Some(1), "{program} {option}");
    }
}

#[test]
fn the_result_is_available_as_json() {
    let ran = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--seeds", "3", "--json"]).output();
    let ran = ran.expect("it can be run");
    let json: serde_json::Value = serde_json::from_slice(&ran.stdout).expect("JSON");
    assert!(ran.status.success(), "{json}");
    assert_eq!(json["seeds"], 3);
    assert!(json["operations_linearizable"].as_u64() > Some(0), "{json}");
}

#[test]
fn a_random_start_is_named_and_has_regions_only_if_asked() {
    let first_seed = |more: &[&str]| {
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        let ran = sim.args(["--first", "random", "--seeds", "0", "--json"]).args(more).output();
        let json = serde_json::from_slice::<serde_json::Value>(&ran.expect("it runs").stdout);
        json.expect("JSON")["first_seed"].as_u64().expect("a seed")
    };
    let seeds = [(); 4].map(|()| first_seed(&[]));
    assert!(seeds.iter().any(|seed| *seed != seeds[0]), "{seeds:?}");
    assert!(seeds.iter().all(|seed| *seed < chaos::REGION_SEEDS), "{seeds:?}");
    assert!(first_seed(&["--regions"]) >= chaos::REGION_SEEDS);
}

/// Every process must be able to reproduce a minimized run, which only contains some of
/// the original events.
#[test]
fn a_shortened_run_is_reproducible() {
    let part = ["--seed", "7", "--faults", "0,2", "--shared", "1", "--chaos-ms", "400"];
    assert_eq!(runs(&part), runs(&part));
    assert_ne!(runs(&part), runs(&["--seed", "7"]));
    let ran = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--faults", "1"]).output();
    assert_eq!(ran.expect("it can be run").status.code(), Some(2), "of which seed?");
}

#[test]
fn shrinking_keeps_the_kind_of_failure() {
    let (cuts, script, recent) = Default::default();
    let failure =
        chaos::FailedSeed { seed: 7, what: "write 5 is lost".into(), cuts, script, recent };
    let run = |cuts: &chaos::Cuts| {
        let has_cause = cuts.faults.as_ref().is_none_or(|faults| faults.contains(&1));
        Some(if has_cause { "write # is lost" } else { "no leader" }.to_owned())
    };

    let smallest = harness::chaos::shrink(&failure, Duration::from_secs(3600), &run);
    assert_eq!(smallest.expect("it fails again").faults, Some([1].into()));
}
