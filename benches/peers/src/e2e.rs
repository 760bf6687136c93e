//! `e2e`: a whole cluster in one process. Three node threads are connected by channels, with
//! or without a delay, and each has its own durable log.

use crate::delay::{DelayLine, RoundTrip};
use crate::disk::Floor;
use crate::raftrs::{fast_config, logger, Lean, Store};
use crate::rig::client::{Client, Leader};
use crate::rig::disks::Site;
use crate::rig::{self, Subject};
use crate::util::*;
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::{RawNode, StateRole};
use raft_engine::ReadableSize;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{channel, Receiver, Sender};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The log on disk.
pub trait NodeLog: Send {
    fn stage(&mut self, entries: &[Entry]);
    /// Writes the staged entries and the hard state, and waits for the disk.
    fn sync(&mut self, hard: &HardState);
    fn trim(&mut self, to: u64);
}

struct FloorLog(Floor);
impl NodeLog for FloorLog {
    fn stage(&mut self, entries: &[Entry]) {
        for e in entries {
            self.0.stage(1, &e.data);
        }
    }
    fn sync(&mut self, _: &HardState) {
        self.0.sync();
    }
    fn trim(&mut self, _: u64) {}
}

struct Ext;
impl raft_engine::MessageExt for Ext {
    type Entry = Entry;
    fn index(e: &Entry) -> u64 {
        e.index
    }
}

struct EngineLog {
    e: raft_engine::Engine,
    batch: raft_engine::LogBatch,
}
impl NodeLog for EngineLog {
    fn stage(&mut self, entries: &[Entry]) {
        if !entries.is_empty() {
            self.batch.add_entries::<Ext>(1, entries).unwrap();
        }
    }
    fn sync(&mut self, hard: &HardState) {
        self.batch.put_message(1, b"hs".to_vec(), hard).unwrap();
        self.e.write(&mut self.batch, true).unwrap();
    }
    fn trim(&mut self, to: u64) {
        self.e.compact_to(1, to);
        self.e.purge_expired_files().unwrap();
    }
}

#[derive(Clone, Copy)]
pub enum Kind {
    Floor,
    Engine,
}

fn open_log(kind: Kind, dir: &Path) -> Box<dyn NodeLog> {
    match kind {
        Kind::Floor => Box::new(FloorLog(Floor::create(&dir.join("log"), 96 << 20))),
        Kind::Engine => {
            // Three prefilled files of the size of our segments, which are recycled from then on.
            let config = raft_engine::Config {
                dir: dir.to_str().unwrap().into(),
                // No compression, because the payload is random.
                batch_compression_threshold: ReadableSize(0),
                target_file_size: ReadableSize::mb(32),
                purge_threshold: ReadableSize::mb(64),
                prefill_for_recycle: true,
                prefill_limit: Some(ReadableSize::mb(64)),
                ..Default::default()
            };
            let e = raft_engine::Engine::open(config).unwrap();
            Box::new(EngineLog { e, batch: raft_engine::LogBatch::default() })
        }
    }
}

enum In {
    Msg(Message),
    Put(u64, Vec<u8>),
    /// The writes of one pass, and the id of the first.
    Puts(u64, Vec<Vec<u8>>),
    /// The `Ready` with this number is on disk, and so are all earlier ones.
    Persisted(u64),
    Stop,
}

/// The links between the nodes.
#[derive(Clone)]
struct Network {
    inboxes: Vec<Sender<In>>,
    line: Option<DelayLine<Message>>,
}

impl Network {
    fn new(inboxes: Vec<Sender<In>>, round_trip: RoundTrip) -> Network {
        let direct = Network { inboxes: inboxes.clone(), line: None };
        Network { inboxes, line: DelayLine::start(round_trip, move |m| direct.send([m])) }
    }

    fn send(&self, messages: impl IntoIterator<Item = Message>) {
        for m in messages {
            match &self.line {
                Some(line) => line.send(m),
                None => _ = self.inboxes[m.to as usize - 1].send(In::Msg(m)),
            }
        }
    }
}

/// The thread that writes a node's log.
#[derive(Clone, Copy)]
pub enum Io {
    /// The node's own, which waits for each sync.
    Inline,
    /// A second one, so that the node continues during a sync. TiKV can do either.
    Async,
}

enum Writer {
    Inline(Box<dyn NodeLog>),
    Async(Sender<Job>, JoinHandle<()>),
}

enum Job {
    /// A `Ready`, with the messages that have to wait for it. `hard` is set if it needs a sync.
    Persist {
        number: u64,
        entries: Vec<Entry>,
        hard: Option<HardState>,
        replies: Vec<Message>,
    },
    Trim(u64),
}

