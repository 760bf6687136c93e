//! The non-blocking socket of a client, with or without TLS.
//!
//! Everything that is read is decrypted at once, so no input waits here without an event. Output is
//! only encrypted when the previous records are sent, so a slow client holds up its own commands in
//! the same way as without TLS.

use std::io::{self, IoSlice, Read, Write};

use mio::net::TcpStream;
use raftstore::transport::tls::{MaybeTlsStream, Session};

#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) tcp: TcpStream,
    tls: Option<Box<Session>>,
}

/// The result of one read.
pub(crate) struct Received<'a> {
    /// Empty during the TLS handshake, and if only part of a record has arrived.
    pub(crate) data: &'a [u8],
    /// The socket had less than we asked for, so it is empty for now.
    pub(crate) is_drained: bool,
    /// The client will send nothing after `data`.
    pub(crate) is_last: bool,
}

impl Socket {
    pub(crate) fn new(tcp: TcpStream, tls: Option<Session>) -> Socket {
        Socket { tcp, tls: tls.map(Box::new) }
    }

    /// Reads from the socket once. The result refers to one of the two buffers.
    pub(crate) fn receive<'a>(
        &mut self,
        scratch: &'a mut [u8],
        plaintext: &'a mut Vec<u8>,
    ) -> io::Result<Received<'a>> {
        let count = self.tcp.read(scratch)?;
        let is_drained = count < scratch.len();
        let Some(tls) = &mut self.tls else {
            return Ok(Received { data: &scratch[..count], is_drained, is_last: count == 0 });
        };

        plaintext.clear();
        tls.decrypt(&scratch[..count], plaintext)?;
        Ok(Received { data: plaintext, is_drained, is_last: count == 0 || tls.has_ended() })
    }

    /// Returns whether any bytes have arrived that we have yet to read.
    pub(crate) fn has_input(&self) -> bool {
        self.tcp.peek(&mut [0]).is_ok_and(|count| count > 0)
    }

    /// Returns whether records are waiting for a flush.
    pub(crate) fn has_unsent(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_unsent())
    }

    pub(crate) fn server_name(&self) -> Option<&str> {
        self.tls.as_ref()?.server_name()
    }

    pub(crate) fn held_bytes(&mut self) -> usize {
        self.tls.as_mut().map_or(0, |tls| tls.held_bytes())
    }

    /// Sends the last records, as far as the socket takes them, and frees all buffers.
    pub(crate) fn finish(mut self) -> TcpStream {
        self.tls.iter_mut().for_each(|tls| tls.finish());
        // The connection is about to close, so errors don't matter.
        let _ = self.flush();
        self.tcp
    }

    /// Converts the socket for another thread. Unsent records go out with its first write.
    pub(crate) fn into_blocking(self) -> io::Result<MaybeTlsStream> {
        let tcp = std::net::TcpStream::from(self.tcp);
        tcp.set_nonblocking(false)?;
        Ok(MaybeTlsStream::new(tcp, self.tls.map(|tls| *tls)))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush()?;
        match &mut self.tls {
            Some(tls) => tls.encrypt(slices),
            None => Wire(&self.tcp).write_vectored(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| tls.send(&mut Wire(&self.tcp)))
    }
}

/// A socket that writes a single slice with `send`, which skips the file layer of `writev`.
struct Wire<'a>(&'a TcpStream);

impl Write for Wire<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match slices {
            [bytes] => self.write(bytes),
            _ => self.0.write_vectored(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
