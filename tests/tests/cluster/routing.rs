//! Requests to stores that don't lead.

use harness::cluster::Cluster;
use harness::sim::ms;
use kv_db::{Error, Op, OpResult};
use raftstore::{Refusal, StoreId, VERSION};

fn every_store_takes_writes(cluster: &mut Cluster) {
    cluster.must_put("ready", "yes");
    for store in cluster.stores() {
        let value = store.to_string();
        cluster.wait_for("a write", |cluster| {
            cluster.route_within(store, Op::put("k", value.clone()).into(), ms(20_000)).ok()
        });
        cluster.must_get("k", value);
    }

    cluster.wait_for("the latest version", |cluster| {
        let mut statuses = cluster.stores().into_iter().map(|store| cluster.status(store));
        statuses.all(|it| it.is_some_and(|it| it.region.version == VERSION)).then_some(())
    });
}

on_both_backends! {
    every_store_takes_writes: sim_every_store_takes_writes, threads_every_store_takes_writes;
}

fn with_follower(seed: u64) -> (Cluster, StoreId, StoreId) {
    let mut cluster = Cluster::sim(3, seed);
    cluster.must_put("ready", "yes");
    let leader = cluster.wait_leader();
    (cluster, leader, StoreId(leader.0 % 3 + 1))
}

#[test]
fn a_peer_that_is_asked_directly_names_the_leader() {
    let (mut cluster, leader, follower) = with_follower(1);
    let answer = cluster.call_command(follower, Op::put("k", "v").into());
    assert_eq!(answer, Err(Refusal::NotLeader { leader: Some(leader) }.into()));
}

#[test]
fn a_write_waits_for_the_next_leader() {
    for seed in 0..10 {
        let (mut cluster, leader, follower) = with_follower(seed);
        cluster.stop_server(leader);
        cluster.run_for(ms(30));
        let answer = cluster.route_within(follower, Op::add("n", 1).into(), ms(1000));
        assert_eq!(answer.unwrap().results, [OpResult::Integer(1)]);
    }
}

#[test]
fn only_the_memory_of_the_leader_counts_and_deletes_are_always_admitted() {
    let (mut cluster, leader, follower) = with_follower(1);
    let mut ask = |limited, op: Op| {
        cluster.sim_mut().expect("simulated").limit_memory(limited, Some(0));
        cluster.route_within(follower, op.into(), ms(1000)).map(drop)
    };

    assert_eq!(ask(follower, Op::put("k", "v")), Ok(()));
    assert_eq!(ask(leader, Op::put("more", "v")), Err(Error::OutOfMemory));
    assert_eq!(ask(leader, Op::delete("k")), Ok(()));
    cluster.must_get_none("more");
}

#[test]
#[ignore = "long"]
fn a_rolling_restart_causes_no_error_on_the_other_stores() {
    for seed in 0..20 {
        let (mut cluster, ..) = with_follower(seed);
        let mut asked = 0;
        for _ in 0..3 {
            let leader = cluster.wait_leader();
            let others = cluster.stores().into_iter().filter(|store| *store != leader);
            let others: Vec<StoreId> = others.collect();

            for step in 0..200 {
                if step == 20 {
                    cluster.sim_mut().expect("simulated").shut_down(leader);
                }
                cluster.route(others[step % 2], Op::add("n", 1).into());
                asked += 1;
                cluster.run_for(if step < 100 { 100 } else { ms(3) });
            }
            cluster.run_for(ms(200));
            assert!(!cluster.is_running(leader), "seed {seed}");

            let answers: Vec<_> = std::iter::from_fn(|| cluster.poll()).collect();
            let error = answers.iter().find(|(_, answer)| answer.is_err());
            assert_eq!((answers.len(), error), (200, None), "seed {seed}");
            cluster.start_server(leader);
            cluster.barrier_on(leader);
        }
        cluster.must_get("n", format!("{asked}"));
    }
}
