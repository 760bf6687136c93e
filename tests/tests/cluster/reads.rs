//! Linearizable reads, with a scenario for each rule behind them that results in a stale
//! read if the rule is broken. (`tests/rules.txt` and `tests/mutants` list the rules, and
//! how to break them.)

use bytes::Bytes;
use harness::cluster::Cluster;
use harness::filter::{Delay, Drop, MessageKind, Which};
use harness::sim::{SimOptions, ms};
use kv_db::{Error, Op, OpResult, Request};
use raft::ReadMode;
use raftstore::{RegionId, StoreId};

const MODES: [ReadMode; 2] = [ReadMode::Safe, ReadMode::Lease];

/// Three stores whose clocks differ as much as leases can tolerate.
fn cluster(read_mode: ReadMode, seed: u64) -> Cluster {
    let mut cluster =
        Cluster::simulated(SimOptions { read_mode, drift_percent: 20, ..SimOptions::new(3, seed) });
    cluster.must_put("k", "old");
    cluster
}

fn others(cluster: &Cluster, than: StoreId) -> Vec<StoreId> {
    cluster.stores().into_iter().filter(|&id| id != than).collect()
}

/// Writes at a store that leads.
fn put(cluster: &mut Cluster, leader: StoreId, value: &'static str) {
    let answer = cluster.call_within(leader, Op::put("k", value).into(), ms(1000));
    answer.expect("two of three");
}

/// The result of a read, if it arrives in time.
fn read(cluster: &mut Cluster, store: StoreId, within: u64) -> Option<Bytes> {
    let answer = cluster.call_within(store, Op::get("k").into(), ms(within));
    let [OpResult::Value(value)] = &answer.ok()?.results[..] else { panic!("one value") };
    value.clone()
}

/// I4: an isolated leader that hasn't heard of its successor must not answer reads, neither during
/// an unconfirmed round of heartbeats nor with an expired lease.
#[test]
fn i4_a_leader_unaware_of_its_successor_answers_no_reads() {
    let mut still_led = 0;
    for (seed, mode) in (0..80).zip(MODES.into_iter().cycle()) {
        let mut cluster = cluster(mode, seed);
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        cluster.run_for(ms(seed * 7));
        cluster.isolate(old);
        let new = cluster.wait_leader_among(&rest);
        put(&mut cluster, new, "new");
        let leads = cluster.status(old).is_some_and(|status| status.leader == Some(old));
        still_led += u32::from(leads);
        assert_eq!(read(&mut cluster, old, 5), None, "seed {seed}, {mode:?}");
    }
    assert!(still_led > 20, "only {still_led} still considered themselves leader");
}

/// The same goes for a follower that is isolated with that leader.
#[test]
fn i4_nor_do_followers_isolated_with_it() {
    for (seed, mode) in (0..40).zip(MODES.into_iter().cycle()) {
        let mut cluster =
            Cluster::simulated(SimOptions { read_mode: mode, ..SimOptions::new(5, seed) });
        cluster.must_put("k", "old");
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        cluster.barrier_on(rest[0]);
        cluster.run_for(ms(seed * 7));
        cluster.partition(&[old, rest[0]], &rest[1..]);
        let new = cluster.wait_leader_among(&rest[1..]);
        put(&mut cluster, new, "new");
        assert_eq!(read(&mut cluster, rest[0], 5), None, "seed {seed}, {mode:?}");
    }
}

/// If a follower lacks committed entries, a read must wait for them, even if the follower is in
/// contact with its leader.
#[test]
fn a_follower_waits_for_what_the_leader_has_committed() {
    for (seed, mode) in (0..20).zip(MODES.into_iter().cycle()) {
        let mut cluster = cluster(mode, seed);
        let leader = cluster.wait_leader();
        let away = others(&cluster, leader)[0];
        cluster.barrier_on(away);
        cluster.add_filter(Drop(Which::kind(MessageKind::Append).to(away)));
        put(&mut cluster, leader, "new");
        assert_eq!(read(&mut cluster, away, 50), None, "seed {seed}, {mode:?}");
        cluster.heal();
        assert_eq!(read(&mut cluster, away, 1000), Some("new".into()), "seed {seed}, {mode:?}");
    }
}

