//! Signals between stores, which travel as Raft's messages because the wire format has none
//! for them. Only this file knows how they are encoded.
//!
//! | signal | region | body |
//! |---|---|---|
//! | beat | 0 | `Heartbeat`, with the sender's incarnation as `commit` |
//! | notice | any other | `Heartbeat`, with `u64::MAX` as `read` |
//! | consent | any other | `HeartbeatReply`, in which Raft returns the `read` of a notice |
//! | call | any other | `ReadIndex`, whose context is the [`CallId`] in 16 bytes |
//! | response | any other | `ReadIndexReply` with that context, and with 0 as `index` if it has none |

use bytes::Bytes;
use raft::{Body, Index, Message, NodeId};

use crate::codec::message::PeerMessage;
use crate::region::{Epoch, RegionId, StoreId};

/// No real region has this id.
const BEAT_REGION: RegionId = RegionId(0);

/// No read ever gets this number.
const NOTICE: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signal {
    /// The sending store is running, see [`super::liveness`]. A malformed beat has no incarnation.
    Beat { incarnation: Option<u64> },
    /// A leader whose log ends at `last` asks a follower to go quiet, see `group::quiet`.
    Notice { last: Index },
    /// The follower has gone quiet.
    Consent,
    /// Asks for the term and the epoch of a replica, see [`super::roll_call`].
    Call,
    /// Its message has both. A leader that has committed in its term adds its commit index.
    Response { id: CallId, commit: Option<Index> },
}

/// Unique across the restarts of the calling store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallId(u128);

impl CallId {
    pub(super) fn new(incarnation: u64, round: u64) -> CallId {
        CallId(u128::from(incarnation) << 64 | u128::from(round))
    }

    /// The marks of Raft's reads are longer.
    fn of(context: &[u8]) -> Option<CallId> {
        Some(CallId(u128::from_le_bytes(context.try_into().ok()?)))
    }
}

impl Signal {
    /// Returns the signal in a message for `region`, or `None` if the message is only for Raft.
    #[inline]
    pub(super) fn of(region: RegionId, body: &Body) -> Option<Signal> {
        match (region, body) {
            (BEAT_REGION, &Body::Heartbeat { commit, .. }) => {
                Some(Signal::Beat { incarnation: Some(commit) })
            }
            (BEAT_REGION, _) => Some(Signal::Beat { incarnation: None }),
            (_, &Body::Heartbeat { commit, read: NOTICE }) => Some(Signal::Notice { last: commit }),
            (_, Body::HeartbeatReply { read: NOTICE, .. }) => Some(Signal::Consent),
            (_, Body::ReadIndex { context }) => CallId::of(context).map(|_| Signal::Call),
            (_, Body::ReadIndexReply { index, context }) => {
                let commit = Some(*index).filter(|index| *index > 0);
                CallId::of(context).map(|id| Signal::Response { id, commit })
            }
            _ => None,
        }
    }
}

/// Returns a [`Signal::Beat`], or `None` if a store's id is 0.
pub(super) fn beat(from: StoreId, to: StoreId, incarnation: u64, room: u64) -> Option<PeerMessage> {
    let body = Body::Heartbeat { commit: incarnation, read: 0 };
    let message = Message { from: NodeId::new(from.0)?, to: NodeId::new(to.0)?, term: 0, body };
    Some(PeerMessage { region: BEAT_REGION, epoch: Epoch::default(), room, message })
}

/// Returns a [`Signal::Notice`].
#[inline]
pub(super) fn notice(last: Index) -> Body {
    Body::Heartbeat { commit: last, read: NOTICE }
}

/// Returns a [`Signal::Call`].
pub(super) fn call(id: CallId) -> Body {
    Body::ReadIndex { context: Bytes::copy_from_slice(&id.0.to_le_bytes()) }
}

/// Returns the [`Signal::Response`] to a call.
pub(super) fn response(call: Body, commit: Option<Index>) -> Body {
    let Body::ReadIndex { context } = call else { unreachable!("only calls get a response") };
    Body::ReadIndexReply { index: commit.unwrap_or(0), context }
}

#[cfg(test)]
mod tests {
    use super::*;

    const R2: RegionId = RegionId(2);

    #[test]
    fn signals_keep_their_wire_format() {
        let PeerMessage { region, message, .. } = beat(StoreId(1), StoreId(2), 7, 0).expect("ids");
        assert_eq!((region, message.body), (RegionId(0), Body::Heartbeat { commit: 7, read: 0 }));
        assert_eq!(notice(9), Body::Heartbeat { commit: 9, read: u64::MAX });
    }

    #[test]
    fn signals_are_told_from_the_messages_of_raft() {
        let heartbeat = |read| Body::Heartbeat { commit: 7, read };
        let reply = |read| Body::HeartbeatReply { read, commit: 7 };
        for (region, body, signal) in [
            (RegionId(0), heartbeat(0), Some(Signal::Beat { incarnation: Some(7) })),
            (RegionId(0), reply(u64::MAX), Some(Signal::Beat { incarnation: None })),
            (R2, heartbeat(u64::MAX), Some(Signal::Notice { last: 7 })),
            (R2, reply(u64::MAX), Some(Signal::Consent)),
            (R2, heartbeat(3), None),
            (R2, reply(3), None),
        ] {
            assert_eq!(Signal::of(region, &body), signal, "{body:?} for region {region}");
        }
    }
}
