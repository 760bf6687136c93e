//! The batcher's side of a batch: it joins the requests, runs their transaction, and answers each.

use std::sync::Arc;

use bytes::Bytes;
use raftstore::{Refusal, RegionId};

use super::batcher::{Batch, BatchId, Member};
use super::sharing::{Sharing, divide};
use crate::command::body::Body;
use crate::command::{Op, Request, Response};
use crate::engine::rows::ledger;
use crate::machine::callback::KvCallback;
use crate::service::context::courier::invalid;
use crate::service::router::Router;
use crate::service::router::cut::Map;
use crate::service::router::driver::{Outcome, Run};
use crate::service::router::jobs::{Job, Stage};
use crate::service::router::transaction::{Purpose, Transaction};

impl Router {
    /// Executes a request that has been sent to this store as its batcher.
    pub(crate) fn serve_for_batch(self: &Arc<Self>, body: &Bytes, callback: KvCallback) {
        let Some(callback) = self.leader.pass_fences(body, callback) else { return };
        let decode = |(request, deadline)| Ok((Request::decode(&request)?, deadline));
        let (request, deadline) = match self.delegated(Body::ForBatch, body).and_then(decode) {
            Ok(decoded) => decoded,
            Err(why) => return callback.answer(Err(invalid(why))),
        };

        let stage = Stage::Batcher(Sharing::default());
        self.attempt(Job { deadline, must_lock: true, stage, ..self.job(request, callback) });
    }

    /// Queues a request for keys, each of which is in the region at its position.
    pub(in crate::service::router) fn add_to_batch(
        self: &Arc<Self>,
        job: Job,
        regions: &[RegionId],
        sharing: Sharing,
    ) {
        let mut distinct = regions.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        if self.context.deputy().is_some()
            || self.context.is_any_out_of_reach(distinct.iter().copied())
        {
            // The client's store may have a better view.
            return job.callback.answer(Err(Refusal::Timeout.into()));
        }

        let Request { ops, session, .. } = &job.request;
        let keys = self.context.with_latest(|directory| {
            let key = |(op, id): (&Op, &RegionId)| {
                Some((ledger::hash(op.key()?), Arc::clone(directory.row(*id)?)))
            };
            ops.iter().zip(regions).map(key).collect()
        });
        let Some(keys) = keys else { return self.on_error(job, Refusal::Lagging.into()) };

        // A lock only has room for one session.
        let (is_alone, bytes) = (session.is_some(), ops.iter().map(Op::bytes).sum());
        self.take_turns(|it| {
            let (lane, deadline) = (it.speeds.lane(&distinct), job.deadline);
            it.batcher.add(Member { keys, bytes, deadline, is_alone, sharing, lane, request: job });
        });
    }

    pub(super) fn run_batch(
        self: &Arc<Self>,
        Batch { id, requests: jobs, has_same_keys, .. }: Batch<Job>,
    ) {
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
        let transaction = if is_shared { transaction.shared() } else { transaction };
        let mut run = Run::new(transaction, deadline, move |router, outcome| {
            router.take_turns(|it| it.batcher.on_answered(id));
            router.answer_batch(id, jobs, outcome);
        });
        run.batch = Some((id, is_shared && !has_same_keys));
        self.advance(run, Vec::new());
    }

    fn answer_batch(self: &Arc<Self>, id: BatchId, jobs: Vec<Job>, outcome: Outcome) {
        let is_shared = jobs.len() > 1;
        let is_one_to_blame = match &outcome {
            Ok(Ok(response)) => response.results.iter().any(|it| it.exceeded().is_some()),
            Ok(Err(_)) => false,
            Err(why) => why.is_final(),
        };

        match outcome {
            _ if is_shared && is_one_to_blame => {
                let sizes: Vec<usize> = jobs.iter().map(|job| job.request.ops.len()).collect();
                for (job, party) in jobs.into_iter().zip(divide(id, &sizes)) {
                    self.attempt(with_sharing(job, |it| it.party = party));
                }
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
                    let job = with_sharing(job, |it| it.failures = it.failures.saturating_add(1));
                    self.on_error(job, why.clone());
                }
            }
        }
    }
}

fn with_sharing(mut job: Job, change: impl FnOnce(&mut Sharing)) -> Job {
    if let Stage::Batcher(sharing) = &mut job.stage {
        change(sharing);
    }
    job
}

/// Returns one request that does what these do in turn. It has no effect if its response is full.
fn join(jobs: &[Job]) -> Request {
    if let [only] = jobs {
        return only.request.clone();
    }

    let mut ops = Vec::with_capacity(jobs.iter().map(|job| job.request.ops.len()).sum());
    for Job { request, .. } in jobs {
        for (op, later) in request.ops.iter().zip((0..request.ops.len() as u32).rev()) {
            let mut op = op.clone();
            // A check must not cancel the operations of the next request.
            op.set_dependent(later.min(op.dependent().unwrap_or(0)));
            ops.push(op);
        }
    }
    Request::new(ops)
}
