//! The frames for one start of a store, from when they are added until they need no repetition.
//!
//! **Numbers.** Raft copes with a network that loses and repeats messages, but a forwarded command must not
//! arrive twice, and losing it would cost its caller a timeout. So requests, replies and the frames of
//! snapshots are numbered. The sender repeats each until it has a receipt, and the receiver takes each
//! number once.
//!
//! **Pieces.** A frame that doesn't fit into a message is cut. Each piece is numbered, also if the frame is
//! Raft's, since a frame of many pieces would rarely cross a lossy network at one go.
//!
//! **Repetitions** must not swamp a network that is merely slow. So a parcel is repeated once a later one
//! has overtaken it. If no receipts come at all, only a few parcels are, after a pause that follows the
//! round trip, and doubles each time. An empty frame with a new number goes with them, so that its receipt
//! shows which of the others are missing. A receipt for a repeated parcel can't: it may be for any copy.
//!
//! **Order.** Votes, heartbeats and Raft's replies go first, so that a backlog causes no election.
//! Repetitions follow, and then all else in the order in which it was added.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::ops::Range;

use bytes::Bytes;
use raft::Body;

use super::envelope::{Content, PIECE_EXTRA_BYTES, Piece};
use crate::codec::message::PeerMessage;
use crate::region::RegionId;
use crate::transport::SendError;

/// The bounds of the pause before a repetition. Receipts take up to a tick to leave.
const REPEAT_TICKS_MIN: u64 = 3;
const REPEAT_TICKS_MAX: u64 = 40;

/// Without any receipt, about this much is repeated after each pause.
const REPEAT_BYTES: usize = 16 << 10;

/// A frame is given up if no part of it is confirmed for this long. Its caller has probably timed out.
const GIVE_UP_TICKS: u64 = 200;

/// While a frame has waited this long for the transport, requests are refused. That is safe to retry,
/// whereas a timeout would leave the outcome unknown.
const STALE_TICKS: u64 = 10;

/// For Raft's urgent frames, its entries, and the numbered frames. None takes the room of another.
const HELD_BYTES_MAX: [usize; 3] = [4 << 20, 32 << 20, 64 << 20];

/// About what it takes to keep track of a frame.
const TRACKING_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A message of Raft that may overtake its appends.
    Urgent,
    /// Any other message of Raft.
    Ordered(Option<AppendId>),
    Request,
    Reply,
    Transfer(u64),
}

/// The region, the term and the previous index of an append with entries.
type AppendId = (RegionId, u64, u64);

#[derive(Default)]
pub(super) struct Outbox {
    last_number: u64,
    frames: BTreeMap<u64, Held>,
    held_bytes: [usize; 3],
    appends: BTreeSet<AppendId>,
    /// What the transport has yet to take, in the order of sending. Parts and parcels may outlast their
    /// frame until the next tick.
    urgent: VecDeque<Part>,
    missed: BTreeSet<u64>,
    is_probe_due: bool,
    waiting: VecDeque<Part>,
    unconfirmed: BTreeMap<u64, Parcel>,
    /// Counts the times that a parcel or a probe was sent.
    turn: u64,
    /// Since when no receipt has come, and the pause before that counts as a loss.
    waits_since: u64,
    pause: u64,
    /// The latest turn that is known to have arrived.
    confirmed_turn: u64,
    /// The turn and the number of the latest empty frame. It's never repeated, and its receipt doesn't
    /// shorten the pause, since larger frames may fare worse.
    probe: (u64, u64),
}

struct Held {
    frame: Bytes,
    kind: Kind,
    unconfirmed_bytes: usize,
    added_at: u64,
    give_up_at: u64,
}

/// All or some of the bytes of a frame. The parts of a frame never overlap.
#[derive(Clone, Debug)]
struct Part {
    frame: u64,
    range: Range<usize>,
}

/// A part that was sent under a number. A whole frame has its own number.
struct Parcel {
    part: Part,
    first_turn: u64,
    last_turn: u64,
    last_sent_at: u64,
}

/// The space for a content in a message.
#[derive(Clone, Copy)]
pub(super) struct Room {
    pub(super) bytes: usize,
    pub(super) may_cut: bool,
}

/// The next content to send. Pass its ticket to [`Outbox::on_sent`] or to [`Outbox::put_back`].
pub(super) struct Load {
    pub(super) number: u64,
    pub(super) transfer: u64,
    pub(super) content: Content,
    pub(super) ticket: Ticket,
}

pub(super) struct Ticket {
    origin: Origin,
    pub(super) is_raft: bool,
}

enum Origin {
    Unnumbered(Part),
    New(u64),
    Missed(u64),
    Probe,
}

impl Kind {
    pub(super) fn of(PeerMessage { region, message, .. }: &PeerMessage) -> Kind {
        match &message.body {
            Body::AppendEntries { prev, entries, .. } => {
                Kind::Ordered((!entries.is_empty()).then_some((*region, message.term, prev.index)))
            }
            Body::Propose { .. } => Kind::Ordered(None),
            _ => Kind::Urgent,
        }
    }

