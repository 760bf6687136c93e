//! A connection without an event loop, so that a test decides what it has read and what the store answers.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use super::memory::Memory;
use crate::answer::{Answer, Error};
use crate::command::{OpResult, Request, Response};
use crate::server::RedisOptions;
use crate::server::connection::Connection;
use crate::server::socket::Socket;
use crate::server::state::{ClientState, ServerState};

pub(super) struct Stepped {
    pub(super) memory: Arc<Memory>,
    pub(super) world: ServerState,
    pub(super) connection: Connection,
    pub(super) client: TcpStream,
}

impl Stepped {
    pub(super) fn new() -> Stepped {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        client.set_nodelay(true).unwrap();
        let (socket, peer) = listener.accept().unwrap();
        socket.set_nonblocking(true).unwrap();

        let memory = Arc::<Memory>::default();
        let world = ServerState::new(Arc::clone(&memory) as _, RedisOptions::default(), address);
        let mut session = ClientState::new(1, [peer, address], world.now);
        session.is_authenticated = true;
        let socket = Socket::new(mio::net::TcpStream::from_std(socket), None);
        Stepped { memory, world, connection: Connection::new(socket, session), client }
    }

    /// Lets the connection read these commands, each of which ends with `;`.
    pub(super) fn receive(&mut self, commands: &str) {
        for piece in commands.replace(';', "\r\n").as_bytes().chunks(4096) {
            let all = self.world.counters.bytes_in + piece.len() as u64;
            self.client.write_all(piece).unwrap();
            while self.world.counters.bytes_in < all {
                self.connection.can_read = true;
                self.connection.read(&mut self.world, &mut [0; 4096]).unwrap();
            }
        }
    }

    /// Returns the request of the next batch that has one.
    pub(super) fn dispatch(&mut self) -> Option<Request> {
        self.connection.can_read = false;
        self.connection.can_write = false;
        while self.connection.is_runnable(&self.world) {
            if let request @ Some(_) = self.connection.dispatch(&mut self.world, &mut Vec::new()) {
                return request;
            }
        }
        None
    }

    /// Answers the request in flight after this time. Returns whether another part of its batch follows.
    pub(super) fn fail_after(&mut self, millis: u64, error: Error) -> bool {
        self.world.now += Duration::from_millis(millis);
        self.connection.complete(&mut self.world, Err(error), None).is_some()
    }

    /// Executes all input, and returns the number of operations in each request. The first ones get
    /// these answers, and the others succeed.
    pub(super) fn requests(&mut self, answers: impl IntoIterator<Item = Answer>) -> Vec<usize> {
        let (mut answers, mut sizes, mut part) = (answers.into_iter(), Vec::new(), None);
        while let Some(Request { ops, .. }) = part.or_else(|| self.dispatch()) {
            sizes.push(ops.len());
            let done = || Ok(Response { results: vec![OpResult::Value(None); ops.len()] });
            part = self.connection.complete(
                &mut self.world,
                answers.next().unwrap_or_else(done),
                None,
            );
        }
        sizes
    }

    /// Closes the connection, and returns the first word of each line that it has written.
    pub(super) fn first_words(mut self) -> String {
        self.connection.can_write = true;
        self.connection.flush(&mut self.world).unwrap();
        self.connection.socket.tcp.shutdown(std::net::Shutdown::Write).unwrap();

        let mut text = String::new();
        self.client.read_to_string(&mut text).unwrap();
        Vec::from_iter(text.lines().filter_map(|line| line.split(' ').next())).join(" ")
    }
}
