//! Redis clients on one thread. Each sends a pipeline, waits for all replies, and sends the next.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use kv_db::node::spread::spread_key;
use kv_db::redis::resp::{NoReply, Reply, parse_reply, put_command};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use crate::measure::processes::Outcome;
use crate::workloads::store::connection::PATIENCE;
use crate::workloads::store::regions::load::PAYLOAD;
use crate::workloads::store::servers::{REDIS_TAGS, Servers};

const VALUE: &[u8] = &[b'v'; PAYLOAD];

/// More than the replies to any pipeline, so that one read drains a socket.
const READ_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// `SET` of all keys in order.
    Fill,
    Set,
    Get,
    /// `MSET` of a key in each half of the keys.
    Pair,
    /// `MSET` of the first and the last key.
    HotPair,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(super) command: Command,
    pub(super) clients: usize,
    /// Commands per pipeline.
    pub(super) depth: u64,
}

impl Workload {
    /// Returns the keys per pipeline.
    pub(super) fn keys(self) -> u64 {
        self.depth * if matches!(self.command, Command::Pair | Command::HotPair) { 2 } else { 1 }
    }
}

struct Socket {
    stream: TcpStream,
    /// The position of its server.
    server: usize,
    input: Vec<u8>,
    output: Vec<u8>,
}

struct Client {
    /// For Redis Cluster, a pipeline is cut by node.
    sockets: Vec<Socket>,
    awaited: u64,
    sent_at: Instant,
}

pub(super) struct Clients<'a> {
    servers: &'a Servers,
    workload: Workload,
    keys: u64,
    poll: Poll,
    clients: Vec<Client>,
    rng: fastrand::Rng,
    /// The number of commands so far.
    sent: u64,
}

impl<'a> Clients<'a> {
    pub(super) fn fill(servers: &Servers, keys: u64) -> Outcome {
        let workload = Workload { command: Command::Fill, clients: 6, depth: 128 };
        Clients::connect(servers, workload, keys)?.run_while(|it| it.sent < keys).map(drop)
    }

    pub(super) fn connect(servers: &'a Servers, workload: Workload, keys: u64) -> Outcome<Self> {
        Clients::connect_from(0, servers, workload, keys)
    }

    /// Spreads the clients over the servers, beginning with number `first`.
    pub(super) fn connect_from(
        first: usize,
        servers: &'a Servers,
        workload: Workload,
        keys: u64,
    ) -> Outcome<Self> {
        let (poll, count) = (Poll::new()?, servers.addresses.len());
        let width = if servers.is_redis && workload.depth > 1 { count } else { 1 };

        let mut clients = Vec::new();
        for client in 0..workload.clients {
            let mut sockets = Vec::new();
            for at in 0..width {
                let server = if width > 1 { at } else { (first + client) % count };
                let stream = std::net::TcpStream::connect(servers.addresses[server])?;
                stream.set_nodelay(true)?;
                stream.set_nonblocking(true)?;

                let (mut stream, token) = (TcpStream::from_std(stream), client * count + at);
                poll.registry().register(&mut stream, Token(token), Interest::READABLE)?;
                sockets.push(Socket { stream, server, input: Vec::new(), output: Vec::new() });
            }
            clients.push(Client { sockets, awaited: 0, sent_at: Instant::now() });
        }

        let rng = fastrand::Rng::with_seed(servers.next_seed());
        Ok(Clients { servers, workload, keys, poll, clients, rng, sent: 0 })
    }

    /// Returns the latency of each pipeline.
    pub(super) fn run_for(&mut self, time: Duration) -> Outcome<Vec<Duration>> {
        let end = Instant::now() + time;
        self.run_while(|_| Instant::now() < end)
    }

    fn run_while(&mut self, goes_on: impl Fn(&Self) -> bool) -> Outcome<Vec<Duration>> {
        let (mut running, count) = (self.clients.len(), self.servers.addresses.len());
        (0..running).try_for_each(|client| self.send(client))?;

        let (mut events, mut scratch) = (Events::with_capacity(1024), vec![0; READ_BYTES]);
        let mut latencies = Vec::new();
        while running > 0 {
            self.poll.poll(&mut events, Some(PATIENCE))?;
            if events.is_empty() {
                return Err(format!("{} does not answer", self.servers.name).into());
            }

            for Token(token) in events.iter().map(mio::event::Event::token) {
                let client = &mut self.clients[token / count];
                let replies = client.sockets[token % count].receive(&mut scratch)?;
                client.awaited -= replies;
                if replies == 0 || client.awaited > 0 {
                    continue;
                }

                latencies.push(client.sent_at.elapsed());
                if goes_on(self) { self.send(token / count)? } else { running -= 1 }
            }
        }
        Ok(latencies)
    }

    fn send(&mut self, client: usize) -> Outcome {
        let Clients { servers, workload, keys, rng, sent, .. } = self;
        let (keys, client) = (*keys, &mut self.clients[client]);

        for _ in 0..workload.depth {
            let number = match workload.command {
                Command::Fill => *sent % keys,
                _ => rng.u64(..keys),
            };
            let at = number as usize % client.sockets.len();
            let Socket { server, output, .. } = &mut client.sockets[at];
            let key = |number: u64| match servers.is_redis {
                true => format!("bench:{}:{}", REDIS_TAGS[*server], number / 3).into(),
                false => spread_key(((number << 16) / keys) as u16, number),
            };

            let mut pair =
                |a, b| put_command(&[b"MSET", &key(a)[..], VALUE, &key(b), VALUE], output);
            match workload.command {
                Command::Pair => pair(number, (number + keys / 2) % keys),
                Command::HotPair => pair(0, keys - 1),
                Command::Get => put_command(&[b"GET", &key(number)[..]], output),
                Command::Fill | Command::Set => {
                    put_command(&[b"SET", &key(number)[..], VALUE], output);
                }
            }
            *sent += 1;
        }

        (client.awaited, client.sent_at) = (workload.depth, Instant::now());
        for socket in client.sockets.iter_mut().filter(|it| !it.output.is_empty()) {
            if servers.is_redis {
                put_command(&["WAIT", "1", "0"], &mut socket.output);
                client.awaited += 1;
            }
            // The socket's buffer is empty, and larger than a pipeline.
            socket.stream.write_all(&socket.output)?;
            socket.output.clear();
        }
        Ok(())
    }
}

impl Socket {
    /// Reads what has arrived, and returns the number of complete replies.
    fn receive(&mut self, scratch: &mut [u8]) -> Outcome<u64> {
        match self.stream.read(scratch) {
            Ok(0) => return Err("a server has closed its connection".into()),
            Ok(bytes) => self.input.extend_from_slice(&scratch[..bytes]),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }

        let (mut replies, mut used) = (0, 0);
        loop {
            match parse_reply(&self.input[used..]) {
                Ok((Reply::Line(_) | Reply::Value(Some(_)), bytes)) => used += bytes,
                Err(NoReply::PartialLine | NoReply::PartialValue(_)) => break,
                _ => {
                    let text = String::from_utf8_lossy(&self.input[used..]);
                    return Err(format!("a server replied {:?}", text.lines().next()).into());
                }
            }
            replies += 1;
        }
        self.input.drain(..used);
        Ok(replies)
    }
}
