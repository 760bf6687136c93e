//! Sends the steps that a [`Transaction`] asks for, and brings it their answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::{Refusal, RegionId};

use super::Router;
use super::batching::BatchId;
use super::cut::Map;
use super::transaction::{Next, Release, Transaction};
use crate::command::Response;
use crate::command::answer::{Answer, Error};
use crate::command::results::Locked;
use crate::command::step::{Step, Ticket};
use crate::machine::callback::KvCallback;
use crate::service::context::courier::gather;

/// The answer of a transaction, or else the reason why it was aborted.
pub(crate) type Outcome = Result<Answer, Error>;

type Concluded = dyn FnOnce(&Arc<Router>, Outcome) + Send;

pub(super) struct Run {
    transaction: Transaction,
    /// Its steps wait for a leader until then, and the commit for its answer.
    deadline: Duration,
    /// Its batch, and whether requests for other keys share that. It then gives up on a slow lock sooner.
    pub(super) batch: Option<(BatchId, bool)>,
    /// The regions that have refused a lock, or not answered.
    failed: BTreeSet<RegionId>,
    then: Box<Concluded>,
}

impl Run {
    pub(super) fn new(
        transaction: Transaction,
        deadline: Duration,
        then: impl FnOnce(&Arc<Router>, Outcome) + Send + 'static,
    ) -> Run {
        Run { transaction, deadline, batch: None, failed: BTreeSet::new(), then: Box::new(then) }
    }
}

impl Router {
    /// Runs a transaction outside of any batch.
    pub(crate) fn transact(
        self: &Arc<Self>,
        transaction: Transaction,
        deadline: Duration,
        then: impl FnOnce(&Arc<Router>, Outcome) + Send + 'static,
    ) {
        // Its locks would keep the keys of healthy regions waiting too.
        if self.context.is_any_down(transaction.regions()) {
            return then(self, Err(Refusal::Timeout.into()));
        }

        // The beats take a while to show a failure, which is too long for locks on whole regions.
        let probed: Vec<RegionId> =
            if transaction.locks_regions() { transaction.regions().collect() } else { Vec::new() };
        let router = Arc::clone(self);
        let callbacks = gather(probed.len(), move |answers| {
            if answers.iter().any(is_silence) {
                return then(&router, Err(Refusal::Timeout.into()));
            }
            router.advance(Run::new(transaction, deadline, then), Vec::new());
        });
        for (region, callback) in probed.into_iter().zip(callbacks) {
            self.read_part((region, 0), Vec::new(), deadline, callback);
        }
    }

    /// Takes the answers to the last steps, or none at first.
    pub(super) fn advance(self: &Arc<Self>, mut run: Run, answers: Vec<Answer>) {
        let now = self.context.now();
        let long = run.batch.filter(|_| run.transaction.has_many_tries());
        let must_yield = long.is_some_and(|(id, _)| !self.prolong(id, now));

        let next = run.transaction.step(answers, must_yield || run.deadline <= now);
        let next = match next {
            Next::Done(answer) => return self.conclude(run, Ok(answer)),
            Next::Aborted(_) if must_yield => return self.conclude(run, Ok(Err(Error::Contended))),
            Next::Aborted(why) => return self.conclude(run, Err(why)),
            next => next,
        };
        self.release(None, run.transaction.take_releases(), KvCallback::new(drop));

        let router = Arc::clone(self);
        match next {
            Next::Ask(steps) if run.transaction.is_committing() => {
                self.context
                    .ask_all(steps, run.deadline, move |answers| router.advance(run, answers));
            }
            Next::Ask(steps) => self.ask_locks(run, steps),
            Next::Consent(region) => self.catch_up(KvCallback::new(move |answer: Answer| {
                let row = router.context.shared.directory.read().row(region).cloned();
                let is_kept = row.is_none_or(|row| row.is_split_by_hand);
                let answer = if is_kept { Err(Refusal::Busy.into()) } else { answer };
                router.advance(run, vec![answer]);
            })),
            Next::Cut => self.context.later(Duration::ZERO, move || {
                router.context.with_latest(|directory| run.transaction.cut_again(&Map(directory)));
                router.advance(run, Vec::new());
            }),
            Next::Done(_) | Next::Aborted(_) => unreachable!("it has returned above"),
        }
    }

