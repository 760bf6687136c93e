//! Rewrites requests for a cluster in which some stores may be older.

use bytes::Bytes;

use crate::answer::Answer;
use crate::callback::KvCallback;
use crate::command::{Cf, Op, OpError, OpResult, Request};
use crate::pattern;

/// Replaces each [`Op::matching`] with a scan of its range, and returns a callback that picks the
/// matching keys. The limit of a response then applies to all keys in that range.
pub(super) fn match_here(request: &mut Request, callback: KvCallback) -> KvCallback {
    let mut patterns = Vec::new();
    for (at, op) in request.ops.iter_mut().enumerate() {
        let Some(pattern) = op.pattern().cloned() else { continue };
        let (start, end) = pattern::bounds(&pattern);
        *op = Op::Scan {
            cf: Cf::Default,
            start,
            end,
            limit: u32::MAX,
            reverse: false,
            keys_only: true,
        };
        patterns.push((at, pattern));
    }
    if patterns.is_empty() {
        return callback;
    }

    KvCallback::new(move |mut answer: Answer| {
        let mut steps = pattern::STEPS_MAX;
        for (at, pattern) in patterns {
            if let Ok(response) = &mut answer
                && let Some(result) = response.results.get_mut(at)
                && let OpResult::Pairs { pairs, more } = result
            {
                *result = match more {
                    true => OpResult::Failed(OpError::ResponseTooLarge),
                    false => pick(std::mem::take(pairs), &pattern, &mut steps),
                };
            }
        }
        callback.answer(answer);
    })
}

fn pick(all: Vec<(Bytes, Bytes)>, pattern: &[u8], steps: &mut usize) -> OpResult {
    let mut pairs = Vec::new();
    for pair in all {
        match pattern::matches(pattern, &pair.0, steps) {
            Some(true) => pairs.push(pair),
            Some(false) => {}
            None => return OpResult::Failed(OpError::PatternTooSlow),
        }
    }
    OpResult::Pairs { pairs, more: false }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Response;

    #[test]
    fn older_stores_get_a_plain_scan() {
        let mut request = Request::new(vec![Op::delete("k"), Op::matching("a*x".into())]);
        let (callback, answer) = KvCallback::pair();
        let callback = match_here(&mut request, callback);
        assert!(
            matches!(&request.ops[1], Op::Scan { cf: Cf::Default, start, end, .. } if start == "a" && end == "b")
        );

        let response = |keys: &[&'static str]| {
            let pairs = keys.iter().map(|&key| (key.into(), Bytes::new())).collect();
            let deleted = OpResult::Deleted { existed: true, old: None };
            Ok(Response { results: vec![deleted, OpResult::Pairs { pairs, more: false }] })
        };
        callback.answer(response(&["ax", "ay"]));
        assert_eq!(answer.try_recv(), Ok(response(&["ax"])));
    }
}
