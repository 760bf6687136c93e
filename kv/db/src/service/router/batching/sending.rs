//! The client's side of a batch: a request waits for room in a window, and goes to a batcher.

use std::sync::Arc;
use std::time::Duration;

use raftstore::{Refusal, RegionId, StoreId};

use crate::command::Op;
use crate::command::answer::Answer;
use crate::command::body::Body;
use crate::service::router::Router;
use crate::service::router::jobs::{Job, Stage};
use crate::service::task::Reply;

/// A visit to a region costs about as much as this many keys, and a key as this many bytes.
const REGION_KEYS: usize = 3;
const KEY_BYTES: usize = 2048;

/// A request of up to this weight doesn't wait behind long pipelines.
const LIGHT_KEYS: usize = 128;

impl Router {
    pub(in crate::service::router) async fn ask_batcher(
        self: &Arc<Self>,
        job: &mut Job,
        mut regions: Vec<RegionId>,
    ) -> Answer {
        regions.sort_unstable();
        regions.dedup();
        // Its locks would keep the keys of healthy regions waiting too.
        if self.context.is_any_down(regions.iter().copied()) {
            return Err(Refusal::Timeout.into());
        }
        // The timeout of the store that has relayed it is running already.
        if job.stage == Stage::Deputy {
            return self.send_to_batcher(job, &regions).await;
        }

        let bytes: usize = job.request.ops.iter().map(Op::bytes).sum();
        let weight = job.request.ops.len() + REGION_KEYS * regions.len() + bytes / KEY_BYTES;
        let (at, now) = (usize::from(weight > LIGHT_KEYS), self.context.now());
        let turn = Reply::of(|turn| self.take_turns(|it| it.windows[at].add(turn, weight, now)));
        let (slot, waited) = turn.await;
        job.deadline += waited;

        let answer = self.send_to_batcher(job, &regions).await;
        self.take_turns(|it| it.windows[at].free(slot));
        answer
    }

    pub(crate) fn queueing_delay(&self) -> Duration {
        let (now, [light, heavy]) = (self.context.now(), &self.batching.lock().windows);
        light.delay(now).max(heavy.delay(now))
    }

    async fn send_to_batcher(&self, job: &mut Job, regions: &[RegionId]) -> Answer {
        let other = self.batcher_for(regions).filter(|_| !job.is_handed_back);
        let to = (other.unwrap_or(self.context.store()), regions[0]);

        let answer = self.delegate(Body::ForBatch, to, &job.request.encode()?, job.deadline).await;
        job.is_handed_back |= answer.is_err();
        answer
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

        let health = context.health().lock();
        let store = if has_vote { preferred } else { health.leader(regions[0], now)? };
        let is_fit = health.can_serve(store, now)
            && !health.is_slow(store)
            && !health.is_pending(store, RegionId::FIRST, now);
        is_fit.then_some(store)
    }
}
