//! openraft on tokio, with its log in memory or [on disk](synced). As on our side, messages
//! aren't encoded, and the state machine stores nothing.

mod network;
mod synced;

use crate::delay::RoundTrip;
use crate::util::*;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use network::Router;
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    Config, EntryPayload, LogState, OptionalSend, Raft, RaftLogReader, RaftSnapshotBuilder,
    RaftTypeConfig, SnapshotPolicy,
};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synced::SyncedLog;

#[derive(Clone, Debug)]
pub struct Put(Bytes);
impl fmt::Display for Put {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}
#[derive(Clone, Debug)]
pub struct Done;

/// Written out instead of using the macro, for the sake of the one-shot responder. openraft's own
/// benchmark has the same one.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct T;

impl RaftTypeConfig for T {
    type D = Put;
    type R = Done;
    type NodeId = u64;
    type Node = openraft::EmptyNode;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Payload = EntryPayload<Put, u64, openraft::EmptyNode>;
    type Entry = openraft::alias::DefaultEntryOf<Self>;
    type Responder<A>
        = openraft::impls::OneshotResponder<Self, A>
    where
        A: OptionalSend + 'static;
    type Batch<A>
        = openraft::impls::InlineBatch<A>
    where
        A: OptionalSend + 'static;
    #[allow(deprecated)]
    type AsyncRuntime = openraft::TokioRuntime;
    type ErrorSource = openraft::AnyError;
}

type Entry = openraft::alias::EntryOf<T>;
type Node = Raft<T, Machine>;
/// Its data is the number of writes.
type Snapshot = SnapshotOf<T, u64>;

/// Returns the first index in a range, and the one after its last.
fn indexes(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let lo = match range.start_bound() {
        Bound::Included(&x) => x,
        Bound::Excluded(&x) => x + 1,
        Bound::Unbounded => 0,
    };
    let hi = match range.end_bound() {
        Bound::Included(&x) => x + 1,
        Bound::Excluded(&x) => x,
        Bound::Unbounded => u64::MAX,
    };
    (lo, hi)
}

#[derive(Default)]
struct LogCore {
    vote: Option<VoteOf<T>>,
    purged: Option<LogIdOf<T>>,
    /// The first entry that was kept.
    first: u64,
    entries: VecDeque<Entry>,
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<LogCore>>);

impl RaftLogReader<T> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let c = self.0.lock().unwrap();
        let (lo, hi) = indexes(&range);
        let end = c.first + c.entries.len() as u64;
        let (lo, hi) = (lo.clamp(c.first, end) - c.first, hi.clamp(c.first, end) - c.first);
        if lo >= hi {
            return Ok(Vec::new());
        }
        Ok(c.entries.range(lo as usize..hi as usize).cloned().collect())
    }
    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<T>>> {
        Ok(self.0.lock().unwrap().vote)
    }
}

impl RaftLogStorage<T> for Log {
    type LogReader = Self;
    async fn get_log_state(&mut self) -> io::Result<LogState<T>> {
        let c = self.0.lock().unwrap();
        let last = c.entries.back().map(|e| e.log_id()).or(c.purged);
        Ok(LogState { last_purged_log_id: c.purged, last_log_id: last })
    }
    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }
    async fn save_vote(&mut self, vote: &VoteOf<T>) -> io::Result<()> {
        self.0.lock().unwrap().vote = Some(*vote);
        Ok(())
    }
    async fn append<I>(&mut self, entries: I, done: IOFlushed<T>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        {
            let mut c = self.0.lock().unwrap();
            for e in entries {
                let at = e.index();
                if c.entries.is_empty() {
                    c.first = at;
                }
                let keep = (at - c.first) as usize;
                c.entries.truncate(keep);
                c.entries.push_back(e);
            }
        }
        done.io_completed(Ok(()));
        Ok(())
    }
    async fn truncate_after(&mut self, last: Option<LogIdOf<T>>) -> io::Result<()> {
        let mut c = self.0.lock().unwrap();
        let keep = last.map_or(0, |l| l.index() + 1).saturating_sub(c.first);
        c.entries.truncate(keep as usize);
        Ok(())
    }
    async fn purge(&mut self, upto: LogIdOf<T>) -> io::Result<()> {
        let mut c = self.0.lock().unwrap();
        let n = ((upto.index() + 1).saturating_sub(c.first) as usize).min(c.entries.len());
        c.entries.drain(..n);
        c.first = upto.index() + 1;
        c.purged = Some(upto);
        Ok(())
    }
}

#[derive(Clone, Default)]
pub struct Machine(Arc<Mutex<MachineCore>>);

#[derive(Default)]
struct MachineCore {
    applied: Option<LogIdOf<T>>,
    members: StoredMembershipOf<T>,
    writes: u64,
    snapshot: Option<Snapshot>,
}

impl RaftSnapshotBuilder<T> for Machine {
    type SnapshotData = u64;
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let mut c = self.0.lock().unwrap();
        let meta =
            SnapshotMetaOf::<T> { last_log_id: c.applied, last_membership: c.members.clone() };
        let snapshot = Snapshot { meta, snapshot: c.writes };
        c.snapshot = Some(snapshot.clone());
        Ok(snapshot)
    }
}

