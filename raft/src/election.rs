//! Elections: timers, campaigns, granting and counting votes (§5.2, §5.4.1, T§9.6, T§4.2.3).
//!
//! This implements the following rules of Figure 2:
//!
//! * Followers: "if election timeout elapses … convert to candidate": [`tick`].
//! * Candidates: "increment currentTerm, vote for self, reset election timer, send RequestVote to
//!   all other servers": `Raft::become_candidate` and [`request_votes`].
//! * RequestVote, receiver: "grant if votedFor is null or candidateId, and the candidate's log is
//!   at least as up to date": [`on_request_vote`].
//! * Candidates: "if votes received from majority of servers: become leader": [`on_vote`].
//!
//! A server votes at most once per term, and persists its vote before sending it. Not even a
//! candidate's vote for itself counts until it is on disk, so a leader's term is always on its own
//! disk.
//!
//! # Leadership transfer (T§3.10)
//!
//! The leader stops accepting proposals, waits until the target has caught up, and then tells it to
//! campaign immediately ([`Body::TimeoutNow`]). The target skips the pre-vote, and marks its vote
//! requests as a transfer so that they aren't rejected due to the current leader's lease. If no new
//! leader emerges within an election timeout, the old one resumes accepting proposals.
//!
//! # Stalled disks (beyond etcd)
//!
//! A leader with a stalled disk can still send heartbeats, so it remains leader while its clients
//! hang. If [`Config::write_ticks_max`](crate::Config::write_ticks_max) is set, the leader
//! detects this and transfers leadership to the most up-to-date voter that still responds, or
//! steps down if this fails. It only does so if the others can commit without it, since changing
//! leaders is pointless if all disks are slow. A stalled state machine is handled in the same
//! way, with twice the timeout.
//!
//! A follower with a stalled disk doesn't campaign. It couldn't win anyway, since it has to write
//! its own vote first. When the disk recovers, we restart the election timer, to give other servers
//! with slow disks time to write their votes.
//!
//! # Long round trips (beyond etcd)
//!
//! If collecting votes takes longer than the election timeout, candidates can interrupt each other
//! indefinitely. With [`Config::patient_elections`](crate::Config::patient_elections), the range of
//! timeouts doubles after each term without a leader, up to a factor of eight. A new leader also
//! counts the votes it received as responses in its first quorum check.

use crate::message::{Body, Message};
use crate::quorum::VoteResult;
use crate::state::{Candidate, Leader, Next, Role, Server};
use crate::types::{Index, LogId, NodeId, Term};
use crate::{membership, replication};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteKind {
    /// A pre-vote, to find out whether the server could win (T§9.6).
    Pre,
    /// A real vote. `transfer` is set if the current leader requested this election (this
    /// overrides its lease).
    Real { transfer: bool },
}

// ---- Timers ----

/// Advances the election timer of a follower or candidate, and campaigns when it runs out.
pub(crate) fn tick(server: &mut Server) -> Next {
    if !has_timed_out(server) || !server.is_promotable() {
        return Next::Stay;
    }
    server.election_since = server.clock.now;
    campaign(server, false)
}

/// Returns whether the election timer has run out (§5.2).
fn has_timed_out(server: &Server) -> bool {
    let elapsed = server.clock.now - server.election_since;
    elapsed >= u64::from(server.election_timeout)
}

/// Sends heartbeats every heartbeat timeout. Once per election timeout, also checks for a quorum
/// and gives up on a leadership transfer that hasn't succeeded.
pub(crate) fn tick_leader(server: &mut Server, leader: &mut Leader) -> Next {
    let now = server.clock.now;
    if now - server.election_since >= u64::from(server.config.election_ticks) {
        server.election_since = now;
        if server.config.check_quorum && !has_active_quorum(server, leader) {
            return Next::Follow { term: server.term, leader: None };
        }
        leader.transferee = None;
    }
    if now - leader.heartbeat_since >= u64::from(server.config.heartbeat_ticks) {
        leader.heartbeat_since = now;
        replication::broadcast_heartbeat(server, leader);
    }
    // We may have tried this before, but been rejected due to a leadership transfer.
    membership::leave_joint_if_due(server, leader, server.log.applied);
    Next::Stay
}

