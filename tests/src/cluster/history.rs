//! Records all requests that pass through a cluster's backend, and judges their answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kv_db::service::KvService;
use kv_db::{Answer, Cf, Error, KvCallback, RegionSnapshot, Request, Response, Session};
use parking_lot::Mutex;
use raft::Index;
use raftstore::disk::Disk;
use raftstore::identity::StoreFile;
use raftstore::store::{Counters, RegionStatus};
use raftstore::{RegionId, StoreId};

use super::{ClusterBackend, LogSight, SimCluster, StopMode};
use crate::filter::MessageFilter;
use crate::linearizability::store::{RequestHistory, check_with_log};
use crate::linearizability::{CallOutcome, RecordedCall};
use crate::time::Time;

/// For each group of keys that needs a search.
const STEPS_MAX: u64 = 10_000_000;

/// A backend that records the requests to another one.
pub(super) struct Recorded {
    back: Box<dyn ClusterBackend>,
    /// `None` if the history isn't judged.
    attempts: Option<Arc<Mutex<Attempts>>>,
    /// The test may have sent requests straight to the simulation.
    may_be_bypassed: bool,
}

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

impl Recorded {
    pub(super) fn new(mut back: Box<dyn ClusterBackend>) -> Recorded {
        let has_proposed = |store| back.counters(store).is_some_and(|count| count.proposals > 0);
        let is_used = back.stores().into_iter().any(has_proposed);
        let has_run = back.sim_mut().map(|sim| sim.now() > 0);

        // Only a simulation can tell what was written earlier.
        let is_known = has_run.is_some() || !is_used;
        if !is_known {
            eprintln!("the history is not judged, because the cluster was used before");
        }
        let may_be_bypassed = is_used || has_run == Some(true);
        Recorded { back, attempts: is_known.then(Arc::default), may_be_bypassed }
    }

    pub(super) fn ignore_history(&mut self) {
        self.attempts = None;
    }

    /// Returns false if there is no history, or if the test has damaged a state on purpose.
    pub(super) fn is_judged(&mut self) -> bool {
        let is_damaged = self.back.sim_mut().is_some_and(|sim| sim.world().is_any_state_damaged());
        self.attempts.is_some() && !is_damaged
    }

    pub(super) fn executed(&mut self, region: RegionId) -> Option<Vec<Request>> {
        self.back.sim_mut().map(|sim| sim.executed(region))
    }

    pub(super) fn has_split(&self) -> bool {
        let statuses = self.stores().into_iter().filter_map(|id| self.status(id, RegionId::FIRST));
        statuses.into_iter().any(|status| status.region.epoch.version > 1)
    }

    /// Checks each fixed region on its own, since no key is in two of them.
    pub(super) fn check(&mut self) -> Result<(), String> {
        let attempts = self.attempts.clone().ok_or("the history is not recorded")?;
        let attempts = attempts.lock();
        let mut regions: BTreeMap<RegionId, Vec<&Attempt>> = BTreeMap::new();
        let has_split = self.has_split();
        for attempt in &attempts.all {
            regions
                .entry(if has_split { RegionId::FIRST } else { attempt.region })
                .or_default()
                .push(attempt);
        }

        for (region, attempts) in regions {
            let log = self.executed(region);
            let mut history = RequestHistory::new();
            if let Some(log) = log.as_ref().filter(|_| self.may_be_bypassed && !has_split) {
                add_unrecorded(&mut history, log, &attempts);
            }
            let checked = add_calls(&mut history, &attempts)
                .and_then(|()| check_with_log(&history, log.as_deref(), STEPS_MAX).into_result());
            checked.map_err(|why| format!("region {region}: {why}"))?;
        }
        Ok(())
    }

    /// Records a request, and returns a callback that records its answer.
    fn record(
        &self,
        to: StoreId,
        region: RegionId,
        request: &Request,
        callback: KvCallback,
    ) -> KvCallback {
        let Some(shared) = self.attempts.clone() else { return callback };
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

impl ClusterBackend for Recorded {
    fn submit(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback) {
        let callback = self.record(to, region, &request, callback);
        self.back.submit(to, region, request, callback);
    }

    fn route(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback) {
        let callback = self.record(to, region, &request, callback);
        self.back.route(to, region, request, callback);
    }

    fn with_service(&mut self, store: StoreId, call: &mut dyn FnMut(&KvService)) -> bool {
        self.back.with_service(store, call)
    }

    fn sim_mut(&mut self) -> Option<&mut SimCluster> {
        self.may_be_bypassed = true;
        self.back.sim_mut()
    }

    fn stores(&self) -> Vec<StoreId> {
        self.back.stores()
    }

    fn now(&self) -> Time {
        self.back.now()
    }

    fn advance(&mut self, until: Time) {
        self.back.advance(until);
    }

    fn is_running(&self, store: StoreId) -> bool {
        self.back.is_running(store)
    }

    fn stop(&mut self, store: StoreId, how: StopMode) {
        self.back.stop(store, how);
    }

    fn start(&mut self, store: StoreId) -> bool {
        self.back.start(store)
    }

    fn invite(&self, store: StoreId, new: StoreId, start: u64) -> Option<StoreFile> {
        self.back.invite(store, new, start)
    }

    fn region_state(&self, store: StoreId) -> Option<RegionSnapshot> {
        self.back.region_state(store)
    }

    fn add_store(&mut self, record: &StoreFile, state: &RegionSnapshot) -> bool {
        self.back.add_store(record, state)
    }

    fn status(&self, store: StoreId, region: RegionId) -> Option<RegionStatus> {
        self.back.status(store, region)
    }

    fn counters(&self, store: StoreId) -> Option<Counters> {
        self.back.counters(store)
    }

    fn log(&self, store: StoreId) -> Option<LogSight> {
        self.back.log(store)
    }

    fn disk(&self, store: StoreId) -> Result<Arc<dyn Disk>, String> {
        self.back.disk(store)
    }

    fn peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Option<Bytes> {
        self.back.peek(store, cf, key)
    }

    fn state(&self, store: StoreId, region: RegionId) -> Option<(Index, u64)> {
        self.back.state(store, region)
    }

    fn transfer(&mut self, region: RegionId, to: StoreId) {
        self.back.transfer(region, to);
    }

    fn add_filter(&mut self, filter: Arc<dyn MessageFilter>) {
        self.back.add_filter(filter);
    }

    fn clear_filters(&mut self) {
        self.back.clear_filters();
    }

    fn failure(&self) -> Option<String> {
        self.back.failure()
    }

    fn describe(&self) -> String {
        self.back.describe()
    }
}
