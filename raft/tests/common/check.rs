//! Checks Figure 3, the results of reads, and that votes and acknowledgements are true. The course
//! shows these errors to students.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::{
    AppendReply, Body, Index, LogId, Membership, Message, NodeId, RoleKind, Storage, Term, Terms,
};

use super::Node;

#[derive(Default)]
pub(crate) struct Checks {
    pub(crate) leaders: BTreeMap<Term, u64>,
    /// Each committed entry's term, and the term of the first leader that knew it was committed.
    pub(crate) committed: BTreeMap<Index, (Term, Term)>,
    /// The commit index at the start of each read.
    pub(crate) asked: Vec<Index>,
    /// Every payload that any server has ever written or applied.
    said: BTreeMap<LogId, Bytes>,
    /// The term and vote on each server's disk.
    terms: BTreeMap<u64, (Term, Option<NodeId>)>,
    /// The membership as each server saw it at the previous check.
    memberships: BTreeMap<u64, Membership>,
    /// The highest acknowledgement of each server, with the term in which it was sent.
    acknowledged: BTreeMap<u64, (Term, Index)>,
    /// The hash of the state machine after each entry.
    digests: BTreeMap<Index, u64>,
}

impl Checks {
    /// Trusts the commits that a server starts with, since a test may leave out their quorum.
    pub(crate) fn inherit(&mut self, node: &Node) {
        for index in node.raw.compacted().index.max(1)..=node.raw.commit() {
            let Some(term) = node.raw.term_at(index) else { continue };
            self.committed.entry(index).or_insert((term, node.raw.term()));
        }
    }

    /// Starts a read and returns its context.
    pub(crate) fn ask(&mut self) -> Bytes {
        let committed = self.committed.last_key_value().map_or(0, |(index, _)| *index);
        self.asked.push(committed);
        Bytes::from(vec![self.asked.len() as u8 - 1])
    }

    /// Checks server `n` after an event.
    pub(crate) fn look(&mut self, n: u64, nodes: &BTreeMap<u64, Node>) -> Result<(), String> {
        self.look_at_state(n, nodes)?;
        self.reads(n, &nodes[&n])
    }

    /// Like [`Checks::look`], for a server whose reads don't come from [`Checks::ask`].
    pub(crate) fn look_at_state(
        &mut self,
        n: u64,
        nodes: &BTreeMap<u64, Node>,
    ) -> Result<(), String> {
        let node = &nodes[&n];
        self.votes(n, node)?;
        self.entries(n, node)?;
        self.keeps_acknowledged(n, node)?;
        // Before processing new commits, because a new leader must have all entries
        // committed so far.
        self.leader(n, node)?;
        self.commits(n, nodes)?;
        self.memberships.insert(n, node.raw.membership().clone());
        Ok(())
    }

