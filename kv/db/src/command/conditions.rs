//! The operations behind `WATCH` and `IFNE`.
//!
//! [`Op`] can't get new variants, so these are forms of existing ones that had no use. They have
//! tags of their own in the log, which may only contain them from [`SCRIPT_VERSION`] on.

use bytes::Bytes;

use crate::command::{Cf, Op};

/// The cluster version that added these operations, and forwarding scripts.
pub(crate) const SCRIPT_VERSION: u32 = 6;

/// Values of `expires` that turn an [`Op::Check`] into another [`Test`]. No key has such a time.
pub(super) const DIFFERS: i64 = i64::MIN + 18;
pub(super) const UNWRITTEN: i64 = i64::MIN + 19;

/// What an [`Op::Check`] requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Test {
    /// The key has the value and the expiry time.
    Same,
    /// The key has another value, or none.
    Differs,
    /// The key still has the token of an [`Op::watch`], which takes the place of the value.
    Unwritten,
}

impl Test {
    pub(crate) fn of(expires: i64) -> Test {
        match expires {
            DIFFERS => Test::Differs,
            UNWRITTEN => Test::Unwritten,
            _ => Test::Same,
        }
    }
}

impl Op {
    /// Skips the next operation if the key has this value.
    pub(crate) fn unless_equal(key: Bytes, value: Bytes) -> Op {
        Op::Check { key, value: Some(value), expires: DIFFERS, dependent: 1 }
    }

    /// Checks that the key hasn't been written since an [`Op::watch`] has returned `token`.
    pub(crate) fn unwritten(key: Bytes, token: i64) -> Op {
        let value = Some(Bytes::copy_from_slice(&token.to_be_bytes()));
        Op::Check { key, value, expires: UNWRITTEN, dependent: 0 }
    }
}

impl<B> Op<B> {
    /// Gives a key a random token unless it has one, and returns its token as an
    /// [`OpResult::Integer`](super::OpResult::Integer). See [`crate::engine::rows::watches`].
    pub(crate) fn watch(key: B, token: i64) -> Op<B> {
        Op::Add { cf: Cf::Session, key, delta: token }
    }

    pub(crate) fn is_watch(&self) -> bool {
        matches!(self, Op::Add { cf: Cf::Session, .. })
    }

    /// Returns `None` unless this is an [`Op::Check`].
    pub(crate) fn test(&self) -> Option<Test> {
        match self {
            Op::Check { expires, .. } => Some(Test::of(*expires)),
            _ => None,
        }
    }

    /// Returns whether only stores with [`SCRIPT_VERSION`] can decode the operation.
    pub(crate) fn needs_script_version(&self) -> bool {
        self.is_watch() || self.test().is_some_and(|test| test != Test::Same)
    }
}
