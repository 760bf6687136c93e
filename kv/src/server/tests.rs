//! Tests with real connections, but only a state machine behind them.

mod closing;
mod commands;
mod denied;
mod memory;
mod refusals;
#[cfg(feature = "lua")]
mod scripts;
mod sharing;
mod stepped;
mod tls;

use std::io::{Read, Write};
use std::time::Duration;

use proptest::prelude::*;
use redis_protocol::{resp2, resp3};

use super::*;
use crate::answer::Error;
use crate::limits;
use crate::server::tests::memory::{Client, Running, command};
use crate::server::tests::stepped::Stepped;

#[test]
fn a_pipeline_is_one_request_and_is_answered_in_order() {
    let server = Running::start();
    let mut client = server.client();
    let mut text = Vec::new();
    let mut expected = Vec::new();
    for i in 0..300 {
        text.extend(command(&[b"SET", format!("k{i}").as_bytes(), b"v"]));
        text.extend(format!("PING\r\nINCR n\r\nGET k{i}\r\n").bytes());
        expected.extend(format!("+OK\r\n+PONG\r\n:{}\r\n$1\r\nv\r\n", i + 1).bytes());
    }
    client.send(&text);
    client.expect(&expected);
    let requests = server.memory.requests();
    assert_eq!(requests.iter().map(|r| r.0).sum::<usize>(), 900);
    assert!(requests.len() < 20, "{} requests for one write of the client", requests.len());
}

#[test]
fn a_read_behind_a_write_sees_it_and_a_read_before_does_not() {
    let server = Running::start();
    let mut client = server.client();
    client.send("GET k\r\nSET k 1\r\nGET k\r\nDEL k\r\nGET k\r\n");
    client.expect("$-1\r\n+OK\r\n$1\r\n1\r\n:1\r\n$-1\r\n");
    let large = vec![b'x'; limits::VALUE_BYTES_MAX];
    client.command(&[b"SET", b"large", &large]);
    client.expect("+OK\r\n");
    let one = [format!("${}\r\n", large.len()).as_bytes(), &large, b"\r\n"].concat();
    client.send("INCR n\r\nGET large\r\n".repeat(10) + "SET large 1\r\nGET large\r\n");
    let numbered = (1..=10).flat_map(|n| [format!(":{n}\r\n").as_bytes(), &one].concat());
    client.expect(numbered.chain(*b"+OK\r\n$1\r\n1\r\n").collect::<Vec<u8>>());
    client.send("SET large 2 GET\r\n");
    client.expect("$1\r\n1\r\n");
}

/// When space runs out, other commands in the same pipeline should still succeed.
#[test]
fn reads_and_deletes_succeed_while_the_store_is_short_of_room() {
    let server = Running::start();
    let mut client = server.client();
    client.send("MSET a 1 b 2\r\n");
    client.expect("+OK\r\n");
    server.memory.fill(Error::OutOfMemory);
    let oom = format!("-{}\r\n", kv_db::redis::reply::error_text(&Error::OutOfMemory, true));
    client.send(
        "PING\r\nGET a\r\nSET c 3\r\nPING\r\nDEL a\r\nGET a\r\nGET b\r\nSET a 4\r\nGET a\r\n",
    );
    client
        .expect(format!("+PONG\r\n$1\r\n1\r\n{oom}+PONG\r\n:1\r\n$-1\r\n$1\r\n2\r\n{oom}$-1\r\n"));
    client.send("MULTI\r\nGET b\r\nSET b 3\r\nEXEC\r\nGET b\r\n");
    client.expect(format!("+OK\r\n{}{oom}$1\r\n2\r\n", "+QUEUED\r\n".repeat(2)));
}

#[test]
fn a_refused_pipeline_takes_a_few_requests_however_long_it_is() {
    let held = Error::MemoryHeld(kv_db::command::answer::MemoryHolder::Backup);
    for (why, requests) in [(Error::OutOfMemory, 8), (held, 3)] {
        let server = Running::start();
        let mut client = server.client();
        client.ask("MSET long 12345 same 1", "+OK");
        let no = format!("-{}\r\n", kv_db::redis::reply::error_text(&why, true));
        let no = no.replace("TRYAGAIN", "BUSY");
        server.memory.fill(why);

        let commands =
            "MSET new 1 long 1\r\nSET long 123\r\nSET same 2\r\nDEL gone\r\nINCR n\r\nGET long\r\n";
        client.send(commands.repeat(10));
        client.expect(format!("{no}+OK\r\n{no}:0\r\n{no}$3\r\n123\r\n").repeat(10));
        assert_eq!(server.memory.requests().len(), 1 + requests);
    }
}

