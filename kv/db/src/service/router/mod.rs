//! Takes each request to the store that can execute it, so that clients can use any store.
//!
//! | request | goes to |
//! |---|---|
//! | a read | this store, unless [`Reads::Log`] is set |
//! | a write | the leader's log, through [`raftstore::forward`] and [`leader`] |
//! | an [`Admin`] command | the leader, which needs neither memory nor a clock for it |
//! | a script | the leader, which [runs it](scripts) and then makes a request of its writes |
//!
//! If a read finds a key that has expired since the last log entry, it first has the leader append
//! another one, so that all stores agree that the key is gone.
//!
//! Once the cluster has a directory, each request is a [job](jobs): it is [cut](cut) into shares,
//! which go to their regions as [parts](parts).
//!
//! Forwarded requests look the same as in the log, and replies contain an encoded [`Answer`].

pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod census;
mod cut;
pub(crate) mod fences;
mod jobs;
mod lanes;
pub(crate) mod leader;
mod older;
mod parts;
mod scripts;
mod survey;
mod transaction;
mod views;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::Index;
use raftstore::forward::{Call, Forwarder};
use raftstore::{Refusal, RegionId, StoreId, Unknown};

use self::lanes::Lanes;
use self::leader::{Leader, region_of, reject};
use self::parts::Resume;
use self::scripts::ScriptJob;
use self::views::Views;
use self::waiting::Waiting;
use crate::command::admin::{ADMIN_VERSION, Admin};
use crate::command::answer::{self, Answer};
use crate::command::encoding::LimitExceeded;
use crate::command::step::Step;
use crate::command::{KEY_BYTES_MAX, OPS_MAX, Op, REQUEST_BYTES_MAX, Request, VALUE_BYTES_MAX};
use crate::engine::RegionData;
use crate::machine::callback::KvCallback;
use crate::machine::clock::micros;
use crate::machine::query::{Ask, LogTime, Query, ReadTime};
use crate::machine::shared::Listener;
use crate::persist::snapshot::RegionSnapshot;
use crate::redis::script::Interpreter;
use crate::service::Reads;

/// Keys to delete at once. This takes about a millisecond on each replica.
pub(crate) const SWEEP_KEYS: u32 = 1000;

pub(crate) const DELETE_EXPIRED: Op = Op::DeleteExpired { limit: SWEEP_KEYS };

pub(crate) struct Router {
    pub(crate) forwarder: Arc<Forwarder<Leader>>,
    pub(crate) reads: Reads,
    /// How long a write waits for a leader, or for its reply.
    pub(crate) timeout: Duration,
    /// Lock this before the engine.
    waiting: Mutex<Waiting<Resume>>,
    /// Work for the first tick after each time. `None` once the store has stopped.
    delayed: Mutex<Option<Vec<(Duration, Delayed)>>>,
    /// The records that can be forgotten.
    finished: Mutex<BTreeMap<RegionId, Vec<Index>>>,
    views: Mutex<Views>,
    interpreter: Interpreter,
    lanes: Mutex<Lanes<ScriptJob>>,
    /// For the random numbers of scripts, and the ids of fences.
    seeds: Mutex<fastrand::Rng>,
}

/// Gets no router if the store has stopped.
type Delayed = Box<dyn FnOnce(Option<&Arc<Router>>) + Send>;

