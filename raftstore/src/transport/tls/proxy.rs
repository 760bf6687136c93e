//! TLS for callers that can only use a [`TcpStream`]. Stores and the `raftkv` program don't use it.
//!
//! The caller gets one end of a socket pair. Two threads copy between the other end and the
//! encrypted connection, one for each direction. Any failure closes both.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::thread::Builder;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use super::{MaybeTlsStream, Side, Tls};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

#[doc(hidden)]
impl Tls {
    /// Encrypts an outgoing connection, and returns the socket to use in its place.
    pub fn connect(&self, outside: TcpStream) -> io::Result<TcpStream> {
        self.proxy(outside, Side::Connect)
    }

    /// Encrypts an incoming connection from another store, and returns the socket to use in its
    /// place. Without a valid certificate, the connection is closed.
    pub fn accept_store(&self, outside: TcpStream) -> io::Result<TcpStream> {
        self.proxy(outside, Side::AcceptStore)
    }

    /// Encrypts an incoming connection from a client, and returns the socket to use in its place.
    pub fn accept_client(&self, outside: TcpStream) -> io::Result<TcpStream> {
        self.proxy(outside, Side::AcceptClient)
    }

    fn proxy(&self, outside: TcpStream, side: Side) -> io::Result<TcpStream> {
        // A connection that was already reset has no peer. The caller notices when it reads.
        let peer = outside.peer_addr().map_or([0; 4].into(), |peer| peer.ip());
        outside.set_nonblocking(false)?;
        let outside = MaybeTlsStream::new(outside, Some(self.session(side, peer)?));

        let (inside, callers) = UnixStream::pair()?;
        Builder::new().name("tls-out".to_owned()).spawn(move || relay(&outside, &inside))?;
        Ok(TcpStream::from(OwnedFd::from(callers)))
    }
}

/// Copies in both directions until they have ended. A shutdown only fails on a closed socket.
fn relay(outside: &MaybeTlsStream, inside: &UnixStream) -> io::Result<()> {
    outside.handshake(Instant::now() + HANDSHAKE_TIMEOUT)?;
    outside.socket().set_read_timeout(None)?;
    outside.socket().set_write_timeout(None)?;

    std::thread::scope(|scope| {
        Builder::new().name("tls-in".to_owned()).spawn_scoped(scope, || {
            let copied = io::copy(&mut &*outside, &mut &*inside);
            let _ = inside.shutdown(if copied.is_ok() { Shutdown::Write } else { Shutdown::Both });
        })?;

        let copied = io::copy(&mut &*inside, &mut &*outside).and_then(|_| outside.finish());
        let _ = inside.shutdown(Shutdown::Read);

        // The caller may still be reading. Once it hangs up, interrupt the other thread.
        let _ = retry_on_intr(|| poll(&mut [PollFd::new(inside, PollFlags::HUP)], None));
        let _ = outside.socket().shutdown(Shutdown::Both);
        copied
    })
}
