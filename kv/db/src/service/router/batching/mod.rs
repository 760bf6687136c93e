//! Lets the requests of many clients share a transaction, whose cost is mostly per region.
//!
//! ```text
//!  the client's store             the batcher's store
//!  request ─► window ── ForBatch ─► batcher ─► joined ─► transaction ─► cut apart ─► answers
//! ```
//!
//! The requests of a batch are all in flight together, so any order among them is strictly
//! serializable. A connection only has one in flight, so its own order holds. No safety depends on
//! which store batches: batchers merely get in each other's way, so all stores prefer the same.
//!
//! If a batch has certainly had no effect, its requests try again, and in the end alone. Only an
//! unknown outcome reaches all of them.

mod batcher;
mod window;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::forward::Call;
use raftstore::{Refusal, RegionId, StoreId};

pub(super) use self::batcher::BatchId;
use self::batcher::{Batch, Batcher, Member};
use self::window::{Slot, Window};
use super::Router;
use super::cut::Map;
use super::driver::{Outcome, Run};
use super::jobs::Job;
use super::transaction::{Purpose, Transaction};
use crate::command::answer::{Answer, Error};
use crate::command::body::ForBatch;
use crate::command::{Op, Request, Response};
use crate::engine::rows::ledger;
use crate::machine::callback::KvCallback;
use crate::service::context::Context;
use crate::service::context::courier::invalid;

/// How many batches a request shares with others, before it runs alone.
const BATCHES_MAX: u8 = 2;

/// A visit to a region costs about as much as this many keys, and a key as this many bytes.
const REGION_KEYS: usize = 3;
const KEY_BYTES: usize = 2048;

/// A request of up to this weight doesn't wait behind long pipelines.
const LIGHT_KEYS: usize = 128;

pub(super) struct Batching {
    /// For light requests and for heavy ones, each with its regions.
    windows: [Window<(Job, Vec<RegionId>)>; 2],
    batcher: Batcher<Job>,
    /// A thread is in [`Router::take_turns`], and will look again before it leaves.
    is_attended: bool,
}

impl Batching {
    pub(super) fn new(context: &Context) -> Batching {
        let windows = [context.timing; 2].map(Window::new);
        Batching { windows, batcher: Batcher::new(context.timing), is_attended: false }
    }

    fn has_waiting(&self) -> bool {
        self.windows.iter().any(Window::has_waiting) || self.batcher.has_waiting()
    }
}

impl Router {
    /// Queues a request for keys, each of which is in the region at its position.
    pub(super) fn batch(self: &Arc<Self>, job: Job, regions: &[RegionId]) {
        let mut distinct = regions.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        // Its locks would keep the keys of healthy regions waiting too.
        if self.context.is_any_down(distinct.iter().copied()) {
            return self.on_error(job, Refusal::Timeout.into());
        }

        let Request { ops, session, .. } = &job.request;
        let bytes: usize = ops.iter().map(Op::bytes).sum();
        let Some(batches_left) = job.batches_left else {
            // The timeout of the store that has relayed it is running already.
            if job.is_relayed {
                return self.send_to_batcher(None, job, &distinct);
            }
            let weight = ops.len() + REGION_KEYS * distinct.len() + bytes / KEY_BYTES;
            let (at, now) = (usize::from(weight > LIGHT_KEYS), self.context.now());
            return self.take_turns(|it| it.windows[at].add((job, distinct), weight, now));
        };

        let keys = self.context.with_latest(|directory| {
            let key = |(op, id): (&Op, &RegionId)| {
                Some((ledger::hash(op.key()?), Arc::clone(directory.row(*id)?)))
            };
            ops.iter().zip(regions).map(key).collect()
        });
        let Some(keys) = keys else { return self.on_error(job, Refusal::Lagging.into()) };
        // A lock only has room for one session.
        let is_alone = batches_left == 0 || session.is_some();
        let member = Member { keys, bytes, deadline: job.deadline, is_alone, request: job };
        self.take_turns(|it| it.batcher.add(member));
    }

