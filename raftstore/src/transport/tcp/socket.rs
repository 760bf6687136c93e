//! Detects broken connections early.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use rustix::net::sockopt;

use crate::platform;
use crate::transport::frame;
use crate::transport::tls::{MaybeTlsStream, Wait};

/// Linux refuses more than 32,767 seconds between keepalives.
const PROBE_INTERVAL_MAX: Duration = Duration::from_hours(9);

/// Binds the first address of a name that this machine has. Fails if the port is in use at any of
/// them, since some callers would reach the other program.
pub fn listen(name: impl ToSocketAddrs) -> io::Result<TcpListener> {
    bind_first(name.to_socket_addrs()?, TcpListener::bind)
}

/// Binds each address only once. A socket that we have closed may still hold its port, since a
/// process that another thread is spawning has a copy of it.
pub(super) fn bind_first(
    addresses: impl IntoIterator<Item = SocketAddr>,
    mut bind: impl FnMut(SocketAddr) -> io::Result<TcpListener>,
) -> io::Result<TcpListener> {
    let mut bound = Vec::new();
    let mut failure = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    for at in addresses {
        if bound.iter().any(|(own, _)| overlap(*own, at)) {
            continue;
        }
        match bind(at) {
            Ok(listener) => bound.push((at, listener)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => failure = error,
        }
    }
    bound.into_iter().next().map(|(_, listener)| listener).ok_or(failure)
}

/// Returns whether a listener at one address may keep us from binding the other.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let [a, b] = [one, other].map(|at| at.ip().to_canonical());
    one.port() == other.port() && (a == b || a.is_unspecified() || b.is_unspecified())
}

/// Lets the operating system close the connection if sent data isn't acknowledged within `timeout`.
/// By default, that takes about 15 minutes. Moreover, retransmissions become less and less
/// frequent, which would delay the recovery from network outages.
pub fn break_when_dead(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    let probe_every = (timeout / 3).clamp(Duration::from_secs(1), PROBE_INTERVAL_MAX);
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, probe_every)?;
    sockopt::set_tcp_keepintvl(&socket, probe_every)?;
    platform::give_up_after(socket.as_fd(), timeout)
}

/// Reads until a deadline. Incoming data doesn't extend it.
pub(super) struct Until<'a> {
    pub(super) stream: &'a MaybeTlsStream,
    pub(super) deadline: Instant,
}

impl Read for Until<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.stream.receive(bytes, Wait::Until(self.deadline))
    }
}

impl Write for Until<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.send(bytes, Wait::Until(self.deadline))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends keepalives while receiving.
pub(super) struct Answering<'a> {
    stream: &'a MaybeTlsStream,
    every: Duration,
    last: Instant,
    sign: BytesMut,
}

impl<'a> Answering<'a> {
    pub(super) fn new(stream: &'a MaybeTlsStream, every: Duration) -> Answering<'a> {
        let mut sign = BytesMut::new();
        frame::encode_sign_of_life(&mut sign);
        Answering { stream, every, last: Instant::now(), sign }
    }
}

impl Read for Answering<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(bytes)?;
        if self.last.elapsed() >= self.every {
            self.last = Instant::now();
            // With a full buffer, the peer still has plenty of them to read.
            let _ = self.stream.send(&self.sign, Wait::Never);
        }
        Ok(count)
    }
}
