//! `SCAN` and `KEYS`.
//!
//! `KEYS` reads each region at one point in time. In a transaction that also writes, it locks all
//! regions that could have keys with the pattern's prefix.

use bytes::Bytes;
use kv_db::command::pattern::bounds;
use kv_db::redis::reply::Shape;

use crate::command::{Cf, Op};
use crate::server::commands::{Context, Failure, integer, is};
use crate::server::replies::Reply;

/// As in Redis.
const COUNT_DEFAULT: i64 = 10;

/// Larger counts would hold up other clients for too long.
const COUNT_MAX: i64 = 10_000;

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`. Keys come in order, and unlike in
/// Redis, a key that exists throughout the scan is returned exactly once.
pub(super) fn scan(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let cursor = std::str::from_utf8(&args[1]).ok().and_then(|text| text.parse::<u64>().ok());
    let cursor = cursor.ok_or_else(|| Failure::new("ERR invalid cursor"))?;
    let mut pattern = None;
    let mut count = COUNT_DEFAULT;
    let mut strings = true;
    for option in args[2..].chunks(2) {
        match option {
            [name, value] if is(name, "MATCH") => pattern = Some(value.clone()),
            [name, value] if is(name, "COUNT") => count = integer(value)?,
            [name, value] if is(name, "TYPE") => strings = is(value, "string"),
            _ => return Err(Failure::SYNTAX),
        }
        if count < 1 {
            return Err(Failure::SYNTAX);
        }
    }
    let from = match cursor {
        0 => Bytes::new(),
        known => ctx.world.cursors.resume(known).ok_or_else(|| {
            Failure::new("ERR cursor is too old or from another store; start again with 0")
        })?,
    };
    let (start, end) = bounds(pattern.as_deref().unwrap_or_default());
    if !strings || (!end.is_empty() && from >= end) {
        ctx.batch.answer(Reply::NoPage, []);
        return Ok(());
    }
    let count = u32::try_from(count.min(COUNT_MAX)).unwrap_or(u32::MAX);
    let page = Reply::Page { pattern, count, cursor };
    ctx.batch.ask(page, keys_only(start.max(from), end, count + 1));
    Ok(())
}

pub(super) fn keys(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    ctx.batch.ask(Shape::Keys, Op::Keys { pattern: args[1].clone() });
    Ok(())
}

fn keys_only(start: Bytes, end: Bytes, limit: u32) -> Op {
    Op::Scan { cf: Cf::Default, start, end, limit, reverse: false, keys_only: true }
}