    /// Executes a request that has been sent to this store as its batcher.
    pub(crate) fn serve_for_batch(self: &Arc<Self>, body: &Bytes, callback: KvCallback) {
        let Some(callback) = self.leader.pass_fences(body, callback) else { return };
        let decode =
            |it: ForBatch<'_>| Ok((it.time_left, Request::decode(&body.slice_ref(it.request))?));
        let (time_left, request) = match ForBatch::decode(body).and_then(decode) {
            Ok(decoded) => decoded,
            Err(why) => return callback.answer(Err(invalid(why))),
        };

        let job = self.job(request, callback).relayed();
        let deadline = job.deadline.min(self.context.now() + time_left);
        self.attempt(Job { deadline, must_lock: true, batches_left: Some(BATCHES_MAX), ..job });
    }

    /// Ends the waits whose time is up. Returns whether any request still waits.
    pub(crate) fn tick_batches(self: &Arc<Self>) -> bool {
        let now = self.context.waiting_time();
        let expired = self.batching.lock().batcher.expire(now);
        for (job, is_suspect) in expired {
            self.on_error(job, if is_suspect { Error::Locked } else { Refusal::Busy.into() });
        }

        self.take_turns(|_| {});
        self.batching.lock().has_waiting()
    }

    pub(crate) fn queueing_delay(&self) -> Duration {
        let (now, [light, heavy]) = (self.context.now(), &self.batching.lock().windows);
        light.delay(now).max(heavy.delay(now))
    }

    /// Notes that locks in these regions have failed, and have been slow about it.
    pub(super) fn suspect(&self, regions: impl Iterator<Item = RegionId>) {
        let (now, mut batching) = (self.context.now(), self.batching.lock());
        regions.for_each(|region| batching.batcher.suspect(region, now));
    }

    /// Lets the next round begin without a batch that waits for another's lock.
    pub(super) fn set_aside(self: &Arc<Self>, id: BatchId) {
        self.take_turns(|it| it.batcher.set_aside(id));
    }

    pub(super) fn on_released(self: &Arc<Self>, id: BatchId) {
        self.take_turns(|it| it.batcher.on_released(id));
    }

    /// Makes a change, and starts whatever may start then. A request can fail at once, so this must
    /// be a loop rather than a recursion.
    fn take_turns(self: &Arc<Self>, change: impl FnOnce(&mut Batching)) {
        let mut batching = self.batching.lock();
        change(&mut batching);
        if std::mem::replace(&mut batching.is_attended, true) {
            return;
        }

        loop {
            let now = self.context.now();
            let mut windows = batching.windows.iter_mut().enumerate();
            let sent = windows.find_map(|(at, window)| Some((at, window.next(now)?)));
            let batches =
                if sent.is_none() { batching.batcher.next_round(now) } else { Vec::new() };
            if sent.is_none() && batches.is_empty() {
                break;
            }

            drop(batching);
            if let Some((at, (slot, (job, regions), waited))) = sent {
                let job = Job { deadline: job.deadline + waited, ..job };
                self.send_to_batcher(Some((at, slot)), job, &regions);
            }
            batches.into_iter().for_each(|batch| self.run_batch(batch));
            batching = self.batching.lock();
        }

        batching.is_attended = false;
        if batching.has_waiting() {
            self.context.host.wake();
        }
    }

    fn send_to_batcher(
        self: &Arc<Self>,
        slot: Option<(usize, Slot)>,
        job: Job,
        regions: &[RegionId],
    ) {
        let (router, request) = (Arc::clone(self), job.request.encode());
        let time_left = job.deadline.saturating_sub(self.context.now());
        let callback = KvCallback::new(move |answer: Answer| {
            if let Some((at, slot)) = slot {
                router.take_turns(|it| it.windows[at].free(slot));
            }
            match answer {
                Ok(response) => job.callback.answer(Ok(response)),
                Err(why) => router.on_error(job, why),
            }
        });
        let body = match request {
            Ok(request) => ForBatch { time_left, request: &request }.encode(),
            Err(why) => return callback.answer(Err(why.into())),
        };

        // The batcher should say that nothing was done, before this store gives up. If it can't be
        // reached, the call goes to the leader of its region instead.
        let context = &self.context;
        let deadline = context.now() + time_left + context.timing.reply;
        let batcher = self.batcher_for(regions).unwrap_or(context.store());
        context.forwarder.route(Call::new(regions[0], body, callback, deadline), Some(batcher));
    }

