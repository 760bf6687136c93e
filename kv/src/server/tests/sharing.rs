//! Commands only share a request where that does their client no harm.

use kv_db::command::answer::MemoryHolder;
use proptest::prelude::*;
use raftstore::{Refusal, StoreId, Unknown};

use super::answer;
use super::memory::Running;
use super::stepped::Stepped;
use crate::answer::Error;
use crate::command::{OpError, OpResult, Response};
use crate::server::RedisOptions;

/// Clients have 4 MiB here. The value is either there already, or part of the same pipeline.
#[test]
fn shared_batches_never_cost_a_client_its_connection() {
    for size in [50_000, 3000] {
        let server =
            Running::with(RedisOptions { memory_max: 16 << 20, ..RedisOptions::default() });
        let (mut client, value) = (server.client(), "x".repeat(size));
        let transactions = "MULTI\r\nGET large\r\nDEL gone\r\nEXEC\r\n".repeat(150);
        let reply = format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n${size}\r\n{value}\r\n:0\r\n");

        client.send(format!("SET large {value}\r\n{transactions}"));
        client.expect(format!("+OK\r\n{}", reply.repeat(150)));
        client.send(&transactions);
        client.expect(reply.repeat(150));
        // Two of the large values are more than a shared batch returns.
        assert_eq!(server.memory.requests().len() < 60, size == 3000);
    }
}

#[test]
fn waiting_transactions_count_with_the_memory_that_they_take() {
    let server = Running::start();
    let (mut client, mut other) = (server.client(), server.client());
    server.memory.hold();
    client.send("MULTI\r\nINCR n\r\nEXEC\r\n".repeat(100));
    while server.memory.held() == 0 {
        std::thread::yield_now();
    }

    other.send("CLIENT LIST\r\n");
    let list = other.string();
    let held = list.split(' ').filter_map(|it| it.strip_prefix("argv-mem=")?.parse::<u64>().ok());
    assert!((100..30_000).contains(&held.max().unwrap()), "{list}");
    server.memory.release();
}

/// Returns a connection whose scripts share with plain commands.
fn mixing() -> Stepped {
    let mut it = Stepped::new();
    it.receive(&"GET a;RENAME a b;".repeat(40));
    assert_eq!(it.requests([]).len(), 9);
    it
}

#[test]
fn short_pipelines_never_begin_to_mix_and_end_it() {
    let requests = |it: &mut Stepped, changes: usize| {
        it.receive(
            &["GET a;", "RENAME a b;"]
                .iter()
                .cycle()
                .take(changes + 1)
                .copied()
                .collect::<String>(),
        );
        it.requests([]).len()
    };
    let it = &mut Stepped::new();
    (0..100).for_each(|_| assert_eq!(requests(it, 8), 9));

    assert_eq!([100, 100, 3, 1].map(|changes| requests(it, changes)), [9, 1, 1, 1]);
    (0..64).for_each(|_| _ = requests(it, 1));
    assert_eq!(requests(it, 1), 2);
}

/// `z` has a region of its own.
#[test]
fn a_shared_batch_stays_in_one_region() {
    for (pipeline, expected) in [
        ("GET a;MULTI;DEL b;EXEC;MULTI;DEL z;EXEC;GET z;GET a;", &[2, 2, 1][..]),
        ("GET a;GET z;MULTI;DEL a;EXEC;", &[2, 1]),
        ("MULTI;DEL a;DEL z;EXEC;DEL a;", &[2, 1]),
        ("RENAME a b;GET a;RENAME a z;GET a;", &[2, 1, 1]),
        ("GET z;EVAL return 0;GET a;", &[1, 2]),
        ("MULTI;GET a;EXEC;DBSIZE;", &[1, 1]),
    ] {
        let mut it = mixing();
        it.memory.lose(Some("z"));
        it.receive(pipeline);
        assert_eq!(it.requests([]), expected, "{pipeline}");
    }
}

#[test]
fn a_shared_batch_that_is_refused_at_once_goes_in_stretches_and_so_do_the_next() {
    const PIPELINE: &str =
        "SET a 1;GET b;RENAME a b;RENAME b a;MULTI;DEL a;EXEC;MULTI;DEL b;EXEC;GET a;";
    let too_large = OpResult::Failed(OpError::ResponseTooLarge);
    for answer in [
        Ok(Response { results: vec![too_large; 7] }),
        Err(Error::OutOfMemory),
        Err(Refusal::DiskFull(StoreId(1)).into()),
        Err(Refusal::TooLarge { bytes: 2, max: 1 }.into()),
        Err(Error::Contended),
    ] {
        let mut it = mixing();
        it.receive(PIPELINE);
        assert_eq!(it.requests([answer]), [7, 2, 2, 1, 1, 1]);

        it.receive(&"MULTI;DEL a;EXEC;".repeat(5000));
        let sizes = it.requests([]);
        assert!(sizes[..4000].iter().all(|size| *size == 1) && sizes.len() < 4200);
    }
}