    fn is_raft(self) -> bool {
        matches!(self, Kind::Urgent | Kind::Ordered(_))
    }

    /// Returns its index in [`HELD_BYTES_MAX`].
    fn budget(self) -> usize {
        match self {
            Kind::Urgent => 0,
            Kind::Ordered(_) => 1,
            Kind::Request | Kind::Reply | Kind::Transfer(_) => 2,
        }
    }
}

impl Outbox {
    /// Adds a frame. After an error, it will never be sent.
    pub(super) fn add(&mut self, kind: Kind, frame: Bytes, now: u64) -> Result<(), SendError> {
        let oldest = self.waiting.front().and_then(|part| self.frames.get(&part.frame));
        if self.held_bytes[kind.budget()] >= HELD_BYTES_MAX[kind.budget()]
            || (kind == Kind::Request && oldest.is_some_and(|held| held.is_stale(now)))
        {
            return Err(SendError::Full);
        }
        // A leader that probes repeats its append at each heartbeat, which a long one would never keep up with.
        if let Kind::Ordered(Some(append)) = kind
            && !self.appends.insert(append)
        {
            return Ok(());
        }

        let (number, len) = (self.next_number(), frame.len());
        let give_up_at = now + GIVE_UP_TICKS;
        self.held_bytes[kind.budget()] += len + TRACKING_BYTES;
        self.frames.insert(
            number,
            Held { frame, kind, unconfirmed_bytes: len, added_at: now, give_up_at },
        );
        self.lane(kind).push_back(Part { frame: number, range: 0..len });
        Ok(())
    }

    /// Returns what is to be sent next, unless there is nothing or it doesn't fit.
    pub(super) fn take(&mut self, room: Room, now: u64) -> Option<Load> {
        loop {
            let part = if let Some(part) = self.urgent.pop_front() {
                part
            } else if let Some(&number) = self.missed.first() {
                let part = self.unconfirmed.get(&number).map(|parcel| &parcel.part);
                match part.and_then(|part| Some(self.frames.get(&part.frame)?.content(part).len()))
                {
                    Some(bytes) if bytes <= room.bytes => return self.repeat(number, now),
                    Some(_) if !room.may_cut => return None,
                    _ => self.missed.remove(&number),
                };
                let Some(parcel) = self.unconfirmed.remove(&number) else { continue };
                parcel.part
            } else if self.is_probe_due {
                return self.take_probe(room);
            } else {
                self.waiting.pop_front()?
            };

            if self.frames.contains_key(&part.frame) {
                return self.take_part(part, room, now);
            }
        }
    }

    /// Notes that a load has left, or that it counts as lost.
    pub(super) fn on_sent(&mut self, ticket: Ticket) {
        if let Origin::Unnumbered(part) = ticket.origin {
            self.forget(part.frame);
        }
    }

    /// Takes back a load that the transport has refused. Call this for the latest one first.
    pub(super) fn put_back(&mut self, ticket: Ticket) {
        match ticket.origin {
            Origin::Unnumbered(part) => self.wait_first(part),
            Origin::New(number) => {
                if let Some(parcel) = self.unconfirmed.remove(&number) {
                    self.wait_first(parcel.part);
                }
            }
            Origin::Missed(number) => _ = self.missed.insert(number),
            Origin::Probe => self.is_probe_due = true,
        }
    }

    /// Returns the whole size of the first frame that waits and isn't urgent, or 0.
    pub(super) fn next_frame_bytes(&self) -> usize {
        let held = self.waiting.front().and_then(|part| self.frames.get(&part.frame));
        held.map_or(0, |held| held.frame.len())
    }

    /// Returns the lowest number that this store still repeats.
    pub(super) fn floor(&self) -> u64 {
        self.frames.first_key_value().map_or(self.last_number + 1, |(number, _)| *number)
    }

    pub(super) fn confirm(&mut self, number: u64, now: u64) {
        if number == self.probe.1 {
            self.confirmed_turn = self.confirmed_turn.max(self.probe.0);
        }
        let Some(Parcel { part, first_turn, last_turn, last_sent_at }) =
            self.unconfirmed.remove(&number)
        else {
            // If it's the number of a frame that was cut, all of its pieces have arrived.
            return self.forget(number);
        };

        self.waits_since = now;
        self.confirmed_turn = self.confirmed_turn.max(first_turn);
        // Otherwise, the receipt may be for any of the copies.
        if first_turn == last_turn {
            self.pause = (2 * (now - last_sent_at)).max(self.pause / 2);
        }

        let Some(held) = self.frames.get_mut(&part.frame) else { return };
        held.unconfirmed_bytes -= part.range.len();
        held.give_up_at = now + GIVE_UP_TICKS;
        if held.unconfirmed_bytes == 0 {
            self.forget(part.frame);
        }
    }

