//! Takes a part of a request to its region, and executes it there. A part that meets a lock waits
//! for a while ([`super::waiting`]).
//!
//! A store without a replica forwards reads too: the byte 8, the version of the region's epoch as a
//! number, and the request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::forward::{Call, Proposal};
use raftstore::store::RegionStatus;
use raftstore::{Epoch, Refusal, RegionId};

use super::leader::reject;
use super::waiting::{Need, Verdict, Waiter};
use super::{Router, too_large};
use crate::command::answer::{Answer, Error};
use crate::command::{Op, Request};
use crate::engine::rows::ledger::Claim;
use crate::machine::callback::KvCallback;
use crate::machine::query::{LogTime, Query};

const READ: u8 = 8;

pub(crate) type Resume = Box<dyn FnOnce(Verdict) + Send>;

/// Returns `count` callbacks, and calls `then` with all their answers.
pub(crate) fn gather(
    count: usize,
    then: impl FnOnce(Vec<Answer>) + Send + 'static,
) -> Vec<KvCallback> {
    if count == 0 {
        then(Vec::new());
        return Vec::new();
    }

    let shared = Arc::new(Mutex::new((vec![None; count], count, Some(then))));
    let callback = |at: usize| {
        let shared = Arc::clone(&shared);
        KvCallback::new(move |answer| {
            let mut state = shared.lock();
            let (answers, missing, then) = &mut *state;
            answers[at] = Some(answer);
            *missing -= 1;

            if let Some(then) = then.take_if(|_| *missing == 0) {
                let answers = answers.drain(..).flatten().collect();
                drop(state);
                then(answers);
            }
        })
    };
    (0..count).map(callback).collect()
}

/// Returns whether a replica is likely to have the latest data.
pub(super) fn is_voter(status: &RegionStatus) -> bool {
    status.region.conf.voters.contains(&status.peer)
}

impl Router {
    /// How long a part waits for a lock, before the store that has sent it decides whether to retry.
    pub(crate) fn lock_wait(&self) -> Duration {
        self.timeout / 6
    }

    /// Sends a command to the leader of a region.
    pub(crate) fn ask(
        &self,
        region: RegionId,
        body: Bytes,
        deadline: Duration,
        callback: KvCallback,
    ) {
        // A part that is only waiting for a lock should end with a refusal, rather than as unknown.
        let deadline = deadline.max(self.now() + 2 * self.lock_wait());
        let store = self.leader().first_store(region);
        self.forwarder.route(Call::new(region, body, callback, deadline), store);
    }

    pub(crate) fn ask_all(
        &self,
        commands: Vec<(RegionId, Bytes)>,
        deadline: Duration,
        then: impl FnOnce(Vec<Answer>) + Send + 'static,
    ) {
        let callbacks = gather(commands.len(), then);
        for ((region, body), callback) in commands.into_iter().zip(callbacks) {
            self.ask(region, body, deadline, callback);
        }
    }

    /// Reads from a region, see [`Query::routed`].
    pub(super) fn read_part(
        self: &Arc<Self>,
        (region, version): (RegionId, u64),
        ops: Vec<Op>,
        deadline: Duration,
        callback: KvCallback,
    ) {
        let request = Request::new(ops);
        let status = self.leader().host.status(region);
        if region == RegionId::FIRST || status.is_some_and(|status| is_voter(&status)) {
            return self.read_here((region, version), request, None, callback);
        }

        let mut body = vec![READ];
        codec::put_number(&mut body, version);
        match request.encode() {
            Ok(request) => {
                self.ask(region, [&body, &request[..]].concat().into(), deadline, callback);
            }
            Err(why) => callback.answer(Err(too_large(why).into())),
        }
    }

    fn read_here(
        self: &Arc<Self>,
        (region, version): (RegionId, u64),
        request: Request,
        until: Option<Duration>,
        callback: KvCallback,
    ) {
        let (router, again) = (Arc::clone(self), request.clone());
        let callback = KvCallback::new(move |answer| {
            if answer != Err(Error::Locked) {
                return callback.answer(answer);
            }

            // A range is rarely free under load, so it soon takes a lock of its own.
            let claim = Claim::of(again.ops.iter().map(Op::borrowed));
            let wait = router.lock_wait() / if claim.is_whole { 8 } else { 1 };
            let until = until.unwrap_or_else(|| router.now() + wait);
            router.wait(
                region,
                Need::of_request(claim),
                until,
                callback,
                move |router, callback| {
                    router.read_here((region, version), again, Some(until), callback);
                },
            );
        });

        let query = Query::new(Epoch { version, conf_ver: 0 }, request, callback);
        let query = query.with_log_time(Arc::clone(self) as Arc<dyn LogTime>);
        self.read(region, query.routed(Arc::clone(&self.leader().shared)));
    }

