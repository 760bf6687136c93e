//! A model of the key-value store.
//!
//! All operations are implemented once more in the simplest possible way, on a sorted map. The
//! limits in [`kv::command`] are left out, because the tests only use small values.
//!
//! **Splitting a history.** A history is linearizable if that's true for each object on its own
//! (Herlihy and Wing call this locality). As the search takes exponential time, it's a lot faster
//! to check each key separately. Only the keys of a single request need to be checked together,
//! including all keys in a range.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv::{Cf, Condition, Op, OpError, OpResult, Request, Response};

use crate::linearizability::{History, Judgement, Model};

#[doc(hidden)]
pub use crate::compat::linearizability_store::*;

pub type RequestHistory = History<Request, Response>;

type KeyMap = BTreeMap<(Cf, Bytes), Bytes>;

/// Checks a history, with `steps_max` steps for each part, and returns the first violation.
pub fn check(history: &RequestHistory, steps_max: u64) -> Judgement {
    let (mut order, mut all) = (Vec::new(), 0);
    let mut undecided = None;
    for (calls, part) in parts(history) {
        match super::check(&StoreModel, &part, steps_max) {
            Judgement::Linearizable { order: of_part, steps } => {
                order.extend(of_part.into_iter().map(|at| calls[at]));
                all += steps;
            }
            Judgement::Undecided { steps } => undecided = Some(Judgement::Undecided { steps }),
            violation @ Judgement::Violation(_) => return violation,
        }
    }
    undecided.unwrap_or(Judgement::Linearizable { order, steps: all })
}

/// Splits a history into independent parts, along with their positions in the original history.
pub fn parts(history: &RequestHistory) -> Vec<(Vec<usize>, RequestHistory)> {
    let calls = history.calls();
    let mut keys: BTreeMap<(Cf, &Bytes), usize> = BTreeMap::new();
    for op in calls.iter().flat_map(|call| &call.op.ops) {
        if let Some(key) = op.key() {
            let next = keys.len();
            keys.entry((op.cf(), key)).or_insert(next);
        }
    }
    let mut groups = KeyGroups((0..keys.len()).collect());
    let mut of_calls = Vec::with_capacity(calls.len());
    for call in calls {
        let mut first = None;
        for op in &call.op.ops {
            for (&at, &number) in &keys {
                if touches(op, at) {
                    groups.join(*first.get_or_insert(number), number);
                }
            }
        }
        of_calls.push(first);
    }
    let mut parts: BTreeMap<Option<usize>, (Vec<usize>, RequestHistory)> = BTreeMap::new();
    for (at, (call, key)) in calls.iter().zip(of_calls).enumerate() {
        let (positions, part) = parts.entry(key.map(|key| groups.find(key))).or_default();
        positions.push(at);
        part.push(call.clone());
    }
    parts.into_values().collect()
}

fn touches(op: &Op, (cf, key): (Cf, &Bytes)) -> bool {
    if op.cf() != cf {
        return false;
    }
    match op {
        Op::Scan { start, end, .. } | Op::Count { start, end, .. } => {
            start <= key && (end.is_empty() || key < end)
        }
        other => other.key() == Some(key),
    }
}

/// Finds out which keys must be checked together (union-find).
struct KeyGroups(Vec<usize>);

impl KeyGroups {
    fn find(&mut self, key: usize) -> usize {
        let mut at = key;
        while self.0[at] != at {
            self.0[at] = self.0[self.0[at]];
            at = self.0[at];
        }
        at
    }

    fn join(&mut self, a: usize, b: usize) {
        let (a, b) = (self.find(a), self.find(b));
        self.0[a.max(b)] = a.min(b);
    }
}

/// The behavior of a store that is empty at the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreModel;

impl Model for StoreModel {
    type Op = Request;
    type Answer = Response;
    type State = KeyMap;

    fn begin(&self) -> KeyMap {
        KeyMap::new()
    }