    /// Checks the messages that a server has just sent: what they promise must be on its disk,
    /// unless a later term is.
    pub(crate) fn sent(
        &mut self,
        messages: &[Message],
        nodes: &BTreeMap<u64, Node>,
    ) -> Result<(), String> {
        for Message { from, to, term, body } in messages {
            let Some(node) = nodes.get(&from.get()) else { continue };
            let disk = node.storage.hard_state();
            match *body {
                _ if disk.term > *term => {}
                Body::RequestVoteReply { pre: false, granted: true, .. }
                    if (disk.term, disk.vote) != (*term, Some(*to)) =>
                {
                    return Err(format!(
                        "{from:?} sends its vote for {to:?} in term {term}, but that vote isn't on its disk"
                    ));
                }
                Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) => {
                    acknowledgement(node, index, nodes.get(&to.get()), *term)?;
                    let highest = self.acknowledged.entry(from.get()).or_default();
                    *highest = (*term, index).max(*highest);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Compares the state machines and the logs of all servers, and panics if they conflict.
    pub(crate) fn compare(&mut self, nodes: &BTreeMap<u64, Node>) {
        for (n, node) in nodes {
            let index = node.last_applied.index;
            let before = *self.digests.entry(index).or_insert(node.digest);
            assert_eq!(before, node.digest, "State Machine Safety: {n} at {index}");
            nodes.range(..n).for_each(|(_, other)| log_matching(node, other));
        }
    }

    /// The leader counts on acknowledged entries, so only a later leader may remove them.
    fn keeps_acknowledged(&self, n: u64, node: &Node) -> Result<(), String> {
        match self.acknowledged.get(&n) {
            Some((term, index)) if *term == node.raw.term() && node.raw.last().index < *index => {
                Err(format!(
                    "n{n} drops entry {index}, which it has acknowledged to the leader of term {term}"
                ))
            }
            _ => Ok(()),
        }
    }

    /// The term on disk must never decrease, and a vote must never change within a term.
    fn votes(&mut self, n: u64, node: &Node) -> Result<(), String> {
        let now = node.storage.hard_state();
        let (term, vote) = self.terms.insert(n, (now.term, now.vote)).unwrap_or_default();
        if now.term < term {
            return Err(format!("n{n}'s term decreases from {term} to {}", now.term));
        }
        if now.term == term && vote.is_some() && now.vote != vote {
            return Err(format!("n{n} votes twice in term {term}"));
        }
        Ok(())
    }

    /// Log Matching: entries with the same index and term must have the same payload
    /// on all servers.
    fn entries(&mut self, n: u64, node: &Node) -> Result<(), String> {
        let (first, last) = (node.storage.compacted().index + 1, node.storage.last().index + 1);
        let stored = node.storage.entries(first..last, u64::MAX).unwrap_or_default();
        let writing = node.writes.iter().flat_map(|write| write.entries().iter());
        for e in stored.iter().chain(writing) {
            let before = self.said.entry(e.id).or_insert_with(|| e.entry.data.clone());
            if *before != e.entry.data {
                return Err(format!(
                    "{} has other contents on n{n} than before (Log Matching)",
                    entry(e.id)
                ));
            }
        }
        Ok(())
    }

    /// Election Safety and Leader Completeness. The latter only concerns leaders with a later
    /// term than the entry: a candidate without it might still win an earlier election, but can't
    /// do any harm.
    fn leader(&mut self, n: u64, node: &Node) -> Result<(), String> {
        if node.raw.role() != RoleKind::Leader {
            return Ok(());
        }
        let term = node.raw.term();
        let before = *self.leaders.entry(term).or_insert(n);
        if before != n {
            return Err(format!("n{before} and n{n} both lead term {term} (Election Safety)"));
        }
        let disk = node.storage.hard_state();
        if (disk.term, disk.vote) != (term, Some(node.raw.id())) {
            return Err(format!("n{n} leads term {term}, but its own vote isn't on its disk"));
        }
        for (index, (of, _)) in self.committed.iter().filter(|(_, (_, by))| *by < term) {
            let compacted = *index <= node.raw.compacted().index;
            if !compacted && node.raw.term_at(*index) != Some(*of) {
                let lacks = entry(LogId::new(*of, *index));
                return Err(format!(
                    "n{n} leads term {term} without {lacks}, which is committed (Leader Completeness)"
                ));
            }
        }
        Ok(())
    }

    /// State Machine Safety. We also check that each committed entry is on a majority of the disks.
    fn commits(&mut self, n: u64, nodes: &BTreeMap<u64, Node>) -> Result<(), String> {
        let node = &nodes[&n];
        let known = node.raw.compacted().index.max(1);
        for index in known..=node.raw.commit() {
            let Some(term) = node.raw.term_at(index) else { continue };
            match self.committed.get(&index) {
                Some((before, _)) if *before != term => {
                    return Err(format!(
                        "n{n} commits entry {index} from term {term}, but the one from term {before} was committed before"
                    ));
                }
                Some(_) => {}
                None => {
                    self.durable(LogId::new(term, index), n, nodes)?;
                    self.committed.insert(index, (term, node.raw.term()));
                }
            }
        }
        for (index, (term, applied)) in &node.applied {
            let id = LogId::new(*term, *index);
            if self.committed.get(index).is_none_or(|(of, _)| of != term) {
                return Err(format!("n{n} has applied {}, which is not committed", entry(id)));
            }
            if self.said.get(&id).is_some_and(|said| *said != applied.data) {
                return Err(format!(
                    "n{n} has applied other contents as {} (State Machine Safety)",
                    entry(id)
                ));
            }
        }
        Ok(())
    }

    /// A quorum must have this entry on disk, according to the membership of server `n`. That may
    /// not be the one at the time of the commit.
    fn durable(&self, id: LogId, n: u64, nodes: &BTreeMap<u64, Node>) -> Result<(), String> {
        let has =
            |member: NodeId| nodes.get(&member.get()).is_some_and(|node| is_on_disk(node, id));
        let reached = |member| Index::from(has(member));
        let (before, now) = (self.memberships.get(&n), nodes[&n].raw.membership());
        if before.into_iter().chain([now]).any(|members| members.voters.committed(reached) > 0) {
            return Ok(());
        }
        let disks: Vec<_> =
            nodes.values().map(|node| node.raw.id()).filter(|id| has(*id)).collect();
        Err(format!(
            "n{n} commits {}, but it is only on the disks of {disks:?}, with {now}",
            entry(id)
        ))
    }

    /// A read must wait for everything that was committed when it started (§8).
    fn reads(&self, n: u64, node: &Node) -> Result<(), String> {
        for read in &node.reads {
            let name = usize::from(read.context[0]);
            let floor = self.asked[name];
            if read.index < floor {
                return Err(format!(
                    "n{n} allows a read at entry {}, but entry {floor} was committed before the read began",
                    read.index
                ));
            }
        }
        Ok(())
    }
}

/// Up to the last entry that they have in common, two logs must be identical.
fn log_matching(a: &Node, b: &Node) {
    let first = a.raw.compacted().index.max(b.raw.compacted().index) + 1;
    let last = a.raw.last().index.min(b.raw.last().index);
    let mut shared = false;
    for index in (first..=last).rev() {
        let same = a.raw.term_at(index) == b.raw.term_at(index);
        shared |= same;
        assert!(same || !shared, "Log Matching at {index}");
    }
}

/// The log on the follower's disk must match that of the leader of `term` up to `index`.
fn acknowledgement(
    follower: &Node,
    index: Index,
    leader: Option<&Node>,
    term: Term,
) -> Result<(), String> {
    let leader = leader.filter(|it| (it.raw.role(), it.raw.term()) == (RoleKind::Leader, term));
    let expected = leader.and_then(|leader| leader.raw.term_at(index));
    let is_stored = match expected {
        Some(term) => is_on_disk(follower, LogId::new(term, index)),
        None => index <= follower.storage.last().index,
    };
    let is_beyond_leader = leader.is_some_and(|leader| index > leader.raw.last().index);
    if is_stored && !is_beyond_leader {
        return Ok(());
    }

    let what = match follower.raw.term_at(index) {
        None => format!("entry {index}, which is not in its log"),
        Some(own) if is_beyond_leader || expected.is_some_and(|term| term != own) => {
            format!("{}, which its leader doesn't have", entry(LogId::new(own, index)))
        }
        Some(_) => format!("entry {index}, but that isn't on its disk"),
    };
    Err(format!("{:?} acknowledges {what}", follower.raw.id()))
}

fn is_on_disk(node: &Node, id: LogId) -> bool {
    let state = node.storage.initial_state().expect("in memory");
    let terms = Terms::from_runs(state.compacted, &state.terms, state.last);
    id.index < state.compacted.index || terms.is_some_and(|terms| terms.matches(id))
}

fn entry(id: LogId) -> String {
    format!("entry {} from term {}", id.index, id.term)
}
