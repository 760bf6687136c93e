//! The batcher's side of a batch: it joins the requests, runs their transaction, and answers each.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::{Refusal, RegionId};

use super::batcher::{Batch, BatchId, Member};
use super::sharing::{Party, Sharing, divide};
use crate::command::answer::{Answer, Error};
use crate::command::body::Body;
use crate::command::{Op, Request, Response};
use crate::engine::rows::ledger;
use crate::machine::callback::KvCallback;
use crate::service::context::courier::invalid;
use crate::service::router::Router;
use crate::service::router::cut::Map;
use crate::service::router::driver::{Outcome, Run};
use crate::service::router::jobs::{Job, Setback, Stage};
use crate::service::router::transaction::{Purpose, Transaction};
use crate::service::task::{self, Done, Reply};

/// A request in the batcher, and the task that waits for its batch.
pub(super) struct Waiting {
    request: Request,
    deadline: Duration,
    pub(super) lot: Done<Lot>,
}

/// What has become of a request in the batcher. With all but an answer, it has had no effect.
pub(super) enum Lot {
    Answered(Answer),
    /// Some request has made its batch fail, so it tries again in smaller company.
    Divided(Party),
    Aborted(Error),
    Expired(Error),
}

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
        let (router, job) =
            (Arc::clone(self), Job { deadline, must_lock: true, stage, ..self.job(request) });
        task::answer(callback, async move { router.persist(job).await });
    }

    /// Waits for the batch of a request for keys, each of which is in the region at its position.
    pub(in crate::service::router) async fn join_batch(
        self: &Arc<Self>,
        job: &mut Job,
        regions: &[RegionId],
        mut sharing: Sharing,
    ) -> Result<Response, Setback> {
        let mut distinct = regions.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        if self.context.deputy().is_some()
            || self.context.is_any_out_of_reach(distinct.iter().copied())
        {
            // The client's store may have a better view.
            return Err(Setback::Final(Refusal::Timeout.into()));
        }

        let Request { ops, session, .. } = &job.request;
        let keys = self.context.with_latest(|directory| {
            let key = |(op, id): (&Op, &RegionId)| {
                Some((ledger::hash(op.key()?), Arc::clone(directory.row(*id)?)))
            };
            ops.iter().zip(regions).map(key).collect()
        });
        let Some(keys) = keys else { return Err(Refusal::Lagging.into()) };

        // A lock only has room for one session.
        let (is_alone, bytes) = (session.is_some(), ops.iter().map(Op::bytes).sum());
        let lot = Reply::of(|lot| {
            let request = Waiting { request: job.request.clone(), deadline: job.deadline, lot };
            self.take_turns(|it| {
                let (lane, deadline) = (it.speeds.lane(&distinct), job.deadline);
                it.batcher.add(Member { keys, bytes, deadline, is_alone, sharing, lane, request });
            });
        });

        let setback = match lot.await {
            Lot::Answered(answer) => return answer.map_err(|why| Setback::Final(why.into())),
            Lot::Divided(party) => {
                sharing.party = party;
                Setback::Changed
            }
            Lot::Aborted(why) => {
                sharing.failures = sharing.failures.saturating_add(1);
                why.into()
            }
            Lot::Expired(why) => why.into(),
        };
        job.stage = Stage::Batcher(sharing);
        Err(setback)
    }

    pub(super) async fn run_batch(self: Arc<Self>, batch: Batch<Waiting>) {
        let Batch { id, requests: members, has_same_keys, .. } = batch;
        let (deadline, is_shared) = (members[members.len() - 1].deadline, members.len() > 1);
        let (requests, lots): (Vec<_>, Vec<_>) =
            members.into_iter().map(|it| (it.request, it.lot)).unzip();
        let sizes: Vec<usize> = requests.iter().map(|request| request.ops.len()).collect();

        let request = join(requests);
        let (home, shares) = self.context.with_latest(|directory| {
            let smallest = request.ops[..sizes[0]].iter().filter_map(Op::key).min();
            let home = Map(directory).region_of(smallest.expect("a member has keys"));
            (home.id, Map(directory).cut(&request.ops, None))
        });
        let generation = self.generations.lock().get(&home).copied().unwrap_or(0);
        let transaction = Transaction::new(request, Purpose::Request, shares);
        let transaction = transaction.following_splits().at_once(home, generation);

        let mut run =
            Run::new(if is_shared { transaction.shared() } else { transaction }, deadline);
        run.batch = Some((id, is_shared && !has_same_keys));
        let outcome = self.drive(run).await;

        self.take_turns(|it| it.batcher.on_answered(id));
        lots.into_iter().zip(share_out(id, outcome, &sizes)).for_each(|(to, lot)| to.send(lot));
    }
}

/// Returns the lot of each request of a batch, which has this many operations.
fn share_out(id: BatchId, outcome: Outcome, sizes: &[usize]) -> Vec<Lot> {
    let is_shared = sizes.len() > 1;
    let is_one_to_blame = match &outcome {
        Ok(Ok(response)) => response.results.iter().any(|it| it.exceeded().is_some()),
        Ok(Err(_)) => false,
        Err(why) => why.is_final(),
    };

    match outcome {
        _ if is_shared && is_one_to_blame => divide(id, sizes).map(Lot::Divided).collect(),
        Ok(Ok(Response { results })) if is_shared => {
            let mut results = results.into_iter();
            let own = |size: &usize| Response { results: results.by_ref().take(*size).collect() };
            sizes.iter().map(own).map(Ok).map(Lot::Answered).collect()
        }
        // A session returns what it has kept, whatever the operations are now.
        Ok(Ok(response)) => vec![Lot::Answered(Ok(response))],
        Ok(Err(why)) => sizes.iter().map(|_| Lot::Answered(Err(why.clone()))).collect(),
        Err(why) => sizes.iter().map(|_| Lot::Aborted(why.clone())).collect(),
    }
}

/// Returns one request that does what these do in turn. It has no effect if its response is full.
fn join(mut requests: Vec<Request>) -> Request {
    if requests.len() == 1 {
        return requests.remove(0);
    }

    let mut ops = Vec::with_capacity(requests.iter().map(|request| request.ops.len()).sum());
    for request in requests {
        for (later, mut op) in (0..request.ops.len() as u32).rev().zip(request.ops) {
            // A check must not cancel the operations of the next request.
            op.set_dependent(later.min(op.dependent().unwrap_or(0)));
            ops.push(op);
        }
    }
    Request::new(ops)
}

#[cfg(test)]
mod tests {
    use raftstore::Unknown;

    use super::*;

    /// Any other lot would make a request run again, although it may have taken effect.
    #[test]
    fn each_request_is_told_that_the_outcome_of_its_batch_is_unknown() {
        let unknown = Err(Error::Unknown(Unknown::Deadline));
        let is_told = |lot: &Lot| matches!(lot, Lot::Answered(it) if *it == unknown);
        for sizes in [&[2][..], &[2, 1, 3]] {
            let lots = share_out(BatchId::default(), Ok(unknown.clone()), sizes);
            assert_eq!(lots.iter().map(is_told).collect::<Vec<_>>(), vec![true; sizes.len()]);
        }
    }
}