#[test]
fn large_answers_are_requested_in_parts() {
    let server = Running::start();
    let mut client = server.client();
    let large = vec![b'x'; limits::VALUE_BYTES_MAX];
    client.command(&[b"SET", b"large", &large]);
    client.expect("+OK\r\n");
    client.send([b"PING\r\n", &b"GET large\r\n".repeat(10)[..]].concat());
    let one = [format!("${}\r\n", large.len()).as_bytes(), &large, b"\r\n"].concat();
    client.expect([b"+PONG\r\n", &one.repeat(10)[..]].concat());
    client.send("MGET large large large large large\r\nPING\r\n");
    let too_large = "-ERR the reply would be too large; ask for fewer keys at a time\r\n";
    client.expect(format!("{too_large}+PONG\r\n"));
    // An empty page with the cursor 0 would mean that there are no keys.
    client.send("GET large\r\n".repeat(4) + "SCAN 0\r\n");
    client.expect([&one.repeat(4)[..], b"*2\r\n$1\r\n0\r\n*1\r\n$5\r\nlarge\r\n"].concat());
    client.send(format!("MULTI\r\n{}SCAN 0\r\nEXEC\r\n", "GET large\r\n".repeat(4)));
    client.expect(format!(
        "+OK\r\n{}-{}\r\n",
        "+QUEUED\r\n".repeat(5),
        pipeline::REPLIES_TOO_LARGE
    ));
}

#[test]
fn an_aborted_transaction_has_no_effect_on_the_store_or_the_connection() {
    let server = Running::start();
    let mut client = server.client();
    client.command(&[b"SET", b"large", &vec![b'x'; limits::VALUE_BYTES_MAX]]);
    client.expect("+OK\r\n");
    let exec = |client: &mut Client, commands: &str| {
        client.send(format!("MULTI\r\nCLIENT SETNAME new\r\nSET k v\r\n{commands}EXEC\r\n"));
        client.expect(format!("+OK\r\n{}", "+QUEUED\r\n".repeat(2 + commands.lines().count())));
        client.line()
    };
    let check_unchanged = |client: &mut Client| {
        client.ask("CLIENT GETNAME", "$-1");
        client.ask("GET k", "$-1");
    };

    for commands in ["GET large\r\n".repeat(5), "GET large\r\n".repeat(4) + "KEYS *\r\n"] {
        assert_eq!(exec(&mut client, &commands), format!("-{}", pipeline::REPLIES_TOO_LARGE));
        check_unchanged(&mut client);
    }

    client.ask("WATCH other", "+OK");
    client.ask("SET other 1", "+OK");
    assert_eq!(exec(&mut client, ""), "*-1");
    check_unchanged(&mut client);

    server.memory.fail(Some(Error::OutOfMemory));
    assert!(exec(&mut client, "").starts_with("-OOM "));
    server.memory.fail(None);
    check_unchanged(&mut client);

    assert_eq!(exec(&mut client, "CLIENT GETNAME\r\n"), "*3");
    client.expect("+OK\r\n+OK\r\n$3\r\nnew\r\n");
    client.ask("CLIENT GETNAME", "$3 new");
}

/// These commands are valid on their own, so they must not be rejected because of the rest
/// of the batch.
#[test]
fn a_batch_never_exceeds_the_limits_of_a_request() {
    let server = Running::start();
    server.memory.hold();
    let (mut client, mut witness) = (server.client(), server.client());
    let many = command(&vec![&b"DEL"[..]; limits::OPS_MAX / 2 + 2]);
    let text = [b"SET DEL 1\r\n", &many[..], &many[..], b"PING\r\n"].concat();
    client.send(&text);
    // All of this arrives before the first request is complete.
    let (question, mut bytes) = ("INFO stats\r\n", text.len());
    loop {
        witness.send(question);
        bytes += question.len();
        let info = witness.string();
        let came = info.lines().find_map(|l| l.strip_prefix("total_net_input_bytes:")).unwrap();
        if came.parse::<usize>().unwrap() >= bytes {
            break;
        }
    }
    server.memory.release();
    client.expect("+OK\r\n:1\r\n:0\r\n+PONG\r\n");
    let requests = server.memory.requests();
    assert!(requests.iter().all(|(ops, _)| *ops <= limits::OPS_MAX), "{requests:?}");
}

