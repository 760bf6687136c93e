//! Faults at chosen steps of a split, and of a transaction across regions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use harness::cluster::Cluster;
use harness::filter::{Drop, MessageFilter, Partition, Passage, Which};
use harness::sim::{SimOptions, ms};
use kv_db::command::summary::StepSummary;
use kv_db::{Answer, Background, CheckpointOptions, KvCallback, KvMachine, Op, OpResult, Request};
use raft::Body;
use raftstore::codec::message::PeerMessage;
use raftstore::command::Command;
use raftstore::store::RegionStatus;
use raftstore::{RegionId, StoreId};

const STORES: [StoreId; 3] = [S1, S2, S3];
const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);
const S3: StoreId = StoreId(3);

const SEEDS: u64 = 5;

/// A filter that applies `then` once a certain step was sent to a store. That message arrives.
struct AfterStep<F> {
    to: StoreId,
    is_step: fn(&StepSummary) -> bool,
    has_passed: Arc<AtomicBool>,
    then: F,
}

impl<F: MessageFilter> MessageFilter for AfterStep<F> {
    fn passage(&self, from: StoreId, to: StoreId, message: &PeerMessage) -> Passage {
        if self.has_passed.load(Ordering::Relaxed) {
            return self.then.passage(from, to, message);
        }

        if let Body::AppendEntries { entries, .. } = &message.message.body {
            let commands = entries.iter().filter_map(|it| Command::decode(&it.entry.data).ok());
            let mut steps = commands.filter_map(|command| StepSummary::of(command.body));
            let is_it = to == self.to && steps.any(|step| (self.is_step)(&step));
            self.has_passed.store(is_it, Ordering::Relaxed);
        }
        Passage::default()
    }

    fn disconnects(&self, from: StoreId, to: StoreId) -> bool {
        self.has_passed.load(Ordering::Relaxed) && self.then.disconnects(from, to)
    }
}

/// Returns a cluster with short logs, and its region from the key `a` on, which S1 leads.
fn with_parent(seed: u64) -> (Cluster, RegionId) {
    let options = SimOptions { log_gc_count_limit: 10, ..SimOptions::new(3, seed) };
    let mut cluster = Cluster::simulated(options);
    let parent = cluster.must_split("a").id;
    cluster.must_transfer_leader(parent, S1);
    cluster.must_put("z", "before");
    cluster.must_agree_in_all_regions();
    (cluster, parent)
}

fn status(cluster: &Cluster, store: StoreId, region: RegionId) -> RegionStatus {
    (**cluster).status(store, region).expect("the store has a replica")
}

/// Writes to the key `a` until a store that is cut off from its region needs a snapshot.
fn outrun(cluster: &mut Cluster, parent: RegionId, lagging: StoreId) {
    let last = status(cluster, lagging, parent).last;
    cluster.wait_for("the others to compact their logs", |cluster| {
        cluster.must_put("a", vec![b'x'; 2000]);
        let mut others = STORES.into_iter().filter(|store| *store != lagging);
        others.all(|store| status(cluster, store, parent).compacted > last + 1).then_some(())
    });
}

fn is_in_checkpoint(cluster: &mut Cluster, store: StoreId, region: RegionId) -> bool {
    let disk = cluster.sim_mut().expect("a simulation").world().host(store).disk.fork();
    let options = CheckpointOptions { background: Background::Inline, ..Default::default() };
    let machine = KvMachine::open(disk.mount(), options, []).expect("a readable checkpoint");
    machine.applied(region).is_some()
}

fn restart_without_power(cluster: &mut Cluster) {
    STORES.into_iter().for_each(|store| cluster.crash_server(store));
    STORES.into_iter().for_each(|store| cluster.start_server(store));
}

