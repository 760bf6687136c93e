//! A program around one server, with a storage that can fail.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use fastrand::Rng;
use raft::{
    Applied, Apply, Body, ConfState, Config, Entries, EntryKind, HardState, Index, InitialState,
    MemStorage, Message, NewError, Obstacle, RawNode, ReadState, Ready, Snapshot, Storage,
    StorageError, Write, Written,
};

use crate::common::safety;
use crate::draw::{Choices, Habits, Join, Resume};
use crate::history::{History, UNWANTED};

#[derive(Clone, Copy, Default)]
pub(crate) enum Fault {
    #[default]
    Error,
    Later,
    /// Returns fewer entries than would fit.
    Short,
}

#[derive(Clone, Default)]
pub(crate) struct Disk {
    pub(crate) log: MemStorage,
    /// See [`Habits::has_own_members`].
    own_members: Option<ConfState>,
    faults: Arc<Mutex<(Fault, u32)>>,
    choices: Choices,
    cache: Arc<Mutex<Cache>>,
}

/// What a storage keeps in memory.
#[derive(Default)]
struct Cache {
    /// A start can't wait for entries, so only later reads go to the background.
    has_started: bool,
    /// The first index of each read, or 0 for the snapshot.
    wanted: BTreeSet<Index>,
    fetched: BTreeSet<Index>,
    snapshot: Option<Snapshot>,
}

impl Disk {
    pub(crate) fn new(log: MemStorage) -> Disk {
        Disk { log, ..Disk::default() }
    }

    pub(crate) fn fail(&self, fault: Fault, reads: u32) {
        *self.faults.lock().expect("not poisoned") = (fault, reads);
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().expect("not poisoned")
    }

    /// Completes the reads in the background, and returns whether there were any.
    fn fetch(&self) -> bool {
        let Cache { has_started, wanted, fetched, .. } = &mut *self.cache();
        let were_any = !wanted.is_empty();
        fetched.append(wanted);
        *has_started = true;
        were_any
    }

    fn next_fault(&self, first: Index) -> Option<Fault> {
        let mut cache = self.cache();
        if self.choices.fetches_later && cache.has_started && !cache.fetched.contains(&first) {
            cache.wanted.insert(first);
            return Some(Fault::Later);
        }

        let (fault, reads) = &mut *self.faults.lock().expect("not poisoned");
        // Only a read that returns entries uses up its fetch. Otherwise, each error would cause the next.
        if *reads == 0 && first > self.log.compacted().index {
            cache.fetched.remove(&first);
        }
        *reads = reads.checked_sub(1)?;
        Some(*fault)
    }
}

impl Storage for Disk {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        let mut state = self.log.initial_state()?;
        state.conf_state = self.own_members.clone().unwrap_or(state.conf_state);
        if self.choices.reverses_voters {
            state.conf_state.voters.reverse();
            state.conf_state.voters_outgoing.reverse();
        }
        if self.choices.lists_each_term {
            let all = self.log.entries(state.compacted.index + 1..state.last + 1, u64::MAX)?;
            state.terms = all.iter().map(|it| it.id).collect();
        }
        Ok(state)
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        match self.next_fault(range.start) {
            Some(Fault::Error) => Err(StorageError::Other("a bad sector".into())),
            Some(Fault::Later) => Err(StorageError::Later),
            Some(Fault::Short) => self.log.entries(range, 0),
            None if self.choices.reads_one_entry => self.log.entries(range, 0),
            None => self.log.entries(range, bytes_max),
        }
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        match self.next_fault(0) {
            Some(Fault::Error) => Err(StorageError::Other("a bad sector".into())),
            Some(Fault::Later) => Err(StorageError::SnapshotUnavailable),
            _ if self.choices.keeps_snapshot => {
                let kept = &mut self.cache().snapshot;
                kept.take_if(|it| it.meta.last.index < self.log.compacted().index);
                Ok(kept.get_or_insert(self.log.snapshot()?).clone())
            }
            Some(Fault::Short) | None => self.log.snapshot(),
        }
    }

    fn members_index(&self) -> Option<Index> {
        self.log.members_index().filter(|_| self.own_members.is_none())
    }
}

pub(crate) struct Caller {
    pub(crate) raw: RawNode,
    pub(crate) config: Config,
    pub(crate) habits: Habits,
    pub(crate) disk: Disk,
    pub(crate) outbox: Vec<Message>,
    /// The state machine hangs.
    pub(crate) is_hung: bool,
    /// How far the state machine has got. The history has its contents.
    state: Index,
    /// The hard state that survives a power failure.
    synced: HardState,
    /// How far the storage may compact its log.
    released: Index,
    /// What was committed when each read began. Its position here is its context, so those begin
    /// again after a restart.
    reads: Vec<Index>,
    queues: Queues,
    random: Rng,
}