    /// Gives up old frames, and finds the parcels that need a repetition.
    pub(super) fn tick(&mut self, now: u64) {
        let old = self.frames.iter().filter(|(_, held)| held.give_up_at < now);
        Vec::from_iter(old.map(|(number, _)| *number)).into_iter().for_each(|it| self.forget(it));
        self.urgent.retain(|part| self.frames.contains_key(&part.frame));
        self.waiting.retain(|part| self.frames.contains_key(&part.frame));
        self.unconfirmed.retain(|_, parcel| self.frames.contains_key(&parcel.part.frame));
        self.missed.retain(|number| self.unconfirmed.contains_key(number));

        let (pause, mut room) = (self.pause.clamp(REPEAT_TICKS_MIN, REPEAT_TICKS_MAX), 0);
        if !self.unconfirmed.is_empty() && self.waits_since + pause <= now {
            (self.waits_since, self.pause, room) = (now, 2 * pause, REPEAT_BYTES);
            self.is_probe_due = true;
        }
        for (&number, parcel) in &self.unconfirmed {
            let is_missed = room > 0 || parcel.last_turn < self.confirmed_turn;
            if is_missed && parcel.last_sent_at + REPEAT_TICKS_MIN <= now {
                room = room.saturating_sub(parcel.part.range.len());
                self.missed.insert(number);
            }
        }
    }

    /// Drops all frames. Their numbers are never used again.
    pub(super) fn clear(&mut self) {
        *self = Outbox { last_number: self.last_number, pause: self.pause, ..Outbox::default() };
    }

    fn take_part(&mut self, mut part: Part, room: Room, now: u64) -> Option<Load> {
        if self.frames[&part.frame].content(&part).len() > room.bytes {
            if !room.may_cut {
                self.wait_first(part);
                return None;
            }
            let cut = part.range.start + room.bytes - PIECE_EXTRA_BYTES;
            let end = mem::replace(&mut part.range.end, cut);
            self.wait_first(Part { frame: part.frame, range: cut..end });
        }

        let held = &self.frames[&part.frame];
        let number = match part.range.len() == held.frame.len() {
            true if held.kind.is_raft() => {
                return Some(held.load(0, &part, Origin::Unnumbered(part.clone())));
            }
            true => part.frame,
            false => self.next_number(),
        };
        let load = self.frames[&part.frame].load(number, &part, Origin::New(number));

        if self.unconfirmed.is_empty() {
            self.waits_since = now;
        }
        self.turn += 1;
        let parcel =
            Parcel { part, first_turn: self.turn, last_turn: self.turn, last_sent_at: now };
        self.unconfirmed.insert(number, parcel);
        Some(load)
    }

    fn repeat(&mut self, number: u64, now: u64) -> Option<Load> {
        self.missed.remove(&number);
        self.turn += 1;
        let parcel = self.unconfirmed.get_mut(&number)?;
        (parcel.last_turn, parcel.last_sent_at) = (self.turn, now);
        let held = self.frames.get(&parcel.part.frame)?;
        Some(held.load(number, &parcel.part, Origin::Missed(number)))
    }

    fn take_probe(&mut self, room: Room) -> Option<Load> {
        let content = Some(Content::sign_of_life()).filter(|it| it.len() <= room.bytes)?;
        self.is_probe_due = false;
        self.turn += 1;
        self.probe = (self.turn, self.next_number());
        let ticket = Ticket { origin: Origin::Probe, is_raft: false };
        Some(Load { number: self.probe.1, transfer: 0, content, ticket })
    }

    /// Puts a part at the front of its lane, and joins it to the rest that it was cut from.
    fn wait_first(&mut self, part: Part) {
        let Some(held) = self.frames.get(&part.frame) else { return };
        let lane = self.lane(held.kind);
        match lane.front_mut() {
            Some(rest) if rest.frame == part.frame && rest.range.start == part.range.end => {
                rest.range.start = part.range.start;
            }
            _ => lane.push_front(part),
        }
    }

    fn lane(&mut self, kind: Kind) -> &mut VecDeque<Part> {
        if kind == Kind::Urgent { &mut self.urgent } else { &mut self.waiting }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn forget(&mut self, number: u64) {
        let Some(Held { frame, kind, .. }) = self.frames.remove(&number) else { return };
        self.held_bytes[kind.budget()] -= frame.len() + TRACKING_BYTES;
        if let Kind::Ordered(Some(append)) = kind {
            self.appends.remove(&append);
        }
    }
}

impl Held {
    fn is_stale(&self, now: u64) -> bool {
        self.added_at + STALE_TICKS < now
    }

    fn content(&self, part: &Part) -> Content {
        let (frame_bytes, offset) = (self.frame.len(), part.range.start);
        match self.frame.slice(part.range.clone()) {
            bytes if bytes.len() == frame_bytes => Content::Frame(bytes),
            bytes => Content::Piece(Piece { frame_number: part.frame, frame_bytes, offset, bytes }),
        }
    }

    fn load(&self, number: u64, part: &Part, origin: Origin) -> Load {
        let transfer = if let Kind::Transfer(id) = self.kind { id } else { 0 };
        let ticket = Ticket { origin, is_raft: self.kind.is_raft() };
        Load { number, transfer, content: self.content(part), ticket }
    }
}
