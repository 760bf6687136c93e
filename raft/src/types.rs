//! Terms, indexes and other basic types, and the persistent state.
//!
//! These types contain very little logic. Note that the order of two [`LogId`]s determines which
//! log is more up to date (§5.4.1).

use std::fmt;
use std::num::NonZeroU64;

use bytes::Bytes;

/// A period with at most one leader (§5.1). Terms start at 1 and never decrease; a server that hasn't
/// taken part in any election is in term 0.
pub type Term = u64;

/// The position of an entry in the log (§5.3), starting at 1.
pub type Index = u64;

/// The highest possible term or index. No real server ever gets there, so anything larger must come
/// from a corrupted disk or message. Refusing such values means that additions can't overflow.
pub(crate) const COUNT_MAX: u64 = u64::MAX >> 1;

/// The highest term or index accepted from other servers, which leaves room to count up. Otherwise,
/// a server could adopt a term at the very limit, persist the next one, and then refuse to start.
pub(crate) const NAMED_MAX: u64 = COUNT_MAX >> 1;

/// Identifies a server within its group. Never 0, which messages and files use for the
/// absence of a server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(NonZeroU64);

impl NodeId {
    /// Returns `None` if `id` is 0.
    #[must_use]
    pub const fn new(id: u64) -> Option<NodeId> {
        match NonZeroU64::new(id) {
            Some(id) => Some(NodeId(id)),
            None => None,
        }
    }

    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// The index of an entry along with its term.
///
/// If two logs both have an entry at this position, they are identical up to there (Log Matching,
/// Figure 3). Positions are ordered by term first, and then by index. One log is thus at least as
/// up to date as another if its last `LogId` isn't smaller (§5.4.1).
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    pub term: Term,
    pub index: Index,
}

impl LogId {
    /// The position before the very first entry.
    pub const ZERO: LogId = LogId { term: 0, index: 0 };

    #[must_use]
    pub const fn new(term: Term, index: Index) -> LogId {
        LogId { term, index }
    }
}

impl fmt::Debug for LogId {
    /// Looks like `index@term`, also in traces and log files.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The state that must survive a crash, in addition to the log (Figure 2, "Persistent state").
///
/// The term and vote must be on disk before the server sends a vote or an acknowledgement in that
/// term, and before it leads. Messages that promise nothing, such as most vote requests, needn't wait.
///
/// Deviation: the commit index is volatile in Figure 2. Here it needs no sync of its own, but must be
/// saved with each write that [does](crate::Write::must_sync). Otherwise, a restarted server could
/// overlook a committed membership change, and be elected by voters that were replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// The latest term this server has seen.
    pub term: Term,
    /// The candidate that got this server's vote in the current term.
    pub vote: Option<NodeId>,
    pub commit: Index,
}

impl HardState {
    /// Returns whether this is the state of a new server.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == HardState::default()
    }
}

/// A server's role and the leader it believes in, neither of which is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SoftState {
    /// Unknown until the leader of this term has sent a message.
    pub leader: Option<NodeId>,
    pub role: RoleKind,
}

/// The roles in Figure 4, with an additional one for pre-votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RoleKind {
    /// Follows a leader, or waits for one.
    Follower,
    /// Finds out whether it could win an election, without starting a new term (T§9.6).
    PreCandidate,
    /// Asks for votes (§5.2).
    Candidate,
    /// Replicates its log to the others (§5.3).
    Leader,
}

impl fmt::Display for RoleKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RoleKind::Follower => "follower",
            RoleKind::PreCandidate => "pre-candidate",
            RoleKind::Candidate => "candidate",
            RoleKind::Leader => "leader",
        })
    }
}

/// The members of a group (§6, T§4).
///
/// Outside a joint configuration, `voters_outgoing` and `learners_next` are empty. Ids can be given
/// in any order, and are returned in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ConfState {
    /// All voters, or the new ones in a joint configuration.
    pub voters: Vec<NodeId>,
    /// The old ones in a joint configuration.
    pub voters_outgoing: Vec<NodeId>,
    /// Receive the log, but don't count towards a quorum.
    pub learners: Vec<NodeId>,
    /// Old voters that become learners when the group leaves the joint configuration.
    pub learners_next: Vec<NodeId>,
    /// Whether the leader leaves the joint configuration on its own, once it has been applied.
    pub auto_leave: bool,
}

impl ConfState {
    /// Returns a simple configuration.
    #[must_use]
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> ConfState {
        ConfState { voters: voters.into_iter().collect(), ..ConfState::default() }
    }

    /// Returns whether both have the same members in any order.
    #[must_use]
    pub fn is_equivalent(&self, other: &ConfState) -> bool {
        let sorted = |ids: &[NodeId]| {
            let mut ids = ids.to_vec();
            ids.sort_unstable();
            ids
        };
        sorted(&self.voters) == sorted(&other.voters)
            && sorted(&self.voters_outgoing) == sorted(&other.voters_outgoing)
            && sorted(&self.learners) == sorted(&other.learners)
            && sorted(&self.learners_next) == sorted(&other.learners_next)
            && self.auto_leave == other.auto_leave
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SnapshotMeta {
    /// The last entry covered by the snapshot. The log up to here is no longer needed (§7).
    pub last: LogId,
    /// The members at that point.
    pub conf_state: ConfState,
}

/// A snapshot of the state machine (§7). What `data` contains is up to the application, e.g. the
/// state itself or just a reference to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub meta: SnapshotMeta,
    pub data: Bytes,
}
