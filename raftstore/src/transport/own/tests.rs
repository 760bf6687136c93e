//! Three stores' links on a simulated network. `tests/transport.rs` runs whole replicas.

mod limits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use raft::{Body, Message, NodeId};

use self::limits::Queues;
use super::envelope::{Envelope, encoded};
use super::links::{Arrival, Links, SILENCE_TICKS};
use crate::codec::Reader;
use crate::codec::message::PeerMessage;
use crate::disk::SimDisk;
use crate::disk::sim::Crash;
use crate::identity::Contact;
use crate::identity::{Claim, ClusterId, Forgotten};
use crate::region::{Epoch, Region, RegionId, StoreId};
use crate::transport::frame::{self, Frame};
use crate::transport::{Packet, SendError};
use crate::wal::Lsn;

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

struct Store {
    claim: Arc<Claim>,
    links: Links,
}

struct World {
    random: Rng,
    disks: [SimDisk; 3],
    stores: BTreeMap<StoreId, Store>,
    queues: Queues,
    /// The stores whose retry thread is awake.
    retrying: BTreeSet<StoreId>,
    /// Each message with the tick at which it arrives.
    mail: Vec<(u64, StoreId, Vec<u8>)>,
    now: u64,
    /// The percentage of messages that are lost, and of those that get each other fault.
    faults: u8,
    /// For each packet by its id, the start of its receiver when it was sent, if that ran.
    sent: Vec<Option<u64>>,
    /// The ids of the requests that were taken.
    requests: BTreeSet<u64>,
    /// The sender and the receiver of each packet that was taken.
    taken: Vec<[StoreId; 2]>,
    /// The content of each packet that was taken, by its id.
    contents: BTreeMap<u64, Bytes>,
}

impl World {
    fn new(seed: u64, faults: u8) -> World {
        let disks = STORES.map(|id| SimDisk::new(seed << 8 | id.0));
        let (stores, mail, sent, requests, taken, queues, retrying, contents) = Default::default();
        let random = Rng::with_seed(seed);
        let mut world = World {
            random,
            disks,
            stores,
            queues,
            retrying,
            mail,
            now: 0,
            faults,
            sent,
            requests,
            taken,
            contents,
        };
        STORES.into_iter().for_each(|id| world.start(id, Lsn(0)));
        world
    }

    /// Returns a world without faults, whose links are up.
    fn linked() -> World {
        let mut world = World::new(1, 0);
        world.connect();
        world
    }

    fn disk(&mut self, id: StoreId) -> &mut SimDisk {
        &mut self.disks[id.0 as usize - 1]
    }

    fn start(&mut self, id: StoreId, log_end: Lsn) {
        self.stores.remove(&id);
        let claim = Arc::new(Claim::new(self.disk(id).mount(), id, ClusterId(0), &STORES).unwrap());
        claim.begin(log_end).unwrap();
        self.stores.insert(id, Store { links: Links::new(Arc::clone(&claim)), claim });
    }

    fn post(&mut self, to: StoreId, mut message: Vec<u8>) {
        let mut happens = || self.random.u8(..100) < self.faults;
        let [is_lost, is_late, is_repeated, is_damaged] = [(); 4].map(|()| happens());
        if is_repeated {
            self.mail.push((self.now + self.random.u64(..150), to, message.clone()));
        }
        if is_damaged {
            let at = self.random.usize(..message.len());
            message[at] ^= 1 << self.random.u8(..8);
        }
        let delay = if is_late { self.random.u64(..150) } else { 0 };
        self.mail.extend((!is_lost).then_some((self.now + delay, to, message)));
    }

    fn flush_all(&mut self, from: StoreId) {
        if self.stores[&from].links.flush_all(&mut |to, it| self.queues.offer(from, to, it)) {
            self.retrying.insert(from);
        }
    }

    fn flush(&mut self, from: StoreId, to: StoreId) {
        if self.stores[&from].links.flush(to, &mut |to, it| self.queues.offer(from, to, it)) {
            self.retrying.insert(from);
        }
    }

