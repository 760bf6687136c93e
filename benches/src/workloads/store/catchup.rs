//! `catchup`: how much clients are affected while a store catches up after a long absence.
//!
//! There are three stores in one process, each with its own threads, an on-disk log and the real
//! state machine. A single client thread keeps a constant number of writes in flight, and measures
//! the latency of each:
//!
//! ```text
//!  all level │ one is isolated … │ away │ back: snapshot, install, rest of the log │ after
//!   figures  │  the log grows    │ fig. │ figures, until it is level again        │ fig.
//! ```
//!
//! The isolated store keeps running without any messages, so the results don't include starting a
//! process. They are only printed if all stores have the same data at the end.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Sender, unbounded};
use kv_db::engine::{MemReader, Read as _};
use kv_db::node::KvNode;
use kv_db::node::cluster::Cluster;
use kv_db::{Cf, KvCallback, KvMachine, Op, Request};
use raftstore::node::{NodeHandle, Proposal};
use raftstore::{Epoch, RegionId};

use crate::measure::cells::{self, Cell, Figure, Latencies, figure};
use crate::measure::options::FigureOptions;

/// Where the leader is.
const LEADER: usize = 0;
/// Where the isolated store is.
const AWAY: usize = 2;

/// A store may lag this many entries behind and still count as up to date, to account for
/// writes in flight.
const LEVEL: u64 = 2000;

/// Far longer than this workload should take.
const LONG: Duration = Duration::from_secs(100);

/// How often to check whether a phase has ended.
const LOOK: Duration = Duration::from_millis(2);

/// The slot of a completed write, and whether it has succeeded.
type SlotResult = (u64, bool);

struct CatchupStores {
    cluster: Cluster<KvNode>,
    answers: (Sender<SlotResult>, Receiver<SlotResult>),
    /// When the current write in each slot was sent.
    sent: Vec<Instant>,
    rng: fastrand::Rng,
    keys: u64,
    value: Vec<u8>,
}

impl CatchupStores {
    /// Starts three stores with empty directories in `dir`.
    fn start(dir: &Path, options: &FigureOptions, window: usize, payload: usize) -> CatchupStores {
        let cluster = Cluster::<KvNode>::start(dir, 3, |store| {
            store.node.snapshot_bytes_per_second = options.limit_mib << 20;
        });
        let cluster = cluster.expect("an empty cluster starts");

        let sent = vec![Instant::now(); window];
        let (rng, keys) = (fastrand::Rng::with_seed(17), options.keys.max(1));
        let value = cells::noise(payload, 17);
        CatchupStores { cluster, answers: unbounded(), sent, rng, keys, value }
    }

    fn node(&self, at: usize) -> &NodeHandle<KvMachine> {
        self.cluster.stores()[at].node()
    }

    fn submit(&mut self, slot: u64) {
        let key = format!("key {:09}", self.rng.u64(..self.keys));
        let request = Request::from(Op::put(key, self.value.clone()));
        let answers = self.answers.0.clone();
        let callback = KvCallback::new(move |answer| _ = answers.send((slot, answer.is_ok())));
        self.sent[slot as usize] = Instant::now();
        self.node(LEADER).propose(Proposal {
            region: RegionId::FIRST,
            epoch: Epoch { version: 1, conf_ver: 1 },
            body: request.encode().expect("within the limits"),
            callback,
        });
    }

    /// Keeps writes in flight until `is_over` returns true, and then waits for the rest. Returns
    /// the time this took, and the latencies.
    fn write(
        &mut self,
        mut is_over: impl FnMut(&CatchupStores, u64) -> bool,
    ) -> (Duration, Latencies) {
        let (start, mut look, mut over) = (Instant::now(), Instant::now(), false);
        let (mut latencies, mut flying) = (Latencies::default(), self.sent.len());
        (0..self.sent.len() as u64).for_each(|slot| self.submit(slot));
        let mut took = Duration::ZERO;
        while flying > 0 {
            let (slot, done) = self.answers.1.recv().expect("the client holds a sender");
            assert!(done, "a write failed");
            let now = Instant::now();
            if !over && now >= look {
                assert!(now - start < LONG, "the phase timed out");
                look = now + LOOK;
                over = is_over(self, latencies.count());
                took = now - start;
            }
            if over {
                flying -= 1;
            } else {
                latencies.push(now - self.sent[slot as usize]);
                self.submit(slot);
            }
        }
        (took, latencies)
    }

