//! Wakes the application's tasks, and lets a thread wait for a future.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use crossbeam::sync::{Parker, Unparker};

/// Wakes a task. A waker that panics doesn't end the store's thread, on which other tasks depend.
pub(crate) fn wake(waker: Waker) {
    // The panic hook has already reported it.
    let _ = catch_unwind(AssertUnwindSafe(|| waker.wake()));
}

/// Blocks this thread until the future completes.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let parker = Parker::new();
    let waker = Waker::from(Arc::new(Unpark(parker.unparker().clone())));

    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => parker.park(),
        }
    }
}

struct Unpark(Unparker);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
