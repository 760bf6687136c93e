//! Sends pipelines of writes, and remembers those that were acknowledged.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use fastrand::Rng;
use harness::processes::{LONG, RedisClient, RedisReply, wait_for};
use parking_lot::Mutex;

/// All pipelines together have at most this much in flight, since it counts towards the limit.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 20;

/// A key, and a value that repeats one byte.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pair {
    pub(super) id: u64,
    pub(super) len: usize,
    pub(super) byte: u8,
}

#[derive(Clone, Copy)]
pub(super) enum Change {
    Set(Pair),
    SetBriefly(Pair),
    /// Adds this many bytes.
    Append(Pair, usize),
    Delete(Pair),
}

/// Counts the replies.
#[derive(Debug, Default)]
pub(super) struct Tally {
    done: u64,
    pub(super) out_of_memory: u64,
    pub(super) memory_held: u64,
    pub(super) other_retries: u64,
    /// The longest that a pipeline has taken, with its retries.
    pub(super) slowest: Duration,
    pub(super) failed_backups: u64,
}

#[derive(Default)]
pub(super) struct Clients {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) tally: Tally,
    connections: usize,
    depth: usize,
    key_bytes: usize,
    acknowledged: BTreeMap<u64, Pair>,
}

impl fmt::Display for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} pipelines of up to {}", self.connections, self.depth)
    }
}

impl Clients {
    pub(super) fn new(key_bytes: usize) -> Clients {
        Clients { key_bytes, ..Clients::default() }
    }

    pub(super) fn draw_shape(&mut self, rng: &mut Rng, addresses: Vec<SocketAddr>) {
        (self.connections, self.depth) =
            rng.choice([(2, 500), (6, 1000), (24, 32), (48, 64)]).unwrap();
        self.addresses = addresses;
    }

    /// Keeps the stores' buffers small, since each connection has its own.
    pub(super) fn use_one_pipeline(&mut self, address: SocketAddr, depth: usize) {
        (self.addresses, self.connections, self.depth) = (vec![address], 1, depth);
    }

    pub(super) fn keys(&self) -> usize {
        self.acknowledged.len()
    }

    /// Returns a share of all pairs, in random order.
    pub(super) fn sample(&self, rng: &mut Rng, share: f64) -> Vec<Pair> {
        let mut pairs: Vec<Pair> = self.acknowledged.values().copied().collect();
        rng.shuffle(&mut pairs);
        pairs.truncate((share * pairs.len() as f64) as usize);
        pairs
    }

    /// Sends changes of different keys. Each connection stops at its first `OOM`.
    pub(super) fn send(&mut self, changes: impl Iterator<Item = Change> + Send) {
        let Clients { connections, depth, key_bytes, .. } = *self;
        let addresses = self.addresses.clone().into_iter().cycle().take(connections);
        let (changes, clients) = (&Mutex::new(changes), &Mutex::new(self));

        let next_pipeline = &|| {
            let (mut pipeline, mut bytes, mut changes) = (Vec::new(), 0, changes.lock());
            while pipeline.len() < depth
                && bytes < IN_FLIGHT_BYTES_MAX / connections
                && let Some(change) = changes.next()
            {
                bytes += key_bytes + change.value().len();
                pipeline.push(change);
            }
            Some(pipeline).filter(|pipeline| !pipeline.is_empty())
        };
        let connect = |address| {
            let (mut client, mut is_full) = (RedisClient::open(address, LONG).unwrap(), false);
            while !is_full && let Some(mut pipeline) = next_pipeline() {
                let began = Instant::now();
                wait_for("the end of the retries", LONG, || {
                    let mut text = Vec::new();
                    pipeline.iter().for_each(|change| change.encode(key_bytes, &mut text));
                    client.send(&text).unwrap();

                    let replies: Vec<_> =
                        pipeline.drain(..).map(|it| (it, client.reply().unwrap())).collect();
                    is_full |= replies.iter().any(|(_, reply)| reply.is_error("OOM"));
                    let mut clients = clients.lock();
                    clients.tally.slowest = clients.tally.slowest.max(began.elapsed());
                    pipeline.extend(
                        replies
                            .iter()
                            .filter_map(|(change, reply)| clients.on_reply(*change, reply)),
                    );
                    pipeline.is_empty().then_some(())
                })
                .unwrap();
            }
        };
        thread::scope(|scope| {
            addresses.for_each(|address| _ = scope.spawn(move || connect(address)));
        });
    }

