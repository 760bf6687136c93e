//! Failures that other systems had, and that only occur in a cluster. The name of each test starts
//! with the id in `tests/FAILURES.md`.

use std::collections::BTreeSet;

use bytes::Bytes;
use harness::cluster::Cluster;
use harness::filter::{Drop, Which};
use harness::generic::Generic;
use harness::sim::{SimOptions, ms};
use kv_db::{Op, OpResult};
use raftstore::{StoreId, Unknown};

/// Three stores that retain almost no log for a stopped store.
fn forgetful(seed: u64) -> Cluster {
    Cluster::simulated(SimOptions {
        log_gc_count_limit: 10,
        compact_entries: 10,
        checkpoint_bytes: 64,
        ..SimOptions::new(3, seed)
    })
}

fn others(cluster: &Cluster, than: StoreId) -> Vec<StoreId> {
    cluster.stores().into_iter().filter(|&id| id != than).collect()
}

/// Cuts off `away`, and lets the logs of the others grow.
fn leave_behind(cluster: &mut Cluster, away: StoreId) {
    let has = cluster.status(away).map_or(0, |status| status.last);
    for n in 0..60 {
        cluster.must_put(format!("more {n}"), "value");
    }
    let rest = others(cluster, away);
    cluster.wait_for("the log to go on", |cluster| {
        let gone = |&id: &StoreId| cluster.status(id).is_some_and(|s| s.compacted > has);
        rest.iter().all(gone).then_some(())
    });
}

/// K2: a command of a deposed leader is committed by its successor, and then returned to it as part
/// of a snapshot. The client must be told exactly once that the outcome is unknown. (The command
/// did take effect.)
#[test]
fn k2_a_command_that_a_snapshot_overtakes_is_answered_unknown() {
    for seed in 0..5 {
        let mut cluster = forgetful(seed);
        cluster.must_put("n", "0");
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        cluster.add_filter(Drop(Which::all().to(old)));
        let ticket = cluster.submit(old, Op::add("n", 1).into());
        cluster.run_for(ms(20));
        cluster.wait_leader_among(&rest);
        cluster.isolate(old);
        leave_behind(&mut cluster, old);
        cluster.heal();
        let answer = cluster.wait_for("an answer", |cluster| {
            std::iter::from_fn(|| cluster.poll()).find(|(of, _)| *of == ticket)
        });
        assert_eq!(answer.1, Err(Unknown::Overtaken.into()), "seed {seed}");
        cluster.must_get("n", "1");
        cluster.must_agree();
    }
}

/// K6: a read that waits for an index must be answered after installing a snapshot that covers it.
/// It can't wait for another entry.
#[test]
fn k6_a_read_that_waits_is_woken_by_a_snapshot() {
    for seed in 0..5 {
        let mut cluster = forgetful(seed);
        cluster.must_put("k", "old");
        let leader = cluster.wait_leader();
        let away = others(&cluster, leader)[0];
        cluster.barrier_on(away);
        cluster.isolate(away);
        cluster.must_put("k", "new");
        leave_behind(&mut cluster, away);
        cluster.heal();
        let installed = |cluster: &Cluster| {
            cluster.counters(away).map_or(0, |counters| counters.snapshots_installed)
        };
        // Without knowing the leader, a store can't start a read.
        cluster.wait_for("news of the leader", |cluster| cluster.status(away)?.leader.map(drop));
        assert_eq!(installed(&cluster), 0, "too late to ask");
        let answer = cluster.call_within(away, Op::get("k").into(), ms(5000));
        let value = OpResult::Value(Some(Bytes::from("new")));
        assert_eq!(answer.map(|response| response.results), Ok(vec![value]), "seed {seed}");
        assert!(installed(&cluster) > 0, "no snapshot was installed");
    }
}

/// I7: leases and timeouts are measured in ticks, and clocks may be up to 50% too fast or too slow.
/// Reads must still be linearizable.
#[test]
fn i7_clocks_that_drift_make_no_read_stale() {
    for seed in 0..4 {
        let options = SimOptions { drift_percent: 50, ..SimOptions::new(5, seed) };
        let mut cluster = Cluster::simulated(options);
        let generic = Generic { clients: 3, partitions: true, rounds: 2, ..Generic::new(seed) };
        generic.run(&mut cluster);
    }
}

/// I10: once a follower has returned a value, no store may return an older one.
#[test]
fn i10_reads_never_go_back_across_stores() {
    for seed in 0..5 {
        let options = SimOptions { apply: 1..5000, ..SimOptions::new(3, seed) };
        let mut cluster = Cluster::simulated(options);
        cluster.must_put("n", "0");
        let mut seen = 0;
        for round in 0..60 {
            let leader = cluster.wait_leader();
            // It stays in flight while others read.
            cluster.submit(leader, Op::add("n", 1).into());
            cluster.run_for(round * 37 % 1500);
            let asked = cluster.stores()[round as usize % 3];
            let Ok(response) = cluster.call_command(asked, Op::get("n").into()) else { continue };
            let [OpResult::Value(Some(text))] = &response.results[..] else {
                panic!("{response:?}");
            };
            let n: u64 = std::str::from_utf8(text).expect("text").parse().expect("a number");
            assert!(n >= seen, "seed {seed}: {asked:?} answers {n} after {seen}");
            seen = n;
        }
        assert!(seen > 20, "seed {seed}: only {seen} were seen");
    }
}

/// L4: when a leader dies after accepting a command, it must not have reported it as failed.
#[test]
fn l4_a_leader_that_dies_has_not_refused_what_it_accepted() {
    let mut took_effect = BTreeSet::new();
    for seed in 0..40 {
        let mut cluster = Cluster::sim(3, seed);
        cluster.must_put("n", "0");
        let leader = cluster.wait_leader();
        let ticket = cluster.submit(leader, Op::add("n", 1).into());
        cluster.run_for(seed * 20);
        cluster.crash_server(leader);
        let answer = cluster.wait_for("an answer", |cluster| {
            std::iter::from_fn(|| cluster.poll()).find(|(of, _)| *of == ticket)
        });
        let n = cluster.get("n").expect("it was put");
        match answer.1 {
            Ok(_) => assert_eq!(n, "1", "seed {seed}"),
            Err(why) => {
                let is_true = why.is_unknown() || n == "0";
                assert!(is_true, "seed {seed}: {why}, and it is {n:?}");
            }
        }
        took_effect.insert(n);
        cluster.start_server(leader);
        cluster.must_agree();
    }
    assert_eq!(took_effect.len(), 2, "it always ends the same way: {took_effect:?}");
}
