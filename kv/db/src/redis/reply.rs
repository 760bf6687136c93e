//! Turns the results of a command's operations into its reply, and errors into their texts.

use bytes::Bytes;
use raftstore::Refusal;

use crate::command::answer::Error;
use crate::command::{OpError, OpResult};
use crate::redis::arguments::Failure;
use crate::redis::resp::Writer;

/// How the results of a command become its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// `OK`, or nil if the condition wasn't met.
    Ok,
    /// Always `OK`.
    Done,
    Value,
    /// Nil if the key doesn't exist, and this error if it does.
    Refused(Failure),
    /// Part of a value, including the byte at `last`. Negative positions count from the end.
    Range {
        first: i64,
        last: i64,
    },
    Integer,
    /// The number of operations that have found or changed a key.
    Sum,
    /// 1 if every operation has found or changed a key, and otherwise 0.
    All,
    /// Like `Integer`, for the last operation.
    Last,
    Values,
    /// `string`, or `none` without a key.
    Type,
    /// The remaining time in seconds. Negative values have a special meaning and aren't converted.
    Seconds,
    Keys,
}

/// For a result of the wrong type (always a bug).
pub const MISMATCH: &str = "ERR unexpected result from the store; please report this bug";

/// Writes the reply to a command.
#[inline]
pub fn write(
    shape: &Shape,
    mut results: impl ExactSizeIterator<Item = OpResult>,
    writer: &mut Writer<'_>,
) {
    let count = results.len();
    match shape {
        Shape::Values => values(results, count, writer),
        Shape::Ok | Shape::Sum | Shape::All => fold(shape, results, writer),
        Shape::Last => single(&Shape::Integer, results.last(), writer),
        Shape::Keys => keys(results.next(), writer),
        _ => single(shape, results.next(), writer),
    }
}

/// Writes a reply that comes from a single result.
#[inline]
fn single(shape: &Shape, result: Option<OpResult>, writer: &mut Writer<'_>) {
    match (shape, result) {
        (_, Some(OpResult::Failed(e))) => writer.error(&format!("ERR {e}")),
        (
            Shape::Value,
            Some(
                OpResult::Value(value)
                | OpResult::Put { old: value, .. }
                | OpResult::Deleted { old: value, .. },
            ),
        ) => match value {
            Some(value) => writer.value(&value),
            None => writer.null(),
        },
        (Shape::Refused(why), Some(OpResult::Value(value))) => match value {
            Some(_) => writer.error(&why.0),
            None => writer.null(),
        },
        (Shape::Range { first, last }, Some(OpResult::Value(value))) => {
            writer.value(&part(&value.unwrap_or_default(), *first, *last));
        }
        (Shape::Done, Some(OpResult::Count(_))) => writer.raw(b"+OK\r\n"),
        (Shape::Type, Some(OpResult::Exists(exists))) => {
            writer.status(if exists { "string" } else { "none" });
        }
        (Shape::Seconds, Some(OpResult::Integer(time))) => {
            // The same rounding as in Redis: directly after `EXPIRE key 1`, 1 second remains.
            writer.integer(if time < 0 { time } else { time.saturating_add(500) / 1000 });
        }
        (Shape::Integer, Some(result)) => match number(&result) {
            Some(value) => writer.integer(value),
            None => writer.error(MISMATCH),
        },
        _ => writer.error(MISMATCH),
    }
}

/// Returns the bytes from `first` to `last`. As in Redis, a `last` before the start of the value
/// counts as 0.
fn part(value: &Bytes, first: i64, last: i64) -> Bytes {
    if first < 0 && last < first {
        return Bytes::new();
    }
    let len = i64::try_from(value.len()).unwrap_or(i64::MAX);
    let place = |at: i64| if at < 0 { at.saturating_add(len).max(0) } else { at };
    let (first, end) = (place(first), place(last).saturating_add(1).min(len));
    match (usize::try_from(first), usize::try_from(end)) {
        (Ok(first), Ok(end)) if first < end => value.slice(first..end),
        _ => Bytes::new(),
    }
}