/// Other clients are waiting in the meantime, even if the commands are empty lines.
#[test]
fn a_client_can_only_execute_a_limited_number_of_commands_at_a_time() {
    let Stepped { mut world, mut connection, mut client, .. } = Stepped::new();
    client.write_all(("\r\n".repeat(2000) + &"PING\r\n".repeat(2000)).as_bytes()).unwrap();
    let (mut turns, mut args) = (0, Vec::new());
    while world.counters.commands < 2000 {
        let before = world.counters.commands;
        connection.can_read = true;
        connection.read(&mut world, &mut [0; 64 << 10]).unwrap();
        assert!(connection.dispatch(&mut world, &mut args).is_none());
        assert!(world.counters.commands - before <= 1000);
        turns += 1;
    }
    assert!(turns >= 4);
}

/// The write would have to lock all regions, and would fail if any of them were down.
#[test]
fn a_command_on_all_keys_shares_no_request_with_a_write() {
    for (pipeline, expected) in [
        ("SET a 1;DBSIZE;SET b 1", &[1, 1, 1][..]),
        ("SET a 1;KEYS *;SET b 1", &[1, 1, 1]),
        ("SET a 1;SCAN 0;SET b 1", &[1, 1, 1]),
        ("SET a 1;GET a;FLUSHALL;GET a;SET b 1", &[2, 1, 2]),
        ("GET a;FLUSHDB;SET b 1", &[1, 1, 1]),
        ("GET a;DBSIZE;KEYS *;SET b 1;SET c 1", &[3, 2]),
        ("MULTI;SET a 1;DBSIZE;FLUSHALL;EXEC", &[3]),
        ("ONCE 1 1 DBSIZE;ONCE 1 2 FLUSHALL", &[1, 1]),
    ] {
        let mut it = Stepped::new();
        it.receive(&format!("{pipeline};"));
        assert_eq!(it.requests([]), expected, "{pipeline}");
    }
}

#[test]
fn answers_of_several_connections_do_not_wait_for_each_other() {
    let server = Running::start();
    server.memory.hold();
    let mut first = server.client();
    let mut second = server.client();
    first.send("SET k 1\r\nPING\r\n");
    second.send("PING\r\nSET j 1\r\n");
    second.expect("+PONG\r\n");
    while server.memory.held() < 2 {
        std::thread::yield_now();
    }
    first.send("GET k\r\n");
    server.memory.release();
    second.expect("+OK\r\n");
    first.expect("+OK\r\n+PONG\r\n$1\r\n1\r\n");
}

/// A connection is lost while its request is in flight, and another client gets its slot.
#[test]
fn a_late_answer_does_not_reach_the_next_connection() {
    let server = Running::start();
    server.memory.hold();
    let mut gone = server.client();
    gone.send("PING\r\nSET k v\r\n");
    while server.memory.held() < 1 {
        std::thread::yield_now();
    }
    // Closing a socket with unread data resets the connection.
    let mut unread = [0; 7];
    gone.socket.peek(&mut unread).unwrap();
    drop(gone);
    let mut witness = server.client();
    loop {
        witness.send("CLIENT LIST\r\n");
        if witness.string().lines().count() == 1 {
            break;
        }
    }
    // One of these gets the slot of the old connection.
    let mut clients = [server.client(), server.client(), witness];
    for (i, client) in clients.iter_mut().enumerate() {
        client.send("GET k\r\n");
        while server.memory.held() < i + 2 {
            std::thread::yield_now();
        }
    }
    server.memory.release_oldest();
    server.memory.release();
    clients.iter_mut().for_each(|client| client.expect("$1\r\nv\r\n"));
}

/// A backup takes over the connection, so it must be the last command.
#[test]
fn a_backup_is_sent_in_pieces_after_the_answers_before_it() {
    let server = Running::start();
    let (mut client, mut other) = (server.client(), server.client());
    client.send("SET k v\r\nPING\r\nBACKUP\r\nSET k w\r\n");
    client.expect("+OK\r\n+PONG\r\n$16\r\nraftkv backup 5\n\r\n");
    let mut backup = Vec::new();
    std::io::Read::read_to_end(&mut client.socket, &mut backup).unwrap();
    assert!(backup.windows(4).any(|bytes| bytes == b"\x01k\x01v"), "the key and its value");
    assert!(backup.ends_with(b"\r\n$0\r\n\r\n"));
    other.ask("GET k", "$1 v");
}

