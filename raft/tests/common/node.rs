//! A server with its disk and state machine.
//!
//! [`Node::settle`] normally does all the work and returns the messages to send. With `hold_writes`
//! or `hold_applies`, a test decides when each write or apply is complete.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::{
    Apply, Body, ConfChangeError, ConfState, Config, Entries, Entry, EntryKind, Index, LogId,
    MemStorage, Message, NodeId, Progress, RawNode, ReadState, Ready, RoleKind, Snapshot,
    SnapshotMeta, StepError, Storage, Term, Write,
};

use super::build::{grant, id};
use super::watch::Sight;

/// A server that still has work after this many `Ready`s is in a loop.
const READIES_MAX: u32 = 100_000;

/// What a server has done since it was last checked.
pub enum News {
    Restarted,
    /// These entries are on its disk, after one of this term.
    Stored(Option<Term>, Entries),
    Applied(Entries),
    Read(ReadState),
}

pub struct Node {
    pub raw: RawNode,
    pub storage: MemStorage,
    pub config: Config,
    /// Since the last snapshot.
    pub applied: BTreeMap<Index, (Term, Entry)>,
    pub last_applied: LogId,
    /// A hash of all applied entries, used to compare servers.
    pub digest: u64,
    /// The hash at each index (also part of snapshots).
    digests: BTreeMap<Index, u64>,
    pub conf_states: BTreeMap<Index, ConfState>,
    pub refusals: Vec<ConfChangeError>,
    pub reads: Vec<ReadState>,
    pub hold_writes: bool,
    pub hold_applies: bool,
    pub writes: VecDeque<Write>,
    pub applies: VecDeque<Apply>,
    /// The state machine survives a restart.
    pub keeps_state: bool,
    pub news: Vec<News>,
}

