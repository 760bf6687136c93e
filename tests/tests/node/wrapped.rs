//! The crate `raft` as a `Node`. Unlike the example, it has snapshots, pre-votes, no-op entries,
//! forwarding and ReadIndex.
//!
//! To wrap another library:
//!
//! - Let the library use its in-memory storage. Copy each change to a file through `io`, and rebuild
//!   the storage from that file in `start`.
//! - Make sure that the storage's snapshots contain your state machine. Some ready-made storages leave
//!   the data empty, and need a wrapper that fills it in.
//! - Handle every `Ready` at the end of `tick`, `receive` and `request`.
//! - Save a `Ready`'s commit index, entries and snapshot in one `write` or `append`. Otherwise, a crash
//!   could leave a commit index outside of the saved log.
//! - Report a snapshot as delivered right after sending it (raft-rs: `report_snapshot`). The simulated
//!   network confirms nothing, so the leader could otherwise wait forever.
//! - If the library refuses a message, drop the message. If it refuses a proposal that came straight
//!   from a client, answer `NotApplied`.
//! - Seed the library's election timeouts from `io.random`. If it takes no seed, draw a timeout for
//!   each term, and overwrite the library's choice before each `tick` (raft-rs:
//!   `set_randomized_election_timeout`).
//! - If the library has no `Ready`, and writes and sends through callbacks, those have no access to
//!   `io`. Let them fill one queue, which keeps their order, and pass it to `io` before your method
//!   returns.
//! - If the library emits messages in the order of a `HashMap`, sort them by receiver, with a stable
//!   sort.

use std::collections::{BTreeMap, BTreeSet};

use harness::node::{Answer, Io, Node, Op, Request, Status};
use raft::{
    Body, ConfState, Config, Entry, HardState, LogId, MemStorage, Message, NodeId, RawNode,
    ReadState, Run, Snapshot, SnapshotMeta, Storage, Write,
};

/// The only file. It has a line for the snapshot, for each entry, and for each hard state.
const LOG: &str = "log";

/// With `BATCHES`, writes wait for the next tick, and share one sync.
pub(crate) struct Wrapped<const BATCHES: bool> {
    raw: RawNode,
    storage: MemStorage,
    unsynced: Vec<Write>,
    machine: Machine,
    applied: LogId,
    /// The requests that were proposed here. The client of a lost one times out.
    proposed: BTreeSet<u64>,
    reads: Vec<ReadState>,
}

/// The data, and the number and result of each client's last request.
type Machine = (BTreeMap<String, String>, BTreeMap<u64, (u64, Option<String>)>);

impl<const BATCHES: bool> Node for Wrapped<BATCHES> {
    type Message = Message;

    fn start(io: &mut Io<Self>) -> Self {
        // After a kill, the file may have lines that a power loss could still take away.
        io.sync(LOG);
        let voters = io.peers().into_iter().chain([io.id()]).filter_map(NodeId::new);
        let storage = load(&io.read(LOG).unwrap_or_default(), ConfState::of_voters(voters));
        let snapshot = storage.snapshot().unwrap_or_default();

        let (id, applied) = (NodeId::new(io.id()).expect("not zero"), snapshot.meta.last);
        let seed = io.random(0..u64::MAX);
        let read_tag = raft::ReadTag::Given(seed.to_le_bytes());
        let config = Config { applied: applied.index, seed, read_tag, ..Config::new(id) };
        let raw = RawNode::new(config, Box::new(storage.clone())).expect("a consistent log");

        let machine = if applied.index == 0 { Machine::default() } else { restore(&snapshot) };
        let (unsynced, proposed, reads) = Default::default();
        Wrapped { raw, storage, unsynced, machine, applied, proposed, reads }
    }

    fn tick(&mut self, io: &mut Io<Self>) {
        self.sync(io);
        self.raw.tick();
        self.handle_ready(io);
    }

    fn receive(&mut self, _: u64, message: Message, io: &mut Io<Self>) {
        let is_forwarded = matches!(message.body, Body::Propose { .. } | Body::ReadIndex { .. });
        let stepped = self.raw.step(message);
        assert!(is_forwarded || stepped.is_ok(), "{stepped:?}");
        self.handle_ready(io);
    }

    fn request(&mut self, request: Request, io: &mut Io<Self>) {
        let text = request.to_string().into();
        let is_taken = match request.op {
            Op::Get { .. } => self.raw.read_index(text).is_ok(),
            _ => self.raw.propose(text).is_ok() && self.proposed.insert(request.id),
        };
        if !is_taken {
            io.reply(request.id, Answer::NotApplied { leader: self.raw.leader().map(NodeId::get) });
        }
        self.handle_ready(io);
    }

    fn status(&self) -> Option<Status> {
        let (raw, compacted) = (&self.raw, self.raw.compacted().index);
        let terms = (compacted + 1..).map_while(|index| raw.term_at(index));
        Some(Status::new(raw.term(), raw.role(), raw.commit(), terms).after_snapshot(compacted))
    }
}

