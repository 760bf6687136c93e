//! Clients of other accounts, at a store without a password.

use std::sync::atomic::{AtomicBool, Ordering};

use super::memory::{Client, Running};
use crate::limits::REQUEST_BYTES_MAX;
use crate::server::RedisOptions;
use crate::server::event_loop::DENIED_MAX;
use crate::server::state::DENIED;

/// Starts a server that only trusts its first client, and returns that too.
macro_rules! server_and_owner {
    ($options:expr) => {{
        static IS_FIRST: AtomicBool = AtomicBool::new(true);
        let trusts = |_, _| IS_FIRST.swap(false, Ordering::Relaxed);
        let server = Running::with(RedisOptions { trusts, ..$options });
        let owner = server.client();
        (server, owner)
    }};
}

fn denied(server: &Running) -> Client {
    let mut client = server.client();
    client.send("PING\r\n");
    client.expect(DENIED);
    client
}

fn has_info(owner: &mut Client, line: &str) -> bool {
    owner.send("INFO\r\n");
    owner.string().lines().any(|it| it == line)
}

#[test]
fn a_client_is_judged_when_it_asks_for_something() {
    let (server, mut owner) = server_and_owner!(RedisOptions::default());
    let mut probe = server.client();
    probe.end();
    probe.expect_end();
    assert!(has_info(&mut owner, "rejected_connections:0"));

    let mut other = denied(&server);
    for command in ["AUTH x", "HELLO 3", "RESET", "SET k v", "BACKUP", "NONSENSE"] {
        other.send(format!("{command}\r\n"));
        other.expect(DENIED);
    }
    other.command(&[b"SET", b"k", &vec![b'x'; REQUEST_BYTES_MAX + 1]]);
    other.send("GET k\r\n");
    other.expect(DENIED.repeat(2));
    assert!(server.memory.requests().is_empty());
    assert!(has_info(&mut owner, "rejected_connections:1"));
}

#[test]
fn denied_clients_have_their_own_limit_and_the_oldest_goes() {
    let (server, mut owner) =
        server_and_owner!(RedisOptions { clients_max: 1, ..RedisOptions::default() });
    let mut others: Vec<_> = (0..DENIED_MAX + 2).map(|_| denied(&server)).collect();

    others[..2].iter_mut().for_each(Client::expect_end);
    for other in &mut others[2..] {
        other.send("PING\r\n");
        other.expect(DENIED);
    }
    assert!(has_info(&mut owner, "connected_clients:1"));
    owner.send("CLIENT LIST\r\n");
    assert_eq!(owner.string().lines().count(), 1);
}

#[test]
fn a_denied_client_that_has_sent_nothing_hears_why_it_is_closed() {
    let (server, _owner) = server_and_owner!(RedisOptions::default());
    let mut pool: Vec<_> = (0..=DENIED_MAX).map(|_| server.client()).collect();
    pool[0].expect(DENIED);
    pool[0].expect_end();
}

/// All clients share 1 MiB, and are held up beyond half of that. The owner holds more than the other.
#[test]
fn denied_clients_go_before_they_make_memory_scarce() {
    let (server, mut owner) =
        server_and_owner!(RedisOptions { memory_max: 4 << 20, ..RedisOptions::default() });
    let mut other = server.client();
    other.send(format!("PING\r\nSET k {}", "x".repeat(20_000)));
    other.expect(DENIED);

    owner.ask("MULTI", "+OK");
    for _ in 0..14 {
        owner.command(&[b"SET", b"k", &[b'x'; 40_000]]);
        owner.expect("+QUEUED\r\n");
    }
    assert!(other.line().starts_with("-OOM "));
    other.expect_end();
    owner.ask("DISCARD", "+OK");
}