    /// Sends locks or tries. Those without an answer time out, and are released if they succeed after all.
    fn ask_locks(self: &Arc<Self>, mut run: Run, steps: Vec<(RegionId, Bytes)>) {
        let now = self.context.now();
        let slow_at = now + self.context.timing.lock;
        let deadline = if matches!(run.batch, Some((_, true))) { slow_at } else { run.deadline };
        let held_up = run
            .batch
            .filter(|_| run.transaction.has_conflict() || run.transaction.has_many_tries());
        let is_timed = run.batch.is_some() && held_up.is_none();
        let regions: Vec<RegionId> = steps.iter().map(|(region, _)| *region).collect();

        let router = Arc::clone(self);
        let mut callbacks = gather(steps.len() + 1, move |mut answers| {
            answers.pop();
            let failed = regions.into_iter().zip(&answers).filter(|(_, it)| it.is_err());
            run.failed.extend(failed.map(|(region, _)| region));
            if slow_at <= router.context.now() {
                router.suspect(run.failed.iter().copied());
            }
            router.advance(run, answers);
        });
        // Even if all answers come at once, the next step waits for the end of this function.
        let end = callbacks.pop().expect("there is one more than steps");
        let waiting = Arc::new(Mutex::new(Vec::from_iter(callbacks.into_iter().map(Some))));

        for (at, (region, body)) in steps.into_iter().enumerate() {
            let (router, waiting) = (Arc::clone(self), Arc::clone(&waiting));
            let callback = KvCallback::new(move |answer: Answer| {
                if is_timed && answer.is_ok() {
                    router.time_lock(region, now);
                }
                let callback = waiting.lock().get_mut(at).and_then(Option::take);
                if let Some(callback) = callback {
                    callback.answer(answer);
                } else if let Ok(Some(Locked::Held(index, _))) = answer.map(Locked::of) {
                    router.release(
                        None,
                        vec![(Ticket { region, index }, None)],
                        KvCallback::new(drop),
                    );
                }
            });
            self.context.ask(region, body, deadline, callback);
        }

        if let Some((batch, _)) = held_up {
            self.set_aside(batch);
        }

        let waiting = Arc::downgrade(&waiting);
        self.context.later(deadline.saturating_sub(now), move || {
            let late = waiting.upgrade().map(|it| std::mem::take(&mut *it.lock()));
            for callback in late.into_iter().flatten().flatten() {
                callback.answer(Err(Refusal::Timeout.into()));
            }
        });
        end.answer(Ok(Response::default()));
    }

    fn conclude(self: &Arc<Self>, run: Run, outcome: Outcome) {
        let Run { mut transaction, then, batch, .. } = run;
        self.generations.lock().extend(transaction.generation().filter(|(_, it)| *it > 0));

        let router = Arc::clone(self);
        let released =
            KvCallback::new(move |_| batch.into_iter().for_each(|(id, _)| router.on_released(id)));
        let releases = transaction.take_releases();
        let has_record = releases.iter().any(|(_, verdict)| verdict.is_some());
        self.release(transaction.id().filter(|_| has_record), releases, released);
        then(self, outcome);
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
        self.context.ask_all(
            steps,
            self.context.now() + self.context.timing.timeout,
            move |answers| {
                if let Some(id) = record.filter(|_| answers.iter().all(Result::is_ok)) {
                    router.forget(id);
                }
                done.answer(Ok(Response::default()));
            },
        );
    }

    /// Deletes a record at the next tick, together with the others of its region.
    fn forget(&self, id: Ticket) {
        self.finished.lock().entry(id.region).or_default().push(id.index);
        self.context.host.wake();
    }
}

fn is_silence(answer: &Answer) -> bool {
    matches!(answer, Err(Error::Unknown(_) | Error::Refused(Refusal::Timeout)))
}
