//! Makes connections out of messages that may be lost, late, repeated or reordered.
//!
//! **Handshakes.** A store keeps greeting all others that it knows, and answers each greeting. A link
//! joins one start of this store and one of another, once [`Claim::meet`] has accepted its hello and
//! both are founded. Every other message names both starts, and is dropped unless they are those of
//! the link. So nothing passes to or from a store that has lost its data, or crosses a restart.
//! A failed handshake never undoes an earlier one, since the hello may be a late copy.
//!
//! **Sending** has two steps. A frame is added to the [outbox](super::outbox) of its link, and a flush
//! offers the transport what waits there. What the transport [has no room for](super::outlet) stays.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::envelope::{Content, Envelope, decode_frame, encoded};
use super::outbox::Kind;
use super::outlet::Trouble;
use super::sender::{Sender, Session};
use crate::codec::Reader;
use crate::identity::Contact;
use crate::identity::{Claim, Hello, Objection, Phase};
use crate::region::StoreId;
use crate::transport::frame::{self, Frame, SERVICE_BYTES_MAX};
use crate::transport::{Packet, SendError};

/// The pause between two greetings doubles up to this. They also serve as signs of life.
const GREET_TICKS_MAX: u64 = 8;

/// A link breaks if nothing arrives for this long.
pub(super) const SILENCE_TICKS: u64 = 80;

/// A flush leaves the rest to a retry after this many messages, since its thread has other work.
const FLUSH_MESSAGES_MAX: usize = 1024;

/// Calls [`Transport::send`](super::Transport::send).
pub(super) type Post<'a> = &'a mut dyn FnMut(StoreId, Vec<u8>) -> Result<(), SendError>;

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
    /// The stores whose links have broken.
    pub(super) lost: Vec<StoreId>,
    pub(super) troubles: Vec<(StoreId, Trouble)>,
}

/// The links of one start of a store.
pub(super) struct Links {
    claim: Arc<Claim>,
    start: u64,
    /// Never locked while the claim may wait for the disk, or during a call to the transport.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    now: u64,
    links: BTreeMap<StoreId, Link>,
    /// A sender outlasts its link by a tick, so that a store that has left is still told.
    senders: BTreeMap<StoreId, Sender>,
    /// Counts the messages that the transport has taken.
    served: u64,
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

impl Links {
    /// `claim` must have recorded this start.
    pub(super) fn new(claim: Arc<Claim>) -> Links {
        Links { start: claim.start(), claim, state: Mutex::default() }
    }

    /// Adds a packet for the next flush. After an error, a request or a reply will never arrive.
    pub(super) fn add(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        let (kind, frame) = match packet {
            Packet::Raft(messages) => {
                // A heartbeat or a vote may still fit after an append that doesn't.
                let durable = self.claim.durable();
                let added = messages.iter().map(|it| {
                    let frame =
                        encoded(|out| frame::encode_messages(durable, slice::from_ref(it), out));
                    self.add_frame(to, Kind::of(it), frame)
                });
                return added.fold(Ok(()), Result::and);
            }
            Packet::Request { body, .. } | Packet::Reply { body, .. }
                if body.len() > SERVICE_BYTES_MAX =>
            {
                return Err(SendError::TooLarge);
            }
            Packet::Request { id, body } => {
                (Kind::Request, encoded(|out| frame::encode_request(id, &body, out)))
            }
            Packet::Reply { id, body } => {
                (Kind::Reply, encoded(|out| frame::encode_reply(id, &body, out)))
            }
        };
        self.add_frame(to, kind, frame)
    }

    pub(super) fn add_frame(&self, to: StoreId, kind: Kind, frame: Bytes) -> Result<(), SendError> {
        let mut state = self.state.lock();
        let now = state.now;
        state.session(to)?.outbox.add(kind, frame, now)
    }

    /// Sends what waits for a store, unless that is left to a retry already. Returns whether
    /// [`Links::flush_all`] is now due before the next tick.
    pub(super) fn flush(&self, to: StoreId, post: Post<'_>) -> bool {
        let mut state = self.state.lock();
        !state.sender(to).outlet.is_backed_up && self.drain(&mut state, to, post)
    }

