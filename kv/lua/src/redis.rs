//! The `redis` library, and the conversion of commands and their replies.

use bytes::Bytes;
use mlua::{Error, Lua, Result, Table, Value};

use super::arguments::{Arguments, as_number, define};
use super::context::{Context, Meter, VALUE_STEPS};
use super::errors::raise_reply;
use super::reply::{format_double, trim_line_breaks};

/// The version that `INFO` reports.
const VERSION: &str = "7.2.0";
const REPL_ALL: i64 = 3;

const CONSTANTS: [(&str, i64); 10] = [
    ("REDIS_VERSION_NUM", 0x07_02_00),
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", REPL_ALL),
];

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let redis = lua.create_table_from(CONSTANTS)?;
    redis.raw_set("REDIS_VERSION", VERSION)?;

    define(lua, &redis, "call", |args| match call(args)? {
        reply if reply.starts_with(b"-") => Err(raise_reply(trim_line_breaks(&reply[1..]))),
        reply => decode(args.lua, &reply),
    })?;
    define(lua, &redis, "pcall", |args| decode(args.lua, &call(args)?))?;
    define(lua, &redis, "error_reply", error_reply)?;
    define(lua, &redis, "status_reply", status_reply)?;
    define(lua, &redis, "sha1hex", sha1hex)?;
    define(lua, &redis, "setresp", setresp)?;
    define(lua, &redis, "log", log)?;
    define(lua, &redis, "set_repl", set_repl)?;
    define(lua, &redis, "replicate_commands", |_| Ok(true))?;
    Ok(redis)
}

pub(super) fn sha1_hex(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}

/// Executes a command, and returns its reply in RESP2.
fn call(args: &Arguments<'_>) -> Result<Bytes> {
    if args.values.is_empty() {
        return Ok("-ERR Please specify at least one argument for this redis lib call\r\n".into());
    }

    let meter = Meter::new(args.lua);
    let mut command = Vec::with_capacity(args.values.len());
    let mut command_bytes = 0;
    for value in &args.values {
        let argument = if let Value::String(string) = value {
            Bytes::copy_from_slice(&string.as_bytes())
        } else if let Some(number) = as_number(value) {
            // The addition turns -0 into 0.
            format_double(number + 0.0).into()
        } else {
            return Ok(
                "-ERR Lua redis lib command arguments must be strings or integers\r\n".into()
            );
        };
        command_bytes += argument.len();
        meter.fit(command_bytes)?;
        command.push(argument);
    }

    Context::of(args.lua).call(args.lua, command)
}

fn decode(lua: &Lua, reply: &[u8]) -> Result<Value> {
    Decoder { lua, meter: Meter::new(lua), rest: reply }.value()
}

/// A reader that converts a reply in RESP2 to a Lua value.
struct Decoder<'a> {
    lua: &'a Lua,
    meter: Meter<'a>,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn value(&mut self) -> Result<Value> {
        self.meter.spend(VALUE_STEPS)?;
        let line = self.take(memchr::memchr(b'\r', self.rest).ok_or_else(malformed)?)?;
        let (kind, text) = line.split_first().ok_or_else(malformed)?;

        match kind {
            b'+' => return field(self.lua, "ok", text).map(Value::Table),
            b'-' => return field(self.lua, "err", text).map(Value::Table),
            _ => {}
        }

        let number = str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
        match (kind, number.ok_or_else(malformed)?) {
            (b':', integer) => Ok(Value::Number(integer as f64)),
            (_, ..0) if Context::of(self.lua).is_resp3.get() => Ok(Value::Nil),
            (_, ..0) => Ok(Value::Boolean(false)),
            (b'$', len) => self.lua.create_string(self.take(len as usize)?).map(Value::String),
            (b'*', len) => {
                let table = self.lua.create_table_with_capacity(len as usize, 0)?;
                for index in 1..=len as usize {
                    table.raw_seti(index, self.value()?)?;
                }
                Ok(Value::Table(table))
            }
            _ => Err(malformed()),
        }
    }

    /// Returns the next `len` bytes, and skips the line break after them.
    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len + 2).ok_or_else(malformed)?;
        self.rest = rest;
        Ok(&taken[..len])
    }
}

fn malformed() -> Error {
    raise_reply("ERR the command's reply is not valid RESP2")
}

fn error_reply(args: &Arguments<'_>) -> Result<Table> {
    let (Value::String(text), 1) = (args.get(1), args.values.len()) else {
        return wrong_arguments(args.lua);
    };
    let text = text.as_bytes();
    let text = text.strip_prefix(b"-").unwrap_or(&text);

    let code: &[u8] = if text.contains(&b' ') { b"" } else { b"ERR " };
    field(args.lua, "err", &[code, trim_line_breaks(text)].concat())
}

fn status_reply(args: &Arguments<'_>) -> Result<Table> {
    match (args.get(1), args.values.len()) {
        (Value::String(text), 1) => args.lua.create_table_from([("ok", text)]),
        _ => wrong_arguments(args.lua),
    }
}

fn wrong_arguments(lua: &Lua) -> Result<Table> {
    field(lua, "err", b"ERR wrong number or type of arguments")
}

fn field(lua: &Lua, name: &str, text: &[u8]) -> Result<Table> {
    lua.create_table_from([(name, lua.create_string(text)?)])
}

fn sha1hex(args: &Arguments<'_>) -> Result<String> {
    if args.values.len() != 1 {
        return Err(raise_reply("ERR wrong number of arguments"));
    }
    let Some(text) = args.lua.coerce_string(args.get(1).clone())? else {
        return Ok(sha1_hex(b""));
    };

    let text = text.as_bytes();
    Meter::new(args.lua).spend(text.len())?;
    Ok(sha1_hex(&text))
}

fn setresp(args: &Arguments<'_>) -> Result<()> {
    if args.values.len() != 1 {
        return Err(raise_reply("ERR redis.setresp() requires one argument."));
    }
    let Ok(version @ (2 | 3)) = args.integer(1) else {
        return Err(raise_reply("ERR RESP version must be 2 or 3."));
    };
    Context::of(args.lua).is_resp3.set(version == 3);
    Ok(())
}

/// Checks the arguments, and drops the message.
fn log(args: &Arguments<'_>) -> Result<()> {
    if args.values.len() < 2 {
        return Err(raise_reply("ERR redis.log() requires two arguments or more."));
    }
    match args.integer(1) {
        Ok(0..=3) => Ok(()),
        Ok(_) => Err(raise_reply("ERR Invalid log level.")),
        Err(_) => Err(raise_reply("ERR First argument must be a number (log level).")),
    }
}

fn set_repl(args: &Arguments<'_>) -> Result<()> {
    if args.values.len() != 1 {
        return Err(raise_reply("ERR redis.set_repl() requires one argument."));
    }
    match args.integer(1) {
        Ok(REPL_ALL) => Ok(()),
        _ => Err(raise_reply("ERR every write is replicated; only redis.REPL_ALL is supported")),
    }
}
