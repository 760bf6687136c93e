//! The whole design in one file: a batched ready loop that drives `raft` over the mapped log.
//!
//! This gives `raft/examples/peer.rs` a disk. Three servers on one thread replicate a list of lines.
//! `cargo run -p raftstore --example ready_loop` prints how many writes have shared a sync, and a
//! second run continues with the same files. Reads and a fourth server are the exercises of
//! chapters 7 and 9 in `docs/tour`.
//!
//! # Storing a snapshot
//!
//! A `Write` must be stored atomically, and a record of the `Wal` is. But a snapshot needs a file of
//! its own, and the power can fail between the two:
//!
//! | order | what a crash in between leaves |
//! |---|---|
//! | replace the snapshot, then append the record | a state that the log doesn't reach |
//! | append the record, then replace the snapshot | a log that starts after the state |
//!
//! So we save the new snapshot *beside* the old one, sync the record, and only then remove the old
//! one. A start takes the newest snapshot that fits the log, so the record alone decides.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use parking_lot::Mutex;
use raft::{
    Body, ConfState, Config, Entries, EntryKind, Index, InitialState, LogId, Message, NodeId,
    Obstacle, Proposed, RawNode, RoleKind, Snapshot, SnapshotMeta, StepError, Storage,
    StorageError, Terms, Write,
};
use raftstore::codec::Reader;
use raftstore::codec::message::{decode_snapshot_meta, encode_snapshot_meta};
use raftstore::disk::{self, DirDisk, Disk, WriteRoute};
use raftstore::identity::{ClusterId, Identity};
use raftstore::wal::{GroupLog, GroupRecord, LogReader, Wal, WalOptions};
use raftstore::{RegionId, StoreId};

/// Any error ends its server. After a failed sync, it can't know what is on its disk.
type Fallible<T = ()> = Result<T, Box<dyn Error>>;

/// A `Wal` can hold the logs of many groups. We have one.
const GROUP: RegionId = RegionId::FIRST;
/// The number of clients, each of which adds one line to a batch.
const CLIENTS: u64 = 16;
/// A server compacts its log when that has this many applied entries.
const COMPACT_ENTRIES: u64 = 2 * CLIENTS;

// ---- The ready loop ----

#[derive(Debug)]
enum Answer {
    /// The line has this position in the list.
    Added(usize),
    /// It will never be added, so the client may retry.
    NotAdded,
    /// A snapshot covers its index, so it may or may not have been added.
    Unknown,
}

struct Server {
    raw: RawNode,
    files: Files,
    /// The state machine.
    lines: Vec<String>,
    /// The clients that wait for an entry.
    proposals: Vec<(LogId, Sender<Answer>)>,
    entries_written: usize,
    snapshots_installed: usize,
}

impl Server {
    /// Starts from the snapshot on the disk. Raft then hands out the committed entries after it.
    fn start(id: NodeId, founders: ConfState, disk: Arc<dyn Disk>) -> Fallible<Server> {
        let (files, storage) = Files::open(id, founders, disk)?;
        let snapshot = files.snapshot.lock().clone();

        let mut config = Config { applied: snapshot.meta.last.index, ..Config::new(id) };
        config.disable_proposal_forwarding = true;
        config.commit_hints = true;
        Ok(Server {
            raw: RawNode::new(config, Box::new(storage))?,
            files,
            lines: lines_of(&snapshot.data)?,
            proposals: Vec::new(),
            entries_written: 0,
            snapshots_installed: 0,
        })
    }

    /// Appends a line to the log in memory. All lines until the next `Ready` form one batch.
    /// The line must have no line break.
    fn propose(&mut self, line: &str, client: Sender<Answer>) {
        match self.raw.propose(format!("{line}\n").into()) {
            Ok(Proposed::Appended(at)) => self.proposals.push((at, client)),
            Ok(Proposed::Forwarded(_)) => unreachable!("forwarding is disabled"),
            Err(_) => _ = client.send(Answer::NotAdded),
        }
    }

