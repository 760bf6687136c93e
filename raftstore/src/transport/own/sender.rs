//! Passes what waits for one store to the transport: it fills messages, and takes back the refused ones.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::envelope::{
    Content, ENVELOPE_BYTES, Envelope, HELLO_FLOOR, RECEIPT_BYTES, SIGN_OF_LIFE_BYTES,
};
use super::intake::Intake;
use super::outbox::{Load, Outbox, Room, Ticket};
use super::outlet::{Fate, Offer, Outlet, Shape};
use crate::transport::SendError;

/// The rest of a message is only filled with a piece if it has this much room.
const FILL_BYTES_MIN: usize = 1 << 10;

/// What passes between this start of a store and one of another.
#[derive(Default)]
pub(super) struct Session {
    pub(super) start: u64,
    pub(super) outbox: Outbox,
    pub(super) intake: Intake,
}

#[derive(Default)]
pub(super) struct Sender {
    pub(super) outlet: Outlet,
    /// The latest greeting and the latest answer that have yet to leave, by `to_start`.
    hellos: BTreeMap<u64, Bytes>,
    /// A thread is sending. It also sends what others add meanwhile, which keeps the order.
    pub(super) is_busy: bool,
    /// Orders the stores by when the transport last took a message for them.
    pub(super) served: u64,
    /// Why a message of Raft was dropped, until Raft is told.
    pub(super) failure: Option<SendError>,
}

/// A message that is being offered to the transport. Pass it to [`Sender::settle`].
pub(super) struct Message {
    contents: Vec<(Envelope, Content)>,
    tickets: Vec<Ticket>,
    bytes: usize,
    shape: Shape,
}

impl Sender {
    pub(super) fn greet(&mut self, to_start: u64, hello: Bytes) {
        self.hellos.retain(|start, _| (*start == 0) != (to_start == 0));
        self.hellos.insert(to_start, hello);
    }

    /// Returns the next message, if anything waits. `blank` returns an envelope that names this store.
    pub(super) fn pack(
        &mut self,
        session: Option<&mut Session>,
        blank: impl Fn() -> Envelope,
        now: u64,
    ) -> Option<Message> {
        let mut message =
            Message { contents: Vec::new(), tickets: Vec::new(), bytes: 0, shape: Shape::Hello };
        if let Some((to_start, hello)) = self.hellos.pop_last() {
            message
                .push(Envelope { to_start, floor: HELLO_FLOOR, ..blank() }, Content::Frame(hello));
            return Some(message);
        }

        let Session { start, outbox, intake } = session?;
        let (to_start, floor) = (*start, outbox.floor());
        let alone = ENVELOPE_BYTES + outbox.next_frame_bytes();
        let bytes_max = self.outlet.message_bytes(alone);

        let receipts =
            intake.take_receipts((bytes_max - ENVELOPE_BYTES - SIGN_OF_LIFE_BYTES) / RECEIPT_BYTES);
        if !receipts.is_empty() {
            message
                .push(Envelope { to_start, floor, receipts, ..blank() }, Content::sign_of_life());
        }
        while self.outlet.is_backed_up || message.bytes == 0 {
            let bytes = bytes_max.saturating_sub(message.bytes + ENVELOPE_BYTES);
            let room = Room { bytes, may_cut: message.bytes == 0 || bytes >= FILL_BYTES_MIN };
            let Some(Load { number, transfer, content, ticket }) = outbox.take(room, now) else {
                break;
            };
            message.push(Envelope { to_start, number, floor, transfer, ..blank() }, content);
            message.tickets.push(ticket);
        }

        message.shape = Shape::Flexible;
        (message.bytes > 0).then_some(message)
    }

    /// Acts on the transport's answer, and returns whether to offer it more.
    pub(super) fn settle(
        &mut self,
        session: Option<&mut Session>,
        Message { mut contents, tickets, bytes, shape }: Message,
        outcome: Result<(), SendError>,
        now: u64,
    ) -> bool {
        let fate =
            outcome.err().map(|why| self.outlet.on_refused(Offer { bytes, shape }, why, now));
        let is_back = matches!(fate, Some(Fate::Shrink | Fate::Wait));
        if fate.is_none() {
            self.outlet.on_taken(bytes, now);
        } else if !is_back && tickets.iter().any(|ticket| ticket.is_raft) {
            self.failure = outcome.err();
        }

        // The session may have ended while the transport was called.
        let (first, content) = contents.swap_remove(0);
        match (session.filter(|session| session.start == first.to_start), content) {
            (_, Content::Frame(hello)) if shape == Shape::Hello && is_back => {
                self.greet(first.to_start, hello);
            }
            (Some(Session { outbox, intake, .. }), _) if is_back => {
                intake.put_back(first.receipts);
                tickets.into_iter().rev().for_each(|ticket| outbox.put_back(ticket));
            }
            (Some(Session { outbox, .. }), _) => {
                tickets.into_iter().for_each(|it| outbox.on_sent(it));
            }
            (None, _) => {}
        }
        fate != Some(Fate::Wait)
    }
}

impl Message {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes);
        self.contents.iter().for_each(|(envelope, content)| envelope.encode(content, &mut out));
        out
    }

    fn push(&mut self, envelope: Envelope, content: Content) {
        self.bytes += envelope.len_with(&content);
        self.contents.push((envelope, content));
    }
}