/// Returns the next tick at which we need to do something, assuming no other input.
pub(crate) fn next_due(server: &Server, role: &Role, is_busy: bool) -> u64 {
    let config = &server.config;
    let next = server.clock.now + 1;
    if is_busy || server.membership.auto_leave {
        // Work in flight and joint configurations are checked on every tick.
        return next;
    }
    let due = match role {
        Role::Leader(leader) => {
            let heartbeat = leader.heartbeat_since + u64::from(config.heartbeat_ticks);
            heartbeat.min(server.election_since + u64::from(config.election_ticks))
        }
        Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
            server.election_since + u64::from(server.election_timeout)
        }
    };
    due.max(next)
}

/// Returns whether a quorum was active since the last check (T§6.2), and starts the next one.
fn has_active_quorum(server: &Server, leader: &mut Leader) -> bool {
    let active = |id| Some(leader.progress.get(id).is_some_and(|pr| pr.recent_active));
    let result = server.membership.voters.vote_result(active);
    for (id, pr) in &mut leader.progress.0 {
        pr.recent_active = *id == server.config.id;
    }
    result == VoteResult::Won
}

// ---- Campaigning ----

/// Campaigns if possible. For leadership transfers, this skips the pre-vote and overrides promises.
pub(crate) fn campaign(server: &Server, transfer: bool) -> Next {
    let has_unapplied = server.log.applied < server.log.committed;
    if !server.is_promotable() || has_unapplied && has_unapplied_conf_change(server) {
        return Next::Stay;
    }
    if server.clock.now < server.promised_until && !transfer {
        return Next::Stay;
    }
    if server.config.pre_vote && !transfer {
        Next::PreCampaign
    } else {
        Next::Campaign { transfer }
    }
}

/// Returns true if a committed membership change is still unapplied. If we campaigned now, we might
/// count votes with a configuration that the others have already left.
pub(crate) fn has_unapplied_conf_change(server: &Server) -> bool {
    server.log.may_change_members(server.log.applied + 1..server.log.committed + 1)
}

/// Returns true if this server has long been without a leader, and no vote request will tell `other`
/// about our term: either we can't campaign, or we don't know it as a voter.
pub(crate) fn is_stranded(server: &Server, other: NodeId) -> bool {
    const SPLIT_VOTES_MAX: u32 = 3;

    let can_ask = server.is_promotable() && server.membership.is_voter(other);
    !can_ask && (has_timed_out(server) || server.leaderless_terms > SPLIT_VOTES_MAX)
}

/// Requests votes from all voters including this server. Our own vote only counts once
/// it's on disk.
///
/// We usually send requests in parallel with that write. The exception is when they refer to log
/// entries that are not on disk yet. If we sent those early and crashed, we could campaign again in
/// the same term with a shorter log, and win with late votes for the longer one.
pub(crate) fn request_votes(server: &mut Server, kind: VoteKind) {
    let (pre, transfer, term) = match kind {
        VoteKind::Pre => (true, false, server.term + 1),
        VoteKind::Real { transfer } => (false, transfer, server.term),
    };
    let (id, last) = (server.config.id, server.log.terms.last);
    let can_forget_log = !pre && server.log.stable < last.index;
    let Server { membership, out, .. } = server;
    for to in membership.voters.voters() {
        let body = if to == id {
            Body::RequestVoteReply { pre, granted: true, commit: LogId::ZERO }
        } else {
            Body::RequestVote { pre, last, transfer, commit: LogId::ZERO }
        };
        let message = Message { from: id, to, term, body };
        if to == id || can_forget_log {
            out.promises.push(message);
        } else {
            out.messages.push(message);
        }
    }
}

// ---- Voting ----

/// Returns true if we've heard from the leader so recently that candidates must be ignored, even
/// with a higher term (T§4.2.3).
pub(crate) fn is_within_lease(server: &Server, leader: Option<NodeId>) -> bool {
    let elapsed = server.clock.now - server.election_since;
    server.clock.now < server.promised_until
        || server.config.check_quorum
            && leader.is_some()
            && elapsed < u64::from(server.config.election_ticks)
}

