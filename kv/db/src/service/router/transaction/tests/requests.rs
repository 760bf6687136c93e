//! Generates operations of all kinds, on so few keys and values that they often meet.

use std::cmp::Ordering;

use bytes::Bytes;
use fastrand::Rng;

use crate::command::{Cf, Condition, Expiry, Op, OpResult};
use crate::machine::tests::rig::Rig;

const KEYS: [&[u8]; 10] = [b"", b"\0", b"a", b"b", b"b\0", b"ba", b"c", b"d", b"e", b"\xff"];
const VALUES: [&str; 5] = ["", "0", "1", "x", "9223372036854775807"];
const PATTERNS: [&str; 7] = ["*", "b*", "?", "[a-c]*", "*a", "d", ""];

pub(super) fn key(rng: &mut Rng) -> Bytes {
    rng.choice(KEYS).unwrap().into()
}

/// Returns the operations of a request. Most checks expect what `state` has now.
pub(super) fn ops(rng: &mut Rng, state: &mut Rig) -> Vec<Op> {
    let has_ranges = rng.u8(..3) == 0;
    let count = rng.usize(..9);
    let op = |_| match rng.u8(..8) {
        0 | 1 if has_ranges => range(rng),
        2 => check(rng, state),
        _ => on_key(rng, state.now),
    };
    (0..count).map(op).collect()
}

fn cf(rng: &mut Rng) -> Cf {
    [Cf::Lock, Cf::Write].get(rng.usize(..12)).copied().unwrap_or(Cf::Default)
}

fn value(rng: &mut Rng) -> Bytes {
    rng.choice(VALUES).unwrap().into()
}

fn maybe_value(rng: &mut Rng) -> Option<Bytes> {
    rng.bool().then(|| value(rng))
}

fn on_key(rng: &mut Rng, now: u64) -> Op {
    let (cf, key, value, return_old) = (cf(rng), key(rng), value(rng), rng.bool());
    let conditions = [Condition::None, Condition::None, Condition::IfAbsent, Condition::IfPresent];
    let condition = rng.choice(conditions).unwrap();
    let (after, at) = (Expiry::After(rng.u64(..20)), Expiry::At(now - 3 + rng.u64(..20)));
    let expiry = rng.choice([Expiry::Never, Expiry::Keep, after, after, at]).unwrap();

    match rng.u8(..14) {
        0 => Op::Get { cf, key },
        1 => Op::Exists { cf, key },
        2 => Op::Length { cf, key },
        3 => Op::ExpiresAt { key, remaining: rng.bool() },
        4 | 5 => Op::Put { cf, key, value, condition, return_old },
        6 => Op::Delete { cf, key, return_old },
        7 | 8 => Op::Add { cf, key, delta: rng.i64(-1..3) },
        9 => Op::Append { cf, key, value },
        10 => Op::CompareAndSet { cf, key, expected: maybe_value(rng), new: maybe_value(rng) },
        11 => {
            let order = rng.choice([None, None, Some(Ordering::Less), Some(Ordering::Greater)]);
            Op::Expire { key, expiry, condition, order: order.unwrap() }
        }
        _ => {
            let expected = maybe_value(rng).filter(|_| rng.bool());
            Op::PutExpiring { key, value, condition, expected, expiry, return_old }
        }
    }
}

fn range(rng: &mut Rng) -> Op {
    let mut bound = || if rng.u8(..3) == 0 { Bytes::new() } else { key(rng) };
    let (start, end) = (bound(), bound());
    let (cf, limit) = (cf(rng), rng.u32(..6));

    match rng.u8(..12) {
        0 => Op::DeleteAll,
        1 => Op::DeleteExpired { limit },
        2 | 3 => Op::Keys { pattern: rng.choice(PATTERNS).unwrap().into() },
        4..7 => Op::Count { cf, start, end },
        _ => Op::Scan { cf, start, end, limit, reverse: rng.bool(), keys_only: rng.bool() },
    }
}

fn check(rng: &mut Rng, state: &mut Rig) -> Op {
    let (key, dependent) = (key(rng), rng.u32(..5));
    let value = state.op(Op::get(key.clone()));
    let expires = state.op(Op::ExpiresAt { key: key.clone(), remaining: false });
    let (OpResult::Value(value), OpResult::Integer(expires)) = (value, expires) else {
        unreachable!("these are the results of the two reads");
    };

    let value = if rng.bool() { value } else { maybe_value(rng) };
    Op::Check { key, value, expires, dependent }
}
