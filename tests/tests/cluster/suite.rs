//! TinyKV's tests by name ([`harness::generic::SUITE`]). All of them run on simulated clusters.
//! With real threads and files, there are only those of each part with all faults, or with the most
//! clients. Those with restarts also run on threads and simulated disks, as `power_*`.
//!
//! `cargo tinykv` runs the tests of `cluster` with `sim_` in the name. It uses the feature `sim`,
//! so it doesn't compile the server, and shares its libraries with `cargo lab` and `cargo play`.
//! `.ci/run full` sets `SUITE_SEEDS=3`. For a long search, take the most demanding tests:
//! `SUITE_SEEDS=1000 cargo test --release --test cluster sim_snapshot_unreliable`.

use harness::cluster::{Cluster, ClusterBackend, StopMode, ThreadOptions};
use harness::generic::{Generic, test};
use kv_db::{KvCallback, Op};
use raftstore::{RegionId, StoreId, Unknown, disk};

/// Runs a test with the seed `SUITE_FIRST`, or with `SUITE_SEEDS` from there. Without the latter, a
/// test with many clients takes one round rather than three.
fn on_sim(name: &str) {
    let number = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().expect("a number"));
    let (test, first, seeds) =
        (test(name), number("SUITE_FIRST").unwrap_or(0), number("SUITE_SEEDS"));
    let rounds = if seeds.is_none() && test.clients > 5 { 1 } else { 3 };

    for seed in first..first + seeds.unwrap_or(1) {
        let snapshots = test.on_sim_with(Generic { rounds, ..test.generic(seed) });
        let needs_one = name.contains("Snapshot") || name.contains("ConfChange");
        assert!(snapshots > 0 || !needs_one, "seed {seed} has installed no snapshot");
    }
}

fn on_threads(name: &str) {
    test(name).on_threads(1);
}

fn with_power_cuts(name: &str) {
    test(name).on_threads_and_sim_disks(1);
}

/// Declares tests, each with its name in TinyKV. `cargo tinykv` also runs the long ones.
macro_rules! suite {
    ($run:ident, is_long: $is_long:tt, $($test:ident $name:literal)*) => {
        $(#[test]
        #[cfg_attr(all($is_long, feature = "stores"), ignore = "long")]
        fn $test() {
            $run($name);
        })*
    };
}

suite! { on_sim, is_long: false,
    sim_basic_2b "Basic2B"
    sim_concurrent_2b "Concurrent2B"
    sim_unreliable_2b "Unreliable2B"
    sim_many_partitions_one_client_2b "ManyPartitionsOneClient2B"
    sim_many_partitions_many_clients_2b "ManyPartitionsManyClients2B"
    sim_persist_one_client_2b "PersistOneClient2B"
    sim_persist_concurrent_2b "PersistConcurrent2B"
    sim_persist_concurrent_unreliable_2b "PersistConcurrentUnreliable2B"
    sim_persist_partition_2b "PersistPartition2B"
    sim_persist_partition_unreliable_2b "PersistPartitionUnreliable2B"
    sim_snapshot_recover_2c "SnapshotRecover2C"
    sim_snapshot_recover_many_clients_2c "SnapshotRecoverManyClients2C"
    sim_snapshot_unreliable_2c "SnapshotUnreliable2C"
    sim_snapshot_unreliable_recover_2c "SnapshotUnreliableRecover2C"
    sim_snapshot_unreliable_recover_concurrent_partition_2c "SnapshotUnreliableRecoverConcurrentPartition2C"
    sim_conf_change_recover_3b "ConfChangeRecover3B"
    sim_conf_change_unreliable_3b "ConfChangeUnreliable3B"
    sim_split_recover_3b "SplitRecover3B"
}

suite! { on_sim, is_long: true,
    sim_conf_change_recover_many_clients_3b "ConfChangeRecoverManyClients3B"
    sim_conf_change_unreliable_recover_3b "ConfChangeUnreliableRecover3B"
    sim_conf_change_snapshot_unreliable_recover_3b "ConfChangeSnapshotUnreliableRecover3B"
    sim_conf_change_snapshot_unreliable_recover_concurrent_partition_3b
        "ConfChangeSnapshotUnreliableRecoverConcurrentPartition3B"
    sim_split_recover_many_clients_3b "SplitRecoverManyClients3B"
    sim_split_unreliable_3b "SplitUnreliable3B"
    sim_split_unreliable_recover_3b "SplitUnreliableRecover3B"
    sim_split_conf_change_snapshot_unreliable_recover_3b "SplitConfChangeSnapshotUnreliableRecover3B"
    sim_split_conf_change_snapshot_unreliable_recover_concurrent_partition_3b
        "SplitConfChangeSnapshotUnreliableRecoverConcurrentPartition3B"
}

