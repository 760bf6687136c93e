//! A whole peer: propose a command, handle each `Ready`, apply the entry, and notify the client.
//!
//! This is TinyKV's project 2B on the `raft` crate alone. `cargo run -p raft --example peer` shows
//! each command and each answer. With the argument `-`, you type the commands. `docs/tour`
//! follows the same steps through the real store.

#![allow(missing_docs, clippy::must_use_candidate, reason = "this is not a library")]

use std::collections::BTreeMap;
use std::io::BufRead;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;
use raft::{
    Body, ConfState, Config, Index, LogId, MemStorage, Message, NodeId, Proposed, RawNode,
    Snapshot, SnapshotMeta, Storage, Write,
};

/// A client's request. Reads go through the log too, since a leader may have been deposed (§8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Get(char),
    Put(char, u64),
    Delete(char),
    /// Reads all keys at one moment. It has nothing to do with Raft's snapshots.
    Snap,
    /// Discards every peer's log up to this index, but not beyond the command's own entry.
    CompactLog(Index),
}

/// The result of the command with the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    Get(Option<u64>),
    Put,
    Delete,
    Snap(State),
    CompactLog,
}

/// The outcome of a command. After `NotLeader` or `StaleCommand`, the client may safely retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It was applied.
    Done(Response),
    /// It was not proposed, because this peer doesn't lead.
    NotLeader { leader: Option<NodeId> },
    /// It was proposed, but will never be applied.
    StaleCommand,
    /// A snapshot covers its index, so it may or may not have been applied.
    Unknown,
}

/// A waiting client. Every callback must be called, unless the peer crashes.
pub type Callback = Box<dyn FnOnce(Answer)>;

/// A client that waits for the entry at a position of the log.
struct Proposal {
    at: LogId,
    callback: Callback,
}

/// What has advanced the state machine.
enum Source {
    Entry(Option<Response>),
    Snapshot,
}

/// A peer's disk and network.
pub trait Io {
    /// Stores the snapshot, entries and hard state of a write. A crash loses them until `sync`.
    fn write(&mut self, write: &mut Write);
    /// Makes all earlier writes durable.
    fn sync(&mut self);
    /// Stores a snapshot and discards the log up to `to`, in one durable step.
    fn compact(&mut self, to: Index, snapshot: Snapshot);
    /// Sends messages, any of which may be lost.
    fn send(&mut self, messages: Vec<Message>);
}

/// A replica. Its driver passes ticks and messages to `raw`, and calls `handle_raft_ready` after
/// each input until `raw` has no more work.
pub struct Peer {
    pub raw: RawNode,
    pub state: State,
    proposals: Vec<Proposal>,
    /// How far the applied commands have asked to discard the log.
    compact_to: Index,
    io: Box<dyn Io>,
}

impl Peer {
    /// Starts a peer from the snapshot and the log in `storage`, which `io` writes to.
    pub fn new(id: NodeId, storage: MemStorage, io: Box<dyn Io>) -> Peer {
        let snapshot = storage.snapshot().unwrap_or_default();
        let applied = snapshot.meta.last.index;

        // A follower that forwarded a command would never learn the position of its entry.
        let config = Config { applied, disable_proposal_forwarding: true, ..Config::new(id) };
        let raw = RawNode::new(config, Box::new(storage)).expect("the log is consistent");
        Peer { raw, state: State::decode(&snapshot.data), proposals: Vec::new(), compact_to: 0, io }
    }

    /// Appends a command to the log and keeps its callback, or refuses it if this peer doesn't lead.
    ///
    /// TinyKV: `proposeRaftCommand`. Shipped: `Store::propose` in `raftstore/src/store.rs`.
    pub fn propose_raft_command(&mut self, command: &Command, callback: Callback) {
        match self.raw.propose(command.encode()) {
            Ok(Proposed::Appended(at)) => self.proposals.push(Proposal { at, callback }),
            Ok(Proposed::Forwarded(_)) => unreachable!("forwarding is disabled"),
            Err(_) => callback(Answer::NotLeader { leader: self.raw.leader() }),
        }
    }

