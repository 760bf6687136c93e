//! The state of a server, and the transitions between its roles.
//!
//! # Roles
//!
//! A server always has exactly one of the following roles (Figure 4). All transitions are in this
//! file:
//!
//! ```text
//!             timeout: campaign                 quorum of votes
//!  Follower ──────────────────► (Pre)Candidate ────────────────► Leader
//!     ▲  ▲                           │                             │
//!     │  └── higher term, or a leader, or a lost vote              │
//!     └───────────────────────────── higher term, or no quorum ────┘
//! ```
//!
//! Handlers for messages and timeouts return a [`Next`], which determines the server's next role.
//! Each role keeps its state in a struct of its own, so outdated votes, reads or transfers can't
//! survive a change of role.

use crate::config::{Config, ReadMode};
use crate::entry::Entry;
use crate::log::Log;
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::progress::{Flow, Progress, ProgressMap};
use crate::read::{Lease, PendingReads};
use crate::ready::ReadState;
use crate::step::Raft;
use crate::types::{HardState, Index, NodeId, Term};
use crate::{election, replication};

/// Output for the next `ready()`.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Can be sent immediately.
    pub(crate) messages: Vec<Message>,
    /// Votes and acknowledgements, including those to ourselves. They have to wait until our data
    /// is on disk.
    pub(crate) promises: Vec<Message>,
    /// Reads that can be executed once their index has been applied. We use a box because most
    /// servers have none, and should stay small.
    #[allow(clippy::box_collection, reason = "see above")]
    pub(crate) reads: Option<Box<Vec<ReadState>>>,
}

/// The range of election timeouts is doubled at most this many times.
const PATIENCE_MAX: u32 = 3;

/// The state that is independent of the role.
pub(crate) struct Server {
    pub(crate) config: Config,
    /// `currentTerm` in Figure 2. Never decreases.
    pub(crate) term: Term,
    /// `votedFor` in Figure 2. Only reset along with a new term.
    pub(crate) vote: Option<NodeId>,
    /// The commit index of the last write has yet to be in one that must be synced.
    pub(crate) is_commit_unsynced: bool,
    pub(crate) log: Log,
    pub(crate) membership: Membership,
    pub(crate) clock: Clock,
    /// When this server last heard from a leader or voted for a candidate, in ticks. On a leader,
    /// when its quorum was last confirmed.
    pub(crate) election_since: u64,
    /// Until this tick, the server neither votes nor campaigns, as promised to a leader. See
    /// `read`.
    pub(crate) promised_until: u64,
    /// How long promises last: the election timeout with lease reads, and 0 otherwise.
    pub(crate) promise_ticks: u32,
    /// Terms since there last was a leader.
    pub(crate) leaderless_terms: u32,
    /// How many ticks we wait for a leader before starting an election. Randomized whenever the
    /// role changes (§5.2).
    pub(crate) election_timeout: u32,
    pub(crate) random: fastrand::Rng,
    pub(crate) out: Outbox,
}

/// The server's clock. It simply counts ticks.
///
/// It also knows when work is due next. Since most groups are usually idle, this makes their
/// ticks almost free.
#[derive(Default)]
pub(crate) struct Clock {
    pub(crate) now: u64,
    /// Nothing is due before this tick. 0 if unknown.
    pub(crate) due: u64,
}

impl Server {
    pub(crate) fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.committed }
    }

    /// Sends a message in the current term.
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        self.out.messages.push(Message { from: self.config.id, to, term: self.term, body });
    }

    /// Forwards a client request to the leader. The reply goes directly to `asked`, the server that
    /// the client is connected to.
    pub(crate) fn forward(&mut self, asked: NodeId, to: NodeId, body: Body) {
        self.out.messages.push(Message { from: asked, to, term: 0, body });
    }

    /// Sends a vote or acknowledgement once all changes made so far are on disk.
    pub(crate) fn promise(&mut self, to: NodeId, term: Term, body: Body) {
        self.out.promises.push(Message { from: self.config.id, to, term, body });
    }

    /// Restarts the election timer with a new random timeout (§5.2).
    pub(crate) fn restart_election_timer(&mut self) {
        let from = self.config.election_ticks;
        let mut range = self.config.election_ticks_range.clone().unwrap_or(from..2 * from);
        if self.config.patient_elections {
            // Split votes happen, so don't double the range after the first one.
            let doublings = self.leaderless_terms.saturating_sub(1).min(PATIENCE_MAX);
            let width = (range.end - range.start).saturating_mul(1 << doublings);
            range.end = range.start.saturating_add(width);
        }
        self.election_timeout = self.random.u32(range);
        self.election_since = self.clock.now;
    }

    /// Returns true if this server may campaign. It must be a voter, and not in the middle of
    /// installing a snapshot.
    pub(crate) fn is_promotable(&self) -> bool {
        self.membership.voters.contains(self.config.id) && self.log.pending_snapshot.is_none()
    }

    /// Frees unused buffers, see `RawNode::free_empty_buffers`.
    pub(crate) fn free_empty_buffers(&mut self) {
        if self.out.messages.is_empty() {
            self.out.messages = Vec::new();
        }
        if self.out.promises.is_empty() {
            self.out.promises = Vec::new();
        }
        self.log.free_empty_buffers();
    }
}

pub(crate) enum Role {
    Follower(Follower),
    PreCandidate(Candidate),
    Candidate(Candidate),
    Leader(Box<Leader>),
}

