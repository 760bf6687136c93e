//! The encryption of one connection, apart from its socket.

use std::io::{self, BufRead, IoSlice, Write};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::Connection;

use crate::platform::boot_time;
use crate::rate_limit::RateLimit;

/// Roughly what rustls needs for the keys and the smallest input buffer of a connection.
const IDLE_BYTES: usize = 8 << 10;

/// The limit of rustls on an incomplete message.
const INPUT_BYTES_MAX: usize = 64 << 10;

/// The TLS state of one connection. Its owner reads from and writes to the socket.
///
/// A session never holds back data that it could decrypt. So the owner only has to wait for the
/// socket, even with edge-triggered events.
#[derive(Debug)]
pub struct Session {
    tls: Connection,
    peer: IpAddr,
    failures: Arc<Mutex<RateLimit>>,
    has_ended: bool,
    /// Bytes received since the last complete record of data.
    partial_bytes: usize,
    /// The bytes that it took to complete that record. The input buffer may still be as large.
    record_bytes: usize,
}

impl Session {
    pub(super) fn new(tls: Connection, peer: IpAddr, failures: Arc<Mutex<RateLimit>>) -> Session {
        Session { tls, peer, failures, has_ended: false, partial_bytes: 0, record_bytes: 0 }
    }

    /// Processes all of `received`, and appends the data in it to `plaintext`.
    ///
    /// This can leave something to send: the next step of the handshake, or an alert after an
    /// error. An error ends the connection, and is logged.
    pub fn decrypt(&mut self, mut received: &[u8], plaintext: &mut impl Write) -> io::Result<()> {
        while !received.is_empty() && !self.has_ended {
            let taken = self.tls.read_tls(&mut received);
            self.partial_bytes += taken.map_err(|error| self.fail(error.to_string()))?;

            let state = self.tls.process_new_packets().map_err(|error| match error {
                rustls::Error::InvalidMessage(_) if self.is_handshaking() => {
                    self.fail("the other side does not use TLS".to_owned())
                }
                error => self.fail(error.to_string()),
            })?;
            self.has_ended = state.peer_has_closed();
            if state.plaintext_bytes_to_read() > 0 {
                self.record_bytes = std::mem::take(&mut self.partial_bytes);
            }

            let mut reader = self.tls.reader();
            while let Ok(record @ [_, ..]) = reader.fill_buf() {
                let len = record.len();
                plaintext.write_all(record)?;
                reader.consume(len);
            }
        }
        Ok(())
    }

    /// Encrypts data until 64 KiB are unsent, and returns how many bytes it took.
    pub fn encrypt(&mut self, plaintext: &[IoSlice<'_>]) -> io::Result<usize> {
        self.tls.writer().write_vectored(plaintext)
    }

    /// Writes all unsent records to `sink`. After `WouldBlock`, the next call continues.
    pub fn send(&mut self, sink: &mut impl Write) -> io::Result<()> {
        while self.has_unsent() {
            match self.tls.write_tls(sink) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Adds a last record (`close_notify`), which tells the peer that no data was cut off.
    pub fn finish(&mut self) {
        self.tls.send_close_notify();
    }

    /// Returns whether [`Session::send`] has anything to write.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        self.tls.wants_write()
    }

    /// Returns whether the peer has sent its last record. It may still be reading.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the host name that a client has sent in its handshake (SNI), if any.
    #[must_use]
    pub fn server_name(&self) -> Option<&str> {
        match &self.tls {
            Connection::Server(server) => server.server_name(),
            Connection::Client(_) => None,
        }
    }

    /// Estimates the memory in use, including incomplete and unsent records.
    pub fn held_bytes(&mut self) -> usize {
        let input = self.partial_bytes.max(self.record_bytes).min(INPUT_BYTES_MAX);
        // There are no new packets, but no other call tells the size of the output.
        let state = if self.has_unsent() { self.tls.process_new_packets().ok() } else { None };
        IDLE_BYTES + input + state.map_or(0, |state| state.tls_bytes_to_write())
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    fn fail(&self, why: String) -> io::Error {
        if let Some(remark) = self.failures.lock().admit(boot_time()) {
            log::warn!("a TLS connection has failed: {}: {why}{remark}", self.peer);
        }
        io::Error::other(why)
    }
}