#[test]
fn garbage_closes_that_connection_alone() {
    let server = Running::start();
    let mut good = server.client();
    good.ask("SET k v", "+OK");
    let nested = b"*1\r\n".repeat(200_000);
    for garbage in [&b"*1\r\n+x\r\n"[..], b"*zz\r\n", &[b'*'; 100], &nested, b"*1\r\n$2\r\nxyz\r\n"]
    {
        let mut bad = server.client();
        bad.send("PING\r\n");
        bad.expect("+PONG\r\n");
        // The server may have closed the connection already.
        let _ = std::io::Write::write_all(&mut bad.socket, garbage);
        assert!(bad.line().starts_with("-ERR Protocol error: "));
        bad.expect_end();
        good.ask("GET k", "$1 v");
    }
}

#[test]
fn answers_before_the_garbage_are_not_lost() {
    let server = Running::start();
    let mut client = server.client();
    client.send("SET k v\r\nGET k\r\n*x\r\n");
    client.expect("+OK\r\n$1\r\nv\r\n-ERR Protocol error: invalid multibulk length\r\n");
    client.expect_end();
}

#[test]
fn a_client_that_stops_sending_gets_all_its_answers() {
    let server = Running::start();
    server.memory.hold();
    let mut client = server.client();
    client.send("SET k v\r\nGET k\r\nPING");
    client.end();
    while server.memory.held() < 1 {
        std::thread::yield_now();
    }
    server.memory.release();
    client.expect("+OK\r\n$1\r\nv\r\n");
    client.expect_end();
}

