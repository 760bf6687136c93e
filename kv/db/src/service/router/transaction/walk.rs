//! Finds the operations that a single region would have skipped. Each of several regions only sees
//! its own checks, and its own part of the response.

use crate::command::step::Skips;
use crate::command::{Op, OpError, OpResult, Request};
use crate::machine::execute::rules::{CANCELLED, Cancelled, Space};

const FULL: OpResult = OpResult::Failed(OpError::ResponseTooLarge);

/// Goes through the results of a try with `skips` in order, and updates the skips. If the request
/// fails as a whole, there is just one result.
///
/// Returns `None` if a result may depend on an operation that was wrongly executed or skipped. The
/// skips are then right up to that operation. Beyond it, they assume that each check fails again if
/// it has failed now, so that a batch doesn't need a try for each of its requests.
pub(super) fn walk(
    request: &Request,
    joined: Vec<OpResult>,
    skips: &mut Skips,
) -> Option<Vec<OpResult>> {
    let Request { ops, partial, session, .. } = request;
    let partial = *partial && session.is_none();
    let must_be_whole = !partial && !ops.iter().all(Op::is_read_only);

    let tried = std::mem::take(skips);
    let mut results = Vec::with_capacity(ops.len());
    let mut space = Space::new();
    let mut cancelled = Cancelled::default();
    let mut is_outdated = false;
    for ((op, result), at) in ops.iter().zip(joined).zip(0..) {
        if cancelled.skips_next() {
            is_outdated |= !tried.contains(at);
            skips.push(at);
            results.push(CANCELLED);
            continue;
        }
        if tried.contains(at) {
            is_outdated = true;
            continue;
        }
        cancelled.note(op, &result);
        if is_outdated {
            continue;
        }

        let result = space.fit(op, result);
        if must_be_whole && result.exceeded().is_some() {
            *skips = Skips(std::iter::once(0..ops.len() as u32).collect());
            return Some(vec![result]);
        }
        if partial && result == FULL {
            (at..ops.len() as u32).for_each(|at| skips.push(at));
            results.resize(ops.len(), FULL);
            break;
        }
        results.push(result);
    }
    (results.len() == ops.len()).then_some(results)
}