/// The child has no majority without the votes of replicas that have no data (S1, K8).
#[test]
fn two_of_three_stores_skip_a_split() {
    for seed in 0..SEEDS {
        let (mut cluster, parent) = with_parent(seed);
        let cut_off = |store| Drop(Which::all().region(parent).to(store));
        let without_child = move |_, _, message: &PeerMessage| message.region <= parent;
        let is_split = |cluster: &mut Cluster, store| {
            (status(cluster, store, parent).region.end_key == b"m").then_some(())
        };
        cluster.add_filter(without_child);
        cluster.add_filter(cut_off(S3));
        outrun(&mut cluster, parent, S3);

        // S2 helps to commit the split, but never learns that it has.
        let is_step = |step: &StepSummary| step.to_string() == "split at m";
        let has_passed = Arc::default();
        cluster.add_filter(AfterStep { to: S2, is_step, has_passed, then: cut_off(S2) });
        cluster.with_service(S1, &mut |it| it.split("m".into(), KvCallback::new(drop)));
        cluster.wait_for("S1 to split", |cluster| is_split(cluster, S1));

        cluster.heal();
        cluster.add_filter(without_child);
        cluster.add_filter(cut_off(S2));
        cluster.wait_for("a snapshot for S3", |cluster| is_split(cluster, S3));
        outrun(&mut cluster, parent, S2);
        // The heartbeats of S1 would tell S2 that its last entry is committed.
        cluster.must_transfer_leader(parent, S3);

        cluster.heal();
        cluster.add_filter(without_child);
        cluster.wait_for("a snapshot for S2", |cluster| is_split(cluster, S2));
        cluster.run_for(ms(500));
        let child = cluster.get_region("z").id;
        assert_eq!(STORES.map(|store| status(&cluster, store, child).last), [1, 0, 0]);

        cluster.heal();
        cluster.must_get("z", "before");
        cluster.must_put("z", "after");
        STORES.into_iter().for_each(|store| cluster.must_get_on(store, "z", "after"));
        cluster.must_agree_in_all_regions();
    }
}

/// The log of the child begins after data that only a replay of its ancestors' logs provides (P10).
#[test]
fn the_power_fails_before_a_split_is_in_any_checkpoint() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::sim(3, seed);
        cluster.must_put("a", "before");
        cluster.must_put("y", "before");
        let child = cluster.must_split("m").id;

        // The second failure hits stores that have only replayed the split.
        for value in ["after the split", "after a restart"] {
            cluster.must_put("z", value);
            for store in STORES {
                assert!(!is_in_checkpoint(&mut cluster, store, child), "{store:?}, {value}");
            }
            restart_without_power(&mut cluster);

            cluster.must_get("a", "before");
            cluster.must_get("y", "before");
            cluster.must_get("z", value);
            assert_eq!(cluster.get_region("z").id, child);
        }
        cluster.must_agree_in_all_regions();
    }
}

/// The snapshot replaces the entries from which a start would rebuild the child.
#[test]
fn a_parent_saves_its_child_before_it_takes_a_snapshot() {
    for seed in 0..SEEDS {
        let (mut cluster, parent) = with_parent(seed);
        let installed = |c: &mut Cluster| c.sim_mut().expect("a simulation").world().installed();
        let before = installed(&mut cluster);
        let child = cluster.must_split("m").id;
        cluster.must_put("y", "after");
        cluster.must_get_on(S3, "y", "after");
        assert_eq!(installed(&mut cluster), before, "all stores have split by themselves");

        cluster.add_filter(Drop(Which::all().region(parent).to(S3)));
        outrun(&mut cluster, parent, S3);
        assert!(!is_in_checkpoint(&mut cluster, S3, child));

        let last = status(&cluster, S3, parent).last;
        cluster.heal();
        cluster
            .wait_for("the snapshot", |c| (status(c, S3, parent).compacted > last).then_some(()));
        assert!(is_in_checkpoint(&mut cluster, S3, child));

        // Alone, S3 has nothing but its disk.
        cluster.isolate(S3);
        restart_without_power(&mut cluster);
        cluster.must_get_on(S3, "z", "before");
        cluster.heal();
        cluster.must_get_on(S3, "y", "after");
        cluster.must_agree_in_all_regions();
    }
}

