//! The server never resets a connection whose client may have replies to read.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use super::memory::{Client, Running};
use crate::server::RedisOptions;
use crate::server::lingering::Lingering;

/// Sends more than any socket holds, so this fails once the server has closed its own.
fn keep_sending(mut socket: &TcpStream) -> std::io::Result<()> {
    (0..512).try_for_each(|_| socket.write_all(&[b'\n'; 64 << 10]))
}

#[test]
fn a_client_that_still_sends_gets_its_replies_and_no_reset() {
    let ends: [fn(&Running, &mut Client); 4] = [
        |server, _| server.stopper.stop(),
        |_, client| client.ask("QUIT", "+OK"),
        |_, client| client.ask("*x", "-ERR~Protocol~error:~invalid~multibulk~length"),
        |server, client| {
            let admitted = std::mem::replace(client, server.client());
            client.expect("-ERR max number of clients reached\r\n");
            drop(admitted);
        },
    ];
    for end in ends {
        let stop_grace = Duration::MAX;
        let server =
            Running::with(RedisOptions { clients_max: 1, stop_grace, ..RedisOptions::default() });
        let mut client = server.client();
        client.ask("INCR n", ":1");

        // On a busy machine, the server's time may be up.
        let began = Instant::now();
        end(&server, &mut client);
        client.expect_end();
        let sent = keep_sending(&client.socket);
        assert!(sent.is_ok() || began.elapsed() > crate::server::lingering::TIME_MAX, "{sent:?}");
    }
}

#[test]
fn sockets_that_linger_are_bounded_in_number_and_time() {
    let (listener, poll) = (TcpListener::bind("127.0.0.1:0").unwrap(), mio::Poll::new().unwrap());
    let (mut lingering, start, time) =
        (Lingering::default(), Instant::now(), Duration::from_secs(9));
    let second = |at: u32| start + at * Duration::from_secs(1);
    let clients = [0, 1, 2].map(|at| {
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = mio::net::TcpStream::from_std(listener.accept().unwrap().0);
        lingering.add(poll.registry(), socket, second(at));
        client
    });

    for (count, now, oldest) in [(3, 8, Some(0)), (2, 8, Some(1)), (2, 10, Some(2)), (2, 11, None)]
    {
        lingering.trim(count, time, second(now));
        assert_eq!(lingering.oldest(), oldest.map(second));
    }
    assert!(clients.iter().all(|client| keep_sending(client).is_err()));
}

#[test]
fn they_leave_the_file_descriptors_to_the_clients() {
    let server = Running::with(RedisOptions { clients_max: 1, ..RedisOptions::default() });
    let mut admitted = server.client();
    admitted.ask("PING", "+PONG");

    let excess = [(); 34].map(|()| {
        let mut client = server.client();
        client.expect("-ERR max number of clients reached\r\n");
        client
    });
    assert!(keep_sending(&excess[0].socket).is_err());
}

#[test]
fn a_stop_ends_although_a_client_never_closes() {
    let stop_grace = Duration::from_millis(20);
    let server = Running::with(RedisOptions { stop_grace, ..RedisOptions::default() });
    let mut client = server.client();
    client.ask("PING", "+PONG");
    server.stopper.stop();
    server.join();
    client.expect_end();
}
