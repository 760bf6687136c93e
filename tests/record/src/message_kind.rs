//! The kinds of messages that filters, scripts and the lab tell apart.

use raft::Body;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// Vote requests and replies, including pre-votes.
    Vote,
    Append,
    AppendReply,
    Heartbeat,
    Snapshot,
    /// TimeoutNow, and requests for a transfer.
    Transfer,
    /// Requests for a read index, and the replies.
    Read,
    Propose,
}

impl MessageKind {
    pub const ALL: [MessageKind; 8] = [
        MessageKind::Vote,
        MessageKind::Append,
        MessageKind::AppendReply,
        MessageKind::Heartbeat,
        MessageKind::Snapshot,
        MessageKind::Transfer,
        MessageKind::Read,
        MessageKind::Propose,
    ];

    /// As used in scripts.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub fn of(body: &Body) -> MessageKind {
        match body {
            Body::RequestVote { .. } | Body::RequestVoteReply { .. } => MessageKind::Vote,
            Body::AppendEntries { .. } => MessageKind::Append,
            Body::AppendEntriesReply(_) => MessageKind::AppendReply,
            Body::Heartbeat { .. } | Body::HeartbeatReply { .. } => MessageKind::Heartbeat,
            Body::InstallSnapshot { .. } => MessageKind::Snapshot,
            Body::TimeoutNow | Body::TransferLeader => MessageKind::Transfer,
            Body::ReadIndex { .. } | Body::ReadIndexReply { .. } => MessageKind::Read,
            Body::Propose { .. } => MessageKind::Propose,
        }
    }
}
