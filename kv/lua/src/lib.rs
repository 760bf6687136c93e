//! Runs one Lua 5.1 script against a [`Store`], with the API that Redis gives its scripts.
//!
//! Scripts come from clients, so this module keeps three invariants:
//!
//! - A run leaves nothing behind that a later run can read (`sandbox.lua`).
//! - A run ends soon after [`Store::must_stop`] says so, and can't catch that (`context`).
//! - A run uses a bounded amount of memory and stack, in Lua and in Rust.
//!
//! The crate uses no clock, thread, file or socket. It is a part of `kv`, and makes no promises of
//! its own.
//!
//! `build.rs` compiles Lua with a string hash of our own. A program that uses both `kv` and `mlua`
//! gets that Lua too.

#![forbid(unsafe_code)]
#![allow(missing_docs)]

mod arguments;
mod bit;
mod context;
mod errors;
mod interpreter;
mod json_decode;
mod json_encode;
mod pattern;
mod redis;
mod reply;
mod sandbox;
mod source;
mod strings;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use self::interpreter::Interpreter;
use self::source::Source;

/// For the source of a script. Compiling it can't be interrupted.
pub const SCRIPT_BYTES_MAX: usize = 128 << 10;

/// A script and its input.
pub struct Invocation<'a> {
    pub source: &'a Bytes,
    pub keys: &'a [Bytes],
    pub args: &'a [Bytes],
    /// The seed of `math.random`. The same seed gives the same numbers.
    pub seed: u64,
    /// The bytes that the store can spare. No run gets more than 64 MiB.
    pub memory_max: usize,
    /// Whether the client speaks RESP3.
    pub is_resp3: bool,
    /// Set for `EVAL_RO`.
    pub is_read_only: bool,
}

/// The data that a script works on.
pub trait Store {
    /// Executes a command (at least one argument), and returns its reply encoded in RESP2.
    fn call(&mut self, args: &[Bytes], is_read_only: bool) -> Bytes;

    /// Returns the complete error text once the script must stop. Must be cheap.
    fn must_stop(&mut self) -> Option<&'static str>;

    /// Reports that the run has failed, but might succeed with a larger [`Invocation::memory_max`].
    fn on_memory_shortage(&mut self);
}

/// Runs a script, and returns its encoded reply, which may be an error reply.
///
/// # Errors
///
/// Fails if the script doesn't compile, raises an error or hits a limit. The text starts with its
/// code and has no line break. The caller must undo the script's writes.
pub fn run(invocation: &Invocation<'_>, store: &mut dyn Store) -> Result<Bytes, String> {
    let source = Source::parse(invocation.source)?;
    if invocation.is_read_only && invocation.source.starts_with(b"#!") && !source.is_read_only {
        return Err("ERR Can not execute a script with write flag using *_ro command.".into());
    }
    Interpreter::with(invocation.memory_max, |interpreter| {
        interpreter.run(&source, invocation, store)
    })
}

/// Checks that a script compiles. The errors are those of [`run`].
pub fn compile(source: &Bytes) -> Result<(), String> {
    let source = Source::parse(source)?;
    Interpreter::with(usize::MAX, |interpreter| interpreter.compile(&source).map(drop))
}
