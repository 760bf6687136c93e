//! raft-rs (the `raft` crate): its core.

use crate::subject::*;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType, Snapshot};
use raft::storage::MemStorage;
use raft::{Config, GetEntriesContext, RaftState, RawNode, Storage};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

pub fn logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

/// The fastest settings that don't give anything up: commits travel with the next append (as in
/// TiKV), consecutive appends are merged, and there's no size limit, because it would mean
/// calculating the encoded size of every entry.
pub fn fast_config(id: u64) -> Config {
    Config {
        id,
        election_tick: 1_000_000,
        heartbeat_tick: 2,
        max_size_per_msg: u64::MAX,
        max_inflight_msgs: 256,
        skip_bcast_commit: true,
        batch_append: true,
        ..Default::default()
    }
}

/// TiKV's defaults: 1 MiB messages, 256 in flight, and commits travel with the next append.
pub fn tikv_config(id: u64) -> Config {
    Config { max_size_per_msg: 1 << 20, batch_append: false, pre_vote: true, ..fast_config(id) }
}

/// A storage that can also be written.
pub trait Store: Storage + Clone + 'static {
    fn make(voters: &[u64]) -> Self;
    fn append(&self, entries: Vec<Entry>);
    fn set_hard_state(&self, hs: HardState);
    fn set_commit(&self, commit: u64);
    fn compact(&self, to: u64);
}

impl Store for MemStorage {
    fn make(voters: &[u64]) -> Self {
        MemStorage::new_with_conf_state((voters.to_vec(), vec![]))
    }
    fn append(&self, entries: Vec<Entry>) {
        self.wl().append(&entries).unwrap();
    }
    fn set_hard_state(&self, hs: HardState) {
        self.wl().set_hardstate(hs);
    }
    fn set_commit(&self, commit: u64) {
        self.wl().mut_hard_state().set_commit(commit);
    }
    fn compact(&self, to: u64) {
        self.wl().compact(to).unwrap();
    }
}

/// Does less than `MemStorage`: there's no lock, and entries are moved rather than cloned. What
/// remains is the cost of raft-rs itself.
#[derive(Clone)]
pub struct Lean(Rc<RefCell<LeanCore>>);

pub struct LeanCore {
    hard: HardState,
    conf: ConfState,
    /// Index and term of the last entry that was dropped.
    base: (u64, u64),
    entries: VecDeque<Entry>,
}

impl Store for Lean {
    fn make(voters: &[u64]) -> Self {
        Lean(Rc::new(RefCell::new(LeanCore {
            hard: HardState::default(),
            conf: ConfState::from((voters.to_vec(), vec![])),
            base: (0, 0),
            entries: VecDeque::new(),
        })))
    }
    fn append(&self, entries: Vec<Entry>) {
        let mut c = self.0.borrow_mut();
        let keep = (entries[0].index - c.base.0 - 1) as usize;
        c.entries.truncate(keep);
        c.entries.extend(entries);
    }
    fn set_hard_state(&self, hs: HardState) {
        self.0.borrow_mut().hard = hs;
    }
    fn set_commit(&self, commit: u64) {
        self.0.borrow_mut().hard.commit = commit;
    }
    fn compact(&self, to: u64) {
        let mut c = self.0.borrow_mut();
        let n = (to.saturating_sub(c.base.0 + 1) as usize).min(c.entries.len());
        if n > 0 {
            c.base = (c.entries[n - 1].index, c.entries[n - 1].term);
            c.entries.drain(..n);
        }
    }
}

impl Storage for Lean {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let c = self.0.borrow();
        Ok(RaftState::new(c.hard.clone(), c.conf.clone()))
    }
    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let c = self.0.borrow();
        if low <= c.base.0 {
            return Err(raft::Error::Store(raft::StorageError::Compacted));
        }
        let lo = (low - c.base.0 - 1) as usize;
        let hi = (high - c.base.0 - 1) as usize;
        let mut v: Vec<Entry> = c.entries.range(lo..hi).cloned().collect();
        raft::util::limit_size(&mut v, max_size.into());
        Ok(v)
    }
    fn term(&self, idx: u64) -> raft::Result<u64> {
        let c = self.0.borrow();
        if idx == c.base.0 {
            return Ok(c.base.1);
        }
        if idx < c.base.0 {
            return Err(raft::Error::Store(raft::StorageError::Compacted));
        }
        c.entries
            .get((idx - c.base.0 - 1) as usize)
            .map(|e| e.term)
            .ok_or(raft::Error::Store(raft::StorageError::Unavailable))
    }
    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.0.borrow().base.0 + 1)
    }
    fn last_index(&self) -> raft::Result<u64> {
        let c = self.0.borrow();
        Ok(c.base.0 + c.entries.len() as u64)
    }
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        Err(raft::Error::Store(raft::StorageError::SnapshotTemporarilyUnavailable))
    }
}

