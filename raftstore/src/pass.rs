//! Lets a thread hand over the work of one pass together.
//!
//! A thread that handles many requests in a row would otherwise make a system call for each packet
//! that it sends, and wake the ready loop for each proposal. During a [`Pass`], both are only queued.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::sync::Arc;

/// Something that holds queued work.
pub(crate) trait Flush: 'static {
    /// Hands that work over, without blocking.
    fn flush(&self);
}

thread_local! {
    /// `None` outside of a pass.
    static DUE: RefCell<Option<Vec<Arc<dyn Flush>>>> = const { RefCell::new(None) };
}

/// While this exists, the packets, proposals and reads of its thread may wait for it to be dropped.
/// The thread must not wait for their outcome meanwhile. If passes nest, the outer one counts.
#[derive(Debug)]
#[must_use = "the pass ends when this is dropped"]
pub struct Pass {
    is_outermost: bool,
    on_this_thread: PhantomData<*const ()>,
}

impl Pass {
    pub fn begin() -> Pass {
        let is_outermost = DUE.with_borrow(Option::is_none);
        if is_outermost {
            DUE.set(Some(Vec::new()));
        }
        Pass { is_outermost, on_this_thread: PhantomData }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        if self.is_outermost {
            DUE.take().into_iter().flatten().for_each(|it| it.flush());
        }
    }
}

/// Flushes at the end of this thread's pass, or now if there is none.
pub(crate) fn flush_soon(it: &Arc<impl Flush>) {
    let defer = |due: &RefCell<Option<Vec<Arc<dyn Flush>>>>| {
        let Some(due) = &mut *due.borrow_mut() else { return false };
        if !due.iter().any(|other| std::ptr::addr_eq(Arc::as_ptr(other), Arc::as_ptr(it))) {
            due.push(Arc::clone(it) as _);
        }
        true
    };
    if DUE.try_with(defer) != Ok(true) {
        it.flush();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    impl Flush for AtomicU32 {
        fn flush(&self) {
            self.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn each_is_flushed_once_when_the_outer_pass_ends() {
        let both = [0, 0].map(|count| Arc::new(AtomicU32::new(count)));
        let counts = || both.each_ref().map(|count| count.load(Ordering::Relaxed));

        let outer = Pass::begin();
        for _ in 0..2 {
            let _inner = Pass::begin();
            both.iter().for_each(flush_soon);
        }
        assert_eq!(counts(), [0, 0]);
        drop(outer);
        assert_eq!(counts(), [1, 1]);

        flush_soon(&both[0]);
        assert_eq!(counts(), [2, 1]);
    }
}