    fn apply(&self, state: &mut KeyMap, request: &Request) -> Response {
        Response { results: request.ops.iter().map(|op| one(state, op)).collect() }
    }

    fn is_read(&self, request: &Request, answer: &Response) -> bool {
        let is_read = |(op, result): (&Op, &OpResult)| match result {
            OpResult::Failed(_)
            | OpResult::Put { written: false, .. }
            | OpResult::Deleted { existed: false, .. }
            | OpResult::Swapped { swapped: false, .. } => true,
            _ => op.is_read_only(),
        };
        request.ops.iter().zip(&answer.results).all(is_read)
    }
}

fn one(map: &mut KeyMap, op: &Op) -> OpResult {
    let found = op.key().and_then(|key| map.get(&(op.cf(), key.clone())).cloned());
    let mut set = |value: Option<Bytes>| match (op.key(), value) {
        (Some(key), Some(value)) => drop(map.insert((op.cf(), key.clone()), value)),
        (Some(key), None) => drop(map.remove(&(op.cf(), key.clone()))),
        (None, _) => {}
    };
    match op {
        Op::Get { .. } => OpResult::Value(found),
        Op::Exists { .. } => OpResult::Exists(found.is_some()),
        Op::Length { .. } => OpResult::Length(found.map_or(0, |value| value.len() as u64)),
        Op::Put { value, condition, return_old, .. } => {
            let written = match condition {
                Condition::None => true,
                Condition::IfAbsent => found.is_none(),
                Condition::IfPresent => found.is_some(),
            };
            if written {
                set(Some(value.clone()));
            }
            OpResult::Put { written, old: found.filter(|_| *return_old) }
        }
        Op::Delete { return_old, .. } => {
            set(None);
            OpResult::Deleted { existed: found.is_some(), old: found.filter(|_| *return_old) }
        }
        Op::Add { delta, .. } => match sum(found.as_deref(), *delta) {
            Ok(sum) => {
                set(Some(sum.to_string().into()));
                OpResult::Integer(sum)
            }
            Err(why) => OpResult::Failed(why),
        },
        Op::Append { value, .. } => {
            let whole = [&found.unwrap_or_default()[..], value].concat();
            let length = whole.len() as u64;
            set(Some(whole.into()));
            OpResult::Length(length)
        }
        Op::CompareAndSet { expected, new, .. } if found == *expected => {
            set(new.clone());
            OpResult::Swapped { swapped: true, current: None }
        }
        Op::CompareAndSet { .. } => OpResult::Swapped { swapped: false, current: found },
        Op::Scan { start, end, limit, reverse, keys_only, cf } => {
            let mut pairs = range(map, *cf, start, end);
            if *reverse {
                pairs.reverse();
            }
            let more = pairs.len() > *limit as usize;
            pairs.truncate(*limit as usize);
            if *keys_only {
                pairs.iter_mut().for_each(|(_, value)| *value = Bytes::new());
            }
            OpResult::Pairs { pairs, more }
        }
        Op::Count { start, end, cf } => OpResult::Count(range(map, *cf, start, end).len() as u64),
        _ => unreachable!("the model has no time, and no workload sets one"),
    }
}

fn sum(text: Option<&[u8]>, delta: i64) -> Result<i64, OpError> {
    let number = match text {
        None => 0,
        Some(text) => {
            let text = std::str::from_utf8(text).map_err(|_| OpError::NotAnInteger)?;
            let number: i64 = text.parse().map_err(|_| OpError::NotAnInteger)?;
            // Leading zeros and the like are not valid.
            if number.to_string() == text { number } else { return Err(OpError::NotAnInteger) }
        }
    };
    number.checked_add(delta).ok_or(OpError::Overflow)
}

fn range(map: &KeyMap, cf: Cf, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
    let within = |key: &[u8]| key >= start && (end.is_empty() || key < end);
    let of = map.iter().filter(|((of, key), _)| *of == cf && within(key));
    of.map(|((_, key), value)| (key.clone(), value.clone())).collect()
}
