//! Scripted scenarios and trials of a program's own state.

use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use harness::cluster::Patience;
use harness::filter::{Drop, Lossy, MessageKind, Which};
use harness::trial::trial;
use harness::{ReplicaError, Scenario, State, StoreId, ms};

use crate::reports::{Failed, fails, panic_of};

/// A count that `load` refuses.
const SPOILED: u64 = 1 << 40;

/// Counts its commands. Unless `LOADS`, it forgets the count when it's loaded.
#[derive(Clone, Debug, Default, PartialEq)]
struct Counter<const LOADS: bool = true>(u64);

impl<const LOADS: bool> State for Counter<LOADS> {
    type Answer = u64;

    fn apply(&mut self, command: &[u8]) -> u64 {
        static LIES: AtomicU64 = AtomicU64::new(100);
        assert_ne!(command, b"panic", "a bug in `apply`");
        self.0 = if command == b"spoil" { SPOILED } else { self.0 + 1 };
        if command == b"lie" { LIES.fetch_add(1, Ordering::Relaxed) } else { self.0 }
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }

    fn load(saved: &mut dyn Read) -> io::Result<Self> {
        let mut count = [0; 8];
        saved.read_exact(&mut count)?;
        if count == SPOILED.to_le_bytes() {
            return Err(io::Error::other("it is spoiled"));
        }
        Ok(Counter(if LOADS { u64::from_le_bytes(count) } else { 0 }))
    }
}

#[test]
fn commands_are_executed_once_through_partitions_losses_and_crashes() {
    for seed in 0..20 {
        let mut scenario = Scenario::<Counter>::new(3 + seed % 2 * 2, seed);
        for count in 1..=30 {
            assert_eq!(scenario.must_propose("add"), count, "seed {seed}");
            if count % 10 == 0 {
                let leader = scenario.wait_leader();
                scenario.heal();
                scenario.add_filter(Lossy::new(10, seed));
                scenario.isolate(leader);
            }
        }

        scenario.stores().into_iter().for_each(|store| scenario.crash_server(store));
        scenario.heal();
        scenario.stores().into_iter().for_each(|store| scenario.start_server(store));
        assert_eq!(scenario.must_read(|counter| counter.0), 30, "seed {seed}");
        scenario.must_agree();
        assert_eq!(scenario.state_on(StoreId(1)), &Counter(30), "seed {seed}");
    }
}

#[test]
fn each_store_answers_as_a_replica_would() {
    let mut scenario = Scenario::<Counter>::new(3, 1);
    scenario.transfer_leader(StoreId(1));
    let [leader, follower, other] = [1, 2, 3].map(StoreId);
    assert_eq!(scenario.propose(follower, "add"), Ok(1));
    assert_eq!(scenario.read(other, |counter| counter.0), Ok(1));

    // The command commits, but the leader crashes before it learns that.
    scenario.add_filter(Drop(Which::kind(MessageKind::AppendReply).to(leader)));
    let ticket = scenario.submit(leader, "add");
    scenario.run_for(ms(50));
    assert_eq!(scenario.result(ticket), None);
    scenario.crash_server(leader);
    assert!(matches!(scenario.result(ticket), Some(Err(ReplicaError::Unknown(_)))));
    assert_eq!(scenario.must_read(|counter| counter.0), 2);

    assert!(matches!(scenario.propose(leader, "add"), Err(ReplicaError::Stopped(_))));
    scenario.isolate(other);
    assert!(matches!(scenario.read(other, |_| ()), Err(ReplicaError::Refused(_))));
}

#[test]
fn a_scenario_without_a_majority_explains_itself() {
    let mut scenario = Scenario::<Counter>::new(3, 8);
    scenario.must_propose("first");
    scenario.stop_server(StoreId(2));
    scenario.isolate(StoreId(1));

    fails(|| _ = scenario.must_propose("second"))
        .says(&["to propose `second`", "store 2 is down; store 1 is cut off", "seed 8"])
        .shows(&[r#"":"first""#, "is cut off"]);
    scenario.set_patience(Patience { must: ms(100), ..Patience::default() });
    fails(|| scenario.must_read(|_| ())).says(&["to read"]);
    fails(|| scenario.must_agree()).says(&["the same entries"]);
    fails(|| _ = scenario.state_on(StoreId(2))).says(&["store 2 is down"]);
    fails(|| scenario.isolate(StoreId(4))).says(&["there is no store 4"]);
}

#[test]
fn a_state_that_load_forgets_fails_at_the_restart() {
    let mut scenario = Scenario::<Counter<false>>::new(3, 1);
    (0..30).for_each(|_| _ = scenario.must_propose("add"));
    scenario.stop_server(StoreId(2));

    let mut scenario = Some(scenario);
    fails(|| scenario.take().expect("just once").start_server(StoreId(2)))
        .says(&["Store 2 has saved and loaded it", "`save` or `load` has lost something"])
        .shows(&[]);
}

#[test]
fn no_fault_excuses_an_error_of_load() {
    let why = trial::<Counter>(0..1, |_| "spoil".into()).expect_err("no save loads");
    Failed::of(why.to_string()).says(&["`load` fails on what `save` has written", "it is spoiled"]);

    let mut scenario = Scenario::<Counter>::new(3, 1);
    (0..30).for_each(|_| _ = scenario.must_propose("spoil"));
    scenario.stop_server(StoreId(2));
    fails(move || scenario.start_server(StoreId(2))).says(&["`load` fails: it is spoiled"]);
}

#[test]
fn an_impossible_answer_fails_a_scenario_that_asserts_nothing() {
    let (report, _) = panic_of(|| _ = Scenario::<Counter>::new(3, 1).must_propose("lie"));
    let failed = Failed::of(report);
    failed.says(&["cluster/scenario.rs:", "an answer cannot be true"]);
    assert!(failed.page.contains("can't be repeated"));
    assert!(failed.page.contains(": lie"), "the request is shown");
}

#[test]
fn a_panic_in_apply_is_not_followed_by_a_second_one() {
    let (report, _) = panic_of(|| _ = Scenario::<Counter>::new(3, 1).must_propose("panic"));
    assert!(report.contains("a bug in `apply`"), "{report}");
    let (report, _) = panic_of(|| _ = trial::<Counter>(0..1, |_| "panic".into()));
    assert!(report.contains("a bug in `apply`"), "{report}");
}

#[test]
fn a_failed_trial_has_a_report_and_a_page() {
    let why = trial::<Counter<false>>(3..9, |_| "add".into()).expect_err("`load` is wrong");
    Failed::of(why.to_string())
        .says(&["seed 3: ", "has lost something", "What happened last:", "seed 3, at "])
        .shows(&[r#""fault":true"#, r#""answer":"done""#]);
}
