//! Rewrites requests for a cluster in which some stores may be older.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::internal::versions::SCRIPT_VERSION;
use raftstore::{Refusal, RegionId};

use super::Router;
use crate::command::answer::{Answer, Error};
use crate::command::meaning::Meaning;
use crate::command::pattern;
use crate::command::{Cf, Op, OpError, OpResult, Request};
use crate::machine::callback::KvCallback;
use crate::service::leader::too_old;

impl Router {
    /// Returns a request for [`Router::submit`] or all regions, unless some stores may be too old
    /// for it. In that case, this takes care of it.
    #[inline]
    pub(crate) fn adapt(
        self: &Arc<Self>,
        region: Option<RegionId>,
        request: Request,
        callback: KvCallback,
    ) -> Option<(Request, KvCallback)> {
        if request.ops.iter().any(Op::needs_script_version)
            && self.context.cluster_version() < SCRIPT_VERSION
        {
            self.await_version(
                region,
                request,
                self.context.now() + self.context.timing.timeout,
                callback,
            );
            return None;
        }
        Some((request, callback))
    }

    /// Only rewrites a request if this store doesn't lag, and the version isn't about to be raised,
    /// as it is in a new cluster.
    #[cold]
    fn await_version(
        self: &Arc<Self>,
        region: Option<RegionId>,
        mut request: Request,
        deadline: Duration,
        callback: KvCallback,
    ) {
        let router = Arc::clone(self);
        let caught_up = KvCallback::new(move |answer: Answer| {
            let is_coming = router.context.host.next_version() >= Some(SCRIPT_VERSION);
            let adapted = match answer {
                Err(why) if why.is_unknown() => Err(Refusal::Timeout.into()),
                Err(why) => Err(why),
                Ok(_) if router.context.cluster_version() >= SCRIPT_VERSION => Ok(()),
                Ok(_) if is_coming && router.context.now() < deadline => {
                    let (context, why) = (Arc::clone(&router.context), Refusal::Timeout.into());
                    return context.retry(
                        why,
                        Duration::ZERO,
                        deadline,
                        callback,
                        move |callback| {
                            router.await_version(region, request, deadline, callback);
                        },
                    );
                }
                Ok(_) => without_conditions(&mut request),
            };

            match (adapted, region) {
                (Err(why), _) => callback.answer(Err(why)),
                (Ok(()), None) => router.dispatch(std::iter::once((request, callback))),
                (Ok(()), _) => router.submit(region, None, std::iter::once((request, callback))),
            }
        });
        self.catch_up(caught_up);
    }
}

/// Replaces each [`Meaning::Watch`] with a read that returns no token, so that `EXEC` only compares
/// values. Fails if the request has another operation that older stores don't know.
fn without_conditions(request: &mut Request) -> Result<(), Error> {
    for op in request.ops.iter_mut().filter(|op| op.needs_script_version()) {
        let Some(Meaning::Watch { key, .. }) = op.meaning() else {
            return Err(too_old("IFNE needs"));
        };
        *op = Op::exists(key.clone());
    }
    Ok(())
}

/// Replaces each [`Meaning::Keys`] with a scan of its range, and returns a callback that picks the
/// matching keys. The limit of a response then applies to all keys in that range.
pub(super) fn match_here(request: &mut Request, callback: KvCallback) -> KvCallback {
    let mut patterns = Vec::new();
    for (at, op) in request.ops.iter_mut().enumerate() {
        let Some(Meaning::Keys { pattern }) = op.meaning() else { continue };
        let pattern = pattern.clone();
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
        let mut request =
            Request::new(vec![Op::delete("k"), Meaning::Keys { pattern: "a*x".into() }.wrap()]);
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
