//! Answers the calls that have had no result in time.
//!
//! Most waits of the service end by themselves, with a more specific error. But a proposal waits until
//! an applied entry decides it, which never happens on a leader that is cut off. So the client's
//! callback stays here, and the first of result and deadline takes it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::forward::Host;
use raftstore::{Refusal, Unknown};

use crate::machine::KvMachine;
use crate::machine::callback::KvCallback;

/// What a call may have done by its deadline.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    Read,
    Write,
}

pub(crate) struct Deadlines<T> {
    host: Arc<dyn Host<KvMachine>>,
    timeout: Duration,
    /// Never locked while answering, since a callback may make the next call.
    queue: Arc<Mutex<Queue<T>>>,
}

struct Queue<T> {
    /// Oldest first. An answered call leaves a gap, until it reaches the front.
    calls: VecDeque<Option<Pending<T>>>,
    /// The number of the call at the front.
    first: u64,
}

struct Pending<T> {
    since: Duration,
    access: Access,
    callback: KvCallback<T>,
}

impl<T: 'static> Deadlines<T> {
    pub(crate) fn new(host: &Arc<dyn Host<KvMachine>>, timeout: Duration) -> Deadlines<T> {
        let queue = Arc::new(Mutex::new(Queue { calls: VecDeque::new(), first: 0 }));
        Deadlines { host: Arc::clone(host), timeout, queue }
    }

    /// Gives a call a deadline unless it has one, and returns the callback for its result.
    pub(crate) fn watch(&self, access: Access, callback: KvCallback<T>) -> KvCallback<T> {
        if callback.has_deadline {
            return callback;
        }

        let pending = Pending { since: self.host.now(), access, callback };
        let number = self.queue.lock().push(pending);

        let queue = Arc::clone(&self.queue);
        KvCallback::new(move |answer| {
            let Some(pending) = queue.lock().take(number) else { return };
            pending.callback.answer(answer);
        })
    }

    /// Answers the calls that are late. Time that they may have spent in a queue doesn't count.
    pub(crate) fn tick(&self, queueing_delay: Duration) {
        let Some(cutoff) = self.host.now().checked_sub(self.timeout + queueing_delay) else {
            return;
        };
        loop {
            let Some(late) = self.queue.lock().take_oldest(cutoff) else { return };
            late.callback.answer(Err(match late.access {
                Access::Read => Refusal::Timeout.into(),
                // It may be in a log, and the next leader may commit it.
                Access::Write => Unknown::Deadline.into(),
            }));
        }
    }
}

impl<T> Queue<T> {
    fn push(&mut self, call: Pending<T>) -> u64 {
        let number = self.first + self.calls.len() as u64;
        self.calls.push_back(Some(call));
        number
    }

    fn take(&mut self, number: u64) -> Option<Pending<T>> {
        let call = self.calls.get_mut(number.checked_sub(self.first)? as usize)?.take();
        while self.calls.pop_front_if(|call| call.is_none()).is_some() {
            self.first += 1;
        }
        call
    }

    fn take_oldest(&mut self, cutoff: Duration) -> Option<Pending<T>> {
        let since = self.calls.front()?.as_ref()?.since;
        if since <= cutoff { self.take(self.first) } else { None }
    }
}
