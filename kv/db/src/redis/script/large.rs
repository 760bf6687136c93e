//! Keeps the large values that scripts have read out of their commit.
//!
//! Such a key is read again along with a [token](crate::engine::rows::watches). If it is still the same,
//! the commit checks that token instead of the value, and only holds the span that has changed.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::command::{Condition, Expiry, Op, OpResult, Request};

/// A smaller value costs less in the commit than the further entry does.
const BYTES_MIN: usize = 64 << 10;

/// Values are compared in pieces of this size, which is much faster than byte by byte.
const PIECE_BYTES: usize = 256;

/// Returns the key, the value and the expiry time of each check of a large value.
fn checks(commit: &Request) -> impl Iterator<Item = (&Bytes, &Bytes, i64)> {
    commit.ops.iter().filter_map(|op| match op {
        Op::Check { key, value: Some(value), expires, .. } if value.len() > BYTES_MIN => {
            Some((key, value, *expires))
        }
        _ => None,
    })
}

/// Returns the request that watches the large values of a commit, if it has any.
pub(crate) fn watch(commit: &Request, mut token: impl FnMut() -> i64) -> Option<Request> {
    let ops = checks(commit).flat_map(|(key, ..)| {
        let expiry = Op::ExpiresAt { key: key.clone(), remaining: false };
        [Op::get(key.clone()), expiry, Op::Watch { key: key.clone(), token: token() }]
    });
    Some(Request::new(ops.collect())).filter(|request| !request.ops.is_empty())
}

/// Returns a commit with the same effect, given the results of [`watch`]. A key that has changed keeps
/// its check, which then fails.
pub(crate) fn shrink(commit: Request, watched: &[OpResult]) -> Request {
    use OpResult::{Integer, Value};
    let mut olds = BTreeMap::new();
    for ((key, old, expires), results) in checks(&commit).zip(watched.chunks(3)) {
        if let [Value(Some(value)), Integer(at), Integer(token)] = results
            && (value, *at) == (old, expires)
        {
            olds.insert(key.clone(), (old.clone(), *token));
        }
    }

    let mut ops = Vec::with_capacity(commit.ops.len() + 2 * olds.len());
    for op in commit.ops {
        match (op.key().and_then(|key| olds.get(key)), op) {
            (Some((_, token)), Op::Check { key, .. }) => {
                ops.extend(Op::unchanged(&key, *token, true));
            }
            (Some((old, _)), Op::PutExpiring { key, value, expiry, .. })
                if value.len() >= old.len() =>
            {
                ops.push(patch(key.clone(), old, &value));
                let expire = Op::Expire { key, expiry, condition: Condition::None, order: None };
                ops.extend((expiry != Expiry::Keep).then_some(expire));
            }
            (_, op) => ops.push(op),
        }
    }
    Request::all_or_nothing(ops)
}

/// Returns what turns a value into one that is no shorter.
fn patch(key: Bytes, old: &[u8], new: &Bytes) -> Op {
    let pieces = || old.chunks(PIECE_BYTES).zip(new.chunks(PIECE_BYTES));
    let differs = |(old, new): (&[u8], &[u8])| old != new;
    let start = pieces().position(differs).map_or(old.len(), |at| at * PIECE_BYTES);
    let end = match old.len() == new.len() {
        true => {
            pieces().rposition(differs).map_or(start, |at| new.len().min((at + 1) * PIECE_BYTES))
        }
        false => new.len(),
    };
    Op::Patch { key, offset: start as u32, bytes: new.slice(start..end) }
}