impl<const BATCHES: bool> Wrapped<BATCHES> {
    fn handle_ready(&mut self, io: &mut Io<Self>) {
        while self.raw.has_ready() {
            let ready = self.raw.ready();
            self.send(ready.messages, io);
            if let Some(write) = ready.write {
                self.write(write, io);
            }

            if let Some(apply) = ready.apply {
                apply.entries().iter().for_each(|it| self.apply(it.id, &it.entry.data, io));
                self.raw.applied(apply.done()).expect("the members never change");
                self.compact(io);
            }

            self.reads.extend(ready.reads);
            for read in self.reads.extract_if(.., |read| read.index <= self.applied.index) {
                let request = decode(&read.context);
                io.reply(request.id, Answer::Done(request.op.apply(&mut self.machine.0)));
            }
        }
    }

    fn send(&mut self, messages: Vec<Message>, io: &mut Io<Self>) {
        for message in messages {
            // If it is lost after all, the follower rejects the next append.
            if matches!(message.body, Body::InstallSnapshot { .. }) {
                self.raw.report_snapshot(message.to, true);
            }
            io.send(message.to.get(), message);
        }
    }

    fn write(&mut self, mut write: Write, io: &mut Io<Self>) {
        let entries = entry_lines(write.entries());
        self.storage.write(&mut write).expect("snapshots only get newer");
        if let Some(snapshot) = write.snapshot() {
            (self.machine, self.applied) = (restore(snapshot), snapshot.meta.last);
            self.rewrite(snapshot, io);
        } else {
            io.append(LOG, entries + &self.state_line());
        }

        self.unsynced.push(write);
        if !BATCHES {
            self.sync(io);
        }
    }

    fn sync(&mut self, io: &mut Io<Self>) {
        if self.unsynced.iter().any(Write::must_sync) {
            io.sync(LOG);
        }
        for write in std::mem::take(&mut self.unsynced) {
            let promises = self.raw.persisted(write.synced());
            self.send(promises, io);
        }
    }

    fn apply(&mut self, at: LogId, command: &[u8], io: &mut Io<Self>) {
        self.applied = at;
        if command.is_empty() {
            return;
        }

        let (request, (data, sessions)) = (decode(command), &mut self.machine);
        let (number, result) = sessions.entry(request.client).or_default();
        if request.number > *number {
            (*number, *result) = (request.number, request.op.apply(data));
        }
        if self.proposed.remove(&request.id) {
            io.reply(request.id, Answer::Done(result.clone()));
        }
    }

    fn compact(&mut self, io: &mut Io<Self>) {
        let last = self.applied;
        let is_due =
            io.log_limit().is_some_and(|limit| last.index > self.raw.compacted().index + limit);
        if is_due && self.raw.compact(last.index).is_ok() {
            let meta = SnapshotMeta { last, conf_state: self.raw.membership().conf_state() };
            let snapshot =
                Snapshot { meta, data: serde_json::to_vec(&self.machine).expect("JSON").into() };
            self.storage.compact(last.index).expect("applied entries are stored");
            self.rewrite(&snapshot, io);
            self.storage.set_snapshot(snapshot);
        }
    }

    /// Replaces the file with a snapshot and what follows it.
    fn rewrite(&self, snapshot: &Snapshot, io: &mut Io<Self>) {
        let LogId { term, index } = snapshot.meta.last;
        let mut lines = format!("snapshot {term} {index} {}\n", text(&snapshot.data));
        let rest = index + 1..self.storage.last().index + 1;
        if !rest.is_empty() {
            lines += &entry_lines(&self.storage.entries(rest, u64::MAX).expect("they are stored"));
        }
        io.write(LOG, lines + &self.state_line());
    }

    fn state_line(&self) -> String {
        let HardState { term, vote, commit } = self.storage.hard_state();
        format!("state {term} {commit} {}\n", vote.map_or(0, NodeId::get))
    }
}

fn entry_lines(entries: &raft::Entries) -> String {
    entries
        .iter()
        .map(|it| format!("entry {} {} {}\n", it.id.term, it.id.index, text(&it.entry.data)))
        .collect()
}

fn load(file: &[u8], conf_state: ConfState) -> MemStorage {
    let storage = MemStorage::with_conf_state(conf_state.clone());
    for line in text(file).lines() {
        let fields: Vec<&str> = line.splitn(4, ' ').collect();
        let number = |at: usize| fields[at].parse().expect("a number");
        let (term, index, data) = (number(1), number(2), fields[3].to_owned().into());

        match fields[0] {
            "state" => storage.set_hard_state(HardState {
                term,
                commit: index,
                vote: NodeId::new(number(3)),
            }),
            "entry" => storage
                .append(&Run::new(term, index, [Entry::normal(data)]).expect("one entry").into()),
            _ => {
                let meta =
                    SnapshotMeta { last: LogId { term, index }, conf_state: conf_state.clone() };
                storage.apply_snapshot(Snapshot { meta, data }).expect("it is the first line");
            }
        }
    }
    storage
}

fn restore(snapshot: &Snapshot) -> Machine {
    serde_json::from_slice(&snapshot.data).expect("a saved machine")
}

fn decode(command: &[u8]) -> Request {
    text(command).parse().expect("a request")
}

fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).expect("text")
}

harness::suite!(Wrapped<false>, snapshots);

mod batching {
    harness::suite!(super::Wrapped<true>, snapshots);
}
