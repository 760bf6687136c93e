//! The storage of a server.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::{
    ConfState, Entries, Index, InitialState, LogId, MemStorage, Snapshot, SnapshotMeta, Storage,
    StorageError, Write, Written,
};

/// An in-memory log, and the state machine. Clones refer to the same data.
///
/// The state machine just concatenates all commands. As in etcd's tests, snapshots from other
/// servers don't change the state machine, which may therefore be older than the log.
#[derive(Clone)]
pub(super) struct ScriptStorage {
    pub(super) log: MemStorage,
    machine: Arc<Mutex<(SnapshotMeta, Vec<u8>)>>,
}

impl ScriptStorage {
    /// Starts with a snapshot (if it isn't empty).
    pub(super) fn new(snapshot: &Snapshot) -> Result<ScriptStorage, StorageError> {
        let log = MemStorage::default();
        if *snapshot != Snapshot::default() {
            log.apply_snapshot(snapshot.clone())?;
        }
        Ok(ScriptStorage {
            log,
            machine: Arc::new(Mutex::new((snapshot.meta.clone(), snapshot.data.to_vec()))),
        })
    }

    pub(super) fn latest(&self) -> Snapshot {
        let (meta, data) = self.machine.lock().clone();
        Snapshot { meta, data: data.into() }
    }

    /// The last entry that was applied, and the members at that point.
    pub(super) fn last_applied(&self) -> SnapshotMeta {
        let latest = self.machine.lock().0.clone();
        let received = self.log.snapshot().map(|snapshot| snapshot.meta).unwrap_or_default();
        if latest.last.index < received.last.index { received } else { latest }
    }

    /// Stores everything in a write. It's an error if the snapshot isn't newer than the existing
    /// one, or if there are any entries with it, which never happens in etcd's tests.
    pub(super) fn store(&self, write: Write) -> Result<Written, String> {
        if let Some(state) = write.hard_state().filter(|state| !state.is_empty()) {
            self.log.set_hard_state(state);
        }
        match write.snapshot() {
            Some(_) if !write.entries().is_empty() => {
                return Err("can't apply snapshot and entries at the same time".to_owned());
            }
            Some(snapshot) => {
                self.log.apply_snapshot(snapshot.clone()).map_err(|e| e.to_string())?;
            }
            None => self.log.append(write.entries()),
        }
        Ok(write.synced())
    }

    /// Called when an entry was applied.
    pub(super) fn applied(&self, last: LogId, update: &[u8], conf_state: Option<ConfState>) {
        let (meta, data) = &mut *self.machine.lock();
        meta.last = last;
        if let Some(conf_state) = conf_state {
            meta.conf_state = conf_state;
        }
        data.extend_from_slice(update);
    }
}

impl Storage for ScriptStorage {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        let state = self.log.initial_state()?;
        Ok(InitialState { conf_state: self.last_applied().conf_state, ..state })
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        self.log.entries(range, bytes_max)
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        Ok(self.latest())
    }

    fn members_index(&self) -> Option<raft::Index> {
        None
    }
}
