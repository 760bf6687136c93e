//! The batcher's side of a batch: it joins the requests, runs their transaction, and answers each.

use std::sync::Arc;

use bytes::Bytes;
use raftstore::{Refusal, RegionId};

use super::batcher::{Batch, Member};
use crate::command::body::ForBatch;
use crate::command::{Op, Request, Response};
use crate::engine::rows::ledger;
use crate::machine::callback::KvCallback;
use crate::service::context::courier::invalid;
use crate::service::router::Router;
use crate::service::router::cut::Map;
use crate::service::router::driver::{Outcome, Run};
use crate::service::router::jobs::{Job, Stage};
use crate::service::router::transaction::{Purpose, Transaction};

/// How many batches a request shares with others, before it runs alone.
const BATCHES_MAX: u8 = 2;

impl Router {
    /// Executes a request that has been sent to this store as its batcher.
    pub(crate) fn serve_for_batch(self: &Arc<Self>, body: &Bytes, callback: KvCallback) {
        let Some(callback) = self.leader.pass_fences(body, callback) else { return };
        let decode =
            |it: ForBatch<'_>| Ok((it.time_left, Request::decode(&body.slice_ref(it.request))?));
        let (time_left, request) = match ForBatch::decode(body).and_then(decode) {
            Ok(decoded) => decoded,
            Err(why) => return callback.answer(Err(invalid(why))),
        };

        let job = self.job(request, callback);
        let deadline = job.deadline.min(self.context.now() + time_left);
        self.attempt(Job {
            deadline,
            must_lock: true,
            stage: Stage::Batcher { batches_left: BATCHES_MAX },
            ..job
        });
    }

    /// Queues a request for keys, each of which is in the region at its position.
    pub(in crate::service::router) fn add_to_batch(
        self: &Arc<Self>,
        job: Job,
        regions: &[RegionId],
        batches_left: u8,
    ) {
        let mut distinct = regions.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        if self.context.is_any_down(distinct) {
            return self.on_error(job, Refusal::Timeout.into());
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
        let is_alone = batches_left == 0 || session.is_some();
        let bytes = ops.iter().map(Op::bytes).sum();
        let member = Member { keys, bytes, deadline: job.deadline, is_alone, request: job };
        self.take_turns(|it| it.batcher.add(member));
    }

    pub(super) fn run_batch(self: &Arc<Self>, Batch { id, requests: jobs, .. }: Batch<Job>) {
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
                jobs.into_iter().for_each(|job| {
                    self.attempt(Job { stage: Stage::Batcher { batches_left: 0 }, ..job })
                });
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
                for mut job in jobs {
                    if let Stage::Batcher { batches_left } = &mut job.stage {
                        *batches_left = batches_left.saturating_sub(1);
                    }
                    self.on_error(job, why.clone());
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
