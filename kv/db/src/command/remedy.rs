//! Says which errors allow a retry, and who makes it. Every layer asks this one table.

use raftstore::{Refusal, StoreId};

use crate::command::answer::Error;

/// What may help after an error. With all but [`Remedy::Unknown`], the request has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Ask the leader, which may be known. The forwarder does that.
    Leader(Option<StoreId>),
    /// Look up the regions of the keys again. The router does that.
    Reroute,
    /// Try again in a moment. The router does that too.
    Wait,
    /// The store is overloaded, so only the client tries again.
    BackOff,
    /// Memory or disk space is short. A request that adds less may succeed.
    Room,
    /// The same request would fail on every store.
    Hopeless,
    /// It may have been executed, so only a read or a request in a session can be repeated.
    Unknown,
}

impl Remedy {
    #[must_use]
    pub fn of(error: &Error) -> Remedy {
        match error {
            Error::Refused(Refusal::NotLeader { leader }) => Remedy::Leader(*leader),
            Error::Refused(Refusal::ShuttingDown) | Error::StaleCommand => Remedy::Leader(None),

            Error::Refused(Refusal::EpochNotMatch { .. })
            | Error::KeyNotInRegion { .. }
            | Error::Locked => Remedy::Reroute,

            Error::Refused(Refusal::Busy) | Error::Contended => Remedy::BackOff,
            Error::Refused(Refusal::DiskFull(_)) | Error::OutOfMemory => Remedy::Room,

            Error::Refused(Refusal::TooLarge { .. } | Refusal::Invalid(_))
            | Error::NotReadOnly
            | Error::Denied(_)
            | Error::Rejected(_) => Remedy::Hopeless,

            Error::Refused(_) | Error::MemoryHeld(_) => Remedy::Wait,

            Error::Unknown(_)
            | Error::SessionExpired
            | Error::Superseded
            | Error::ResponseForgotten => Remedy::Unknown,
        }
    }
}

impl Error {
    /// Returns whether a store tries again by itself. A request `is_repeatable` if it does no harm
    /// to execute it twice.
    pub(crate) fn allows_retry(&self, is_repeatable: bool) -> bool {
        match Remedy::of(self) {
            Remedy::Leader(_) | Remedy::Reroute | Remedy::Wait => true,
            Remedy::BackOff | Remedy::Room | Remedy::Hopeless => false,
            Remedy::Unknown => is_repeatable,
        }
    }

    /// Returns whether not even a client should send the same request again.
    pub(crate) fn is_final(&self) -> bool {
        matches!(Remedy::of(self), Remedy::Room | Remedy::Hopeless)
    }
}
