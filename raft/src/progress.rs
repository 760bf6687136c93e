//! The leader's view of each follower, and flow control (§5.3, T§10.2.1).
//!
//! ```text
//!            ack                    next entry compacted
//!   Probe ─────────► Replicate        any ─────────► Snapshot ─── ack ──► Replicate
//!     ▲  rejection,      │                              │ reported
//!     └── unreachable ◄──┘            Probe ◄───────────┘
//! ```
//!
//! * *Probe*: we don't know yet where the follower's log matches. The leader sends one append at a
//!   time and waits for the reply.
//! * *Replicate*: the leader sends a stream of appends without waiting for replies. `next` runs
//!   ahead of `matched`, limited by a window.
//! * *Snapshot*: nothing else is sent until the snapshot in flight has arrived or failed.
//!
//! `matched` is always less than `next`, and all entries up to `matched` are on
//! the follower's disk.

use std::collections::VecDeque;

use crate::obstacle::Blocked;
use crate::types::{Index, NodeId};

/// The last index and size of each append in flight.
///
/// Takes no memory when idle. The limits are the same for all followers, and are therefore stored
/// separately in [`Window`].
#[derive(Clone, Debug, Default)]
pub struct Inflights(Option<Box<SentAppends>>);

#[derive(Clone, Debug, Default)]
struct SentAppends {
    appends: VecDeque<(Index, u64)>,
    bytes: u64,
}

/// Limits for the appends in flight to one follower.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// At least 1.
    pub appends_max: usize,
    /// In bytes of payload.
    pub bytes_max: u64,
}

impl Inflights {
    /// Records an append whose last entry is at index `last`, with `bytes` of payload.
    ///
    /// # Panics
    /// Panics if the window [is full](Inflights::is_full).
    #[inline]
    pub fn add(&mut self, window: Window, last: Index, bytes: u64) {
        assert!(!self.is_full(window), "nothing is sent into a full window");
        let sent = self.0.get_or_insert_default();
        sent.appends.push_back((last, bytes));
        sent.bytes += bytes;
    }

    /// Removes the appends up to `index` after they were acknowledged.
    pub fn free_to(&mut self, index: Index) {
        let Some(sent) = &mut self.0 else { return };
        while let Some((_, bytes)) = sent.appends.pop_front_if(|(last, _)| *last <= index) {
            sent.bytes -= bytes;
        }
    }

    fn free_if_empty(&mut self) {
        self.0.take_if(|sent| sent.appends.is_empty());
    }

    /// Returns whether the window has no room for another append. Note that the last one may exceed
    /// the byte limit.
    #[must_use]
    pub fn is_full(&self, window: Window) -> bool {
        self.count() >= window.appends_max || self.bytes() >= window.bytes_max
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.0.as_ref().map_or(0, |sent| sent.appends.len())
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |sent| sent.bytes)
    }
}

#[derive(Clone, Debug)]
pub enum Flow {
    /// Searching for the point up to which the logs match.
    Probe,
    /// Sending new entries as they come.
    Replicate {
        inflights: Inflights,
    },
    Snapshot {
        pending: Index,
    },
}

/// The leader's view of a member (including itself).
#[derive(Clone, Debug)]
pub struct Progress {
    /// The logs are known to match up to here, and the member has everything on disk.
    pub matched: Index,
    /// The next entry to send, between `matched + 1` and `last + 1`.
    pub next: Index,
    pub flow: Flow,
    /// Waiting for the reply to a probe, or for room in the window. In the meantime, the leader only
    /// sends an append whenever the follower replies to a heartbeat.
    pub paused: bool,
    /// Active since the last quorum check.
    pub recent_active: bool,
    /// Learners receive entries, but don't count towards a quorum.
    pub is_learner: bool,
    /// The highest commit index reported by the member, or 0 without
    /// [`Config::commit_hints`](crate::Config::commit_hints).
    pub committed: Index,
    /// The last commit index sent to the member. It is lowered when the leader goes back to probe.
    pub(crate) sent_commit: Index,
    /// The storage is fetching the next entries
    /// ([`StorageError::Later`](crate::StorageError::Later)).
    pub(crate) awaits_entries: bool,
    /// The last failed read found that the storage has compacted the next entries.
    pub(crate) needs_snapshot: bool,
    /// Why the next entries can't be sent.
    pub(crate) blocked: Blocked,
    /// The last read that this member has confirmed (T§6.4).
    pub(crate) read_acked: u64,
    /// Send an append with the next `ready()`, even if it will be empty.
    pub(crate) wants_append: bool,
}

impl Progress {
    /// Starts probing at `next`, without any knowledge of the member's log.
    #[must_use]
    pub fn new(next: Index, is_learner: bool) -> Progress {
        Progress {
            matched: 0,
            next,
            flow: Flow::Probe,
            paused: false,
            recent_active: false,
            is_learner,
            committed: 0,
            sent_commit: 0,
            awaits_entries: false,
            needs_snapshot: false,
            blocked: Blocked::default(),
            read_acked: 0,
            wants_append: false,
        }
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused || self.awaits_entries || matches!(self.flow, Flow::Snapshot { .. })
    }

    #[must_use]
    pub fn is_probing(&self) -> bool {
        matches!(self.flow, Flow::Probe)
    }

    /// Returns whether the snapshot in flight has become unnecessary, since the logs match
    /// up to `index`.
    pub(crate) fn has_snapshot_at(&self, index: Index) -> bool {
        matches!(self.flow, Flow::Snapshot { pending } if pending <= index)
    }

