//! Commands that read and write keys.

use bytes::Bytes;

use crate::command::{Cf, Condition, Expiry, Op};
use crate::redis::arguments::{Failure, integer, is, key};
use crate::redis::expiry;
use crate::redis::reply::Shape;

pub(super) fn get(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let key = key(&args[1])?;
    ops.push(Op::get(key));
    Ok(Shape::Value)
}

/// `GETEX key [PERSIST | EX seconds | PX milliseconds | EXAT seconds | PXAT milliseconds]`.
pub(super) fn getex(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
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
                ops.push(Op::get(key));
                return Ok(Shape::Refused(why));
            }
        },
        None if persists => Expiry::Never,
        None => return get(ops, args),
    };
    let expire = Op::Expire { key: key.clone(), expiry, condition: Condition::None, order: None };
    ops.extend([Op::get(key), expire]);
    Ok(Shape::Value)
}

/// `GETRANGE key first last`.
pub(super) fn getrange(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let (first, last) = (integer(&args[2])?, integer(&args[3])?);
    ops.push(Op::get(key(&args[1])?));
    Ok(Shape::Range { first, last })
}

/// `SET key value [NX | XX | IFEQ comparison | IFNE comparison] [GET] [KEEPTTL | EX seconds | PX milliseconds | EXAT … | PXAT …]`.
pub(super) fn set(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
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
        ops.push(op);
        return Ok(shape);
    };

    // The old value is returned even if the write is skipped.
    let key = args[1].clone();
    let get = return_old.then(|| Op::get(key.clone()));
    ops.extend(get.into_iter().chain([Op::unless_equal(key, unexpected), op]));
    Ok(shape)
}

fn is_digest(option: &[u8]) -> bool {
    is(option, "IFDEQ") || is(option, "IFDNE")
}

fn no_digests() -> Failure {
    Failure::new("ERR IFDEQ and IFDNE are not supported: use IFEQ or IFNE")
}

pub(super) fn setnx(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let (key, value) = (key(&args[1])?, args[2].clone());
    let condition = Condition::IfAbsent;
    ops.push(Op::Put { cf: Cf::Default, key, value, condition, return_old: false });
    Ok(Shape::Integer)
}

pub(super) fn getset(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let (key, value) = (key(&args[1])?, args[2].clone());
    let condition = Condition::None;
    ops.push(Op::Put { cf: Cf::Default, key, value, condition, return_old: true });
    Ok(Shape::Value)
}

pub(super) fn getdel(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let key = key(&args[1])?;
    ops.push(Op::Delete { cf: Cf::Default, key, return_old: true });
    Ok(Shape::Value)
}

pub(super) fn mget(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let keys: Vec<Bytes> = args[1..].iter().map(key).collect::<Result<_, _>>()?;
    ops.extend(keys.into_iter().map(Op::get));
    Ok(Shape::Values)
}

pub(super) fn mset(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let pairs = args[1..].chunks_exact(2);
    if !pairs.remainder().is_empty() {
        return Err(Failure::arity("mset"));
    }
    for pair in pairs {
        ops.push(Op::put(key(&pair[0])?, pair[1].clone()));
    }
    Ok(Shape::Ok)
}

pub(super) fn msetnx(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    if args.len().is_multiple_of(2) {
        return Err(Failure::arity("msetnx"));
    }

    // Checks at the very start of a request would be taken for those of `WATCH`.
    ops.push(Op::exists(args[1].clone()));
    let end = ops.len() + args[1..].len();
    for key in args[1..].iter().step_by(2).cloned() {
        let dependent = (end - ops.len() - 1) as u32;
        ops.push(Op::Check { key, value: None, expires: -2, dependent });
    }
    mset(ops, args)?;
    Ok(Shape::Last)
}

fn add(ops: &mut Vec<Op>, arg: &Bytes, delta: i64) -> Result<Shape, Failure> {
    ops.push(Op::add(key(arg)?, delta));
    Ok(Shape::Integer)
}

pub(super) fn incr(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    add(ops, &args[1], 1)
}

pub(super) fn decr(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    add(ops, &args[1], -1)
}

pub(super) fn incrby(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    add(ops, &args[1], integer(&args[2])?)
}

pub(super) fn decrby(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let delta = integer(&args[2])?
        .checked_neg()
        .ok_or_else(|| Failure::new("ERR decrement would overflow"))?;
    add(ops, &args[1], delta)
}

pub(super) fn append(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let (key, value) = (key(&args[1])?, args[2].clone());
    ops.push(Op::Append { cf: Cf::Default, key, value });
    Ok(Shape::Integer)
}

pub(super) fn strlen(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let key = key(&args[1])?;
    ops.push(Op::Length { cf: Cf::Default, key });
    Ok(Shape::Integer)
}

pub(super) fn del(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let keys: Vec<Bytes> = args[1..].iter().map(key).collect::<Result<_, _>>()?;
    ops.extend(keys.into_iter().map(Op::delete));
    Ok(Shape::Sum)
}

/// `DELIFEQ key comparison` deletes a key, provided that it has this value.
pub(super) fn delifeq(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let (key, expected) = (key(&args[1])?, Some(args[2].clone()));
    ops.push(Op::CompareAndSet { cf: Cf::Default, key, expected, new: None });
    Ok(Shape::Integer)
}

/// `DELEX key [IFEQ comparison | IFNE comparison]`.
pub(super) fn delex(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let key = key(&args[1])?;
    match &args[2..] {
        [] => ops.push(Op::delete(key)),
        [option, value] if is(option, "IFEQ") => {
            ops.push(Op::compare_and_set(key, Some(value.clone()), None));
        }
        [option, value] if is(option, "IFNE") => {
            ops.extend([Op::unless_equal(key.clone(), value.clone()), Op::delete(key)]);
            return Ok(Shape::All);
        }
        [option, _] if is_digest(option) => return Err(no_digests()),
        [_, _] => return Err(Failure::new("ERR Invalid condition. Use IFEQ or IFNE")),
        _ => return Err(Failure::arity("delex")),
    }
    Ok(Shape::Integer)
}

pub(super) fn exists(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let keys: Vec<Bytes> = args[1..].iter().map(key).collect::<Result<_, _>>()?;
    ops.extend(keys.into_iter().map(Op::exists));
    Ok(Shape::Sum)
}

pub(super) fn kind(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    ops.push(Op::exists(key(&args[1])?));
    Ok(Shape::Type)
}

pub(super) fn dbsize(ops: &mut Vec<Op>, _: &[Bytes]) -> Result<Shape, Failure> {
    ops.push(Op::count());
    Ok(Shape::Integer)
}

/// `FLUSHALL [ASYNC | SYNC]` and `FLUSHDB`. These are the same, as there's only one database.
pub(super) fn flush(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    match &args[1..] {
        [] => {}
        [when] if is(when, "ASYNC") || is(when, "SYNC") => {}
        _ => return Err(Failure::SYNTAX),
    }
    ops.push(Op::DeleteAll);
    Ok(Shape::Done)
}
