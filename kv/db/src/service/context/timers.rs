//! Lets a task wait for a later tick. Every retry of the service goes through [`Context::pause`].

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::Refusal;

use super::Context;
use crate::command::answer::{Answer, Error};
use crate::service::task::{Done, Reply};

type Sleeper = (Duration, Done<()>);

/// What waits for the first tick after each time. `None` once the store has stopped.
pub(crate) struct Timers(Mutex<Option<Vec<Sleeper>>>);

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

    /// Ends the waits that are over.
    pub(crate) fn tick(&self, now: Duration) {
        let take_due = |all: &mut Vec<_>| all.extract_if(.., |(due, _)| *due <= now).collect();
        let due: Vec<Sleeper> = self.0.lock().as_mut().map(take_due).unwrap_or_default();
        due.into_iter().for_each(|(_, done)| done.send(()));
    }

    /// Ends all waits at once, now and in the future.
    pub(crate) fn stop(&self) {
        let all = self.0.lock().take().unwrap_or_default();
        all.into_iter().for_each(|(_, done)| done.send(()));
    }
}

/// A limit on the wait for one or more replies. `None` once it is over.
pub(crate) struct Timeout(Option<Reply<()>>);

impl Timeout {
    /// Returns `None` unless the reply comes in time. It can then still be awaited.
    pub(crate) async fn wait<T>(&mut self, reply: &mut Reply<T>) -> Option<T> {
        let first = poll_fn(|context| {
            if let Poll::Ready(result) = Pin::new(&mut *reply).poll(context) {
                return Poll::Ready(Some(result));
            }
            self.0.take_if(|sleep| Pin::new(sleep).poll(context).is_ready());
            if self.0.is_none() { Poll::Ready(None) } else { Poll::Pending }
        });
        first.await
    }
}

impl Context {
    /// Ends at the first tick after a pause, or when the store stops.
    pub(crate) fn sleep(&self, pause: Duration) -> Reply<()> {
        Reply::of(|done| {
            let due = self.now() + pause;
            let mut timers = self.timers.0.lock();
            let Some(all) = &mut *timers else { return done.send(()) };

            all.push((due, done));
            drop(timers);
            self.host.wake();
        })
    }

    pub(crate) fn timeout(&self, time: Duration) -> Timeout {
        Timeout(Some(self.sleep(time)))
    }

    /// Waits before the next attempt, after one has failed with `why`. Once the deadline has passed,
    /// that is the error. [`Error::allows_retry`] says whether to come here.
    pub(crate) async fn pause(
        &self,
        why: Error,
        pause: Duration,
        deadline: Duration,
    ) -> Answer<()> {
        if deadline <= self.now() {
            return Err(why);
        }

        self.sleep(pause).await;
        match self.timers.is_stopped() {
            false => Ok(()),
            // A refusal would claim that no attempt has had an effect.
            true if why.is_unknown() => Err(why),
            true => Err(Refusal::ShuttingDown.into()),
        }
    }

    /// Returns the time that decides whether a wait is over. Once the store has stopped, all are.
    pub(crate) fn waiting_time(&self) -> Duration {
        if self.timers.is_stopped() { Duration::MAX } else { self.now() }
    }
}
