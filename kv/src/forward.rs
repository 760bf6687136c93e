//! Forwards requests to the leader, so that clients can connect to any store.
//!
//! Reads are usually executed right here, while writes must go to the leader:
//!
//! ```text
//!             ┌── this store leads ──► propose ── refused: not the leader ──┐
//! write ─► route ── another leads ──► Request ── Reply: not the leader ─────┤
//!             ├── no known leader ───► parked ◄─────────────────────────────┘
//!             └──────── try again ◄──────┘ until the deadline: Timeout
//! ```
//!
//! **Retries.** A write is only retried if it certainly wasn't executed, i.e. it couldn't be sent,
//! or the leader has rejected it. In all other cases (e.g. after losing the connection), the client
//! gets [`Unknown`], because a retry could execute the write twice. For the same reason, the
//! transport never sends a request more than once.
//!
//! Request ids start at a random number, so that a reply from before a restart can't be mistaken
//! for a current one.
//!
//! **Expired keys.** A background thread handles timeouts. On the leader, it also deletes
//! expired keys about once per second. Clients can't see them in the meantime: if a read
//! finds a key that has expired since the last log entry, it must wait for another entry, so
//! that all stores agree. This thread also raises the format version once all stores have
//! been upgraded ([`raftstore::Region::version`]).
//!
//! Requests look the same as in the log (see [`Request`]), and replies contain
//! an encoded [`Answer`].

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use raftstore::codec::CodecError;
use raftstore::node::Service;
use raftstore::{Epoch, Refusal, StoreChange, StoreId, StoreStatus, Unknown};

use crate::answer::{self, Answer, Error};
use crate::callback::{KvCallback, LogTime, Query};
use crate::clock::WallClock;
use crate::command::encoding::{LimitExceeded, Ops, stamp};
use crate::command::{
    KEY_BYTES_MAX, OPS_MAX, Op, OpResult, REQUEST_BYTES_MAX, Request, VALUE_BYTES_MAX,
};
use crate::options::Reads;
use crate::persist::snapshot::RegionSnapshot;
use crate::server::{Backend, StoreInfo};

/// The parts of the local store that we need here. None of these methods may block.
pub(crate) trait Local: Send + Sync + 'static {
    fn store(&self) -> StoreId;
    fn status(&self) -> StoreInfo;
    fn stores(&self) -> Vec<StoreStatus> {
        Vec::new()
    }
    /// Returns the data that a new store needs to join.
    fn invite(&self, id: StoreId, start: u64) -> Option<Vec<u8>> {
        let _ = (id, start);
        None
    }
    /// Returns the latest version that all stores support, or `None` if it's already in use.
    fn next_version(&self) -> Option<u32> {
        None
    }
    fn view(&self) -> View;
    /// The clock for timestamps.
    fn clock(&self) -> &WallClock;
    fn propose(&self, epoch: Epoch, request: Bytes, callback: KvCallback);
    fn read(&self, query: Query);
    /// Sends a request to another store. False means that it's certainly lost.
    fn send_request(&self, to: StoreId, id: u64, body: Bytes) -> bool;
    /// Like [`Local::send_request`], for the reply.
    fn send_reply(&self, to: StoreId, id: u64, body: Bytes) -> bool;
}

/// How this store sees a region. If the view is outdated, we'll find out when the
/// request is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) leader: Option<StoreId>,
    pub(crate) epoch: Epoch,
}

/// The interval at which to check for timeouts, and for writes that are waiting for a leader.
const TICK: Duration = Duration::from_millis(20);

/// The interval at which the leader deletes expired keys.
const SWEEP: Duration = Duration::from_secs(1);

/// Log a warning if the time in the log is ahead of the system clock by more than
/// this many milliseconds.
const CLOCK_LEAD_MAX: u64 = 60_000;

/// Keys to delete at once. This takes about a millisecond on each replica.
const SWEEP_KEYS: u32 = 1000;

const DELETE_EXPIRED: Op = Op::DeleteExpired { limit: SWEEP_KEYS };

/// After this many redirects, wait a moment before trying again.
const HOPS_MAX: u32 = 3;

