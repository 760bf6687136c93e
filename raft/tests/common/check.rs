//! Shows the servers of the rig to [`Safety`], and checks the rules by which the shipped Raft is
//! safe: votes and acknowledgements are true, and a commit is on a quorum of disks. The course
//! shows these errors to students.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::{
    AppendReply, Body, Index, LogId, Membership, Message, NodeId, RoleKind, Storage, Term, Terms,
};

use super::Node;
use super::node::News;
use super::safety::Property::{Rule, StateMachineSafety};
use super::safety::{self, Checked, Safety, entry};

#[derive(Default)]
pub struct Checks {
    /// Leaves out the rules, which a changed Raft may do without.
    pub only_harm: bool,
    pub safety: Safety,
    /// The entry that each read must see.
    pub asked: Vec<Index>,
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
    /// Starts a read and returns its context.
    pub fn ask(&mut self) -> Bytes {
        // A client can only tell that a read is stale if it misses a command that was applied.
        let safety = &self.safety;
        self.asked.push(if self.only_harm { safety.last_command } else { safety.last_committed() });
        Bytes::from(format!("read {}", self.asked.len() - 1))
    }

    /// Checks server `n` after an event, in which it has `sent` these messages.
    pub fn look(&mut self, n: u64, sent: &[Message], nodes: &mut BTreeMap<u64, Node>) -> Checked {
        let news = std::mem::take(&mut nodes.get_mut(&n).expect("a server of the group").news);
        let node = &nodes[&n];
        if !self.only_harm {
            self.promises(sent, nodes)?;
            self.votes(n, node)?;
            self.keeps_acknowledged(n, node)?;
        }

        let known = self.safety.last_committed();
        self.harm(node, &news, sent)?;
        if !self.only_harm {
            self.durable(known + 1, n, nodes)?;
            self.memberships.insert(n, node.raw.membership().clone());
        }
        Ok(())
    }

    fn harm(&mut self, node: &Node, news: &[News], sent: &[Message]) -> Checked {
        let raw = &node.raw;
        if news.iter().any(|it| matches!(it, News::Restarted)) {
            self.safety.restarted(raw.id());
        }
        self.safety.leads(raw)?;
        self.safety.commits(raw)?;

        for it in news {
            match it {
                News::Restarted => {}
                News::Stored(prev, entries) => self.safety.stored(*prev, entries)?,
                News::Applied(entries) => self.safety.applied(raw, entries)?,
                News::Read(read) => {
                    // Tests also start reads with contexts of their own.
                    let number = read.context.strip_prefix(b"read ").map(String::from_utf8_lossy);
                    let due = number.and_then(|it| self.asked.get(it.parse::<usize>().ok()?));
                    safety::read(raw.id(), read.index, due.copied().unwrap_or(0))?;
                }
            }
        }
        for message in sent {
            if let Body::AppendEntries { prev, entries, .. } = &message.body {
                self.safety.stored(Some(prev.term), entries)?;
            }
        }
        Ok(())
    }

    /// What a message promises must be on its sender's disk, unless a later term is.
    fn promises(&mut self, sent: &[Message], nodes: &BTreeMap<u64, Node>) -> Checked {
        for Message { from, to, term, body } in sent {
            let Some(node) = nodes.get(&from.get()) else { continue };
            let disk = node.storage.hard_state();
            match *body {
                _ if disk.term > *term => {}
                Body::RequestVoteReply { pre: false, granted: true, .. }
                    if (disk.term, disk.vote) != (*term, Some(*to)) =>
                {
                    return Rule.broken(format!(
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

    /// The leader counts on acknowledged entries, so only a later leader may remove them.
    fn keeps_acknowledged(&self, n: u64, node: &Node) -> Checked {
        match self.acknowledged.get(&n) {
            Some((term, index)) if *term == node.raw.term() && node.raw.last().index < *index => {
                Rule.broken(format!(
                    "n{n} drops entry {index}, which it has acknowledged to the leader of term {term}"
                ))
            }
            _ => Ok(()),
        }
    }

    /// The term on disk must never decrease, a vote must never change within a term, and a leader's
    /// own vote must be on its disk.
    fn votes(&mut self, n: u64, node: &Node) -> Checked {
        let now = node.storage.hard_state();
        let (term, vote) = self.terms.insert(n, (now.term, now.vote)).unwrap_or_default();
        if now.term < term {
            return Rule.broken(format!("n{n}'s term decreases from {term} to {}", now.term));
        }
        if now.term == term && vote.is_some() && now.vote != vote {
            return Rule.broken(format!("n{n} votes twice in term {term}"));
        }

        let (raw, term) = (&node.raw, node.raw.term());
        if raw.role() == RoleKind::Leader && (now.term, now.vote) != (term, Some(raw.id())) {
            return Rule
                .broken(format!("n{n} leads term {term}, but its own vote isn't on its disk"));
        }
        Ok(())
    }

    /// A quorum must have the committed entries from `first` on, according to the membership of
    /// server `n`. That may not be the one at the time of the commit.
    fn durable(&self, first: Index, n: u64, nodes: &BTreeMap<u64, Node>) -> Checked {
        let (before, now) = (self.memberships.get(&n), nodes[&n].raw.membership());
        for (index, (term, _)) in self.safety.committed.range(first..) {
            let id = LogId::new(*term, *index);
            let has = |it: NodeId| nodes.get(&it.get()).is_some_and(|node| is_on_disk(node, id));
            let reached = |member| Index::from(has(member));
            if before.into_iter().chain([now]).all(|it| it.voters.committed(reached) == 0) {
                let disks: Vec<_> =
                    nodes.values().map(|node| node.raw.id()).filter(|id| has(*id)).collect();
                return Rule.broken(format!(
                    "n{n} commits {}, but it is only on the disks of {disks:?}, with {now}",
                    entry(id)
                ));
            }
        }
        Ok(())
    }

    /// Compares the state machines of all servers, which may come from snapshots.
    pub fn compare(&mut self, nodes: &BTreeMap<u64, Node>) -> Checked {
        for (n, node) in nodes {
            let index = node.last_applied.index;
            if *self.digests.entry(index).or_insert(node.digest) != node.digest {
                let what = format!("n{n} has another state after entry {index}");
                return StateMachineSafety.broken(what);
            }
        }
        Ok(())
    }
}

/// The log on the follower's disk must match that of the leader of `term` up to `index`.
fn acknowledgement(follower: &Node, index: Index, leader: Option<&Node>, term: Term) -> Checked {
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
    Rule.broken(format!("{:?} acknowledges {what}", follower.raw.id()))
}

fn is_on_disk(node: &Node, id: LogId) -> bool {
    let state = node.storage.initial_state().expect("in memory");
    let terms = Terms::from_runs(state.compacted, &state.terms, state.last);
    id.index < state.compacted.index || terms.is_some_and(|terms| terms.matches(id))
}