/// Runs the thread of [`Io::Async`]. All jobs that arrive during a sync share the next one.
fn write_loop(id: u64, jobs: Receiver<Job>, mut log: Box<dyn NodeLog>, network: Network) {
    while let Ok(first) = jobs.recv() {
        let (mut last, mut to_sync, mut waiting, mut trim) = (None, None, Vec::new(), None);
        for job in [first].into_iter().chain(jobs.try_iter()) {
            match job {
                Job::Persist { number, entries, hard, replies } => {
                    log.stage(&entries);
                    last = Some(number);
                    to_sync = hard.or(to_sync);
                    waiting.extend(replies);
                }
                Job::Trim(to) => trim = Some(to),
            }
        }

        if let Some(hard) = to_sync {
            log.sync(&hard);
        }
        network.send(waiting);
        if let Some(number) = last {
            let _ = network.inboxes[id as usize - 1].send(In::Persisted(number));
        }
        if let Some(to) = trim {
            log.trim(to);
        }
    }
}

fn entry(id: u64, data: Vec<u8>) -> Entry {
    let mut e = Entry::default();
    e.set_context(id.to_le_bytes().to_vec().into());
    e.data = data.into();
    e
}

const MAX_PER_LOOP: usize = 4096;

struct Node {
    raw: RawNode<Lean>,
    writer: Writer,
    network: Network,
    done: Sender<Vec<u64>>,
    /// The number of writes that this node has applied.
    applied: Arc<AtomicU64>,
    trimmed: u64,
}

impl Node {
    /// Runs the node. It proposes the contents of its queue as one batch, and then persists, sends
    /// and applies. `elected` is set for the node that is to lead.
    fn run(mut self, inbox: Receiver<In>, mut elected: Option<Sender<()>>) {
        if elected.is_some() {
            self.raw.campaign().unwrap();
        }
        loop {
            while self.raw.has_ready() {
                self.on_ready();
            }
            if let Some(elected) = elected.take_if(|_| self.raw.raft.raft_log.committed > 0) {
                elected.send(()).unwrap();
            }
            self.compact();
            if !self.receive(&inbox) {
                break;
            }
        }
        if let Writer::Async(jobs, thread) = self.writer {
            drop(jobs);
            thread.join().unwrap();
        }
    }

    /// Waits for input, and passes all of it to raft-rs. Returns false if the node is to stop.
    fn receive(&mut self, inbox: &Receiver<In>) -> bool {
        let Ok(first) = inbox.recv_timeout(Duration::from_millis(50)) else {
            self.raw.tick();
            return true;
        };

        let mut puts: Vec<Entry> = Vec::new();
        for input in [first].into_iter().chain(inbox.try_iter().take(MAX_PER_LOOP)) {
            match input {
                In::Msg(m) => self.raw.step(m).unwrap(),
                In::Put(id, data) => puts.push(entry(id, data)),
                In::Puts(first, all) => {
                    puts.extend((first..).zip(all).map(|(id, data)| entry(id, data)))
                }
                In::Persisted(number) => self.raw.on_persist_ready(number),
                In::Stop => return false,
            }
        }

        if !puts.is_empty() {
            let mut m = Message::default();
            m.set_msg_type(MessageType::MsgPropose);
            m.from = self.raw.raft.id;
            m.entries = puts.into();
            self.raw.step(m).unwrap();
        }
        true
    }

    /// Handles one `Ready`. Leaders send before they sync, and followers reply after that. A new
    /// commit index alone isn't written, but waits for the next sync.
    fn on_ready(&mut self) {
        let mut rd = self.raw.ready();
        self.network.send(rd.take_messages());
        self.apply(rd.take_committed_entries());

        let number = rd.number();
        let hard = rd.must_sync().then(|| self.raw.raft.hard_state());
        let entries = rd.take_entries();
        let replies = rd.take_persisted_messages();
        match &mut self.writer {
            Writer::Inline(log) => {
                if let Some(hard) = hard {
                    log.stage(&entries);
                    log.sync(&hard);
                }
                self.network.send(replies);
            }
            Writer::Async(..) if hard.is_none() && replies.is_empty() => {}
            Writer::Async(jobs, _) => {
                jobs.send(Job::Persist { number, entries: entries.clone(), hard, replies })
                    .unwrap();
            }
        }

        if !entries.is_empty() {
            self.raw.store().append(entries);
        }
        self.raw.advance_append_async(rd);
        if let Writer::Inline(_) = self.writer {
            self.raw.on_persist_ready(number);
        }
        self.raw.advance_apply();
    }

    /// Counts the writes among these entries. The leader also answers them.
    fn apply(&self, entries: Vec<Entry>) {
        let writes = entries.iter().filter(|e| !e.context.is_empty());
        let ids: Vec<u64> =
            writes.map(|e| u64::from_le_bytes(e.context[..].try_into().unwrap())).collect();
        self.applied.fetch_add(ids.len() as u64, Relaxed);
        if self.raw.raft.state == StateRole::Leader && !ids.is_empty() {
            let _ = self.done.send(ids);
        }
    }