struct Job {
    body: Bytes,
    callback: KvCallback,
    deadline: Instant,
    hops: u32,
}

struct ForwardedJob {
    to: StoreId,
    job: Job,
}

#[derive(Default)]
struct ForwardState {
    sent: HashMap<u64, ForwardedJob>,
    parked: Vec<Job>,
    next_id: u64,
    /// The background thread is asleep, and must be woken up for new work.
    is_watch_idle: bool,
    is_stopped: bool,
}

/// Sends requests to the right store. Can be cloned to use it in several places.
pub(crate) struct Forwarder<L>(Arc<ForwarderInner<L>>);

impl<L> Clone for Forwarder<L> {
    fn clone(&self) -> Forwarder<L> {
        Forwarder(Arc::clone(&self.0))
    }
}

struct ForwarderInner<L> {
    local: L,
    timeout: Duration,
    reads: Reads,
    /// Don't hold this lock while calling another component, since that may call back.
    state: Mutex<ForwardState>,
    /// Wakes up the thread.
    changed: Condvar,
    /// True while an entry that deletes expired keys or raises the version is in progress.
    is_sweeping: AtomicBool,
}

impl<L: Local> Forwarder<L> {
    /// Writes that take longer than `timeout` fail, provided that a separate
    /// thread runs [`Forwarder::watch`].
    pub(crate) fn new(local: L, timeout: Duration, reads: Reads) -> Forwarder<L> {
        let state =
            ForwardState { next_id: RandomState::new().hash_one(0), ..ForwardState::default() };
        let (state, changed) = (Mutex::new(state), Condvar::new());
        let is_sweeping = AtomicBool::new(false);
        Forwarder(Arc::new(ForwarderInner { local, timeout, reads, state, changed, is_sweeping }))
    }

    pub(crate) fn local(&self) -> &L {
        &self.0.local
    }

    /// Takes over a request from another store, with the time of the leader, i.e. this store. Fails
    /// if the request is invalid.
    fn take_over(&self, body: Bytes) -> Result<Bytes, CodecError> {
        Ops::read(&body)?.try_for_each(|op| op.map(drop))?;
        stamp(&body, self.0.local.clock().now())
    }

    fn route(&self, mut job: Job, view: View) {
        job.hops += 1;
        match view.leader {
            Some(leader) if job.hops > HOPS_MAX => {
                log::debug!("waiting, since store {leader} was reported as the leader");
                self.park(job);
            }
            Some(leader) if leader == self.0.local.store() => {
                let (forwarder, body) = (self.clone(), job.body.clone());
                let callback = KvCallback::new(move |answer| forwarder.settle(job, answer));
                self.0.local.propose(view.epoch, body, callback);
            }
            Some(leader) => self.send(job, leader),
            None => self.park(job),
        }
    }

    fn send(&self, job: Job, to: StoreId) {
        let body = job.body.clone();
        let id = {
            let mut state = self.0.state.lock();
            if state.is_stopped {
                drop(state);
                return job.callback.answer(Err(Refusal::ShuttingDown.into()));
            }
            let id = state.next_id;
            state.next_id = id.wrapping_add(1);
            state.sent.insert(id, ForwardedJob { to, job });
            self.wake_watch(&mut state);
            id
        };
        if !self.0.local.send_request(to, id, body) {
            // If the connection was lost at the same time, the request has already been
            // taken care of.
            let sent = self.0.state.lock().sent.remove(&id);
            if let Some(ForwardedJob { job, .. }) = sent {
                self.park(job);
            }
        }
    }

    fn park(&self, job: Job) {
        {
            let mut state = self.0.state.lock();
            if !state.is_stopped {
                state.parked.push(job);
                return self.wake_watch(&mut state);
            }
        }
        job.callback.answer(Err(Refusal::ShuttingDown.into()));
    }

    fn wake_watch(&self, state: &mut ForwardState) {
        if std::mem::take(&mut state.is_watch_idle) {
            self.0.changed.notify_one();
        }
    }

