//! Lets another store serve the clients of one that can't keep up with its logs.
//!
//! Such a store could forward writes, but its own reads would wait, and its directory may be
//! outdated. So it sends each request as a whole: [`Body::Relay`], and then the request. The other
//! store executes that as if it came from a client of its own. Scripts travel the same way.
//! Without a request, the other store answers once its directory is up to date.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::forward::Call;
use raftstore::{RegionId, StoreId};

use super::Router;
use super::jobs::{Job, Stage};
use crate::command::Request;
use crate::command::answer::Answer;
use crate::command::body::Body;
use crate::machine::callback::KvCallback;
use crate::service::context::courier::invalid;

impl Router {
    /// Returns the job if this store should do it itself.
    #[inline]
    pub(super) fn relay(self: &Arc<Self>, job: Job) -> Option<Job> {
        // A piece of a survey would lose its range.
        let may_go = |_: &StoreId| job.stage == Stage::Origin && job.within.is_none();
        let Some(store) = self.context.deputy().filter(may_go) else { return Some(job) };
        let Ok(request) = job.request.encode() else { return Some(job) };

        let (router, deadline) = (Arc::clone(self), job.deadline);
        let callback = KvCallback::new(move |answer: Answer| match answer {
            Ok(response) => job.callback.answer(Ok(response)),
            Err(why) => router.retry(job, why, Router::begin),
        });
        self.send_relayed(store, &request, deadline, callback);
        None
    }

    pub(crate) fn send_relayed(
        &self,
        to: StoreId,
        body: &[u8],
        deadline: Duration,
        callback: KvCallback,
    ) {
        let body = [&[Body::Relay as u8], body].concat().into();
        // The other store should say that nothing was done, before this one gives up.
        let deadline = deadline + self.context.timing.reply;
        self.context
            .forwarder
            .route(Call::new(RegionId::FIRST, body, callback, deadline), Some(to));
    }

    pub(crate) fn serve_relayed(self: &Arc<Self>, request: &Bytes, callback: KvCallback) {
        if request.is_empty() {
            return self.catch_up(callback);
        }
        match Request::decode(request) {
            Ok(request) => self.begin(Job { stage: Stage::Deputy, ..self.job(request, callback) }),
            Err(why) => callback.answer(Err(invalid(why))),
        }
    }
}
