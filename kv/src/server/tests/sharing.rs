//! Transactions only share a request where that does their client no harm.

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
    *server.memory.has_outage.lock() = true;
    client.send("GET a\r\nMULTI\r\nDEL b\r\nEXEC\r\nMULTI\r\nDEL c\r\nEXEC\r\nGET d\r\n");
    client.expect(format!("$-1\r\n{}$-1\r\n", "+OK\r\n+QUEUED\r\n*1\r\n:0\r\n".repeat(2)));
    assert_eq!(server.memory.requests(), [(1, true), (1, false), (1, false), (1, true)]);
}
