//! Runs TinyKV's tests of project 2B, with the same code as `cargo tinykv`.

use std::mem::ManuallyDrop;

use harness::cluster::SimCluster;
use harness::generic::{self, Generic, SUITE};
use harness::{Cluster, SimOptions, ms};

use crate::scene::{self, say};
use crate::verdict::fail;
use crate::worker::is_thorough;

/// The test with all faults of 2B.
const HARDEST: &str = "PersistPartitionUnreliable2B";

/// A full test has more events than a scene may have steps.
const EVENTS_PER_STEP: u64 = 8;

pub(super) fn one_partition_2b() {
    run("OnePartition2B, with the leader in the majority", 0, generic::leader_with_the_majority);
    run("OnePartition2B, with the leader in the minority", 0, generic::leader_with_the_minority);
}

pub(super) fn generic_2b() {
    let names = SUITE.iter().map(|test| test.name).filter(|name| name.ends_with("2B"));
    let names = names.filter(|name| is_thorough() || ["Basic2B", HARDEST].contains(name));
    for name in scene::runs(names) {
        run_generic(name, generic::test(name).generic(0));
    }
}

pub(super) fn random_retries() {
    for seed in scene::runs(0..if is_thorough() { 3 } else { 1 }) {
        let test = Generic { exactly_once: true, ..generic::test(HARDEST).generic(seed) };
        run_generic(&format!("{HARDEST}, with clients that retry in sessions"), test);
    }
}

fn run_generic(name: &str, full: Generic) {
    let test = if is_thorough() { full } else { Generic { rounds: 1, round: ms(600), ..full } };
    run(name, test.seed, |cluster| _ = test.run(cluster));
}

fn run(name: &str, seed: u64, test: impl FnOnce(&mut Cluster)) {
    let options = SimOptions { recorder: scene::begin(), ..SimOptions::for_faults(5, seed) };
    say(&format!("TinyKV's {name}."));
    let mut sim = SimCluster::new(options).unwrap_or_else(|why| fail(why.to_string()));
    sim.before_each_event(|sim| {
        if sim.world().trace().count().is_multiple_of(EVENTS_PER_STEP) {
            scene::step();
        }
    });

    // Dropping it judges the history and stops the stores. After a failure, that could panic again.
    let mut cluster = ManuallyDrop::new(Cluster::over(Box::new(sim)));
    test(&mut cluster);
    drop(ManuallyDrop::into_inner(cluster));
}
