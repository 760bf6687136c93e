//! Commands outside of scripts, and what the two servers say about them.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::grammar::Grammar;
use super::wire::{Connection, Reply, Words, words};
use super::{Redis, compare, with_transaction};
use crate::regions::start_current;
use crate::report_missing;

#[test]
fn commands_behave_as_in_redis() {
    compare(0, 100, &[], |grammar, rng, _| generate("$command", grammar, rng));
}

#[test]
fn commands_behave_as_in_redis_across_regions() {
    compare(1 << 32, 100, &["b", "k", "q"], |grammar, rng, _| generate("$command", grammar, rng));
}

/// On other processors, Redis calculates with another precision.
#[cfg(target_arch = "x86_64")]
#[test]
fn floats_add_up_as_in_redis() {
    compare(0, 100, &[], |grammar, rng, _| generate("$sum", grammar, rng));
}

fn generate(rule: &str, grammar: &Grammar, rng: &mut Rng) -> Vec<Words> {
    let steps = (0..20).map(|_| words(&grammar.expand(rule, rng))).collect();
    with_transaction(steps, grammar, rng)
}

#[test]
fn every_command_of_redis_is_described_or_called_unsupported() {
    let Some(server) = Redis::start() else { return };
    let stores = start_current(1);
    let mut redis = Connection::open(server.address, 2);
    let mut ours = Connection::open(stores.address(0), 2);

    let version = redis.call(words("INFO server")).body;
    if !["7.0.", "7.2."]
        .iter()
        .any(|it| String::from_utf8_lossy(&version).contains(&format!("redis_version:{it}")))
    {
        report_missing("Redis 7.0 or 7.2");
        return;
    }

    let mut differences = BTreeSet::new();
    for name in redis.call(words("COMMAND LIST")).items {
        let name = String::from_utf8(name.body).unwrap();
        let [theirs, info] = [&mut redis, &mut ours].map(|server| {
            server.call(words(&format!("COMMAND INFO {name}"))).items.remove(0).items
        });
        if info.is_empty() {
            let reply = ours.call(words(&name.replace('|', " ")));
            assert!(
                reply.error().is_some_and(|it| it.contains(" is not supported: ")),
                "{reply:?}"
            );
            continue;
        }

        assert_eq!(info[3..6], theirs[3..6], "the keys of {name}");
        for flag in ["+write", "+readonly", "+denyoom", "+fast", "+no_auth", "+movablekeys"] {
            let has = |flags: &Reply| flags.items.iter().any(|it| it.head == flag.as_bytes());
            if has(&info[2]) != has(&theirs[2]) {
                differences.insert(format!("{name} {flag}"));
            }
        }
    }
    assert_eq!(Vec::from_iter(differences), ["rename +denyoom", "renamenx +denyoom"]);

    for line in ["GET a", "MSETNX a 1 b 2", "COPY a b REPLACE", "EVAL x 2 a b c", "EVAL x 0"] {
        let command = words(&format!("COMMAND GETKEYS {line}"));
        assert_eq!(ours.call(command.clone()), redis.call(command), "{line}");
    }
}