suite! { on_threads, is_long: true,
    threads_split_conf_change_snapshot_unreliable_recover_concurrent_partition_3b
        "SplitConfChangeSnapshotUnreliableRecoverConcurrentPartition3B"
    threads_concurrent_2b "Concurrent2B"
    threads_persist_partition_unreliable_2b "PersistPartitionUnreliable2B"
    threads_snapshot_recover_many_clients_2c "SnapshotRecoverManyClients2C"
    threads_snapshot_unreliable_recover_concurrent_partition_2c "SnapshotUnreliableRecoverConcurrentPartition2C"
    threads_conf_change_recover_many_clients_3b "ConfChangeRecoverManyClients3B"
    threads_conf_change_snapshot_unreliable_recover_concurrent_partition_3b
        "ConfChangeSnapshotUnreliableRecoverConcurrentPartition3B"
}

suite! { with_power_cuts, is_long: false,
    power_persist_one_client_2b "PersistOneClient2B"
    power_persist_concurrent_2b "PersistConcurrent2B"
    power_persist_concurrent_unreliable_2b "PersistConcurrentUnreliable2B"
    power_persist_partition_2b "PersistPartition2B"
    power_persist_partition_unreliable_2b "PersistPartitionUnreliable2B"
    power_snapshot_recover_2c "SnapshotRecover2C"
    power_snapshot_recover_many_clients_2c "SnapshotRecoverManyClients2C"
    power_snapshot_unreliable_recover_2c "SnapshotUnreliableRecover2C"
    power_snapshot_unreliable_recover_concurrent_partition_2c "SnapshotUnreliableRecoverConcurrentPartition2C"
}

suite! { with_power_cuts, is_long: true,
    power_conf_change_recover_3b "ConfChangeRecover3B"
    power_split_recover_3b "SplitRecover3B"
    power_conf_change_recover_many_clients_3b "ConfChangeRecoverManyClients3B"
    power_conf_change_unreliable_recover_3b "ConfChangeUnreliableRecover3B"
    power_conf_change_snapshot_unreliable_recover_3b "ConfChangeSnapshotUnreliableRecover3B"
    power_conf_change_snapshot_unreliable_recover_concurrent_partition_3b
        "ConfChangeSnapshotUnreliableRecoverConcurrentPartition3B"
    power_split_recover_many_clients_3b "SplitRecoverManyClients3B"
    power_split_unreliable_recover_3b "SplitUnreliableRecover3B"
    power_split_conf_change_snapshot_unreliable_recover_3b "SplitConfChangeSnapshotUnreliableRecover3B"
    power_split_conf_change_snapshot_unreliable_recover_concurrent_partition_3b
        "SplitConfChangeSnapshotUnreliableRecoverConcurrentPartition3B"
}

#[test]
fn power_loss_on_threads_drops_what_was_not_synced_and_silences_the_store() {
    let mut cluster = Cluster::threaded_on_sim_disks(ThreadOptions::new(3));
    let store = StoreId(1);
    cluster.must_put("key", "kept");
    cluster.stop_server(store);
    let file = cluster.disk(store).unwrap().create("note").unwrap();
    file.write_at(0, b"unsynced").unwrap();

    for (how, note) in [(StopMode::Kill, &b"unsynced"[..]), (StopMode::PowerLoss, b"")] {
        cluster.start_server(store);
        cluster.stop_all(how);
        assert_eq!(disk::read(&*cluster.disk(store).unwrap(), "note").unwrap().unwrap(), note);
    }

    // A store that shuts down would refuse this write, for which it has found no leader.
    cluster.start_server(store);
    let (callback, answer) = KvCallback::pair();
    ClusterBackend::route(
        &mut *cluster,
        store,
        RegionId::FIRST,
        Op::put("a", "b").into(),
        callback,
    );
    cluster.crash_server(store);
    assert_eq!(answer.recv().unwrap(), Err(Unknown::LeaderLost.into()));

    cluster.stores().into_iter().for_each(|store| cluster.start_server(store));
    cluster.must_get("key", "kept");
}

/// When a process is killed, the page cache preserves all of its writes, synced or not.
#[test]
fn sim_killed_and_partitioned_and_unreliable() {
    for seed in 1000..1003 {
        let generic = test("PersistPartitionUnreliable2B").generic(seed);
        Generic { crash: Some(StopMode::Kill), ..generic }.run(&mut Cluster::sim(5, seed));
    }
}

/// The same with clients that can retry requests, thanks to sessions.
#[test]
fn sim_persist_partition_unreliable_exactly_once() {
    for seed in 2000..2003 {
        let generic = test("PersistPartitionUnreliable2B").generic(seed);
        Generic { exactly_once: true, ..generic }.run(&mut Cluster::sim(5, seed));
    }
}
