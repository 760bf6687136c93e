//! Transports with small queues and limits on size.
//!
//! `SEEDS=first..end` replaces the seeds.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{iter, mem};

use bytes::Bytes;
use fastrand::Rng;
use raft::{Body, Entry, LogId, Run};

use super::{STORES, World, flushed, raft_packet};
use crate::region::StoreId;
use crate::transport::frame;
use crate::transport::own::envelope::encoded;
use crate::transport::own::links::Arrival;
use crate::transport::own::outbox::Kind;
use crate::transport::{Packet, SendError};
use crate::wal::Lsn;

/// The limits of a transport.
#[derive(Clone, Copy, Debug)]
struct Limits {
    queue_messages: usize,
    queue_bytes: usize,
    /// A store has one queue for all others.
    is_shared: bool,
    message_bytes: usize,
    /// The percentage of the refused messages that arrive all the same.
    leaks: u8,
}

const NO_LIMITS: Limits = Limits {
    queue_messages: usize::MAX,
    queue_bytes: usize::MAX,
    is_shared: false,
    message_bytes: usize::MAX,
    leaks: 0,
};

type Queue = Vec<(StoreId, Vec<u8>)>;

/// What the stores' transports have taken, and have yet to send.
pub(super) struct Queues {
    limits: Limits,
    /// How often they are emptied in a tick.
    pub(super) rounds: usize,
    /// By sender and receiver, with their bytes.
    queues: BTreeMap<(StoreId, Option<StoreId>), (Queue, usize)>,
    leaked: Queue,
    random: Rng,
}

impl Default for Queues {
    fn default() -> Queues {
        let (queues, leaked) = Default::default();
        Queues { limits: NO_LIMITS, rounds: 1, queues, leaked, random: Rng::with_seed(0) }
    }
}

impl Queues {
    pub(super) fn offer(
        &mut self,
        from: StoreId,
        to: StoreId,
        message: Vec<u8>,
    ) -> Result<(), SendError> {
        let Limits { queue_messages, queue_bytes, is_shared, message_bytes, leaks } = self.limits;
        let (queue, bytes) = self.queues.entry((from, (!is_shared).then_some(to))).or_default();
        let why = if message.len() > message_bytes {
            SendError::TooLarge
        } else if queue.len() >= queue_messages || *bytes + message.len() > queue_bytes {
            SendError::Full
        } else {
            *bytes += message.len();
            queue.push((to, message));
            return Ok(());
        };
        self.leaked.extend((self.random.u8(..100) < leaks).then_some((to, message)));
        Err(why)
    }

    pub(super) fn drain(&mut self) -> Queue {
        let taken = mem::take(&mut self.queues).into_values().flat_map(|(queue, _)| queue);
        taken.chain(self.leaked.drain(..)).collect()
    }

    /// Returns about how many bytes a queue can move in a tick.
    fn bytes_per_tick(&self) -> usize {
        let Limits { queue_messages, queue_bytes, message_bytes, .. } = self.limits;
        let bytes = queue_messages.saturating_mul(message_bytes.min(64 << 10));
        self.rounds * bytes.min(queue_bytes).min(1 << 20)
    }
}

/// Returns a number between two powers of two. Each order of magnitude is equally likely.
fn between(random: &mut Rng, low: u32, high: u32) -> usize {
    let least = 1 << random.u32(low..high);
    random.usize(least..2 * least)
}

fn small_queue(random: &mut Rng) -> Limits {
    let limits = Limits { is_shared: random.bool(), ..NO_LIMITS };
    match random.u8(..3) {
        0 => Limits { queue_bytes: between(random, 9, 16), ..limits },
        _ => Limits { queue_messages: between(random, 0, 7), ..limits },
    }
}

/// Returns an append of the first store.
fn append(to: StoreId, id: u64, command: Bytes) -> Packet {
    let entries = Run::new(1, 1, vec![Entry::normal(command)]).unwrap().into();
    raft_packet(STORES[0], to, id, Body::AppendEntries { prev: LogId::ZERO, entries, commit: 0 })
}

fn request(bytes: usize) -> Packet {
    Packet::Request { id: 0, body: vec![0; bytes].into() }
}

/// A packet that a link has taken.
struct Expected {
    id: u64,
    to: StoreId,
    content: Bytes,
    /// Raft repeats its own messages.
    append: Option<Packet>,
}

