//! Transports with small queues and limits on size.
//!
//! `SEEDS=first..end` replaces the seeds.

use std::collections::BTreeMap;
use std::{iter, mem};

use bytes::Bytes;
use fastrand::Rng;
use raft::{Body, Entry, LogId, Run};

use super::{STORES, World, raft_packet};
use crate::region::StoreId;
use crate::transport::frame;
use crate::transport::own::links::encoded;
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
                let sealed = self.stores[&from].links.seal_numbered((to, id), frame);
                sealed.map(|message| _ = self.queues.offer(from, to, message))
            }
            _ => {
                let entries = Run::new(1, 1, vec![Entry::normal(body)]).unwrap().into();
                let append = Body::AppendEntries { prev: LogId::ZERO, entries, commit: 0 };
                let packet = raft_packet(from, to, id, append);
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
        assert!(std::panic::catch_unwind(|| test(seed)).is_ok(), "seed {seed} fails");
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