    /// Passes on a result, or retries the request if it wasn't executed.
    fn settle(&self, job: Job, answer: Answer) {
        match answer {
            Err(Error::Refused(Refusal::NotLeader { leader })) => {
                let epoch = self.0.local.view().epoch;
                self.route(job, View { leader, epoch });
            }
            // This store is shutting down, or another one has become leader.
            Err(Error::Refused(Refusal::ShuttingDown) | Error::StaleCommand) => self.park(job),
            other => job.callback.answer(other),
        }
    }

    /// Retries writes that are waiting for a leader, and gives up on those that have timed out.
    pub(crate) fn tick(&self, now: Instant) {
        let (late, parked) = {
            let mut state = self.0.state.lock();
            let late: Vec<ForwardedJob> = state
                .sent
                .extract_if(|_, sent| sent.job.deadline <= now)
                .map(|(_, sent)| sent)
                .collect();
            (late, std::mem::take(&mut state.parked))
        };
        for ForwardedJob { job, .. } in late {
            job.callback.answer(Err(Unknown::Deadline.into()));
        }
        if parked.is_empty() {
            return;
        }
        let view = self.0.local.view();
        for mut job in parked {
            if job.deadline <= now {
                job.callback.answer(Err(Refusal::Timeout.into()));
            } else {
                job.hops = 0;
                self.route(job, view);
            }
        }
    }

    /// Handles timeouts until the forwarder is stopped, and therefore needs its own thread.
    pub(crate) fn watch(&self) {
        let mut is_ahead = false;
        while self.wait_for_tick() {
            self.tick(Instant::now());
            self.sweep();
            let lead = self.0.local.clock().lead();
            if lead > CLOCK_LEAD_MAX && !is_ahead {
                let (store, seconds) = (self.0.local.store(), lead / 1000);
                log::warn!(
                    "the clock of store {store} is {seconds} s behind the time in the log, so EXPIREAT and SET with EXAT or \
                     PXAT expire keys early. Either this clock is slow, or that of an earlier leader was fast"
                );
            }
            is_ahead = lead > CLOCK_LEAD_MAX;
        }
    }

    /// On the leader, deletes expired keys, and raises the version if possible.
    pub(crate) fn sweep(&self) {
        let ForwarderInner { local, is_sweeping, .. } = &*self.0;
        let View { leader, epoch } = local.view();
        let now = local.clock().now();
        if leader != Some(local.store()) {
            return;
        }
        let op = match local.next_version() {
            _ if local.clock().has_expired(now) => DELETE_EXPIRED,
            Some(version) => {
                Op::ChangeStores { change: StoreChange::Version(version).encode().into() }
            }
            None => return,
        };
        if is_sweeping.swap(true, Ordering::Relaxed) {
            return;
        }
        let request = Request { time: now, ..Request::from(op) };
        let forwarder = self.clone();
        let callback = KvCallback::new(move |answer: Answer| {
            forwarder.0.is_sweeping.store(false, Ordering::Relaxed);
            if answer.is_ok_and(|r| r.results == [OpResult::Count(u64::from(SWEEP_KEYS))]) {
                forwarder.sweep();
            }
        });
        match request.encode() {
            Ok(body) => local.propose(epoch, body, callback),
            Err(e) => callback.answer(Err(too_large(e).into())),
        }
    }

    /// Waits for work, or returns false on shutdown.
    fn wait_for_tick(&self) -> bool {
        let mut state = self.0.state.lock();
        while state.sent.is_empty() && state.parked.is_empty() && !state.is_stopped {
            state.is_watch_idle = true;
            if self.0.changed.wait_for(&mut state, SWEEP).timed_out() {
                break;
            }
        }
        state.is_watch_idle = false;
        let next = Instant::now() + TICK;
        while !state.is_stopped && !self.0.changed.wait_until(&mut state, next).timed_out() {}
        !state.is_stopped
    }

    /// Stops the thread, and fails all pending requests.
    pub(crate) fn stop(&self) {
        let (sent, parked) = {
            let mut state = self.0.state.lock();
            state.is_stopped = true;
            (std::mem::take(&mut state.sent), std::mem::take(&mut state.parked))
        };
        self.0.changed.notify_all();
        for ForwardedJob { job, .. } in sent.into_values() {
            job.callback.answer(Err(Unknown::ShuttingDown.into()));
        }
        for job in parked {
            job.callback.answer(Err(Refusal::ShuttingDown.into()));
        }
    }
}