    fn write_for(&mut self, time: Duration) -> (Duration, Latencies) {
        let end = Instant::now() + time;
        self.write(|_, _| Instant::now() >= end)
    }

    /// The number of entries that the isolated store is missing.
    fn behind(&self) -> u64 {
        let status = |at: usize| self.node(at).status(RegionId::FIRST);
        let commit = status(LEADER).map_or(0, |status| status.commit);
        commit.saturating_sub(status(AWAY).map_or(0, |status| status.applied))
    }

    /// True if the log entries that the isolated store needs are compacted.
    fn is_left_behind(&self) -> bool {
        let status = |at: usize| self.node(at).status(RegionId::FIRST);
        let needs = status(AWAY).map(|status| status.last);
        status(LEADER).zip(needs).is_some_and(|(leader, needs)| leader.compacted > needs)
    }

    /// Isolates the store in both directions.
    fn cut(&self) {
        let away = self.node(AWAY).store();
        self.cluster.network().add_filter(Arc::new(move |from, to, _| from != away && to != away));
    }

    /// True if all stores have the same data, after the last write.
    fn are_equal(&self) -> bool {
        let deadline = Instant::now() + LONG;
        let applied = |node: &NodeHandle<KvMachine>| {
            node.status(RegionId::FIRST).map(|status| (status.last, status.applied))
        };
        let is_level = || {
            let first = applied(self.node(LEADER));
            let is_done = first.is_some_and(|(last, applied)| last == applied);
            is_done && self.cluster.stores().iter().all(|store| applied(store.node()) == first)
        };
        while !is_level() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        let hashes: Vec<u64> = self.cluster.stores().iter().map(KvNode::reader).map(hash).collect();
        hashes.iter().all(|hash| *hash == hashes[LEADER])
    }

    fn stop(self) {
        if let Err(error) = self.cluster.stop() {
            eprintln!("warning: {error}");
        }
    }
}

/// Hashes a store's data.
fn hash(reader: &MemReader) -> u64 {
    let (snapshot, mut hasher) = (reader.snapshot(), DefaultHasher::new());
    for cf in Cf::ALL {
        snapshot.scan(cf, b"", b"", false, &mut |key, value| {
            (key, value).hash(&mut hasher);
            true
        });
    }
    hasher.finish()
}

/// How fast the leader sends its snapshot, as observed from outside.
#[derive(Clone, Copy, Debug, Default)]
struct SnapshotMeter {
    bytes: u64,
    /// From the first byte to the last.
    time: Duration,
    /// The maximum within [`WINDOW`].
    burst: u64,
}

/// Over such a period, the rate may only exceed the limit by the chunk in progress.
const WINDOW: Duration = Duration::from_millis(100);
const PIECE_BYTES: f64 = (96 << 10) as f64;