/// Processes a vote request for the current `term` (Figure 2, RequestVote, receiver). Learners vote
/// as well, because they may have been promoted by an entry they haven't received yet.
#[cold]
pub(crate) fn on_request_vote(
    server: &mut Server,
    leader: Option<NodeId>,
    from: NodeId,
    term: Term,
    last: LogId,
) {
    let granted = is_free_to_vote(server, leader, from) && is_up_to_date(server, last);
    if granted {
        server.vote = Some(from);
        server.election_since = server.clock.now;
    }

    let reply = Body::RequestVoteReply { pre: false, granted, commit: LogId::ZERO };
    server.promise(from, term, reply);
}

/// Tells `from` whether it would get our vote in `term`, the one after its own (T§9.6).
#[cold]
pub(crate) fn on_request_pre_vote(
    server: &mut Server,
    leader: Option<NodeId>,
    from: NodeId,
    term: Term,
    last: LogId,
) {
    let is_free = term > server.term || is_free_to_vote(server, leader, from);
    let granted = is_free && is_up_to_date(server, last);

    // The sender enters the term of a refusal, so that must be a term that has really begun.
    let term = if granted { term } else { server.term };
    server.promise(from, term, Body::RequestVoteReply { pre: true, granted, commit: LogId::ZERO });
}

/// Returns whether our vote in the current term is available to `from` (§5.2).
fn is_free_to_vote(server: &Server, leader: Option<NodeId>, from: NodeId) -> bool {
    server.vote == Some(from) || (server.vote.is_none() && leader.is_none())
}

/// Returns whether a log that ends at `last` is at least as up to date as ours (§5.4.1).
fn is_up_to_date(server: &Server, last: LogId) -> bool {
    last >= server.log.terms.last
}

// ---- Counting votes ----

/// Records a voter's reply, ignoring duplicates, and decides the election once
/// a quorum has replied.
pub(crate) fn on_vote(
    server: &Server,
    candidate: &mut Candidate,
    from: NodeId,
    granted: bool,
    pre: bool,
) -> Next {
    if candidate.votes.iter().all(|(id, _)| *id != from) {
        candidate.votes.push((from, granted));
    }
    let votes = &candidate.votes;
    let vote = |id| votes.iter().find(|(of, _)| *of == id).map(|(_, granted)| *granted);
    match server.membership.voters.vote_result(vote) {
        VoteResult::Pending => Next::Stay,
        VoteResult::Won if pre => Next::Campaign { transfer: false },
        // Wait for our own vote to reach the disk. If we led without it and crashed, we could be
        // elected again in the same term, and reuse indexes for different entries.
        VoteResult::Won if vote(server.config.id).is_none() => Next::Stay,
        VoteResult::Won => Next::Lead,
        VoteResult::Lost => Next::Follow { term: server.term, leader: None },
    }
}

// ---- Leadership transfer ----

/// Passes a transfer request on to the leader, in the name of the server that is to take over.
pub(crate) fn forward_transfer(server: &mut Server, leader: NodeId, to: NodeId) {
    let body = Body::TransferLeader;
    server.out.messages.push(Message { from: to, to: leader, term: server.term, body });
}

/// Starts a leadership transfer to `to`, aborting any to another server. Repeating a request
/// doesn't extend the deadline, and we ignore requests for learners and unknown servers.
pub(crate) fn start_transfer(server: &mut Server, leader: &mut Leader, to: NodeId) {
    let Some(at) = leader.progress.place(to) else { return };
    let (_, pr) = &leader.progress.0[at];
    if pr.is_learner {
        return;
    }
    let is_up_to_date = pr.matched == server.log.terms.last.index;
    if leader.transferee == Some(to) {
        return;
    }
    // Transferring to ourselves just cancels the current transfer.
    leader.transferee = Some(to).filter(|to| *to != server.config.id);
    if leader.transferee.is_none() {
        return;
    }
    server.election_since = server.clock.now;
    if let Some(lease) = &mut leader.lease {
        lease.give_up();
    }
    if is_up_to_date {
        server.send(to, Body::TimeoutNow);
    } else {
        replication::request_append(server, leader, at, true);
    }
}

/// Tells the target to campaign once it has `matched` the entire log. If it did so any earlier, it
/// would depose the leader but lose the election.
pub(crate) fn continue_transfer(server: &mut Server, to: NodeId, matched: Index) {
    if matched == server.log.terms.last.index {
        server.send(to, Body::TimeoutNow);
    }
}

// ---- A stalled disk or state machine ----

