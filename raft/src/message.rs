//! The messages that servers send each other (Figure 2, §7, T§3.10, T§6.4, T§9.6).
//!
//! The actual request or reply is in the [`Body`] of a [`Message`]. Names follow the paper where
//! possible; etcd and the conformance scripts use different ones:
//!
//! | here | etcd |
//! |---|---|
//! | [`Body::RequestVote`], `pre` or not | MsgVote, MsgPreVote |
//! | [`Body::RequestVoteReply`] | MsgVoteResp, MsgPreVoteResp |
//! | [`Body::AppendEntries`] | MsgApp |
//! | [`Body::AppendEntriesReply`] | MsgAppResp |
//! | [`Body::Heartbeat`], [`Body::HeartbeatReply`] | MsgHeartbeat, MsgHeartbeatResp |
//! | [`Body::InstallSnapshot`] | MsgSnap |
//! | [`Body::TimeoutNow`], [`Body::TransferLeader`] | MsgTimeoutNow, MsgTransferLeader |
//! | [`Body::Propose`] | MsgProp |
//! | [`Body::ReadIndex`], [`Body::ReadIndexReply`] | MsgReadIndex, MsgReadIndexResp |

use bytes::Bytes;

use crate::entry::{Entries, Entry};
use crate::types::{Index, LogId, NodeId, Snapshot, Term};

/// A message from one server to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender, except for requests forwarded by a follower. There, it's the server that the
    /// client is connected to ([`Body::Propose`], [`Body::ReadIndex`]), or the one that should
    /// become leader ([`Body::TransferLeader`]).
    pub from: NodeId,
    pub to: NodeId,
    /// The sender's term, but the *next* one in pre-votes, and 0 in forwarded client requests
    /// ([`Body::Propose`], [`Body::ReadIndex`]), which aren't tied to a term.
    pub term: Term,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Requests a vote (§5.2), or with `pre`, only asks whether the receiver would grant it
    /// (T§9.6).
    RequestVote {
        /// Pre-votes don't change any server's term.
        pre: bool,
        /// The end of the candidate's log, which must be at least as up to date as the voter's
        /// (§5.4.1).
        last: LogId,
        /// Set if the current leader has asked for this election. Servers then vote even if they
        /// still hear from that leader (T§4.2.3).
        transfer: bool,
        /// The last position known to be committed, or [`LogId::ZERO`] without
        /// [`Config::commit_hints`](crate::Config::commit_hints).
        commit: LogId,
    },
    /// Also used for pre-votes.
    RequestVoteReply {
        pre: bool,
        granted: bool,
        /// As in the request.
        commit: LogId,
    },
    /// Sends log entries to a follower (§5.3), or none to probe its log or announce
    /// a new commit index.
    AppendEntries {
        /// The entry before the new ones. If the follower doesn't have it, it must
        /// reject the message.
        prev: LogId,
        entries: Entries,
        commit: Index,
    },
    /// The reply to a [`Body::AppendEntries`] or [`Body::InstallSnapshot`].
    AppendEntriesReply(AppendReply),
    /// Sent periodically by the leader to prevent elections (§5.2).
    Heartbeat {
        /// The leader's commit index, capped at the last index that is known to match in
        /// the follower's log.
        commit: Index,
        /// The number of the latest unconfirmed read (T§6.4), or 0 if there is none. With leases,
        /// each round of heartbeats gets a new number.
        read: u64,
    },
    HeartbeatReply {
        /// Copied from the heartbeat, and confirms all reads up to this one.
        read: u64,
        /// The follower's commit index, or 0 without commit hints.
        commit: Index,
    },
    /// Replaces the log of a follower that needs entries the leader has already compacted (§7).
    InstallSnapshot {
        /// Boxed to keep messages small, because snapshots are rare.
        snapshot: Box<Snapshot>,
    },
    /// Tells the receiver to start an election immediately (T§3.10).
    TimeoutNow,
    /// A follower passes this to the leader on behalf of the sender, which should take over.
    TransferLeader,
    /// Forwards a client's entries to the leader.
    Propose { entries: Vec<Entry> },
    /// Forwards a client's read to the leader (T§6.4).
    ReadIndex {
        /// Returned in the reply to identify the read.
        context: Bytes,
    },
    ReadIndexReply {
        /// The read can be executed once this index has been applied.
        index: Index,
        context: Bytes,
    },
}

/// A follower's reply to new entries (§5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendReply {
    /// The logs match up to `index`. An index of 0 merely tells an old leader
    /// about the current term.
    Accepted {
        index: Index,
        /// The follower's commit index, or 0 without
        /// [`Config::commit_hints`](crate::Config::commit_hints).
        commit: Index,
    },
    /// The follower lacks the entry just before the new entries.
    Rejected {
        /// The missing index, copied from the request.
        prev: Index,
        /// Where the logs may match at the latest, with term 0 if the follower doesn't know it.
        hint: LogId,
    },
}
