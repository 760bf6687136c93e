//! Commands that read and write keys.

use bytes::Bytes;

use crate::command::{Cf, Condition, Expiry, Op};
use crate::pattern::bounds;
use crate::server::batch::{Pipeline, Shape};
use crate::server::commands::{Context, Failure, expiry, integer, is, key};

pub(super) fn get(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let key = key(&args[1])?;
    batch.ask(Shape::Value, Op::get(key));
    Ok(())
}

/// `GETEX key [PERSIST | EX seconds | PX milliseconds | EXAT seconds | PXAT milliseconds]`.
pub(super) fn getex(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let mut persists = false;
    let mut lifetime = None;
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        match option {
            o if is(o, "PERSIST") && lifetime.is_none() => persists = true,
            _ if persists => return Err(Failure::SYNTAX),
            o => lifetime = Some(expiry::lifetime(o, options.next(), lifetime)?),
        }
    }
    let key = key(&args[1])?;
    let expiry = match lifetime {
        Some((unit, time)) => match expiry::parse_positive("getex", time, unit) {
            Ok(expiry) => expiry,
            Err(why) => {
                batch.ask(Shape::Refused(why), Op::get(key));
                return Ok(());
            }
        },
        None if persists => Expiry::Never,
        None => return get(batch, args),
    };
    let expire = Op::Expire { key: key.clone(), expiry, condition: Condition::None, order: None };
    batch.answer(Shape::Value, [Op::get(key), expire]);
    Ok(())
}

/// `GETRANGE key first last`.
pub(super) fn getrange(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let (first, last) = (integer(&args[2])?, integer(&args[3])?);
    batch.ask(Shape::Range { first, last }, Op::get(key(&args[1])?));
    Ok(())
}

/// `SET key value [NX | XX | IFEQ comparison | IFNE comparison] [GET] [KEEPTTL | EX seconds | PX milliseconds | EXAT … | PXAT …]`.
pub(super) fn set(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let mut condition = Condition::None;
    let mut expected = None;
    let mut unexpected = None;
    let mut return_old = false;
    let mut keeps_expiry = false;
    let mut lifetime = None;
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        let compares = expected.is_some() || unexpected.is_some();
        match option {
            o if is(o, "NX") && condition != Condition::IfPresent && !compares => {
                condition = Condition::IfAbsent;
            }
            o if is(o, "XX") && condition != Condition::IfAbsent && !compares => {
                condition = Condition::IfPresent;
            }
            o if is(o, "IFEQ") && condition == Condition::None && unexpected.is_none() => {
                expected = Some(options.next().ok_or(Failure::SYNTAX)?.clone());
            }
            o if is(o, "IFNE") && condition == Condition::None && expected.is_none() => {
                unexpected = Some(options.next().ok_or(Failure::SYNTAX)?.clone());
            }
            o if is_digest(o) => return Err(no_digests()),
            o if is(o, "GET") => return_old = true,
            o if is(o, "KEEPTTL") && lifetime.is_none() => keeps_expiry = true,
            _ if keeps_expiry => return Err(Failure::SYNTAX),
            o => lifetime = Some(expiry::lifetime(o, options.next(), lifetime)?),
        }
    }
    let expiry = match lifetime {
        Some((unit, time)) => expiry::parse_positive("set", time, unit)?,
        None if keeps_expiry => Expiry::Keep,
        None => Expiry::Never,
    };
    let (key, value) = (key(&args[1])?, args[2].clone());
    let op = match expiry {
        Expiry::Never if expected.is_none() => {
            Op::Put { cf: Cf::Default, key, value, condition, return_old }
        }
        _ => Op::PutExpiring { key, value, condition, expected, expiry, return_old },
    };
    let shape = if return_old { Shape::Value } else { Shape::Ok };
    let Some(unexpected) = unexpected else {
        batch.ask(shape, op);
        return Ok(());
    };

    // The old value is returned even if the write is skipped.
    let key = args[1].clone();
    let get = return_old.then(|| Op::get(key.clone()));
    batch.answer(shape, get.into_iter().chain([Op::unless_equal(key, unexpected), op]));
    Ok(())
}

fn is_digest(option: &[u8]) -> bool {
    is(option, "IFDEQ") || is(option, "IFDNE")
}

fn no_digests() -> Failure {
    Failure::new("ERR IFDEQ and IFDNE are not supported: use IFEQ or IFNE")
}

pub(super) fn setnx(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let (key, value) = (key(&args[1])?, args[2].clone());
    let condition = Condition::IfAbsent;
    batch
        .ask(Shape::Integer, Op::Put { cf: Cf::Default, key, value, condition, return_old: false });
    Ok(())
}

pub(super) fn getset(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let (key, value) = (key(&args[1])?, args[2].clone());
    let condition = Condition::None;
    batch.ask(Shape::Value, Op::Put { cf: Cf::Default, key, value, condition, return_old: true });
    Ok(())
}

pub(super) fn getdel(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let key = key(&args[1])?;
    batch.ask(Shape::Value, Op::Delete { cf: Cf::Default, key, return_old: true });
    Ok(())
}