/// Tracks how long this server's disk and state machine have been stalled.
#[derive(Default)]
pub(crate) struct Stall {
    write: Wait,
    apply: Wait,
    /// Whether the group had committed entries that we hadn't written yet, as of the last check.
    was_overtaken: bool,
    /// The target of the last attempt to hand over during this stall.
    tried: Option<NodeId>,
    /// How long the state machine had been stalled at the last attempt to hand over.
    tried_after_ticks: u32,
}

#[derive(Default)]
struct Wait {
    done: u64,
    ticks: u32,
}

impl Wait {
    /// Counts the ticks since `done` last increased (0 if all `begun` items are done).
    fn tick(&mut self, done: u64, begun: u64) {
        self.ticks = match done {
            _ if done >= begun => 0,
            _ if done != self.done => 1,
            _ => self.ticks.saturating_add(1),
        };
        self.done = done;
    }
}

impl Stall {
    /// Updates the waits, given that `reported` out of `writes` are complete. Returns whether
    /// we may campaign.
    pub(crate) fn tick(&mut self, server: &mut Server, writes: u64, reported: u64) -> bool {
        let ticks_max = server.config.write_ticks_max;
        let was_stalled = self.write.ticks >= ticks_max;
        self.write.tick(reported, writes);
        // An entry that can't be read holds up the state machine too.
        let log = &server.log;
        self.apply.tick(log.applied, log.applying + u64::from(log.blocked.is_after(log.applying)));
        if self.apply.ticks <= 1 {
            self.tried_after_ticks = 0;
        }
        let is_stalled = self.write.ticks >= ticks_max;
        if was_stalled && !is_stalled {
            server.election_since = server.clock.now;
        }
        !is_stalled
    }

    pub(crate) fn excuse(&mut self, also_writes: bool) {
        self.apply.ticks = 0;
        if also_writes {
            self.write.ticks = 0;
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.write.ticks == 0 && self.apply.ticks == 0
    }

    /// Hands over leadership if the disk or state machine is stalled. There's no point in that if
    /// all disks are slow.
    pub(crate) fn tick_leader(&mut self, server: &mut Server, leader: &mut Leader) -> Next {
        let ticks_max = server.config.write_ticks_max;
        let (write, apply) = (self.write.ticks, self.apply.ticks);
        if write <= 1 && apply <= 1 {
            (self.was_overtaken, self.tried) = (false, None);
        }
        // Look after half the limit, the full limit, twice the limit and so on. If our followers
        // are ahead on two consecutive looks, their disks must be at least twice as fast as ours.
        let is_look = write == ticks_max / 2
            || write >= ticks_max
                && write.is_multiple_of(ticks_max)
                && (write / ticks_max).is_power_of_two();
        // A stalled state machine stays due until there is a successor. The transfer may fail, so
        // it is due again whenever the stall has lasted twice as long.
        let mut is_due = apply / 2 >= ticks_max.max(self.tried_after_ticks);
        if write > 0 && is_look {
            let is_overtaken = server.log.committed > server.log.stable;
            is_due |= self.was_overtaken && is_overtaken && write >= ticks_max;
            self.was_overtaken = is_overtaken;
        }
        if !is_due {
            return Next::Stay;
        }
        let may_try = self.tried.is_none() || write < ticks_max;
        match successor(server, leader, self.tried).filter(|_| may_try) {
            Some(to) => {
                start_transfer(server, leader, to);
                (self.tried, self.tried_after_ticks) = (Some(to), apply);
            }
            None if write >= ticks_max => {
                return Next::Follow { term: server.term, leader: None };
            }
            None => {}
        }
        Next::Stay
    }
}

/// Returns the responsive voter with the longest log, other than this server. That one may be unable
/// to campaign, so once we have `tried` one, they take turns in descending order of their ids.
fn successor(server: &Server, leader: &Leader, tried: Option<NodeId>) -> Option<NodeId> {
    let candidates = leader.progress.iter().filter(|(id, pr)| {
        *id != server.config.id && pr.recent_active && server.membership.is_voter(*id)
    });
    match tried {
        None => candidates.max_by_key(|(_, pr)| pr.matched).map(|(id, _)| id),
        Some(tried) => candidates.map(|(id, _)| id).max_by_key(|id| (*id < tried, *id)),
    }
}