impl<L: Local> Backend for Forwarder<L> {
    /// Executes the requests of local clients.
    fn submit(&self, batch: &mut Vec<(Request, KvCallback)>) {
        let view = self.0.local.view();
        let deadline = Instant::now() + self.0.timeout;
        let now = self.0.local.clock().now();
        for (mut request, callback) in batch.drain(..) {
            if request.is_read_only() && self.0.reads != Reads::Log {
                let query = Query::new(view.epoch, request, callback);
                self.0.local.read(query.with_log_time(Arc::clone(&self.0) as Arc<dyn LogTime>));
                continue;
            }
            request.time = now;
            match request.encode() {
                Ok(body) => self.route(Job { body, callback, deadline, hops: 0 }, view),
                Err(e) => callback.answer(Err(too_large(e).into())),
            }
        }
    }

    fn snapshot(&self, callback: KvCallback<RegionSnapshot>) {
        self.0.local.read(Query::snapshot(self.0.local.view().epoch, callback));
    }

    fn status(&self) -> StoreInfo {
        self.0.local.status()
    }

    fn stores(&self) -> Vec<StoreStatus> {
        self.0.local.stores()
    }

    fn invite(&self, id: StoreId, start: u64) -> Option<Vec<u8>> {
        self.0.local.invite(id, start)
    }
}

impl<L: Local> LogTime for ForwarderInner<L> {
    fn clock(&self) -> &WallClock {
        self.local.clock()
    }

    /// The leader's time counts, even if the local clock is ahead.
    fn read_after_entry(self: Arc<Self>, epoch: Epoch, request: Request, callback: KvCallback) {
        let forwarder = Forwarder(self);
        let read = forwarder.clone();
        let applied = KvCallback::new(move |answer: Answer| match answer {
            Ok(_) => read.0.local.read(Query::new(epoch, request, callback)),
            Err(why) => callback.answer(Err(why)),
        });
        forwarder.submit(&mut vec![(DELETE_EXPIRED.into(), applied)]);
    }
}

impl<L: Local> Service for Forwarder<L> {
    /// Processes a request from a store that considers this one the leader.
    ///
    /// An invalid request must not get into the log, because all stores would get stuck on it.
    fn on_request(&self, from: StoreId, id: u64, body: Bytes) {
        let forwarder = self.clone();
        let callback = KvCallback::new(move |answer| {
            if !forwarder.0.local.send_reply(from, id, answer::encode(&answer)) {
                log::debug!("could not send the reply to request {id} from store {from}");
            }
        });
        match self.take_over(body) {
            Ok(body) => self.0.local.propose(self.0.local.view().epoch, body, callback),
            Err(e) => {
                log::warn!("rejected an invalid request from store {from}: {e}");
                callback.answer(Err(Refusal::Timeout.into()));
            }
        }
    }

    fn on_reply(&self, from: StoreId, id: u64, body: Bytes) {
        let sent = {
            let mut state = self.0.state.lock();
            match state.sent.get(&id) {
                Some(sent) if sent.to == from => state.sent.remove(&id),
                _ => None,
            }
        };
        if let Some(ForwardedJob { job, .. }) = sent {
            let answer = answer::decode(&body).unwrap_or_else(|e| {
                log::warn!("invalid reply from store {from}: {e}");
                Err(Unknown::LeaderLost.into())
            });
            self.settle(job, answer);
        }
    }

    /// The connection was lost, along with all requests and replies in flight.
    fn on_lost(&self, store: StoreId) {
        let lost: Vec<ForwardedJob> = {
            let mut state = self.0.state.lock();
            state.sent.extract_if(|_, sent| sent.to == store).map(|(_, sent)| sent).collect()
        };
        for ForwardedJob { job, .. } in lost {
            job.callback.answer(Err(Unknown::LeaderLost.into()));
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

#[cfg(test)]
mod tests;