impl Router {
    pub(crate) fn new(
        leader: Leader,
        seed: u64,
        reads: Reads,
        timeout: Duration,
        interpreter: Interpreter,
    ) -> Router {
        Router {
            forwarder: Forwarder::new(leader, seed),
            reads,
            timeout,
            waiting: Mutex::default(),
            delayed: Mutex::new(Some(Vec::new())),
            finished: Mutex::default(),
            views: Mutex::default(),
            interpreter,
            lanes: Mutex::default(),
            seeds: Mutex::new(fastrand::Rng::with_seed(seed)),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.leader().host.now()
    }

    pub(crate) fn store(&self) -> StoreId {
        self.leader().host.store()
    }

    /// Looks at the local data of a region, which is empty if there is none. Writes wait meanwhile.
    pub(crate) fn with_data<R>(&self, region: RegionId, look: impl FnOnce(&RegionData) -> R) -> R {
        self.leader().admission.reader.read(|state| look(state.content().data(region)))
    }

    fn is_stopped(&self) -> bool {
        self.delayed.lock().is_none()
    }

    /// Runs `work` at the first tick after a pause.
    fn later(&self, pause: Duration, work: impl FnOnce(Option<&Arc<Router>>) + Send + 'static) {
        let due = self.now() + pause;
        let mut delayed = self.delayed.lock();
        let Some(all) = &mut *delayed else {
            drop(delayed);
            return work(None);
        };

        all.push((due, Box::new(work)));
        drop(delayed);
        self.leader().host.wake();
    }

    /// Does the work that is due, and returns whether any is left.
    pub(crate) fn tick(self: &Arc<Self>) -> bool {
        let now = self.now();
        let take_due = |all: &mut Vec<_>| all.extract_if(.., |(due, _)| *due <= now).collect();
        let due: Vec<(Duration, Delayed)> =
            self.delayed.lock().as_mut().map(take_due).unwrap_or_default();
        due.into_iter().for_each(|(_, work)| work(Some(self)));
        self.expire_views(now);

        let waiting = self.waiting.lock().regions();
        waiting.iter().for_each(|region| self.review_waiting(*region));

        let finished = std::mem::take(&mut *self.finished.lock());
        for (region, records) in finished {
            self.ask(region, Step::Forget(records).encode(), now, KvCallback::new(drop));
        }

        let has_calls = self.forwarder.tick();
        has_calls
            || !waiting.is_empty()
            || self.delayed.lock().as_ref().is_some_and(|all| !all.is_empty())
    }

    /// Fails all requests, now and in the future.
    pub(crate) fn stop(&self) {
        let delayed = self.delayed.lock().take().unwrap_or_default();
        delayed.into_iter().for_each(|(_, work)| work(None));
        self.forwarder.stop();

        let waiting = self.waiting.lock().regions();
        waiting.into_iter().for_each(|region| self.review_waiting(region));
    }

    pub(crate) fn leader(&self) -> &Leader {
        self.forwarder.protocol()
    }

    /// Executes the requests of local clients, whichever regions they need.
    pub(crate) fn execute(self: &Arc<Self>, batch: impl Iterator<Item = (Request, KvCallback)>) {
        self.dispatch(batch.filter_map(|(request, callback)| self.adapt(None, request, callback)));
    }

    fn dispatch(self: &Arc<Self>, batch: impl Iterator<Item = (Request, KvCallback)>) {
        if !self.leader().shared.has_directory() {
            return self.submit(None, batch);
        }
        batch.for_each(|(request, callback)| match Admin::of(&request) {
            Some(_) => self.submit(Some(RegionId::FIRST), std::iter::once((request, callback))),
            None => self.start(request, callback),
        });
    }

    /// Executes requests in a region of which this store has a replica. Without a `region`, they go
    /// to the first one, and are taken back if that has split meanwhile.
    pub(crate) fn submit(
        self: &Arc<Self>,
        region: Option<RegionId>,
        batch: impl Iterator<Item = (Request, KvCallback)>,
    ) {
        let local = self.leader();
        let (is_movable, region) = (region.is_none(), region.unwrap_or(RegionId::FIRST));
        let Some(status) = local.host.status(region) else {
            let refusal = Refusal::RegionNotFound(region);
            return batch.for_each(|(_, callback)| callback.answer(Err(refusal.clone().into())));
        };
        let epoch = status.region.epoch;
        if is_movable && !status.region.end_key.is_empty() {
            return batch.for_each(|(request, callback)| self.start(request, callback));
        }

        // The clocks are read once, and only if there is a write.
        let mut times = None;
        for (mut request, callback) in batch {
            if request.is_read_only() && self.reads != Reads::Log {
                let log_time = Arc::clone(self) as Arc<dyn LogTime>;
                let query = Query::new(epoch, request, callback).with_log_time(log_time);
                self.read(region, if is_movable { query.movable() } else { query });
                continue;
            }

            let (deadline, stamp) = *times
                .get_or_insert_with(|| (local.host.now() + self.timeout, local.stamp(&status)));
            if let Some(admin) = Admin::of(&request) {
                let body = admin.encode(status.region.version);
                self.forwarder.route(Call::new(region, body, callback, deadline), status.leader);
                continue;
            }

            let callback = match status.region.version {
                ADMIN_VERSION.. => callback,
                _ => older::match_here(&mut request, callback),
            };

            request.time = stamp.unwrap_or(0);
            let call = |body, callback| match Call::new(region, body, callback, deadline) {
                call if is_movable => call.movable(),
                call => call,
            };
            match request.encode() {
                Ok(body) if stamp.is_some() => {
                    let call = call(body.clone(), callback);
                    local.admit(region, epoch, body, KvCallback::new(self.forwarder.settler(call)));
                }
                Ok(body) => self.forwarder.route(call(body, callback), status.leader),
                Err(why) => callback.answer(Err(too_large(why).into())),
            }
        }
    }

    pub(crate) fn snapshot(&self, region: RegionId, callback: KvCallback<RegionSnapshot>) {
        let status = self.leader().host.status(region);
        let epoch = status.map(|status| status.region.epoch).unwrap_or_default();
        self.read(region, Query::snapshot(epoch, callback));
    }

    fn read(&self, region: RegionId, query: Query) {
        let Leader { host, admission, .. } = self.leader();
        host.read(region, query.with_reader(admission.reader.clone()));
    }

    /// Processes a request from a store that considers this one the leader.
    pub(crate) fn on_request(&self, from: StoreId, id: u64, request: &Bytes) {
        let host = Arc::clone(&self.leader().host);
        let callback = KvCallback::new(move |answer| host.reply(from, id, answer::encode(&answer)));
        match region_of(request) {
            Ok((region, body)) => self.leader().serve(region, request.slice_ref(body), callback),
            Err(why) => reject(why, callback),
        }
    }

    pub(crate) fn on_reply(&self, from: StoreId, id: u64, reply: &Bytes) {
        let answer = answer::decode(reply).unwrap_or_else(|why| {
            log::warn!("invalid reply from store {from}: {why}");
            Err(Unknown::LeaderLost.into())
        });
        self.forwarder.on_outcome(Some(from), id, answer);
    }
}

impl Listener for Router {
    fn on_unlock(&self, region: RegionId) {
        self.review_waiting(region);
    }

