//! Each assertion of a cluster fails when it should, and for no cause of its own.

use harness::cluster::{ClusterBackend, Patience, SimCluster};
use harness::filter::{Drop, MessageKind, Which};
use harness::{Cf, Cluster, Op, RegionId, SimOptions, StoreId, ms};
use raftstore::StoreChange;
use raftstore::disk::SimDisk;
use raftstore::disk::sim::Crash;

use crate::reports::{Failed, fails, panic_of};

const FIRST: RegionId = RegionId::FIRST;
const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);
const S3: StoreId = StoreId(3);

/// A part of the report, and the call that fails with it.
type Case = (&'static str, fn(&mut Cluster, RegionId));

/// Returns a cluster whose failures are cheap, since it writes no pages.
fn without_pages(options: SimOptions) -> Cluster {
    Cluster::over(Box::new(SimCluster::new(options).expect("it starts")))
}

/// Returns a split cluster, and the region of `k`. There, store 3 lacks the last 50 writes.
fn lagging() -> (Cluster, RegionId) {
    let mut cluster = without_pages(SimOptions::new(3, 1));
    let region = cluster.must_split("k").id;
    cluster.must_put("k", "old");
    cluster.must_put_cf(Cf::Lock, "k", "lock");
    cluster.must_transfer_leader(region, S1);
    cluster.must_agree();

    cluster.add_filter(Drop(Which::kind(MessageKind::Append).region(region).to(S3)));
    (0..50).for_each(|_| cluster.must_put("k", "new"));
    cluster.set_patience(Patience { must: ms(200), ..Patience::default() });
    (cluster, region)
}

fn all_fail(cluster: &mut Cluster, region: RegionId, cases: &[Case]) {
    for (says, call) in cases {
        println!("{says}");
        fails(|| call(cluster, region)).says(&[says]);
    }
}

#[test]
fn a_false_claim_fails() {
    let (mut cluster, region) = lagging();
    let cases: &[Case] = &[
        ("the value of", |it, _| it.must_get("k", "old")),
        ("the value of", |it, _| it.must_get_none("k")),
        ("It has b\"old\"", |it, _| it.must_get_on(S3, "k", "new")),
        ("It has b\"lock\"", |it, _| it.must_get_cf_on(S1, Cf::Lock, "k", "new")),
        ("old", |it, _| it.must_get_none_on(S3, "k")),
        ("lock", |it, _| it.must_get_cf_none_on(S3, Cf::Lock, "k")),
        ("there is no store 9", |it, _| _ = it.peek(StoreId(9), Cf::Default, b"k")),
        ("the same entries", |it, _| it.must_agree()),
        ("the same entries", |it, _| it.must_agree_in_all_regions()),
        ("to be compacted", |it, _| it.logs_are_bounded(20)),
        ("store 3 to apply", |it, _| it.barrier_on(S3)),
        ("a peer of region", |it, region| it.must_have_peer(region, StoreId(4))),
        ("no peer of region", |it, region| it.must_none_peer(region, S3)),
        ("store 3 to lead", |it, region| it.must_transfer_leader(region, S3)),
        ("merging region 1", |it, _| it.must_merge(FIRST)),
        ("Leave(s3) gives", |it, _| it.must_leave(S3)),
        ("waiting for nothing", |it, _| it.wait_for("nothing", |_| None)),
    ];
    all_fail(&mut cluster, region, cases);
}

#[test]
fn nothing_succeeds_without_a_majority() {
    let (mut cluster, region) = lagging();
    cluster.stop_server(S2);
    cluster.stop_server(S3);
    let cases: &[Case] = &[
        ("store 2 is down", |it, _| _ = it.peek(S2, Cf::Default, b"k")),
        ("for a leader", |it, _| _ = it.wait_leader()),
        ("`set k v`", |it, _| it.must_put("k", "v")),
        ("`del k`", |it, _| it.must_delete("k")),
        ("`get k`", |it, _| _ = it.request(Op::get("k"))),
        ("`scan", |it, _| _ = it.scan("", "")),
        ("`scan", |it, region| _ = it.snap(region)),
        ("a leader among", |it, _| _ = it.wait_leader_among(&[S1])),
        ("store 1 to lead", |it, _| it.transfer_leader(S1)),
        ("a split at", |it, _| _ = it.must_split("x")),
        ("the new size", |it, _| it.set_region_bytes(5000)),
        ("to move to", |it, region| it.must_remove_peer(region, S3)),
        ("a store to join", |it, _| _ = it.must_join(None)),
        ("a store to join", |it, _| it.must_add_peer(FIRST, StoreId(4))),
    ];
    all_fail(&mut cluster, region, cases);
}

#[test]
fn different_data_after_the_same_entries_fails() {
    for splits in [&[][..], &["m"]] {
        let mut cluster = without_pages(SimOptions::new(3, 1));
        splits.iter().for_each(|key| _ = cluster.must_split(*key));
        cluster.must_put("k", "v");
        cluster.must_agree();
        cluster.sim_mut().unwrap().damage_state(S3);
        fails(|| cluster.must_agree()).says(&["states differ"]);

        cluster.stop_server(S2);
        fails(|| cluster.sim_mut().unwrap().damage_state(S2)).says(&["store 2 is down"]);
    }
}

#[test]
fn a_log_that_fails_without_an_injected_fault_fails_the_test() {
    let mut cluster = without_pages(SimOptions::new(3, 1));
    cluster.must_put("k", "v");
    // This takes its open files away, as a bug could.
    cluster.sim_mut().unwrap().world().host(S3).disk.crash(Crash::Process);
    fails(|| (0..5).for_each(|_| cluster.must_put("k", "w"))).says(&["on a disk that is fine"]);
}

#[test]
fn a_start_that_fails_without_an_injected_fault_is_a_failure() {
    let mut sim = SimCluster::new(SimOptions::new(1, 1)).unwrap();
    let failure = sim.world_mut().join(S2, SimDisk::new(1)).unwrap_err();
    assert!(failure.what.contains("does not start"), "{failure}");
}

#[test]
fn the_end_of_a_test_reports_a_failure_unless_the_test_has_seen_it() {
    let failed = || {
        let mut cluster = without_pages(SimOptions::new(3, 1));
        let sim = cluster.sim_mut().unwrap();
        sim.world().host(S3).disk.crash(Crash::Process);
        (0..1000).for_each(|_| sim.advance(ms(5000)));
        cluster
    };
    assert!(failed().sim_mut().unwrap().failure().is_some());
    Failed::of(panic_of(|| drop(failed())).0).says(&["at the end of the test"]);
}

#[test]
fn a_region_whose_peers_are_all_down_is_left_out() {
    let mut cluster = Cluster::sim(3, 1);
    let region = cluster.must_split("m").id;
    cluster.must_remove_peer(region, S1);
    cluster.must_remove_peer(region, S2);
    cluster.run_for(ms(2000));
    cluster.stop_server(S3);

    cluster.barrier_on(S1);
    cluster.must_agree();
    cluster.logs_are_bounded(1000);
}

#[test]
fn a_peer_can_be_removed_without_learning_of_it() {
    let mut cluster = Cluster::sim(3, 1);
    cluster.transfer_leader(S1);
    for (from, to) in [(S1, S3), (S2, S3), (S3, S1), (S3, S2)] {
        cluster.sim_mut().unwrap().world_mut().cut(from, to);
    }
    cluster.must_remove_peer(FIRST, S3);
    assert!(cluster.is_running(S3));
}

#[test]
fn a_selected_region_is_checked_alone() {
    let (mut cluster, _) = lagging();
    for healthy in [cluster.get_region("a").id, FIRST] {
        cluster.turn_to(healthy);
        cluster.must_agree();
        cluster.logs_are_bounded(20);
        cluster.barrier_on(S3);
    }
    fails(|| cluster.must_agree_in_all_regions()).says(&["the same entries"]);
}

#[test]
fn stores_without_a_peer_do_not_count() {
    let mut cluster = Cluster::sim(5, 1);
    let region = cluster.must_split("m").id;
    cluster.must_remove_peer(region, StoreId(4));
    cluster.must_remove_peer(region, StoreId(5));
    cluster.barrier_on(StoreId(5));
    cluster.change_stores(&StoreChange::Replicas(3));
    cluster.turn_to(region);
    cluster.must_leave(StoreId(5));

    cluster.stop_server(S1);
    assert_ne!(cluster.wait_leader(), S1);
    cluster.must_agree();
}

#[test]
fn a_store_can_leave_while_it_is_down() {
    let mut cluster = Cluster::sim(3, 1);
    cluster.must_join(None);
    cluster.stop_server(S3);
    cluster.must_leave(S3);
    assert!(!cluster.get_stores_of_region(FIRST).contains(&S3));
}

#[test]
fn a_filter_may_name_a_region_that_comes_and_goes_but_no_other() {
    let run = |region| {
        let mut cluster = without_pages(SimOptions::new(3, 1));
        cluster.add_filter(Drop(Which::all().region(region).times(1)));
        let right = cluster.must_split("m").id;
        cluster.must_merge(right);
        cluster.run_for(ms(1000));
        let leader = cluster.wait_leader();
        cluster.stop_server(cluster.others(leader)[0]);
        right
    };
    run(run(FIRST));
    Failed::of(panic_of(|| _ = run(RegionId(99))).0).says(&["there is no region 99"]);
}
