//! A server with its disk and state machine. Everything is checked after each step.

use std::collections::VecDeque;

use raft::{
    Apply, Config, HardState, Index, InitialState, LogId, MemStorage, Message, NodeId, RawNode,
    Ready, Snapshot, SnapshotMeta, Storage, StorageError, Terms, Write, Written,
};
use raftkv_refute::rig::safety::Safety;

use crate::read_faults::{FaultyStorage, ReadFaults};

/// A server, and the work that it's waiting for.
pub(super) struct FuzzHost {
    pub(super) raw: RawNode,
    config: Config,
    disk: FaultyStorage<MemStorage>,
    writes: VecDeque<Write>,
    written: Vec<Written>,
    applies: VecDeque<Apply>,
    seen: HardState,
    applied: Index,
    /// Only this server's history since its start, because forged messages may part it from the others.
    safety: Safety,
}

impl FuzzHost {
    pub(super) fn new(config: Config, log: MemStorage) -> Result<FuzzHost, String> {
        let disk = FaultyStorage::new(log);
        let raw =
            RawNode::new(config.clone(), Box::new(disk.clone())).map_err(|e| e.to_string())?;
        Ok(FuzzHost {
            seen: raw.hard_state(),
            applied: raw.applied_index(),
            raw,
            config,
            disk,
            writes: VecDeque::new(),
            written: Vec::new(),
            applies: VecDeque::new(),
            safety: Safety::default(),
        })
    }

    pub(super) fn id(&self) -> NodeId {
        self.raw.id()
    }

    /// Sets whether reads from the disk fail.
    pub(super) fn set_disk_fails(&self, fails: bool) {
        let error: fn() -> _ = || StorageError::Other("the disk does not answer".into());
        let fault = fails.then_some(error);
        self.disk.set_faults(ReadFaults { entries: fault, snapshot: fault });
    }

    /// Cuts the power and restarts the server.
    pub(super) fn restart(&mut self) -> Result<(), String> {
        let on_disk = self.disk.inner.hard_state();
        *self = FuzzHost::new(self.config.clone(), self.disk.inner.clone())
            .map_err(|e| format!("a server cannot start with its own disk: {e}"))?;
        if (self.seen.term, self.seen.vote) != (on_disk.term, on_disk.vote) {
            return Err("term and vote are not those on disk".into());
        }
        Ok(())
    }

    // ---- Output ----

    pub(super) fn ready(&mut self) -> Vec<Message> {
        let Ready { messages, write, apply, .. } = self.raw.ready();
        self.writes.extend(write);
        self.applies.extend(apply);
        messages
    }

    pub(super) fn write(&mut self) {
        let Some(write) = self.writes.pop_front() else { return };
        if let Some(snapshot) = write.snapshot() {
            // The server's own snapshot may be newer.
            let _ = self.disk.inner.apply_snapshot(snapshot.clone());
        }
        self.disk.inner.append(write.entries());
        if let Some(hard_state) = write.hard_state() {
            self.disk.inner.set_hard_state(hard_state);
        }
        self.written.push(write.synced());
    }

    /// Completes one of the pending writes, and returns the messages that were waiting for it.
    pub(super) fn report(&mut self, which: usize) -> Vec<Message> {
        if self.written.is_empty() {
            return Vec::new();
        }
        let written = self.written.swap_remove(which % self.written.len());
        self.raw.persisted(written)
    }

    /// Applies the next entries. Membership changes may take effect early, or be rejected.
    pub(super) fn apply(&mut self, ahead: bool, refuse: bool) {
        let Some(mut apply) = self.applies.pop_front() else { return };
        if refuse && let Some(first) = apply.entries().first() {
            apply.refuse(first);
        }
        if ahead {
            // An impossible change is an error.
            let _ = self.raw.apply_conf_change(&mut apply);
        }
        let _ = self.raw.applied(apply.done());
    }

    /// Compacts the log. If the state machine is ahead, the disk may still have a different entry
    /// at this index.
    pub(super) fn compact(&mut self, to: Index) {
        let Ok(last) = self.raw.compact(to) else { return };
        let log = &self.disk.inner;
        if last.index == self.raw.applied_index() && self.has_on_disk(last) {
            let meta = SnapshotMeta { last, conf_state: self.raw.membership().conf_state() };
            log.set_snapshot(Snapshot { meta, data: bytes::Bytes::new() });
            // Fails if it's already compacted up to there.
            let _ = log.compact(last.index);
        }
    }

    fn has_on_disk(&self, id: LogId) -> bool {
        let Ok(InitialState { compacted, terms, last, .. }) = self.disk.inner.initial_state()
        else {
            return false;
        };
        Terms::from_runs(compacted, &terms, last).is_some_and(|terms| terms.matches(id))
    }

    // ---- Checks ----

    pub(super) fn check(&mut self) -> Result<(), String> {
        let (before, now) = (self.seen, self.raw.hard_state());
        let wrong = |what: &str| Err(format!("{what}: {before:?}, then {now:?}"));
        if now.term < before.term {
            return wrong("the term falls");
        }
        if now.term == before.term && before.vote.is_some() && now.vote != before.vote {
            return wrong("a second vote in a term");
        }
        if now.commit < before.commit || self.raw.applied_index() < self.applied {
            return wrong("the commit index or the applied index falls");
        }
        let (applied, last) = (self.raw.applied_index(), self.raw.last().index);
        if applied > now.commit || now.commit > last || self.raw.compacted().index > now.commit {
            return wrong("applied ≤ commit ≤ last, compacted ≤ commit");
        }
        let checked = self.safety.leads(&self.raw).and_then(|()| self.safety.commits(&self.raw));
        checked.map_err(|violation| violation.to_string())?;
        (self.seen, self.applied) = (now, applied);
        Ok(())
    }

    /// The leader's view of its followers must make sense.
    pub(super) fn check_progress(&self) -> Result<(), String> {
        let last = self.raw.last().index;
        for (id, pr) in self.raw.status().progress {
            if pr.matched >= pr.next || pr.matched > last {
                return Err(format!("{id}: match {} next {} last {last}", pr.matched, pr.next));
            }
        }
        Ok(())
    }
}