    /// Returns the leader of the first region, or else that of one of these. A request must not
    /// depend on a store that has no vote in any of its regions, or whose directory is outdated.
    fn batcher_for(&self, regions: &[RegionId]) -> Option<StoreId> {
        let (context, now) = (&self.context, self.context.now());
        let preferred = context.host.status(RegionId::FIRST)?.leader?;
        let has_vote = context.with_latest(|directory| {
            let mut rows = regions.iter().filter_map(|id| directory.row(*id));
            rows.any(|row| row.region.voters().any(|store| store == preferred))
        });

        let census = context.census().lock();
        let store = if has_vote { preferred } else { census.leader(regions[0], now)? };
        let is_fit =
            census.can_serve(store, now) && !census.is_pending(store, RegionId::FIRST, now);
        is_fit.then_some(store)
    }

    fn run_batch(self: &Arc<Self>, Batch { id, requests: jobs, .. }: Batch<Job>) {
        let request = join(&jobs);
        let (home, shares) = self.context.with_latest(|directory| {
            let smallest = jobs[0].request.ops.iter().filter_map(Op::key).min();
            let home = Map(directory).region_of(smallest.expect("a member has keys"));
            (home.id, Map(directory).cut(&request.ops, None))
        });
        let generation = self.generations.lock().get(&home).copied().unwrap_or(0);
        let transaction = Transaction::new(request, Purpose::Request, shares);
        let transaction = transaction.following_splits().at_once(home, generation);

        let (deadline, is_shared) = (jobs[jobs.len() - 1].deadline, jobs.len() > 1);
        let mut run = Run::new(transaction, deadline, move |router, outcome| {
            router.take_turns(|it| it.batcher.on_answered(id));
            router.answer_batch(jobs, outcome);
        });
        run.batch = Some((id, is_shared));
        self.advance(run, Vec::new());
    }

    fn answer_batch(self: &Arc<Self>, jobs: Vec<Job>, outcome: Outcome) {
        let is_shared = jobs.len() > 1;
        let is_one_to_blame = match &outcome {
            Ok(Ok(response)) => response.results.iter().any(|it| it.exceeded().is_some()),
            Ok(Err(_)) => false,
            Err(why) => why.is_final(),
        };

        match outcome {
            _ if is_shared && is_one_to_blame => {
                jobs.into_iter().for_each(|job| self.attempt(Job { batches_left: Some(0), ..job }));
            }
            Ok(Ok(Response { results })) => {
                let mut results = results.into_iter();
                for job in jobs {
                    // A session returns what it has kept, whatever the operations are now.
                    let count = if is_shared { job.request.ops.len() } else { usize::MAX };
                    job.callback
                        .answer(Ok(Response { results: results.by_ref().take(count).collect() }));
                }
            }
            Ok(Err(why)) => jobs.into_iter().for_each(|job| job.callback.answer(Err(why.clone()))),
            Err(why) => {
                for job in jobs {
                    let batches_left = job.batches_left.map(|left| left.saturating_sub(1));
                    self.on_error(Job { batches_left, ..job }, why.clone());
                }
            }
        }
    }
}

/// Returns one request that does what these do in turn. It has no effect if its response is full.
fn join(jobs: &[Job]) -> Request {
    if let [only] = jobs {
        return only.request.clone();
    }

    let mut ops = Vec::with_capacity(jobs.iter().map(|job| job.request.ops.len()).sum());
    for Job { request, .. } in jobs {
        for (op, later) in request.ops.iter().zip((0..request.ops.len() as u32).rev()) {
            ops.push(op.clone());
            // A check must not cancel the operations of the next request.
            if let Some(Op::Check { dependent, .. }) = ops.last_mut() {
                *dependent = later.min(*dependent);
            }
        }
    }
    Request::new(ops)
}
