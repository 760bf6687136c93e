//! Event tracing, for debugging and for the simulator.
//!
//! A [`Tracer`] passed to [`RawNode::set_tracer`](crate::RawNode::set_tracer) is told about all
//! messages, and all changes to the state in Figure 2. Without one, the overhead is negligible.

use std::fmt;

use crate::membership::Membership;
use crate::message::Message;
use crate::obstacle::Obstacle;
use crate::step::Raft;
use crate::types::{Index, LogId, NodeId, RoleKind, SoftState, Term};

/// Receives the events of a server.
pub trait Tracer: Send {
    /// Called for each event, with the state of the server right after it.
    fn event(&mut self, at: &At, event: Event<'_>);
}

/// A short summary of a server's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct At {
    pub node: NodeId,
    pub term: Term,
    pub role: RoleKind,
    /// The end of the log.
    pub last: LogId,
    pub commit: Index,
    pub applied: Index,
}

impl fmt::Display for At {
    /// Looks like `n1@3 leader last=7@3 commit=6 applied=5`, also in log files.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let At { node, term, role, last, commit, applied } = self;
        write!(f, "{node:?}@{term} {role} last={last} commit={commit} applied={applied}")
    }
}

#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Event<'a> {
    /// Received, but possibly ignored.
    Received(&'a Message),
    /// To be sent by the application.
    Sent(&'a Message),
    /// The server has entered a new term.
    Term,
    /// The server has voted for a candidate, possibly itself.
    Voted { candidate: NodeId },
    /// The role has changed, or the leader became known.
    Became { leader: Option<NodeId> },
    /// New entries in the log, possibly after truncating it.
    Appended { before: LogId },
    /// Removed because they conflict with the new leader's log.
    Truncated { before: LogId },
    /// The commit index has advanced.
    Committed { before: Index },
    /// Entries were applied, or a snapshot was installed.
    Applied { before: Index },
    /// The membership has changed.
    Configured(&'a Membership),
    /// This is new among the server's [obstacles](crate::RawNode::obstacles).
    Blocked(&'a Obstacle),
}

/// A tracer, and the state that it already knows about.
pub(crate) struct Tracing {
    tracer: Box<dyn Tracer>,
    at: At,
    vote: Option<NodeId>,
    leader: Option<NodeId>,
    membership: Membership,
    obstacles: Vec<Obstacle>,
}

impl At {
    pub(crate) fn of(raft: &Raft) -> At {
        let server = &raft.server;
        At {
            node: server.config.id,
            term: server.term,
            role: raft.soft_state().role,
            last: server.log.terms.last,
            commit: server.log.committed,
            applied: server.log.applied,
        }
    }
}

impl Tracing {
    pub(crate) fn new(tracer: Box<dyn Tracer>, raft: &Raft) -> Tracing {
        Tracing {
            tracer,
            at: At::of(raft),
            vote: raft.server.vote,
            leader: raft.soft_state().leader,
            membership: raft.server.membership.clone(),
            obstacles: Vec::new(),
        }
    }

    pub(crate) fn received(&mut self, message: &Message) {
        self.tracer.event(&self.at, Event::Received(message));
    }

    pub(crate) fn sent(&mut self, messages: &[Message]) {
        for message in messages {
            self.tracer.event(&self.at, Event::Sent(message));
        }
    }

    /// Reports everything that has changed since the last call, in the order of Figure 2.
    pub(crate) fn changes(&mut self, raft: &Raft) {
        let (before, at) = (self.at, At::of(raft));
        let vote_before = if at.term == before.term { self.vote } else { None };
        self.at = at;
        self.vote = raft.server.vote;
        if at.term != before.term {
            self.tracer.event(&at, Event::Term);
        }
        if let Some(candidate) = self.vote.filter(|_| self.vote != vote_before) {
            self.tracer.event(&at, Event::Voted { candidate });
        }
        let SoftState { leader, .. } = raft.soft_state();
        if at.role != before.role || leader != self.leader {
            self.leader = leader;
            self.tracer.event(&at, Event::Became { leader });
        }
        if at.last != before.last {
            let event = if at.last.index < before.last.index {
                Event::Truncated { before: before.last }
            } else {
                Event::Appended { before: before.last }
            };
            self.tracer.event(&at, event);
        }
        if at.commit != before.commit {
            self.tracer.event(&at, Event::Committed { before: before.commit });
        }
        if at.applied != before.applied {
            self.tracer.event(&at, Event::Applied { before: before.applied });
        }
        if self.membership != raft.server.membership {
            self.membership = raft.server.membership.clone();
            self.tracer.event(&at, Event::Configured(&self.membership));
        }

        let known = std::mem::replace(&mut self.obstacles, raft.obstacles());
        for obstacle in self.obstacles.iter().filter(|obstacle| !known.contains(obstacle)) {
            self.tracer.event(&at, Event::Blocked(obstacle));
        }
    }
}
