//! A leader's crash costs the clients of the other stores a moment, and no error.

use std::collections::BTreeMap;

use harness::cluster::{Cluster, Ticket};
use harness::sim::{SimOptions, SimWorld, Subject, Time, ms};
use kv_db::{Op, OpResult};
use raftstore::{RegionId, StoreId};

const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);
const TICK: Time = ms(10);
const ELECTION_TIMEOUT: Time = 10 * TICK;

/// Each increments a counter of its own through one store, without a session.
#[derive(Default)]
struct Clients {
    /// The store and the key of each request in flight, and the number that it must return.
    waiting: BTreeMap<Ticket, (StoreId, String, i64)>,
    /// When each increment was answered.
    answered: Vec<Time>,
}

impl Clients {
    fn ask(&mut self, cluster: &mut Cluster, store: StoreId, key: String, count: i64) {
        let ticket = cluster.route(store, Op::add(key.clone(), 1).into());
        self.waiting.insert(ticket, (store, key, count));
    }

    fn run_for(&mut self, cluster: &mut Cluster, time: Time) {
        let until = cluster.now() + time;
        while cluster.now() < until {
            cluster.advance(until);
            while let Some((ticket, answer)) = cluster.poll() {
                let (store, key, count) = self.waiting.remove(&ticket).expect("it was asked");
                let results = answer.map(|response| response.results);
                assert_eq!(results, Ok(vec![OpResult::Integer(count)]), "{key}");
                self.answered.push(cluster.now());
                self.ask(cluster, store, key, count + 1);
            }
        }
    }
}

/// Returns a cluster in which S1 leads all regions. With an odd seed, there are several.
fn led_by_s1(stores: u64, seed: u64) -> Cluster {
    let mut options = SimOptions::new(stores, seed);
    // If a message takes longer than a tick, two turns can overlap and split the vote.
    options.net.slow_permille = 0;
    let mut cluster = Cluster::simulated(options);
    cluster.ignore_history();
    let split = (seed % 2 == 1).then(|| cluster.must_split("m").id);
    for region in [RegionId::FIRST, cluster.get_region("a").id].into_iter().chain(split) {
        cluster.must_transfer_leader(region, S1);
    }
    cluster.run_for(2 * ELECTION_TIMEOUT);
    cluster
}

fn world(cluster: &mut Cluster) -> &mut SimWorld<impl Subject> {
    cluster.sim_mut().expect("simulated").world_mut()
}

/// Lets S1 fail while it leads all regions, and returns the longest time without an answer.
fn gap(seed: u64, fail: fn(&mut Cluster)) -> Time {
    let mut cluster = led_by_s1(if seed % 4 == 3 { 5 } else { 3 }, seed);
    let keys = ["a", "b", "y", "z"];
    let mut clients = Clients::default();
    for store in cluster.stores().into_iter().filter(|store| *store != S1) {
        keys.iter().for_each(|key| clients.ask(&mut cluster, store, format!("{key}{store}"), 1));
    }
    clients.run_for(&mut cluster, 2 * TICK + seed * 997 % TICK);
    fail(&mut cluster);
    clients.answered = vec![cluster.now()];
    let interrupted: Vec<Ticket> = clients.waiting.keys().copied().collect();

    while interrupted.iter().any(|ticket| clients.waiting.contains_key(ticket)) {
        clients.run_for(&mut cluster, TICK);
    }
    // If a write were executed twice, the next one would show it.
    clients.run_for(&mut cluster, 3 * TICK);
    clients.answered.windows(2).map(|pair| pair[1] - pair[0]).max().expect("some were answered")
}

#[test]
fn a_killed_leader_is_replaced_within_a_few_ticks() {
    for seed in 0..40 {
        let gap = gap(seed, |cluster| cluster.stop_server(S1));
        assert!(gap <= 7 * TICK, "seed {seed}: {gap} µs");
    }
}

#[test]
fn a_leader_without_power_or_a_frozen_one_costs_a_timeout_but_no_error() {
    let faults: [fn(&mut Cluster); 2] = [
        |cluster| cluster.crash_server(S1),
        |cluster| {
            // It wakes with old requests while the clients still run.
            let until = cluster.now() + 3 * ELECTION_TIMEOUT / 2;
            world(cluster).pause(S1, until);
        },
    ];
    for (seed, fault) in (0..8).flat_map(|seed| faults.map(|fault| (seed, fault))) {
        let gap = gap(seed, fault);
        assert!(gap >= ELECTION_TIMEOUT - 3 * TICK, "seed {seed}: {gap} µs");
    }
}

#[test]
fn a_followers_sync_delays_the_election_but_does_not_split_the_vote() {
    for seed in 0..32 {
        let mut cluster = led_by_s1(3, seed);
        let region = cluster.get_region("a").id;
        cluster.turn_to(region);
        let term = |cluster: &Cluster| cluster.status(S2).expect("a replica").term;
        let before = term(&cluster);

        // With several regions, the sync is for another one than that which we watch.
        let (slow, until) = (StoreId(2 + seed / 2 % 2), cluster.now() + TICK * (3 + seed / 8));
        world(&mut cluster).hang_disk(slow, until);
        cluster.route(S1, Op::put("z", "v").into());
        cluster.run_for(TICK);
        cluster.stop_server(S1);

        cluster.run_for(until + 3 * TICK - cluster.now());
        let leader = cluster.status(S2).expect("a replica").leader;
        assert!(leader.is_some_and(|it| it != S1) && term(&cluster) == before + 1, "seed {seed}");
    }
}

#[test]
fn an_election_does_not_wait_for_a_voter_that_it_can_do_without() {
    let mut cluster = led_by_s1(5, 0);
    let until = cluster.now() + ELECTION_TIMEOUT;
    world(&mut cluster).hang_disk(S2, until);
    cluster.must_put("k", "v");
    cluster.stop_server(S1);
    cluster.run_for(5 * TICK);
    assert!(cluster.leader_of(RegionId::FIRST).is_some_and(|it| it > S2));
}

#[test]
fn the_clients_of_a_follower_do_not_wait_for_a_leader_whose_disk_stalls() {
    for seed in [0, 2, 4] {
        let (mut cluster, mut clients) = (led_by_s1(3, seed), Clients::default());
        let until = cluster.now() + ELECTION_TIMEOUT - 2 * TICK;
        world(&mut cluster).hang_disk(S1, until);
        (0..20).for_each(|n| clients.ask(&mut cluster, S2, format!("k{n}"), 1));
        clients.run_for(&mut cluster, ELECTION_TIMEOUT - 3 * TICK);

        let applied = |store| cluster.status(store).expect("a replica").applied;
        assert!(applied(S2) > applied(S1) && clients.answered.len() >= 20, "seed {seed}");
    }
}
