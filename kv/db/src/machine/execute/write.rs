//! Executes the operations of a log entry. The matches name every operation, since followers would
//! silently skip a write that a wildcard took for a read.

use std::io::Write as _;

use bytes::Bytes;
use raftstore::command::AdminCommand;
use raftstore::{Region, StoreChange};

use super::expiry::{Deadline, delete_expired, expire, set_deadline};
use super::{ReadBudget, is_expired, own, share};
use crate::command::step::{Lock, Skips};
use crate::command::{Cf, Condition, Expiry, Op, OpError, OpResult, VALUE_BYTES_MAX};
use crate::engine::rows::watches;
use crate::engine::{Read, WriteBatch};

/// Executes the writes of a committed transaction in one region, at the time of its lock.
pub(crate) fn locked_writes(
    lock: &Lock<'_>,
    skips: &Skips,
    region: &Region,
    to: &mut WriteBatch<'_>,
) {
    let now = std::mem::replace(&mut to.time, lock.time);
    // The coordinator has already skipped whatever didn't fit into the response.
    let mut reads = ReadBudget { counts_old: false, ..ReadBudget::new(region, lock.time) };
    for (op, _) in lock.ops().zip(0..).filter(|(_, at)| !skips.contains(*at)) {
        run(&op, to, &mut reads, /* wanted */ false);
    }
    to.time = now;
}

/// Executes an operation. If the response is not needed, values are left out and reads are skipped.
pub(crate) fn run(
    op: &Op<&[u8]>,
    to: &mut WriteBatch<'_>,
    reads: &mut ReadBudget<'_>,
    wanted: bool,
) -> OpResult {
    if let (Cf::Default, Some(key)) = (op.cf(), op.key())
        && is_expired(to.data(), key, to.time)
    {
        to.delete(Cf::Default, key);
    }
    if reads.counts_old && !reads.space.takes(old_bytes(op, to)) {
        return OpResult::Failed(OpError::ResponseTooLarge);
    }

    let result = dispatch(op, to, reads, wanted);
    if to.data().has_private_rows()
        && let Some(key) = written_key(op, &result)
    {
        watches::on_write(to, key);
    }
    result
}

/// Returns the key of the default column family that an operation has written, if only with the
/// value that it had.
pub(crate) fn written_key<'a>(op: &Op<&'a [u8]>, result: &OpResult) -> Option<&'a [u8]> {
    let has_written = match op {
        Op::Put { .. } | Op::PutExpiring { .. } => {
            matches!(result, OpResult::Put { written: true, .. })
        }
        Op::Delete { .. } => matches!(result, OpResult::Deleted { existed: true, .. }),
        Op::Add { .. } => matches!(result, OpResult::Integer(_)),
        Op::Append { .. } | Op::Patch { .. } => matches!(result, OpResult::Length(_)),
        Op::Expire { .. } => matches!(result, OpResult::Exists(true)),
        Op::CompareAndSet { expected, new, .. } => {
            expected.or(*new).is_some() && matches!(result, OpResult::Swapped { swapped: true, .. })
        }
        Op::Get { .. }
        | Op::Exists { .. }
        | Op::Length { .. }
        | Op::Scan { .. }
        | Op::Keys { .. }
        | Op::Count { .. }
        | Op::ExpiresAt { .. }
        | Op::Check { .. }
        | Op::Differs { .. }
        | Op::Watch { .. }
        | Op::Unwritten { .. }
        | Op::DeleteExpired { .. }
        | Op::DeleteAll
        | Op::ChangeStores { .. } => false,
    };
    op.key().copied().filter(|_| has_written && op.cf() == Cf::Default)
}

#[inline]
fn dispatch(
    op: &Op<&[u8]>,
    to: &mut WriteBatch<'_>,
    reads: &mut ReadBudget<'_>,
    wanted: bool,
) -> OpResult {
    match *op {
        Op::Put { cf, key, value, condition, return_old } => {
            put(to, (cf, key), value, condition, return_old && wanted, |to| persist(to, cf, key))
        }
        Op::PutExpiring { key, value, condition, expected, expiry, return_old } => {
            let (cf, return_old) = (Cf::Default, return_old && wanted);
            if expected.is_some_and(|expected| to.get(cf, key).as_deref() != Some(expected)) {
                let old = to.get(cf, key).as_deref().filter(|_| return_old).map(own);
                return OpResult::Put { written: false, old };
            }
            put(to, (cf, key), value, condition, return_old, |to| {
                let before =
                    (expiry == Expiry::Keep).then(|| Deadline::of(to.data(), key)).flatten();
                set_deadline(to, key, Deadline::after(expiry, before, to, reads.region));
            })
        }
        Op::Expire { key, expiry, condition, order } => {
            OpResult::Exists(expire(to, reads.region, key, expiry, condition, order))
        }
        Op::DeleteExpired { limit } => {
            OpResult::Count(delete_expired(to, reads.region, limit as usize))
        }
        Op::DeleteAll => OpResult::Count(to.delete_all()),
        Op::Check { key, value, expires, .. } => {
            let expiry = Op::ExpiresAt { key, remaining: false };
            let is_same = to.data().get(Cf::Default, key).as_deref() == value;
            OpResult::Exists(is_same && reads.run(&expiry, to.data()) == OpResult::Integer(expires))
        }
        Op::Differs { key, value, .. } => {
            OpResult::Exists(to.data().get(Cf::Default, key).as_deref() != value)
        }
        Op::Watch { key, token } => OpResult::Integer(watches::watch(to, reads.region, key, token)),
        Op::Unwritten { key, token, .. } => OpResult::Exists(
            watches::token(to.data(), key)
                .is_some_and(|it| token.is_some_and(|token| *token == it)),
        ),
        Op::ChangeStores { change } => match StoreChange::decode(change) {
            Ok(change) => change_stores(to, reads.region, change),
            // Already validated, so this can't happen.
            Err(_) => OpResult::Count(0),
        },
        Op::Delete { cf, key, return_old } => {
            let old = if return_old && wanted { owned(to, cf, key) } else { None };
            OpResult::Deleted { existed: to.delete(cf, key), old }
        }
        Op::Add { cf, key, delta } => {
            add(to, cf, key, delta).map_or_else(OpResult::Failed, OpResult::Integer)
        }
        Op::Append { cf, key, value } => append(to, cf, key, value),
        Op::Patch { key, offset, bytes } => patch(to, key, offset as usize, bytes),
        Op::CompareAndSet { cf, key, expected, new } => {
            compare_and_set(to, (cf, key), expected, new, wanted)
        }
        Op::Get { .. }
        | Op::Exists { .. }
        | Op::Length { .. }
        | Op::Scan { .. }
        | Op::Keys { .. }
        | Op::Count { .. }
        | Op::ExpiresAt { .. } => match wanted {
            true => reads.run(op, to.data()),
            false => OpResult::Value(None),
        },
    }
}

