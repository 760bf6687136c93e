//! A server as it is after an event.

use raft::{HardState, Index, LogId, NodeId, RawNode, RoleKind, Status, Term};
use serde_json::{Value, json};

use super::words;

/// The terms of a log, as the position where each one starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TermsView {
    /// The log is compacted up to here.
    pub compacted: LogId,
    pub last: Index,
    pub runs: Vec<LogId>,
}

impl TermsView {
    /// `term_at` returns the term of each entry.
    pub fn new(
        compacted: LogId,
        last: Index,
        term_at: impl Fn(Index) -> Option<Term>,
    ) -> TermsView {
        let mut runs: Vec<LogId> = Vec::new();
        for index in compacted.index + 1..=last {
            let term = term_at(index).unwrap_or_default();
            if runs.last().is_none_or(|run| run.term != term) {
                runs.push(LogId { term, index });
            }
        }
        TermsView { compacted, last, runs }
    }

    pub fn last_id(&self) -> LogId {
        self.runs.last().map_or(self.compacted, |run| LogId::new(run.term, self.last))
    }

    pub fn term_at(&self, index: Index) -> Option<Term> {
        let run = self.runs.iter().rev().find(|run| run.index <= index)?;
        (index <= self.last).then_some(run.term)
    }

    /// Returns the first index where the two logs differ.
    #[must_use]
    pub fn replaced_by(&self, newer: &TermsView) -> Option<Index> {
        let first = self.compacted.index.max(newer.compacted.index) + 1;
        (first..=self.last).find(|index| self.term_at(*index) != newer.term_at(*index))
    }

    fn json(&self) -> Value {
        let runs: Vec<_> = self.runs.iter().map(|run| [run.index, run.term]).collect();
        json!({ "first": self.compacted.index + 1, "last": self.last, "runs": runs })
    }
}

/// A server's clock: microseconds in a simulation, and ticks in scripts of the core.
#[derive(Clone, Copy, Debug)]
pub struct TickClock {
    /// The time of the next tick.
    pub next: u64,
    /// The time between two ticks.
    pub period: u64,
}

impl TickClock {
    /// When the election timer was started and when it runs out, or `None` if the
    /// server can't campaign.
    fn election_timer(self, raw: &RawNode, status: &Status) -> Option<[u64; 2]> {
        let can_campaign = status.membership.voters.contains(raw.id())
            && status.soft_state.role != RoleKind::Leader;
        let since = self.next.saturating_sub((status.election_elapsed + 1) * self.period);
        let left = u64::from(status.election_timeout).saturating_sub(status.election_elapsed + 1);
        can_campaign.then(|| [since, self.next + left * self.period])
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServerView {
    pub term: Term,
    pub vote: Option<NodeId>,
    /// `None` while the server is stopped.
    pub role: Option<RoleKind>,
    pub leader: Option<NodeId>,
    pub log: TermsView,
    pub commit: Index,
    pub applied: Index,
    pub members: String,
    /// On a leader: the last entry known to be on each server's disk.
    pub matched: Vec<(NodeId, Index)>,
    /// On a leader: the last entry that a majority has on disk.
    pub reached: Index,
    /// On a leader: reads that it can't answer yet.
    pub reads: usize,
    /// On a candidate: the votes so far.
    pub votes: Vec<(NodeId, bool)>,
    /// When the election timer was started, and when it runs out.
    pub timer: Option<[u64; 2]>,
    /// Term and vote on disk.
    pub promised: HardState,
    pub disk: TermsView,
}

impl ServerView {
    /// Looks at a running server, where `promised` and `disk` are what's on disk.
    #[must_use]
    pub fn new(
        raw: &RawNode,
        promised: HardState,
        disk: TermsView,
        clock: TickClock,
    ) -> ServerView {
        let status = raw.status();
        let matched: Vec<_> = status.progress.iter().map(|(id, pr)| (*id, pr.matched)).collect();
        let of = |id| matched.iter().find(|(known, _)| *known == id).map_or(0, |(_, index)| *index);
        let is_leader = status.soft_state.role == RoleKind::Leader;
        ServerView {
            term: status.hard_state.term,
            vote: status.hard_state.vote,
            role: Some(status.soft_state.role),
            leader: status.soft_state.leader,
            log: TermsView::new(status.compacted, status.last.index, |i| raw.term_at(i)),
            commit: status.hard_state.commit,
            applied: status.applied,
            members: status.membership.to_string(),
            reached: if is_leader { status.membership.voters.committed(of) } else { 0 },
            matched,
            reads: status.pending_reads,
            timer: clock.election_timer(raw, &status),
            votes: status.votes,
            promised,
            disk,
        }
    }

    /// The server has stopped, and only its disk is left.
    pub fn stop(&mut self) {
        let HardState { term, vote, commit } = self.promised;
        let ServerView { disk, promised, .. } = std::mem::take(self);
        *self = ServerView {
            term,
            vote,
            commit,
            log: disk.clone(),
            disk,
            promised,
            ..ServerView::default()
        };
    }

    #[must_use]
    pub fn json(&self) -> Value {
        let votes: Vec<_> = self.votes.iter().map(|(id, granted)| (id.get(), granted)).collect();
        let mut json = json!({
            "term": self.term,
            "vote": self.vote.map(NodeId::get),
            "role": self.role.map_or("stopped".to_owned(), |role| role.to_string()),
            "leader": self.leader.map(NodeId::get),
            "log": self.log.json(),
            "commit": self.commit,
            "applied": self.applied,
            "members": self.members,
            "matched": self.matched.iter().map(|(id, index)| (id.get(), index)).collect::<Vec<_>>(),
            "votes": votes,
            "timer": self.timer,
            "disk": self.disk.json(),
            "waits": words::waits(self),
        });
        json["disk"]["term"] = self.promised.term.into();
        json["disk"]["vote"] = self.promised.vote.map(NodeId::get).into();
        json["disk"]["commit"] = self.promised.commit.into();
        json
    }
}
