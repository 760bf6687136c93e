//! Dispatches messages and client requests, depending on the server's role.
//!
//! # Messages
//!
//! Figure 2 says: "If RPC request or response contains term T > currentTerm: set currentTerm = T,
//! convert to follower". As in etcd, there are two exceptions: pre-votes don't change any server's
//! term, and vote requests are ignored while the leader is active (T§4.2.3).
//!
//! Messages from older terms are not processed. Some of them still get a reply, because the sender
//! would otherwise never learn about the current term and keep retrying.

use bytes::Bytes;

use crate::entry::{Entry, Run};
use crate::error::{ProposeError, ReadError, StepError};
use crate::message::{AppendReply, Body, Message};
use crate::ready::ReadState;
use crate::state::{Follower, Next, Role, Server};
use crate::types::{LogId, NAMED_MAX, NodeId, RoleKind, SoftState, Term};
use crate::{commit_hints, election, read, replication, snapshot};

/// Where a proposal has ended up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposed {
    /// Appended to this server's log, up to this position.
    Appended(crate::types::LogId),
    /// Forwarded to this leader. We won't hear about the outcome.
    Forwarded(NodeId),
}

pub(crate) struct Raft {
    pub(crate) server: Server,
    pub(crate) role: Role,
}

impl Raft {
    pub(crate) fn new(mut server: Server) -> Raft {
        server.restart_election_timer();
        Raft { server, role: Role::Follower(Follower { leader: None }) }
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        let (role, leader) = match &self.role {
            Role::Follower(follower) => (RoleKind::Follower, follower.leader),
            Role::PreCandidate(_) => (RoleKind::PreCandidate, None),
            Role::Candidate(_) => (RoleKind::Candidate, None),
            Role::Leader(_) => (RoleKind::Leader, Some(self.server.config.id)),
        };
        SoftState { leader, role }
    }

