//! Safety checks for scripts in etcd's notation. The core's [checker](safety) judges reads and
//! Figure 3, by the entries that are stored and applied. A leader that lacks a committed entry thus
//! only fails once another entry is applied in its place. Scripts also check these rules:
//!
//! * Terms and commit indexes never decrease.
//! * Votes and acknowledgements are only sent once the data they depend on has been stored.
//! * Only a leader that a majority of its voters has replied to can have a lease.
//! * Only applied entries are compacted.
//!
//! With leases, a read may be stale once a clock has advanced without the others.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::quorum::VoteResult;
use raft::{
    AppendReply, Body, HardState, Index, Message, NodeId, RawNode, ReadMode, ReadState, RoleKind,
    Term,
};
use raftkv_refute::rig::safety::{self, Violation};

use super::suite::Fatal;

#[derive(Debug, Default)]
pub(super) struct Safety {
    pub(super) figure_3: safety::Safety,
    cursors: BTreeMap<NodeId, (Term, Index)>,
    /// The entry that a read must see, by server and context. If a context is used again, the
    /// answer may still be for the first read.
    reads: BTreeMap<(NodeId, Bytes), Index>,
    /// The servers whose reply to a heartbeat has reached the leader of a term.
    replied: BTreeSet<(Term, NodeId)>,
    has_leases: bool,
    has_clock_drift: bool,
}

impl From<Violation> for Fatal {
    fn from(violation: Violation) -> Fatal {
        Fatal::violation(format!("safety is broken: {violation}"))
    }
}

impl Safety {
    /// Checks a server's term and commit index after each step.
    pub(super) fn advanced(&mut self, id: NodeId, term: Term, commit: Index) -> Result<(), Fatal> {
        let before = self.cursors.insert(id, (term, commit)).unwrap_or_default();
        if term < before.0 {
            return broken(format!("the term of {id:?} falls from {} to {term}", before.0));
        }
        if commit < before.1 {
            return broken(format!(
                "the commit index of {id:?} falls from {} to {commit}",
                before.1
            ));
        }
        Ok(())
    }

    /// Resets what a restart may have lost.
    pub(super) fn restarted(&mut self, id: NodeId) {
        self.cursors.remove(&id);
        self.figure_3.restarted(id);
    }

    /// Notes how a new server confirms reads.
    pub(super) fn added(&mut self, mode: ReadMode) {
        self.has_leases |= mode == ReadMode::Lease;
    }

    /// Notes that one clock has advanced without the others.
    pub(super) fn drifted(&mut self) {
        self.has_clock_drift = true;
    }

    pub(super) fn delivered(&mut self, message: &Message) {
        if let Body::HeartbeatReply { .. } = message.body {
            self.replied.insert((message.term, message.from));
        }
    }

    /// Checks a server that has just accepted a read.
    pub(super) fn read_began(&mut self, raw: &RawNode, context: Bytes) -> Result<(), Fatal> {
        let id = raw.id();
        self.reads.entry((id, context)).or_insert(self.figure_3.last_committed());

        let is_answered = raw.role() == RoleKind::Leader && raw.status().pending_reads == 0;
        let has_replied = |voter| Some(voter == id || self.replied.contains(&(raw.term(), voter)));
        if is_answered && raw.membership().voters.vote_result(has_replied) != VoteResult::Won {
            return broken(format!(
                "{id:?} serves a read, but no majority of its voters has replied to a heartbeat"
            ));
        }
        Ok(())
    }

    pub(super) fn read_served(&self, id: NodeId, read: &ReadState) -> Result<(), Fatal> {
        let may_be_stale = self.has_leases && self.has_clock_drift;
        match self.reads.get(&(id, read.context.clone())) {
            Some(&due) if !may_be_stale => Ok(safety::read(id, read.index, due)?),
            _ => Ok(()),
        }
    }
}

/// Checks a compaction up to `to` that the core has allowed.
pub(super) fn compacted(id: NodeId, to: Index, applied: Index) -> Result<(), Fatal> {
    if to > applied {
        return broken(format!("{id:?} discards entry {to}, but has only applied {applied}"));
    }
    Ok(())
}

/// Before a promise is sent, compares it with the sender's disk.
///
/// If the disk already has a later term, the promise is always fine, because the entries in
/// question may have been replaced.
pub(super) fn promised(
    message: &Message,
    disk: HardState,
    last_on_disk: Index,
) -> Result<(), Fatal> {
    let (from, term) = (message.from, message.term);
    if disk.term < term && !is_pre_vote(&message.body) {
        return broken(format!(
            "{from:?} answers in term {term}, but has only term {} on disk",
            disk.term
        ));
    }
    match message.body {
        _ if disk.term > term => {}
        Body::RequestVoteReply { pre: false, granted: true, .. }
            if disk.vote != Some(message.to) =>
        {
            return broken(format!(
                "{from:?} votes for {:?} before the vote is on disk",
                message.to
            ));
        }
        Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) if index > last_on_disk => {
            return broken(format!(
                "{from:?} acknowledges entry {index}, but only has {last_on_disk} on disk"
            ));
        }
        _ => {}
    }
    Ok(())
}

/// A granted pre-vote has the requested term, which no server has entered yet.
fn is_pre_vote(body: &Body) -> bool {
    matches!(body, Body::RequestVoteReply { pre: true, .. })
}

fn broken(what: String) -> Result<(), Fatal> {
    Err(Fatal::violation(format!("safety is broken: {what}")))
}

#[cfg(test)]
mod tests {
    use raft::LogId;

    use super::*;

    fn id(n: u64) -> NodeId {
        NodeId::new(n).unwrap()
    }

    fn words(result: Result<(), Fatal>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn terms_and_commit_indexes_never_decrease() {
        let mut safety = Safety::default();
        assert_eq!(safety.advanced(id(1), 2, 5), Ok(()));
        let result = safety.advanced(id(1), 2, 4);
        assert_eq!(words(result), "safety is broken: the commit index of n1 falls from 5 to 4");
        safety.restarted(id(1));
        assert_eq!(safety.advanced(id(1), 2, 3), Ok(()));
        let result = safety.advanced(id(1), 1, 3);
        assert_eq!(words(result), "safety is broken: the term of n1 falls from 2 to 1");
    }

    #[test]
    fn promises_require_stored_data() {
        let disk = HardState { term: 2, vote: Some(id(3)), commit: 0 };
        let check =
            |to, term, body| promised(&Message { from: id(1), to: id(to), term, body }, disk, 7);
        let vote = |granted| Body::RequestVoteReply { pre: false, granted, commit: LogId::ZERO };
        let ack = |index| Body::AppendEntriesReply(AppendReply::Accepted { index, commit: 0 });
        assert_eq!(check(3, 2, vote(true)), Ok(()));
        assert_eq!(check(2, 2, vote(false)), Ok(()));
        assert_eq!(check(2, 2, ack(7)), Ok(()));
        assert_eq!(check(2, 1, ack(8)), Ok(()));
        assert_eq!(check(2, 1, vote(true)), Ok(()));
        let pre = Body::RequestVoteReply { pre: true, granted: true, commit: LogId::ZERO };
        assert_eq!(check(2, 3, pre), Ok(()));
        let unstored = [(2, 2, vote(true)), (3, 3, vote(true)), (2, 2, ack(8)), (2, 3, ack(7))];
        for (to, term, body) in unstored {
            assert!(check(to, term, body.clone()).is_err(), "{body:?}");
        }
    }
}
