//! How long a write takes under load, in simulated time, with a slow disk for each store.

use std::collections::BTreeMap;

use harness::cluster::{Cluster, Patience};
use harness::sim::{NetOptions, SimOptions, Time, ms};
use kv_db::Op;

const ROUND_TRIP: Time = 400;
const SYNCS: [Time; 2] = [ms(1), ms(4)];

/// At most one write begins in each step, so clients that were answered together return in turn.
const STEP: Time = 2;

/// Returns the latencies of a run in ascending order, in percent of one sync and one round trip.
/// `begins` gets the number of writes in flight at each step, and says whether another one begins.
fn latencies(sync: Time, begins: impl FnMut(usize) -> bool) -> Vec<u64> {
    latencies_with_apply(sync, 1, begins)
}

fn latencies_with_apply(
    sync: Time,
    apply: Time,
    mut begins: impl FnMut(usize) -> bool,
) -> Vec<u64> {
    let delay = ROUND_TRIP / 2..ROUND_TRIP / 2 + 1;
    let net = NetOptions { delay, slow_permille: 0, ..NetOptions::default() };
    let times = SimOptions {
        sync: sync..sync + 1,
        round: 1..2,
        apply: apply..apply + 1,
        ..SimOptions::new(3, 1)
    };
    let options = SimOptions { net, compact_entries: 100_000, state_check_ticks: 100_000, ..times };
    let mut cluster = Cluster::simulated(options);
    cluster.ignore_history();
    (0..30).for_each(|_| cluster.must_put("k", "the stores measure their syncs"));
    let leader = cluster.wait_leader();

    let (mut sent, mut latencies) = (BTreeMap::new(), Vec::new());
    for _ in 0..200 * sync / STEP {
        if begins(sent.len()) {
            sent.insert(cluster.submit(leader, Op::put("k", "v").into()), cluster.now());
        }
        cluster.run_for(STEP);
        while let Some((ticket, answer)) = cluster.poll() {
            answer.expect("there is no fault");
            let time = cluster.now() - sent.remove(&ticket).expect("one answer");
            latencies.push(100 * time / (sync + ROUND_TRIP));
        }
    }
    latencies.sort_unstable();
    latencies
}

fn median(latencies: &[u64]) -> u64 {
    latencies[latencies.len() / 2]
}

#[test]
fn a_lone_client_never_waits() {
    for sync in SYNCS {
        let latencies = latencies(sync, |in_flight| in_flight == 0);
        assert!(latencies[latencies.len() - 1] <= 101, "syncs of {sync} us: {latencies:?}");
    }
}

#[test]
fn a_write_does_not_wait_for_the_followers_to_apply_the_one_before() {
    // Applying adds a fifth.
    let median = median(&latencies_with_apply(ms(1), 280, |in_flight| in_flight == 0));
    assert!(median <= 121, "{median} %");
}

#[test]
fn clients_that_are_answered_together_share_a_write() {
    for (sync, clients) in SYNCS.into_iter().flat_map(|sync| [(sync, 8), (sync, 64)]) {
        let median = median(&latencies(sync, |in_flight| in_flight < clients));
        assert!(median <= 110, "{clients} clients, syncs of {sync} us: {median} %");
    }
}

/// With a busy disk, a write waits for the rest of the current sync, which is half of it on average.
/// It must wait neither for a batch to fill, nor for the sync after its own.
#[test]
fn independent_writes_only_wait_for_the_disk() {
    for sync in SYNCS {
        let mut rng = fastrand::Rng::with_seed(1);
        let busy = median(&latencies(sync, |_| rng.u64(..sync / STEP) < 10));
        let light = median(&latencies(sync, |_| rng.u64(..3 * sync / STEP) == 0));
        let half_a_sync = 50 * sync / (sync + ROUND_TRIP);
        assert!(busy <= 108 + half_a_sync && light <= 105, "syncs of {sync} us: {busy}, {light} %");
    }
}

#[test]
fn a_wait_ends_as_soon_as_its_condition_holds() {
    let time_of_a_write = |poll| {
        let mut cluster = Cluster::sim(3, 1);
        cluster.run_for(ms(1000));
        cluster.set_patience(Patience { poll, ..Patience::default() });
        cluster.must_put("k", "v");
        cluster.now()
    };
    assert_eq!(time_of_a_write(ms(2)), time_of_a_write(1));
}

#[test]
fn a_wait_that_sends_requests_keeps_its_interval() {
    let (mut cluster, mut looks) = (Cluster::sim(3, 1), 0);
    cluster.set_patience(Patience { poll: ms(2), ..Patience::default() });
    cluster.wait_at_most(ms(100), |cluster| {
        looks += 1;
        cluster.submit(harness::StoreId(1), Op::put("k", "v").into());
        None::<()>
    });
    assert_eq!(looks, 51);
}
