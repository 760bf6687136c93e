//! `e2e`: three stores in one process, each with its own log. A single client thread keeps a
//! constant number of writes in flight, and measures how long it takes until each is applied.
//!
//! The stores are complete, with all of their threads, but exchange messages through channels,
//! with or without a [delay](crate::delay). Their state machine does nothing but validate commands,
//! so the results cover everything except for the storage engine.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Sender, unbounded};
use kv_db::internal::open_unsynced;
use kv_db::node::{directory_opener, open_directory};
use raft::{Entries, Index, LogId, RoleKind};
use raftstore::command::{Command, CommandKind};
use raftstore::disk::{Disk, WriteRoute};
use raftstore::identity::{Claim, ClusterId};
use raftstore::machine::Halt;
use raftstore::node::{NodeConfig, NodeHandle, Proposal};
use raftstore::start::Directory;
use raftstore::store::StoreConfig;
use raftstore::wal::WalOptions;
use raftstore::{
    Callback, Effects, Epoch, Machine, RecoveredRegion, Refusal, Region, RegionId, StoreId, Unknown,
};

use crate::against::{DIRECT, UNSYNCED};
use crate::cells::{self, Cell, Figure, Latencies, figure, noise};
use crate::delay::RoundTrip;
use crate::options::FigureOptions;
use crate::store::network::DelayedNetwork;
use crate::store::{device, floor};

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

/// A function that opens the directory of a store.
pub type OpenDisk = fn(&Path) -> io::Result<Arc<dyn Disk>>;

