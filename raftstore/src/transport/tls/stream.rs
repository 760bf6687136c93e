//! A blocking connection, with or without TLS.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, BytesMut};
use parking_lot::Mutex;
use rustix::net::RecvFlags;

use super::Session;
use crate::platform;

const READ_BYTES: usize = 64 << 10;

/// One write encrypts at most this much.
const WRITE_BYTES_MAX: usize = 256 << 10;

/// A blocking TCP connection that may be encrypted. One thread can read while another one writes.
///
/// The input ends in the same way with or without `close_notify`, so the protocol on top has to
/// recognize incomplete messages. After a failed write, the connection is unusable.
pub struct MaybeTlsStream {
    socket: TcpStream,
    tls: Option<Box<Encryption>>,
}

/// The locks are taken in the order of the fields.
struct Encryption {
    input: Mutex<Input>,
    /// Records that the socket hasn't accepted yet.
    unsent: Mutex<BytesMut>,
    /// Never locked while waiting for the socket, or one direction would block the other.
    session: Mutex<Session>,
}

struct Input {
    scratch: Vec<u8>,
    plaintext: VecDeque<u8>,
}

/// How long an operation waits for the socket.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    Never,
    /// Each system call waits for the timeout that is set on the socket.
    Timeout,
    /// Progress doesn't extend this deadline. It replaces the timeouts of the socket.
    Until(Instant),
}

impl MaybeTlsStream {
    /// Wraps a blocking socket. A new session needs [`MaybeTlsStream::handshake`] next.
    #[must_use]
    pub fn new(socket: TcpStream, session: Option<Session>) -> MaybeTlsStream {
        let tls = session.map(|session| {
            let input = Input { scratch: vec![0; READ_BYTES], plaintext: VecDeque::new() };
            Box::new(Encryption {
                input: Mutex::new(input),
                unsent: Mutex::default(),
                session: Mutex::new(session),
            })
        });
        MaybeTlsStream { socket, tls }
    }

    /// Completes the TLS handshake, if there is one. Set the timeouts of the socket afterwards.
    pub fn handshake(&self, deadline: Instant) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let wait = Wait::Until(deadline);
        let mut input = tls.input.lock();
        loop {
            tls.flush(&self.socket, &mut tls.unsent.lock(), wait)?;
            if !tls.session.lock().is_handshaking() {
                return Ok(());
            }
            if !tls.fill(&self.socket, &mut input, wait)? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns the socket, for setting its options or shutting it down.
    #[must_use]
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns the socket and the session, for an event loop to take over. Input that has been
    /// decrypted but not read is lost.
    pub fn into_parts(mut self) -> io::Result<(TcpStream, Option<Session>)> {
        self.flush()?;
        Ok((self.socket.try_clone()?, self.tls.take().map(|tls| tls.session.into_inner())))
    }

    /// Tells the peer that all data has been sent. Reading is still possible.
    pub fn finish(&self) -> io::Result<()> {
        if let Some(tls) = &self.tls {
            tls.session.lock().finish();
        }
        (&*self).flush()?;
        self.socket.shutdown(Shutdown::Write)
    }

    /// Waits for data, and returns 0 at its end.
    pub(crate) fn receive(&self, bytes: &mut [u8], wait: Wait) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return wait.read(&self.socket, bytes) };
        let mut input = tls.input.lock();
        while input.plaintext.is_empty() && tls.fill(&self.socket, &mut input, wait)? {}
        input.plaintext.read(bytes)
    }

    /// Sends data, and returns how many bytes it took. With [`Wait::Never`], some of them may
    /// remain unsent until the next write or flush.
    pub(crate) fn send(&self, bytes: &[u8], wait: Wait) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return wait.write(&self.socket, bytes) };
        let mut unsent = tls.unsent.lock();
        tls.flush(&self.socket, &mut unsent, wait)?;

        let bytes = &bytes[..bytes.len().min(WRITE_BYTES_MAX)];
        tls.encrypt(bytes, &mut unsent)?;

        match (wait.drain(&self.socket, &mut unsent), wait) {
            // The bytes are taken either way. If the socket is broken, the next call fails.
            (Ok(()), _) | (Err(_), Wait::Never) => Ok(bytes.len()),
            (Err(error), _) => Err(error),
        }
    }

    /// Returns whether a flush is needed after [`Wait::Never`].
    pub(crate) fn has_unsent(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !tls.unsent.lock().is_empty())
    }
}

impl Encryption {
    /// Reads from the socket once and decrypts. Returns false at the end of the input.
    fn fill(&self, socket: &TcpStream, input: &mut Input, wait: Wait) -> io::Result<bool> {
        if self.session.lock().has_ended() {
            return Ok(false);
        }
        let count = match wait.read(socket, &mut input.scratch) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(true),
            read => read?,
        };

        let decrypted = self.session.lock().decrypt(&input.scratch[..count], &mut input.plaintext);
        if decrypted.is_err()
            && let Some(mut unsent) = self.unsent.try_lock()
        {
            // Tells the peer what is wrong, if it still listens.
            let _ = self.flush(socket, &mut unsent, Wait::Never);
        }
        decrypted.map(|()| count > 0)
    }

    fn encrypt(&self, mut bytes: &[u8], unsent: &mut BytesMut) -> io::Result<()> {
        let mut session = self.session.lock();
        while !bytes.is_empty() {
            match session.encrypt(&[IoSlice::new(bytes)])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                taken => bytes.advance(taken),
            }
            session.send(&mut unsent.writer())?;
        }
        Ok(())
    }

    fn flush(&self, socket: &TcpStream, unsent: &mut BytesMut, wait: Wait) -> io::Result<()> {
        self.session.lock().send(&mut unsent.writer())?;
        wait.drain(socket, unsent)
    }
}

impl Wait {
    fn read(self, mut socket: &TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Wait::Never => return Ok(rustix::net::recv(socket, bytes, RecvFlags::DONTWAIT)?.0),
            Wait::Timeout => {}
            Wait::Until(deadline) => socket.set_read_timeout(Some(time_left(deadline)?))?,
        }
        socket.read(bytes)
    }

    fn drain(self, socket: &TcpStream, bytes: &mut BytesMut) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.write(socket, bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => bytes.advance(written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn write(self, mut socket: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Wait::Never => return Ok(rustix::net::send(socket, bytes, platform::SEND_NOW)?),
            Wait::Timeout => {}
            Wait::Until(deadline) => socket.set_write_timeout(Some(time_left(deadline)?))?,
        }
        socket.write(bytes)
    }
}

fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
}

impl Read for &MaybeTlsStream {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.receive(bytes, Wait::Timeout)
    }
}

impl Write for &MaybeTlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(bytes, Wait::Timeout)
    }

    fn flush(&mut self) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        tls.flush(&self.socket, &mut tls.unsent.lock(), Wait::Timeout)
    }
}

impl Read for MaybeTlsStream {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        (&*self).read(bytes)
    }
}

impl Write for MaybeTlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&*self).flush()
    }
}

impl Drop for MaybeTlsStream {
    fn drop(&mut self) {
        if let Some(tls) = &mut self.tls {
            // With an unread `close_notify`, closing would reset the connection and discard the
            // data in flight.
            let _ = Wait::Never.read(&self.socket, &mut tls.input.get_mut().scratch);
        }
    }
}

impl fmt::Debug for MaybeTlsStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.tls.is_some() { "Tls" } else { "Plain" };
        f.debug_tuple(name).field(&self.socket).finish()
    }
}
