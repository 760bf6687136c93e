//! Errors, with a separate small enum for each kind of call.
//!
//! They cover mistakes by the caller, a peer or the disk, whereas bugs in this crate cause a panic.

use std::error::Error;
use std::fmt;

use crate::config::ConfigError;
use crate::types::{Index, LogId, NodeId};

/// Why a server failed to start.
#[derive(Debug)]
#[non_exhaustive]
pub enum NewError {
    /// The configuration is invalid.
    Config(ConfigError),
    Storage(StorageError),
    /// The stored state contradicts itself, so some of it was probably lost. Never start
    /// this server again, unless it is [new](crate#joining-and-restarting) and has never run.
    Inconsistent(&'static str),
    /// The stored members are those at `index`, and the log changes them between there and
    /// `applied`. Store the members at `applied`, e.g. with
    /// [`MemStorage::set_members`](crate::MemStorage::set_members), and start again. Any server that
    /// has applied as much returns suitable ones from [`snapshot_meta`](crate::RawNode::snapshot_meta).
    /// If the log was never compacted, you can also start with `applied: 0`, and apply it again.
    #[non_exhaustive]
    MembersOutdated {
        index: Index,
        applied: Index,
    },
}

impl fmt::Display for NewError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NewError::Config(e) => write!(f, "bad configuration: {e}"),
            NewError::Storage(e) => write!(f, "cannot read the stored state: {e}"),
            NewError::Inconsistent(what) => {
                write!(f, "the stored state contradicts itself: {what}")
            }
            NewError::MembersOutdated { index, applied } => write!(
                f,
                "the stored members are from index {index}, and lack a later change; store those \
                 of the applied index {applied}, e.g. by passing another server's \
                 RawNode::snapshot_meta to MemStorage::set_members, or start with `applied: 0` if \
                 the log was never compacted"
            ),
        }
    }
}

impl Error for NewError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            NewError::Config(e) => Some(e),
            NewError::Storage(e) => Some(e),
            NewError::Inconsistent(_) | NewError::MembersOutdated { .. } => None,
        }
    }
}

impl From<ConfigError> for NewError {
    fn from(e: ConfigError) -> NewError {
        NewError::Config(e)
    }
}

impl From<StorageError> for NewError {
    fn from(e: StorageError) -> NewError {
        NewError::Storage(e)
    }
}

/// An error returned by a [`Storage`](crate::Storage).
#[derive(Debug)]
#[non_exhaustive]
pub enum StorageError {
    /// Some of the entries were compacted.
    Compacted,
    /// The range extends past the end of the log.
    Unavailable,
    /// No snapshot is available right now, so the caller should retry later.
    SnapshotUnavailable,
    /// The entries are being fetched. Once they are
    /// available, call
    /// [`RawNode::entries_fetched`](crate::RawNode::entries_fetched).
    Later,
    /// There already is a snapshot that is at least as recent.
    SnapshotOutOfDate,
    /// The data can't be read.
    Other(Box<dyn Error + Send + Sync>),
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageError::Compacted => {
                f.write_str("requested index is unavailable due to compaction")
            }
            StorageError::Unavailable => f.write_str("requested entry at index is unavailable"),
            StorageError::SnapshotUnavailable => f.write_str("snapshot is temporarily unavailable"),
            StorageError::Later => {
                f.write_str("entries are being read; try again once they are available")
            }
            StorageError::SnapshotOutOfDate => {
                f.write_str("requested index is older than the existing snapshot")
            }
            StorageError::Other(e) => write!(f, "storage: {e}"),
        }
    }
}

impl Error for StorageError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            StorageError::Other(e) => Some(&**e),
            _ => None,
        }
    }
}

/// Why a proposal was refused. It will never take effect, so it can safely be
/// retried as described below.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProposeError {
    /// Retry at `leader`, or wait until one is elected.
    NotLeader { leader: Option<NodeId> },
    /// The leader is handing over to another server, so retry there.
    Transferring,
    /// The leader was removed from the group; wait for the next one.
    Removed,
    /// Retry once some of the earlier proposals have been applied.
    TooMuchUncommitted,
    /// There was nothing to propose.
    Empty,
}

