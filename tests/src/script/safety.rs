//! Safety checks for all scripts (Figure 3).
//!
//! * *Election Safety*: one leader per term.
//! * *Log Matching*: entries with the same index and term are identical, and so is
//!   everything before them.
//! * *State Machine Safety*: servers never commit different entries at the same index.
//! * Terms and commit indexes never decrease.
//! * Votes and acknowledgements are only sent once the data they depend on has been stored.
//! * A read sees all entries that were applied anywhere before it began. With leases, that only
//!   holds while all clocks advance together.
//! * Only a leader that a majority of its voters has replied to can have a lease.
//! * Only applied entries are compacted.
//!
//! These checks look at the stored data and at messages. In addition, the core checks
//! its own invariants.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::quorum::VoteResult;
use raft::{
    AppendReply, Body, Entries, Entry, HardState, Index, LogId, Message, NodeId, RawNode, ReadMode,
    ReadState, RoleKind, Term,
};

use super::suite::Fatal;

#[derive(Debug, Default)]
pub(super) struct Safety {
    leaders: BTreeMap<Term, NodeId>,
    /// All entries, and the term before each one if it's known.
    entries: BTreeMap<LogId, (Option<Term>, Entry)>,
    committed: BTreeMap<Index, Term>,
    cursors: BTreeMap<NodeId, (Term, Index)>,
    /// The entry that a read must see, by server and context. If a context is used again, the
    /// answer may still be for the first read.
    reads: BTreeMap<(NodeId, Bytes), Index>,
    /// The servers whose reply to a heartbeat has reached the leader of a term.
    replied: BTreeSet<(Term, NodeId)>,
    has_leases: bool,
    has_clock_drift: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    pub(super) id: NodeId,
    pub(super) role: RoleKind,
    pub(super) term: Term,
    pub(super) commit: Index,
}

impl Safety {
    /// Checks a server after each step.
    pub(super) fn observe(&mut self, seen: Observed) -> Result<(), Fatal> {
        let Observed { id, role, term, commit } = seen;
        if role == RoleKind::Leader {
            let leader = *self.leaders.entry(term).or_insert(id);
            if leader != id {
                return broken(format!("{leader:?} and {id:?} both lead in term {term}"));
            }
        }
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
    }

    /// Checks the entries of a server's log, where `prev` is the term before them if known.
    pub(super) fn stored(&mut self, prev: Option<Term>, log: &Entries) -> Result<(), Fatal> {
        let mut prev = prev;
        for seen in log.iter() {
            let (known_prev, known) =
                self.entries.entry(seen.id).or_insert_with(|| (prev, seen.entry.clone()));
            if known != seen.entry {
                let LogId { index, term } = seen.id;
                return broken(format!("there are two entries {index} from term {term}"));
            }
            match (&*known_prev, prev) {
                (Some(known), Some(prev)) if *known != prev => {
                    return broken(format!("{} follows both terms {known} and {prev}", seen.id));
                }
                (None, Some(_)) => *known_prev = prev,
                _ => {}
            }
            prev = Some(seen.id.term);
        }
        Ok(())
    }

    /// Checks entries that a server considers committed.
    pub(super) fn committed(&mut self, id: NodeId, entries: &Entries) -> Result<(), Fatal> {
        self.stored(None, entries)?;
        for seen in entries.iter() {
            let term = *self.committed.entry(seen.id.index).or_insert(seen.id.term);
            if term != seen.id.term {
                return broken(format!(
                    "{id:?} commits entry {} from term {}, but the one from term {term} was committed before",
                    seen.id.index, seen.id.term
                ));
            }
        }
        Ok(())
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
        let last = self.committed.last_key_value().map_or(0, |(index, _)| *index);
        self.reads.entry((id, context)).or_insert(last);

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
            Some(&due) if read.index < due && !may_be_stale => broken(format!(
                "{id:?} serves a stale read at entry {}, but entry {due} was committed before the read began",
                read.index
            )),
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
    use raft::Run;

    use super::*;

    fn id(n: u64) -> NodeId {
        NodeId::new(n).unwrap()
    }

    fn log(term: Term, first: Index, data: &[&'static str]) -> Entries {
        let entries: Vec<Entry> = data.iter().map(|&d| Entry::normal(d.into())).collect();
        Entries::from(Run::new(term, first, entries).unwrap())
    }

    fn seen(n: u64, role: RoleKind, term: Term, commit: Index) -> Observed {
        Observed { id: id(n), role, term, commit }
    }

    fn words(result: Result<(), Fatal>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn one_leader_per_term() {
        let mut safety = Safety::default();
        assert_eq!(safety.observe(seen(1, RoleKind::Leader, 1, 0)), Ok(()));
        assert_eq!(safety.observe(seen(1, RoleKind::Leader, 1, 0)), Ok(()));
        assert_eq!(safety.observe(seen(2, RoleKind::Leader, 2, 0)), Ok(()));
        let result = safety.observe(seen(3, RoleKind::Leader, 1, 0));
        assert_eq!(words(result), "safety is broken: n1 and n3 both lead in term 1");
    }

    #[test]
    fn terms_and_commit_indexes_never_decrease() {
        let mut safety = Safety::default();
        assert_eq!(safety.observe(seen(1, RoleKind::Follower, 2, 5)), Ok(()));
        let result = safety.observe(seen(1, RoleKind::Follower, 2, 4));
        assert_eq!(words(result), "safety is broken: the commit index of n1 falls from 5 to 4");
        safety.restarted(id(1));
        assert_eq!(safety.observe(seen(1, RoleKind::Follower, 2, 3)), Ok(()));
        let result = safety.observe(seen(1, RoleKind::Follower, 1, 3));
        assert_eq!(words(result), "safety is broken: the term of n1 falls from 2 to 1");
    }

    #[test]
    fn equal_positions_have_equal_entries_and_predecessors() {
        let mut safety = Safety::default();
        assert_eq!(safety.stored(Some(1), &log(1, 5, &["a", "b"])), Ok(()));
        assert_eq!(safety.stored(None, &log(1, 6, &["b", "c"])), Ok(()));
        let result = safety.stored(Some(1), &log(1, 6, &["x"]));
        assert_eq!(words(result), "safety is broken: there are two entries 6 from term 1");
        let result = safety.stored(Some(0), &log(1, 5, &["a"]));
        assert_eq!(words(result), "safety is broken: 5@1 follows both terms 1 and 0");
    }

    #[test]
    fn an_unknown_predecessor_is_learnt_later() {
        let mut safety = Safety::default();
        assert_eq!(safety.stored(None, &log(2, 5, &["a"])), Ok(()));
        assert_eq!(safety.stored(Some(1), &log(2, 5, &["a"])), Ok(()));
        assert!(safety.stored(Some(2), &log(2, 5, &["a"])).is_err());
    }

    #[test]
    fn committed_entries_agree() {
        let mut safety = Safety::default();
        assert_eq!(safety.committed(id(1), &log(1, 5, &["a"])), Ok(()));
        let result = safety.committed(id(2), &log(2, 5, &["a"]));
        let expected = "safety is broken: n2 commits entry 5 from term 2, but the one from term 1 was committed before";
        assert_eq!(words(result), expected);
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