    /// Does the work that all inputs since the last call have caused.
    ///
    /// Shipped: `run` in `raftstore/src/node/ready_loop/mod.rs`.
    fn handle_ready(&mut self, network: &mut Vec<Message>) -> Fallible {
        let ready = self.raw.ready();

        // 1. Send. These promise nothing about our disk, so they needn't wait for it (T§10.2.1).
        network.extend(ready.messages);

        if let Some(write) = ready.write {
            // 2. Write one record and sync once, however many entries there are.
            self.files.write(&write)?;
            self.entries_written += write.entries().len();

            if let Some(snapshot) = write.snapshot() {
                let last = snapshot.meta.last;
                self.lines = lines_of(&snapshot.data)?;
                self.snapshots_installed += 1;
                self.answer(last, |at| (at.index <= last.index).then_some(Answer::Unknown));
            }

            // 3. Report. Only now does Raft release votes and acknowledgements, and count our copy.
            network.extend(self.raw.persisted(write.synced()));
        }

        if let Some(apply) = ready.apply {
            // 4. Apply and answer. An empty entry or a change of members decides proposals too.
            for it in apply.entries().iter() {
                let position = self.lines.len();
                if it.entry.kind == EntryKind::Normal {
                    self.lines.extend(lines_of(&it.entry.data)?);
                }
                self.answer(it.id, |at| (at == it.id).then_some(Answer::Added(position)));
            }
            // Raft now changes the members. If that is impossible, all servers skip the change.
            _ = self.raw.applied(apply.done());
        }
        self.snapshot_if_due()
    }

    /// Answers the proposals that are decided now that the state has reached `last`. Those without an
    /// `outcome` were replaced, or are from an earlier term and so can't follow `last`.
    fn answer(&mut self, last: LogId, outcome: impl Fn(LogId) -> Option<Answer>) {
        let is_decided = |at: LogId| at.index <= last.index || at.term < last.term;
        for (at, client) in self.proposals.extract_if(.., |(at, _)| is_decided(*at)) {
            _ = client.send(outcome(at).unwrap_or(Answer::NotAdded));
        }
    }

    /// Saves a snapshot to replace old entries (§7), or for a server that has joined since the last.
    fn snapshot_if_due(&mut self) -> Fallible {
        let Some(meta) = self.raw.snapshot_meta() else { return Ok(()) };
        let asks = |it: &Obstacle| matches!(it, Obstacle::SnapshotNeeded { .. });
        // The obstacle stays until that server answers, but one snapshot that includes it is enough.
        let is_needed = self.raw.obstacles().iter().any(asks)
            && meta.conf_state != self.files.snapshot.lock().meta.conf_state;

        if meta.last.index >= self.raw.compacted().index + COMPACT_ENTRIES {
            // We keep a few entries, so that a follower that only lags a little needs no snapshot.
            self.raw.compact(meta.last.index - COMPACT_ENTRIES / 4)?;
        } else if !is_needed {
            return Ok(());
        }
        let data = self.lines.iter().flat_map(|line| line.bytes().chain(*b"\n")).collect();
        self.files.compact(&Snapshot { meta, data }, self.raw.compacted())
    }
}

fn lines_of(data: &[u8]) -> Fallible<Vec<String>> {
    Ok(str::from_utf8(data)?.lines().map(str::to_owned).collect())
}

// ---- Writing to the disk ----

/// A server's log, and the snapshot that it continues.
struct Files {
    wal: Wal,
    /// Shared with [`WalStorage`]. A new server has an empty one at index 0, with the founders.
    snapshot: Arc<Mutex<Snapshot>>,
}

impl Files {
    /// Recovers the log and its snapshot, and also returns Raft's view of them.
    fn open(id: NodeId, founders: ConfState, disk: Arc<dyn Disk>) -> Fallible<(Files, WalStorage)> {
        let store = StoreId(id.get());
        let identity = Identity { store, cluster: ClusterId(1), generation: 1, reached: None };
        // A short run should fill several segments. Use the default size for real work.
        let options = WalOptions { segment_bytes: if cfg!(test) { 4 << 10 } else { 64 << 10 } };
        let (wal, mut recovered) = Wal::open(disk, &identity, options)?;
        let log = recovered.groups.remove(&GROUP).unwrap_or_default();

        let meta = SnapshotMeta { last: LogId::ZERO, conf_state: founders };
        let snapshot = find_snapshot(&**wal.disk(), &log)?;
        let snapshot = snapshot.unwrap_or(Snapshot { meta, ..Snapshot::default() });

        let GroupLog { hard_state, compacted, terms, last } = log;
        let conf_state = snapshot.meta.conf_state.clone();
        let initial = InitialState { hard_state, conf_state, compacted, terms, last };
        let snapshot = Arc::new(Mutex::new(snapshot));
        let storage = WalStorage { initial, log: wal.reader(), snapshot: Arc::clone(&snapshot) };
        Ok((Files { wal, snapshot }, storage))
    }

    /// Stores a write as one record.
    fn write(&mut self, write: &Write) -> Fallible {
        // This has at most a new commit index, and the next write that needs a sync repeats that.
        if !write.must_sync() {
            return Ok(());
        }

        let record = GroupRecord {
            hard_state: write.hard_state(),
            reset: write.snapshot().map(|snapshot| snapshot.meta.last),
            ..GroupRecord::new(GROUP, write.entries())
        };
        match write.snapshot() {
            Some(snapshot) => self.append_with_snapshot(record, snapshot),
            None => self.append(record),
        }
    }