    /// Executes a part that has been sent to this store.
    pub(super) fn serve_part(
        self: &Arc<Self>,
        region: RegionId,
        body: Bytes,
        callback: KvCallback,
    ) {
        if body.first() == Some(&READ) {
            return self.serve_read(region, &body, callback);
        }
        if body.first() == Some(&super::views::VIEW) {
            return self.serve_views(&body, callback);
        }

        let must_queue = self.waiting.lock().has_any_in(region);
        match must_queue.then(|| Need::of(&body)).flatten() {
            Some(need) => self.lead_later(region, body, need, None, callback),
            None => self.lead_part(region, body, None, callback),
        }
    }

    fn serve_read(self: &Arc<Self>, region: RegionId, body: &Bytes, callback: KvCallback) {
        let decode = || -> Result<(u64, Request), CodecError> {
            let mut from = Reader::new(&body[1..]);
            Ok((from.number("version")?, Request::decode(&body.slice_ref(from.rest()))?))
        };
        match (decode(), self.leader().host.status(region)) {
            (Err(why), _) => reject(why, callback),
            (_, None) => callback.answer(Err(Refusal::RegionNotFound(region).into())),
            (_, Some(status)) if !is_voter(&status) && status.leader != Some(self.store()) => {
                callback.answer(Err(Refusal::NotLeader { leader: status.leader }.into()));
            }
            (Ok((version, request)), _) => {
                self.read_here((region, version), request, None, callback);
            }
        }
    }

    fn lead_part(
        self: &Arc<Self>,
        region: RegionId,
        body: Bytes,
        until: Option<Duration>,
        callback: KvCallback,
    ) {
        let (router, again) = (Arc::clone(self), body.clone());
        let callback = KvCallback::new(move |answer| {
            match (answer == Err(Error::Locked)).then(|| Need::of(&again)).flatten() {
                Some(need) => router.lead_later(region, again, need, until, callback),
                None => callback.answer(answer),
            }
        });
        self.leader().lead(region, &body, callback);
    }

    fn lead_later(
        self: &Arc<Self>,
        region: RegionId,
        body: Bytes,
        need: Need,
        until: Option<Duration>,
        callback: KvCallback,
    ) {
        let until = until.unwrap_or_else(|| self.now() + self.lock_wait());
        self.wait(region, need, until, callback, move |router, callback| {
            router.lead_part(region, body, Some(until), callback);
        });
    }

    /// Proposes a command that needs a region without locks, once there are none.
    pub(crate) fn propose_unlocked(self: &Arc<Self>, proposal: Proposal<KvCallback>) {
        let Proposal { region, epoch, body, callback } = proposal;
        let until = self.now() + self.lock_wait();
        self.wait(region, Need::WHOLE_REGION, until, callback, move |router, callback| {
            router.leader().host.propose(Proposal { region, epoch, body, callback });
        });
    }

    /// Calls `go` once no lock is in the way, or else fails with [`Error::Locked`].
    fn wait(
        self: &Arc<Self>,
        region: RegionId,
        need: Need,
        until: Duration,
        callback: KvCallback,
        go: impl FnOnce(&Arc<Router>, KvCallback) + Send + 'static,
    ) {
        let router = Arc::clone(self);
        let resume: Resume = Box::new(move |verdict| match verdict {
            Verdict::Go => go(&router, callback),
            Verdict::GiveUp => callback.answer(Err(Error::Locked)),
        });

        // An unlock takes the same mutex, so it can't slip in between the look and the wait.
        let mut waiting = self.waiting.lock();
        let (waiter, now) = (Waiter { need, until, resume }, self.waiting_time());
        let decided = self.with_data(region, |data| waiting.add(region, waiter, data, now));
        drop(waiting);

        match decided {
            Some((resume, verdict)) => resume(verdict),
            None => self.leader().host.wake(),
        }
    }

    /// Resumes the parts that no longer have to wait in a region.
    pub(crate) fn review_waiting(&self, region: RegionId) {
        let mut waiting = self.waiting.lock();
        if !waiting.has_any_in(region) {
            return;
        }
        let now = self.waiting_time();
        let decided = self.with_data(region, |data| waiting.review(region, data, now));
        drop(waiting);

        decided.into_iter().for_each(|(resume, verdict)| resume(verdict));
    }

    /// Once the store has stopped, every wait is over.
    pub(super) fn waiting_time(&self) -> Duration {
        if self.is_stopped() { Duration::MAX } else { self.now() }
    }
}
