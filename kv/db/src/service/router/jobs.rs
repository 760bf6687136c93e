//! Executes a client's request in a cluster with several regions.
//!
//! | the request | takes |
//! |---|---|
//! | keys of one region | one entry, or one read |
//! | reads in several regions | two rounds of reads that agree, or else a transaction |
//! | the same, if it's [partial](Request::partial) and has a range | one region at a time ([`super::survey`]) |
//! | anything else | a [transaction](super::transaction) |
//!
//! The cut follows the splits and merges that the directory has yet to hear of. If it still turns out
//! to be outdated, the request is cut again at the next tick.

use std::sync::Arc;
use std::time::Duration;

use raftstore::{Refusal, RegionId};

use super::Router;
use super::cut::{self, KeyRange, Map, Share};
use super::transaction::{Next, Purpose, Release, Transaction, mismatch};
use crate::command::answer::{Answer, Error};
use crate::command::meaning::is_survey;
use crate::command::remedy::Remedy;
use crate::command::results::Marked;
use crate::command::step::{Step, Ticket};
use crate::command::{Op, OpResult, Request, Response, Session};
use crate::machine::callback::KvCallback;
use crate::machine::execute::rules::Space;
use crate::service::context::courier::gather;
use crate::service::context::reads::Reads;
use crate::service::leader::parts::encode_read;

/// If no two consecutive rounds of reads agree within this many, the request takes locks.
const READ_ROUNDS_MAX: u32 = 3;

pub(super) struct Job {
    pub(super) request: Request,
    /// Restricts a pattern to the regions of this range.
    pub(super) within: Option<KeyRange>,
    pub(super) callback: KvCallback,
    pub(super) deadline: Duration,
    /// It has come from another store, see [`super::relay`].
    pub(super) is_relayed: bool,
    must_lock: bool,
}

impl Job {
    pub(super) fn relayed(self) -> Job {
        Job { is_relayed: true, ..self }
    }
}

impl Router {
    pub(super) fn job(&self, request: Request, callback: KvCallback) -> Job {
        let deadline = self.context.now() + self.context.timeout;
        Job { request, within: None, callback, deadline, is_relayed: false, must_lock: false }
    }

    pub(super) fn start(self: &Arc<Self>, request: Request, callback: KvCallback) {
        self.begin(self.job(request, callback));
    }

    pub(super) fn begin(self: &Arc<Self>, job: Job) {
        let Some(job) = self.relay(job) else { return };
        if is_survey(&job.request) {
            return self.survey(job.request.ops, job.callback);
        }

        if self.is_session_known(&job.request) {
            return self.attempt(job);
        }
        // This store may lag. Once it has read from the first region, it knows all sessions.
        let router = Arc::clone(self);
        let caught_up = KvCallback::new(move |answer| match answer {
            Ok(_) if router.is_session_known(&job.request) => router.attempt(job),
            Ok(_) => job.callback.answer(Err(Error::SessionExpired)),
            Err(why) => router.fail(job.callback, why, &[], None),
        });
        self.catch_up(caught_up);
    }

    /// Answers once this store has applied all that the first region has committed so far.
    pub(super) fn catch_up(&self, callback: KvCallback) {
        self.leader.read_here((RegionId::FIRST, 0), Request::default(), None, callback);
    }

    /// Returns false for an id that no session has had so far. A region would accept it, and on
    /// evicting it, would raise its floor above all real ones.
    fn is_session_known(&self, request: &Request) -> bool {
        let Some(Session::Command { id, .. }) = request.session else { return true };
        let first = self.context.reader.read(|state| state.region(RegionId::FIRST));
        first.is_some_and(|first| id <= first.applied.index)
    }

    pub(super) fn attempt(self: &Arc<Self>, job: Job) {
        let Some(job) = self.relay(job) else { return };
        if !self.context.shared.has_directory() {
            return self.on_error(job, Refusal::Lagging.into());
        }

        let (only, shares) = self.context.with_latest(|directory| {
            let (Request { ops, session, .. }, map) = (&job.request, Map(directory));
            let only = match session {
                Some(Session::Open) => Some(RegionId::FIRST),
                _ => map.only_region(ops),
            };
            (only, if only.is_none() { map.cut(ops, job.within.as_ref()) } else { Vec::new() })
        });

        let is_read = job.request.is_read_only();
        match only {
            Some(region) if is_read && self.context.reads != Reads::Log => {
                self.read_keys(region, job);
            }
            Some(region) => self.write(region, job),
            None if is_read && !job.must_lock => self.read_round(job, shares, None, 1),
            None => self.write_across(job, shares),
        }
    }

    /// Tries again at the next tick if that may help, and otherwise fails.
    pub(super) fn on_error(self: &Arc<Self>, job: Job, why: Error) {
        self.retry(job, why, Router::attempt);
    }

