//! Tells encrypted clients that the store has too many.
//!
//! They can only read the error after a handshake, so their connections stay open for a moment.
//! There are never many of these: new ones replace the oldest, or wait briefly in the backlog.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use crate::server::socket::Socket;

pub(crate) const TOO_MANY_CLIENTS: &[u8] = b"-ERR max number of clients reached\r\n";

const CONNECTIONS_MAX: usize = 32;

/// For the handshake and the first command.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The same while other clients are waiting, so that silent connections can't block the listener.
const TIMEOUT_WHEN_FULL: Duration = Duration::from_millis(250);

/// The connections beyond the limit with their times of arrival, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ExcessClients(Vec<(Socket, Instant)>);

impl ExcessClients {
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= CONNECTIONS_MAX
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.0.first().map(|(_, since)| *since + self.timeout())
    }

    pub(crate) fn add(&mut self, mut socket: Socket, now: Instant) -> io::Result<()> {
        // The session holds this back until the handshake is complete.
        socket.write_all(TOO_MANY_CLIENTS)?;
        self.0.push((socket, now));
        Ok(())
    }

    /// Continues all handshakes, and returns the connections that are done or late.
    pub(crate) fn serve(
        &mut self,
        scratch: &mut [u8],
        plaintext: &mut Vec<u8>,
        now: Instant,
    ) -> Vec<Socket> {
        let timeout = self.timeout();
        let done = self.0.extract_if(.., |(socket, since)| {
            !advance(socket, scratch, plaintext) || *since + timeout <= now
        });
        done.map(|(socket, _)| socket).collect()
    }

    fn timeout(&self) -> Duration {
        if self.is_full() { TIMEOUT_WHEN_FULL } else { TIMEOUT }
    }
}

/// Returns whether the first command has yet to arrive, and thus perhaps the end of the handshake.
fn advance(socket: &mut Socket, scratch: &mut [u8], plaintext: &mut Vec<u8>) -> bool {
    let is_pending = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;

    // No part of a handshake fills the buffer, so one read is enough.
    let waits = socket.receive(scratch, plaintext).map_or_else(is_pending, |received| {
        received.data.is_empty() && received.is_drained && !received.is_last
    });
    waits && socket.flush().map_or_else(is_pending, |()| true)
}