    fn on_change(&self, regions: &[RegionId]) {
        if self.leader().shared.has_directory() {
            self.leader().look_soon(regions);
        }
    }
}

impl LogTime for Router {
    fn read_time(&self, region: RegionId) -> Option<ReadTime> {
        let Leader { host, clocks, .. } = self.leader();
        if !clocks.may_expire() {
            return None;
        }

        let now = micros(host.now());
        let (time, applied) = clocks.with(region, |clock| (clock.time_ms(now), clock.applied));
        // The leader may be an older store, which never tells its time.
        let is_mixed = applied.version < ADMIN_VERSION;
        let time = time.or_else(|| is_mixed.then(|| host.wall_time().as_millis() as u64));

        // Without a time, any key may have expired, and only the leader can tell.
        let by = time.unwrap_or(u64::MAX);
        let expired_by = (applied.next_expiry? <= by).then_some(by);
        Some(ReadTime { now: time.unwrap_or(0), expired_by })
    }

    fn read_after_entry(self: Arc<Self>, region: RegionId, query: Query) {
        let router = Arc::clone(&self);
        let applied = KvCallback::new(move |answer: Answer| match answer {
            Ok(_) => router.read(region, query),
            Err(why) => query.fail(why),
        });
        self.submit(Some(region), std::iter::once((DELETE_EXPIRED.into(), applied)));
    }

    fn reroute(&self, query: Query) -> Option<Query> {
        let leader = self.leader();
        let router = leader.shared.has_directory().then(|| leader.router.upgrade()).flatten();
        match (router, query) {
            (Some(router), Query { ask: Ask::Request(request, callback), .. }) => {
                router.start(request, callback);
                None
            }
            (_, query) => Some(query),
        }
    }
}

fn too_large(why: LimitExceeded) -> Refusal {
    let (bytes, max) = match why {
        LimitExceeded::Key(bytes) => (bytes, KEY_BYTES_MAX),
        LimitExceeded::Value(bytes) => (bytes, VALUE_BYTES_MAX),
        LimitExceeded::Ops(count) => (count, OPS_MAX),
        // Clients can't use this column family, so it must be a key that's too large.
        LimitExceeded::Family => (1, 0),
        LimitExceeded::Request(bytes) => (bytes, REQUEST_BYTES_MAX),
    };
    Refusal::TooLarge { bytes, max }
}
