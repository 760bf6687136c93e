//! The requests that a cluster has got, and the check of their answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kv_db::{Answer, Error, KvCallback, Request, Response, Session};
use parking_lot::Mutex;
use raftstore::{RegionId, StoreId};

use super::recording::describe_request;
use crate::linearizability::store::{RequestHistory, check, check_with_log};
use crate::linearizability::{CallOutcome, Judgement, RecordedCall, describe_call, stale_read};

/// For each group of keys that needs a search.
const STEPS_MAX: u64 = 10_000_000;

/// All clones share the same requests.
#[derive(Clone, Default)]
pub(crate) struct AttemptHistory(Arc<Mutex<Attempts>>);

#[derive(Default)]
struct Attempts {
    all: Vec<Attempt>,
    /// Incremented for each request and each answer.
    moment: u64,
}

struct Attempt {
    to: StoreId,
    region: RegionId,
    request: Request,
    invoked: u64,
    answer: Option<(u64, Answer)>,
}

impl AttemptHistory {
    /// Checks each fixed region on its own, since no key is in two of them. `executed` returns the
    /// writes of a region, if they are known.
    pub(super) fn check(
        &self,
        has_split: bool,
        may_be_bypassed: bool,
        mut executed: impl FnMut(RegionId) -> Option<Vec<Request>>,
    ) -> Result<(), String> {
        let attempts = self.0.lock();
        let mut regions: BTreeMap<RegionId, Vec<&Attempt>> = BTreeMap::new();
        for attempt in &attempts.all {
            regions
                .entry(if has_split { RegionId::FIRST } else { attempt.region })
                .or_default()
                .push(attempt);
        }

        for (region, attempts) in regions {
            let log = executed(region);
            let mut history = RequestHistory::new();
            if let Some(log) = log.as_ref().filter(|_| may_be_bypassed && !has_split) {
                add_unrecorded(&mut history, log, &attempts);
            }
            let checked = add_calls(&mut history, &attempts).and_then(|()| {
                verdict(&history, check_with_log(&history, log.as_deref(), STEPS_MAX))
            });
            // After a split, this is the history of all regions.
            checked
                .map_err(|why| if has_split { why } else { format!("region {region}: {why}") })?;
        }
        Ok(())
    }

    /// Returns whether a search of at most this many steps proves an answer wrong.
    pub(crate) fn has_violation(&self, steps_max: u64) -> bool {
        let mut history = RequestHistory::new();
        let added = add_calls(&mut history, &self.0.lock().all.iter().collect::<Vec<_>>());
        added.is_err() || matches!(check(&history, steps_max), Judgement::Violation(_))
    }

    /// Records a request, and returns a callback that records its answer.
    pub(crate) fn record(
        &self,
        to: StoreId,
        region: RegionId,
        request: &Request,
        callback: KvCallback,
    ) -> KvCallback {
        let shared = Arc::clone(&self.0);
        let mut attempts = shared.lock();
        attempts.moment += 1;
        let (at, invoked) = (attempts.all.len(), attempts.moment);
        attempts.all.push(Attempt { to, region, request: request.clone(), invoked, answer: None });
        drop(attempts);

        KvCallback::new(move |answer: Answer| {
            let mut attempts = shared.lock();
            attempts.moment += 1;
            attempts.all[at].answer = Some((attempts.moment, answer.clone()));
            drop(attempts);
            callback.answer(answer);
        })
    }
}

/// Like [`Judgement::into_result`], but begins with the stale read, if there is one.
pub(crate) fn verdict(history: &RequestHistory, judgement: Judgement) -> Result<(), String> {
    let describe = |invoked| {
        let call = history.calls().iter().find(|call| call.invoked == invoked)?;
        Some(describe_call(&describe_request(&call.op), history.origin(invoked)))
    };
    if let Judgement::Violation(why) = &judgement
        && let Some([Some(read), Some(write)]) = why.stale.map(|calls| calls.map(describe))
    {
        return Err(format!("not linearizable: {}\n{why}", stale_read(&read, &write)));
    }
    judgement.into_result()
}

/// Adds the writes in the log that no recorded request explains, as calls without an answer.
fn add_unrecorded(history: &mut RequestHistory, log: &[Request], attempts: &[&Attempt]) {
    let encode = |request: &Request| Request::new(request.ops.clone()).encode().ok();
    let mut recorded = BTreeMap::<_, usize>::new();
    for attempt in attempts.iter().filter(|attempt| !attempt.is_refused()) {
        *recorded.entry(encode(&attempt.request)).or_default() += 1;
    }

    for request in log {
        match recorded.get_mut(&encode(request)).filter(|count| **count > 0) {
            Some(count) => *count -= 1,
            None => {
                let op = Request::new(request.ops.clone());
                history.push(RecordedCall {
                    client: 0,
                    op,
                    invoked: 0,
                    outcome: CallOutcome::Unknown,
                });
            }
        }
    }
}

/// Adds a call for each request. All attempts with the same number in a session are one call, from
/// the first attempt to the first response. Instead of a client, a call names its store.
fn add_calls(history: &mut RequestHistory, attempts: &[&Attempt]) -> Result<(), String> {
    let mut calls: Vec<RecordedCall<Request, Response>> = Vec::new();
    let mut numbered: BTreeMap<(u64, u64), usize> = BTreeMap::new();
    let mut reused = BTreeSet::new();
    for attempt in attempts.iter().filter(|attempt| !attempt.is_refused()) {
        let mut at = calls.len();
        if let Some(Session::Command { id, sequence }) = attempt.request.session {
            let first = *numbered.entry((id, sequence)).or_insert(at);
            match calls.get(first) {
                Some(call) if call.op.ops != attempt.request.ops => reused.extend([first, at]),
                _ => at = first,
            }
        }
        if at == calls.len() {
            calls.push(RecordedCall {
                client: attempt.to.0 as usize,
                op: Request::new(attempt.request.ops.clone()),
                invoked: attempt.invoked,
                outcome: CallOutcome::Unknown,
            });
        }

        let Some((time, Ok(response))) = &attempt.answer else { continue };
        match &mut calls[at].outcome {
            CallOutcome::Answered { answer, .. } if answer != response => {
                let request = &attempt.request;
                return Err(format!("{request:?} gives {answer:?}, but its retry {response:?}"));
            }
            CallOutcome::Answered { at, .. } => *at = (*at).min(*time),
            outcome => *outcome = CallOutcome::Answered { at: *time, answer: response.clone() },
        }
    }

    // If different requests have the same number, each may get the response to the other.
    reused.into_iter().for_each(|at| calls[at].outcome = CallOutcome::Unknown);
    calls.into_iter().for_each(|call| history.push(call));
    Ok(())
}

impl Attempt {
    fn is_refused(&self) -> bool {
        let is_certain = |why: &Error| !why.is_unknown();
        self.answer.as_ref().is_some_and(|(_, answer)| answer.as_ref().is_err_and(is_certain))
    }
}
