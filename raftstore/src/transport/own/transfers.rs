//! Snapshots over a [`Transport`](super::Transport).
//!
//! ```text
//!  snapshot ►  ◄ verdict  piece ►  ◄ verdict  …  end ►  ◄ verdict
//! ```
//!
//! Only one frame is in flight, so the pieces keep their order, and the receiver's disk sets the pace.
//! A timeout or a broken link fails the transfer, and Raft repeats it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use crossbeam::channel::{self, Sender};
use parking_lot::Mutex;

use super::Running;
use super::envelope::encoded;
use super::links::TransferId;
use super::outbox::Kind;
use crate::codec::message::PeerMessage;
use crate::region::StoreId;
use crate::transport::frame::{self, Frame};
use crate::transport::{Receiver, SendError, SnapshotStream};

const PIECE_BYTES: usize = 512 << 10;

/// For the next piece, or for the verdict on one.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// For the last verdict, since the receiver first has to verify and sync the entire file.
const END_TIMEOUT: Duration = Duration::from_secs(120);

/// The threads that wait for a frame of their transfer.
#[derive(Default)]
pub(super) struct Transfers(Mutex<BTreeMap<TransferId, Sender<Frame>>>);

impl Transfers {
    pub(super) fn cancel(&self, store: StoreId) {
        self.0.lock().retain(|(other, _), _| *other != store);
    }

    pub(super) fn cancel_all(&self) {
        self.0.lock().clear();
    }
}

/// One end of a transfer.
struct Transfer {
    running: Arc<Running>,
    id: TransferId,
    frames: channel::Receiver<Frame>,
}

pub(super) fn send(
    running: &Arc<Running>,
    to: StoreId,
    message: &PeerMessage,
) -> Result<Box<dyn SnapshotStream>, SendError> {
    let transfer = Transfer::new(running, (to, fastrand::u64(1..)));
    transfer.step(STEP_TIMEOUT, |out| frame::encode_snapshot(message, out))?;
    Ok(Box::new(transfer))
}

/// Passes a frame to the thread of its transfer, and starts one for a new snapshot.
pub(super) fn on_frame(
    running: &Arc<Running>,
    receiver: &Arc<dyn Receiver>,
    id: TransferId,
    frame: Frame,
) {
    let is_taken = match frame {
        Frame::Snapshot(message) => {
            let transfer = Transfer::new(running, id);
            let receive = move |running: &Arc<Running>, receiver: &Arc<dyn Receiver>| {
                let is_whole = transfer.receive(&**receiver, message).is_ok();
                let _ = post(running, id, |out| frame::encode_verdict(is_whole, out));
            };
            let mut threads = running.receiving.lock();
            threads.retain(|thread| !thread.is_finished());
            running.spawn("receive", receiver, receive).map(|thread| threads.push(thread)).is_ok()
        }
        frame => {
            let is_verdict = matches!(frame, Frame::Verdict(_));
            let waiting = running.transfers.0.lock();
            waiting.get(&id).is_some_and(|thread| thread.try_send(frame).is_ok()) || is_verdict
        }
    };
    if !is_taken {
        let _ = post(running, id, |out| frame::encode_verdict(false, out));
    }
}

fn post(
    running: &Running,
    id: TransferId,
    encode: impl FnOnce(&mut BytesMut),
) -> Result<(), SendError> {
    running.links.add_frame(id.0, Kind::Transfer(id.1), encoded(encode))?;
    running.flush(id.0);
    Ok(())
}

impl Transfer {
    fn new(running: &Arc<Running>, id: TransferId) -> Transfer {
        let (sender, frames) = channel::bounded(1);
        running.transfers.0.lock().insert(id, sender);
        Transfer { running: Arc::clone(running), id, frames }
    }

    /// Sends a frame, and waits for the next one of the other end.
    fn exchange(
        &self,
        timeout: Duration,
        encode: impl FnOnce(&mut BytesMut),
    ) -> Result<Frame, SendError> {
        post(&self.running, self.id, encode)?;
        self.frames.recv_timeout(timeout).map_err(|_| SendError::Unreachable)
    }

    fn step(&self, timeout: Duration, encode: impl FnOnce(&mut BytesMut)) -> Result<(), SendError> {
        match self.exchange(timeout, encode)? {
            Frame::Verdict(true) => Ok(()),
            _ => Err(SendError::Refused),
        }
    }

    fn receive(&self, receiver: &dyn Receiver, message: PeerMessage) -> Result<(), SendError> {
        let mut sink = receiver.snapshot(self.id.0, message)?;
        loop {
            match self.exchange(STEP_TIMEOUT, |out| frame::encode_verdict(true, out))? {
                Frame::Piece(bytes) => sink.piece(&bytes)?,
                Frame::End { bytes, crc } => return sink.finish(bytes, crc),
                _ => return Err(SendError::Refused),
            }
        }
    }
}

impl SnapshotStream for Transfer {
    fn piece(&mut self, bytes: &[u8]) -> Result<(), SendError> {
        let send = |piece| self.step(STEP_TIMEOUT, |out| frame::encode_piece(piece, out));
        bytes.chunks(PIECE_BYTES).try_for_each(send)
    }

    fn finish(self: Box<Self>, bytes: u64, crc: u32) -> Result<(), SendError> {
        self.step(END_TIMEOUT, |out| frame::encode_end(bytes, crc, out))
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.running.transfers.0.lock().remove(&self.id);
    }
}
