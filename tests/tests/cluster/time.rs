//! Keys that expire while wall clocks are wrong.

use harness::cluster::Cluster;
use harness::sim::{Time, ms};
use kv_db::{Cf, Condition, Expiry, Op, OpResult, Request};
use raftstore::StoreId;

const SECOND: Time = ms(1000);
const YEAR: i64 = 365 * 86_400 * 1_000_000;

/// Runs a scenario on clusters whose first store leads.
fn on_clusters(stores: u64, scenario: impl Fn(&mut Cluster)) {
    for seed in 0..5 {
        let mut cluster = Cluster::sim(stores, seed);
        cluster.transfer_leader(StoreId(1));
        cluster.must_put("ready", "yes");
        scenario(&mut cluster);
    }
}

fn set_clock(cluster: &mut Cluster, store: u64, error: i64) {
    cluster.sim_mut().expect("simulated").world_mut().set_clock(StoreId(store), error);
}

fn set_all_clocks(cluster: &mut Cluster, error: i64) {
    cluster.stores().into_iter().for_each(|store| set_clock(cluster, store.0, error));
}

/// Returns the real time of day this many seconds from now, in milliseconds.
fn wall_in(cluster: &mut Cluster, seconds: u64) -> u64 {
    cluster.sim_mut().expect("simulated").world().wall_time() / 1000 + seconds * 1000
}

/// Sets a key unless it exists, and returns whether it did.
fn lock(cluster: &mut Cluster, key: &'static str, expiry: Expiry) -> bool {
    let op = Op::PutExpiring {
        key: key.into(),
        value: "v".into(),
        condition: Condition::IfAbsent,
        expected: None,
        expiry,
        return_old: false,
    };
    cluster.request(op).results == [OpResult::Put { written: true, old: None }]
}

/// Sets "for" and "until", which both expire after this time. Returns when that is.
fn lock_both(cluster: &mut Cluster, seconds: u64) -> Time {
    let (end, wall) = (cluster.now() + seconds * SECOND, wall_in(cluster, seconds));
    assert!(lock(cluster, "for", Expiry::After(seconds * 1000)));
    assert!(lock(cluster, "until", Expiry::At(wall)));
    end
}