/// Returns the ways to write the log, by their names in the figures.
fn variants() -> [(&'static str, OpenDisk); 4] {
    [
        ("raftkv", open_directory),
        (DIRECT, directory_opener(WriteRoute::Direct)),
        ("raftkv-written", directory_opener(WriteRoute::Written)),
        (UNSYNCED, open_unsynced),
    ]
}

enum SinkReply {
    Applied(Vec<u64>),
    Failed(String),
}

/// A write that waits for its result.
pub struct Waiter {
    id: u64,
    answers: &'static Sender<SinkReply>,
}

impl raftstore::LocalRead for Waiter {}

impl Callback for Waiter {
    fn refuse(self, why: Refusal) {
        let _ = self.answers.send(SinkReply::Failed(why.to_string()));
    }

    fn unknown(self, why: Unknown) {
        let _ = self.answers.send(SinkReply::Failed(why.to_string()));
    }
}

/// A state machine that validates commands, but stores nothing.
pub struct Sink {
    applied: Index,
    waiting: VecDeque<(LogId, Waiter)>,
}

impl Sink {
    /// Answers all writes proposed up to `at`.
    fn answer(&mut self, at: LogId) {
        let mut ids = Vec::new();
        let mut answers = None;
        while let Some((_, waiter)) = self.waiting.pop_front_if(|(proposed, _)| *proposed <= at) {
            ids.push(waiter.id);
            answers = Some(waiter.answers);
        }
        if let Some(answers) = answers {
            let _ = answers.send(SinkReply::Applied(ids));
        }
    }
}

impl Machine for Sink {
    type Callback = Waiter;
    type Query = Waiter;

    fn recovered(&self) -> Vec<RecoveredRegion> {
        Vec::new()
    }

    fn create(&mut self, _: Region) {}

    fn proposed(&mut self, _: RegionId, at: LogId, waiter: Waiter) {
        self.waiting.push_back((at, waiter));
    }

    fn apply(&mut self, region: RegionId, entries: &Entries) -> Effects {
        let mut effects = Effects::default();
        for entry in entries.iter().filter(|entry| !entry.entry.data.is_empty()) {
            let compact = Command::decode(&entry.entry.data).and_then(|command| {
                let compacts = command.kind == CommandKind::CompactLog;
                compacts.then(|| command.compact_index()).transpose()
            });
            match compact {
                Ok(to) => effects.compact = to.or(effects.compact),
                Err(error) => {
                    effects.halt = Some(Halt { region, at: entry.id, why: error.to_string() });
                    return effects;
                }
            }
        }
        if let Some(last) = entries.last() {
            self.applied = last.index;
            self.answer(last);
        }
        effects
    }

    fn read(&mut self, _: RegionId, _: Vec<Waiter>) {}

    fn maintain(&mut self, _: u64) {}

    fn durable(&self, _: RegionId) -> Index {
        self.applied
    }

    fn shut_down(&mut self) {
        self.waiting.drain(..).for_each(|(_, waiter)| waiter.unknown(Unknown::ShuttingDown));
    }
}

/// Three running stores, the first of which is the leader, and a client.
pub struct Stores {
    nodes: Vec<NodeHandle<Sink>>,
    next: u64,
    sent: HashMap<u64, Instant>,
    answers: Receiver<SinkReply>,
    /// Leaked, which saves counting references for each write.
    answer_to: &'static Sender<SinkReply>,
}

impl Stores {
    /// Starts the stores with empty logs in `dir`.
    #[must_use]
    pub fn start(dir: &Path, open: OpenDisk) -> Stores {
        Stores::start_with_delay(dir, open, RoundTrip::ZERO)
    }

    /// Starts the stores like [`Stores::start`], a round trip apart from each other. The client has
    /// no delay to the leader.
    #[must_use]
    pub fn start_with_delay(dir: &Path, open: OpenDisk, round_trip: RoundTrip) -> Stores {
        let network = DelayedNetwork::new(round_trip);
        let start = |store: StoreId| {
            let directory = open_log(dir, open, store);
            let config = NodeConfig::new(StoreConfig::new(store));
            let machine = Sink { applied: 0, waiting: VecDeque::new() };
            let transport = network.transport(store);
            NodeHandle::open(config, machine, directory, transport).expect("an empty store starts")
        };
        let nodes: Vec<_> = STORES.into_iter().map(start).collect();
        let leads = |node: &NodeHandle<Sink>| {
            node.status(RegionId::FIRST).is_some_and(|status| status.role == RoleKind::Leader)
        };
        let deadline = Instant::now() + Duration::from_secs(20);
        while !leads(&nodes[0]) {
            assert!(Instant::now() < deadline, "the first store is elected");
            nodes[0].campaign(RegionId::FIRST);
            for other in &nodes[1..] {
                other.transfer_leader(RegionId::FIRST, Some(STORES[0]));
            }
            std::thread::sleep(Duration::from_millis(100) + 3 * round_trip.duration());
        }
        let (answer_to, answers) = unbounded();
        let answer_to = Box::leak(Box::new(answer_to));
        Stores { nodes, next: 1, sent: HashMap::new(), answers, answer_to }
    }

    fn submit(&mut self, payload: &[u8], now: Instant) {
        let id = self.next;
        self.next += 1;
        self.sent.insert(id, now);
        self.nodes[0].propose(Proposal {
            region: RegionId::FIRST,
            epoch: Epoch { version: 1, conf_ver: 1 },
            body: payload,
            callback: Waiter { id, answers: self.answer_to },
        });
    }

    /// Keeps `window` writes in flight for the given time, and then waits for the rest. Returns the
    /// number of writes and their latencies.
    pub fn drive(
        &mut self,
        window: usize,
        payload: &[u8],
        time: Duration,
    ) -> (u64, Duration, Latencies) {
        let (mut latencies, start) = (Latencies::default(), Instant::now());
        (0..window).for_each(|_| self.submit(payload, Instant::now()));
        self.take_answers(|stores, sent, now| {
            latencies.push(now - sent);
            if now - start < time {
                stores.submit(payload, now);
            }
        });
        (latencies.count(), start.elapsed(), latencies)
    }

    /// Does `writes` writes with at most `window` in flight, and returns how long that took.
    pub fn commit(&mut self, window: usize, payload: &[u8], writes: u64) -> Duration {
        let start = Instant::now();
        let end = self.next + writes;
        let first = writes.min(window as u64);
        (0..first).for_each(|_| self.submit(payload, start));
        self.take_answers(|stores, _, now| {
            if stores.next < end {
                stores.submit(payload, now);
            }
        });
        start.elapsed()
    }

    /// Receives results until no more writes are in flight. For each, calls `on` with the time it
    /// was sent and the current time. It may send more writes.
    fn take_answers(&mut self, mut on: impl FnMut(&mut Stores, Instant, Instant)) {
        while !self.sent.is_empty() {
            let answer = self.answers.recv().expect("the client holds a sender");
            let now = Instant::now();
            let ids = match answer {
                SinkReply::Applied(ids) => ids,
                SinkReply::Failed(why) => panic!("a write failed: {why}"),
            };
            for id in ids {
                let sent = self.sent.remove(&id).expect("the write was in flight");
                on(self, sent, now);
            }
        }
    }

    /// Panics unless every store applies every write. One that has dropped out would save work.
    fn assert_all_apply(&self) {
        let applied = |node: &NodeHandle<Sink>| node.status(RegionId::FIRST).map(|it| it.applied);
        let deadline = Instant::now() + Duration::from_secs(20);
        while self.nodes.iter().any(|node| applied(node) < Some(self.next - 1)) {
            assert!(Instant::now() < deadline, "a store has not applied all writes");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Stops the stores.
    pub fn stop(self) {
        for node in &self.nodes {
            if let Err(error) = node.shutdown() {
                eprintln!("store {}: {error}", node.store().0);
            }
        }
    }
}

/// Creates the log of a new store in `dir`.
fn open_log(dir: &Path, open: OpenDisk, store: StoreId) -> Directory {
    let path = dir.join(format!("store{}", store.0));
    let disk = open(&path).expect("a directory can be made");
    let claim = Claim::new(disk, store, ClusterId(1), &STORES);
    let claim = claim.expect("a new directory");
    Directory::open(claim, WalOptions::default()).expect("an empty log opens")
}

/// Creates an empty directory in `base`.
fn fresh(base: &Path, name: &str) -> PathBuf {
    let path = base.join(name);
    let _ = std::fs::remove_dir_all(&path);
    path
}

/// Runs the measurement for each round trip and number of writes in flight.
pub fn run(options: &FigureOptions) {
    let time = options.time(0.7);
    let mut cells = Vec::new();
    let mut clusters = Vec::new();
    for (name, open) in variants() {
        // The kernel writes this log back later, which would disturb other measurements.
        if name == UNSYNCED && !options.filter.iter().any(|part| part.contains("unsynced")) {
            continue;
        }
        for round_trip in options.round_trips() {
            let dir = fresh(&options.dir, &format!("e2e-{name}-{round_trip}"));
            let is_synced = name != UNSYNCED;
            let cluster = SharedStores { dir, open, round_trip, is_synced, stores: None };
            let cluster = Rc::new(RefCell::new(cluster));
            for payload in options.payloads(&[256]) {
                for window in options.clients(&[1, 64, 512, 4096]) {
                    let name = format!("e2e/{name}/n3/p{payload}/c{window}{}", round_trip.suffix());
                    let cluster = Rc::clone(&cluster);
                    let bytes = noise(payload, 17);
                    let measure = move || cluster.borrow_mut().measure(window, &bytes, time);
                    cells.push(Cell::new(name, measure));
                }
            }
            clusters.push(cluster);
        }
    }

    cells::run(cells, options.rounds(5), options);
    for cluster in clusters {
        cluster.borrow_mut().remove();
    }
}

/// The cluster for all cells of a variant and a round trip. The first measurement starts it.
struct SharedStores {
    dir: PathBuf,
    open: OpenDisk,
    round_trip: RoundTrip,
    is_synced: bool,
    /// With the floor of a commit.
    stores: Option<(Stores, Duration)>,
}

impl SharedStores {
    fn measure(&mut self, window: usize, payload: &[u8], time: Duration) -> Vec<Figure> {
        let SharedStores { dir, open, round_trip, is_synced, stores } = self;
        let (stores, floor) = stores.get_or_insert_with(|| {
            let floor =
                if *is_synced { floor::commit(dir, *round_trip) } else { round_trip.duration() };
            let stores = Stores::start_with_delay(dir, *open, *round_trip);
            // New stores fill their segments, as other implementations do before they are measured.
            device::wait_until_idle();
            (stores, floor)
        });
        stores.drive(window, payload, time / 10);

        let before = device::bytes_written();
        let (writes, elapsed, latencies) = stores.drive(window, payload, time);
        let device = device::bytes_written() - before;

        let mut figures = figures(writes, elapsed, latencies);
        figures.push(figure("floor", floor.as_secs_f64() * 1e6, "us"));
        let per_byte = device as f64 / (writes * payload.len() as u64) as f64;
        figures.push(figure("device_bytes_per_byte", per_byte, "ratio"));
        figures
    }

    /// Stops the stores, and deletes their logs.
    fn remove(&mut self) {
        if let Some((stores, _)) = self.stores.take() {
            stores.assert_all_apply();
            stores.stop();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn figures(writes: u64, elapsed: Duration, latencies: Latencies) -> Vec<Figure> {
    let mut figures = vec![figure("writes_per_s", writes as f64 / elapsed.as_secs_f64(), "1/s")];
    figures.extend(latencies.figures());
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_write_is_answered_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut stores = Stores::start(dir.path(), open_directory);
        let (writes, _, latencies) = stores.drive(64, &[7; 256], Duration::from_millis(50));
        assert!(writes >= 64 && latencies.count() == writes);
        stores.commit(64, &[7; 256], 100);
        stores.commit(64, &[7; 256], 10);
        assert_eq!(stores.next - 1, writes + 110);
        stores.stop();
    }

    #[test]
    fn no_write_is_faster_than_the_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let round_trip = RoundTrip::from_micros(20_000);
        let mut stores = Stores::start_with_delay(dir.path(), open_directory, round_trip);
        assert!(stores.commit(1, &[7; 256], 3) >= 3 * round_trip.duration());
        stores.stop();
    }
}
