//! Encrypted clients.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftstore::transport::tls::{MaybeTlsStream, Side, Tls};
use tempfile::TempDir;

use super::memory::{Client, Running, command};
use crate::cli::cert::{self, CertArgs};
use crate::client::RespLink;
use crate::server::state::DENIED;
use crate::server::{Password, RedisOptions};

struct Encrypted {
    running: Running,
    tls: Arc<Tls>,
    dir: TempDir,
}

impl Encrypted {
    fn with(options: RedisOptions) -> Encrypted {
        let dir = TempDir::new().unwrap();
        cert::run(&CertArgs { dir: dir.path().to_owned(), hosts: Vec::new() }).unwrap();
        let tls = Tls::open(dir.path()).unwrap();
        let running = Running::with(RedisOptions { tls: Some(Arc::clone(&tls)), ..options });
        Encrypted { running, tls, dir }
    }

    fn client(&self) -> Client<MaybeTlsStream> {
        let session = self.tls.session(Side::Connect, Ipv4Addr::LOCALHOST.into()).unwrap();
        let socket = MaybeTlsStream::new(self.running.client().socket, Some(session));
        socket.handshake(Instant::now() + Duration::from_secs(60)).unwrap();
        Client { socket }
    }
}

fn bulk(value: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
}

#[test]
fn a_client_that_half_closes_gets_all_its_answers() {
    for has_close_notify in [false, true] {
        let server = Encrypted::with(RedisOptions::default());
        let mut client = server.client();
        client.send("INCR n\r\n".repeat(20_000));
        if has_close_notify {
            client.socket.finish().unwrap();
        } else {
            client.socket.socket().shutdown(Shutdown::Write).unwrap();
        }

        client.expect((1..=20_000).map(|n| format!(":{n}\r\n")).collect::<String>());
        client.expect_end();
    }
}

/// Nothing follows a command or a reply, so no later event would move a forgotten remainder.
#[test]
fn messages_around_the_sizes_of_records_and_buffers_are_complete() {
    let server = Encrypted::with(RedisOptions::default());
    let mut client = server.client();
    for size in [4 << 10, 16 << 10, 64 << 10] {
        for len in size - 120..size + 2 {
            let value = vec![b'x'; len];
            client.command(&[b"ECHO", &value]);
            client.expect(bulk(&value));
        }
    }
}

/// The replies fill the socket, and `close_notify` arrives when the server no longer reads.
#[test]
fn a_slow_client_loses_no_reply_before_quit() {
    let server = Encrypted::with(RedisOptions::default());
    let mut client = server.client();
    let value = vec![b'x'; 1 << 20];
    let one = [&command(&[b"SET", b"k", &value])[..], b"GET k\r\n"].concat();
    client.send(one.repeat(16));
    client.expect([&b"+OK\r\n"[..], &bulk(&value)].concat().repeat(16));

    server.running.memory.hold();
    client.send("GET k\r\nGET k\r\nQUIT\r\n");
    while server.running.memory.held() < 1 {
        std::thread::yield_now();
    }
    client.socket.finish().unwrap();
    server.running.memory.release();
    client.expect([&bulk(&value).repeat(2)[..], b"+OK\r\n"].concat());
    client.expect_end();
}

#[test]
fn a_backup_continues_the_session() {
    let server = Encrypted::with(RedisOptions::default());
    let mut client = server.client();
    client.send("SET k v\r\nBACKUP\r\n");
    client.expect("+OK\r\n$16\r\nraftkv backup ");

    let mut backup = Vec::new();
    client.socket.read_to_end(&mut backup).unwrap();
    assert!(backup.ends_with(b"\r\n$0\r\n\r\n"));
}

/// All clients share 20 KiB, and one of them sends most of a record of 16 KiB.
#[test]
fn incomplete_records_count_as_memory_of_the_client() {
    let server = Encrypted::with(RedisOptions { memory_max: 80 << 10, ..RedisOptions::default() });
    let mut client = server.client();
    client.socket.socket().write_all(&[&[23, 3, 3, 64, 0][..], &[0; 16_000]].concat()).unwrap();
    assert!(client.line().starts_with("-OOM "));
    client.expect_end();
}

#[test]
fn a_client_without_tls_gets_an_alert() {
    const ALERT: u8 = 21;
    let server = Encrypted::with(RedisOptions::default());
    let mut plain = server.running.client();
    plain.send("SET k v\r\n");

    let mut reply = Vec::new();
    plain.socket.read_to_end(&mut reply).unwrap();
    assert_eq!(reply.first(), Some(&ALERT));
    server.client().ask("GET k", "$-1");
}

/// Before the handshake, an encrypted client wouldn't understand the error.
#[test]
fn an_encrypted_client_learns_that_it_needs_a_password() {
    let server = Encrypted::with(RedisOptions { trusts: |_, _| false, ..RedisOptions::default() });
    for command in ["AUTH default x", "SET k v"] {
        let mut client = server.client();
        client.send(format!("{command}\r\nSET k v\r\n"));
        client.expect(DENIED.repeat(2));
    }
    assert!(server.running.memory.requests().is_empty());
}

#[test]
fn a_client_beyond_the_limit_can_read_why() {
    let server = Encrypted::with(RedisOptions { clients_max: 1, ..RedisOptions::default() });
    let mut first = server.client();

    // More than can be rejected at a time.
    for _ in 0..40 {
        let mut excess = server.client();
        excess.send("SET k v\r\n");
        excess.expect("-ERR max number of clients reached\r\n");
        excess.expect_end();
    }
    server.client().expect("-ERR max number of clients reached\r\n");
    first.ask("GET k", "$-1");
}

#[test]
fn the_rust_client_has_a_password_and_tls_and_says_which_is_wrong() {
    let password = Some(Password::new("secret"));
    let server = Encrypted::with(RedisOptions { password, ..RedisOptions::default() });
    let other = Encrypted::with(RedisOptions::default());
    let plain = || RespLink::new([server.running.address]);
    let encrypted = || plain().with_tls(server.dir.path()).unwrap();
    let client = |link| {
        let options = crate::client::ClientOptions {
            deadline: Duration::MAX,
            attempt: Duration::MAX,
            ..Default::default()
        };
        crate::Client::with(link, options)
    };

    let link = encrypted().with_password("secret");
    assert!(!format!("{link:?}").contains("password"));
    let mut good = client(link);
    assert_eq!(good.add("n", 2), Ok(Some(2)));
    assert_eq!(good.get("n"), Ok(Some("2".into())));

    for (link, why) in [
        (encrypted(), "NOAUTH"),
        (encrypted().with_password("wrong"), "WRONGPASS"),
        (plain().with_password("secret"), "only accepts TLS"),
        (plain().with_tls(other.dir.path()).unwrap(), "invalid peer certificate"),
    ] {
        let mut client = client(link);
        for error in [client.put("n", "0").unwrap_err(), client.get("n").unwrap_err()] {
            assert!(
                matches!(&error, crate::Error::Denied(text) if text.contains(why)),
                "{error:?}"
            );
        }
    }
}