pub(super) fn mget(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let keys: Vec<Bytes> = args[1..].iter().map(key).collect::<Result<_, _>>()?;
    batch.answer(Shape::Values, keys.into_iter().map(Op::get));
    Ok(())
}

pub(super) fn mset(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let pairs = args[1..].chunks_exact(2);
    if !pairs.remainder().is_empty() {
        return Err(Failure::arity("mset"));
    }
    let ops: Vec<Op> = pairs
        .map(|pair| Ok(Op::put(key(&pair[0])?, pair[1].clone())))
        .collect::<Result<_, Failure>>()?;
    batch.answer(Shape::Ok, ops);
    Ok(())
}

fn add(batch: &mut Pipeline, arg: &Bytes, delta: i64) -> Result<(), Failure> {
    batch.ask(Shape::Integer, Op::add(key(arg)?, delta));
    Ok(())
}

pub(super) fn incr(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    add(batch, &args[1], 1)
}

pub(super) fn decr(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    add(batch, &args[1], -1)
}

pub(super) fn incrby(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    add(batch, &args[1], integer(&args[2])?)
}

pub(super) fn decrby(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let delta = integer(&args[2])?
        .checked_neg()
        .ok_or_else(|| Failure::new("ERR decrement would overflow"))?;
    add(batch, &args[1], delta)
}

pub(super) fn append(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let (key, value) = (key(&args[1])?, args[2].clone());
    batch.ask(Shape::Integer, Op::Append { cf: Cf::Default, key, value });
    Ok(())
}

pub(super) fn strlen(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let key = key(&args[1])?;
    batch.ask(Shape::Integer, Op::Length { cf: Cf::Default, key });
    Ok(())
}

/// As in Redis.
const COUNT_DEFAULT: i64 = 10;

/// Larger counts would hold up other clients for too long.
const COUNT_MAX: i64 = 10_000;

pub(super) fn del(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let keys: Vec<Bytes> = args[1..].iter().map(key).collect::<Result<_, _>>()?;
    batch.answer(Shape::Sum, keys.into_iter().map(Op::delete));
    Ok(())
}

/// `DELIFEQ key comparison` deletes a key, provided that it has this value.
pub(super) fn delifeq(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let (key, expected) = (key(&args[1])?, Some(args[2].clone()));
    batch.ask(Shape::Integer, Op::CompareAndSet { cf: Cf::Default, key, expected, new: None });
    Ok(())
}

/// `DELEX key [IFEQ comparison | IFNE comparison]`.
pub(super) fn delex(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let key = key(&args[1])?;
    match &args[2..] {
        [] => batch.ask(Shape::Integer, Op::delete(key)),
        [option, value] if is(option, "IFEQ") => {
            batch.ask(Shape::Integer, Op::compare_and_set(key, Some(value.clone()), None));
        }
        [option, value] if is(option, "IFNE") => {
            batch.answer(
                Shape::All,
                [Op::unless_equal(key.clone(), value.clone()), Op::delete(key)],
            );
        }
        [option, _] if is_digest(option) => return Err(no_digests()),
        [_, _] => return Err(Failure::new("ERR Invalid condition. Use IFEQ or IFNE")),
        _ => return Err(Failure::arity("delex")),
    }
    Ok(())
}

pub(super) fn exists(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    let keys: Vec<Bytes> = args[1..].iter().map(key).collect::<Result<_, _>>()?;
    batch.answer(Shape::Sum, keys.into_iter().map(Op::exists));
    Ok(())
}

pub(super) fn kind(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    batch.ask(Shape::Type, Op::exists(key(&args[1])?));
    Ok(())
}

pub(super) fn dbsize(batch: &mut Pipeline, _: &[Bytes]) -> Result<(), Failure> {
    batch.ask(Shape::Integer, Op::count());
    Ok(())
}

/// `FLUSHALL [ASYNC | SYNC]` and `FLUSHDB`. These are the same, as there's only one database.
pub(super) fn flush(batch: &mut Pipeline, args: &[Bytes]) -> Result<(), Failure> {
    match &args[1..] {
        [] => {}
        [when] if is(when, "ASYNC") || is(when, "SYNC") => {}
        _ => return Err(Failure::SYNTAX),
    }
    batch.ask(Shape::Done, Op::DeleteAll);
    Ok(())
}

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
        ctx.batch.answer(Shape::NoPage, []);
        return Ok(());
    }
    let count = u32::try_from(count.min(COUNT_MAX)).unwrap_or(u32::MAX);
    let page = Shape::Page { pattern, count, cursor };
    ctx.batch.ask(page, keys_only(start.max(from), end, count + 1));
    Ok(())
}

pub(super) fn keys(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    ctx.batch.ask(Shape::Keys, Op::matching(args[1].clone()));
    Ok(())
}

fn keys_only(start: Bytes, end: Bytes, limit: u32) -> Op {
    Op::Scan { cf: Cf::Default, start, end, limit, reverse: false, keys_only: true }
}
