//! Commands that are sent at once get the same replies, and leave the same keys, as if they were sent
//! one by one. Sharing a commit must not change any answer.
//!
//! The server runs on a simulated cluster, in which no key expires that soon. It knows nothing about the
//! keys, so it also shares where it shouldn't.

use std::iter;

use fastrand::Rng;
use harness::cluster::Cluster;
use harness::sim::ms;
use kv_db::command::VALUE_BYTES_MAX;
use kv_db::{Cf, Condition, Op};

use super::bridge::{Client, Server};
use super::grammar::Grammar;
use super::wire::{Words, words};
use super::{compare, run};

#[test]
fn a_pipeline_answers_like_its_commands_one_by_one() {
    check("$mixed", 40, 24);
}

#[test]
fn so_it_does_in_a_store_that_is_full() {
    check("$full", 40, 8);
}

#[test]
fn so_it_does_with_replies_beyond_their_limit() {
    check("$huge", 12, 8);
}

#[test]
#[ignore = "long"]
fn pipelines_behave_as_in_redis() {
    for splits in [&[][..], &["b", "k", "q"]] {
        compare(0, 40, splits, |grammar, rng, _| generate("$mixed", 40, grammar, rng));
    }
}

/// Runs each seed with one or several regions, through a leader or a follower.
fn check(rule: &str, steps: usize, seeds: u64) {
    let seeds = match std::env::var("SCRIPT_SEEDS") {
        Ok(count) => count.parse::<u64>().unwrap() * seeds / 24,
        Err(_) => seeds,
    };
    let (grammar, mut requests) = (Grammar::new(), [0, 0]);
    for seed in 0..seeds {
        let mut cluster = Cluster::sim(3, seed);
        cluster.ignore_history();
        let (cf, key, value) = (Cf::Lock, "ballast".into(), "keeps a store full".into());
        cluster.request(Op::Put { cf, key, value, condition: Condition::None, return_old: false });
        if seed % 2 == 1 {
            ["b", "k"].into_iter().for_each(|key| drop(cluster.must_split(key)));
        }
        let leader = cluster.wait_leader();
        let store = if seed % 4 < 2 { leader } else { cluster.others(leader)[0] };

        let commands = generate(rule, steps, &grammar, &mut Rng::with_seed(seed));
        let [at_once, one_by_one] = [0, 1].map(|side| {
            prepare(&mut cluster, rule);
            let server = Server { cluster: &mut cluster, store, knows_keys: false };
            let client = |mut client: Client| {
                client.connection.is_pipelined = side == 0;
                run(&mut client.connection, &commands)
            };
            let (outcome, count) = server.serve(|_| {}, client);
            requests[side] += count;
            assert!(outcome.is_definite, "seed {seed} has timed out");
            outcome
        });
        if let Some(difference) = at_once.difference(&one_by_one, &commands) {
            panic!("seed {seed}: {difference}");
        }
    }
    let [shared, alone] = requests;
    assert!(rule != "$mixed" || 3 * shared < 2 * alone, "{shared} requests for {alone} commands");
}

fn generate(rule: &str, steps: usize, grammar: &Grammar, rng: &mut Rng) -> Vec<Words> {
    // Beside scripts, nearly every batch becomes a program, so some pipelines have none.
    let has_scripts = rng.u8(..3) > 0;
    let drawn = iter::repeat_with(|| grammar.expand(rule, rng));
    let allowed = drawn.filter(|step| has_scripts || !step.contains("EVAL"));
    let text = Vec::from_iter(allowed.take(steps)).join("|");
    text.replace("LARGE", &"large".repeat(14_000)).split('|').map(words).collect()
}

/// Writes the keys that a rule expects.
fn prepare(cluster: &mut Cluster, rule: &str) {
    let limit = |cluster: &mut Cluster, bytes| {
        for store in cluster.stores() {
            cluster.sim_mut().unwrap().limit_memory(store, bytes);
        }
        cluster.run_for(ms(300));
    };
    match rule {
        "$full" => {
            limit(cluster, None);
            ["a", "b", "h", "kept", "p", "z"]
                .into_iter()
                .for_each(|key| cluster.must_put(key, "5"));
            limit(cluster, Some(0));
        }
        "$huge" => cluster.must_put("huge", vec![b'h'; VALUE_BYTES_MAX]),
        _ => {}
    }
}