fn number(result: &OpResult) -> Option<i64> {
    match result {
        OpResult::Integer(value) => Some(*value),
        OpResult::Length(n) | OpResult::Count(n) => Some(i64::try_from(*n).unwrap_or(i64::MAX)),
        OpResult::Exists(yes)
        | OpResult::Put { written: yes, .. }
        | OpResult::Deleted { existed: yes, .. }
        | OpResult::Swapped { swapped: yes, .. } => Some(i64::from(*yes)),
        OpResult::Value(_) | OpResult::Pairs { .. } | OpResult::Failed(_) => None,
    }
}

/// Adds up several results, or returns the first error.
fn fold(shape: &Shape, results: impl Iterator<Item = OpResult>, writer: &mut Writer<'_>) {
    let mut sum = 0;
    let mut all = true;
    for result in results {
        match (number(&result), result) {
            (Some(n), _) => {
                sum += n;
                all &= n > 0;
            }
            (None, OpResult::Failed(e)) => return writer.error(&format!("ERR {e}")),
            (None, _) => return writer.error(MISMATCH),
        }
    }
    match shape {
        Shape::Ok if all => writer.raw(b"+OK\r\n"),
        Shape::Ok => writer.null(),
        Shape::All => writer.integer(all.into()),
        _ => writer.integer(sum),
    }
}

/// Writes a list of values. All results must be checked first, because it's too late for an error
/// once the list has started.
fn values(results: impl Iterator<Item = OpResult>, count: usize, writer: &mut Writer<'_>) {
    let mut values = Vec::with_capacity(count);
    for result in results {
        match result {
            OpResult::Value(value) => values.push(value),
            OpResult::Failed(e) => return writer.error(&format!("ERR {e}")),
            _ => return writer.error(MISMATCH),
        }
    }
    writer.list(values.len());
    for value in values {
        match value {
            Some(value) => writer.value(&value),
            None => writer.null(),
        }
    }
}

fn keys(result: Option<OpResult>, writer: &mut Writer<'_>) {
    match result {
        Some(OpResult::Pairs { pairs, more: false }) => {
            writer.list(pairs.len());
            pairs.iter().for_each(|(key, _)| writer.string(key));
        }
        Some(OpResult::Failed(OpError::ResponseTooLarge)) => {
            writer.error("ERR too many keys for one answer; use SCAN");
        }
        Some(OpResult::Failed(e)) => writer.error(&format!("ERR {e}")),
        _ => writer.error(MISMATCH),
    }
}

pub(crate) const OOM_ADVICE: &str = "Delete keys, or start the stores with a larger --max-memory";

/// Returns the message for an error. Note that reads can always be retried.
#[must_use]
pub fn error_text(error: &Error, is_write: bool) -> String {
    match error {
        Error::Refused(Refusal::Busy) => format!("BUSY {error}; nothing was done"),
        Error::Refused(Refusal::DiskFull(_)) => {
            format!("OOM {error}; nothing was done. Delete keys, or make room on the disk")
        }
        Error::Refused(Refusal::TooLarge { .. } | Refusal::Invalid(_)) => format!("ERR {error}"),
        Error::Refused(Refusal::Timeout | Refusal::NotLeader { .. }) => {
            "TRYAGAIN no leader answered in time; nothing was done".into()
        }
        Error::Refused(_)
        | Error::StaleCommand
        | Error::KeyNotInRegion { .. }
        | Error::Locked
        | Error::MemoryHeld(_)
        | Error::Contended => {
            format!("TRYAGAIN {error}; nothing was done")
        }
        Error::OutOfMemory => format!("OOM {error} {OOM_ADVICE}"),
        Error::NotReadOnly | Error::Denied(_) => format!("ERR {error}"),
        Error::Rejected(why) => format!("ERR {why}"),
        Error::ResponseForgotten => format!("APPLIED {error}"),
        Error::SessionExpired | Error::Superseded => format!("NOSESSION {error}"),
        Error::Unknown(why) if is_write => {
            format!("UNKNOWN {why}; the command may or may not take effect")
        }
        Error::Unknown(why) => format!("TRYAGAIN {why}"),
    }
}