/// I1: a new leader doesn't know which entries its predecessor has committed. No read can be
/// answered before it has committed an entry of its own.
#[test]
fn i1_a_new_leader_answers_after_its_first_commit() {
    for (seed, mode) in (0..40).zip(MODES.into_iter().cycle()) {
        let mut cluster = cluster(mode, seed);
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        rest.iter().for_each(|&id| cluster.barrier_on(id));
        // The others have the entry, but only the leader knows that it is committed.
        cluster.add_filter(Drop(Which::kind(MessageKind::Heartbeat)));
        put(&mut cluster, old, "new");
        cluster.crash_server(old);
        cluster.heal();
        cluster.add_filter(Drop(Which::kind(MessageKind::AppendReply)));
        let new = cluster.wait_leader_among(&rest);
        for &asked in &rest {
            assert_eq!(read(&mut cluster, asked, 60), None, "seed {seed}, {mode:?}, {new:?} leads");
        }
        cluster.heal();
        assert_eq!(cluster.get("k"), Some("new".into()), "seed {seed}, {mode:?}");
    }
}

/// I3: the target of a transfer may get TimeoutNow after the leader has given up on the transfer,
/// and votes in the resulting election ignore leases.
#[test]
fn i3_a_leader_has_no_lease_after_a_transfer_attempt() {
    let mut took_over = 0;
    for seed in 0..40 {
        let mut cluster = cluster(ReadMode::Lease, seed);
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        cluster.run_for(ms(200));
        cluster.add_filter(Delay::new(Which::kind(MessageKind::Transfer), ms(250)..ms(251), seed));
        let world = cluster.sim_mut().expect("simulated").world_mut();
        world.transfer(RegionId::FIRST, rest[0]).expect("the transfer starts");
        cluster.run_for(ms(249));
        cluster.isolate(old);
        let new = cluster.wait_at_most(ms(30), |cluster| {
            cluster.leader_of(RegionId::FIRST).filter(|&leader| leader != old)
        });
        let Some(new) = new else { continue };
        took_over += 1;
        put(&mut cluster, new, "new");
        assert_eq!(read(&mut cluster, old, 5), None, "seed {seed}");
    }
    assert!(took_over > 20, "only {took_over} took over");
}

/// A restarted follower has forgotten its promise to the leader not to vote.
#[test]
fn a_restart_breaks_no_promise() {
    for seed in 0..40 {
        let mut cluster = cluster(ReadMode::Lease, seed);
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        rest.iter().for_each(|&id| cluster.barrier_on(id));
        // The other follower hasn't heard from the leader for so long that it may campaign.
        cluster.isolate(rest[1]);
        cluster.run_for(ms(300 + seed));
        cluster.heal();
        cluster.isolate(old);
        cluster.crash_server(rest[0]);
        cluster.start_server(rest[0]);
        cluster.sim_mut().expect("simulated").campaign(rest[1]);
        let new = cluster.wait_at_most(ms(30), |cluster| {
            cluster.leader_of(RegionId::FIRST).filter(|&leader| leader != old)
        });
        if let Some(new) = new {
            put(&mut cluster, new, "new");
            assert_eq!(read(&mut cluster, old, 5), None, "seed {seed}");
        }
    }
}

/// While a leader is suspended, it misses its own ticks. It needs to notice this before answering
/// any reads (I7).
#[test]
fn a_lease_does_not_outlast_a_pause() {
    for seed in 0..20 {
        let mut cluster = cluster(ReadMode::Lease, seed);
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        cluster.run_for(ms(200 + seed));
        let until = cluster.now() + ms(2000);
        cluster.sim_mut().expect("simulated").world_mut().pause(old, until);
        let new = cluster.wait_leader_among(&rest);
        put(&mut cluster, new, "new");
        let answer = cluster.call_within(old, Op::get("k").into(), ms(4000));
        let told = answer.map(|response| response.results);
        assert_ne!(told, Ok(vec![OpResult::Value(Some("old".into()))]), "seed {seed}");
    }
}

/// A read through the log must be answered when its own entry is applied, but not if another one
/// takes its place.
#[test]
fn a_read_through_the_log_needs_its_own_entry() {
    for seed in 0..20 {
        let mut cluster = cluster(ReadMode::Safe, seed);
        let old = cluster.wait_leader();
        let rest = others(&cluster, old);
        cluster.isolate(old);
        let request = Request::new(vec![Op::get("k"), Op::put("other", "v")]);
        let ticket = cluster.submit(old, request);
        let new = cluster.wait_leader_among(&rest);
        put(&mut cluster, new, "new");
        cluster.heal();
        let answer = cluster.wait_for("an answer", |cluster| {
            std::iter::from_fn(|| cluster.poll()).find(|(of, _)| *of == ticket)
        });
        assert_eq!(answer.1, Err(Error::StaleCommand), "seed {seed}");
    }
}