    /// Proposes entries for a client that is connected to `asked`.
    pub(crate) fn propose(
        &mut self,
        asked: NodeId,
        entries: Vec<Entry>,
    ) -> Result<Proposed, ProposeError> {
        if entries.is_empty() {
            return Err(ProposeError::Empty);
        }
        let server = &mut self.server;
        match &mut self.role {
            Role::Leader(leader) => {
                replication::propose(server, leader, entries).map(Proposed::Appended)
            }
            Role::Follower(Follower { leader: Some(leader) })
                if !server.config.disable_proposal_forwarding =>
            {
                server.forward(asked, *leader, Body::Propose { entries });
                Ok(Proposed::Forwarded(*leader))
            }
            Role::Follower(Follower { leader }) => Err(ProposeError::NotLeader { leader: *leader }),
            Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(ProposeError::NotLeader { leader: None })
            }
        }
    }

    /// Starts a linearizable read for a client of server `asked`.
    pub(crate) fn read_index(&mut self, asked: NodeId, context: Bytes) -> Result<(), ReadError> {
        let server = &mut self.server;
        match &mut self.role {
            Role::Leader(leader) => {
                read::ask(server, leader, asked, context);
                Ok(())
            }
            Role::Follower(Follower { leader: Some(leader) }) => {
                let is_own = asked == server.config.id;
                let context = if is_own { read::tagged(server, context) } else { context };
                server.forward(asked, *leader, Body::ReadIndex { context });
                Ok(())
            }
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(ReadError::NoLeader)
            }
        }
    }

    pub(crate) fn transfer_leader(&mut self, to: NodeId) {
        let server = &mut self.server;
        match &mut self.role {
            Role::Leader(leader) => election::start_transfer(server, leader, to),
            Role::Follower(Follower { leader: Some(leader), .. }) => {
                election::forward_transfer(server, *leader, to);
            }
            // We don't know the leader, so we can't forward the request.
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// Forgets the leader, so that this server can vote for another one.
    pub(crate) fn forget_leader(&mut self) {
        if let Role::Follower(follower) = &mut self.role {
            // With lease reads, the leader relies on us not to do this.
            if self.server.config.read_mode != crate::config::ReadMode::Lease {
                follower.leader = None;
            }
        }
    }
}

// ---- Messages ----

/// Rejects messages for other servers, and those that no correct server would send. The handlers
/// rely on this. (Similar to logSlice.valid in etcd, but stricter.)
#[inline(always)]
pub(crate) fn check(server: &Server, message: &Message) -> Result<(), StepError> {
    let Message { from, to, term, ref body } = *message;
    if to != server.config.id {
        return Err(StepError::NotForMe { to });
    }
    // A server may receive its own client's request back if it has become leader in the meantime.
    let has_term = !matches!(body, Body::Propose { .. } | Body::ReadIndex { .. });
    if from == to && has_term && !matches!(body, Body::TransferLeader) {
        return Err(StepError::FromMyself);
    }
    let is_consistent = match body {
        Body::AppendEntries { prev, entries, .. } => {
            let first = entries.runs().first();
            let follows = first.is_none_or(|run| run.first == prev.index.saturating_add(1));
            // Terms never decrease within a log, and no entry has a higher term than its leader.
            let last = entries.last().unwrap_or(*prev);
            let rises = prev.term.max(1) <= first.map_or(term, Run::term) && last.term <= term;
            follows && rises && last.index < NAMED_MAX
        }
        Body::InstallSnapshot { snapshot } => snapshot::is_well_formed(&snapshot.meta, term),
        Body::RequestVoteReply { .. }
        | Body::AppendEntriesReply(_)
        | Body::HeartbeatReply { .. }
        | Body::ReadIndexReply { .. } => {
            if !server.membership.contains(from) {
                return Err(StepError::PeerNotFound);
            }
            true
        }
        // We only compare the values in these, so they can't do any harm.
        Body::RequestVote { .. }
        | Body::Heartbeat { .. }
        | Body::TimeoutNow
        | Body::TransferLeader
        | Body::Propose { .. }
        | Body::ReadIndex { .. } => true,
    };
    // A server that was created from a snapshot can refuse a pre-vote before its first term.
    let is_refusal = || matches!(body, Body::RequestVoteReply { pre: true, granted: false, .. });
    let has_valid_term = term < NAMED_MAX && (term > 0 || !has_term || is_refusal());
    if is_consistent && has_valid_term { Ok(()) } else { Err(StepError::Malformed) }
}

impl Raft {
    /// Processes a message from another server, or one of our own votes and acknowledgements.
    #[inline(always)]
    pub(crate) fn step(&mut self, message: Message) -> Result<(), StepError> {
        let Message { from, term, ref body, .. } = message;
        // Forwarded client requests have term 0, and are valid in any term.
        if term != self.server.term && term != 0 && !self.on_other_term(from, term, body) {
            return Ok(());
        }
        let hints = self.server.config.commit_hints;
        let hint = if hints { commit_hints::of(&self.server, body) } else { LogId::ZERO };
        let mut next = match (&self.role, body) {
            // The same in all roles.
            (_, &Body::RequestVote { pre, last, transfer, .. }) => {
                let SoftState { leader, .. } = self.soft_state();
                if self.server.clock.now >= self.server.promised_until || transfer {
                    let answer =
                        if pre { election::on_request_pre_vote } else { election::on_request_vote };
                    answer(&mut self.server, leader, from, term, last);
                }
                Next::Stay
            }
            (Role::Leader(_), _) => self.step_leader(from, message.body)?,
            (Role::PreCandidate(_) | Role::Candidate(_), _) => {
                self.step_candidate(from, message.body)?
            }
            (Role::Follower(_), _) => self.step_follower(from, message.body)?,
        };
        if hint != LogId::ZERO {
            next = commit_hints::heed(self, from, hint, next);
        }
        if next != Next::Stay {
            self.become_next(next);
        }
        Ok(())
    }

    /// Applies the term rule to a message from another term, unless it is one of the exceptions
    /// (T§4.2.3, T§9.6). Returns whether to process the message.
    #[cold]
    fn on_other_term(&mut self, from: NodeId, term: Term, body: &Body) -> bool {
        if term > self.server.term {
            match body {
                Body::RequestVote { transfer: false, .. }
                    if election::is_within_lease(&self.server, self.soft_state().leader) =>
                {
                    return false;
                }
                // A pre-vote doesn't mean that any server has entered the new term, and neither
                // does a reply that grants it. If our pre-vote was rejected, however, the reply
                // contains the other server's actual term.
                Body::RequestVote { pre: true, .. }
                | Body::RequestVoteReply { pre: true, granted: true, .. } => return true,
                _ => {}
            }
        }
        self.apply_term_rule(from, term, body)
    }

    /// Reacts to the term of a message as all servers must (Figure 2, §5.1). Returns whether to
    /// process the message.
    fn apply_term_rule(&mut self, from: NodeId, term: Term, body: &Body) -> bool {
        if term < self.server.term {
            self.answer_older_term(from, body);
            return false;
        }
        if term > self.server.term {
            self.become_next(Next::Follow { term, leader: None });
        }
        true
    }

    /// Tells the sender of certain messages from an older term about ours. With pre-vote or
    /// check-quorum, our vote requests may not do that. An old leader and this server would then
    /// ignore each other for ever, and a pre-candidate would keep asking about an old term (E1, E2).
    /// Beyond etcd, we also answer a sender that gets no vote requests from us at all.
    #[cold]
    fn answer_older_term(&mut self, from: NodeId, body: &Body) {
        let server = &mut self.server;
        let reply = match body {
            Body::AppendEntries { .. } | Body::Heartbeat { .. }
                if server.config.pre_vote
                    || server.config.check_quorum
                    || election::is_stranded(server, from) =>
            {
                Body::AppendEntriesReply(AppendReply::Accepted { index: 0, commit: 0 })
            }
            &Body::RequestVote { pre, .. } if pre || election::is_stranded(server, from) => {
                Body::RequestVoteReply { pre, granted: false, commit: LogId::ZERO }
            }
            _ => return,
        };
        server.promise(from, server.term, reply);
    }

    /// Reacts to hearing from the leader of the current term, in any other role (§5.2).
    #[inline(always)]
    fn recognize_leader(&mut self, from: NodeId) {
        if let Role::Follower(follower) = &mut self.role {
            // The leader is alive, so we don't need an election.
            follower.leader = Some(from);
            self.server.election_since = self.server.clock.now;
        } else {
            self.become_next(Next::Follow { term: self.server.term, leader: Some(from) });
        }
    }

    #[inline(always)]
    fn step_leader(&mut self, from: NodeId, body: Body) -> Result<Next, StepError> {
        let Role::Leader(leader) = &mut self.role else { return Ok(Next::Stay) };
        let server = &mut self.server;
        match body {
            Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) => {
                replication::on_accepted(server, leader, from, index)?;
            }
            Body::AppendEntriesReply(AppendReply::Rejected { prev, hint }) => {
                replication::on_rejected(server, leader, from, prev, hint);
            }
            Body::HeartbeatReply { read, .. } => {
                replication::on_heartbeat_reply(server, leader, from, read);
            }
            Body::Propose { entries } if !entries.is_empty() => {
                replication::propose(server, leader, entries).map_err(StepError::Dropped)?;
            }
            Body::ReadIndex { context } => {
                if let Some(context) = read::received(server, from, context) {
                    read::ask(server, leader, from, context);
                }
            }
            Body::TransferLeader => election::start_transfer(server, leader, from),
            // A leader ignores these. Its term has no other leader, and late votes change nothing.
            Body::AppendEntries { .. }
            | Body::Heartbeat { .. }
            | Body::InstallSnapshot { .. }
            | Body::RequestVote { .. }
            | Body::RequestVoteReply { .. }
            | Body::TimeoutNow
            | Body::Propose { .. }
            | Body::ReadIndexReply { .. } => {}
        }
        Ok(Next::Stay)
    }

    #[cold]
    fn step_candidate(&mut self, from: NodeId, body: Body) -> Result<Next, StepError> {
        match body {
            Body::RequestVoteReply { pre, granted, .. } => match &mut self.role {
                // During the actual election, ignore pre-votes, and vice versa.
                Role::PreCandidate(candidate) if pre => {
                    Ok(election::on_vote(&self.server, candidate, from, granted, pre))
                }
                Role::Candidate(candidate) if !pre => {
                    Ok(election::on_vote(&self.server, candidate, from, granted, pre))
                }
                _ => Ok(Next::Stay),
            },
            // Another server has won the election (§5.2).
            Body::AppendEntries { .. } | Body::Heartbeat { .. } | Body::InstallSnapshot { .. } => {
                self.recognize_leader(from);
                self.step_follower(from, body)
            }
            Body::Propose { .. } => {
                Err(StepError::Dropped(ProposeError::NotLeader { leader: None }))
            }
            // Not for candidates, or already campaigning.
            Body::TimeoutNow
            | Body::AppendEntriesReply(_)
            | Body::HeartbeatReply { .. }
            | Body::RequestVote { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TransferLeader => Ok(Next::Stay),
        }
    }

    // Inlined because nearly all messages go through here. With a function call, it takes 1 %
    // longer to commit an entry.
    #[inline(always)]
    fn step_follower(&mut self, from: NodeId, body: Body) -> Result<Next, StepError> {
        let Role::Follower(Follower { leader }) = self.role else { return Ok(Next::Stay) };
        if let Body::AppendEntries { .. } | Body::Heartbeat { .. } | Body::InstallSnapshot { .. } =
            body
        {
            self.recognize_leader(from);
            let server = &mut self.server;
            server.leaderless_terms = 0;
            server.promised_until = server.clock.now + u64::from(server.promise_ticks);
        }

        let server = &mut self.server;
        match body {
            Body::AppendEntries { prev, entries, commit } => {
                replication::on_append(server, from, prev, entries, commit)?;
            }
            Body::Heartbeat { commit, read } => {
                replication::on_heartbeat(server, from, commit, read)?;
            }
            Body::InstallSnapshot { snapshot } => self.on_install_snapshot(from, *snapshot),
            Body::TimeoutNow => return Ok(election::campaign(server, true)),
            Body::Propose { entries } => {
                self.propose(from, entries).map_err(StepError::Dropped)?;
            }
            Body::TransferLeader => {
                if let Some(leader) = leader {
                    election::forward_transfer(server, leader, from);
                }
            }
            Body::ReadIndex { context } => {
                if let Some(context) = read::received(server, from, context) {
                    // If we don't know the leader, the read is dropped and the client has to retry.
                    let _ = self.read_index(from, context);
                }
            }
            Body::ReadIndexReply { index, context } => {
                if let Some(context) = read::untagged(server, context) {
                    server.out.reads.get_or_insert_default().push(ReadState { index, context });
                }
            }
            // Replies from when we were a candidate or leader. Vote requests never get here.
            Body::RequestVote { .. }
            | Body::RequestVoteReply { .. }
            | Body::AppendEntriesReply(_)
            | Body::HeartbeatReply { .. } => {}
        }
        Ok(Next::Stay)
    }
}