    /// Stores a snapshot of our own state, and discards the entries up to `to`.
    fn compact(&mut self, snapshot: &Snapshot, to: LogId) -> Fallible {
        let no_entries = Entries::new();
        let record = GroupRecord { compact: Some(to), ..GroupRecord::new(GROUP, &no_entries) };
        self.append_with_snapshot(record, snapshot)
    }

    /// Stores a record and the snapshot that it relies on. The top of this file explains the order.
    fn append_with_snapshot(&mut self, record: GroupRecord<'_>, snapshot: &Snapshot) -> Fallible {
        save_snapshot(&**self.wal.disk(), snapshot)?;
        self.append(record)?;
        remove_other_snapshots(&**self.wal.disk(), snapshot)?;
        *self.snapshot.lock() = snapshot.clone();

        // The record has made entries obsolete, so their segments can go.
        while self.wal.collect()? {}
        Ok(())
    }

    fn append(&mut self, record: GroupRecord<'_>) -> Fallible {
        self.wal.append(&[record])?;
        self.wal.sync()?;
        Ok(())
    }
}

/// Returns a file name that sorts by index.
fn name_of(snapshot: &Snapshot) -> String {
    format!("{:020}.snapshot", snapshot.meta.last.index)
}

fn save_snapshot(disk: &dyn Disk, snapshot: &Snapshot) -> Fallible {
    let mut bytes = Vec::new();
    encode_snapshot_meta(&snapshot.meta, &mut bytes);
    bytes.extend(&snapshot.data);
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());

    // This syncs a temporary file, renames it, and syncs the directory.
    Ok(disk::replace(disk, &name_of(snapshot), &bytes)?)
}

/// Removes the previous snapshot, and any whole or temporary ones that a crash has left.
fn remove_other_snapshots(disk: &dyn Disk, kept: &Snapshot) -> Fallible {
    let is_other = |name: &&String| name.contains(".snapshot") && **name != name_of(kept);
    Ok(disk.list()?.iter().filter(is_other).try_for_each(|name| disk.remove(name))?)
}

// ---- Reading from the disk ----

/// Returns the newest snapshot that fits the log, or `None` if the log needs none.
fn find_snapshot(disk: &dyn Disk, log: &GroupLog) -> Fallible<Option<Snapshot>> {
    let terms =
        Terms::from_runs(log.compacted, &log.terms, log.last).ok_or("the log is invalid")?;
    for name in disk.list()?.iter().rev().filter(|name| name.ends_with(".snapshot")) {
        let snapshot = load_snapshot(disk, name).map_err(|why| format!("{name}: {why}"))?;

        // The term must fit too. A log that wasn't reset may have stale entries up to this index,
        // and `Config::applied` would commit them.
        if terms.matches(snapshot.meta.last) {
            return Ok(Some(snapshot));
        }
    }

    match log.compacted {
        LogId::ZERO => Ok(None),
        start => Err(format!("the log starts after {start}, but no snapshot fits it").into()),
    }
}

fn load_snapshot(disk: &dyn Disk, name: &str) -> Fallible<Snapshot> {
    let bytes = disk::read(disk, name)?.unwrap_or_default();
    let (content, _) = bytes
        .split_last_chunk()
        .filter(|(content, checksum)| crc32fast::hash(content).to_le_bytes() == **checksum)
        .ok_or("the file is damaged")?;

    let mut reader = Reader::new(content);
    let meta = decode_snapshot_meta(&mut reader)?;
    Ok(Snapshot { meta, data: reader.rest().to_vec().into() })
}

/// What Raft reads at a start, and for a lagging follower.
///
/// Shipped: `GroupStorage` in `raftstore/src/storage.rs`.
struct WalStorage {
    initial: InitialState,
    log: LogReader,
    snapshot: Arc<Mutex<Snapshot>>,
}

impl Storage for WalStorage {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        Ok(self.initial.clone())
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        Ok(self.log.entries(GROUP, range, bytes_max)?)
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        let saved = Some(self.snapshot.lock().clone()).filter(|it| it.meta.last.index > 0);
        saved.ok_or(StorageError::SnapshotUnavailable)
    }

    fn members_index(&self) -> Option<Index> {
        Some(self.snapshot.lock().meta.last.index)
    }
}

// ---- Three servers and their clients ----

