//! Snapshot transfers over TCP, each on its own connection.
//!
//! ```text
//!  hello ►  ◄ hello  snapshot ► piece ► piece ► … end ►  ◄ verdict
//! ```
//!
//! Each frame has a checksum, and so does the entire snapshot. The receiver can abort the transfer
//! at any time, by reporting a failure and closing the connection.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use rustix::event::{PollFd, Timespec, poll};

use super::link::read_frame;
use crate::codec::message::PeerMessage;
use crate::platform;
use crate::region::StoreId;
use crate::transport::frame::{
    self, FRAME_BYTES_MAX, Frame, HELLO_BYTES_MAX, PIECE_BYTES_MAX, encode_verdict,
};
use crate::transport::tls::MaybeTlsStream;
use crate::transport::{Receiver, SendError, SnapshotStream};

/// For the final confirmation, since the receiver first has to verify and sync the entire file.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(120);

/// Transfers get more time than other messages, since they depend on the bandwidth limit and
/// the receiver's disk.
pub(super) const SILENCE_FACTOR: u32 = 10;

/// The connections of outgoing snapshots, to be closed on shutdown.
#[derive(Debug, Default)]
pub(super) struct Streams(Mutex<Vec<TcpStream>>);

impl Streams {
    pub(super) fn add(&self, stream: &TcpStream) -> io::Result<()> {
        let mut streams = self.0.lock();
        streams.retain(|stream| !is_closed(stream));
        streams.push(stream.try_clone()?);
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    pub(super) fn cut(&self) {
        for stream in self.0.lock().drain(..) {
            // Fails if it's already closed.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

/// Returns whether either side has closed the connection (there may still be unread data).
fn is_closed(stream: &TcpStream) -> bool {
    let mut closed = [PollFd::new(stream, platform::CLOSED)];
    poll(&mut closed, Some(&Timespec::default())).is_ok_and(|count| count > 0)
}

pub(super) struct TcpStreamOut {
    stream: MaybeTlsStream,
    out: BytesMut,
}

impl TcpStreamOut {
    pub(super) fn begin(
        stream: MaybeTlsStream,
        message: &PeerMessage,
    ) -> Result<TcpStreamOut, SendError> {
        let mut begun = TcpStreamOut { stream, out: BytesMut::new() };
        frame::encode_snapshot(message, &mut begun.out);
        begun.write()?;
        Ok(begun)
    }

    fn write(&mut self) -> Result<(), SendError> {
        self.stream.write_all(&self.out).map_err(|_| SendError::Unreachable)?;
        self.out.clear();
        Ok(())
    }
}

impl SnapshotStream for TcpStreamOut {
    fn piece(&mut self, bytes: &[u8]) -> Result<(), SendError> {
        for piece in bytes.chunks(PIECE_BYTES_MAX) {
            frame::encode_piece(piece, &mut self.out);
            self.write()?;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, bytes: u64, crc: u32) -> Result<(), SendError> {
        frame::encode_end(bytes, crc, &mut self.out);
        self.write()?;
        let socket = self.stream.socket();
        socket.set_read_timeout(Some(VERDICT_TIMEOUT)).map_err(|_| SendError::Unreachable)?;
        loop {
            match read_frame(&mut self.stream, HELLO_BYTES_MAX) {
                Ok(Frame::Verdict(true)) => return Ok(()),
                Ok(Frame::Raft(_, messages)) if messages.is_empty() => {}
                Ok(_) => return Err(SendError::Refused),
                Err(_) => return Err(SendError::Unreachable),
            }
        }
    }
}

impl Drop for TcpStreamOut {
    fn drop(&mut self) {
        // Dropping the stream isn't enough, as [`Streams`] holds another clone.
        let _ = self.stream.socket().shutdown(Shutdown::Both);
    }
}

/// Receives a snapshot, and tells the sender whether that worked.
pub(super) fn receive(
    mut stream: &MaybeTlsStream,
    frames: &mut impl Read,
    timeout: Duration,
    from: StoreId,
    message: PeerMessage,
    receiver: &dyn Receiver,
) -> io::Result<()> {
    stream.socket().set_read_timeout(Some(timeout * SILENCE_FACTOR))?;
    let received = pieces(frames, from, message, receiver);
    let verdict = match received {
        Ok(()) => true,
        // We can't respond without a connection.
        Err(Ended::Broken) => return Ok(()),
        Err(Ended::Unwanted) => false,
    };
    let mut out = BytesMut::new();
    encode_verdict(verdict, &mut out);
    stream.write_all(&out)
}

/// Why a transfer has ended early.
enum Ended {
    Broken,
    Unwanted,
}

impl From<SendError> for Ended {
    fn from(_: SendError) -> Ended {
        Ended::Unwanted
    }
}

fn pieces(
    frames: &mut impl Read,
    from: StoreId,
    message: PeerMessage,
    receiver: &dyn Receiver,
) -> Result<(), Ended> {
    let mut sink = receiver.snapshot(from, message)?;
    loop {
        match read_frame(frames, FRAME_BYTES_MAX) {
            Ok(Frame::Piece(bytes)) => sink.piece(&bytes)?,
            Ok(Frame::End { bytes, crc }) => return Ok(sink.finish(bytes, crc)?),
            Ok(_) => return Err(Ended::Unwanted),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                log::warn!("could not receive a snapshot from store {from}: {error}");
                return Err(Ended::Unwanted);
            }
            Err(_) => return Err(Ended::Broken),
        }
    }
}