impl RaftStateMachine<T> for Machine {
    type SnapshotData = u64;
    type SnapshotBuilder = Self;
    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<T>>, StoredMembershipOf<T>)> {
        let c = self.0.lock().unwrap();
        Ok((c.applied, c.members.clone()))
    }
    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<T>>> + Unpin + OptionalSend,
    {
        let (mut applied, mut writes) = (None, 0);
        while let Some((entry, answer)) = entries.try_next().await? {
            applied = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(_) => writes += 1,
                EntryPayload::Membership(m) => {
                    self.0.lock().unwrap().members = StoredMembershipOf::<T>::new(applied, m);
                }
            }
            if let Some(a) = answer {
                a.send(Done);
            }
        }
        let mut c = self.0.lock().unwrap();
        c.applied = applied.or(c.applied);
        c.writes += writes;
        Ok(())
    }
    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }
    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<T>, writes: u64) -> io::Result<()> {
        let mut c = self.0.lock().unwrap();
        (c.applied, c.members) = (meta.last_log_id, meta.last_membership.clone());
        c.writes = writes;
        c.snapshot = Some(Snapshot { meta: meta.clone(), snapshot: writes });
        Ok(())
    }
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.0.lock().unwrap().snapshot.clone())
    }
}

/// A way to run openraft. None is the best in all cells.
#[derive(Clone, Copy, PartialEq)]
struct Variant {
    name: &'static str,
    /// tokio's workers. With 0, everything runs on the calling thread.
    threads: usize,
    /// How long `raft-log` collects appends for a sync. Its default of 1 ms would delay every write.
    /// `None` keeps the log in memory.
    sync_wait: Option<Duration>,
    /// Sends writes on as early as possible, instead of in the largest batches.
    eager: bool,
}

const VARIANTS: [Variant; 4] = [
    Variant { name: "openraft+memory-1thread", threads: 0, sync_wait: None, eager: true },
    Variant { name: "openraft+memory-2threads", threads: 2, sync_wait: None, eager: false },
    Variant {
        name: "openraft+raft-log-1thread",
        threads: 0,
        sync_wait: Some(Duration::ZERO),
        eager: false,
    },
    Variant {
        name: "openraft+raft-log-2threads",
        threads: 2,
        sync_wait: Some(Duration::from_micros(10)),
        eager: true,
    },
];

fn config(variant: Variant) -> Arc<Config> {
    Arc::new(
        Config {
            election_timeout_min: 1000,
            election_timeout_max: 4000,
            heartbeat_interval: 250,
            max_payload_entries: 4096,
            purge_batch_size: 1024,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(COMPACT_ENTRIES),
            max_in_snapshot_log_to_keep: COMPACT_ENTRIES,
            // This overlaps replication with the sync, so it is of no use without a disk.
            broadcast_submitted_on_append: Some(variant.eager && variant.sync_wait.is_some()),
            ..Default::default()
        }
        .validate()
        .unwrap(),
    )
}

/// Three running nodes, the first of which is the leader.
struct Cluster {
    variant: Variant,
    round_trip: RoundTrip,
    dir: PathBuf,
    runtime: tokio::runtime::Runtime,
    nodes: Vec<(Node, Machine)>,
    /// The number of acknowledged writes.
    writes: u64,
}