impl World {
    /// Returns a world whose stores have shaken hands within `limits`. Every third one is faulty.
    fn limited(seed: u64, limits: impl FnOnce(&mut Rng) -> Limits) -> World {
        let mut world = World::new(seed, 0);
        world.queues.limits = limits(&mut world.random);
        world.queues.rounds = world.random.usize(5..=50);
        world.connect();
        // An id also serves as a term and as a transfer, which can't be 0.
        world.sent.push(None);
        if world.random.u8(..3) == 0 {
            (world.faults, world.queues.limits.leaks) = (3, 3);
        }
        world
    }

    /// Sends a request, a reply, an append or a part of a snapshot from the first store.
    fn send_any(&mut self, bytes: usize) -> Expected {
        let (from, to, id) = (STORES[0], STORES[self.random.usize(1..3)], self.sent.len() as u64);
        let mut body = vec![0; bytes];
        self.random.fill(&mut body);
        let body = Bytes::from(body);

        let mut expected = Expected { id, to, content: body.clone(), append: None };
        let sent = match self.random.u8(..4) {
            0 => self.send_packet(from, to, Packet::Request { id, body }),
            1 => self.send_packet(from, to, Packet::Reply { id, body }),
            2 => {
                let frame = encoded(|out| frame::encode_piece(&body, out));
                let added = self.stores[&from].links.add_frame(to, Kind::Transfer(id), frame);
                added.map(|()| self.flush(from, to))
            }
            _ => {
                let packet = append(to, id, body);
                let Packet::Raft(all) = &packet else { unreachable!() };
                expected.content = encoded(|out| frame::encode_messages(Lsn(0), all, out));
                expected.append = Some(packet.clone());
                self.send_packet(from, to, packet)
            }
        };
        assert_eq!(sent, Ok(()));
        self.sent.push(Some(self.stores[&to].claim.start()));
        expected
    }

    /// Sends packets of these sizes at once. All must arrive intact, and without faults, they may only
    /// take a few times as long as the transport needs for their bytes.
    fn check_burst(&mut self, sizes: impl IntoIterator<Item = usize>) {
        let mut missing = Vec::from_iter(sizes.into_iter().map(|bytes| self.send_any(bytes)));
        let count = missing.len();
        let bytes: usize = missing.iter().map(|it| it.content.len() + 100).sum();
        let ticks = match self.faults {
            0 => 3 + 4 * bytes / self.queues.bytes_per_tick(),
            _ => 200,
        };

        for _ in 0..ticks {
            self.run(1);
            for Expected { id, content, .. } in
                missing.extract_if(.., |it| self.contents.contains_key(&it.id))
            {
                assert!(self.contents[&id] == content, "packet {id} is damaged");
            }
            if missing.is_empty() {
                return;
            }
            for Expected { to, append, .. } in &missing {
                append.iter().for_each(|it| _ = self.send_packet(STORES[0], *to, it.clone()));
            }
        }
        let (missing, limits) = (missing.len(), self.queues.limits);
        panic!("{missing} of {count} packets are missing after {ticks} ticks, with {limits:?}");
    }
}

fn for_each_seed(test: fn(u64)) {
    let seeds = std::env::var("SEEDS").unwrap_or("0..40".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        assert!(catch_unwind(|| test(seed)).is_ok(), "seed {seed} fails");
    }
}

#[test]
fn a_burst_passes_a_small_queue() {
    for_each_seed(|seed| {
        let mut world = World::limited(seed, small_queue);
        let count = (world.queues.bytes_per_tick() / 50).min(2000);
        world.check_burst(iter::repeat_n(10, count));
    });
}

#[test]
fn large_packets_pass_a_limit_on_size() {
    for_each_seed(|seed| {
        let mut world = World::limited(seed, |random| {
            let queue = if seed % 2 == 1 { small_queue(random) } else { NO_LIMITS };
            Limits { message_bytes: between(random, 8, 17), ..queue }
        });
        let limit = world.queues.limits.message_bytes;
        let most = world.queues.bytes_per_tick().min(256 << 10);
        for _ in 0..2 {
            let near_limit = limit.min(most) - world.random.usize(..150);
            let sizes = [world.random.usize(most / 2..most), 0, near_limit, most, 10];
            world.check_burst(sizes);
        }
    });
}

#[test]
fn large_and_small_packets_share_a_queue_of_their_size() {
    for_each_seed(|seed| {
        let mut world = World::limited(seed, |random| Limits {
            queue_bytes: between(random, 18, 20),
            is_shared: random.bool(),
            ..NO_LIMITS
        });
        let large = [(); 3].map(|()| between(&mut world.random, 18, 20));
        world.check_burst(large.into_iter().flat_map(|bytes| [bytes, 10, 20_000]));
    });
}

