//! Makes connections out of messages that may be lost, late, repeated or reordered.
//!
//! **Handshakes.** A store keeps greeting all others that it knows, and answers each greeting. A link
//! joins one start of this store and one of another, once [`Claim::meet`] has accepted its hello and
//! both are founded. Every other message names both starts, and is dropped unless they are those of
//! the link. So nothing passes to or from a store that has lost its data, or crosses a restart.
//! A failed handshake never undoes an earlier one, since the hello may be a late copy.
//!
//! **Numbers.** Raft copes with any such network, but a forwarded command must not arrive twice, and
//! losing it would cost its caller a timeout. So requests, replies and the frames of snapshots are
//! numbered. The sender repeats each until it has a receipt, and the receiver takes each number once.
//!
//! **Repetitions** must not swamp a network that is merely slow. So a frame is repeated once a later one
//! has overtaken it. If no receipts come at all, only a few frames are, after a pause that follows the
//! round trip, and doubles each time. An empty frame with a new number goes with them, so that its receipt
//! shows which of the others are missing. A receipt for a repeated frame can't: it may be for any copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{mem, slice};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::envelope::Envelope;
use crate::identity::Contact;
use crate::identity::{Claim, Hello, Objection, Phase};
use crate::region::StoreId;
use crate::transport::frame::{self, Frame, SERVICE_BYTES_MAX};
use crate::transport::{Packet, SendError};

/// The pause between two greetings doubles up to this. They also serve as signs of life.
const GREET_TICKS_MAX: u64 = 8;

/// A link breaks if nothing arrives for this long.
pub(super) const SILENCE_TICKS: u64 = 80;

/// The bounds of the pause before a repetition. Receipts take up to a tick to leave.
const REPEAT_TICKS_MIN: u64 = 3;
const REPEAT_TICKS_MAX: u64 = 40;

/// Without any receipt, about this much is repeated after each pause.
const REPEAT_BYTES: usize = 16 << 10;

/// A numbered frame is given up after this long, since its caller has probably timed out.
const GIVE_UP_TICKS: u64 = 200;

/// For the numbered frames to one store that have no receipt yet.
const UNCONFIRMED_BYTES_MAX: usize = 64 << 20;

/// A snapshot that is in flight to or from a store.
pub(super) type TransferId = (StoreId, u64);

/// The content of a message that has passed the checks.
#[derive(Debug)]
pub(super) enum Arrival {
    /// Pass it to [`Links::meet`].
    Greeting(Greeting),
    Packet(StoreId, Packet),
    Transfer(TransferId, Frame),
}

#[derive(Debug)]
pub(super) struct Greeting {
    hello: Box<Hello>,
    start: u64,
    /// It answers a greeting of this start.
    is_answer: bool,
}

#[derive(Debug, Default)]
pub(super) struct Actions {
    pub(super) messages: Vec<(StoreId, Vec<u8>)>,
    /// The stores whose links have broken.
    pub(super) lost: Vec<StoreId>,
}

/// The links of one start of a store.
pub(super) struct Links {
    claim: Arc<Claim>,
    start: u64,
    /// Never locked while the claim may wait for the disk.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    now: u64,
    links: BTreeMap<StoreId, Link>,
}

#[derive(Default)]
struct Link {
    /// The store's start that has shaken hands with ours, if any.
    session: Option<Session>,
    /// When the session last had a sign of life, or `None` if the link is broken.
    heard_at: Option<u64>,
    /// When the store last showed that it runs, without a handshake that succeeded.
    seen_at: Option<u64>,
    greet_at: u64,
    greet_pause: u64,
}

#[derive(Default)]
struct Session {
    start: u64,
    last_number: u64,
    unconfirmed: BTreeMap<u64, Parcel>,
    unconfirmed_bytes: usize,
    /// Since when no receipt has come, and the pause before that counts as a loss.
    waits_since: u64,
    pause: u64,
    /// When the latest frame with a receipt was first sent, and its number.
    confirmed_to: (u64, u64),
    /// When the latest empty frame was sent, and its number. It's never repeated, and its receipt doesn't
    /// shorten the pause, since larger frames may fare worse.
    probe: (u64, u64),
    /// The store's numbers below `floor` are refused, and so are those in `taken`.
    floor: u64,
    taken: BTreeSet<u64>,
    receipts: Vec<u64>,
}