    /// Sends a request or a message of Raft, and returns its id if the link takes it.
    fn send(&mut self, from: StoreId, to: StoreId, is_request: bool) -> Option<u64> {
        let packet = |id| match is_request {
            true => Packet::Request { id, body: Bytes::new() },
            false => raft_packet(from, to, id, Body::TimeoutNow),
        };
        self.send_new(from, to, packet)
    }

    fn send_new(
        &mut self,
        from: StoreId,
        to: StoreId,
        packet: impl FnOnce(u64) -> Packet,
    ) -> Option<u64> {
        let id = self.sent.len() as u64;
        self.send_packet(from, to, packet(id)).ok()?;
        self.sent.push(self.stores.get(&to).map(|store| store.claim.start()));
        Some(id)
    }

    fn send_packet(&mut self, from: StoreId, to: StoreId, packet: Packet) -> Result<(), SendError> {
        let links = &self.stores.get(&from).ok_or(SendError::Unknown)?.links;
        links.add(to, packet)?;
        self.flush(from, to);
        Ok(())
    }

    fn deliver(&mut self, to: StoreId, message: Vec<u8>) {
        let Some(store) = self.stores.get(&to) else { return };
        store.links.open(&message.into()).into_iter().for_each(|it| self.take(to, it));
    }

    fn take(&mut self, to: StoreId, arrival: Arrival) {
        let Store { claim, links } = &self.stores[&to];
        let (from, id, content) = match arrival {
            Arrival::Greeting(greeting) => {
                links.meet(&greeting);
                return self.flush_all(to);
            }
            Arrival::Packet(from, Packet::Request { id, body } | Packet::Reply { id, body })
            | Arrival::Transfer((from, id), Frame::Piece(body)) => {
                assert!(self.requests.insert(id), "request {id} is taken twice");
                (from, id, body)
            }
            Arrival::Packet(from, Packet::Raft(all)) => {
                let content = encoded(|out| frame::encode_messages(Lsn(0), &all, out));
                (from, all[0].message.term, content)
            }
            other @ Arrival::Transfer(..) => panic!("{other:?} was never sent"),
        };
        assert_eq!(self.sent[id as usize], Some(claim.start()), "packet {id} crosses a restart");
        self.taken.push([from, to]);
        self.contents.insert(id, content);
    }

    /// Lets some ticks pass, in each of which one store sends a packet.
    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now += 1;
            for id in Vec::from_iter(self.stores.keys().copied()) {
                self.stores[&id].links.tick();
                self.flush_all(id);
            }

            let [from, to] = [(); 2].map(|()| STORES[self.random.usize(..3)]);
            let is_request = self.random.bool();
            self.send(from, to, is_request);

            (0..self.queues.rounds).for_each(|_| self.move_messages());
        }
    }

    /// Empties the transports' queues, delivers what is due, and lets the stores retry.
    fn move_messages(&mut self) {
        self.queues.drain().into_iter().for_each(|(to, message)| self.post(to, message));
        let mut due = Vec::from_iter(self.mail.extract_if(.., |(at, ..)| *at <= self.now));
        self.random.shuffle(&mut due);
        due.into_iter().for_each(|(_, to, message)| self.deliver(to, message));
        std::mem::take(&mut self.retrying).into_iter().for_each(|id| self.flush_all(id));
    }

    fn contact(&self, of: StoreId, with: StoreId) -> Contact {
        self.stores[&of].links.contacts().remove(&with).unwrap_or(Contact::Silent)
    }

    fn run_until(&mut self, what: &str, holds: impl Fn(&World) -> bool) {
        let deadline = self.now + 1000;
        while !holds(self) {
            assert!(self.now < deadline, "never: {what}");
            self.run(1);
        }
    }

    fn connect(&mut self) {
        let is_linked = |world: &World, a, b| a == b || world.contact(a, b) == Contact::Full;
        let all =
            |world: &World| STORES.iter().all(|a| STORES.iter().all(|b| is_linked(world, *a, *b)));
        self.run_until("all links are up", all);
    }
}

/// Returns what a store sends to a transport without limits.
fn flushed(links: &Links) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    while links.flush_all(&mut |_, message| {
        messages.push(message);
        Ok(())
    }) {}
    messages
}

fn sealed(links: &Links, to: StoreId, packet: Packet) -> Vec<Vec<u8>> {
    links.add(to, packet).unwrap();
    flushed(links)
}