    /// Carries out one `Ready`: sends its messages, persists its write, and applies its entries.
    ///
    /// TinyKV: `HandleRaftReady`. Shipped: `Store::ready` in `raftstore/src/store.rs`.
    pub fn handle_raft_ready(&mut self) {
        let ready = self.raw.ready();

        // These promise nothing about the disk, so followers can write in parallel (T§10.2.1).
        self.io.send(ready.messages);

        if let Some(mut write) = ready.write {
            self.io.write(&mut write);
            if write.must_sync() {
                self.io.sync();
            }

            if let Some(snapshot) = write.snapshot() {
                self.state = State::decode(&snapshot.data);
                self.notify(snapshot.meta.last, Source::Snapshot);
            }

            // Votes and acknowledgements must survive a crash, so Raft only releases them now.
            let promises = self.raw.persisted(write.synced());
            self.io.send(promises);
        }

        if let Some(apply) = ready.apply {
            for entry in apply.entries().iter() {
                // A new leader's empty entry has no command, but it decides proposals too.
                let command = Command::decode(&entry.entry.data);
                let response = command.map(|command| self.apply_command(entry.id, command));
                self.notify(entry.id, Source::Entry(response));
            }

            let last = apply.entries().last().expect("there is at least one entry");
            self.raw.applied(apply.done()).expect("the members never change");
            self.compact_log(last);
        }
    }

    /// Executes the command of the committed entry `at`.
    ///
    /// Shipped: `KvRegion::apply` in `kv/db/src/machine/apply.rs`.
    fn apply_command(&mut self, at: LogId, command: Command) -> Response {
        match command {
            Command::Get(key) => Response::Get(self.state.0.get(&key).copied()),
            Command::Put(key, value) => {
                self.state.0.insert(key, value);
                Response::Put
            }
            Command::Delete(key) => {
                self.state.0.remove(&key);
                Response::Delete
            }
            Command::Snap => Response::Snap(self.state.clone()),
            Command::CompactLog(index) => {
                self.compact_to = self.compact_to.max(index.min(at.index));
                Response::CompactLog
            }
        }
    }

    /// Answers the proposals whose outcome is known, now that the state machine has reached `last`.
    ///
    /// TinyKV leaves this step to `HandleRaftReady`, and only provides `NotifyStaleReq`.
    /// Shipped: `Proposals::applied` and `Proposals::overtaken` in `raftstore/src/proposals.rs`.
    fn notify(&mut self, last: LogId, source: Source) {
        // Terms never decrease along a log, so no entry of an earlier term can follow `last`.
        // Losing the leadership decides nothing: the next leader may still commit the entry.
        let is_decided = |at: LogId| at.index <= last.index || at.term < last.term;

        for Proposal { at, callback } in self.proposals.extract_if(.., |it| is_decided(it.at)) {
            callback(match &source {
                Source::Entry(Some(response)) if at == last => Answer::Done(response.clone()),
                Source::Snapshot if at.index <= last.index => Answer::Unknown,
                _ => Answer::StaleCommand,
            });
        }
    }

    /// Discards the log up to `compact_to`, once Raft knows that the state has reached `last` (§7).
    fn compact_log(&mut self, last: LogId) {
        // These members belong to the applied state, while `membership` can be ahead of it.
        let Some(SnapshotMeta { conf_state, .. }) = self.raw.snapshot_meta() else { return };

        if self.raw.compact(self.compact_to).is_ok() {
            // A restart and a lagging follower need a snapshot in place of these entries.
            let meta = SnapshotMeta { last, conf_state };
            self.io.compact(self.compact_to, Snapshot { meta, data: self.state.encode() });
        }
    }
}

impl Command {
    pub fn encode(&self) -> Bytes {
        match self {
            Command::Get(key) => format!("get {key}").into(),
            Command::Put(key, value) => format!("put {key} {value}").into(),
            Command::Delete(key) => format!("delete {key}").into(),
            Command::Snap => "snap".into(),
            Command::CompactLog(index) => format!("compact {index}").into(),
        }
    }

    pub fn decode(data: &[u8]) -> Option<Command> {
        match str::from_utf8(data).ok()?.split_whitespace().collect::<Vec<_>>()[..] {
            ["get", key] => Some(Command::Get(key.parse().ok()?)),
            ["put", key, value] => Some(Command::Put(key.parse().ok()?, value.parse().ok()?)),
            ["delete", key] => Some(Command::Delete(key.parse().ok()?)),
            ["snap"] => Some(Command::Snap),
            ["compact", index] => Some(Command::CompactLog(index.parse().ok()?)),
            _ => None,
        }
    }
}

/// The state machine. Its snapshot has a line such as `x 2` for each key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State(pub BTreeMap<char, u64>);

