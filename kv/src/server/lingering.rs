//! Closes connections without a reset.
//!
//! Closing a socket while its client still sends resets the connection. Node.js then drops the replies
//! that it hasn't read, and ioredis sends their commands again. So we only end our output, and discard
//! the input until the client closes too. Such a socket has no buffers.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::Shutdown;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

/// A client gets this long to close its side.
pub(super) const TIME_MAX: Duration = Duration::from_secs(2);

/// The tokens of these sockets begin here, far above those of the connections.
pub(super) const FIRST_TOKEN: usize = usize::MAX / 2;

/// By their tokens, and thus oldest first, each with the time at which its output has ended.
#[derive(Debug, Default)]
pub(super) struct Lingering {
    sockets: BTreeMap<Token, (TcpStream, Instant)>,
    added: usize,
}

impl Lingering {
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.sockets.first_key_value().map(|(_, (_, since))| *since)
    }

    /// Takes a socket that isn't registered. After an error, it is simply closed.
    pub(super) fn add(&mut self, registry: &Registry, mut tcp: TcpStream, now: Instant) {
        let token = Token(FIRST_TOKEN + self.added);
        if tcp.shutdown(Shutdown::Write).is_ok()
            && registry.register(&mut tcp, token, Interest::READABLE).is_ok()
        {
            self.sockets.insert(token, (tcp, now));
            self.added += 1;
        }
    }

    /// Only reads once, to be fair to the clients. Registering again brings an event for the rest.
    pub(super) fn on_event(&mut self, registry: &Registry, token: Token, scratch: &mut [u8]) {
        let Some((tcp, _)) = self.sockets.get_mut(&token) else { return };
        let is_open = match tcp.read(scratch) {
            Ok(count) => count > 0,
            Err(e) => matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted),
        };
        if !is_open || registry.reregister(tcp, token, Interest::READABLE).is_err() {
            self.sockets.remove(&token);
        }
    }

    /// Closes the oldest sockets, until at most `count` are left, and none that has had this much `time`.
    pub(super) fn trim(&mut self, count: usize, time: Duration, now: Instant) {
        while self.sockets.len() > count || self.oldest().is_some_and(|since| since + time <= now) {
            self.sockets.pop_first();
        }
    }
}

/// Does the same on a thread of its own, for a blocking socket whose output has ended.
pub(super) fn linger(mut tcp: &std::net::TcpStream) -> io::Result<()> {
    let until = Instant::now() + TIME_MAX;
    loop {
        // This fails once no time is left.
        tcp.set_read_timeout(Some(until.saturating_duration_since(Instant::now())))?;
        if tcp.read(&mut [0; 4096])? == 0 {
            return Ok(());
        }
    }
}