/// Waits for a leader or a candidate.
#[derive(Default)]
pub(crate) struct Follower {
    /// Unknown until it sends a message.
    pub(crate) leader: Option<NodeId>,
}

/// Also used for pre-votes.
#[derive(Default)]
pub(crate) struct Candidate {
    /// Votes for and against this server, where only the first reply from each voter counts.
    pub(crate) votes: Vec<(NodeId, bool)>,
}

pub(crate) struct Leader {
    /// All members, including this server.
    pub(crate) progress: ProgressMap,
    /// When the last heartbeats were sent, in ticks.
    pub(crate) heartbeat_since: u64,
    /// The server that is about to take over (T§3.10).
    pub(crate) transferee: Option<NodeId>,
    /// The last index that may contain an unapplied membership change. The leader accepts no other
    /// changes until it is applied.
    pub(crate) pending_conf_index: Index,
    /// The payload of this leader's proposals that have not been applied.
    pub(crate) uncommitted_bytes: u64,
    pub(crate) reads: PendingReads,
    /// For lease reads.
    pub(crate) lease: Option<Box<Lease>>,
    /// The next `ready()` needs to send something.
    pub(crate) wants_flush: bool,
    /// Send an append to all members.
    pub(crate) wants_broadcast: bool,
    /// Heartbeats are needed to confirm reads.
    pub(crate) wants_heartbeat: bool,
}

/// A handler's decision about the server's role.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Stay,
    Follow {
        term: Term,
        leader: Option<NodeId>,
    },
    /// Start a pre-vote (T§9.6).
    PreCampaign,
    /// Start an election. If `transfer` is set, the current leader has asked for it (T§3.10).
    Campaign {
        transfer: bool,
    },
    Lead,
}

impl Raft {
    pub(crate) fn become_next(&mut self, next: Next) {
        let server = &mut self.server;
        let leads = matches!(self.role, Role::Leader(_));
        assert!(
            !leads || matches!(next, Next::Stay | Next::Follow { .. }),
            "a leader only resigns"
        );
        match next {
            Next::Stay => {}
            Next::Follow { term, leader } => {
                assert!(term >= server.term, "the term never falls");
                if leads {
                    server.log.seal();
                }
                if term > server.term {
                    server.leaderless_terms = server.leaderless_terms.saturating_add(1);
                }
                self.become_follower(term, leader);
            }
            // A pre-vote must not have side effects, so leave the term, the vote and the election
            // timer alone (T§9.6).
            Next::PreCampaign => {
                self.role = Role::PreCandidate(Candidate::default());
                election::request_votes(server, election::VoteKind::Pre);
            }
            Next::Campaign { transfer } => {
                server.leaderless_terms = server.leaderless_terms.saturating_add(1);
                self.become_candidate();
                election::request_votes(&mut self.server, election::VoteKind::Real { transfer });
            }
            Next::Lead => {
                server.leaderless_terms = 0;
                server.restart_election_timer();
                self.become_leader();
            }
        }
    }

    /// Becomes a follower in `term`, which is the current term or a later one (§5.1).
    fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        let server = &mut self.server;
        if term > server.term {
            server.term = term;
            server.vote = None;
        }
        server.restart_election_timer();
        self.role = Role::Follower(Follower { leader });
    }

    /// Starts an election (§5.2). The caller requests the votes.
    fn become_candidate(&mut self) {
        let server = &mut self.server;
        server.term += 1;
        server.vote = Some(server.config.id);
        server.restart_election_timer();
        self.role = Role::Candidate(Candidate::default());
    }

    /// Becomes leader and appends an empty entry. Committing it also commits any entries left
    /// behind by previous leaders (§5.2, §8).
    fn become_leader(&mut self) {
        // We guess that the followers have our entire log, but know nothing yet (§5.3).
        let next = self.server.log.terms.last.index + 1;
        let mut leader = self.leader_state(next, 0);

        replication::append(&mut self.server, &mut leader, [Entry::default()]);
        self.role = Role::Leader(leader);
    }

    /// Returns the state with which this candidate starts to lead, given nextIndex and matchIndex
    /// for the other members.
    fn leader_state(&self, next: Index, matched: Index) -> Box<Leader> {
        let Raft { server, role: Role::Candidate(Candidate { votes }) } = self else {
            panic!("only a candidate wins an election")
        };

        let last = server.log.terms.last.index;
        let Membership { voters, learners, .. } = &server.membership;
        let voters = voters.voters().map(|id| (id, false));
        let mut progress = ProgressMap::default();
        for (id, is_learner) in voters.chain(learners.iter().map(|id| (*id, true))) {
            let mut pr = Progress { matched, ..Progress::new(next, is_learner) };
            pr.recent_active = server.config.patient_elections && votes.contains(&(id, true));
            if id == server.config.id {
                // Our own log counts towards the quorum too, but only once it's on disk.
                (pr.matched, pr.next) = (last, last + 1);
                pr.flow = Flow::Replicate { inflights: Default::default() };
                pr.recent_active = true;
            }
            progress.insert(id, pr);
        }

        Box::new(Leader {
            progress,
            heartbeat_since: server.clock.now,
            transferee: None,
            // The log may contain a membership change that we haven't applied yet.
            pending_conf_index: last,
            uncommitted_bytes: 0,
            reads: PendingReads::default(),
            lease: (server.config.read_mode == ReadMode::Lease).then(Box::default),
            wants_flush: false,
            wants_broadcast: false,
            wants_heartbeat: false,
        })
    }
}

#[cfg(test)]
mod tests;