/// Unfinished work, which a restart loses.
#[derive(Default)]
struct Queues {
    ready: Ready,
    /// Each with the server's hard state at the time.
    writes: VecDeque<(Write, HardState)>,
    written: Vec<Written>,
    applies: VecDeque<Apply>,
    applied: Vec<Applied>,
    snapshots: Vec<Snapshot>,
}

impl Caller {
    pub(crate) fn new(config: Config, habits: Habits, log: MemStorage, random: Rng) -> Caller {
        let disk = Disk { choices: habits.choices, ..Disk::new(log) };
        Caller {
            raw: RawNode::new(config.clone(), Box::new(disk.clone())).expect("a first start"),
            config,
            habits,
            outbox: Vec::new(),
            is_hung: false,
            state: disk.log.compacted().index,
            synced: disk.log.hard_state(),
            released: 0,
            reads: Vec::new(),
            disk,
            queues: Queues::default(),
            random,
        }
    }

    pub(crate) fn restart(&mut self, history: &History) {
        let log = self.disk.log.clone();
        self.queues = Queues::default();
        self.reads.clear();
        log.set_hard_state(self.synced);
        *self.disk.cache() = Cache::default();
        if self.habits.choices.compacts_at_start {
            _ = log.compact(self.released);
        }
        if self.habits.resume != Resume::Applied {
            self.state = log.snapshot().unwrap_or_default().meta.last.index;
        }

        let applied = if self.habits.resume == Resume::StartOfLog { 0 } else { self.state };
        let index = applied.max(log.compacted().index);
        let members = history.snapshot_at(index).meta;
        self.disk.own_members = self.habits.has_own_members.then(|| members.conf_state.clone());

        // The crate's example joins with members, and saves them along with the state machine.
        let Habits { join, resume, saves_members, has_threads, .. } = self.habits;
        let follows_example = join != Join::Nothing && saves_members && !has_threads;
        for _ in 0..3 {
            let config = Config { applied, ..self.config.clone() };
            match RawNode::new(config, Box::new(self.disk.clone())) {
                Ok(raw) => return self.raw = raw,
                Err(why) if follows_example || resume != Resume::Applied => {
                    panic!("refused: {why}")
                }
                Err(NewError::MembersOutdated { .. }) => log.set_members(&members),
                Err(NewError::Storage(_)) => self.disk.fail(Fault::Error, 0),
                Err(why) => panic!("refused: {why}"),
            }
        }
        panic!("the server doesn't start, although its caller did what it was told");
    }

    pub(crate) fn read(&mut self, history: &History) {
        _ = self.raw.read_index(self.reads.len().to_le_bytes().to_vec().into());
        self.reads.push(history.safety.last_committed());
    }

    /// Does what each obstacle asks for.
    pub(crate) fn remove_obstacles(&mut self, history: &History) {
        for obstacle in self.raw.obstacles() {
            match obstacle {
                Obstacle::MembersUnknown => {
                    let is_founded_by_entries = history.members_at(0).members().next().is_none();
                    let is_expected = match is_founded_by_entries {
                        // It hasn't received those entries yet, or has compacted them unsaved.
                        true if self.raw.applied_index() == 0 => self.raw.commit() == 0,
                        true => self.disk.log.snapshot().is_err() && self.raw.compacted().index > 0,
                        false => self.habits.join == Join::Nothing,
                    };
                    assert!(is_expected, "the server should know its members");
                    self.disk.log.set_members(&history.snapshot_at(history.last()).meta);
                    self.habits.has_own_members = false;
                    self.restart(history);
                }
                Obstacle::NotAMember => assert!(!self.raw.membership().contains(self.config.id)),
                Obstacle::SnapshotNeeded { .. } => {
                    let snapshot = self.snapshot(history);
                    snapshot.into_iter().for_each(|it| self.disk.log.set_snapshot(it));
                    self.disk.cache().snapshot = None;
                }
                _ => self.disk.fail(Fault::Error, 0),
            }
        }
    }

    // ---- The ready loop ----

    /// Runs the loop to its end. If threads `may_lag`, they leave some work for later.
    pub(crate) fn work(&mut self, history: &mut History, may_lag: bool) {
        let lags = may_lag && self.habits.has_threads;
        for _ in 0..1000 {
            while !self.queues.writes.is_empty() && (!lags || self.random.bool()) {
                self.write();
            }
            while !self.queues.written.is_empty() && (!lags || self.random.bool()) {
                self.report_write();
            }
            while !self.queues.applies.is_empty() && !self.is_hung && (!lags || self.random.bool())
            {
                self.apply(history);
            }
            while !self.queues.applied.is_empty() && (!lags || self.random.u8(..4) == 0) {
                self.report_apply();
            }
            if self.habits.choices.fetches_later
                && (!lags || self.random.bool())
                && self.disk.fetch()
            {
                self.raw.entries_fetched();
            }

            if !self.raw.has_ready() {
                return history.check(&self.raw);
            }
            self.take_ready();
        }
        panic!("the ready loop doesn't end");
    }

