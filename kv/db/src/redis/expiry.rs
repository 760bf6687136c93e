//! Commands about the expiry of keys.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::command::{Condition, Expiry, Op};
use crate::redis::arguments::{Failure, integer, is, key};
use crate::redis::reply::Shape;

/// The same limit as in Redis, which adds the current time.
const AFTER_MAX: i64 = i64::MAX - (1 << 42);

/// Seconds or milliseconds, either from now or since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unit {
    milliseconds: i64,
    is_absolute: bool,
}

const EX: Unit = Unit { milliseconds: 1000, is_absolute: false };
const PX: Unit = Unit { milliseconds: 1, is_absolute: false };
const EXAT: Unit = Unit { milliseconds: 1000, is_absolute: true };
const PXAT: Unit = Unit { milliseconds: 1, is_absolute: true };

/// Parses a time, which becomes `Expiry::At(0)` if it's in the past.
fn parse(command: &str, time: &[u8], unit: Unit) -> Result<Expiry, Failure> {
    let max = if unit.is_absolute { i64::MAX } else { AFTER_MAX };
    let time = integer(time)?.checked_mul(unit.milliseconds).filter(|time| *time <= max);
    Ok(match (u64::try_from(time.ok_or_else(|| invalid(command))?), unit.is_absolute) {
        (Ok(time), false) if time > 0 => Expiry::After(time),
        (Ok(time), true) => Expiry::At(time),
        _ => Expiry::At(0),
    })
}

fn invalid(command: &str) -> Failure {
    Failure::new(format!("ERR invalid expire time in '{command}' command"))
}

/// Parses a time that must be greater than 0, as for most commands.
pub(super) fn parse_positive(command: &str, time: &[u8], unit: Unit) -> Result<Expiry, Failure> {
    match parse(command, time, unit)? {
        Expiry::At(0) => Err(invalid(command)),
        expiry => Ok(expiry),
    }
}

/// Parses `EX`, `PX`, `EXAT` or `PXAT`, and the time after it. The same option may be repeated, in
/// which case the last one counts, but it's an error to combine it with a different one (`before`).
pub(super) fn lifetime<'a>(
    name: &[u8],
    time: Option<&'a Bytes>,
    before: Option<(Unit, &'a Bytes)>,
) -> Result<(Unit, &'a Bytes), Failure> {
    let units = [("EX", EX), ("PX", PX), ("EXAT", EXAT), ("PXAT", PXAT)];
    let (_, unit) = units.into_iter().find(|(known, _)| is(name, known)).ok_or(Failure::SYNTAX)?;
    if before.is_some_and(|(other, _)| other != unit) {
        return Err(Failure::SYNTAX);
    }
    Ok((unit, time.ok_or(Failure::SYNTAX)?))
}

pub(super) fn setex(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    set(ops, args, "setex", EX)
}

pub(super) fn psetex(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    set(ops, args, "psetex", PX)
}

fn set(ops: &mut Vec<Op>, args: &[Bytes], name: &str, unit: Unit) -> Result<Shape, Failure> {
    let expiry = parse_positive(name, &args[2], unit)?;
    let (key, value, condition) = (key(&args[1])?, args[3].clone(), Condition::None);
    let (expected, return_old) = (None, false);
    ops.push(Op::PutExpiring { key, value, condition, expected, expiry, return_old });
    Ok(Shape::Ok)
}

pub(super) fn expire(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    change(ops, args, "expire", EX)
}

pub(super) fn pexpire(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    change(ops, args, "pexpire", PX)
}

pub(super) fn expireat(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    change(ops, args, "expireat", EXAT)
}

pub(super) fn pexpireat(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    change(ops, args, "pexpireat", PXAT)
}

/// `EXPIRE key time [NX | XX | GT | LT]` and the like.
fn change(ops: &mut Vec<Op>, args: &[Bytes], name: &str, unit: Unit) -> Result<Shape, Failure> {
    let options = &args[3..];
    let known = ["NX", "XX", "GT", "LT"];
    if let Some(o) = options.iter().find(|o| !known.iter().any(|name| is(o, name))) {
        let option = String::from_utf8_lossy(&o[..o.len().min(128)]);
        return Err(Failure::new(format!("ERR Unsupported option {option}")));
    }
    let (condition, order) = match known.map(|name| options.iter().any(|o| is(o, name))) {
        [true, false, false, false] => (Condition::IfAbsent, None),
        [true, ..] => return Err(incompatible("NX and XX, GT or LT")),
        [_, _, true, true] => return Err(incompatible("GT and LT")),
        [_, xx, gt, lt] => {
            let condition = if xx { Condition::IfPresent } else { Condition::None };
            let order = if gt { Some(Ordering::Greater) } else { lt.then_some(Ordering::Less) };
            (condition, order)
        }
    };
    let expiry = parse(name, &args[2], unit)?;
    ops.push(Op::Expire { key: key(&args[1])?, expiry, condition, order });
    Ok(Shape::Integer)
}

fn incompatible(options: &str) -> Failure {
    Failure::new(format!("ERR {options} options at the same time are not compatible"))
}

pub(super) fn persist(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    let (condition, order) = (Condition::None, None);
    let key = key(&args[1])?;
    ops.push(Op::Expire { key, expiry: Expiry::Never, condition, order });
    Ok(Shape::Integer)
}

fn tell(
    ops: &mut Vec<Op>,
    args: &[Bytes],
    shape: Shape,
    remaining: bool,
) -> Result<Shape, Failure> {
    ops.push(Op::ExpiresAt { key: key(&args[1])?, remaining });
    Ok(shape)
}

pub(super) fn ttl(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    tell(ops, args, Shape::Seconds, true)
}

pub(super) fn pttl(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    tell(ops, args, Shape::Integer, true)
}

pub(super) fn expiretime(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    tell(ops, args, Shape::Seconds, false)
}

pub(super) fn pexpiretime(ops: &mut Vec<Op>, args: &[Bytes]) -> Result<Shape, Failure> {
    tell(ops, args, Shape::Integer, false)
}