/// A numbered frame.
struct Parcel {
    frame: Bytes,
    transfer: u64,
    sent_at: u64,
    last_sent_at: u64,
}

impl Links {
    /// `claim` must have recorded this start.
    pub(super) fn new(claim: Arc<Claim>) -> Links {
        Links { start: claim.start(), claim, state: Mutex::default() }
    }

    /// Returns the messages that carry a packet. After an error, it will never arrive.
    pub(super) fn seal(&self, to: StoreId, packet: Packet) -> Result<Vec<Vec<u8>>, SendError> {
        let frame = match packet {
            Packet::Raft(messages) => {
                let envelope = self.envelope(self.state.lock().session(to)?.start);
                let durable = self.claim.durable();
                let encode = |it| encoded(|out| frame::encode_messages(durable, it, out));
                let frames = messages.iter().map(slice::from_ref).map(encode);
                return Ok(frames.map(|frame| envelope.encode(&frame)).collect());
            }
            Packet::Request { body, .. } | Packet::Reply { body, .. }
                if body.len() > SERVICE_BYTES_MAX =>
            {
                return Err(SendError::TooLarge);
            }
            Packet::Request { id, body } => encoded(|out| frame::encode_request(id, &body, out)),
            Packet::Reply { id, body } => encoded(|out| frame::encode_reply(id, &body, out)),
        };
        Ok(vec![self.seal_numbered((to, 0), frame)?])
    }

    /// Returns the first message that carries a frame which must arrive at most once.
    pub(super) fn seal_numbered(
        &self,
        (to, transfer): TransferId,
        frame: Bytes,
    ) -> Result<Vec<u8>, SendError> {
        let mut state = self.state.lock();
        let now = state.now;
        let session = state.session(to)?;
        if session.unconfirmed_bytes >= UNCONFIRMED_BYTES_MAX {
            return Err(SendError::Full);
        }

        if session.unconfirmed.is_empty() {
            session.waits_since = now;
        }
        session.last_number += 1;
        session.unconfirmed_bytes += frame.len();
        let number = session.last_number;
        let parcel = Parcel { frame: frame.clone(), transfer, sent_at: now, last_sent_at: now };
        session.unconfirmed.insert(number, parcel);
        let envelope =
            Envelope { number, floor: session.floor(), transfer, ..self.envelope(session.start) };
        drop(state);
        Ok(envelope.encode(&frame))
    }

    /// Returns the content of a message, unless it must be dropped.
    pub(super) fn open(&self, message: Bytes) -> Option<Arrival> {
        let (envelope, frame) = Envelope::decode(&message).ok()?;
        let (from, start, me) = (envelope.sender(), envelope.from_start, self.store());
        let is_for_this_start = envelope.to_start == self.start;
        if from == me {
            return None;
        }
        if let Frame::Hello(hello) = frame {
            let is_for_us = hello.to == me && (is_for_this_start || envelope.to_start == 0);
            let greeting = Greeting { hello: Box::new(hello), start, is_answer: is_for_this_start };
            return is_for_us.then_some(Arrival::Greeting(greeting));
        }

        let mut state = self.state.lock();
        let now = state.now;
        let link = state.links.entry(from).or_default();
        let is_trusted = |session: &&mut Session| {
            is_for_this_start
                && session.start == start
                && !self.claim.has_left(from)
                && !matches!(frame, Frame::Raft(durable, _) if !self.claim.heard(from, start, durable))
        };
        let Some(session) = link.session.as_mut().filter(is_trusted) else {
            link.greet_soon();
            return None;
        };
        link.heard_at = Some(now);

        envelope.receipts.iter().for_each(|number| session.confirm(*number, now));
        if envelope.number != 0 && !session.take(envelope.number, envelope.floor) {
            return None;
        }
        let packet = match frame {
            Frame::Raft(_, messages) if messages.is_empty() => return None,
            Frame::Raft(_, messages) => Packet::Raft(messages),
            Frame::Request { id, body } => Packet::Request { id, body },
            Frame::Reply { id, body } => Packet::Reply { id, body },
            frame => return Some(Arrival::Transfer((from, envelope.transfer), frame)),
        };
        Some(Arrival::Packet(from, packet))
    }