/// How to propose the entries of a round.
#[derive(Clone, Copy, PartialEq)]
pub enum Propose {
    /// `RawNode::propose` for each entry, as documented.
    Each,
    /// One `MsgPropose` with all of them, which is the fastest way that the API allows.
    Many,
}

pub struct Cluster<S: Store> {
    nodes: Vec<(RawNode<S>, S)>,
    inbox: Vec<Vec<Message>>,
    spare: Vec<Message>,
    propose: Propose,
}

impl<S: Store> Cluster<S> {
    pub fn new(n: usize, propose: Propose, config: fn(u64) -> Config) -> Self {
        let log = &logger();
        let voters: Vec<u64> = (1..=n as u64).collect();
        let nodes = voters
            .iter()
            .map(|&id| {
                let store = S::make(&voters);
                (RawNode::new(&config(id), store.clone(), log).unwrap(), store)
            })
            .collect();
        let mut c = Cluster { nodes, inbox: vec![Vec::new(); n], spare: Vec::new(), propose };
        c.nodes[0].0.campaign().unwrap();
        c.pump();
        assert_eq!(c.nodes[0].0.raft.state, raft::StateRole::Leader);
        c
    }

    fn route(inbox: &mut [Vec<Message>], msgs: Vec<Message>) {
        for m in msgs {
            inbox[m.to as usize - 1].push(m);
        }
    }

    /// Delivers messages until the group is idle. Returns the number of entries that the
    /// leader has committed.
    fn pump(&mut self) -> u64 {
        let mut committed = 0;
        loop {
            let mut quiet = true;
            for i in 0..self.nodes.len() {
                let mut msgs =
                    std::mem::replace(&mut self.inbox[i], std::mem::take(&mut self.spare));
                let (node, store) = &mut self.nodes[i];
                for m in msgs.drain(..) {
                    node.step(m).unwrap();
                }
                self.spare = msgs;
                if !node.has_ready() {
                    continue;
                }
                quiet = false;
                let mut rd = node.ready();
                Self::route(&mut self.inbox, rd.take_messages());
                let done = rd.take_committed_entries();
                let mut n = done.len();
                drop(done);
                let entries = rd.take_entries();
                if !entries.is_empty() {
                    store.append(entries);
                }
                if let Some(hs) = rd.hs() {
                    store.set_hard_state(hs.clone());
                }
                Self::route(&mut self.inbox, rd.take_persisted_messages());
                let mut light = node.advance_append(rd);
                if let Some(commit) = light.commit_index() {
                    store.set_commit(commit);
                }
                Self::route(&mut self.inbox, light.take_messages());
                n += light.take_committed_entries().len();
                node.advance_apply();
                if i == 0 {
                    committed += n as u64;
                }
            }
            if quiet {
                return committed;
            }
        }
    }
}

impl<S: Store> CoreCluster for Cluster<S> {
    fn round(&mut self, payload: &[u8], batch: usize) -> u64 {
        let node = &mut self.nodes[0].0;
        match self.propose {
            Propose::Each => {
                for _ in 0..batch {
                    node.propose(Vec::new(), payload.to_vec()).unwrap();
                }
            }
            Propose::Many => {
                let mut m = Message::default();
                m.set_msg_type(MessageType::MsgPropose);
                m.from = 1;
                let mut entries = Vec::with_capacity(batch);
                for _ in 0..batch {
                    let mut e = Entry::default();
                    e.data = payload.to_vec().into();
                    entries.push(e);
                }
                m.entries = entries.into();
                node.step(m).unwrap();
            }
        }
        self.pump()
    }

    fn compact(&mut self) {
        // A follower that hasn't heard of the last commit still needs the entries after its own.
        let to = self.nodes.iter().map(|(n, _)| n.raft.raft_log.applied).min().unwrap();
        for (_, store) in &self.nodes {
            store.compact(to);
        }
    }
}

pub fn cores() -> Vec<(&'static str, MakeCore)> {
    vec![
        ("raft-rs", |n| Box::new(Cluster::<MemStorage>::new(n, Propose::Each, fast_config))),
        ("raft-rs-many", |n| Box::new(Cluster::<MemStorage>::new(n, Propose::Many, fast_config))),
        ("raft-rs-many-lean", |n| Box::new(Cluster::<Lean>::new(n, Propose::Many, fast_config))),
        ("raft-rs-tikv", |n| Box::new(Cluster::<MemStorage>::new(n, Propose::Each, tikv_config))),
    ]
}
