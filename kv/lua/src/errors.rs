//! Raises errors from Rust, and converts them for the script and for the client.
//!
//! An error from Rust travels through Lua as userdata of mlua. Scripts never see that: `pcall` and
//! `xpcall` pass whatever they catch through [`recover`].

use std::fmt::{self, Display};

use mlua::{Error, Lua, Result, Value};

use super::context::Context;

/// The chunk names. Lua omits their first character in messages.
pub(super) const SCRIPT_NAME: &str = "@user_script";
pub(super) const SANDBOX_NAME: &str = "=[sandbox]";

/// Longer error texts are cut off.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// How far up the stack we look for a function of the script.
const LEVELS_MAX: usize = 16;

/// An error reply with its code. Redis raises it as the table `{err = text}`.
#[derive(Debug)]
struct ErrorReply(String);

impl Display for ErrorReply {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for ErrorReply {}

/// Returns an error that reaches the client with the code that starts `text`.
pub(super) fn raise_reply(text: impl AsRef<[u8]>) -> Error {
    Error::external(ErrorReply(printable(text.as_ref())))
}

/// Returns an error that starts with the caller's position, like those of Lua's own functions.
pub(super) fn raise(lua: &Lua, message: impl Display) -> Error {
    let position = lua.inspect_stack(1, |frame| {
        Some(format!("{}:{}: ", frame.source().short_src?, frame.current_line()?))
    });
    Error::RuntimeError(format!("{}{message}", position.flatten().unwrap_or_default()))
}

/// Returns a caught error as the script should see it. Fails if the run must stop.
pub(super) fn recover(lua: &Lua, error: Value) -> Result<Value> {
    let error = to_plain_value(lua, error)?;
    Context::of(lua).check(lua)?;

    if let Value::String(text) = &error
        && let Some(message) = without_sandbox_position(&text.as_bytes())
    {
        return lua.create_string(message).map(Value::String);
    }
    Ok(error)
}

/// Returns the line of the innermost function of the script. A tail call can hide it.
pub(super) fn script_line(lua: &Lua) -> Option<usize> {
    (1..=LEVELS_MAX).find_map(|level| {
        lua.inspect_stack(level, |frame| {
            frame.current_line().filter(|_| frame.source().source.as_deref() == Some(SCRIPT_NAME))
        })?
    })
}

/// Returns the client's text for an error that the script raised at `line` and didn't catch.
pub(super) fn describe(lua: &Lua, error: Value, line: Option<usize>, sha: &str) -> Result<String> {
    let text = match to_plain_value(lua, error)? {
        Value::Table(table) => match lua.coerce_string(table.raw_get("err")?)? {
            Some(text) => printable(&text.as_bytes()),
            None => "ERR unknown error".into(),
        },
        Value::String(text) => {
            let text = text.as_bytes();
            match (without_sandbox_position(&text), line) {
                (Some(rest), Some(line)) => format!("ERR user_script:{line}: {}", printable(rest)),
                (rest, _) => format!("ERR {}", printable(rest.unwrap_or(&text))),
            }
        }
        other => format!("ERR {}", other.to_string()?),
    };

    Ok(match line {
        Some(line) => format!("{text} script: {sha}, on {SCRIPT_NAME}:{line}."),
        None => format!("{text} script: {sha}"),
    })
}

/// Returns text that is safe in an error reply: short, UTF-8, and on one line.
pub(super) fn printable(text: &[u8]) -> String {
    let text = &text[..text.len().min(TEXT_BYTES_MAX)];
    String::from_utf8_lossy(text).replace(['\r', '\n', '\0'], " ")
}

/// Replaces mlua's userdata with the value that Redis raises. Stops the run on a memory error.
fn to_plain_value(lua: &Lua, error: Value) -> Result<Value> {
    let mut cause = match &error {
        Value::Error(error) => &**error,
        Value::String(text) if *text == "not enough memory" => {
            return Err(Context::of(lua).stop_for_memory());
        }
        _ => return Ok(error),
    };
    while let Error::CallbackError { cause: inner, .. } = cause {
        cause = inner;
    }

    if let Some(ErrorReply(text)) = cause.downcast_ref() {
        return lua.create_table_from([("err", text.as_str())]).map(Value::Table);
    }
    let text = match cause {
        Error::MemoryError(_) => return Err(Context::of(lua).stop_for_memory()),
        // mlua adds a traceback when the stack overflows inside one of its own calls.
        Error::RuntimeError(text) => text.split("\nstack traceback:").take(1).collect(),
        Error::StackError => "too many arguments or results".into(),
        other => other.to_string(),
    };
    lua.create_string(text).map(Value::String)
}

/// Strips a position in `sandbox.lua`, which means nothing to the script's author.
fn without_sandbox_position(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(&SANDBOX_NAME.as_bytes()[1..])?;
    Some(&rest[memchr::memchr(b' ', rest)? + 1..])
}
