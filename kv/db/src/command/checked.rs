//! The only kind of body that the service can propose.
//!
//! A store halts at an entry that it can't decode, and again at every start. So a body must come from
//! an encoder whose output always decodes, or must be decoded first. The same pass notes its
//! [`Demands`], which only the leader can judge.

use bytes::Bytes;
use raftstore::StoreChange;
use raftstore::codec::CodecError;

use super::Request;
use super::admin::Admin;
use super::body::Body;
use super::encoding::{LimitExceeded, stamp};
use super::step::Step;

/// A body that every store can decode.
#[derive(Debug)]
pub(crate) struct Checked {
    bytes: Bytes,
    demands: Demands,
}

/// What the changes of the stores in a body ask of the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demands {
    /// The version that it switches to, or 0. An older store would stop, and never start again.
    pub(crate) version: u32,
    pub(crate) adds_store: bool,
}

impl Checked {
    pub(crate) fn encode(request: &Request) -> Result<Checked, LimitExceeded> {
        let mut demands = Demands::default();
        let bytes = request.encode_with(&mut |change| demands.note(change))?;
        Ok(Checked { bytes, demands })
    }

    /// Encodes a step that [`Step::decode`] has returned. The router puts no change of the stores
    /// into a step.
    pub(crate) fn encode_step(step: &Step<'_>) -> Checked {
        Checked { bytes: step.encode(), demands: Demands::default() }
    }

    /// Checks bytes from any source. Also returns the admin command that they stand for, if any.
    pub(crate) fn validate(bytes: Bytes) -> Result<(Checked, Option<Admin>), CodecError> {
        let (demands, admin) = inspect(&bytes)?;
        Ok((Checked { bytes, demands }, admin))
    }

    /// Replaces the time in a request.
    pub(crate) fn stamped(&self, time: u64) -> Result<Checked, CodecError> {
        // A time of 0 wouldn't decode.
        Ok(Checked { bytes: stamp(&self.bytes, time.max(1))?, demands: self.demands })
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(crate) fn into_parts(self) -> (Bytes, Demands) {
        (self.bytes, self.demands)
    }
}

impl Demands {
    fn note(&mut self, change: &StoreChange) {
        self.adds_store |= matches!(change, StoreChange::Join { .. });
        if let StoreChange::Version(version) = change {
            self.version = self.version.max(*version);
        }
    }
}

/// Decodes all of a body for the log. Leaders and followers both use this, so they agree.
#[inline]
pub(crate) fn inspect(body: &[u8]) -> Result<(Demands, Option<Admin>), CodecError> {
    let mut demands = Demands::default();
    let admin = match Body::of(body) {
        Some(Body::Step) => Step::decode(body).map(|_| None)?,
        _ => Admin::check(body, |change| demands.note(change))?,
    };
    Ok((demands, admin))
}
