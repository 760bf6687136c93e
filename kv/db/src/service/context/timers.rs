//! Puts work off until a later tick. Every retry of the service goes through [`Context::retry`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::Refusal;

use super::Context;
use crate::command::answer::Error;
use crate::machine::callback::KvCallback;

type Work = Box<dyn FnOnce() + Send>;

/// Work for the first tick after each time. `None` once the store has stopped.
pub(crate) struct Timers(Mutex<Option<Vec<(Duration, Work)>>>);

impl Timers {
    pub(crate) fn new() -> Timers {
        Timers(Mutex::new(Some(Vec::new())))
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.0.lock().is_none()
    }

    pub(crate) fn has_work(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|all| !all.is_empty())
    }

    /// Does the work that is due.
    pub(crate) fn tick(&self, now: Duration) {
        let take_due = |all: &mut Vec<_>| all.extract_if(.., |(due, _)| *due <= now).collect();
        let due: Vec<(Duration, Work)> = self.0.lock().as_mut().map(take_due).unwrap_or_default();
        due.into_iter().for_each(|(_, work)| work());
    }

    /// Does all work at once, now and in the future.
    pub(crate) fn stop(&self) {
        let all = self.0.lock().take().unwrap_or_default();
        all.into_iter().for_each(|(_, work)| work());
    }
}

impl Context {
    /// Runs `work` at the first tick after a pause, or when the store stops.
    pub(crate) fn later(&self, pause: Duration, work: impl FnOnce() + Send + 'static) {
        let due = self.now() + pause;
        let mut timers = self.timers.0.lock();
        let Some(all) = &mut *timers else {
            drop(timers);
            return work();
        };

        all.push((due, Box::new(work)));
        drop(timers);
        self.host.wake();
    }

    /// Calls `again` after a pause, for an attempt that has failed with `why`. Once the deadline has
    /// passed, that is the answer. [`Error::allows_retry`] says whether to come here.
    pub(crate) fn retry<T: 'static>(
        self: &Arc<Self>,
        why: Error,
        pause: Duration,
        deadline: Duration,
        callback: KvCallback<T>,
        again: impl FnOnce(KvCallback<T>) + Send + 'static,
    ) {
        if deadline <= self.now() {
            return callback.answer(Err(why));
        }

        let context = Arc::clone(self);
        self.later(pause, move || match context.timers.is_stopped() {
            false => again(callback),
            // A refusal would claim that no attempt has had an effect.
            true if why.is_unknown() => callback.answer(Err(why)),
            true => callback.answer(Err(Refusal::ShuttingDown.into())),
        });
    }

    /// Returns the time that decides whether a wait is over. Once the store has stopped, all are.
    pub(crate) fn waiting_time(&self) -> Duration {
        if self.timers.is_stopped() { Duration::MAX } else { self.now() }
    }
}
