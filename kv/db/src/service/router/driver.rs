//! Sends the steps that a [`Transaction`] asks for, and brings it their answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::{Refusal, RegionId};

use super::Router;
use super::batching::BatchId;
use super::cut::Map;
use super::transaction::{Next, Release, Transaction};
use crate::command::Response;
use crate::command::answer::{Answer, Error};
use crate::command::results::Locked;
use crate::command::step::{Step, Ticket};
use crate::service::task::{self, Reply};

/// The answer of a transaction, or else the reason why it was aborted.
pub(crate) type Outcome = Result<Answer, Error>;

pub(super) struct Run {
    transaction: Transaction,
    /// Its steps wait for a leader until then, and the commit for its answer.
    deadline: Duration,
    /// Its batch, and whether requests for other keys share that. It then gives up on a slow lock sooner.
    pub(super) batch: Option<(BatchId, bool)>,
    /// The regions that have refused a lock, or not answered.
    failed: BTreeSet<RegionId>,
}

impl Run {
    pub(super) fn new(transaction: Transaction, deadline: Duration) -> Run {
        Run { transaction, deadline, batch: None, failed: BTreeSet::new() }
    }
}

impl Router {
    /// Runs a transaction outside of any batch.
    pub(crate) async fn transact(
        self: &Arc<Self>,
        transaction: Transaction,
        deadline: Duration,
    ) -> Outcome {
        // Its locks would keep the keys of healthy regions waiting too.
        if self.context.is_any_down(transaction.regions()) {
            return Err(Refusal::Timeout.into());
        }

        // The beats take a while to show a failure, which is too long for locks on whole regions.
        if transaction.locks_regions() {
            let probe = |region| self.read_part((region, 0), Vec::new(), deadline);
            if task::all(transaction.regions().map(probe).collect()).await.iter().any(is_silence) {
                return Err(Refusal::Timeout.into());
            }
        }
        self.drive(Run::new(transaction, deadline)).await
    }

    /// Takes the steps of a transaction up to its outcome. Its last locks are released meanwhile.
    pub(super) async fn drive(self: &Arc<Self>, mut run: Run) -> Outcome {
        let context = &self.context;
        let mut answers = Vec::new();
        let outcome = loop {
            let now = context.now();
            let long = run.batch.filter(|_| run.transaction.has_many_tries());
            let must_yield = long.is_some_and(|(id, _)| !self.prolong(id, now));

            let next = run.transaction.step(answers, must_yield || run.deadline <= now);
            if !matches!(next, Next::Done(_) | Next::Aborted(_)) {
                run.transaction.take_releases().into_iter().for_each(|it| drop(self.release(it)));
            }
            answers = match next {
                Next::Done(answer) => break Ok(answer),
                Next::Aborted(_) if must_yield => break Ok(Err(Error::Contended)),
                Next::Aborted(why) => break Err(why),
                Next::Ask(steps) if run.transaction.is_committing() => {
                    let ask = |(region, step)| context.ask(region, step, run.deadline);
                    task::all(steps.into_iter().map(ask).collect()).await
                }
                Next::Ask(steps) => self.ask_locks(&mut run, steps).await,
                Next::Consent(region) => {
                    let answer = self.catch_up().await;
                    let row = context.shared.directory.read().row(region).cloned();
                    let is_kept = row.is_none_or(|row| row.is_split_by_hand);
                    vec![if is_kept { Err(Refusal::Busy.into()) } else { answer }]
                }
                Next::Cut => {
                    context.sleep(Duration::ZERO).await;
                    context.with_latest(|directory| run.transaction.cut_again(&Map(directory)));
                    Vec::new()
                }
            };
        };

        self.conclude(run);
        outcome
    }

    /// Sends locks or tries. Those without an answer time out, and are released if they succeed after all.
    async fn ask_locks(
        self: &Arc<Self>,
        run: &mut Run,
        steps: Vec<(RegionId, Bytes)>,
    ) -> Vec<Answer> {
        let now = self.context.now();
        let slow_at = now + self.context.timing.lock;
        let deadline = if matches!(run.batch, Some((_, true))) { slow_at } else { run.deadline };
        let held_up = run
            .batch
            .filter(|_| run.transaction.has_conflict() || run.transaction.has_many_tries());
        let is_timed = run.batch.is_some() && held_up.is_none();

        let ask = |(region, step)| {
            let reply = self.context.ask(region, step, deadline);
            let timed = |reply| task::start(Arc::clone(self).time_lock(region, now, reply));
            (region, if is_timed { timed(reply) } else { reply })
        };
        let replies = Vec::from_iter(steps.into_iter().map(ask));
        if let Some((batch, _)) = held_up {
            self.set_aside(batch);
        }

        let mut timeout = self.context.timeout(deadline.saturating_sub(now));
        let mut answers = Vec::with_capacity(replies.len());
        for (region, mut reply) in replies {
            let answer = timeout.wait(&mut reply).await.unwrap_or_else(|| {
                task::spawn(Arc::clone(self).release_late(region, reply));
                Err(Refusal::Timeout.into())
            });
            run.failed.extend(answer.is_err().then_some(region));
            answers.push(answer);
        }

        if slow_at <= self.context.now() {
            self.suspect(run.failed.iter().copied());
        }
        answers
    }

    async fn release_late(self: Arc<Self>, region: RegionId, lock: Reply) {
        if let Ok(Some(Locked::Held(index, _))) = lock.await.map(Locked::of) {
            self.release((Ticket { region, index }, None));
        }
    }

    fn conclude(self: &Arc<Self>, Run { mut transaction, batch, .. }: Run) {
        self.generations.lock().extend(transaction.generation().filter(|(_, it)| *it > 0));

        let releases = transaction.take_releases();
        let has_record = releases.iter().any(|(_, verdict)| verdict.is_some());
        let (router, record) = (Arc::clone(self), transaction.id().filter(|_| has_record));
        task::spawn(async move {
            drop(router.finish(record, releases).await);
            batch.into_iter().for_each(|(id, _)| router.on_released(id));
        });
    }

    /// Releases locks, and then forgets their record if there is one. After a failure, the leaders
    /// take over.
    pub(crate) async fn finish(&self, record: Option<Ticket>, releases: Vec<Release>) -> Answer {
        task::try_all(releases.into_iter().map(|it| self.release(it)).collect()).await?;
        record.into_iter().for_each(|id| self.forget(id));
        Ok(Response::default())
    }

    fn release(&self, (Ticket { region, index }, verdict): Release) -> Reply {
        let deadline = self.context.now() + self.context.timing.timeout;
        self.context.ask(region, Step::Finish { lock: index, verdict }.encode(), deadline)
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