fn ticked(links: &Links) -> Vec<Vec<u8>> {
    links.tick();
    flushed(links)
}

/// Returns a message of Raft whose term is `id`.
fn raft_packet(from: StoreId, to: StoreId, id: u64, body: Body) -> Packet {
    let [from, to] = [from, to].map(|store| NodeId::new(store.0).unwrap());
    let message = Message { from, to, term: id, body };
    Packet::Raft(vec![PeerMessage {
        region: RegionId::FIRST,
        epoch: Epoch::default(),
        room: 0,
        message,
    }])
}

fn for_each_seed(test: fn(u64)) {
    for seed in 0..60 {
        assert!(std::panic::catch_unwind(|| test(seed)).is_ok(), "seed {seed} fails");
    }
}

#[test]
fn across_restarts_no_request_is_taken_twice_and_no_store_is_accused() {
    for_each_seed(|seed| {
        let mut world = World::new(seed, [5, 15, 25][seed as usize % 3]);
        for _ in 0..12 {
            let (id, [down, up]) =
                (STORES[world.random.usize(..3)], [(); 2].map(|()| world.random.u64(..100)));
            let ended = world.stores.remove(&id).unwrap();
            assert_eq!(ended.claim.forgotten(), None);
            drop(ended);
            world.run(down);
            world.start(id, Lsn(0));
            world.run(up);
        }

        world.run(200);
        world.connect();
        assert!(world.stores.values().all(|store| store.claim.forgotten().is_none()));
        assert!(!world.requests.is_empty());
    });
}

#[test]
fn a_request_is_repeated_until_it_arrives() {
    for_each_seed(|seed| {
        let mut world = World::new(seed, 10);
        world.connect();
        let ids = [(); 50].map(|()| world.send(STORES[0], STORES[1], true).unwrap());
        world.run_until("all arrive", |world| ids.iter().all(|id| world.requests.contains(id)));

        world.faults = 0;
        world.run(160);
        world.stores.remove(&STORES[2]);
        let repeated = (0..20).flat_map(|_| ticked(&world.stores[&STORES[0]].links));
        assert!(repeated.count() < ids.len(), "receipts end the repetitions");
    });
}

#[test]
fn a_store_that_has_lost_data_exchanges_nothing_and_stops() {
    for_each_seed(|seed| {
        let (mut world, victim) = (World::new(seed, 15), STORES[1]);
        world.connect();
        let is_emptied = seed % 2 == 0;
        let other_disk = if is_emptied { SimDisk::new(!seed) } else { world.disk(victim).fork() };
        other_disk.crash(Crash::Process);

        // The others learn from Raft's messages how far its log reaches.
        world.stores[&victim].claim.set_durable(Lsn(9));
        world.faults = 0;
        world.connect();
        [STORES[0], STORES[2]]
            .into_iter()
            .for_each(|to| _ = world.send(victim, to, false).unwrap());
        world.run(1);

        world.stores.remove(&victim);
        world.queues.drain();
        world.mail.retain(|(_, to, _)| *to == victim);
        world.taken.clear();
        world.faults = 15;
        *world.disk(victim) = other_disk;
        world.start(victim, Lsn(0));
        world.run_until("it stops", |world| world.stores[&victim].claim.forgotten().is_some());
        world.run(200);

        let how = world.stores[&victim].claim.forgotten();
        assert_eq!(matches!(how, Some(Forgotten::Wiped { .. })), is_emptied, "{how:?}");
        assert!(!world.taken.is_empty() && !world.taken.iter().any(|ends| ends.contains(&victim)));
        assert_eq!(world.contact(STORES[0], victim), Contact::Silent);
    });
}

#[test]
fn a_removed_store_is_ignored_and_told() {
    for_each_seed(|seed| {
        let (mut world, removed) = (World::new(seed, 15), STORES[2]);
        world.connect();
        let region = Arc::new(Region { next_store: 4, ..Region::first(&STORES[..2]) });
        STORES[..2].iter().for_each(|id| world.stores[id].claim.set_region(&region));
        world.taken.clear();

        world.run_until("it is told", |world| world.stores[&removed].claim.forgotten().is_some());
        assert_eq!(world.stores[&removed].claim.forgotten(), Some(Forgotten::HasLeft));
        assert!(world.taken.iter().all(|[from, _]| *from != removed));
    });
}

