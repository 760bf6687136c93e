//! Transactions only share a request where that does their client no harm.

use proptest::prelude::*;

use super::answer;
use super::memory::Running;
use crate::server::RedisOptions;

/// Clients have 4 MiB here. The value is either there already, or part of the same pipeline.
#[test]
fn shared_batches_never_cost_a_client_its_connection() {
    let server = Running::with(RedisOptions { memory_max: 16 << 20, ..RedisOptions::default() });
    let (mut client, value) = (server.client(), "x".repeat(50_000));
    let transactions = "MULTI\r\nGET large\r\nDEL gone\r\nEXEC\r\n".repeat(150);
    let reply = format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n$50000\r\n{value}\r\n:0\r\n");

    client.send(format!("SET large {value}\r\n{transactions}"));
    client.expect(format!("+OK\r\n{}", reply.repeat(150)));
    client.send(&transactions);
    client.expect(reply.repeat(150));
    assert!(server.memory.requests().len() < 60);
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

#[test]
fn during_an_outage_no_transaction_shares_the_fate_of_other_commands() {
    let server = Running::start();
    let mut client = server.client();
    server.memory.lose(Some("z"));
    client.send("GET a\r\nMULTI\r\nDEL b\r\nEXEC\r\nMULTI\r\nDEL c\r\nEXEC\r\nGET d\r\n");
    client.expect(format!("$-1\r\n{}$-1\r\n", "+OK\r\n+QUEUED\r\n*1\r\n:0\r\n".repeat(2)));
    assert_eq!(server.memory.requests(), [(1, true), (1, false), (1, false), (1, true)]);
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
                replies.extend(text.lines().map(|_| answer(&mut client, &mut buffer)));
            }
            replies
        };
        let (alone, together) = (replies(&parts), replies(&[parts.concat()]));
        prop_assert_eq!(alone.iter().zip(&together).position(|(one, two)| one != two), None);
    }
}
