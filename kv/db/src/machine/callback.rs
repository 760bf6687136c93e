//! Callbacks for clients that are waiting for a result.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crossbeam::channel::Receiver;
use raftstore::{Refusal, Unknown};

use super::query::LazyAnswer;
pub use super::query::Query;
use crate::command::Response;
use crate::command::answer::{Answer, Error};

/// Returns a result to a client. This happens on one of the store's threads, so it must not block.
/// A panic on such a thread ends the store.
///
/// Every client must get exactly one result. Calling a callback consumes it, so it can't happen
/// twice. If a callback is dropped without being called, debug builds panic, while release builds
/// tell the client [`Unknown::LeaderLost`], which is always true.
///
/// ```
/// use kv_db::{KvCallback, Response};
/// let (callback, receiver) = KvCallback::pair();
/// callback.answer(Ok(Response::default()));
/// assert_eq!(receiver.recv(), Ok(Ok(Response::default())));
/// ```
pub struct KvCallback<T = Response> {
    reply: Option<Box<dyn FnOnce(LazyAnswer<T>) + Send>>,
    /// Its owner stops waiting by itself, as the Redis server does, so the service needn't time it.
    pub(crate) has_deadline: bool,
}

impl<T> KvCallback<T> {
    pub fn new(reply: impl FnOnce(Answer<T>) + Send + 'static) -> KvCallback<T> {
        let reply = move |answer: LazyAnswer<T>| match answer.settle() {
            Ok((answer, _)) => reply(answer),
            Err(again) => again(KvCallback::new(reply)),
        };
        KvCallback { reply: Some(Box::new(reply)), has_deadline: false }
    }

    /// Creates a callback whose owner may have to execute a read, and keeps a deadline of its own.
    pub fn deferred(reply: impl FnOnce(LazyAnswer<T>) + Send + 'static) -> KvCallback<T> {
        KvCallback { reply: Some(Box::new(reply)), has_deadline: true }
    }

    #[doc(alias = "Done")]
    pub fn answer(self, answer: Answer<T>) {
        self.reply(LazyAnswer::Ready(answer));
    }

    /// Answers with an error. Only Redis clients learn its `cause`.
    pub(crate) fn fail(self, why: Error, cause: Option<String>) {
        match cause {
            Some(cause) => self.reply(LazyAnswer::Explained(why, cause)),
            None => self.answer(Err(why)),
        }
    }

    pub(super) fn reply(mut self, answer: LazyAnswer<T>) {
        if let Some(reply) = self.reply.take() {
            reply(answer);
        }
    }
}

impl<T: Send + 'static> KvCallback<T> {
    /// Returns a callback, and a channel for waiting until it is called.
    #[must_use]
    pub fn pair() -> (KvCallback<T>, Receiver<Answer<T>>) {
        let (sender, receiver) = crossbeam::channel::bounded(1);
        // It's fine if the receiver was dropped.
        let reply = move |answer| drop(sender.send(answer));
        (KvCallback::new(reply), receiver)
    }
}

impl<T> fmt::Debug for KvCallback<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KvCallback")
    }
}

impl<T> Drop for KvCallback<T> {
    fn drop(&mut self) {
        let Some(reply) = self.reply.take() else { return };
        let reply = || reply(LazyAnswer::Ready(Err(Error::Unknown(Unknown::LeaderLost))));
        if std::thread::panicking() {
            // A second panic would abort the process if it left this function.
            return drop(catch_unwind(AssertUnwindSafe(reply)));
        }

        debug_assert!(false, "every callback is answered exactly once, this one was dropped");
        reply();
    }
}

impl<T: 'static> raftstore::Callback for KvCallback<T> {
    fn refuse(self, why: Refusal) {
        self.answer(Err(why.into()));
    }

    fn unknown(self, why: Unknown) {
        self.answer(Err(why.into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_arrives() {
        let (callback, receiver) = KvCallback::<Response>::pair();
        raftstore::Callback::refuse(callback, Refusal::Busy);
        assert_eq!(receiver.try_recv(), Ok(Err(Refusal::Busy.into())));
        let (callback, receiver) = KvCallback::<Response>::pair();
        raftstore::Callback::unknown(callback, Unknown::Deadline);
        assert_eq!(receiver.try_recv(), Ok(Err(Unknown::Deadline.into())));
    }

    #[test]
    fn the_receiver_may_be_dropped() {
        let (callback, receiver) = KvCallback::<Response>::pair();
        drop(receiver);
        callback.answer(Ok(Response::default()));
    }

    /// K3: a missing call must not go unnoticed.
    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "answered exactly once")]
    fn k3_dropping_a_callback_unanswered_panics() {
        drop(KvCallback::<Response>::new(|_| {}));
    }

    /// K3: during a panic, there must not be a second one, and the client must still get a result.
    #[test]
    fn k3_a_callback_dropped_by_a_panic_answers_unknown() {
        let (callback, receiver) = KvCallback::<Response>::pair();
        let unwound = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let _held = callback;
            panic!("something else");
        }));
        assert!(unwound.is_err());
        assert_eq!(receiver.try_recv(), Ok(Err(Unknown::LeaderLost.into())));
    }
}