    /// Judges a hello, and answers a greeting. This may wait for the disk.
    pub(super) fn meet(&self, Greeting { hello, start, is_answer }: &Greeting) -> Actions {
        let (from, mut actions) = (hello.from, Actions::default());
        let met = self.claim.meet(hello);
        if met == Err(Objection::Late(from)) {
            return actions;
        }

        // A store that objects answers too, or the other might never learn that it has lost data.
        if !is_answer {
            actions.messages.push((from, self.seal_hello(&self.claim.answer(hello), *start)));
        }

        let mut state = self.state.lock();
        let now = state.now;
        let link = state.links.entry(from).or_default();
        match met {
            // As on TCP, an established store only believes those that it has asked itself.
            Err(Objection::Forgotten(how)) if *is_answer || self.claim.is_new() => {
                self.claim.forget(how);
            }
            Err(Objection::Forgotten(_)) => link.greet_soon(),
            Err(why) if self.claim.is_member_despite(&why, hello) => link.seen_at = Some(now),
            Err(_) => {}
            Ok(()) if self.claim.is_founded() && hello.standing.phase == Phase::Founded => {
                if link.session.as_ref().is_none_or(|session| session.start != *start) {
                    let ended =
                        link.session.replace(Session { start: *start, ..Session::default() });
                    actions.lost.extend(ended.map(|_| from));
                }
                link.heard_at = Some(now);
            }
            Ok(()) => {
                link.seen_at = Some(now);
                link.greet_soon();
            }
        }
        actions
    }

    /// Greets, repeats and confirms what is due, and breaks the links that are silent.
    pub(super) fn tick(&self) -> Actions {
        let met = self.claim.contacts(BTreeMap::new()).into_keys();
        let known = met.chain(self.claim.founders());
        let known = known.filter(|store| *store != self.store() && !self.claim.has_left(*store));

        let mut actions = Actions::default();
        let State { now, links } = &mut *self.state.lock();
        *now += 1;
        known.for_each(|store| _ = links.entry(store).or_default());
        for (&store, link) in &mut *links {
            let has_left = self.claim.has_left(store);
            if link.greet_at <= *now || has_left {
                link.greet_pause = (2 * link.greet_pause).clamp(1, GREET_TICKS_MAX);
                link.greet_at = *now + link.greet_pause;
                actions.messages.push((store, self.seal_hello(&self.claim.hello(store), 0)));
            }
            if link.heard_at.is_some_and(|at| at + SILENCE_TICKS < *now || has_left) {
                link.cut();
                actions.lost.push(store);
            }
            link.seen_at.take_if(|at| *at + SILENCE_TICKS < *now);

            let Some(session) = &mut link.session else { continue };
            let due = session.tick(*now, || self.envelope(0));
            actions.messages.extend(due.into_iter().map(|message| (store, message)));
        }
        // A store that has left is told once more for each message that it sends.
        links.retain(|store, _| !self.claim.has_left(*store));
        actions
    }

    /// Breaks the link to a store, until its next sign of life.
    pub(super) fn cut(&self, store: StoreId) {
        self.state.lock().links.entry(store).and_modify(Link::cut);
    }

    pub(super) fn contacts(&self) -> BTreeMap<StoreId, Contact> {
        let contact = |link: &Link| match (link.heard_at, link.seen_at) {
            (Some(_), _) => Contact::Full,
            (None, Some(_)) => Contact::Partial,
            (None, None) => Contact::Silent,
        };
        self.state.lock().links.iter().map(|(store, link)| (*store, contact(link))).collect()
    }

    fn store(&self) -> StoreId {
        self.claim.identity().store
    }

    fn envelope(&self, to_start: u64) -> Envelope {
        Envelope { from: self.store().0, from_start: self.start, to_start, ..Envelope::default() }
    }