    pub(super) fn retry(self: &Arc<Self>, job: Job, why: Error, again: fn(&Arc<Router>, Job)) {
        if !why.allows_retry(job.request.is_read_only()) || job.deadline <= self.context.now() {
            return self.fail(job.callback, why, &job.request.ops, job.within.as_ref());
        }

        let router = Arc::clone(self);
        self.context.retry(why, Duration::ZERO, job.deadline, job.callback, move |callback| {
            again(&router, Job { callback, ..job });
        });
    }

    /// Answers with an error, and names the region that is down if the operations need one. Without
    /// any, that is the first region.
    pub(crate) fn fail(
        &self,
        callback: KvCallback,
        why: Error,
        ops: &[Op],
        within: Option<&KeyRange>,
    ) {
        if !why.allows_retry(true) || !self.context.shared.has_directory() {
            return callback.answer(Err(why));
        }

        let shares = self.context.with_latest(|directory| Map(directory).cut(ops, within));
        let regions = shares.iter().map(|share| share.region);
        let cause = self.context.explain(regions.chain(ops.is_empty().then_some(RegionId::FIRST)));
        // The transaction that holds a lock may be waiting for any region.
        let cause = cause.or_else(|| (why == Error::Locked).then(|| self.context.explain_any())?);
        callback.fail(why, cause);
    }

    /// Reads from a region, on this store if its replica is up to date.
    pub(super) fn read_part(
        &self,
        (region, version): (RegionId, u64),
        ops: Vec<Op>,
        deadline: Duration,
        callback: KvCallback,
    ) {
        let request = Request::new(ops);
        let status = self.context.host.status(region);
        if status.is_some_and(|status| self.context.is_current(&status)) {
            return self.leader.read_here((region, version), request, None, callback);
        }

        match encode_read(version, &request) {
            Ok(body) => self.context.ask(region, body, deadline, callback),
            Err(why) => callback.answer(Err(why)),
        }
    }

    fn read_keys(self: &Arc<Self>, region: RegionId, job: Job) {
        let (router, ops, deadline) = (Arc::clone(self), job.request.ops.clone(), job.deadline);
        let callback = KvCallback::new(move |answer: Answer| match answer.map(Marked::of) {
            Ok(Some(Marked { results, .. })) => job.callback.answer(Ok(Response { results })),
            Ok(None) => job.callback.answer(Err(mismatch())),
            Err(why) => router.on_error(job, why),
        });
        self.read_part((region, 0), ops, deadline, callback);
    }

    fn write(self: &Arc<Self>, region: RegionId, job: Job) {
        let body = match job.request.encode() {
            Ok(body) => body,
            Err(why) => return job.callback.answer(Err(why.into())),
        };

        let (router, deadline) = (Arc::clone(self), job.deadline);
        let callback = KvCallback::new(move |answer| match answer {
            Ok(response) => job.callback.answer(Ok(response)),
            Err(why) => router.on_error(job, why),
        });
        self.context.ask(region, body, deadline, callback);
    }

    /// Reads all shares. If nothing has changed since the round `before`, there was a moment between
    /// the two at which all regions had these results.
    fn read_round(
        self: &Arc<Self>,
        job: Job,
        shares: Vec<Share>,
        before: Option<Vec<Marked>>,
        round: u32,
    ) {
        let (router, parts, deadline) = (Arc::clone(self), shares.clone(), job.deadline);
        let callbacks = gather(parts.len(), move |answers| {
            let unwrap = |(share, response): (&Share, Response)| {
                Marked::of(response).filter(|it| it.results.len() == share.ops.len())
            };
            let answers = answers.into_iter().collect::<Result<Vec<_>, _>>();
            let responses: Vec<Marked> =
                match answers.map(|all| shares.iter().zip(all).map(unwrap).collect()) {
                    Ok(Some(responses)) => responses,
                    Ok(None) => return job.callback.answer(Err(mismatch())),
                    Err(Error::Locked) => return router.attempt(Job { must_lock: true, ..job }),
                    Err(why) => return router.on_error(router.outrun(job, &why), why),
                };

            if shares.len() == 1 || before.is_some_and(|before| agree(&shares, &before, &responses))
            {
                let response = joined(&job.request.ops, &shares, &responses);
                job.callback.answer(Ok(response));
            } else if round < READ_ROUNDS_MAX {
                router.read_round(job, shares, Some(responses), round + 1);
            } else {
                router.attempt(Job { must_lock: true, ..job });
            }
        });

        for (Share { region, version, ops, .. }, callback) in parts.into_iter().zip(callbacks) {
            self.read_part((region, version), ops, deadline, callback);
        }
    }

    /// Lets a read take locks once splits have kept it from finishing for a while.
    fn outrun(&self, job: Job, why: &Error) -> Job {
        let age = (self.context.now() + self.context.timeout).saturating_sub(job.deadline);
        let must_lock = Remedy::of(why) == Remedy::Reroute && age > self.context.lock_wait();
        Job { must_lock, ..job }
    }