#[test]
fn a_silent_store_is_reported_once_and_refuses_requests() {
    let mut world = World::linked();
    let links = &world.stores[&STORES[0]].links;
    let lost = Vec::from_iter((0..3 * SILENCE_TICKS).flat_map(|_| links.tick().lost));
    assert_eq!(lost.len(), 2);
    assert_eq!(world.send(STORES[0], STORES[1], true), None);
    world.connect();
}

#[test]
fn a_slow_link_that_loses_nothing_gets_few_repetitions() {
    const CALLERS: u64 = 40;
    let world = World::linked();
    let [one, two, _] = STORES;
    let (sender, receiver) = (&world.stores[&one].links, &world.stores[&two].links);

    // The link carries one request per tick, and each caller sends again once its request has arrived.
    let (mut queue, mut arrived) = (std::collections::VecDeque::new(), 0);
    let request = || Packet::Request { id: 0, body: vec![0; 64 << 10].into() };
    (0..CALLERS).for_each(|_| queue.extend(sealed(sender, two, request())));
    for _ in 0..400 {
        queue.extend(ticked(sender).into_iter().filter(|it| it.len() > 1000));
        if !receiver.open(&queue.pop_front().unwrap().into()).is_empty() {
            arrived += 1;
            queue.extend(sealed(sender, two, request()));
        }
        ticked(receiver).into_iter().for_each(|it| drop(sender.open(&it.into())));
    }
    assert!(arrived > 380, "{arrived}");
}

#[test]
fn lost_receipts_and_lost_repetitions_do_not_hold_up_lost_frames() {
    for mut lost_bursts in 0..3 {
        let world = World::linked();
        let [one, two, _] = STORES;
        let (sender, receiver) = (&world.stores[&one].links, &world.stores[&two].links);
        let is_new = |it: Vec<u8>| matches!(receiver.open(&it.into())[..], [Arrival::Packet(..)]);

        // Every other one of forty large frames arrives, but no receipt does.
        let seal = |id| sealed(sender, two, Packet::Request { id, body: vec![0; 64 << 10].into() });
        let frames = Vec::from_iter((0..40).flat_map(seal));
        let mut arrived = frames.into_iter().step_by(2).map(is_new).filter(|it| *it).count();
        ticked(receiver);

        for _ in 0..30 {
            let due = ticked(sender);
            if due.len() > 10 && lost_bursts > 0 {
                lost_bursts -= 1;
                continue;
            }
            arrived += due.into_iter().map(is_new).filter(|it| *it).count();
            ticked(receiver).into_iter().for_each(|it| drop(sender.open(&it.into())));
        }
        assert_eq!((arrived, lost_bursts), (40, 0));
    }
}

#[test]
fn a_frame_that_never_gets_through_is_repeated_ever_more_rarely() {
    let world = World::linked();
    let [one, two, _] = STORES;
    let (sender, receiver) = (&world.stores[&one].links, &world.stores[&two].links);
    sealed(sender, two, Packet::Request { id: 0, body: vec![0; 64 << 10].into() });

    let mut repetitions = 0;
    for _ in 0..SILENCE_TICKS - 10 {
        let (large, small): (Vec<_>, _) =
            ticked(sender).into_iter().partition(|it| it.len() > 1000);
        repetitions += large.len();
        small.into_iter().for_each(|it| drop(receiver.open(&it.into())));
        ticked(receiver).into_iter().for_each(|it| drop(sender.open(&it.into())));
    }
    assert!((4..=8).contains(&repetitions), "{repetitions}");
}

#[test]
fn a_hello_has_the_floor_at_which_the_last_release_sends_pieces() {
    let world = World::new(1, 0);
    let hello = Bytes::from(ticked(&world.stores[&STORES[0]].links).remove(0));
    let (envelope, _) = Envelope::decode(&mut Reader::shared(&hello)).unwrap();
    assert_eq!((envelope.to_start, envelope.floor), (0, 1));
}