/// On every running store, the keys must exist shortly before `end`, and not a second after it.
fn must_expire_at(cluster: &mut Cluster, keys: &[&'static str], end: Time) {
    for (at, exists) in [(end - ms(300), true), (end + SECOND, false)] {
        assert!(cluster.now() < at, "the scenario takes too long");
        cluster.run_for(at - cluster.now());

        for store in cluster.stores() {
            if cluster.is_running(store) {
                let request = Request::new(keys.iter().map(|key| Op::exists(*key)).collect());
                let results = cluster.route_within(store, request, SECOND).expect("a read").results;
                assert_eq!(results, vec![OpResult::Exists(exists); keys.len()], "on {store:?}");
            }
        }
    }
}

fn expires_at(cluster: &mut Cluster, key: &'static str) -> u64 {
    match cluster.request(Op::ExpiresAt { key: key.into(), remaining: false }).results[..] {
        [OpResult::Integer(at @ 0..)] => at.cast_unsigned(),
        ref other => panic!("{other:?}"),
    }
}

fn restart_all(cluster: &mut Cluster, down_for: Time, again: &[u64]) {
    cluster.stores().into_iter().for_each(|store| cluster.crash_server(store));
    cluster.run_for(down_for);
    again.iter().for_each(|store| cluster.start_server(StoreId(*store)));
}

#[test]
fn the_clock_of_the_leader_alone_changes_nothing() {
    for error in [YEAR, -YEAR] {
        on_clusters(3, |cluster| {
            set_clock(cluster, 1, error);
            cluster.run_for(2 * SECOND);
            let end = lock_both(cluster, 4);
            cluster.run_for(2 * SECOND);
            set_clock(cluster, 1, 0);
            must_expire_at(cluster, &["for", "until"], end);
        });
    }
}

#[test]
fn a_follower_whose_clock_is_or_was_wrong_can_lead() {
    for later_error in [0, YEAR, -YEAR] {
        on_clusters(3, |cluster| {
            let end = lock_both(cluster, 6);
            set_clock(cluster, 3, YEAR);
            cluster.run_for(2 * SECOND);
            set_clock(cluster, 3, later_error);

            cluster.transfer_leader(StoreId(3));
            assert!(!lock(cluster, "for", Expiry::Never), "the lock has a second owner");
            cluster.stop_server(StoreId(1));
            must_expire_at(cluster, &["for", "until"], end);
        });
    }
}

#[test]
fn the_time_during_which_all_stores_are_down_counts() {
    for error in [0, YEAR, -YEAR] {
        on_clusters(3, |cluster| {
            let end = lock_both(cluster, 20);
            assert!(lock(cluster, "short", Expiry::After(5000)));
            let before = expires_at(cluster, "for");

            set_clock(cluster, 2, error);
            restart_all(cluster, 17 * SECOND, &[1, 2, 3]);
            cluster.must_get_none("short");
            assert_eq!(expires_at(cluster, "for"), before);
            must_expire_at(cluster, &["for", "until"], end);
        });
    }
}

/// The two clocks can't tell how long the stores were down. Three can, but by then it's too late.
#[test]
fn a_lock_survives_that_the_cluster_learns_how_long_it_was_down() {
    on_clusters(3, |cluster| {
        set_clock(cluster, 2, -YEAR);
        restart_all(cluster, 60 * SECOND, &[1, 2]);
        cluster.must_put("ready", "again");
        let end = lock_both(cluster, 10);

        restart_all(cluster, 0, &[1, 2, 3]);
        cluster.must_put("ready", "with all");
        must_expire_at(cluster, &["for", "until"], end);
    });
}

#[test]
fn a_step_of_all_clocks_leaves_durations_alone() {
    for (stores, error) in [(1, YEAR), (3, YEAR), (3, -YEAR)] {
        on_clusters(stores, |cluster| {
            let end = cluster.now() + 8 * SECOND;
            assert!(lock(cluster, "for", Expiry::After(8000)));
            let before = expires_at(cluster, "for");

            set_all_clocks(cluster, error);
            cluster.run_for(2 * SECOND);
            let moved = expires_at(cluster, "for").cast_signed() - before.cast_signed();
            assert!(moved.abs_diff(error / 1000) < 10, "{moved} ms");

            cluster.transfer_leader(StoreId(stores));
            must_expire_at(cluster, &["for"], end);
        });
    }
}

#[test]
fn a_time_of_day_is_right_again_once_the_clocks_are() {
    for error in [10_000_000, -YEAR] {
        on_clusters(3, |cluster| {
            set_all_clocks(cluster, error);
            cluster.run_for(2 * SECOND);
            let (end, wall) = (cluster.now() + 15 * SECOND, wall_in(cluster, 15));
            assert!(lock(cluster, "before", Expiry::At(wall)));

            set_all_clocks(cluster, 0);
            cluster.run_for(2 * SECOND);
            assert!(lock(cluster, "after", Expiry::At(wall)));
            assert_eq!(["before", "after"].map(|key| expires_at(cluster, key)), [wall; 2]);
            must_expire_at(cluster, &["before", "after"], end);
        });
    }
}

#[test]
fn a_store_that_was_started_in_the_future_comes_back() {
    on_clusters(1, |cluster| {
        set_clock(cluster, 1, YEAR);
        restart_all(cluster, 0, &[1]);
        let end = cluster.now() + 5 * SECOND;
        assert!(lock(cluster, "for", Expiry::After(5000)));

        set_clock(cluster, 1, 0);
        restart_all(cluster, 0, &[1]);
        let wall = wall_in(cluster, 5);
        assert!(lock(cluster, "until", Expiry::At(wall)));
        must_expire_at(cluster, &["for", "until"], end);
    });
}

#[test]
#[ignore = "long"]
fn an_expired_key_never_returns() {
    on_clusters(3, |cluster| {
        let wall = wall_in(cluster, 3600);
        let put = |n: u32| Op::PutExpiring {
            key: format!("key {n}").into(),
            value: "v".into(),
            condition: Condition::None,
            expected: None,
            expiry: Expiry::At(wall),
            return_old: false,
        };
        cluster.request(Request::new((0..100).map(put).collect()));

        set_all_clocks(cluster, YEAR);
        cluster.wait_for("the keys to expire", |it| it.get("key 0").is_none().then_some(()));
        set_all_clocks(cluster, 0);
        restart_all(cluster, 0, &[1, 2, 3]);
        cluster.run_for(2 * SECOND);
        assert_eq!(cluster.request(Op::count()).results, [OpResult::Count(1)]);
    });
}

#[test]
fn the_leader_deletes_expired_keys_that_are_never_read() {
    on_clusters(3, |cluster| {
        assert!(lock(cluster, "for", Expiry::After(100)));
        cluster.must_get_on(StoreId(2), "for", "v");
        cluster.run_for(2 * SECOND);
        for store in cluster.stores() {
            assert_eq!(cluster.peek(store, Cf::Default, b"for"), None);
        }
    });
}