fn compare_and_set(
    to: &mut WriteBatch<'_>,
    (cf, key): (Cf, &[u8]),
    expected: Option<&[u8]>,
    new: Option<&[u8]>,
    wanted: bool,
) -> OpResult {
    let current = to.get(cf, key);
    if current.as_deref() != expected {
        let current = current.as_deref().filter(|_| wanted).map(own);
        return OpResult::Swapped { swapped: false, current };
    }
    match new {
        Some(value) => {
            to.put(cf, key, value);
            persist(to, cf, key);
        }
        None => drop(to.delete(cf, key)),
    }
    OpResult::Swapped { swapped: true, current: None }
}

/// Returns the size of the old value, for operations that return it.
fn old_bytes(op: &Op<&[u8]>, from: &WriteBatch<'_>) -> usize {
    let key = op.key().filter(|_| op.returns_old());
    key.and_then(|key| from.data().value(op.cf(), key)).map_or(0, |value| value.len())
}

pub(crate) fn change_stores(
    to: &mut WriteBatch<'_>,
    region: &Region,
    change: StoreChange,
) -> OpResult {
    let outcome = AdminCommand::ChangeStores(change).apply(to.region.as_ref().unwrap_or(region));
    to.region = outcome.region.or(to.region.take());
    to.lead = outcome.lead.or(to.lead);
    match outcome.result {
        Ok(0) => OpResult::Count(1),
        Ok(joined) => OpResult::Integer(joined.cast_signed()),
        Err(why) => OpResult::Failed(why.into()),
    }
}

/// Writes a value and then sets its deadline, provided that the condition is met.
fn put(
    to: &mut WriteBatch<'_>,
    (cf, key): (Cf, &[u8]),
    value: &[u8],
    condition: Condition,
    return_old: bool,
    set_deadline: impl FnOnce(&mut WriteBatch<'_>),
) -> OpResult {
    let old = if return_old { owned(to, cf, key) } else { None };
    let written = match condition {
        Condition::None => true,
        Condition::IfAbsent => to.get(cf, key).is_none(),
        Condition::IfPresent => to.get(cf, key).is_some(),
    };
    if written {
        to.put(cf, key, value);
        set_deadline(to);
    }
    OpResult::Put { written, old }
}

fn persist(to: &mut WriteBatch<'_>, cf: Cf, key: &[u8]) {
    if cf == Cf::Default {
        to.set_expiry(key, None);
    }
}

fn add(to: &mut WriteBatch<'_>, cf: Cf, key: &[u8], delta: i64) -> Result<i64, OpError> {
    let number = match to.get(cf, key) {
        None => 0,
        Some(text) => parse(&text).ok_or(OpError::NotAnInteger)?,
    };
    let sum = number.checked_add(delta).ok_or(OpError::Overflow)?;
    // Large enough for any 64-bit integer.
    let mut text = [0; 20];
    let mut rest = &mut text[..];
    write!(rest, "{sum}").map_err(|_| OpError::Overflow)?;
    let len = 20 - rest.len();
    to.put(cf, key, &text[..len]);
    Ok(sum)
}

/// Parses a 64-bit integer as strictly as Redis, e.g. without leading zeros.
fn parse(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let shortest = match digits {
        [b'0'] => text.len() == 1,
        [b'1'..=b'9', ..] => true,
        _ => false,
    };
    if !shortest {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn append(to: &mut WriteBatch<'_>, cf: Cf, key: &[u8], value: &[u8]) -> OpResult {
    let Some(len) = to.get(cf, key).map(|old| old.len()) else {
        to.put(cf, key, value);
        return OpResult::Length(value.len() as u64);
    };
    if len + value.len() > VALUE_BYTES_MAX {
        return OpResult::Failed(OpError::ValueTooLarge);
    }

    to.patch(cf, key, len, len, value);
    OpResult::Length((len + value.len()) as u64)
}

fn patch(to: &mut WriteBatch<'_>, key: &[u8], offset: usize, bytes: &[u8]) -> OpResult {
    let len = to.data().value(Cf::Default, key).map(|old| old.len());
    let Some(len) = len.filter(|len| offset <= *len) else {
        return OpResult::Failed(OpError::BeyondEnd);
    };
    let end = offset + bytes.len();
    if end > VALUE_BYTES_MAX {
        return OpResult::Failed(OpError::ValueTooLarge);
    }

    to.patch(Cf::Default, key, len, offset, bytes);
    OpResult::Length(len.max(end) as u64)
}

fn owned(from: &WriteBatch<'_>, cf: Cf, key: &[u8]) -> Option<Bytes> {
    from.data().value(cf, key).map(share)
}
