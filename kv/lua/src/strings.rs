//! Interruptible replacements for the functions of `string` that can run long.
//!
//! `sandbox.lua` has the parts that keep state or call back into the script.

use std::ops::Range;

use memchr::memmem;
use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::arguments::{Arguments, define};
use super::context::Meter;
use super::errors::raise;
use super::pattern::{Capture, Matcher};
use super::reply::until_nul;

/// Replaces functions of `string`, and adds the helpers of `sandbox.lua` to `native`.
pub(super) fn install(lua: &Lua, string: &Table, native: &Table) -> Result<()> {
    define(lua, string, "find", find)?;
    define(lua, string, "match", first_match)?;
    define(lua, string, "gsub", substitute)?;
    define(lua, string, "rep", repeat)?;

    define(lua, native, "next_match", next_match)?;
    // These two only check and convert the arguments.
    define(lua, native, "gmatch", |args| Ok((args.string(1)?, args.string(2)?)))?;
    define(lua, native, "gsub", |args| {
        Ok((args.string(1)?, args.string(2)?, args.integer_or(4, i64::MAX)?))
    })
}

fn find(args: &Arguments<'_>) -> Result<MultiValue> {
    let lua = args.lua;
    let text = args.string(1)?.as_bytes();
    let pattern = args.string(2)?.as_bytes();
    let from = start_offset(args, text.len())?;

    let is_plain = !matches!(args.get(4), Value::Nil | Value::Boolean(false));
    if is_plain || !until_nul(&pattern).iter().any(|byte| b"^$*+?.([%-".contains(byte)) {
        let found = memmem::find(&text[from..], &pattern);
        Meter::new(lua).spend(found.unwrap_or(text.len() - from) + pattern.len())?;
        return match found {
            Some(at) => (from + at + 1, from + at + pattern.len()).into_lua_multi(lua),
            None => Value::Nil.into_lua_multi(lua),
        };
    }

    let mut matcher = Matcher::new(lua, &text, &pattern, true);
    match matcher.find(from)? {
        Some(found) => {
            (found.start + 1, found.end, values(lua, &matcher.captures)?).into_lua_multi(lua)
        }
        None => Value::Nil.into_lua_multi(lua),
    }
}

fn first_match(args: &Arguments<'_>) -> Result<MultiValue> {
    let text = args.string(1)?.as_bytes();
    let pattern = args.string(2)?.as_bytes();

    let mut matcher = Matcher::new(args.lua, &text, &pattern, true);
    match matcher.find(start_offset(args, text.len())?)? {
        Some(found) => captures_or(args.lua, &matcher.captures, &text[found]),
        None => Value::Nil.into_lua_multi(args.lua),
    }
}

/// Takes a text, a pattern, an offset and whether `^` anchors. Returns nothing, or the offset for
/// the next call, the offsets of the start and the end of the match, and its captures.
fn next_match(args: &Arguments<'_>) -> Result<MultiValue> {
    let text = args.string(1)?.as_bytes();
    let pattern = args.string(2)?.as_bytes();
    let can_anchor = args.get(4) == &Value::Boolean(true);

    let mut matcher = Matcher::new(args.lua, &text, &pattern, can_anchor);
    let Some(found) = matcher.find(args.integer(3)? as usize)? else {
        return Ok(MultiValue::new());
    };
    let Range { start, end } = found;
    let captures = captures_or(args.lua, &matcher.captures, &text[start..end])?;
    (matcher.resume_after(&found), start, end, captures).into_lua_multi(args.lua)
}

/// Implements `gsub` with a string as the replacement.
fn substitute(args: &Arguments<'_>) -> Result<(LuaString, i64)> {
    let text = args.string(1)?.as_bytes();
    let pattern = args.string(2)?.as_bytes();
    let count_max = args.integer_or(4, i64::MAX)?;
    let Some(template) = args.lua.coerce_string(args.get(3).clone())? else {
        return Err(args.invalid(3, "string/function/table expected"));
    };
    let template = template.as_bytes();

    let mut matcher = Matcher::new(args.lua, &text, &pattern, true);
    let mut out = Vec::new();
    let (mut from, mut copied, mut count) = (0, 0, 0);
    while count < count_max
        && let Some(found) = matcher.find(from)?
    {
        matcher.meter.append(&mut out, &text[copied..found.start])?;
        expand(args.lua, &mut matcher, &template, &text[found.clone()], &mut out)?;
        (from, copied) = (matcher.resume_after(&found), found.end);
        count += 1;
    }

    matcher.meter.append(&mut out, &text[copied..])?;
    Ok((args.lua.create_string(out)?, count))
}

/// Appends the replacement for the match `whole`.
fn expand(
    lua: &Lua,
    matcher: &mut Matcher<'_>,
    mut template: &[u8],
    whole: &[u8],
    out: &mut Vec<u8>,
) -> Result<()> {
    while let Some(at) = memchr::memchr(b'%', template) {
        matcher.meter.append(out, &template[..at])?;
        // After a final `%`, Lua reads the NUL that ends the string.
        let escaped = [template.get(at + 1).copied().unwrap_or(0)];
        template = template.get(at + 2..).unwrap_or_default();

        let capture = match escaped[0] {
            b'0' => Capture::Text(whole),
            b'1' if matcher.captures.is_empty() => Capture::Text(whole),
            digit @ b'1'..=b'9' => match matcher.captures.get(usize::from(digit - b'1')) {
                Some(capture) => *capture,
                None => return Err(raise(lua, "invalid capture index")),
            },
            _ => Capture::Text(&escaped),
        };
        match capture {
            Capture::Text(text) => matcher.meter.append(out, text)?,
            Capture::Position(at) => matcher.meter.append(out, (at + 1).to_string().as_bytes())?,
            Capture::Open { .. } => return Err(raise(lua, "unfinished capture")),
        }
    }
    matcher.meter.append(out, template)
}

fn repeat(args: &Arguments<'_>) -> Result<LuaString> {
    let text = args.string(1)?.as_bytes();
    let count = usize::try_from(args.integer(2)?).unwrap_or(0);

    let mut meter = Meter::new(args.lua);
    meter.fit(text.len().saturating_mul(count))?;
    let repeated = args.lua.create_string(text.repeat(count))?;
    meter.spend(text.len() * count)?;
    Ok(repeated)
}

/// Returns the offset for the third argument, which counts from the end if it is negative.
fn start_offset(args: &Arguments<'_>, len: usize) -> Result<usize> {
    let position = args.integer_or(3, 1)?;
    let offset = if position < 0 { len as i64 + position } else { position - 1 };
    Ok(offset.clamp(0, len as i64) as usize)
}

/// Returns the captures, or the whole match if the pattern has none.
fn captures_or(lua: &Lua, captures: &[Capture<'_>], whole: &[u8]) -> Result<MultiValue> {
    if captures.is_empty() { values(lua, &[Capture::Text(whole)]) } else { values(lua, captures) }
}

fn values(lua: &Lua, captures: &[Capture<'_>]) -> Result<MultiValue> {
    let value = |capture: &Capture<'_>| match *capture {
        Capture::Text(text) => lua.create_string(text).map(Value::String),
        Capture::Position(at) => Ok(Value::Number((at + 1) as f64)),
        Capture::Open { .. } => Err(raise(lua, "unfinished capture")),
    };
    captures.iter().map(value).collect()
}