    fn write_across(self: &Arc<Self>, job: Job, shares: Vec<Share>) {
        // The limits are the same as with one region.
        if let Err(why) = job.request.encode() {
            return job.callback.answer(Err(why.into()));
        }
        if job.request.ops.iter().any(|op| matches!(op, Op::ChangeStores { .. })) {
            let why = "a change of the stores can't be combined with keys of other regions";
            return job.callback.answer(Err(Error::Rejected(why.to_owned())));
        }

        let mut transaction = Transaction::new(job.request.clone(), Purpose::Request, shares);
        if job.within.is_none() {
            transaction = transaction.following_splits();
        }
        self.transact(transaction, job.deadline, move |router, outcome| match outcome {
            Ok(answer) => job.callback.answer(answer),
            Err(why) => router.on_error(job, why),
        });
    }

    /// Runs a transaction. `then` gets its answer, or else the reason why it was aborted.
    pub(crate) fn transact(
        self: &Arc<Self>,
        transaction: Transaction,
        deadline: Duration,
        then: impl FnOnce(&Arc<Router>, Result<Answer, Error>) + Send + 'static,
    ) {
        // Its locks would keep the keys of healthy regions waiting too.
        if self.context.is_any_down(transaction.regions()) {
            return then(self, Err(Refusal::Timeout.into()));
        }
        self.continue_with(transaction, Vec::new(), deadline, Box::new(then));
    }

    fn continue_with(
        self: &Arc<Self>,
        mut transaction: Transaction,
        answers: Vec<Answer>,
        deadline: Duration,
        then: Box<Concluded>,
    ) {
        let next = transaction.step(answers, deadline <= self.context.now());
        let releases = transaction.take_releases();
        if !releases.is_empty() {
            let has_record = releases.iter().any(|(_, verdict)| verdict.is_some());
            self.release(transaction.id().filter(|_| has_record), releases, KvCallback::new(drop));
        }

        let router = Arc::clone(self);
        match next {
            Next::Ask(steps) => self.context.ask_all(steps, deadline, move |answers| {
                router.continue_with(transaction, answers, deadline, then);
            }),
            Next::Consent(region) => self.catch_up(KvCallback::new(move |answer: Answer| {
                let row = router.context.shared.directory.read().row(region).cloned();
                let is_kept = row.is_none_or(|row| row.is_split_by_hand);
                let answer = if is_kept { Err(Refusal::Busy.into()) } else { answer };
                router.continue_with(transaction, vec![answer], deadline, then);
            })),
            Next::Cut => self.context.later(Duration::ZERO, move || {
                router.context.with_latest(|directory| transaction.cut_again(&Map(directory)));
                router.continue_with(transaction, Vec::new(), deadline, then);
            }),
            Next::Done(answer) => then(self, Ok(answer)),
            Next::Aborted(why) => then(self, Err(why)),
        }
    }

    /// Finishes locks, and then forgets their record if there is one. After a failure, the leaders
    /// take over.
    pub(crate) fn release(
        self: &Arc<Self>,
        record: Option<Ticket>,
        releases: Vec<Release>,
        done: KvCallback,
    ) {
        let finish = |(Ticket { region, index }, verdict): Release| {
            (region, Step::Finish { lock: index, verdict }.encode())
        };

        let router = Arc::clone(self);
        let steps = releases.into_iter().map(finish).collect();
        self.context.ask_all(steps, self.context.now() + self.context.timeout, move |answers| {
            if let Some(id) = record.filter(|_| answers.iter().all(Result::is_ok)) {
                router.forget(id);
            }
            done.answer(Ok(Response::default()));
        });
    }

    /// Deletes a record at the next tick, together with the others of its region.
    fn forget(&self, id: Ticket) {
        self.finished.lock().entry(id.region).or_default().push(id.index);
        self.context.host.wake();
    }
}

type Concluded = dyn FnOnce(&Arc<Router>, Result<Answer, Error>) + Send;

/// Returns whether two rounds have read the same, including the marks of writes.
fn agree(shares: &[Share], before: &[Marked], now: &[Marked]) -> bool {
    let is_same = |(op, pair): (&Op, (&OpResult, &OpResult))| match (op, pair) {
        (
            Op::ExpiresAt { remaining: true, .. },
            (OpResult::Integer(0..), OpResult::Integer(0..)),
        ) => true,
        _ => pair.0 == pair.1,
    };
    shares.iter().zip(before.iter().zip(now)).all(|(share, (before, now))| {
        let pairs = before.results.iter().zip(&now.results);
        before.mark == now.mark && share.ops.iter().zip(pairs).all(is_same)
    })
}

fn joined(ops: &[Op], shares: &[Share], responses: &[Marked]) -> Response {
    let results = cut::join(ops, shares.iter().zip(responses.iter().map(|it| &it.results[..])));
    let mut space = Space::new();
    Response {
        results: ops.iter().zip(results).map(|(op, result)| space.fit(op, result)).collect(),
    }
}