    fn seal_hello(&self, hello: &Hello, to_start: u64) -> Vec<u8> {
        self.envelope(to_start).encode(&encoded(|out| frame::encode_hello(hello, out)))
    }
}

impl State {
    fn session(&mut self, to: StoreId) -> Result<&mut Session, SendError> {
        let link = self.links.get_mut(&to).filter(|link| link.heard_at.is_some());
        link.and_then(|link| link.session.as_mut()).ok_or(SendError::Unreachable)
    }
}

impl Link {
    fn greet_soon(&mut self) {
        (self.greet_at, self.greet_pause) = (0, 0);
    }

    /// Keeps what was taken, since the same start may return and repeat it.
    fn cut(&mut self) {
        self.heard_at = None;
        if let Some(session) = &mut self.session {
            session.unconfirmed.clear();
            session.unconfirmed_bytes = 0;
        }
    }
}

impl Session {
    /// Returns the lowest number that this store still repeats.
    fn floor(&self) -> u64 {
        self.unconfirmed.first_key_value().map_or(self.last_number + 1, |(number, _)| *number)
    }

    fn forget(&mut self, number: u64) {
        self.unconfirmed_bytes -= self.unconfirmed.remove(&number).map_or(0, |it| it.frame.len());
    }

    fn confirm(&mut self, number: u64, now: u64) {
        if number == self.probe.1 {
            self.confirmed_to = self.confirmed_to.max(self.probe);
        }
        let Some(&Parcel { sent_at, last_sent_at, .. }) = self.unconfirmed.get(&number) else {
            return;
        };
        self.forget(number);
        self.waits_since = now;
        self.confirmed_to = self.confirmed_to.max((sent_at, number));
        // Otherwise, the receipt may be for any of the copies.
        if sent_at == last_sent_at {
            self.pause = (2 * (now - sent_at)).max(self.pause / 2);
        }
    }

    /// Returns whether a number arrives for the first time. It gets a receipt in any case, since an
    /// earlier one may have been lost.
    fn take(&mut self, number: u64, floor: u64) -> bool {
        self.receipts.push(number);
        if self.floor < floor {
            self.floor = floor;
            self.taken = self.taken.split_off(&floor);
        }
        number >= self.floor && self.taken.insert(number)
    }

    /// Returns the receipts and the repetitions that are due.
    fn tick(&mut self, now: u64, envelope: impl Fn() -> Envelope) -> Vec<Vec<u8>> {
        while let Some((&number, oldest)) = self.unconfirmed.first_key_value()
            && oldest.sent_at + GIVE_UP_TICKS < now
        {
            self.forget(number);
        }

        let (to_start, floor, mut messages) = (self.start, self.floor(), Vec::new());
        if !self.receipts.is_empty() {
            let envelope =
                Envelope { to_start, receipts: mem::take(&mut self.receipts), ..envelope() };
            messages.push(envelope.encode(&encoded(frame::encode_sign_of_life)));
        }

        let (pause, mut room) = (self.pause.clamp(REPEAT_TICKS_MIN, REPEAT_TICKS_MAX), 0);
        let is_silent = !self.unconfirmed.is_empty() && self.waits_since + pause <= now;
        if is_silent {
            (self.waits_since, self.pause, room) = (now, 2 * pause, REPEAT_BYTES);
        }
        for (&number, parcel) in &mut self.unconfirmed {
            let is_missed = room > 0 || (parcel.last_sent_at, number) < self.confirmed_to;
            if !is_missed || now < parcel.last_sent_at + REPEAT_TICKS_MIN {
                continue;
            }
            (parcel.last_sent_at, room) = (now, room.saturating_sub(parcel.frame.len()));
            let envelope =
                Envelope { to_start, number, floor, transfer: parcel.transfer, ..envelope() };
            messages.push(envelope.encode(&parcel.frame));
        }
        if is_silent {
            self.last_number += 1;
            self.probe = (now, self.last_number);
            let envelope = Envelope { to_start, number: self.last_number, floor, ..envelope() };
            messages.push(envelope.encode(&encoded(frame::encode_sign_of_life)));
        }
        messages
    }
}

pub(super) fn encoded(encode: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    encode(&mut out);
    out.freeze()
}