impl Cluster {
    fn start(variant: Variant, round_trip: RoundTrip, dir: PathBuf) -> Cluster {
        let runtime = runtime(variant.threads);
        let router = Router::new(round_trip);
        let start = |id: u64| {
            let (config, network, machine) = (config(variant), router.clone(), Machine::default());
            let node = match variant.sync_wait {
                None => runtime.block_on(Raft::new(
                    id,
                    config,
                    network,
                    Log::default(),
                    machine.clone(),
                )),
                Some(wait) => {
                    let log = SyncedLog::open(&fresh_dir(&dir, &format!("node{id}")), wait);
                    runtime.block_on(Raft::new(id, config, network, log, machine.clone()))
                }
            };
            let node = node.unwrap();
            router.add(id, node.clone());
            (node, machine)
        };
        let nodes: Vec<_> = (1..=3).map(start).collect();

        runtime.block_on(async {
            let leader = &nodes[0].0;
            leader.initialize(BTreeSet::from([1, 2, 3])).await.unwrap();
            let wait = leader.wait(Some(Duration::from_secs(10)));
            wait.state(openraft::ServerState::Leader, "elected").await.unwrap();
            // A new leader refuses writes until it has heard from a quorum once.
            while leader.client_write(Put(Bytes::new())).await.is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        Cluster { variant, round_trip, dir, runtime, nodes, writes: 1 }
    }

    /// Keeps `window` writes in flight for this time.
    fn drive(&mut self, window: usize, payload: &Bytes, time: Duration) -> Vec<Figure> {
        let (leader, payload) = (self.nodes[0].0.clone(), payload.clone());
        let start = Instant::now();
        // With `spawn`, the client runs on the workers like all other tasks.
        let client = self.runtime.spawn(client(leader, window, payload, time, self.variant.eager));
        let mut lat = self.runtime.block_on(client).unwrap();
        let rate = lat.0.len() as f64 / start.elapsed().as_secs_f64();

        self.writes += lat.0.len() as u64;
        let mut figures = vec![fig("writes_per_s", rate, "1/s")];
        figures.extend(lat.figures());
        figures
    }

    /// Stops the nodes, and deletes their logs. Panics unless each has applied every write once.
    fn stop(self) {
        let (start, writes) = (Instant::now(), self.writes);
        self.runtime.block_on(async {
            for (_, machine) in &self.nodes {
                let applied = || machine.0.lock().unwrap().writes;
                while applied() != writes {
                    assert!(
                        start.elapsed() < CATCH_UP_TIME,
                        "applied {} of {writes} writes",
                        applied()
                    );
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
            for (node, _) in &self.nodes {
                node.shutdown().await.unwrap();
            }
        });
        self.runtime.shutdown_timeout(Duration::from_secs(2));
        std::fs::remove_dir_all(self.dir).unwrap();
    }
}

/// Takes the answers that are ready, and sends as many new writes in one call. That is faster than
/// a task for each write in flight. Returns the latency of each write.
async fn client(leader: Node, window: usize, payload: Bytes, time: Duration, eager: bool) -> Lat {
    let end = Instant::now() + time;
    let (in_flight, sent) = futures::channel::mpsc::unbounded();
    let submit = async |writes: usize, now: Instant| {
        let puts = (0..writes).map(|_| Put(Bytes::copy_from_slice(&payload)));
        let answers = leader.client_write_many(puts).await.unwrap();
        in_flight.unbounded_send(answers.map(move |answer| (now, answer))).unwrap();
    };

    // openraft answers in the order of the log.
    let mut answers = sent.flatten().ready_chunks(window);
    let (mut lat, mut waiting) = (Lat::default(), window);
    submit(window, Instant::now()).await;
    while waiting > 0 {
        // tokio's budget for a task ends a batch after about a hundred answers.
        let next = answers.next();
        let answered = if eager { next.await } else { tokio::task::unconstrained(next).await };
        let answered = answered.expect("writes are in flight");
        let (writes, now) = (answered.len(), Instant::now());
        for (sent, answer) in answered {
            answer.unwrap().unwrap();
            lat.push(now - sent);
        }
        if now < end {
            submit(writes, now).await;
        } else {
            waiting -= writes;
        }
    }
    lat
}

fn runtime(threads: usize) -> tokio::runtime::Runtime {
    let mut b = if threads == 0 {
        tokio::runtime::Builder::new_current_thread()
    } else {
        let mut b = tokio::runtime::Builder::new_multi_thread();
        b.worker_threads(threads);
        b
    };
    b.enable_all().build().unwrap()
}

pub fn run(opts: &Opts) {
    let time = opts.secs(0.7);
    // Consecutive cells of a variant and round trip share their cluster.
    let running: Rc<RefCell<Option<Cluster>>> = Rc::default();
    let mut cells = Vec::new();
    for variant in VARIANTS {
        for rtt in opts.round_trips() {
            for p in opts.list("payload", &[256]) {
                for window in opts.list("clients", &[1, 64, 512, 4096]) {
                    let name = format!("e2e/{}/n3/p{p}/c{window}{}", variant.name, rtt.suffix());
                    let (running, base) = (running.clone(), opts.dir());
                    let payload = Bytes::from(noise(p, 17));
                    cells.push(cell(name, move || {
                        let mut running = running.borrow_mut();
                        if let Some(other) =
                            running.take_if(|c| (c.variant, c.round_trip) != (variant, rtt))
                        {
                            other.stop();
                        }
                        let start = || Cluster::start(variant, rtt, fresh_dir(&base, "openraft"));
                        let cluster = running.get_or_insert_with(start);
                        cluster.drive(window, &payload, time / 10);
                        cluster.drive(window, &payload, time)
                    }));
                }
            }
        }
    }

    interleave(cells, opts.rounds(5), opts);
    if let Some(last) = running.take() {
        last.stop();
    }
}

/// Heap and resident memory of idle nodes that haven't been initialized.
pub fn run_memory(opts: &Opts) {
    let n = opts.num("nodes", 2000);
    let rt = runtime(0);
    rt.block_on(async {
        let (h0, r0) = (heap_in_use(), rss());
        let t = Instant::now();
        let mut keep = Vec::new();
        for id in 1..=n {
            let r = Raft::new(
                id,
                config(VARIANTS[0]),
                Router::default(),
                Log::default(),
                Machine::default(),
            );
            keep.push(r.await.unwrap());
        }
        let t = t.elapsed();
        let (h1, r1) = (heap_in_use(), rss());
        let line =
            |m: &str, v: f64, u: &str| println!("memory/openraft/follower\t{m}\t{v:.0}\t{u}");
        line("heap_per_node", (h1 - h0) as f64 / n as f64, "B");
        line("rss_per_node", (r1 - r0) as f64 / n as f64, "B");
        line("build_per_node", t.as_nanos() as f64 / n as f64, "ns");
    });
}