impl State {
    fn encode(&self) -> Bytes {
        self.0.iter().flat_map(|(key, value)| format!("{key} {value}\n").into_bytes()).collect()
    }

    pub fn decode(data: &[u8]) -> State {
        let text = String::from_utf8_lossy(data);
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        State(pairs.filter_map(|(key, value)| key.parse().ok().zip(value.parse().ok())).collect())
    }
}

// ---- Three peers and a client ----

const HELP: &str = "Commands: get K, put K N, delete K, snap, compact N (K is a letter, N a number)
Faults: cut (isolates the peer that was asked last), heal, restart (all peers)";

const TOUR: &str = "put x 1, put y 2, snap, delete x, get x, cut, put y 3, heal, get y, \
                    cut, put y 4, compact 9, heal, restart, snap";

fn main() {
    let lines: Box<dyn Iterator<Item = Vec<u8>>> = match std::env::args_os().nth(1) {
        Some(_) => Box::new(std::io::stdin().lock().split(b'\n').map_while(Result::ok)),
        None => Box::new(TOUR.split(", ").inspect(|line| println!("{line}")).map(Vec::from)),
    };
    println!("{HELP}\n");

    let (network, inbox) = channel();
    let ids = [1, 2, 3].map(|id| NodeId::new(id).expect("not zero"));
    let disks = ids.map(|id| (id, MemStorage::with_conf_state(ConfState::of_voters(ids))));
    let start = |(id, disk): &(NodeId, MemStorage)| {
        Peer::new(*id, disk.clone(), Box::new(InMemory(disk.clone(), network.clone())))
    };
    let mut peers = disks.each_ref().map(start);
    let (mut asked, mut cut_off) = (0, None);
    run(&mut peers, &inbox, cut_off);

    for line in lines {
        match (String::from_utf8_lossy(&line).trim(), Command::decode(&line)) {
            (_, Some(command)) => asked = ask(&mut peers, asked, command),
            ("cut", _) => {
                // No time passes, so a leader still takes the next command.
                cut_off = Some(ids[asked]);
                continue;
            }
            ("heal", _) => cut_off = None,
            ("restart", _) => peers = disks.each_ref().map(start),
            (text, None) => eprintln!("{text:?} is not a command.\n{HELP}"),
        }
        run(&mut peers, &inbox, cut_off);
    }
}

/// Offers a command to the peers in turn, and returns the one that takes it. Prints each answer.
fn ask(peers: &mut [Peer], first: usize, command: Command) -> usize {
    let taker = (first..peers.len()).chain(0..first).find(|&at| {
        let (id, (client, answers)) = (peers[at].raw.id(), channel());
        let callback = move |answer| {
            println!("    {id:?} answers {command:?}: {answer:?}");
            _ = client.send(answer);
        };
        peers[at].propose_raft_command(&command, Box::new(callback));
        !matches!(answers.try_recv(), Ok(Answer::NotLeader { .. }))
    });
    taker.unwrap_or(first)
}

/// Runs for several election timeouts, without the messages of `cut_off`.
fn run(peers: &mut [Peer], inbox: &Receiver<Message>, cut_off: Option<NodeId>) {
    for _ in 0..100 {
        for peer in peers.iter_mut() {
            peer.raw.tick();
            while peer.raw.has_ready() {
                peer.handle_raft_ready();
            }
        }

        for message @ Message { from, to, .. } in inbox.try_iter() {
            let arrives = cut_off != Some(from) && cut_off != Some(to);
            if matches!(message.body, Body::InstallSnapshot { .. }) {
                peers[from.get() as usize - 1].raw.report_snapshot(to, arrives);
            }
            if arrives {
                peers[to.get() as usize - 1].raw.step(message).expect("a valid message");
            }
        }
    }
}

/// A disk that never crashes, and a network.
struct InMemory(MemStorage, Sender<Message>);

impl Io for InMemory {
    fn write(&mut self, write: &mut Write) {
        self.0.write(write).expect("snapshots only get newer");
    }

    fn sync(&mut self) {}

    fn compact(&mut self, to: Index, snapshot: Snapshot) {
        _ = self.0.compact(to); // The entries may be gone already.
        self.0.set_snapshot(snapshot);
    }

    fn send(&mut self, messages: Vec<Message>) {
        messages.into_iter().for_each(|message| _ = self.1.send(message));
    }
}
