//! Limits on the input of clients, and on memory.
//!
//! `docs/server/limits.md` lists all of them.
//!
//! [`DECLARED_BYTES_MAX`] is the same as in Redis. If a client announces even more, it probably isn't
//! a Redis client at all. Below that, a command that is too large gets skipped without storing it, so
//! announcing one doesn't use any memory.

pub use crate::command::{KEY_BYTES_MAX, OPS_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX};

/// It can take 25 ms to write this much, and other clients have to wait. Still, the largest
/// possible `ECHO` must fit.
pub const TRANSACTION_ANSWER_BYTES_MAX: usize = VALUE_BYTES_MAX + (1 << 20);

/// A request of this many operations takes about a millisecond.
pub const OPS_SHORT: usize = 1000;

pub const WATCHED_MAX: usize = 1024;

/// `EXEC` sends each watched key up to twice as part of its request.
pub const WATCHED_BYTES_MAX: usize = REQUEST_BYTES_MAX / 2;

/// For the source of a script. Compiling it can't be interrupted.
pub const SCRIPT_BYTES_MAX: usize = 128 << 10;

/// For the names of a client and its library.
pub const NAME_BYTES_MAX: usize = 256;

/// Including the command name.
pub const ARGS_MAX: usize = 128 << 10;

pub const INLINE_BYTES_MAX: usize = 64 << 10;

pub const DECLARED_BYTES_MAX: usize = 512 << 20;

pub const DECLARED_ARGS_MAX: usize = 1 << 20;