    /// Returns the change to send again, if this one has to be retried.
    fn on_reply(&mut self, change: Change, reply: &RedisReply) -> Option<Change> {
        if reply.is_error("OOM") {
            self.tally.out_of_memory += 1;
        } else if let RedisReply::Error(text) = reply {
            assert!(
                ["TRYAGAIN", "BUSY", "UNKNOWN"].iter().any(|it| text.starts_with(it)),
                "{text}"
            );
            let Tally { memory_held, other_retries, .. } = &mut self.tally;
            *(if text.contains("memory") { memory_held } else { other_retries }) += 1;

            // Only a delete is safe to repeat, and certain to be accepted.
            return Some(if text.starts_with("UNKNOWN") {
                Change::Delete(change.pair())
            } else {
                change
            });
        } else {
            self.tally.done += 1;
            match change {
                Change::Append(old, more) => {
                    _ = self.acknowledged.insert(old.id, Pair { len: old.len + more, ..old });
                }
                Change::Set(pair) => _ = self.acknowledged.insert(pair.id, pair),
                Change::Delete(pair) => _ = self.acknowledged.remove(&pair.id),
                Change::SetBriefly(_) => {}
            }
        }
        None
    }

    /// Checks that a store has exactly the acknowledged data.
    pub(super) fn verify(&self, address: SocketAddr) {
        let mut client = RedisClient::open(address, LONG).unwrap();
        assert_eq!(client.ask("DBSIZE").text(), self.keys().to_string());

        for pairs in Vec::from_iter(self.acknowledged.values()).chunks(200) {
            let keys = pairs.iter().map(|pair| pair.key(self.key_bytes));
            let reply = client.call(&Vec::from_iter(["MGET".to_owned()].into_iter().chain(keys)));
            let values =
                pairs.iter().map(|it| RedisReply::Bulk(Some(vec![it.byte; it.len].into())));
            assert!(reply.unwrap() == RedisReply::Array(values.collect()), "one of {pairs:?}");
        }
    }
}

impl Pair {
    fn key(self, bytes: usize) -> String {
        format!("{:016x}", self.id).repeat(bytes / 16)
    }
}

impl Change {
    fn pair(self) -> Pair {
        let (Change::Set(pair)
        | Change::SetBriefly(pair)
        | Change::Append(pair, _)
        | Change::Delete(pair)) = self;
        pair
    }

    fn value(self) -> Vec<u8> {
        match self {
            Change::Set(pair) | Change::SetBriefly(pair) => vec![pair.byte; pair.len],
            Change::Append(pair, more) => vec![pair.byte; more],
            Change::Delete(_) => Vec::new(),
        }
    }

    fn encode(self, key_bytes: usize, out: &mut Vec<u8>) {
        let value = self.value();
        let (name, rest): (_, &[&[u8]]) = match self {
            Change::Set(_) => ("SET", &[&value]),
            Change::SetBriefly(_) => ("SET", &[&value, b"PX", b"10"]),
            Change::Append(..) => ("APPEND", &[&value]),
            Change::Delete(_) => ("DEL", &[]),
        };

        write!(out, "*{}\r\n", 2 + rest.len()).unwrap();
        for word in [name.as_bytes(), self.pair().key(key_bytes).as_bytes()].iter().chain(rest) {
            write!(out, "${}\r\n", word.len()).unwrap();
            out.extend_from_slice(word);
            out.extend_from_slice(b"\r\n");
        }
    }
}
