//! openraft on tokio, with its log in memory or [on disk](synced). As on our side, messages
//! aren't encoded, and the state machine stores nothing.

mod network;
mod synced;

use crate::rig::client::{Client, Leader};
use crate::rig::disks::Site;
use crate::rig::{self, Subject};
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
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synced::SyncedLog;
use tokio::sync::Notify;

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
            // A cluster that waits for its turn must keep its leader, and that leader its lease.
            election_timeout_min: 600_000,
            election_timeout_max: 1_200_000,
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
    runtime: tokio::runtime::Runtime,
    nodes: Vec<(Node, Machine)>,
    /// The number of acknowledged writes.
    writes: u64,
}

impl Cluster {
    fn start(variant: Variant, site: &Site) -> Cluster {
        crate::model::enter(site);
        let runtime = runtime(variant.threads);
        let router = Router::new(site.round_trip);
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
                    let log = SyncedLog::open(&site.dirs[id as usize - 1], wait);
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
        Cluster { variant, runtime, nodes, writes: 1 }
    }
}

impl rig::Cluster for Cluster {
    fn serve(&mut self, client: Client, payload: &[u8]) -> Client {
        let due = Arc::new(Notify::new());
        let alarm = client.has_fixed_rate().then(|| {
            let (twin, mut alarm) = (client.clone(), Alarm { due: due.clone(), writes: 0 });
            std::thread::spawn(move || {
                twin.run(&mut alarm, &[]);
                alarm.due.notify_one();
            })
        });

        // With `spawn`, the client runs on the workers like all other tasks.
        let leader = self.nodes[0].0.clone();
        let task = drive(leader, client, payload.to_vec(), due, self.variant.eager);
        let client = self.runtime.block_on(self.runtime.spawn(task)).unwrap();
        if let Some(alarm) = alarm {
            alarm.join().unwrap();
        }
        self.writes += client.latencies.len() as u64;
        client
    }

    fn finish(self: Box<Self>) {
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
    }
}

/// Wakes the client's task whenever a twin of the client starts writes. tokio's own timers would
/// be up to a millisecond late.
struct Alarm {
    due: Arc<Notify>,
    writes: usize,
}

impl Leader for Alarm {
    fn submit(&mut self, _: &[u8]) {
        self.writes += 1;
    }

    fn submit_together(&mut self, writes: usize, _: &[u8]) {
        self.writes += writes;
    }

    fn answers(&mut self, timeout: Duration) -> usize {
        if self.writes > 0 {
            self.due.notify_one();
        }
        if timeout < Duration::MAX {
            std::thread::sleep(timeout);
        }
        std::mem::take(&mut self.writes)
    }
}

/// Takes the answers that are ready, and sends all writes that are due in one call. That is faster
/// than a task for each write in flight.
async fn drive(
    leader: Node,
    mut client: Client,
    payload: Vec<u8>,
    due: Arc<Notify>,
    eager: bool,
) -> Client {
    // openraft answers in the order of the log.
    let (in_flight, sent) = futures::channel::mpsc::unbounded();
    let submit = async |writes: usize| {
        let puts = (0..writes).map(|_| Put(Bytes::copy_from_slice(&payload)));
        in_flight.unbounded_send(leader.client_write_many(puts).await.unwrap()).unwrap();
    };

    let mut answers = sent.flatten().ready_chunks(client.window);
    loop {
        match client.take_due() {
            0 if client.is_done() => return client,
            0 => {}
            writes => submit(writes).await,
        }

        let has_fixed_rate = client.has_fixed_rate();
        let next = async {
            tokio::select! {
                biased;
                answered = answers.next() => answered.expect("the sender is alive"),
                () = due.notified(), if has_fixed_rate => Vec::new(),
            }
        };
        // tokio's budget for a task ends a batch after about a hundred answers.
        let answered = if eager { next.await } else { tokio::task::unconstrained(next).await };
        client.advance(answered.len(), Instant::now());
        for answer in answered {
            answer.unwrap().unwrap();
        }
    }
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
    let subjects = VARIANTS.map(|variant| Subject {
        name: variant.name,
        is_synced: variant.sync_wait.is_some(),
        reuses_files: false,
        start: Box::new(move |site| Box::new(Cluster::start(variant, site))),
    });
    run_e2e(subjects.into(), opts);
}
