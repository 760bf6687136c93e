//! Healthy clusters, and clusters with missing stores. The tests run on simulated stores with many
//! seeds, and once with real threads and files.

use harness::cluster::Cluster;
use harness::filter::{Delay, Drop, Duplicate, MessageKind, Which};
use harness::generic::{leader_with_the_majority, leader_with_the_minority};
use harness::sim::ms;
use kv_db::Op;
use kv_db::command::KEY_BYTES_MAX;
use raftstore::{Refusal, StoreId};

/// Declares two tests for each scenario: on simulated clusters, and with real threads.
macro_rules! on_both_backends {
    ($($scenario:ident: $sim:ident, $threads:ident;)*) => {
        on_both_backends! { seeds = 20; $($scenario: $sim, $threads;)* }
    };
    (seeds = $seeds:literal; $($scenario:ident: $sim:ident, $threads:ident;)*) => {
        $(#[test]
        fn $sim() {
            crate::basic::sim($seeds, $scenario);
        }

        #[test]
        fn $threads() {
            crate::basic::threads($scenario);
        })*
    };
}

/// Runs a test on simulated clusters of 3 and 5 stores, with different seeds.
pub(crate) fn sim(seeds: u64, test: impl Fn(&mut Cluster)) {
    (0..seeds).for_each(|seed| run(Cluster::sim(if seed % 2 == 0 { 3 } else { 5 }, seed), &test));
}

pub(crate) fn threads(test: impl Fn(&mut Cluster)) {
    run(Cluster::threads(3), test);
}

fn run(mut cluster: Cluster, test: impl Fn(&mut Cluster)) {
    test(&mut cluster);
    cluster.heal();
    for store in cluster.stores() {
        if cluster.status(store).is_none() {
            cluster.start_server(store);
        }
    }
    cluster.must_agree();
}

fn put_get_delete_scan(cluster: &mut Cluster) {
    cluster.must_get_none("k1");
    for i in 0..20 {
        cluster.must_put(format!("k{i:02}"), format!("v{i}"));
    }
    cluster.must_get("k07", "v7");
    cluster.must_put("k07", "other");
    cluster.must_get("k07", "other");
    cluster.must_delete("k03");
    cluster.must_get_none("k03");
    let keys: Vec<_> = cluster.scan("k02", "k06").into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["k02", "k04", "k05"]);
    assert_eq!(cluster.scan("", "").len(), 19);
}

fn barrier_covers_acknowledged_writes(cluster: &mut Cluster) {
    for round in 0..10 {
        let (value, store) = (round.to_string(), StoreId(round % 3 + 1));
        cluster.must_put("k", value.clone());
        cluster.barrier_on(store);
        assert_eq!(cluster.peek(store, kv_db::Cf::Default, b"k"), Some(value.into()));
    }
}

#[test]
fn a_barrier_covers_the_last_write_of_a_leader_that_has_crashed() {
    for seed in 0..20 {
        let mut cluster = Cluster::sim(3, seed);
        let leader = cluster.wait_leader();
        cluster.call_command(leader, Op::put("k", "v").into()).expect("it leads");
        cluster.crash_server(leader);

        let store = cluster.others(leader)[0];
        cluster.barrier_on(store);
        assert_eq!(cluster.peek(store, kv_db::Cf::Default, b"k"), Some("v".into()), "seed {seed}");
    }
}

/// Appends are delayed, duplicated and reordered, and some acknowledgements get lost.
fn messages_late_doubled_and_lost(cluster: &mut Cluster) {
    let leader = cluster.wait_leader();
    let (late, doubled) = (Which::kind(MessageKind::Append).from(leader), Which::all().to(leader));
    cluster.add_filter(Delay::new(late, ms(0)..ms(20), 1));
    cluster.add_filter(Duplicate::new(doubled, ms(1)..ms(20), 2));
    cluster.add_filter(Drop(Which::kind(MessageKind::AppendReply).to(leader).times(5)));
    for n in 0..20 {
        cluster.must_put(format!("k{n:02}"), format!("v{n}"));
    }
    assert_eq!(cluster.scan("k", "l").len(), 20);
}

/// One follower's acknowledgements are all lost. There's a quorum without it, and it should still
/// get all entries.
fn a_mute_follower(cluster: &mut Cluster) {
    let leader = cluster.wait_leader();
    let mute = cluster.stores().into_iter().find(|&id| id != leader).expect("another");
    cluster.add_filter(Drop(Which::kind(MessageKind::AppendReply).from(mute)));
    for n in 0..10 {
        cluster.must_put(format!("k{n}"), "v");
    }
    cluster.heal();
    cluster.must_get_on(mute, "k9", "v");
}

