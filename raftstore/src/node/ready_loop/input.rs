//! What the ready loop waits for.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::Body;

use crate::applier::AppliedReport;
use crate::codec::message::PeerMessage;
use crate::machine::{Callback, Machine, Refusal};
use crate::node::NodeError;
use crate::region::{Epoch, RegionId, StoreId};
use crate::snapshot::{Received, SnapshotId};
use crate::storage::LogRead;
use crate::store::repair::Repair;
use crate::store::tail::TailOrder;

/// Input for the ready loop.
#[non_exhaustive]
pub enum Input<M: Machine> {
    Raft(StoreId, Vec<PeerMessage>),
    /// A command that has passed [`Machine::check_proposal`].
    Propose {
        region: RegionId,
        epoch: Epoch,
        data: Bytes,
        callback: M::Callback,
    },
    Read {
        region: RegionId,
        query: M::Query,
    },
    Transfer {
        region: RegionId,
        to: Option<StoreId>,
    },
    Campaign(RegionId),
    /// See [`Store::move_vote`](crate::store::Store::move_vote).
    MoveVote {
        region: RegionId,
        from: StoreId,
        to: StoreId,
    },
    Repair(Repair),
    Tails(TailOrder),
    /// In order.
    Applied(Vec<AppliedReport>),
    /// These entries are in memory now.
    HasRead(LogRead),
    /// Messages to this store may have been lost.
    Lost(StoreId),
    /// Complete and on disk.
    Snapshot(StoreId, Received),
    /// A transfer has ended, and the snapshot has arrived if the flag is set.
    SnapshotSent(SnapshotId, bool),
    /// The hash of a state, and the percentage of the time that was work rather than rest.
    Hashed(RegionId, Option<u64>, u64),
    Failed(NodeError),
    /// Shut down in an orderly way.
    Stop,
    /// Shut down without a handover.
    StopAtOnce,
    /// See [`Host::set_unfit`](crate::forward::Host::set_unfit).
    Unfit(BTreeSet<StoreId>),
    /// See [`Receiver::gone`](crate::transport::Receiver::gone).
    Gone(StoreId),
}

/// What is left to do for an input after [`LoopState::step`](super::state::LoopState::step).
#[derive(Debug)]
pub enum Taken {
    /// Nothing. This many bytes count towards the size of the round.
    Bytes(usize),
    /// The state machine may have halted, see [`Store::halted`](crate::store::Store::halted).
    Reports {
        have_stores_changed: bool,
    },
    /// The file must be deleted unless the store needs it.
    Snapshot {
        region: RegionId,
        file: String,
        is_needed: bool,
    },
    /// Call [`LoopState::begin_stop`](super::state::LoopState::begin_stop).
    Stop,
    Failed(NodeError),
    StopAtOnce,
}

/// An input in the inbox. If it's a proposal whose stages are timed, this has its region and time.
pub(crate) type Arrival<M> = (Input<M>, Option<(RegionId, u64)>);

/// Whether an input may wait until the loop's thread has finished its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    CanWait,
    /// It may commit an earlier batch, so it only waits for a short sync.
    Reply,
    Urgent,
}

impl Urgency {
    pub fn of<M: Machine>(input: &Input<M>) -> Urgency {
        match input.can_wait() {
            true if input.has_reply() => Urgency::Reply,
            true => Urgency::CanWait,
            false => Urgency::Urgent,
        }
    }

    #[must_use]
    pub fn wakes_stand_in(self, is_reply_urgent: bool) -> bool {
        self == Urgency::Urgent || (self == Urgency::Reply && is_reply_urgent)
    }
}

impl<M: Machine> Input<M> {
    /// Returns true if it's better to wait for the current write. This is the case for input that
    /// usually leads to another write, since fewer but larger writes are faster.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        match self {
            Input::Propose { .. } | Input::Applied(_) => true,
            Input::Raft(_, messages) => messages.iter().all(|message| {
                let body = &message.message.body;
                matches!(body, Body::AppendEntries { .. } | Body::AppendEntriesReply(_))
            }),
            _ => false,
        }
    }

    /// Returns true if this has a reply to an append, which may commit entries.
    #[must_use]
    pub fn has_reply(&self) -> bool {
        let is_reply = |it: &PeerMessage| matches!(it.message.body, Body::AppendEntriesReply(_));
        matches!(self, Input::Raft(_, messages) if messages.iter().any(is_reply))
    }

    /// Tells the client that the ready loop has stopped.
    pub fn refuse(self, why: Refusal) {
        match self {
            Input::Propose { callback, .. } => callback.refuse(why),
            Input::Read { query, .. } => query.refuse(why),
            Input::Tails(order) => order.refuse(),
            // Received snapshots are deleted on the next startup.
            Input::Raft(..)
            | Input::Transfer { .. }
            | Input::Campaign(_)
            | Input::MoveVote { .. }
            | Input::Repair(_)
            | Input::Applied(_)
            | Input::HasRead(_)
            | Input::Lost(_)
            | Input::Gone(_)
            | Input::Snapshot(..)
            | Input::SnapshotSent(..)
            | Input::Hashed(..)
            | Input::Failed(_)
            | Input::Unfit(_)
            | Input::StopAtOnce
            | Input::Stop => {}
        }
    }
}
