//! The encoding of commands in the log, and the callbacks that receive their results.

use super::StateView;
use crate::cluster::{StoreChange, StoreChangeError};
use crate::codec::{self, Reader};
use crate::ids::StoreId;
use crate::machine::{Callback, LocalRead, Refusal, Unknown};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// The command was not executed, and never will be.
    #[error("{0}; nothing was done")]
    Refused(Refusal),
    /// Another leader's entry has taken its place, so the command was not executed.
    #[error("a new leader has replaced the command in the log; nothing was done")]
    Lost,
    /// The command may have been executed, or may still be.
    #[error("{0}; the command may or may not take effect")]
    Unknown(Unknown),
    /// [`Replica::wait`](crate::Replica::wait) returns the reason.
    #[error("{0}; nothing was done")]
    Stopped(String),
    #[error(
        "store {store} uses the address {address}. Use another address for the new store, or stop store {store} \
         and replace it; nothing was done"
    )]
    AddressInUse { store: StoreId, address: String },
    #[error("{0}; nothing was done")]
    Stores(StoreChangeError),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Given<A> {
    Answer(A),
    /// For a store that was added, its id; otherwise 0.
    Changed(u64),
}

pub(super) type ProposalOutcome<A> = Result<Given<A>, ReplicaError>;

/// Receives the result of a command, and must not block.
pub struct Proposer<A>(pub(super) Box<dyn FnOnce(ProposalOutcome<A>) + Send>);

impl<A> Proposer<A> {
    pub fn new(tell: impl FnOnce(ProposalOutcome<A>) + Send + 'static) -> Proposer<A> {
        Proposer(Box::new(tell))
    }
}

impl<A: 'static> Callback for Proposer<A> {
    fn refuse(self, why: Refusal) {
        self.0(Err(ReplicaError::Refused(why)));
    }

    fn unknown(self, why: Unknown) {
        self.0(Err(ReplicaError::Unknown(why)));
    }
}

/// Looks at the state, while commands have to wait.
pub struct Look<S>(pub(super) Box<LookFn<S>>);

type LookFn<S> = dyn FnOnce(Result<&StateView<S>, ReplicaError>) + Send;

impl<S> Look<S> {
    /// Calls `look` once everything that it must observe has been applied.
    pub fn new(look: impl FnOnce(Result<&StateView<S>, ReplicaError>) + Send + 'static) -> Look<S> {
        Look(Box::new(look))
    }
}

impl<S: 'static> Callback for Look<S> {
    fn refuse(self, why: Refusal) {
        self.0(Err(ReplicaError::Refused(why)));
    }

    fn unknown(self, why: Unknown) {
        self.0(Err(ReplicaError::Unknown(why)));
    }
}

impl<S: 'static> LocalRead for Look<S> {}

/// As found in the log.
pub(crate) struct Envelope<'a> {
    pub(crate) is_change: bool,
    /// The replica that has forwarded the command, and the number it has given it.
    pub(crate) origin: (u64, u64),
    pub(crate) body: &'a [u8],
}

impl Envelope<'_> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (from, id) = self.origin;
        [&[u8::from(self.is_change)], &from.to_le_bytes()[..], &id.to_le_bytes(), self.body]
            .concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Envelope<'_>, String> {
        let mut input = Reader::new(bytes);
        let mut read = || {
            let is_change = input.flag("kind of a command")?;
            let origin = (input.u64("origin")?, input.u64("number")?);
            Ok(Envelope { is_change, origin, body: input.rest() })
        };
        let content = read().map_err(|error: codec::CodecError| error.to_string())?;
        if content.is_change {
            StoreChange::decode(content.body).map_err(|error| error.to_string())?;
        }
        Ok(content)
    }
}

/// Encodes a command for the log. You only need this if you don't use [`Replica`](crate::Replica).
#[must_use]
pub fn encode(command: &[u8]) -> Vec<u8> {
    Envelope { is_change: false, origin: (0, 0), body: command }.encode()
}