#[test]
fn no_other_refusal_and_no_unknown_outcome_makes_it_go_again() {
    for error in
        [Refusal::Timeout.into(), Refusal::Busy.into(), Error::Locked, Unknown::LeaderLost.into()]
    {
        let mut it = mixing();
        it.receive("INCR n;RENAME a b;");
        assert_eq!(it.requests([Err(error)]), [2]);
    }
}

#[test]
fn a_script_that_is_refused_while_memory_is_held_is_not_sent_again() {
    let mut it = mixing();
    it.receive("RENAME a b;SET x 1;DEL c;GET d;");
    let sizes = it.requests([Err(Error::MemoryHeld(MemoryHolder::Backup))]);
    assert_eq!(sizes, [4, 1, 2], "then the probe, and what adds nothing");
}

#[test]
fn the_rest_of_a_program_that_was_cut_goes_in_stretches() {
    let mut it = mixing();
    it.receive(&"GET a;RENAME a b;".repeat(3));
    let mut results = vec![OpResult::Value(None); 2];
    results.resize(6, OpResult::Failed(OpError::ResponseTooLarge));
    assert_eq!(it.requests([Ok(Response { results })]), [6, 1, 1, 1, 1]);
}

/// A command and a transaction, which a client sends again and again.
fn any_round() -> impl Strategy<Value = [String; 2]> {
    let key = || prop::sample::select(vec!["a", "b", "c"]);
    let command = prop_oneof![
        3 => key().prop_map(|key| format!("GET {key}\r\n")),
        1 => (key(), key()).prop_map(|(one, two)| format!("MGET {one} {two}\r\n")),
        1 => key().prop_map(|key| format!("APPEND {key} x\r\n")),
        1 => Just("INCR n\r\n".to_owned()),
    ];
    (command.clone(), prop::collection::vec(command, 1..4))
        .prop_map(|(plain, queued)| [plain, format!("MULTI\r\n{}EXEC\r\n", queued.concat())])
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 50, ..ProptestConfig::with_cases(25) })]

    #[test]
    fn plain_commands_take_a_request_for_about_each_mib_or_thousand_commands(
        name in prop::sample::select(vec!["MSET", "DEL", "UNLINK", "MGET"]),
        pairs in prop_oneof![Just(1), 1..600usize],
        bytes in prop_oneof![Just(1), 1..40usize],
        count in 1..3000usize,
    ) {
        let command = format!("{name}{};", format!(" k {}", "v".repeat(bytes)).repeat(pairs));
        let count = count.min(50_000 / pairs);
        let mut it = Stepped::new();
        it.receive(&format!("DEL a;{}", command.repeat(count)));
        let most = 1 + count / 1000 + count * command.len() / (1 << 20);
        prop_assert!(it.requests([]).len() <= most);
    }

    /// Clients have 2 MiB here. A value is either there already, or part of the same pipeline.
    #[test]
    fn sharing_changes_no_reply_and_costs_no_connection(
        sizes in prop::array::uniform2(prop_oneof![1..100usize, 10_000..30_000usize]),
        rounds in prop::collection::vec(any_round(), 1..4),
        repeats in 1..100usize,
        lost in prop::option::weighted(0.3, Just("c")),
    ) {
        let set = |key, size| format!("SET {key} {}\r\n", "v".repeat(size));
        let mut parts = vec![set("b", sizes[1]), "MULTI\r\nINCR n\r\nEXEC\r\n".to_owned()];
        parts.extend(rounds.iter().flatten().cycle().take(4 * repeats).cloned());

        let replies = |writes: &[String]| {
            let server = Running::with(RedisOptions { memory_max: 8 << 20, ..RedisOptions::default() });
            let (mut client, mut buffer, mut replies) = (server.client(), Vec::new(), Vec::new());
            client.ask(set("a", sizes[0]).trim_end(), "+OK");
            server.memory.lose(lost);
            for text in writes {
                client.send(text);
                let mut reply = || String::from_utf8(answer(&mut client, &mut buffer)).unwrap();
                replies.extend(text.lines().map(|_| reply().replacen("-BUSY ", "-TRYAGAIN ", 1)));
            }
            replies
        };
        let (alone, together) = (replies(&parts), replies(&[parts.concat()]));
        prop_assert_eq!(alone.iter().zip(&together).position(|(one, two)| one != two), None);
    }
}