    fn take_ready(&mut self) {
        let Queues { ready, writes, applies, .. } = &mut self.queues;
        if self.habits.lends_ready {
            self.raw.ready_into(ready);
        } else {
            *ready = self.raw.ready();
        }
        if self.habits.choices.sends_current_state {
            ready.messages.iter_mut().for_each(|message| renew_snapshot(&self.raw, message));
        }
        self.outbox.append(&mut ready.messages);
        for ReadState { index, context } in ready.reads.drain(..) {
            let number = usize::from_le_bytes(context[..].try_into().expect("a number"));
            safety::read(self.raw.id(), index, self.reads[number]).expect("reads are fresh");
        }
        writes.extend(ready.write.take().map(|write| (write, self.raw.hard_state())));
        applies.extend(ready.apply.take());
    }

    fn write(&mut self) {
        let (mut write, hard_state) = self.queues.writes.pop_front().expect("there is one");
        if write.must_sync() || !self.habits.choices.skips_unsynced {
            self.disk.log.write(&mut write).expect("the storage takes every write");
        }
        if let Some(snapshot) = write.snapshot() {
            self.state = snapshot.meta.last.index;
        }
        if write.must_sync() {
            self.synced = self.disk.log.hard_state();
            assert_eq!(self.synced, hard_state, "a synced write leaves an old hard state");
        }
        self.queues.written.push(write.synced());
    }

    fn report_write(&mut self) {
        let written = &mut self.queues.written;
        if self.random.u8(..100) < self.habits.parts_percent {
            let parts = written.remove(0).reports();
            self.outbox.extend(parts.into_iter().filter_map(|part| self.raw.report(part)));
        } else {
            let any = written.remove(self.random.usize(..written.len()));
            let mut promises = self.raw.persisted(any);
            self.outbox.append(&mut promises);
            self.raw.recycle(promises);
        }
    }

    fn apply(&mut self, history: &mut History) {
        let mut apply = self.queues.applies.pop_front().expect("there is one");
        let switches_early = self.random.u8(..100) < self.habits.early_percent;
        history.apply(&self.raw, apply.entries());
        for it in apply.entries().clone().iter() {
            assert!(it.id.index <= self.state + 1, "entry {} is skipped", self.state + 1);
            self.state = self.state.max(it.id.index);

            if it.entry.data.ends_with(UNWANTED) {
                apply.refuse(it.id.index);
                if self.habits.resume == Resume::Applied {
                    self.disk.log.set_members(&history.snapshot_at(it.id.index).meta);
                }
            } else if it.entry.kind != EntryKind::Normal && switches_early {
                // Some changes are impossible, and the history skips them too.
                _ = self.raw.apply_conf_change(&mut apply);
            }
        }
        self.queues.applied.push(apply.done());
    }

    fn report_apply(&mut self) {
        let applied = &mut self.queues.applied;
        _ = self.raw.applied(applied.remove(self.random.usize(..applied.len())));
        if self.habits.saves_members
            && let Some(meta) = self.raw.snapshot_meta()
        {
            self.disk.log.set_members(&meta);
        }
    }

    // ---- Snapshots ----

    fn snapshot(&self, history: &History) -> Option<Snapshot> {
        let snapshot = Snapshot { meta: self.raw.snapshot_meta()?, ..Snapshot::default() };
        let index = Some(snapshot.meta.last.index).filter(|index| *index > 0)?;
        assert_eq!(snapshot, history.snapshot_at(index));
        Some(snapshot)
    }

    /// Takes a snapshot. Saves that or an earlier one, and compacts some of the entries before it.
    pub(crate) fn compact(&mut self, history: &History) {
        self.queues.snapshots.extend(self.snapshot(history));
        let unsaved = &mut self.queues.snapshots;
        if unsaved.is_empty() || self.habits.has_threads && self.random.bool() {
            return;
        }

        let snapshot = unsaved.remove(self.random.usize(..unsaved.len()));
        let last = snapshot.meta.last.index;
        let to = if self.random.bool() { last } else { self.random.u64(..=last) };
        // A durable state machine only needs a snapshot when a follower does.
        if self.habits.resume != Resume::Applied || self.random.bool() {
            self.disk.log.set_snapshot(snapshot);
        }

        self.released = self.released.max(to);
        if !self.habits.choices.never_compacts && !self.habits.choices.compacts_at_start {
            // The entries may be gone already.
            _ = self.disk.log.compact(to);
        }
        if !self.habits.compacts_quietly {
            _ = self.raw.compact(to);
        }
    }
}

/// Replaces the stored snapshot in a message with the current state, which isn't saved.
fn renew_snapshot(raw: &RawNode, message: &mut Message) {
    if let Body::InstallSnapshot { snapshot } = &mut message.body
        && let Some(meta) = raw.snapshot_meta()
        && meta.last.index > snapshot.meta.last.index
        && message.term == raw.term()
    {
        snapshot.meta = meta;
    }
}
