//! A whole peer: propose a command, handle each `Ready`, apply the entry, and notify the client.
//!
//! This is TinyKV's project 2B on the `raft` crate alone. `cargo run -p raft --example peer` shows
//! each of the four answers, and `docs/write.md` follows the same steps through the real store.

#![allow(missing_docs, clippy::must_use_candidate, reason = "this is not a library")]

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;
use raft::{
    ConfState, Config, LogId, MemStorage, Message, NodeId, Proposed, RawNode, Snapshot,
    SnapshotMeta, Storage, Write,
};

/// The outcome of a command. After `NotLeader` or `StaleCommand`, the client may safely retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It was applied, and `old` is the value that it replaced.
    Done { old: Option<u64> },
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
#[derive(Clone, Copy)]
enum Source {
    Entry { old: Option<u64> },
    Snapshot,
}

/// A peer's disk and network.
pub trait Io {
    /// Stores the snapshot, entries and hard state of a write. A crash loses them until `sync`.
    fn write(&mut self, write: &mut Write);
    /// Makes all earlier writes durable.
    fn sync(&mut self);
    /// Durably replaces the log up to the snapshot's last entry with the snapshot.
    fn compact(&mut self, snapshot: Snapshot);
    /// Sends messages, any of which may be lost.
    fn send(&mut self, messages: Vec<Message>);
}

/// A replica. Its driver passes ticks and messages to `raw`, and calls `handle_raft_ready` after
/// each input until `raw` has no more work.
pub struct Peer {
    pub raw: RawNode,
    pub state: State,
    proposals: Vec<Proposal>,
    io: Box<dyn Io>,
}

impl Peer {
    /// Starts a peer from the log in `storage`, which `io` writes to.
    pub fn new(id: NodeId, storage: MemStorage, io: Box<dyn Io>) -> Peer {
        let snapshot = storage.snapshot().unwrap_or_default();
        let applied = snapshot.meta.last.index;

        // A follower that forwarded a command would never learn the position of its entry.
        let config = Config { applied, disable_proposal_forwarding: true, ..Config::new(id) };
        let raw = RawNode::new(config, Box::new(storage)).expect("the log is consistent");
        Peer { raw, state: State::decode(&snapshot.data), proposals: Vec::new(), io }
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
                let old = self.state.apply(&entry.entry.data);
                self.notify(entry.id, Source::Entry { old });
            }
            self.raw.applied(apply.done()).expect("the members never change");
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
            callback(match source {
                Source::Entry { old } if at == last => Answer::Done { old },
                Source::Snapshot if at.index <= last.index => Answer::Unknown,
                _ => Answer::StaleCommand,
            });
        }
    }

    /// Replaces the applied entries, if any, with a snapshot (§7).
    pub fn compact(&mut self) {
        let Ok(last) = self.raw.compact(self.raw.applied_index()) else { return };
        let meta = SnapshotMeta { last, conf_state: self.raw.membership().conf_state() };
        self.io.compact(Snapshot { meta, data: self.state.encode() });
    }
}

/// The only command, which sets a key. In the log, it looks like `set x 2`.
pub struct Command {
    pub key: char,
    pub value: u64,
}

impl Command {
    pub fn encode(&self) -> Bytes {
        format!("set {} {}", self.key, self.value).into()
    }

    pub fn decode(data: &[u8]) -> Option<Command> {
        let (key, value) = str::from_utf8(data).ok()?.strip_prefix("set ")?.split_once(' ')?;
        Some(Command { key: key.parse().ok()?, value: value.parse().ok()? })
    }
}

/// The state machine. Its snapshot has one command a line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State(pub BTreeMap<char, u64>);

impl State {
    /// Applies an entry, and returns the key's old value. A new leader's empty entry does nothing.
    pub fn apply(&mut self, data: &[u8]) -> Option<u64> {
        let Command { key, value } = Command::decode(data)?;
        self.0.insert(key, value)
    }

    fn encode(&self) -> Bytes {
        let lines = self.0.iter().map(|(&key, &value)| Command { key, value }.encode());
        lines.collect::<Vec<_>>().join(&b'\n').into()
    }

    fn decode(data: &[u8]) -> State {
        let commands = data.split(|byte| *byte == b'\n').filter_map(Command::decode);
        State(commands.map(|Command { key, value }| (key, value)).collect())
    }
}

// ---- A run with three peers ----

fn main() {
    let (network, inbox) = channel();
    let ids = [1, 2, 3].map(|id| NodeId::new(id).expect("not zero"));
    let mut peers = ids.map(|id| {
        let storage = MemStorage::with_conf_state(ConfState::of_voters(ids));
        Peer::new(id, storage.clone(), Box::new(InMemory(storage, network.clone())))
    });

    let first = run(&mut peers, &inbox, None);
    println!("{first:?} leads.");
    set(&mut peers, first, 1);
    run(&mut peers, &inbox, None);
    set(&mut peers, ids[first.get() as usize % 3], 2);

    println!("\n{first:?} is cut off, but doesn't know it yet.");
    set(&mut peers, first, 3);
    let second = run(&mut peers, &inbox, Some(first));
    println!("{second:?} leads, and commits another entry at that index. {first:?} returns.");
    run(&mut peers, &inbox, None);

    println!("\n{second:?} is cut off.");
    set(&mut peers, second, 4);
    let third = run(&mut peers, &inbox, Some(second));
    peers.iter_mut().for_each(Peer::compact);
    println!("{third:?} leads, and compacts its log. {second:?} returns, and gets a snapshot.");
    run(&mut peers, &inbox, None);
}

/// Asks a peer to set `x`, and prints the answer when it comes.
fn set(peers: &mut [Peer], id: NodeId, value: u64) {
    println!("  set x {value} -> {id:?}");
    let callback = Box::new(move |answer| println!("  set x {value} <- {id:?}: {answer:?}"));
    peers[id.get() as usize - 1].propose_raft_command(&Command { key: 'x', value }, callback);
}

/// Runs for several election timeouts, without the messages of `cut_off`. Returns the leader.
fn run(peers: &mut [Peer], inbox: &Receiver<Message>, cut_off: Option<NodeId>) -> NodeId {
    for _ in 0..100 {
        for peer in peers.iter_mut() {
            peer.raw.tick();
            while peer.raw.has_ready() {
                peer.handle_raft_ready();
            }
        }
        for message in
            inbox.try_iter().filter(|it| ![Some(it.from), Some(it.to)].contains(&cut_off))
        {
            peers[message.to.get() as usize - 1].raw.step(message).expect("a valid message");
        }
    }
    peers.iter().find_map(|peer| peer.raw.leader()).expect("a majority is connected")
}

/// A disk that never crashes, and a network.
struct InMemory(MemStorage, Sender<Message>);

impl Io for InMemory {
    fn write(&mut self, write: &mut Write) {
        self.0.write(write).expect("snapshots only get newer");
    }

    fn sync(&mut self) {}

    fn compact(&mut self, snapshot: Snapshot) {
        self.0.compact(snapshot.meta.last.index).expect("applied entries are in the log");
        self.0.set_snapshot(snapshot);
    }

    fn send(&mut self, messages: Vec<Message>) {
        messages.into_iter().for_each(|message| _ = self.1.send(message));
    }
}