impl fmt::Display for ProposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("raft proposal dropped: ")?;
        match self {
            ProposeError::NotLeader { leader: Some(leader) } => write!(f, "{leader} leads"),
            ProposeError::NotLeader { leader: None } => f.write_str("no leader is known"),
            ProposeError::Transferring => f.write_str("leadership is being transferred"),
            ProposeError::Removed => f.write_str("the leader is no longer a member"),
            ProposeError::TooMuchUncommitted => f.write_str("too much is uncommitted"),
            ProposeError::Empty => f.write_str("it is empty"),
        }
    }
}

impl Error for ProposeError {}

/// Why a read could not be started. It's always safe to retry, on any server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadError {
    NoLeader,
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no leader is known")
    }
}

impl Error for ReadError {}

/// Why a message was rejected. The server may have adopted its term, but nothing else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepError {
    /// A reply from a non-member.
    PeerNotFound,
    /// Addressed to another server.
    NotForMe { to: NodeId },
    /// Claims to be from this server, without being a forwarded request that returns to it.
    FromMyself,
    /// A forwarded proposal was refused.
    Dropped(ProposeError),
    /// An append would have overwritten a committed entry, so either the sender or this
    /// server has lost data.
    ConflictsWithCommitted {
        /// The first conflict.
        at: LogId,
    },
    /// An acknowledgement or commit index beyond the end of the log. The sender knows entries that
    /// are missing here, so one of the two has lost data.
    BeyondLog { index: Index, last: Index },
    /// No working server sends this, e.g. entries with a higher term than their leader's, or a
    /// number out of range.
    Malformed,
}

impl fmt::Display for StepError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StepError::PeerNotFound => f.write_str("raft: cannot step as peer not found"),
            StepError::NotForMe { to } => write!(f, "raft: message is for {to}"),
            StepError::FromMyself => f.write_str("raft: cannot step raft local message"),
            StepError::Dropped(_) => f.write_str("raft proposal dropped"),
            StepError::ConflictsWithCommitted { at } => {
                write!(f, "raft: append conflicts with committed entry {at}")
            }
            StepError::BeyondLog { index, last } => {
                write!(f, "raft: index {index} is beyond the last index {last}")
            }
            StepError::Malformed => f.write_str("raft: malformed message"),
        }
    }
}

impl Error for StepError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            StepError::Dropped(e) => Some(e),
            _ => None,
        }
    }
}

/// Why the log could not be compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompactError {
    /// Already compacted up to this index.
    Compacted,
    /// The entry has not been applied yet.
    NotApplied,
}

impl fmt::Display for CompactError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CompactError::Compacted => "requested index is unavailable due to compaction",
            CompactError::NotApplied => "only applied entries can be compacted",
        })
    }
}

impl Error for CompactError {}

/// Why a membership change was refused (leaving the membership unchanged).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfChangeError {
    /// There is no joint configuration to leave.
    NotJoint,
    /// The group must leave its joint configuration first.
    AlreadyJoint,
    ZeroVoters,
    /// Simple changes require a simple configuration.
    SimpleWhileJoint,
    /// The change would remove all voters.
    RemovedAllVoters,
    /// Only a joint configuration can change several voters at once.
    TooManyChanges,
    /// The payload can't be decoded.
    Malformed,
}

impl fmt::Display for ConfChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ConfChangeError::NotJoint => "can't leave a non-joint config",
            ConfChangeError::AlreadyJoint => "config is already joint",
            ConfChangeError::ZeroVoters => "can't make a zero-voter config joint",
            ConfChangeError::SimpleWhileJoint => "can't apply simple config change in joint config",
            ConfChangeError::RemovedAllVoters => "removed all voters",
            ConfChangeError::TooManyChanges => {
                "more than one voter changed without entering joint config"
            }
            ConfChangeError::Malformed => "not a configuration change",
        })
    }
}

impl Error for ConfChangeError {}
