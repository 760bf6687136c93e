//! Stores that stop gracefully.

use harness::cluster::Cluster;
use harness::sim::ms;
use kv_db::{Error, Op};
use raftstore::node::ready_loop::state::QUIET_MICROS;
use raftstore::{Refusal, RegionId, StoreId};

fn shut_down(cluster: &mut Cluster, store: StoreId) {
    cluster.sim_mut().expect("simulated").shut_down(store);
}

#[test]
fn a_leader_completes_its_commands_and_hands_over() {
    for seed in 0..20 {
        let mut cluster = Cluster::sim(3, seed);
        cluster.must_put("first", "v");
        let leader = cluster.wait_leader();

        let before = cluster.submit(leader, Op::put("before", "v").into());
        shut_down(&mut cluster, leader);
        let after = cluster.submit(leader, Op::put("after", "v").into());
        // Less than an election timeout.
        cluster.run_for(ms(60));

        let mut answers: Vec<_> = std::iter::from_fn(|| cluster.poll()).collect();
        answers.sort_by_key(|(ticket, _)| *ticket);
        let answers: Vec<_> = answers.into_iter().map(|(of, it)| (of, it.map(drop))).collect();
        let refused = Err(Error::Refused(Refusal::ShuttingDown));
        assert_eq!(answers, [(before, Ok(())), (after, refused)], "seed {seed}");
        assert_ne!(cluster.leader_of(RegionId::FIRST).unwrap_or(leader), leader, "seed {seed}");

        // Other stores may still be forwarding requests to it.
        cluster.run_for(QUIET_MICROS);
        assert!(!cluster.is_running(leader), "seed {seed}");
        cluster.start_server(leader);
        cluster.must_get_on(leader, "before", "v");
    }
}

#[test]
fn a_leader_without_a_successor_stops_after_the_timeout() {
    let mut cluster = Cluster::sim(3, 1);
    cluster.must_put("first", "v");
    let leader = cluster.wait_leader();
    cluster.isolate(leader);
    cluster.submit(leader, Op::put("stuck", "v").into());
    cluster.sim_mut().expect("simulated").world_mut().hang_disk(leader, ms(60_000));

    shut_down(&mut cluster, leader);
    cluster.run_for(ms(50));
    assert!(cluster.is_running(leader), "it still tries to hand over");
    cluster.run_for(ms(1000));
    assert!(!cluster.is_running(leader));
    assert!(matches!(cluster.poll(), Some((_, Err(Error::Unknown(_))))));
}
