//! The one history that all servers must agree on.

use bytes::Bytes;
use raft::{
    ConfChange, Entries, EntryKind, EntryRef, Index, LogId, Membership, RawNode, Snapshot,
    SnapshotMeta,
};

use crate::common::safety::Safety;

/// All callers refuse a membership change with this context.
pub(crate) const UNWANTED: &[u8] = b"unwanted";

pub(crate) struct History {
    /// The applied entry at each index from 0 on, and the members after it.
    steps: Vec<(LogId, Membership)>,
    pub(crate) safety: Safety,
}

impl History {
    /// Begins with `members` in effect up to `start`.
    pub(crate) fn new(members: &Membership, start: Index) -> History {
        let step = |index: Index| (LogId::new(index.min(1), index), members.clone());
        History { steps: (0..=start).map(step).collect(), safety: Safety::default() }
    }

    pub(crate) fn last(&self) -> Index {
        self.steps.len() as Index - 1
    }

    pub(crate) fn members(&self) -> &Membership {
        self.members_at(self.last())
    }

    pub(crate) fn members_at(&self, index: Index) -> &Membership {
        &self.steps[index as usize].1
    }

    pub(crate) fn snapshot_at(&self, index: Index) -> Snapshot {
        let (last, members) = &self.steps[index as usize];
        let meta = SnapshotMeta { last: *last, conf_state: members.conf_state() };
        Snapshot { meta, data: Bytes::new() }
    }

    pub(crate) fn apply(&mut self, raw: &RawNode, entries: &Entries) {
        self.safety.applied(raw, entries).expect("the group is safe");
        entries.iter().for_each(|entry| self.push(entry));
    }

    /// Adds an applied entry, unless it is known.
    pub(crate) fn push(&mut self, EntryRef { id, entry }: EntryRef<'_>) {
        if id.index <= self.last() {
            return;
        }

        let mut members = self.members().clone();
        if entry.kind != EntryKind::Normal && !entry.data.ends_with(UNWANTED) {
            let change = ConfChange::decode(&entry.data).expect("callers propose valid changes");
            members = members.changed(&change).map_or(members, |changed| changed.membership);
        }
        self.steps.push((id, members));
    }

    pub(crate) fn check(&mut self, raw: &RawNode) {
        let (id, members) = (raw.id(), raw.membership());
        self.safety.leads(raw).and_then(|()| self.safety.commits(raw)).expect("the group is safe");

        let mut since_applied = self.steps[raw.applied_index() as usize..].iter();
        let is_right = since_applied.any(|(_, agreed)| agreed == members);
        assert!(is_right || members.members().next().is_none(), "{id:?} has guessed {members}");
    }
}
