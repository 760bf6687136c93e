//! Runs each procedure of the service as a *task*, without a runtime, a queue or a thread.
//!
//! Three rules keep the order of events, so the simulator runs a task as it is:
//!
//! 1. A request leaves when it is made, not when its [`Reply`] is awaited.
//! 2. A task runs at once, and resumes inside the callback that wakes it, on that thread. So like a
//!    callback, it must not block, and can't rely on its thread.
//! 3. Nothing cancels a task or a request. A lock that comes after its timeout must still be released.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_channel::oneshot;
use parking_lot::Mutex;
use raftstore::Unknown;

use crate::command::Response;
use crate::command::answer::{Answer, Error};
use crate::machine::callback::KvCallback;

/// Runs a procedure up to its first wait.
pub(crate) fn spawn(procedure: impl Future<Output = ()> + Send + 'static) {
    Arc::new(Task { procedure: Mutex::new(Some(Box::pin(procedure))), wakes: 0.into() }).wake();
}

/// Runs a procedure that goes on even if its result is no longer awaited.
pub(crate) fn start<T: Send + 'static>(
    procedure: impl Future<Output = T> + Send + 'static,
) -> Reply<T> {
    Reply::of(|done| spawn(async move { done.send(procedure.await) }))
}

/// Runs a procedure, and answers a client with its result.
pub(crate) fn answer<T: 'static>(
    callback: KvCallback<T>,
    procedure: impl Future<Output = Result<T, Failure>> + Send + 'static,
) {
    let client = Client::new(callback);
    spawn(async move { client.answer(procedure.await) });
}

/// Waits for the answers to several requests.
pub(crate) async fn all<T>(replies: Vec<Reply<T>>) -> Vec<T> {
    let mut answers = Vec::with_capacity(replies.len());
    for reply in replies {
        answers.push(reply.await);
    }
    answers
}

/// Like [`all`], but fails with the first error once all answers are there.
pub(crate) async fn try_all(replies: Vec<Reply>) -> Answer<Vec<Response>> {
    all(replies).await.into_iter().collect()
}

/// An error, with a sentence about its cause for Redis clients.
pub(crate) struct Failure(pub(crate) Error, pub(crate) Option<String>);

impl<E: Into<Error>> From<E> for Failure {
    fn from(why: E) -> Failure {
        Failure(why.into(), None)
    }
}

/// The callback that a task owes an answer. It also gets one if the task is dropped.
pub(crate) struct Client<T = Response>(Option<KvCallback<T>>);

impl<T> Client<T> {
    pub(crate) fn new(callback: KvCallback<T>) -> Client<T> {
        Client(Some(callback))
    }

    pub(crate) fn answer(self, result: Result<T, Failure>) {
        match result {
            Ok(result) => self.into_callback().answer(Ok(result)),
            Err(Failure(why, cause)) => self.into_callback().fail(why, cause),
        }
    }

    pub(crate) fn into_callback(mut self) -> KvCallback<T> {
        self.0.take().expect("only this method and the drop take it")
    }
}

impl<T> Drop for Client<T> {
    fn drop(&mut self) {
        // During a panic, the callback answers by itself, and guards against a second one.
        if let Some(callback) = self.0.take().filter(|_| !std::thread::panicking()) {
            callback.answer(Err(Unknown::ShuttingDown.into()));
        }
    }
}

/// The result of something that is already under way. Dropping it only ignores that result.
pub(crate) struct Reply<T = Answer>(Option<oneshot::Receiver<T>>);

/// Completes a [`Reply`]. If it is dropped instead, so is a task that waits for nothing else.
pub(crate) struct Done<T>(oneshot::Sender<T>);

impl<T> Reply<T> {
    pub(crate) fn of(start: impl FnOnce(Done<T>)) -> Reply<T> {
        let (sender, receiver) = oneshot::channel();
        start(Done(sender));
        Reply(Some(receiver))
    }
}

impl<T: Send + 'static> Reply<Answer<T>> {
    /// Calls a function that takes a callback.
    pub(crate) fn to(start: impl FnOnce(KvCallback<T>)) -> Reply<Answer<T>> {
        Reply::of(|done| start(KvCallback::new(|answer| done.send(answer))))
    }
}

impl<T> Done<T> {
    pub(crate) fn send(self, result: T) {
        drop(self.0.send(result));
    }
}

impl<T> Future for Reply<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        match self.0.as_mut().map(|receiver| Pin::new(receiver).poll(context)) {
            Some(Poll::Ready(Ok(result))) => return Poll::Ready(result),
            // The receiver may still have the waker, which would keep the task alive.
            Some(Poll::Ready(Err(oneshot::Canceled))) => self.0 = None,
            Some(Poll::Pending) | None => {}
        }
        Poll::Pending
    }
}

/// Only the replies that it awaits keep it alive.
struct Task {
    procedure: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    /// The wakes that no poll has followed yet. The thread that raises this from 0 polls until it is
    /// 0 again, so a wake during a poll neither waits nor gets lost.
    wakes: AtomicUsize,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.wakes.fetch_add(1, Ordering::AcqRel) > 0 {
            return;
        }

        let waker = Waker::from(Arc::clone(&self));
        let context = &mut Context::from_waker(&waker);
        let mut seen = 1;
        while seen > 0 {
            self.procedure.lock().take_if(|it| it.as_mut().poll(context).is_ready());
            seen = self.wakes.fetch_sub(seen, Ordering::AcqRel) - seen;
        }
    }
}

#[cfg(test)]
mod tests;
