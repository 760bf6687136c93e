//! A disk that loses its unsynced writes in a crash.

use raft::{
    AppendReply, Body, ConfState, Entries, EntryRef, HardState, Index, LogId, MemStorage, Message,
    Snapshot, Storage,
};

/// What a disk held at its last sync.
#[derive(Clone, Default)]
pub(super) struct Durable {
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<Snapshot>,
    /// The last discarded entry. The snapshot may end later.
    pub(super) compacted: LogId,
    entries: Entries,
}

impl Durable {
    /// Copies everything that was written to `storage`.
    pub(super) fn of(storage: &MemStorage) -> Durable {
        let range = storage.compacted().index + 1..storage.last().index + 1;
        Durable {
            hard_state: storage.hard_state(),
            snapshot: storage.snapshot().ok(),
            compacted: storage.compacted(),
            entries: storage.entries(range, u64::MAX).expect("a log has no gaps"),
        }
    }

    /// Returns the storage that a peer finds when it starts.
    pub(super) fn recover(&self, members: ConfState) -> MemStorage {
        let storage = MemStorage::with_conf_state(members);
        if let Some(snapshot) = &self.snapshot {
            let mut start_of_log = snapshot.clone();
            start_of_log.meta.last = self.compacted;
            storage.apply_snapshot(start_of_log).expect("the storage is empty");
            storage.set_snapshot(snapshot.clone());
        }
        storage.append(&self.entries);
        storage.set_hard_state(self.hard_state);
        storage
    }

    pub(super) fn last(&self) -> LogId {
        self.entries.last().unwrap_or(self.compacted)
    }

    pub(super) fn entry(&self, index: Index) -> Option<EntryRef<'_>> {
        self.entries.get(index)
    }

    /// Returns what a message promises, if a crash would break that promise. `written` is the end
    /// of the log with its unsynced part.
    pub(super) fn broken_promise(&self, message: &Message, written: LogId) -> Option<String> {
        let HardState { term, vote, .. } = self.hard_state;
        if term > message.term {
            return None;
        }

        let has_term = term == message.term;
        match message.body {
            Body::RequestVoteReply { pre: false, granted: true, .. } => {
                let is_kept = has_term && vote == Some(message.to);
                (!is_kept).then(|| format!("its vote for {:?}", message.to))
            }
            Body::AppendEntriesReply(AppendReply::Accepted { index: index @ 1.., .. }) => {
                let is_kept = has_term && self.last() == written && index <= written.index;
                (!is_kept).then(|| format!("its log up to entry {index}"))
            }
            _ => None,
        }
    }
}