    /// Sends what waits for any store, and retries what was refused. Returns whether it is due again
    /// before the next tick.
    pub(super) fn flush_all(&self, post: Post<'_>) -> bool {
        let mut state = self.state.lock();

        // The stores take turns at being first, since they may share a queue.
        let mut stores =
            Vec::from_iter(state.senders.iter().map(|(store, it)| (it.served, *store)));
        stores.sort_unstable();
        stores.into_iter().fold(false, |is_due, (_, to)| self.drain(&mut state, to, post) | is_due)
    }

    /// Returns why a message of Raft to a store was dropped since the last call, if any was.
    pub(super) fn take_failure(&self, to: StoreId) -> Option<SendError> {
        self.state.lock().sender(to).failure.take()
    }

    /// Returns the contents of a message, except for those that must be dropped.
    pub(super) fn open(&self, message: &Bytes) -> Vec<Arrival> {
        let (mut input, mut arrivals) = (Reader::shared(message), Vec::new());
        while !input.rest().is_empty()
            && let Ok((envelope, content)) = Envelope::decode(&mut input)
        {
            arrivals.extend(self.open_one(envelope, content));
        }
        arrivals
    }

    /// Judges a hello, and adds the answer to a greeting. This may wait for the disk.
    pub(super) fn meet(&self, Greeting { hello, start, is_answer }: &Greeting) -> Actions {
        let (from, mut actions) = (hello.from, Actions::default());
        let met = self.claim.meet(hello);
        if met == Err(Objection::Late(from)) {
            return actions;
        }

        // A store that objects answers too, or the other might never learn that it has lost data.
        let answer = (!is_answer).then(|| encode_hello(&self.claim.answer(hello)));
        let mut state = self.state.lock();
        if let Some(answer) = answer {
            state.sender(from).greet(*start, answer);
        }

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

    /// Adds the greetings, repetitions and receipts that are due, and breaks the links that are silent.
    pub(super) fn tick(&self) -> Actions {
        let met = self.claim.contacts(BTreeMap::new()).into_keys();
        let known = met.chain(self.claim.founders());
        let known = known.filter(|store| *store != self.store() && !self.claim.has_left(*store));

        let mut actions = Actions::default();
        let State { now, links, senders, .. } = &mut *self.state.lock();
        *now += 1;
        known.for_each(|store| _ = links.entry(store).or_default());
        senders.retain(|store, sender| sender.is_busy || links.contains_key(store));
        for (&store, link) in &mut *links {
            let sender = senders.entry(store).or_default();
            actions.troubles.extend(sender.outlet.tick(*now).map(|trouble| (store, trouble)));

            let has_left = self.claim.has_left(store);
            if link.greet_at <= *now || has_left {
                link.greet_pause = (2 * link.greet_pause).clamp(1, GREET_TICKS_MAX);
                link.greet_at = *now + link.greet_pause;
                sender.greet(0, encode_hello(&self.claim.hello(store)));
            }
            if link.heard_at.is_some_and(|at| at + SILENCE_TICKS < *now || has_left) {
                link.cut();
                actions.lost.push(store);
            }
            link.seen_at.take_if(|at| *at + SILENCE_TICKS < *now);

            let Some(session) = &mut link.session else { continue };
            session.outbox.tick(*now);
            session.intake.tick();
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

    /// Offers messages until none is left or the transport is full. Returns whether a retry is due
    /// before the next tick.
    fn drain(&self, state: &mut MutexGuard<'_, State>, to: StoreId, post: Post<'_>) -> bool {
        if state.sender(to).is_busy {
            return false;
        }

        state.sender(to).is_busy = true;
        for _ in 0..FLUSH_MESSAGES_MAX {
            let (sender, session, now) = state.ends(to);
            let Some(message) = sender.pack(session, || self.envelope(), now) else {
                sender.is_busy = false;
                sender.outlet.on_empty();
                return false;
            };

            let call = AssertUnwindSafe(|| post(to, message.encode()));
            let outcome = match MutexGuard::unlocked(state, || catch_unwind(call)) {
                Ok(outcome) => outcome,
                // This may be a thread of the program, which then goes on.
                Err(panic) => {
                    let (sender, session, now) = state.ends(to);
                    sender.settle(session, message, Err(SendError::Unreachable), now);
                    sender.is_busy = false;
                    resume_unwind(panic)
                }
            };
            if outcome.is_ok() {
                state.served += 1;
                state.sender(to).served = state.served;
            }
            let (sender, session, now) = state.ends(to);
            if !sender.settle(session, message, outcome, now) {
                break;
            }
        }

        let (sender, _, now) = state.ends(to);
        (sender.is_busy, sender.outlet.is_backed_up) = (false, true);
        sender.outlet.is_hurried(now)
    }

    fn open_one(&self, envelope: Envelope, content: Content) -> Option<Arrival> {
        let (from, start, me) = (envelope.sender(), envelope.from_start, self.store());
        if from == me {
            return None;
        }

        let (frame, is_whole) = match content {
            Content::Frame(frame) => (frame, true),
            Content::Piece(piece) => {
                let take = |session: &mut Session| session.intake.take_piece(&envelope, &piece);
                (self.admit(&envelope, || true, take)??, false)
            }
        };
        let frame = decode_frame(&frame).ok()?;
        if let Frame::Hello(hello) = frame {
            let is_answer = envelope.to_start == self.start;
            let is_for_us = hello.to == me && (is_answer || envelope.to_start == 0);
            let greeting = Greeting { hello: Box::new(hello), start, is_answer };
            return is_for_us.then_some(Arrival::Greeting(greeting));
        }

        let is_sound =
            || !matches!(frame, Frame::Raft(durable, _) if !self.claim.heard(from, start, durable));
        if !self.admit(&envelope, is_sound, |session| {
            !is_whole || session.intake.take_frame(&envelope)
        })? {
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

    /// Calls `take` if an envelope belongs to the session of its link, and its content `is_sound`.
    fn admit<T>(
        &self,
        envelope: &Envelope,
        is_sound: impl FnOnce() -> bool,
        take: impl FnOnce(&mut Session) -> T,
    ) -> Option<T> {
        let State { now, links, .. } = &mut *self.state.lock();
        let link = links.entry(envelope.sender()).or_default();
        let is_trusted = |session: &&mut Session| {
            envelope.to_start == self.start
                && session.start == envelope.from_start
                && !self.claim.has_left(envelope.sender())
                && is_sound()
        };
        let Some(session) = link.session.as_mut().filter(is_trusted) else {
            link.greet_soon();
            return None;
        };

        link.heard_at = Some(*now);
        envelope.receipts.iter().for_each(|number| session.outbox.confirm(*number, *now));
        Some(take(session))
    }

    fn store(&self) -> StoreId {
        self.claim.identity().store
    }

    fn envelope(&self) -> Envelope {
        Envelope { from: self.store().0, from_start: self.start, ..Envelope::default() }
    }
}

impl State {
    fn session(&mut self, to: StoreId) -> Result<&mut Session, SendError> {
        let link = self.links.get_mut(&to).filter(|link| link.heard_at.is_some());
        link.and_then(|link| link.session.as_mut()).ok_or(SendError::Unreachable)
    }

    fn sender(&mut self, to: StoreId) -> &mut Sender {
        self.senders.entry(to).or_default()
    }

    /// Returns the sender and the session for a store, and the time.
    fn ends(&mut self, to: StoreId) -> (&mut Sender, Option<&mut Session>, u64) {
        let session = self.links.get_mut(&to).and_then(|link| link.session.as_mut());
        (self.senders.entry(to).or_default(), session, self.now)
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
            session.outbox.clear();
            session.intake.drop_pieces();
        }
    }
}

fn encode_hello(hello: &Hello) -> Bytes {
    encoded(|out| frame::encode_hello(hello, out))
}
