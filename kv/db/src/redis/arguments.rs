//! Reads the arguments of a command, and says what is wrong with them.

use std::borrow::Cow;

use bytes::Bytes;

use crate::command::limits;
use crate::redis::unsupported;

/// An error for the client. The command isn't executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure(pub Cow<'static, str>);

impl Failure {
    pub const SYNTAX: Failure = Failure(Cow::Borrowed("ERR syntax error"));
    pub const OTHER_DATABASE: Failure = Failure(Cow::Borrowed(
        "ERR SELECT was refused, since there is only database 0. Send SELECT 0 to use that one",
    ));
    pub const NOT_AN_INTEGER: Failure =
        Failure(Cow::Borrowed("ERR value is not an integer or out of range"));

    pub fn new(text: impl Into<Cow<'static, str>>) -> Failure {
        Failure(text.into())
    }

    #[must_use]
    pub fn arity(name: &str) -> Failure {
        Failure(format!("ERR wrong number of arguments for '{name}' command").into())
    }

    /// The same message as in Redis, because some clients rely on it. If Redis has this command but
    /// we don't, it contains the reason instead.
    pub fn unknown_command(args: &[Bytes]) -> Failure {
        let name = args.first().map_or(&b""[..], |n| &n[..n.len().min(128)]);
        if let Some(failure) = Failure::unsupported(args) {
            return failure;
        }
        let mut begin = String::new();
        for arg in args.iter().skip(1) {
            if begin.len() >= 128 {
                break;
            }
            let room = 128 - begin.len();
            begin.push_str(&format!("'{}' ", String::from_utf8_lossy(&arg[..arg.len().min(room)])));
        }
        let name = String::from_utf8_lossy(name);
        Failure(format!("ERR unknown command '{name}', with args beginning with: {begin}").into())
    }

    /// Returns the error for a command or a subcommand that Redis has, but we don't.
    pub(crate) fn unsupported(args: &[Bytes]) -> Option<Failure> {
        let (words, why) = unsupported::find(args)?;
        let name = words.join(&b' ');
        let name = String::from_utf8_lossy(&name[..name.len().min(128)]).to_ascii_uppercase();
        Some(Failure(format!("ERR {name} is not supported: {why}").into()))
    }
}

pub fn key(arg: &Bytes) -> Result<Bytes, Failure> {
    if arg.len() > limits::KEY_BYTES_MAX {
        let (len, max) = (arg.len(), limits::KEY_BYTES_MAX);
        return Err(Failure::new(format!("ERR key has {len} bytes, the limit is {max}")));
    }
    Ok(arg.clone())
}

/// Parses an integer as strictly as Redis, i.e. without a plus sign, spaces or leading zeros.
pub fn integer(arg: &[u8]) -> Result<i64, Failure> {
    let parse = || {
        let text = std::str::from_utf8(arg).ok()?;
        let value: i64 = text.parse().ok()?;
        (value.to_string() == text).then_some(value)
    };
    parse().ok_or(Failure::NOT_AN_INTEGER)
}

/// Checks the number of a database, of which there is only 0.
pub fn database(arg: &[u8]) -> Result<(), Failure> {
    if integer(arg)? == 0 { Ok(()) } else { Err(Failure::new("ERR DB index is out of range")) }
}

#[must_use]
pub fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}