/// Adds an entry to the hash (FNV).
fn digest(before: u64, at: LogId, entry: &Entry) -> u64 {
    let numbers = at.term.to_le_bytes().into_iter().chain(at.index.to_le_bytes());
    numbers.chain(entry.data.iter().copied()).fold(before ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

impl Node {
    pub fn start(config: Config, storage: MemStorage) -> Node {
        let raw = RawNode::new(config.clone(), Box::new(storage.clone())).expect("a good start");
        let mut node = Node {
            raw,
            storage,
            config,
            applied: BTreeMap::new(),
            last_applied: LogId::ZERO,
            digest: 0,
            digests: BTreeMap::new(),
            conf_states: BTreeMap::new(),
            refusals: Vec::new(),
            reads: Vec::new(),
            hold_writes: false,
            hold_applies: false,
            writes: VecDeque::new(),
            applies: VecDeque::new(),
            keeps_state: false,
            news: Vec::new(),
        };
        node.load();
        node.show(Sight::Started);
        node
    }

    /// Restores the state machine from the last snapshot.
    fn load(&mut self) {
        let conf_state = self.raw.membership().conf_state();
        let compacted = self.storage.compacted();
        let data = self.storage.snapshot().map(|s| s.data).unwrap_or_default();
        self.install(compacted, conf_state, &data);
        self.note_stored(compacted.index + 1);
    }

    /// Tells the checks what the disk has from this index on.
    fn note_stored(&mut self, first: Index) {
        let (compacted, end) = (self.storage.compacted(), self.storage.last().index + 1);
        let from = first.saturating_sub(1).max(compacted.index + 1);
        if let Ok(entries) = self.storage.entries(from..end, u64::MAX) {
            let prev = (from == compacted.index + 1).then_some(compacted.term);
            self.news.push(News::Stored(prev, entries));
        }
    }

    fn install(&mut self, last: LogId, conf_state: ConfState, data: &Bytes) {
        let digest =
            data.get(..8).and_then(|raw| raw.try_into().ok()).map_or(0, u64::from_le_bytes);
        self.digest = digest;
        self.digests.insert(last.index, digest);
        self.last_applied = last;
        self.applied.clear();
        self.conf_states.insert(last.index, conf_state);
    }

    /// Cuts the power and restarts the server, without any unsynced data.
    pub fn restart(&mut self) {
        self.writes.clear();
        self.applies.clear();
        self.reads.clear();
        self.news.push(News::Restarted);
        if self.keeps_state {
            self.config.applied = self.last_applied.index;
            self.storage.set_members(&self.meta(self.last_applied));
        }

        let storage = Box::new(self.storage.clone());
        self.raw = RawNode::new(self.config.clone(), storage).expect("the state on disk is valid");
        if !self.keeps_state {
            self.load();
        }
        self.show(Sight::Restarted);
    }

    // ---- Inputs ----

    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        self.show(Sight::Receives(&message));
        let stepped = self.raw.step(message);
        self.show(Sight::Received);
        stepped
    }

    /// Delivers a message, and panics if it isn't accepted.
    pub fn take(&mut self, message: Message) {
        self.step(message).expect("a valid message");
    }

    /// Like `take`, and returns the messages sent in response.
    pub fn ask(&mut self, message: Message) -> Vec<Message> {
        self.take(message);
        self.settle()
    }

    pub fn tick(&mut self, ticks: u32) -> Vec<Message> {
        let mut messages = Vec::new();
        for _ in 0..ticks {
            self.raw.tick();
            self.show(Sight::Ticked);
            messages.extend(self.settle());
        }
        messages
    }

    /// Makes the server campaign, and gives it everyone's votes.
    pub fn win(&mut self) {
        self.stand();
        let (me, term) = (self.raw.id().get(), self.raw.term());
        let pre = self.raw.role() == RoleKind::PreCandidate;
        assert!(!pre, "with pre-vote, elect through the network");
        let voters: Vec<NodeId> = self.raw.membership().voters.voters().collect();
        for voter in voters.into_iter().filter(|voter| voter.get() != me) {
            self.take(grant(voter.get(), me, term, true));
            self.settle();
        }
        assert_eq!(self.raw.role(), RoleKind::Leader);
    }

    /// Makes the server campaign, and returns its vote requests.
    pub fn stand(&mut self) -> Vec<Message> {
        self.raw.campaign();
        self.settle()
    }

    // ---- Output ----

    /// Does all the work, and returns the messages to send.
    pub fn settle(&mut self) -> Vec<Message> {
        self.show(Sight::Changed);
        let mut messages = Vec::new();
        for _ in 0..READIES_MAX {
            if !self.raw.has_ready() {
                return messages;
            }
            let ready = self.raw.ready();
            messages.extend(self.work(ready));
        }
        panic!("{:?} never comes to rest: it always has another Ready", self.raw.id());
    }

    /// Processes a `Ready` (except for what the test wants to delay), and returns the
    /// messages to send.
    pub fn work(&mut self, ready: Ready) -> Vec<Message> {
        self.show(Sight::Ready(&ready));
        let Ready { mut messages, write, apply, reads, .. } = ready;
        self.news.extend(reads.iter().cloned().map(News::Read));
        self.reads.extend(reads);
        if let Some(write) = write {
            self.writes.push_back(write);
            if !self.hold_writes {
                messages.extend(self.persist());
            }
        }
        if let Some(apply) = apply {
            self.applies.push_back(apply);
            if !self.hold_applies {
                self.apply();
            }
        }
        messages
    }

    /// Completes the next write, and returns the messages that were waiting for it.
    pub fn persist(&mut self) -> Vec<Message> {
        let Some(mut write) = self.writes.pop_front() else { return Vec::new() };
        let first = write.entries().first();
        self.storage.write(&mut write).expect("a snapshot is newer than what is stored");
        first.into_iter().for_each(|first| self.note_stored(first));
        if let Some(snapshot) = write.snapshot() {
            let meta = &snapshot.meta;
            self.install(meta.last, meta.conf_state.clone(), &snapshot.data);
        }
        let released = self.raw.persisted(write.synced());
        self.show(Sight::Written(&released));
        released
    }

    /// Completes all writes, and returns the messages that were waiting for them.
    pub fn persist_all(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        loop {
            while !self.writes.is_empty() {
                messages.extend(self.persist());
            }
            messages.extend(self.settle());
            if self.writes.is_empty() {
                return messages;
            }
        }
    }

    /// Applies the next batch of entries.
    pub fn apply(&mut self) {
        let Some(apply) = self.applies.pop_front() else { return };
        for e in apply.entries().iter() {
            // Already part of a snapshot.
            if e.id.index <= self.last_applied.index {
                continue;
            }
            assert_eq!(e.id.index, self.last_applied.index + 1, "applied in order, without a gap");
            self.digest = digest(self.digest, e.id, e.entry);
            self.digests.insert(e.id.index, self.digest);
            self.applied.insert(e.id.index, (e.id.term, e.entry.clone()));
            self.last_applied = e.id;
        }
        let last = apply.entries().last().expect("an apply is not empty").index;
        self.news.push(News::Applied(apply.entries().clone()));
        match self.raw.applied(apply.done()) {
            Ok(None) => {}
            Ok(Some(conf_state)) => {
                self.conf_states.insert(last, conf_state);
            }
            Err(e) => {
                // Other changes of the same batch may have taken effect.
                let meta = self.raw.snapshot_meta();
                self.conf_states.extend(meta.map(|it| (it.last.index, it.conf_state)));
                self.refusals.push(e);
            }
        }
        self.show(Sight::Changed);
    }

    pub fn apply_all(&mut self) {
        while !self.applies.is_empty() {
            self.apply();
        }
    }

    /// Creates a snapshot at `to`, and compacts the log up to there.
    pub fn compact(&mut self, to: Index) {
        let term = self.raw.term_at(to).expect("in the log");
        let digest = self.digests.get(&to).expect("applied");
        let meta = self.meta(LogId::new(term, to));
        let data = Bytes::copy_from_slice(&digest.to_le_bytes());
        self.storage.set_snapshot(Snapshot { meta, data });
        self.storage.compact(to).expect("in the log");
        self.raw.compact(to).expect("applied");
    }

    fn meta(&self, last: LogId) -> SnapshotMeta {
        let known = self.conf_states.range(..=last.index).next_back();
        SnapshotMeta { last, conf_state: known.expect("the initial configuration").1.clone() }
    }

    // ---- Questions ----

    pub fn progress(&self, of: u64) -> Progress {
        let status = self.raw.status();
        let found = status.progress.iter().find(|(member, _)| *member == id(of));
        found.expect("the leader knows every member").1.clone()
    }

    pub fn terms(&self) -> Vec<Term> {
        let first = self.raw.compacted().index + 1;
        (first..=self.raw.last().index).map(|i| self.raw.term_at(i).expect("no gap")).collect()
    }

    /// Returns the payloads of all applied entries, leaving out empty ones.
    pub fn said(&self) -> Vec<String> {
        let said = self.applied.values().filter(|(_, entry)| entry.kind == EntryKind::Normal);
        let said = said.map(|(_, entry)| String::from_utf8_lossy(&entry.data).into_owned());
        said.filter(|text| !text.is_empty()).collect()
    }
}

pub fn of_kind(messages: &[Message], kind: super::Kind) -> Vec<Message> {
    messages.iter().filter(|m| super::Kind::of(&m.body) == kind).cloned().collect()
}

pub fn bodies_to(messages: &[Message], to: u64) -> Vec<Body> {
    messages.iter().filter(|m| m.to == id(to)).map(|m| m.body.clone()).collect()
}