fn main() -> Fallible {
    let dir = std::env::temp_dir().join("raftstore-ready-loop");
    let open = |name: &str| DirDisk::open_with(dir.join(name), WriteRoute::Mapped).map(Arc::new);
    let mut group = Group::start([open("1")?, open("2")?, open("3")?])?;
    let leader = group.settle()?;
    println!("{} has {} lines from earlier runs", dir.display(), group.servers[leader].lines.len());

    let mut added = Vec::new();
    group.add_lines(20, &mut added)?;
    println!("{CLIENTS} clients have added {} lines", added.len());

    for Server { raw, files, lines, entries_written, snapshots_installed, .. } in group.servers {
        let syncs = files.wal.stats().syncs;
        println!(
            "{:?} has {} lines: {entries_written} writes shared {syncs} syncs of its log, {:.1} for \
             each; snapshots installed: {snapshots_installed}",
            raw.id(),
            lines.len(),
            entries_written as f64 / syncs as f64,
        );
        files.wal.close()?;
    }
    Ok(())
}

struct Group {
    servers: Vec<Server>,
    network: Vec<Message>,
    /// The position of a server whose messages are lost.
    cut_off: Option<usize>,
}

impl Group {
    /// Starts a server on each disk. The first three found the group, and any others wait to be added.
    fn start<const N: usize>(disks: [Arc<dyn Disk>; N]) -> Fallible<Group> {
        let ids = || (1..).filter_map(NodeId::new);
        let start = |(id, disk)| Server::start(id, ConfState::of_voters(ids().take(3)), disk);
        let servers = ids().zip(disks).map(start).collect::<Fallible<_>>()?;
        Ok(Group { servers, network: Vec::new(), cut_off: None })
    }

    /// Proposes batches of lines, and notes each acknowledged line with its position. One follower
    /// misses the last three batches, so it needs a snapshot.
    fn add_lines(&mut self, batches: u64, added: &mut Vec<(usize, String)>) -> Fallible {
        let leader = self.settle()?;
        for batch in 0..batches {
            self.cut_off = (batch + 3 >= batches).then_some((leader + 1) % 3);

            let (server, mut waiting) = (&mut self.servers[leader], Vec::new());
            for number in 0..CLIENTS {
                let line = format!("term {}, batch {batch}, client {number}", server.raw.term());
                let (client, answer) = channel();
                server.propose(&line, client);
                waiting.push((line, answer));
            }

            // An answer counts even if a disk fails right afterwards.
            let outcome = self.run_until_idle();
            for (line, answer) in waiting {
                if let Ok(Answer::Added(position)) = answer.try_recv() {
                    added.push((position, line));
                }
            }
            outcome?;
        }

        self.cut_off = None;
        self.settle().map(drop)
    }

    /// Ticks until the connected members have applied a leader's whole log, and returns that leader.
    fn settle(&mut self) -> Fallible<usize> {
        for _ in 0..1000 {
            self.servers.iter_mut().for_each(|server| server.raw.tick());
            self.run_until_idle()?;

            let connected = || (0..self.servers.len()).filter(|at| self.cut_off != Some(*at));
            let raw = |at: usize| &self.servers[at].raw;
            if let Some(leader) = connected().find(|at| raw(*at).role() == RoleKind::Leader)
                && connected()
                    .filter(|at| raw(leader).membership().contains(raw(*at).id()))
                    .all(|at| raw(at).applied_index() == raw(leader).last().index)
            {
                return Ok(leader);
            }
        }
        Err("the servers don't agree on a leader and its log".into())
    }

    /// Lets each server take *all* of its messages before its next `Ready`, so they share a sync.
    fn run_until_idle(&mut self) -> Fallible {
        while self.servers.iter().any(|server| server.raw.has_ready()) {
            for server in &mut self.servers {
                server.handle_ready(&mut self.network)?;
            }
            std::mem::take(&mut self.network).into_iter().try_for_each(|it| self.deliver(it))?;
        }
        Ok(())
    }

    fn deliver(&mut self, message: Message) -> Fallible {
        let [from, to] = [message.from, message.to].map(|id| id.get() as usize - 1);
        let arrives = to < self.servers.len() && ![Some(from), Some(to)].contains(&self.cut_off);
        if matches!(message.body, Body::InstallSnapshot { .. }) {
            self.servers[from].raw.report_snapshot(message.to, arrives);
        }

        match arrives.then(|| self.servers[to].raw.step(message)) {
            // A removed server may still reply, and a leader may refuse a forwarded proposal.
            None | Some(Ok(()) | Err(StepError::PeerNotFound | StepError::Dropped(_))) => Ok(()),
            Some(Err(why)) => Err(why.into()),
        }
    }
}

#[cfg(test)]
#[path = "ready_loop/tests.rs"]
mod tests;