/// Each message may cost a round trip, so a queue that only counts them must get few.
#[test]
fn large_packets_take_few_messages_in_a_short_queue() {
    for_each_seed(|seed| {
        let (world, random, two) = (World::linked(), &mut Rng::with_seed(seed), STORES[1]);
        let (links, slots) = (&world.stores[&STORES[0]].links, random.usize(1..5));
        let (count, bytes) = (random.usize(4..12), between(random, 19, 21));
        (0..count).for_each(|_| links.add(two, request(bytes)).unwrap());

        // The queue is full at first, so the store can't know what fits.
        let (mut free, mut taken) = (0, Vec::new());
        let mut offer = |free: &mut usize, message: Vec<u8>| {
            *free = free.checked_sub(1).ok_or(SendError::Full)?;
            taken.push(message.len());
            Ok(())
        };
        while links.flush_all(&mut |_, message| offer(&mut free, message)) {
            free = random.usize(..=slots);
            let heartbeat = Body::Heartbeat { commit: 0, read: 0 };
            links.add(two, raft_packet(STORES[0], two, 1, heartbeat)).unwrap();
        }
        assert!(taken.iter().sum::<usize>() > count * bytes);
        assert!(taken.len() <= count + 11, "{taken:?}");
        assert!(taken.iter().all(|it| *it < bytes + 200), "{taken:?}");
    });
}

#[test]
fn a_panic_of_the_transport_leaves_the_link_usable() {
    let world = World::linked();
    let (links, two) = (&world.stores[&STORES[0]].links, STORES[1]);
    links.add(two, append(two, 1, Bytes::new())).unwrap();
    let flush = AssertUnwindSafe(|| links.flush(two, &mut |_, _| panic!("in the program")));
    assert!(catch_unwind(flush).is_err());

    links.add(two, append(two, 1, Bytes::new())).unwrap();
    assert_eq!(flushed(links).len(), 1);
}

#[test]
fn a_backlog_is_bounded_and_lets_heartbeats_pass() {
    let world = World::linked();
    let [one, two, _] = STORES;
    let (sender, receiver) = (&world.stores[&one].links, &world.stores[&two].links);
    let command = Bytes::from(vec![0; 1 << 20]);

    // The copies of an append that still waits take no room.
    (0..100).for_each(|_| sender.add(two, append(two, 1, command.clone())).unwrap());
    let appends =
        (2..100).take_while(|id| sender.add(two, append(two, *id, command.clone())).is_ok());
    assert_eq!(appends.count(), 31);

    // Requests are refused once they would have to wait for long, but replies are not.
    assert_eq!(sender.add(two, request(0)), Ok(()));
    (0..11).for_each(|_| drop(sender.tick()));
    assert_eq!(sender.add(two, request(0)), Err(SendError::Full));
    let reply = |id| Packet::Reply { id, body: command.clone() };
    assert_eq!((0..100).take_while(|id| sender.add(two, reply(*id)).is_ok()).count(), 64);

    let heartbeat = raft_packet(one, two, 1, Body::Heartbeat { commit: 0, read: 0 });
    sender.add(two, heartbeat.clone()).unwrap();
    let mut arrivals = flushed(sender).into_iter().flat_map(|it| receiver.open(&it.into()));
    let first = arrivals.find(|it| matches!(it, Arrival::Packet(..)));
    assert!(matches!(first, Some(Arrival::Packet(_, packet)) if packet == heartbeat));
    assert_eq!(sender.add(two, append(two, 100, command)), Ok(()));
}

#[test]
fn raft_hears_of_its_lost_messages_but_not_of_those_that_wait() {
    let world = World::linked();
    let [one, two, _] = STORES;
    let links = &world.stores[&one].links;
    for (why, failure) in [(SendError::Unreachable, true), (SendError::Full, false)] {
        links.add(two, append(two, 1, Bytes::new())).unwrap();
        links.flush(two, &mut |_, _| Err(why));
        assert_eq!(links.take_failure(two), failure.then_some(why));
        assert_eq!(flushed(links).is_empty(), failure);
    }
}

#[test]
fn a_limit_that_no_hello_passes_is_reported() {
    for why in [SendError::TooLarge, SendError::Full] {
        let world = World::new(1, 0);
        let links = &world.stores[&STORES[0]].links;
        let first = (0..100).find_map(|_| {
            links.flush_all(&mut |_, _| Err(why));
            links.tick().troubles.pop()
        });
        let text = first.unwrap().1.to_string();
        assert!(text.contains("at least 1,400 bytes"), "{text}");
        assert_eq!(text.contains("too large"), why == SendError::TooLarge, "{text}");
    }
}
