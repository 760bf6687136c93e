//! Lets another store serve the clients of one that can't keep up with its logs.
//!
//! Such a store could forward writes, but its own reads would wait, and its directory may be
//! outdated. So it sends each request as a whole: [`Body::Relay`], and then the request. The other
//! store executes that as if it came from a client of its own.

use std::sync::Arc;

use bytes::Bytes;
use raftstore::RegionId;
use raftstore::forward::Call;

use super::Router;
use super::jobs::Job;
use crate::command::Request;
use crate::command::answer::Answer;
use crate::command::body::Body;
use crate::machine::callback::KvCallback;
use crate::service::context::courier::invalid;

impl Router {
    /// Returns the job if this store should do it itself.
    #[inline]
    pub(super) fn relay(self: &Arc<Self>, job: Job) -> Option<Job> {
        let Some(store) = self.context.deputy().filter(|_| !job.is_relayed) else {
            return Some(job);
        };
        let Ok(request) = job.request.encode() else { return Some(job) };
        let body = [&[Body::Relay as u8], &request[..]].concat().into();

        // The other store should say that nothing was done, before this one gives up.
        let deadline = job.deadline + 2 * self.context.lock_wait();
        let router = Arc::clone(self);
        let callback = KvCallback::new(move |answer: Answer| match answer {
            Ok(response) => job.callback.answer(Ok(response)),
            Err(why) => router.retry(job, why, Router::begin),
        });
        self.context
            .forwarder
            .route(Call::new(RegionId::FIRST, body, callback, deadline), Some(store));
        None
    }

    pub(crate) fn serve_relayed(self: &Arc<Self>, body: &Bytes, callback: KvCallback) {
        match Request::decode(&body.slice(1..)) {
            Ok(request) => self.begin(self.job(request, callback).relayed()),
            Err(why) => callback.answer(Err(invalid(why))),
        }
    }
}