    /// Returns the appends in flight when in [`Flow::Replicate`].
    #[must_use]
    pub fn inflights(&self) -> Option<&Inflights> {
        match &self.flow {
            Flow::Replicate { inflights } => Some(inflights),
            _ => None,
        }
    }

    /// Switches to probing, assuming that any snapshot in flight will arrive.
    pub fn become_probe(&mut self) {
        let known = match self.flow {
            Flow::Snapshot { pending } => self.matched.max(pending),
            _ => self.matched,
        };
        self.flow = Flow::Probe;
        self.resume();
        self.next = known + 1;
        self.sent_commit = self.sent_commit.min(self.next - 1);
    }

    /// Switches to probing after a failed snapshot, beginning when the follower responds.
    pub fn become_probe_after_failure(&mut self) {
        self.flow = Flow::Probe;
        self.paused = true;
        self.next = self.matched + 1;
        self.sent_commit = self.sent_commit.min(self.next - 1);
    }

    /// Switches to replication, from the first entry that isn't known to match.
    pub fn become_replicate(&mut self) {
        self.flow = Flow::Replicate { inflights: Inflights::default() };
        self.resume();
        self.next = self.matched + 1;
    }

    /// Switches to waiting for a snapshot that ends at `pending`.
    pub fn become_snapshot(&mut self, pending: Index) {
        self.flow = Flow::Snapshot { pending };
        self.next = pending + 1;
        self.sent_commit = pending;
    }

    /// Records that the member has everything up to `index`, and returns false if we
    /// already knew that.
    pub fn acknowledge(&mut self, index: Index) -> bool {
        if index <= self.matched {
            return false;
        }
        self.matched = index;
        self.next = self.next.max(index + 1);
        // If the window is still full, we'll notice before sending the next append.
        self.resume();
        true
    }

    /// Moves `next` back after the follower has rejected the append following `rejected`, given
    /// that the logs can't match beyond `hint`. Returns false if the rejection is stale.
    pub fn reject(&mut self, rejected: Index, hint: Index) -> bool {
        let Some(next) = self.next_after_rejection(rejected, hint) else { return false };
        self.next = next;
        self.sent_commit = self.sent_commit.min(next - 1);
        if !matches!(self.flow, Flow::Replicate { .. }) {
            self.resume();
        }
        true
    }

    /// Returns the new `next` for [`Progress::reject`], or `None` if the rejection is stale.
    fn next_after_rejection(&self, rejected: Index, hint: Index) -> Option<Index> {
        match self.flow {
            Flow::Replicate { .. } if rejected <= self.matched => None,
            Flow::Replicate { .. } => Some(self.matched + 1),
            // We only send one probe or snapshot at a time, so this rejection must be for an
            // earlier one if the index differs.
            Flow::Probe | Flow::Snapshot { .. } if self.next - 1 != rejected => None,
            Flow::Probe | Flow::Snapshot { .. } => {
                Some(rejected.min(hint.saturating_add(1)).max(self.matched + 1))
            }
        }
    }

    /// Records an append that ends at index `last`, or `None` for an empty one.
    pub(crate) fn sent(&mut self, window: Window, last: Option<Index>, bytes: u64) {
        match &mut self.flow {
            Flow::Replicate { inflights } => {
                if let Some(last) = last {
                    self.next = last + 1;
                    inflights.add(window, last, bytes);
                }
                self.paused = inflights.is_full(window);
            }
            Flow::Probe => self.paused |= last.is_some(),
            Flow::Snapshot { .. } => {
                unreachable!("appends are not sent while a snapshot is pending")
            }
        }
    }

    /// Allows one more append after hearing from the follower.
    pub(crate) fn resume(&mut self) {
        (self.paused, self.awaits_entries) = (false, false);
    }

    /// Returns whether an append would tell the follower about a higher commit index.
    pub(crate) fn can_bump_commit(&self, commit: Index) -> bool {
        commit > self.sent_commit && self.sent_commit < self.next - 1
    }
}

/// The progress of all members, ordered by id. For so few of them, a sorted vector is faster and
/// smaller than a map.
#[derive(Clone, Debug, Default)]
pub struct ProgressMap(pub(crate) Vec<(NodeId, Progress)>);

impl ProgressMap {
    #[must_use]
    pub fn get(&self, id: NodeId) -> Option<&Progress> {
        self.0.iter().find(|(of, _)| *of == id).map(|(_, pr)| pr)
    }

    pub fn get_mut(&mut self, id: NodeId) -> Option<&mut Progress> {
        self.0.iter_mut().find(|(of, _)| *of == id).map(|(_, pr)| pr)
    }

    #[inline]
    pub(crate) fn place(&self, id: NodeId) -> Option<usize> {
        self.0.iter().position(|(of, _)| *of == id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        self.0.iter().map(|(id, pr)| (*id, pr))
    }

    pub(crate) fn free_empty_buffers(&mut self) {
        self.0.shrink_to_fit();
        for (_, pr) in &mut self.0 {
            if let Flow::Replicate { inflights } = &mut pr.flow {
                inflights.free_if_empty();
            }
        }
    }

    pub fn insert(&mut self, id: NodeId, progress: Progress) {
        match self.0.binary_search_by_key(&id, |(of, _)| *of) {
            Ok(at) => self.0[at].1 = progress,
            Err(at) => self.0.insert(at, (id, progress)),
        }
    }

    pub fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.0.retain(|(id, _)| keep(*id));
    }
}

#[cfg(test)]
mod tests;
