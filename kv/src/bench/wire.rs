//! Sends requests over the network, with one connection per client and a single thread.

use std::collections::VecDeque;
use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;
use kv_db::redis::resp::{NoReply, Reply, parse_reply, put_command};
use mio::{Events, Interest, Poll, Token};

use crate::bench::BenchError;
use crate::bench::client::{BenchClient, CallKind, Expected, JobResult, LoadJob, Wrong};
use crate::bench::driver::{Answered, Port};
use crate::client::connection::{AdminConnection, AskError, Credentials};
use crate::server::socket::Socket;

const READ_BYTES: usize = 64 << 10;

pub(super) struct Wire {
    poll: Poll,
    events: Events,
    connections: Vec<BenchConnection>,
    dirty: Vec<usize>,
    buffer: Vec<u8>,
    plaintext: Vec<u8>,
}

struct BenchConnection {
    stream: Socket,
    address: SocketAddr,
    output: Vec<u8>,
    written: usize,
    input: Vec<u8>,
    /// In flight, in the order in which the replies will arrive.
    sent: VecDeque<LoadJob>,
}

impl Wire {
    /// Opens a connection for each client, spread evenly over the stores.
    pub(super) fn connect(
        addresses: &[SocketAddr],
        credentials: &Credentials,
        clients: usize,
    ) -> Result<Wire, BenchError> {
        let poll = Poll::new().map_err(BenchError::System)?;
        let mut connections = Vec::with_capacity(clients);
        for (token, &address) in (0..clients).zip(addresses.iter().cycle()) {
            let refused = |source| BenchError::Connection { address, source };
            // Wait for the connection, so that problems show up before the measurement.
            let (stream, session) = connect(address, credentials)?.into_parts().map_err(refused)?;
            stream.set_nonblocking(true).map_err(refused)?;
            let mut stream = mio::net::TcpStream::from_std(stream);
            let interest = Interest::READABLE | Interest::WRITABLE;
            poll.registry().register(&mut stream, Token(token), interest).map_err(refused)?;
            connections.push(BenchConnection {
                stream: Socket::new(stream, session),
                address,
                output: Vec::new(),
                written: 0,
                input: Vec::new(),
                sent: VecDeque::new(),
            });
        }
        let events = Events::with_capacity(1024);
        Ok(Wire {
            poll,
            events,
            connections,
            dirty: Vec::new(),
            buffer: vec![0; READ_BYTES],
            plaintext: Vec::new(),
        })
    }

    fn flush(&mut self) -> Result<(), BenchError> {
        while let Some(who) = self.dirty.pop() {
            self.connections[who].flush()?;
        }
        Ok(())
    }
}

impl Port for Wire {
    fn send(&mut self, who: usize, client: &BenchClient, job: LoadJob) -> Result<(), BenchError> {
        let connection = &mut self.connections[who];
        if connection.output.is_empty() {
            self.dirty.push(who);
        }
        let (key, out) = (client.key(job.slot), &mut connection.output);
        match job.kind {
            CallKind::Put => put_command(&[b"SET", &key[..], &client.value(job.number)], out),
            CallKind::Get => put_command(&[b"GET", &key[..]], out),
        }
        connection.sent.push_back(job);
        Ok(())
    }

    fn receive(&mut self, until: Instant, answers: &mut Vec<Answered>) -> Result<(), BenchError> {
        self.flush()?;
        let left = until.saturating_duration_since(Instant::now());
        match self.poll.poll(&mut self.events, Some(left)) {
            Err(error) if error.kind() != ErrorKind::Interrupted => {
                return Err(BenchError::System(error));
            }
            _ => {}
        }
        for event in &self.events {
            let who = event.token().0;
            let connection = &mut self.connections[who];
            if event.is_writable() {
                connection.flush()?;
            }
            if event.is_readable() || event.is_read_closed() {
                connection.read(&mut self.buffer, &mut self.plaintext)?;
                connection.answers(|job, outcome| answers.push(Answered { who, job, outcome }))?;
            }
        }
        Ok(())
    }
}

impl BenchConnection {
    fn failed(&self, source: std::io::Error) -> BenchError {
        BenchError::Connection { address: self.address, source }
    }

    /// Returns the error for a connection that the store has closed, with its reason if it gave one.
    fn closed(&self, last: &[u8]) -> BenchError {
        let input = [&self.input, last].concat();
        self.failed(match parse_reply(&input) {
            Ok((Reply::Error(text), _)) => std::io::Error::other(text.escape_ascii().to_string()),
            _ => ErrorKind::UnexpectedEof.into(),
        })
    }

