//! Runs the application's code on the threads of a store, and lets a thread wait for a future.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use crossbeam::sync::{Parker, Unparker};

thread_local! {
    static IS_STORE_THREAD: Cell<bool> = const { Cell::new(false) };
    static RUNNING_MACHINE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// While this exists, its thread works for a store. A store that stops waits for such threads, so
/// they must not wait for it.
pub(crate) struct StoreThread {
    was_marked: bool,
}

impl StoreThread {
    pub(crate) fn mark() -> StoreThread {
        StoreThread { was_marked: IS_STORE_THREAD.replace(true) }
    }

    pub(crate) fn is_current() -> bool {
        IS_STORE_THREAD.get()
    }
}

impl Drop for StoreThread {
    fn drop(&mut self) {
        IS_STORE_THREAD.set(self.was_marked);
    }
}

/// While this exists, its thread runs the state machine with a given number. That machine can't
/// answer a request meanwhile, so the thread must not wait for one.
pub(crate) struct MachineThread {
    before: Option<u64>,
}

impl MachineThread {
    pub(crate) fn mark(machine: u64) -> MachineThread {
        MachineThread { before: RUNNING_MACHINE.replace(Some(machine)) }
    }

    pub(crate) fn is_current(machine: u64) -> bool {
        RUNNING_MACHINE.get() == Some(machine)
    }
}

impl Drop for MachineThread {
    fn drop(&mut self) {
        RUNNING_MACHINE.set(self.before);
    }
}

/// Runs the application's function `name`. On a store's thread, a panic becomes an error with its
/// message. On the caller's own, as in a simulation, it stays a panic.
#[inline]
pub(crate) fn guard<T>(name: &str, run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        if !StoreThread::is_current() {
            resume_unwind(panic);
        }
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied());
        format!("`{name}` panicked: {}", text.unwrap_or("no message"))
    })
}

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