#[test]
fn a_client_that_reads_slowly_loses_nothing() {
    let server = Running::start();
    let mut client = server.client();
    let value = vec![b'x'; 64 << 10];
    client.command(&[b"SET", b"k", &value]);
    client.expect("+OK\r\n");
    let mut writer = client.socket.try_clone().unwrap();
    let asking = std::thread::spawn(move || {
        std::io::Write::write_all(&mut writer, &b"GET k\r\n".repeat(4000)).unwrap();
    });
    // Tests that other clients don't have to wait, and that there's a limit on the input.
    server.client().ask("PING", "+PONG");
    let one = [format!("${}\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat();
    for _ in 0..40 {
        client.expect(one.repeat(100));
    }
    asking.join().unwrap();
    assert!(server.memory.requests().len() > 4, "no batch may hold all of it");
}

#[test]
fn short_commands_in_a_transaction_count_with_all_their_memory() {
    let Stepped { mut world, mut connection, mut client, .. } = Stepped::new();
    client.write_all(format!("MULTI\r\n{}", "INCR n\r\n".repeat(1000)).as_bytes()).unwrap();
    while world.counters.commands < 1001 {
        connection.can_read = true;
        connection.read(&mut world, &mut [0; 4 << 10]).unwrap();
        assert!(connection.dispatch(&mut world, &mut Vec::new()).is_none());
    }
    connection.settle(&mut world);
    let command = size_of::<Vec<u8>>() + 2 * size_of::<bytes::Bytes>();
    assert!(world.client_bytes > 1000 * command, "{}", world.client_bytes);
}

/// All clients share 1 MiB, including incomplete commands, open transactions and unread replies.
#[test]
fn the_client_that_holds_most_is_closed_when_all_hold_too_much() {
    let server = Running::with(RedisOptions { memory_max: 4 << 20, ..RedisOptions::default() });
    let mut witness = server.client();
    let value = vec![b'x'; 700 << 10];
    witness.command(&[b"SET", b"k", &value]);
    witness.expect("+OK\r\n");
    let half = [&b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4000000\r\n"[..], &value].concat();
    let transaction = |value| [b"MULTI\r\n", &command(&[b"SET", b"k", value])[..]].concat();
    let small = transaction(&value[..200 << 10]);
    for greedy in [half, transaction(&value), b"GET k\r\n".repeat(100)] {
        let mut modest = server.client();
        modest.send(&small[..100 << 10]);
        modest.expect("+OK\r\n");
        let mut client = server.client();
        // The server may have closed the connection already.
        let _ = std::io::Write::write_all(&mut client.socket, &greedy.repeat(2));
        loop {
            witness.send("INFO clients\r\n");
            if witness.string().contains("connected_clients:2\r\n") {
                break;
            }
        }
        modest.send(&small[100 << 10..]);
        modest.expect("+QUEUED\r\n");
    }
}

#[test]
fn no_client_waits_for_the_long_read_of_another() {
    let server = Running::start();
    let (mut client, mut other) = (server.client(), server.client());
    client.ask("SET k v", "+OK");
    // With this lock, the read has to wait until the other clients have their replies.
    server.memory.reader().read(|_| {
        client.command(&[&[&b"EXISTS"[..]][..], &[&b"k"[..]; 20_000]].concat());
        while server.memory.requests().len() < 2 {
            std::thread::yield_now();
        }
        other.ask("PING", "+PONG");
    });
    client.expect(":20000\r\n");
}

/// Most clients do this, so it would be a deadlock if they had to read first.
#[test]
fn a_client_may_send_a_whole_pipeline_before_it_reads() {
    let server = Running::start();
    let mut client = server.client();
    client.socket.set_write_timeout(Some(Duration::from_secs(20))).unwrap();
    let value = vec![b'x'; 1 << 20];
    let one = [&command(&[b"SET", b"k", &value])[..], b"GET k\r\n"].concat();
    client.send(one.repeat(30));
    let one = [b"+OK\r\n$1048576\r\n", &value[..], b"\r\n"].concat();
    for _ in 0..30 {
        client.expect(&one);
    }
}

#[test]
fn commands_beyond_the_limits_are_refused_without_closing_the_connection() {
    let server = Running::start();
    let mut client = server.client();
    client.command(&[b"SET", &vec![b'k'; limits::KEY_BYTES_MAX + 1], b"v"]);
    client.expect("-ERR key has 65537 bytes, the limit is 65536\r\n");
    client.command(&[b"SET", b"k", &vec![b'v'; limits::VALUE_BYTES_MAX + 1]]);
    client.expect("-ERR value has 4194305 bytes, the limit is 4194304 (a key: 65536)\r\n");
    client.command(&[b"SET", &vec![b'k'; limits::KEY_BYTES_MAX], &[b'v'; 10]]);
    client.expect("+OK\r\n");
    client.ask("MULTI", "+OK");
    client.command(&[b"SET", b"k", &vec![b'v'; limits::VALUE_BYTES_MAX + 1]]);
    client.expect("-ERR value has 4194305 bytes, the limit is 4194304 (a key: 65536)\r\n");
    client.ask("EXEC", "-EXECABORT~Transaction~discarded~because~of~previous~errors.");
    client.ask("PING", "+PONG");
}

#[test]
fn the_server_answers_when_the_store_does_not() {
    let answer_timeout = Duration::from_millis(30);
    let server = Running::with(RedisOptions { answer_timeout, ..RedisOptions::default() });
    let mut client = server.client();
    server.memory.hold();
    client.send("SET k v\r\n");
    assert!(client.line().starts_with("-UNKNOWN "));
    client.send("GET k\r\n");
    assert!(client.line().starts_with("-TRYAGAIN "));
    // These responses are too late, and should be ignored.
    server.memory.release();
    *server.memory.queueing_delay.lock() = Duration::from_secs(3600);
    client.ask("GET k", "$1 v");
}

#[test]
fn the_time_in_a_queue_of_the_store_does_not_count() {
    let server =
        Running::with(RedisOptions { answer_timeout: Duration::ZERO, ..RedisOptions::default() });
    *server.memory.queueing_delay.lock() = Duration::from_secs(3600);
    server.client().ask("SET k v", "+OK");
}

#[test]
fn one_client_too_many_gets_an_error() {
    let server = Running::with(RedisOptions { clients_max: 2, ..RedisOptions::default() });
    let mut first = server.client();
    let mut second = server.client();
    first.ask("PING", "+PONG");
    second.ask("PING", "+PONG");
    let mut third = server.client();
    third.expect("-ERR max number of clients reached\r\n");
    third.expect_end();
    first.ask("QUIT", "+OK");
    first.expect_end();
    server.client().ask("PING", "+PONG");
}

#[test]
fn a_client_that_receives_a_reply_is_not_idle() {
    let Stepped { mut world, mut connection, mut client, .. } = Stepped::new();
    client.write_all(b"PING\r\n").unwrap();
    while world.counters.commands == 0 {
        connection.can_read = true;
        connection.read(&mut world, &mut [0; 100]).unwrap();
        connection.dispatch(&mut world, &mut Vec::new());
    }
    world.now += Duration::from_secs(60);
    connection.flush(&mut world).unwrap();
    assert_eq!(connection.session.active, world.now);
}

#[test]
fn idle_clients_are_closed_if_asked_for() {
    let idle_timeout = Some(Duration::from_millis(1));
    let server = Running::with(RedisOptions { idle_timeout, ..RedisOptions::default() });
    let mut client = server.client();
    client.expect_end();
}

#[test]
fn stopping_answers_what_is_in_flight() {
    let server = Running::start();
    let mut idle = server.client();
    let mut busy = server.client();
    idle.ask("PING", "+PONG");
    server.memory.hold();
    busy.send("SET k v\r\n");
    while server.memory.held() < 1 {
        std::thread::yield_now();
    }
    server.stopper.stop();
    idle.expect_end();
    server.memory.release();
    busy.expect("+OK\r\n");
    busy.expect_end();
    drop((idle, busy));
    server.join();
}

#[test]
fn stopping_does_not_wait_for_ever() {
    let stop_grace = Duration::from_millis(20);
    let server = Running::with(RedisOptions { stop_grace, ..RedisOptions::default() });
    let mut client = server.client();
    server.memory.hold();
    client.send("SET k v\r\n");
    while server.memory.held() < 1 {
        std::thread::yield_now();
    }
    server.stopper.stop();
    assert!(client.line().starts_with("-UNKNOWN the store is shutting down"));
    client.expect_end();
    server.memory.release();
    server.join();
}

/// There are only a few keys, to make conflicts more likely. Some commands are invalid.
fn any_command() -> impl Strategy<Value = String> {
    let key = || prop::sample::select(vec!["a", "b", "c", "n"]);
    prop_oneof![
        4 => key().prop_map(|k| format!("GET {k}")),
        4 => (key(), 0..9).prop_map(|(k, v)| format!("SET {k} {v}")),
        2 => key().prop_map(|k| format!("SET {k} text NX GET")),
        2 => key().prop_map(|k| format!("SET {k} 7 XX")),
        3 => key().prop_map(|k| format!("INCR {k}")),
        2 => (key(), key()).prop_map(|(k, l)| format!("MGET {k} none {l}")),
        2 => (key(), key()).prop_map(|(k, l)| format!("MSET {k} x {l} y")),
        2 => (key(), key()).prop_map(|(k, l)| format!("DEL {k} {l}")),
        1 => key().prop_map(|k| format!("APPEND {k} 1")),
        1 => Just("DBSIZE".to_owned()),
        1 => Just("KEYS *".to_owned()),
        1 => Just("SCAN 0 COUNT 100".to_owned()),
        1 => Just("PING".to_owned()),
        1 => Just("GET".to_owned()),
        1 => Just("nonsense".to_owned()),
        2 => Just("MULTI".to_owned()),
        2 => Just("EXEC".to_owned()),
        1 => Just("DISCARD".to_owned()),
        1 => Just("RESET".to_owned()),
        1 => Just("HELLO 3".to_owned()),
    ]
}

/// Reads a reply in either version of the protocol.
fn answer(client: &mut Client, buffer: &mut Vec<u8>) -> Vec<u8> {
    loop {
        let two = resp2::decode::decode(buffer).ok().flatten().map(|(_, len)| len);
        let three = || resp3::decode::complete::decode(buffer).ok().flatten().map(|(_, len)| len);
        if let Some(len) = two.or_else(three) {
            return buffer.drain(..len).collect();
        }
        let mut more = [0; 4096];
        let n = match client.socket.read(&mut more) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            read => read.unwrap(),
        };
        assert_ne!(n, 0, "closed after {:?}", buffer.escape_ascii().to_string());
        buffer.extend_from_slice(&more[..n]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn pipelined_answers_equal_those_of_single_commands(
        commands in prop::collection::vec(any_command(), 1..60),
        cut in any::<prop::sample::Index>(),
    ) {
        let (alone, together) = (Running::start(), Running::start());
        let (mut one, mut all) = (alone.client(), together.client());
        let lines: Vec<String> = commands.iter().map(|c| format!("{c}\r\n")).collect();

        let mut buffer = Vec::new();
        let mut expected = Vec::new();
        for line in &lines {
            one.send(line);
            expected.push(answer(&mut one, &mut buffer));
        }

        let text = lines.concat();
        let (begin, end) = text.split_at(cut.index(text.len()));
        all.send(begin);
        all.send(end);
        for (line, expected) in lines.iter().zip(&expected) {
            let got = answer(&mut all, &mut buffer);
            let show = |bytes: &[u8]| bytes.escape_ascii().to_string();
            prop_assert_eq!(show(&got), show(expected), "to {} of {:?}", line, commands);
        }
    }
}