/// Samples the number of bytes sent by the leader, until `stop` is set.
fn watch(node: &NodeHandle<KvMachine>, stop: &AtomicBool) -> SnapshotMeter {
    let (mut seen, mut sent) = (Vec::new(), SnapshotMeter::default());
    while !stop.load(Ordering::Relaxed) {
        let (now, bytes) = (Instant::now(), node.counters().snapshot_bytes_sent);
        if seen.last().is_none_or(|&(_, last)| last != bytes) {
            seen.push((now, bytes));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let mut from = 0;
    for &(now, bytes) in &seen {
        while now - seen[from].0 > WINDOW {
            from += 1;
        }
        sent.burst = sent.burst.max(bytes - seen[from].1);
    }
    // The first sample is from before the snapshot.
    if let [_, (first, _), .., (last, bytes)] = seen[..] {
        (sent.bytes, sent.time) = (bytes, last - first);
    }
    sent
}

/// The names of the results of each phase.
const PHASES: [[&str; 3]; 4] = [
    ["before_p50", "before_p99", "before_writes_per_s"],
    ["away_p50", "away_p99", "away_writes_per_s"],
    ["during_p50", "during_p99", "during_writes_per_s"],
    ["after_p50", "after_p99", "after_writes_per_s"],
];

fn figures_of(phase: usize, (took, latencies): (Duration, Latencies), all: &mut Vec<Figure>) {
    let rate = latencies.count() as f64 / took.as_secs_f64();
    for (name, figure) in PHASES[phase].into_iter().zip(latencies.figures()) {
        all.push(Figure { metric: name, ..figure });
    }
    all.push(figure(PHASES[phase][2], rate, "1/s"));
}

/// Measures one absence.
fn measure(dir: &Path, options: &FigureOptions, window: usize, payload: usize) -> Vec<Figure> {
    let time = options.time(3.0);
    let _ = std::fs::remove_dir_all(dir);
    let mut stores = CatchupStores::start(dir, options, window, payload);
    let mut all = Vec::new();
    let keys = stores.keys;
    stores.write(|_, writes| writes >= keys);
    let before = stores.write_for(time);
    stores.cut();
    let behind = options.behind;
    stores.write(|stores, _| stores.behind() >= behind && stores.is_left_behind());
    let away = stores.write_for(time);
    let lacked = stores.behind();
    let stop = AtomicBool::new(false);
    let leader = stores.node(LEADER).clone();
    let (during, sent) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| watch(&leader, &stop));
        stores.cluster.network().clear_filters();
        let during = stores.write(|stores, _| stores.behind() <= LEVEL);
        stop.store(true, Ordering::Relaxed);
        (during, watcher.join().expect("the watcher does not panic"))
    });
    let took = during.0;
    let after = stores.write_for(time);
    assert!(stores.are_equal(), "all stores hold the same data");
    let installed = stores.node(AWAY).counters().store.snapshots_installed;
    assert!(installed > 0, "catching up needed a snapshot");
    for (phase, measured) in [before, away, during, after].into_iter().enumerate() {
        figures_of(phase, measured, &mut all);
    }
    let p99 = |phase: usize| all.iter().find(|f| f.metric == PHASES[phase][1]).map(|f| f.value);
    let ratio = p99(2).zip(p99(0)).map_or(f64::NAN, |(during, before)| during / before);
    let limit = (options.limit_mib << 20) as f64;
    let rate = sent.bytes as f64 / sent.time.as_secs_f64();
    let burst = sent.burst as f64 / WINDOW.as_secs_f64();
    let kept = burst.max(rate) <= limit + PIECE_BYTES / WINDOW.as_secs_f64();
    all.extend([
        figure("during_to_before_p99", ratio, "ratio"),
        figure("entries_behind", lacked as f64, "entries"),
        figure("caught_up_after", took.as_secs_f64(), "s"),
        figure("snapshots", installed as f64, "snapshots"),
        figure("snapshot_bytes", sent.bytes as f64, "B"),
        figure("snapshot_time", sent.time.as_secs_f64(), "s"),
        figure("snapshot_rate", rate, "B/s"),
        figure("snapshot_rate_100ms_max", burst, "B/s"),
        figure("snapshot_limit", limit, "B/s"),
        figure("snapshot_to_limit", burst.max(rate) / limit, "ratio"),
        figure("limit_kept", f64::from(kept), "yes"),
    ]);
    stores.stop();
    let _ = std::fs::remove_dir_all(dir);
    all
}

/// Runs the measurement for each number of writes in flight.
pub fn run(options: &FigureOptions) {
    let mut cells = Vec::new();
    for payload in options.payloads(&[256]) {
        for window in options.clients(&[64]) {
            let (options, dir) = (options.clone(), options.dir.join("catchup"));
            let name = format!("catchup/raftkv/n3/p{payload}/c{window}");
            cells.push(Cell::new(name, move || measure(&dir, &options, window, payload)));
        }
    }
    cells::run(cells, options.rounds(1), options);
}