/// An isolated leader acknowledges nothing, so no acknowledged write should be lost
/// when it returns.
fn an_isolated_leader(cluster: &mut Cluster) {
    cluster.must_put("k", "v1");
    let old = cluster.wait_leader();
    cluster.isolate(old);
    // The leader hasn't noticed yet that it can't commit this.
    let lost = cluster.submit(old, Op::put("k", "lost").into());
    let others: Vec<StoreId> = cluster.stores().into_iter().filter(|&id| id != old).collect();
    cluster.wait_leader_among(&others);
    let answered = cluster.poll().filter(|(ticket, answer)| *ticket == lost && answer.is_ok());
    assert_eq!(answered, None, "it acknowledged a write that no other store has");
    cluster.must_put("k", "v2");
    cluster.heal();
    cluster.must_get_on(old, "k", "v2");
    cluster.must_get("k", "v2");
}

/// After all stores have stopped at the same time, acknowledged writes must come from disk.
fn all_stores_end_at_once(cluster: &mut Cluster) {
    for round in 0..3 {
        for n in 0..10 {
            cluster.must_put(format!("{round} {n}"), format!("value {n}"));
        }
        cluster.must_delete(format!("{round} 4"));
        cluster.stores().into_iter().for_each(|store| cluster.crash_server(store));
        cluster.stores().into_iter().for_each(|store| cluster.start_server(store));
        assert_eq!(cluster.scan("", "").len(), 9 * (round + 1));
        cluster.must_get_none(format!("{round} 4"));
    }
}

/// TinyKV's TransferLeader3B.
fn transfer_leader_3b(cluster: &mut Cluster) {
    for store in cluster.stores() {
        cluster.transfer_leader(store);
        cluster.must_put("by", format!("{store}"));
    }
}

/// L1: every increment must count exactly once, despite lost replies, leader changes and a restart
/// of all stores.
fn l1_additions_count_once(cluster: &mut Cluster) {
    let mut client = cluster.client();
    for n in 1..=12 {
        let cluster = client.link_mut().cluster();
        match n % 4 {
            0 => {
                let leader = cluster.wait_leader();
                cluster.add_filter(Drop(Which::kind(MessageKind::AppendReply).to(leader).times(9)));
            }
            1 => {
                let leader = cluster.wait_leader();
                cluster.isolate(leader);
            }
            2 => cluster.heal(),
            _ => {
                cluster.stores().into_iter().for_each(|store| cluster.crash_server(store));
                cluster.stores().into_iter().for_each(|store| cluster.start_server(store));
            }
        }
        assert_eq!(client.add("n", 1), Ok(Some(n)));
    }
    cluster.heal();
    cluster.must_get("n", "12");
}

fn a_long_key_gets_its_true_size(cluster: &mut Cluster) {
    let (bytes, max) = (KEY_BYTES_MAX + 1024, KEY_BYTES_MAX);
    let answer = cluster.call_command(StoreId(1), Op::put(vec![0; bytes], "v").into());
    assert_eq!(answer, Err(Refusal::TooLarge { bytes, max }.into()));
}

on_both_backends! {
    seeds = 1;
    barrier_covers_acknowledged_writes: sim_barrier, threads_barrier;
    a_long_key_gets_its_true_size: sim_a_long_key_gets_its_true_size, threads_a_long_key_gets_its_true_size;
}

on_both_backends! {
    put_get_delete_scan: sim_put_get_delete_scan, threads_put_get_delete_scan;
    leader_with_the_majority: sim_leader_with_the_majority, threads_leader_with_the_majority;
    leader_with_the_minority: sim_leader_with_the_minority, threads_leader_with_the_minority;
    messages_late_doubled_and_lost: sim_messages_late_doubled_and_lost, threads_messages_late_doubled_and_lost;
    a_mute_follower: sim_a_mute_follower, threads_a_mute_follower;
    an_isolated_leader: sim_an_isolated_leader, threads_an_isolated_leader;
    all_stores_end_at_once: sim_all_stores_end_at_once, threads_all_stores_end_at_once;
    transfer_leader_3b: sim_transfer_leader_3b, threads_transfer_leader_3b;
    l1_additions_count_once: sim_l1_additions_count_once, threads_l1_additions_count_once;
}