    fn flush(&mut self) -> Result<(), BenchError> {
        while self.written < self.output.len() {
            match self.stream.write(&self.output[self.written..]) {
                Ok(count) => self.written += count,
                // The rest follows when the socket becomes writable.
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(self.failed(error)),
            }
        }
        self.output.clear();
        self.written = 0;

        match self.stream.flush() {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(self.failed(error)),
            _ => Ok(()),
        }
    }

    fn read(&mut self, buffer: &mut [u8], plaintext: &mut Vec<u8>) -> Result<(), BenchError> {
        loop {
            match self.stream.receive(buffer, plaintext) {
                Ok(received) if received.is_last => return Err(self.closed(received.data)),
                Ok(received) => self.input.extend_from_slice(received.data),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    /// Calls `on` for each reply.
    fn answers(&mut self, mut on: impl FnMut(LoadJob, JobResult)) -> Result<(), BenchError> {
        let mut at = 0;
        loop {
            let (outcome, len) = match parse_reply(&self.input[at..]) {
                Ok((Reply::Line(_), len)) => (JobResult::Done, len),
                Ok((Reply::Value(value), len)) => {
                    (JobResult::Found(value.map(Bytes::copy_from_slice)), len)
                }
                Ok((Reply::Error(text), len)) => {
                    (JobResult::Failed(String::from_utf8_lossy(text).into_owned()), len)
                }
                Err(NoReply::PartialLine | NoReply::PartialValue(_)) => break,
                Ok((Reply::List(_), _)) | Err(NoReply::Malformed) => {
                    return Err(BenchError::Protocol(NOT_RESP.into()));
                }
            };
            let Some(job) = self.sent.pop_front() else {
                return Err(BenchError::Protocol(
                    "the store has sent more replies than it received requests".into(),
                ));
            };
            on(job, outcome);
            at += len;
        }
        self.input.drain(..at);
        Ok(())
    }
}

const NOT_RESP: &str = "this is not a reply of a Redis server; check the address";

/// Keys per command.
const KEYS: usize = 256;

/// The result of the final verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoreCheck {
    pub(super) acknowledged: u64,
    pub(super) keys: u64,
    /// Keys with a value they can't have.
    pub(super) wrong: Vec<Wrong>,
}

/// Verifies every key that was written.
pub(super) fn verify(
    address: SocketAddr,
    credentials: &Credentials,
    clients: &[BenchClient],
) -> Result<StoreCheck, BenchError> {
    let mut store = connect(address, credentials)?;
    let mut verdict = StoreCheck::default();
    for client in clients {
        verdict.acknowledged += client.acknowledged;
        let written: Vec<Expected> = client.written().collect();
        for expected in written.chunks(KEYS) {
            ask(&mut store, b"MGET", expected.iter().map(|expected| &expected.key))?;
            for expected in expected {
                let value = store.next_reply().map_err(failed)?;
                verdict.keys += 1;
                verdict.wrong.extend(expected.check(Some(&value)).err());
            }
        }
    }
    Ok(verdict)
}

/// Deletes every key that may have been written.
pub(super) fn remove(
    address: SocketAddr,
    credentials: &Credentials,
    clients: &[BenchClient],
) -> Result<(), BenchError> {
    let mut store = connect(address, credentials)?;
    for client in clients {
        let keys: Vec<Bytes> = client.touched().collect();
        keys.chunks(KEYS).try_for_each(|keys| ask(&mut store, b"DEL", keys.iter()))?;
    }
    Ok(())
}

/// Asks a store whether it syncs its log. Returns `None` if it doesn't know this parameter.
pub(super) fn appendfsync(
    address: SocketAddr,
    credentials: &Credentials,
) -> Result<Option<Vec<u8>>, BenchError> {
    let mut store = connect(address, credentials)?;
    let found = match store.ask(&["CONFIG", "GET", "appendfsync"]) {
        Err(error) if error.is_denial() || error.is_silence() => return Err(failed(error)),
        found => found.ok(),
    };
    let value = found.filter(|count| count == b"2").and_then(|_| {
        let _name = store.next_reply().ok()?;
        store.next_reply().ok()
    });
    Ok(value)
}

fn connect(address: SocketAddr, credentials: &Credentials) -> Result<AdminConnection, BenchError> {
    let opened = AdminConnection::open_as(&address.to_string(), credentials);
    opened.map_err(|error| match error {
        AskError::Lost { source, .. } => BenchError::Connection { address, source },
        other => failed(other),
    })
}

fn ask<'a>(
    store: &mut AdminConnection,
    command: &'a [u8],
    keys: impl Iterator<Item = &'a Bytes>,
) -> Result<(), BenchError> {
    let keys = keys.map(|key| &key[..]);
    let words: Vec<&[u8]> = std::iter::once(command).chain(keys).collect();
    store.ask(&words).map(drop).map_err(failed)
}

pub(super) fn failed(error: AskError) -> BenchError {
    BenchError::Request(error.to_string())
}