/// S3 coordinates a write to `a` and `z`, whose regions S1 and S2 lead. It dies when a step is sent
/// to the follower `to`, so it never learns the result. Returns what its client is told.
fn lose_coordinator(
    seed: u64,
    to: StoreId,
    is_step: fn(&StepSummary) -> bool,
) -> (Cluster, Answer) {
    let (mut cluster, _) = with_parent(seed);
    let right = cluster.must_split("m").id;
    cluster.must_transfer_leader(right, S2);
    cluster.must_transfer_leader(RegionId::FIRST, S3);
    cluster.must_put("a", "before");

    let has_passed = Arc::new(AtomicBool::new(false));
    let then = Partition { one: vec![S3], other: vec![S1, S2] };
    cluster.add_filter(AfterStep { to, is_step, has_passed: Arc::clone(&has_passed), then });
    let both = Request::new(vec![Op::put("a", "after"), Op::put("z", "after")]);
    let ticket = cluster.route(S3, both);
    cluster.wait_for("the step", |_| has_passed.load(Ordering::Relaxed).then_some(()));
    cluster.crash_server(S3);
    cluster.heal();

    // A commit turns the lock at the home into a record, which counts too.
    cluster
        .wait_for("both regions to be locked", |c| (open_transactions(c, S1) == 2).then_some(()));
    let (_, answer) = std::iter::from_fn(|| cluster.poll()).find(|it| it.0 == ticket).expect("one");
    (cluster, answer)
}

fn open_transactions(cluster: &mut Cluster, store: StoreId) -> usize {
    let world = cluster.sim_mut().expect("a simulation").world();
    world.machine(store).expect("the store runs").open_transactions()
}

/// Checks that both keys get this value and are unlocked, without the help of the coordinator.
fn must_resolve_to(cluster: &mut Cluster, value: &'static str, is_restarted: bool) {
    for store in [S1, S2].into_iter().filter(|_| is_restarted) {
        cluster.crash_server(store);
        cluster.start_server(store);
    }
    cluster.must_get("z", value);
    cluster.must_get("a", value);
    cluster.wait_for("all locks and records to go", |cluster| {
        [S1, S2].into_iter().all(|store| open_transactions(cluster, store) == 0).then_some(())
    });

    cluster.start_server(S3);
    cluster.must_agree_in_all_regions();
    cluster.must_get_on(S3, "a", value);
    cluster.must_get_on(S3, "z", value);
    cluster.request(Request::new(vec![Op::delete("a"), Op::delete("z")]));
    assert_eq!(cluster.scan("", ""), []);
}

#[test]
fn a_transaction_is_aborted_if_its_coordinator_dies_before_the_commit() {
    for seed in 0..SEEDS {
        let is_last_lock = |it: &_| matches!(it, StepSummary::Lock { transaction: Some(_), .. });
        let (mut cluster, answer) = lose_coordinator(seed, S1, is_last_lock);
        assert!(answer.is_err(), "{answer:?}");
        must_resolve_to(&mut cluster, "before", seed % 2 == 1);
    }
}

#[test]
fn a_transaction_is_finished_if_its_coordinator_dies_after_the_commit() {
    for seed in 0..SEEDS {
        let is_commit = |it: &_| matches!(it, StepSummary::Commit { .. });
        let (mut cluster, answer) = lose_coordinator(seed, S2, is_commit);
        assert!(answer.as_ref().is_err_and(kv_db::Error::is_unknown), "{answer:?}");
        cluster.must_get_on(S1, "a", "after");
        cluster.must_get_on(S2, "z", "before");
        must_resolve_to(&mut cluster, "after", seed % 2 == 1);
    }
}

/// A scan that needed both halves at one moment could be outrun by further splits.
#[test]
fn a_partial_scan_reads_the_halves_of_a_split_one_at_a_time() {
    let (mut cluster, parent) = with_parent(0);
    cluster.must_put("b", "v");
    cluster.must_put("c", "v");

    // The split overtakes the scan, and its right half never elects a leader.
    let without_child = move |_, _, message: &PeerMessage| message.region <= parent;
    cluster.add_filter(without_child);
    cluster.add_filter(Drop(Which::all().region(parent).to(S3)));
    cluster.route(S3, Request { partial: true, ..Op::scan("a", "", 1).into() });
    cluster.with_service(S1, &mut |it| it.split("m".into(), KvCallback::new(drop)));
    cluster
        .wait_for("the split", |it| (status(it, S1, parent).region.end_key == b"m").then_some(()));
    assert_eq!(cluster.poll(), None);

    cluster.heal();
    cluster.add_filter(without_child);
    let (_, answer) = cluster.wait_for("the scan", Cluster::poll);
    let first = OpResult::Pairs { pairs: vec![("b".into(), "v".into())], more: true };
    assert_eq!(answer.unwrap().results, [first]);
}