    /// Drops applied entries, except for those that a follower still needs.
    fn compact(&mut self) {
        let raft = &self.raw.raft;
        let mut to = raft.raft_log.applied;
        if raft.state == StateRole::Leader {
            to = raft.prs().iter().fold(to, |to, (_, peer)| to.min(peer.matched));
        }
        if to < self.trimmed + COMPACT_ENTRIES {
            return;
        }

        self.trimmed = to;
        self.raw.store().compact(to);
        match &mut self.writer {
            Writer::Inline(log) => log.trim(to),
            Writer::Async(jobs, _) => jobs.send(Job::Trim(to)).unwrap(),
        }
    }
}

pub struct Threads {
    tx: Vec<Sender<In>>,
    done: Receiver<Vec<u64>>,
    handles: Vec<JoinHandle<()>>,
    submitted: u64,
    answered: u64,
    applied: [Arc<AtomicU64>; 3],
}

impl Threads {
    pub fn start(site: &Site, kind: Kind, io: Io) -> Threads {
        crate::model::enter(site);
        let logs: Vec<_> = site.dirs.iter().map(|dir| open_log(kind, dir)).collect();
        // raft-engine doesn't sync the files that it prefills.
        site.dirs.iter().for_each(|dir| crate::disk::settle(dir));

        let (done_tx, done) = channel();
        let (elected_tx, elected) = channel();
        let (tx, inboxes): (Vec<_>, Vec<_>) = (0..3).map(|_| channel::<In>()).unzip();
        let network = Network::new(tx.clone(), site.round_trip);
        let applied: [Arc<AtomicU64>; 3] = Default::default();
        let mut handles = Vec::new();
        for (id, (inbox, log)) in (1u64..).zip(inboxes.into_iter().zip(logs)) {
            let writer = match io {
                Io::Inline => Writer::Inline(log),
                Io::Async => {
                    let ((jobs, queue), network) = (channel(), network.clone());
                    Writer::Async(
                        jobs,
                        std::thread::spawn(move || write_loop(id, queue, log, network)),
                    )
                }
            };
            let (network, done) = (network.clone(), done_tx.clone());
            let applied = applied[id as usize - 1].clone();
            let elected = (id == 1).then(|| elected_tx.clone());
            handles.push(std::thread::spawn(move || {
                let raw =
                    RawNode::new(&fast_config(id), Lean::make(&[1, 2, 3]), &logger()).unwrap();
                Node { raw, writer, network, done, applied, trimmed: 0 }.run(inbox, elected);
            }));
        }

        elected.recv().unwrap();
        Threads { tx, done, handles, submitted: 0, answered: 0, applied }
    }
}

impl Leader for Threads {
    fn submit(&mut self, payload: &[u8]) {
        self.submitted += 1;
        self.tx[0].send(In::Put(self.submitted, payload.to_vec())).unwrap();
    }
    fn submit_together(&mut self, writes: usize, payload: &[u8]) {
        self.tx[0].send(In::Puts(self.submitted + 1, vec![payload.to_vec(); writes])).unwrap();
        self.submitted += writes as u64;
    }
    fn answers(&mut self, timeout: Duration) -> usize {
        let before = self.answered;
        let first = self.done.recv_timeout(timeout);
        for id in first.into_iter().chain(self.done.try_iter()).flatten() {
            self.answered += 1;
            assert_eq!(id, self.answered, "each write is answered once, and in order");
        }
        (self.answered - before) as usize
    }
}

impl rig::Cluster for Threads {
    fn serve(&mut self, client: Client, payload: &[u8]) -> Client {
        client.run(self, payload)
    }
    fn finish(self: Box<Self>) {
        let start = Instant::now();
        while self.applied.iter().any(|applied| applied.load(Relaxed) != self.submitted) {
            let (applied, submitted) = (&self.applied, self.submitted);
            assert!(start.elapsed() < CATCH_UP_TIME, "applied {applied:?} of {submitted} writes");
            std::thread::sleep(Duration::from_millis(10));
        }

        for t in &self.tx {
            let _ = t.send(In::Stop);
        }
        for h in self.handles {
            let _ = h.join();
        }
    }
}

pub fn run(opts: &Opts) {
    let variants = [
        ("raft-rs+floor", Kind::Floor, Io::Inline),
        ("raft-rs+floor-async", Kind::Floor, Io::Async),
        ("raft-rs+raft-engine", Kind::Engine, Io::Inline),
        ("raft-rs+raft-engine-async", Kind::Engine, Io::Async),
    ];
    let subjects = variants.map(|(name, kind, io)| Subject {
        name,
        is_synced: true,
        reuses_files: true,
        start: Box::new(move |site| Box::new(Threads::start(site, kind, io))),
    });
    run_e2e(subjects.into(), opts);
}
