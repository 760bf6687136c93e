//! Reduces a history of the store to what a model without clocks, members or limits can decide.
//!
//! A key with an expiry may disappear at any time. For each write that sets one, the history
//! gains an unanswered call that deletes the key, provided that it still has an expiry.

use bytes::Bytes;
use kv_db::command::{Expiry, RESPONSE_BYTES_MAX};
use kv_db::{Cf, Condition, Op, OpError, OpResult, Request, Response};

use super::store::RequestHistory;
use super::{CallOutcome, RecordedCall};

/// An operation and its result, if that is known.
type Step = (Op, Option<OpResult>);

/// Returns the reduced history, and for each of its calls the position of the original, if any.
pub(super) fn history(history: &RequestHistory) -> (RequestHistory, Vec<Option<usize>>) {
    let mut ops = history.calls().iter().flat_map(|call| &call.op.ops);
    let has_expiry = ops.any(|op| expiry_of(op).is_some());
    let mut reduced = RequestHistory::new();
    let mut positions = Vec::new();

    for (position, call) in history.calls().iter().enumerate() {
        let (at, results) = match &call.outcome {
            CallOutcome::Refused => continue,
            CallOutcome::Unknown if call.op.ops.iter().all(Op::is_read_only) => continue,
            CallOutcome::Unknown => (None, None),
            CallOutcome::Answered { at, answer } => (Some(*at), Some(&answer.results[..])),
        };
        let mut push = |position, op, outcome| {
            reduced.push(RecordedCall { client: call.client, op, invoked: call.invoked, outcome });
            positions.push(position);
        };
        if results.is_some_and(|results| results.len() != call.op.ops.len())
            && !call.op.ops.is_empty()
        {
            // No order can explain this.
            push(Some(position), call.op.clone(), call.outcome.clone());
            continue;
        }

        // A time in the past deletes the key before the rest of the request.
        let steps = steps(&call.op.ops, results, has_expiry);
        let may_be_past =
            |(op, _): &Step| matches!(expiry_of(op), Some(Expiry::At(_) | Expiry::After(0)));
        for piece in steps.split_inclusive(may_be_past) {
            let request = Request::new(piece.iter().map(|(op, _)| op.clone()).collect());
            let results = piece.iter().filter_map(|(_, result)| result.clone()).collect();
            let answer = Response { results };
            let outcome =
                at.map_or(CallOutcome::Unknown, |at| CallOutcome::Answered { at, answer });
            push(Some(position), request, outcome);
        }

        let expiring = steps.iter().filter(|(op, _)| expiry_of(op).is_some());
        for key in expiring.filter_map(|(op, _)| op.key()) {
            push(None, expire_now(key).into(), CallOutcome::Unknown);
        }
    }
    (reduced, positions)
}

/// Only the model accepts this, since clients have no access to that column family.
fn expire_now(key: &Bytes) -> Op {
    Op::Delete { cf: Cf::Expiry, key: key.clone(), return_old: false }
}

/// Returns the time that an operation sets, if any.
fn expiry_of(op: &Op) -> Option<Expiry> {
    let (Op::PutExpiring { expiry, .. } | Op::Expire { expiry, .. }) = op else { return None };
    matches!(expiry, Expiry::After(_) | Expiry::At(_)).then_some(*expiry)
}

fn steps(ops: &[Op], results: Option<&[OpResult]>, has_expiry: bool) -> Vec<Step> {
    let is_full = results.is_some_and(|results| bytes(results) >= RESPONSE_BYTES_MAX / 2);
    let mut steps = Vec::with_capacity(ops.len());
    let mut skipped = 0;
    for (at, op) in ops.iter().enumerate() {
        if skipped > 0 {
            skipped -= 1;
            continue;
        }

        match (op, results.map(|results| &results[at])) {
            (Op::ChangeStores { .. } | Op::DeleteExpired { .. }, _)
            | (_, Some(OpResult::Failed(OpError::ResponseTooLarge)))
            | (Op::Expire { .. }, Some(OpResult::Exists(false))) => {}
            // It may have failed because of the time.
            (Op::Check { dependent, .. }, Some(OpResult::Exists(false))) if has_expiry => {
                skipped = *dependent;
            }
            // A store may drop tokens at any time, so neither result can be judged.
            (Op::Unwritten { dependent, .. }, Some(OpResult::Exists(false))) => {
                skipped = *dependent;
            }
            // The model skips by counting, so each dependent operation must remain a single step.
            (
                Op::Check { key, dependent, .. } | Op::Differs { key, dependent, .. },
                Some(OpResult::Exists(false)),
            ) => {
                skipped = *dependent;
                steps.push((op.clone(), Some(OpResult::Exists(false))));
                let results = results.unwrap_or_default()[at + 1..].iter().take(skipped as usize);
                steps.extend(results.map(|result| (Op::exists(key.clone()), Some(result.clone()))));
            }
            (Op::Watch { token, .. }, Some(OpResult::Integer(_))) => {
                steps.push((op.clone(), Some(OpResult::Integer(*token))));
            }
            // Its conditions may not have been met, so the key can still disappear.
            (Op::Expire { expiry: Expiry::Never, .. }, None) => {}
            (Op::Expire { key, expiry, .. }, result) => {
                let (key, expiry) = (key.clone(), *expiry);
                let op = Op::Expire { key, expiry, condition: Condition::None, order: None };
                steps.push((op, result.cloned()));
            }
            (Op::ExpiresAt { key, .. }, result) => {
                let exists = result.map(|result| *result != OpResult::Integer(-2));
                steps.push((Op::exists(key.clone()), exists.map(OpResult::Exists)));
            }
            // Its number includes keys that have expired, so the model returns none.
            (Op::DeleteAll, result) => {
                if !has_expiry && result.is_some() {
                    steps.push((Op::count(), result.cloned()));
                }
                steps.push((Op::DeleteAll, result.map(|_| OpResult::Count(0))));
            }
            (Op::Scan { .. }, Some(result @ OpResult::Pairs { pairs, more: true })) if is_full => {
                let mut op = op.clone();
                if let Op::Scan { limit, .. } = &mut op {
                    *limit = (*limit).min(pairs.len() as u32);
                }
                steps.push((op, Some(result.clone())));
            }
            (op, result) => steps.push((op.clone(), result.cloned())),
        }
    }
    steps
}

/// Estimates how much of the limit on a response these results use up.
fn bytes(results: &[OpResult]) -> usize {
    let of = |result: &OpResult| match result {
        OpResult::Pairs { pairs, .. } => {
            pairs.iter().map(|(key, value)| key.len() + value.len() + 16).sum()
        }
        OpResult::Value(value)
        | OpResult::Put { old: value, .. }
        | OpResult::Deleted { old: value, .. }
        | OpResult::Swapped { current: value, .. } => value.as_ref().map_or(0, Bytes::len),
        _ => 0,
    };
    results.iter().map(of).sum()
}
