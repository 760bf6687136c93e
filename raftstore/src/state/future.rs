//! The future of a command or a read, and the slot through which it gets its result.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::{fmt, mem, panic};

use parking_lot::Mutex;

use super::ReplicaError;

/// The result of a command or a read that has been submitted. It works on any runtime.
///
/// The request runs whether or not the future is polled. **Dropping the future doesn't cancel a
/// command**: it may still take effect, as after [`ReplicaError::Unknown`]. A read whose future was
/// dropped doesn't call its closure, unless that has already begun.
///
/// The waker is called on one of the store's threads, so it must not block.
///
/// # Panics
///
/// Polling panics after the future has completed, or if the closure of a read has panicked.
#[must_use = "the request runs anyway, but only the future tells whether it succeeded"]
pub struct ReplicaFuture<T>(Arc<Slot<T>>);

/// Keeps the first outcome of a request, and ignores all later ones.
///
/// Wakers and outcomes are neither called nor dropped under the lock, since that runs the
/// application's code, which may poll or drop the future.
pub(super) struct Slot<T>(Mutex<Stage<T>>);

enum Stage<T> {
    Waiting(Option<Waker>),
    Ready(Outcome<T>),
    /// The future has completed, or was dropped.
    Closed,
}

pub(super) enum Outcome<T> {
    Done(Result<T, ReplicaError>),
    Panicked(Box<dyn Any + Send>),
}

impl<T> ReplicaFuture<T> {
    pub(super) fn new() -> (ReplicaFuture<T>, Arc<Slot<T>>) {
        let slot = Arc::new(Slot(Mutex::new(Stage::Waiting(None))));
        (ReplicaFuture(Arc::clone(&slot)), slot)
    }
}

impl<T> Future for ReplicaFuture<T> {
    type Output = Result<T, ReplicaError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let waker = context.waker().clone();
        let mut stage = self.0.0.lock();
        let next = match *stage {
            Stage::Waiting(_) => Stage::Waiting(Some(waker)),
            Stage::Ready(_) | Stage::Closed => Stage::Closed,
        };
        let previous = mem::replace(&mut *stage, next);
        drop(stage);

        match previous {
            Stage::Waiting(_) => Poll::Pending,
            Stage::Ready(Outcome::Done(result)) => Poll::Ready(result),
            Stage::Ready(Outcome::Panicked(payload)) => panic::resume_unwind(payload),
            Stage::Closed => panic!("a `ReplicaFuture` was polled after it had completed"),
        }
    }
}

impl<T> Drop for ReplicaFuture<T> {
    fn drop(&mut self) {
        // The store may keep the slot for a while, but not the task that the waker refers to.
        let previous = mem::replace(&mut *self.0.0.lock(), Stage::Closed);
        drop(previous);
    }
}

impl<T> fmt::Debug for ReplicaFuture<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaFuture").finish_non_exhaustive()
    }
}

impl<T> Slot<T> {
    pub(super) fn is_waiting(&self) -> bool {
        matches!(*self.0.lock(), Stage::Waiting(_))
    }

    /// Completes the future, unless it already has an outcome or was dropped.
    pub(super) fn fill(&self, outcome: Outcome<T>) {
        let mut stage = self.0.lock();
        let Stage::Waiting(waker) = &mut *stage else { return drop(stage) };
        let waker = waker.take();
        *stage = Stage::Ready(outcome);
        drop(stage);

        waker.into_iter().for_each(crate::task::wake);
    }
}
