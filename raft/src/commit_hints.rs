//! Commit hints let servers tell each other which entries are committed (beyond etcd; like
//! TiKV's fast commit).
//!
//! In the paper, a follower learns the commit index only from its leader. If the leader dies first,
//! the followers may never find out that an entry was committed. That is usually harmless, but not
//! if the entry is a membership change. An etcd group can then get stuck for good in two ways:
//!
//! ```text
//!  promotion   voters 1 2, learner 3; leader 1 commits "promote 3", tells 3, and is lost.
//!              2: x x C y   votes in {1 2}: gets no reply from 1, and refuses 3, whose log is shorter
//!              3: x x C     votes in {1 2 3}: is refused by 2
//!
//!  leaving     voters 2 3, outgoing 1; leader 2 commits "remove 1", tells 3; 1 is shut down.
//! ```
//!
//! The first case occurs when a cluster of two stores grows to three, see
//! `tests/tests/cluster/members.rs`.
//!
//! With [`Config::commit_hints`](crate::Config::commit_hints), servers also share what they know
//! to be committed:
//!
//! * Vote requests and replies carry the sender's commit position. If the receiver's log contains
//!   that entry, everything up to it is committed, which is safe by Log Matching. Otherwise, the
//!   hint is ignored.
//! * Read replies carry an index committed in the leader's term, which is used in the same way.
//! * Append and heartbeat replies carry the follower's commit index. The leader stores it in
//!   [`Progress::committed`](crate::Progress::committed), where operators can see which
//!   followers lag behind. Rejections carry none, since the follower's log may still conflict
//!   with the leader's.
//!
//! [`add`] adds hints to outgoing messages, and [`heed`] applies them after a message was
//! processed. No other part of the crate knows about hints.
//!
//! A hint can only ever raise a commit index. Leaders ignore hints about their own log:
//! they already have every committed entry, and they count the acknowledgements of
//! their term themselves.

use crate::election;
use crate::message::{AppendReply, Body};
use crate::state::{Next, Role, Server};
use crate::step::Raft;
use crate::types::{LogId, NodeId};

/// Fills in this server's commit index, or for votes, its commit position.
#[cold]
pub(crate) fn add(server: &mut Server) {
    let index = server.log.committed;
    // Always known, since a committed entry is either in the log or the last one compacted.
    let term = server.log.terms.get(index).unwrap_or(0);
    let out = &mut server.out;
    for message in out.messages.iter_mut().chain(&mut out.promises) {
        match &mut message.body {
            Body::RequestVote { commit, .. } | Body::RequestVoteReply { commit, .. } => {
                *commit = LogId { term, index };
            }
            Body::AppendEntriesReply(AppendReply::Accepted { commit, .. })
            | Body::HeartbeatReply { commit, .. } => *commit = index,
            _ => {}
        }
    }
}

/// Extracts the hint from a message of the current term. If the message only carries an index, the
/// hint's term is 0.
#[cold]
pub(crate) fn of(server: &Server, body: &Body) -> LogId {
    match *body {
        Body::RequestVote { commit, .. } | Body::RequestVoteReply { commit, .. } => commit,
        Body::AppendEntriesReply(AppendReply::Accepted { commit, .. })
        | Body::HeartbeatReply { commit, .. } => LogId { term: 0, index: commit },
        // Leaders only answer reads after committing an entry of their own, so this one has the
        // current term.
        Body::ReadIndexReply { index, .. } => LogId { term: server.term, index },
        _ => LogId::ZERO,
    }
}

/// Applies the hint in a message from `from`, after its regular processing has resulted in `next`.
///
/// A candidate that learns of a committed membership change steps back until it has applied the
/// change, since it would otherwise count votes with an outdated configuration.
#[cold]
pub(crate) fn heed(raft: &mut Raft, from: NodeId, hint: LogId, next: Next) -> Next {
    let server = &mut raft.server;
    if let Role::Leader(leader) = &mut raft.role {
        if let Some(pr) = leader.progress.get_mut(from)
            && hint.term == 0
            // Past the end of the leader's log, it can't have been committed.
            && hint.index <= server.log.terms.last.index
        {
            pr.committed = pr.committed.max(hint.index);
        }
        return next;
    }
    let is_news =
        hint.term != 0 && server.log.terms.matches(hint) && server.log.commit_to(hint.index);
    let stands = matches!(raft.role, Role::PreCandidate(_) | Role::Candidate(_));
    // The same goes for one that has just won the pre-vote. The change may remove it, and a leader
    // only steps down for a removal that it applies in office.
    let goes_on = matches!(next, Next::Stay | Next::Campaign { .. });
    if is_news && stands && goes_on && election::has_unapplied_conf_change(server) {
        return Next::Follow { term: server.term, leader: None };
    }
    next
}
