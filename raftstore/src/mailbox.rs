//! A queue with limits on the total size of its items.
//!
//! Most threads wait for one of these queues, and drain it completely whenever they wake up. Under
//! load, this means less locking, fewer wakeups and larger batches, without adding any delay. An
//! ordinary channel won't do: there are limits in bytes and per kind of item, and the sender wants
//! rejected items back.

use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// An item that wasn't added.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refused<T> {
    Full(T),
    Closed(T),
}

/// Why a thread has woken up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Woken {
    Items,
    Timeout,
    /// Empty, and nothing will be added.
    Closed,
}

/// Number of separate limits (items can also be added without any).
const LANES: usize = 2;

struct QueueState<T> {
    items: Vec<T>,
    weights: [usize; LANES + 1],
    is_closed: bool,
    /// Threads that are asleep.
    asleep: usize,
    /// One of them was already woken up.
    is_waking: bool,
}

pub(crate) struct Queue<T> {
    state: Mutex<QueueState<T>>,
    wake: Condvar,
    /// For closing the queue. Threads in [`Queue::sleep`] aren't interested in items, so they must
    /// not use up the notifications of `wake`.
    closed: Condvar,
    limits: [usize; LANES],
}

impl<T> Queue<T> {
    pub(crate) fn new(limits: [usize; LANES]) -> Queue<T> {
        let state = QueueState {
            items: Vec::new(),
            weights: [0; LANES + 1],
            is_closed: false,
            asleep: 0,
            is_waking: false,
        };
        Queue { state: Mutex::new(state), wake: Condvar::new(), closed: Condvar::new(), limits }
    }

    /// Adds an item, ignoring the limits.
    pub(crate) fn push(&self, item: T) -> Result<(), Refused<T>> {
        self.offer(item, LANES, 0)
    }

    /// Adds an item unless its lane is full. The last one may exceed the limit, so that an empty
    /// queue accepts anything.
    pub(crate) fn offer(&self, item: T, lane: usize, weight: usize) -> Result<(), Refused<T>> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(Refused::Closed(item));
        }
        if self.limits.get(lane).is_some_and(|limit| state.weights[lane] >= *limit) {
            return Err(Refused::Full(item));
        }
        state.weights[lane] += weight;
        state.items.push(item);
        let wake = state.asleep > 0 && !state.is_waking;
        state.is_waking |= wake;
        drop(state);
        if wake {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Waits for items, and moves all of them to `items`.
    pub(crate) fn take(&self, items: &mut Vec<T>, deadline: Option<Instant>) -> Woken {
        debug_assert!(items.is_empty(), "the previous batch has been processed");
        let mut state = self.state.lock();
        let woken = self.wait_locked(&mut state, deadline);
        if woken == Woken::Items {
            std::mem::swap(&mut state.items, items);
            state.weights = [0; LANES + 1];
        }
        woken
    }

    /// Waits for items without taking any. Several threads can do this, but it doesn't
    /// mix with [`Queue::take`].
    pub(crate) fn wait(&self, deadline: Option<Instant>) -> Woken {
        self.wait_locked(&mut self.state.lock(), deadline)
    }

    fn wait_locked(
        &self,
        state: &mut MutexGuard<'_, QueueState<T>>,
        deadline: Option<Instant>,
    ) -> Woken {
        while state.items.is_empty() {
            if state.is_closed {
                return Woken::Closed;
            }
            state.asleep += 1;
            let late = match deadline {
                Some(deadline) => self.wake.wait_until(state, deadline).timed_out(),
                None => {
                    self.wake.wait(state);
                    false
                }
            };
            state.asleep -= 1;
            state.is_waking = false;
            if late && state.items.is_empty() && !state.is_closed {
                return Woken::Timeout;
            }
        }
        Woken::Items
    }

    pub(crate) fn take_more(&self, items: &mut Vec<T>) {
        let mut state = self.state.lock();
        if items.is_empty() {
            std::mem::swap(&mut state.items, items);
        } else {
            items.append(&mut state.items);
        }
        state.weights = [0; LANES + 1];
    }

    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.items.is_empty() && !state.is_closed
    }

    /// Closes the queue, but the remaining items can still be taken.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.wake.notify_all();
        self.closed.notify_all();
    }

    /// Waits until the queue is closed, no matter what is in it. Returns false on timeout.
    pub(crate) fn sleep(&self, deadline: Instant) -> bool {
        let mut state = self.state.lock();
        while !state.is_closed && !self.closed.wait_until(&mut state, deadline).timed_out() {}
        state.is_closed
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_batch_is_taken_in_order() {
        let queue = Queue::new([2, 10]);
        for item in 0..5 {
            queue.push(item).expect("open");
        }
        let mut items = Vec::new();
        assert_eq!(queue.take(&mut items, None), Woken::Items);
        assert_eq!(items, [0, 1, 2, 3, 4]);
        items.clear();
        assert_eq!(queue.take(&mut items, Some(Instant::now())), Woken::Timeout);
    }

    #[test]
    fn each_lane_has_its_own_limit() {
        let queue = Queue::new([2, 10]);
        assert_eq!(queue.offer("large", 1, 100), Ok(()), "one may overrun");
        assert_eq!(queue.offer("more", 1, 1), Err(Refused::Full("more")));
        assert_eq!(queue.offer("a", 0, 1), Ok(()), "the other lane is free");
        assert_eq!(queue.offer("b", 0, 1), Ok(()));
        assert_eq!(queue.offer("c", 0, 1), Err(Refused::Full("c")));
        assert_eq!(queue.push("always"), Ok(()));
        let mut items = Vec::new();
        queue.take(&mut items, None);
        assert_eq!(items, ["large", "a", "b", "always"]);
        assert_eq!(queue.offer("c", 0, 1), Ok(()), "there is room again");
        assert_eq!(queue.wait(None), Woken::Items);
        queue.take_more(&mut items);
        assert_eq!(items.last(), Some(&"c"), "it was still there");
        assert_eq!(queue.offer("d", 0, 2), Ok(()), "and there is room again");
    }

    #[test]
    fn a_closed_queue_is_emptied_first() {
        let queue = Queue::new([1, 1]);
        queue.push(1).expect("open");
        queue.close();
        assert_eq!(queue.push(2), Err(Refused::Closed(2)));
        let mut items = Vec::new();
        assert_eq!(queue.take(&mut items, None), Woken::Items);
        items.clear();
        assert_eq!(queue.take(&mut items, None), Woken::Closed);
        assert!(
            queue.sleep(Instant::now() + Duration::from_secs(60)),
            "a closed queue does not wait"
        );
    }

    #[test]
    fn nothing_is_lost_between_threads() {
        const PRODUCERS: usize = 3;
        const EACH: usize = 20_000;
        let queue = Arc::new(Queue::new([1, 1]));
        let producers: Vec<_> = (0..PRODUCERS)
            .map(|producer| {
                let queue = Arc::clone(&queue);
                std::thread::spawn(move || {
                    for item in 0..EACH {
                        queue.push((producer, item)).expect("open");
                    }
                })
            })
            .collect();
        let (mut next, mut items) = ([0; PRODUCERS], Vec::new());
        while next != [EACH; PRODUCERS] {
            assert_eq!(queue.take(&mut items, None), Woken::Items);
            for (producer, item) in items.drain(..) {
                assert_eq!(item, next[producer], "each producer's items keep their order");
                next[producer] += 1;
            }
        }
        producers.into_iter().for_each(|p| p.join().expect("no panic"));
    }

    /// Sleeping threads only wait for the queue to be closed.
    #[test]
    fn a_sleeping_thread_does_not_take_the_wakeup_of_a_consumer() {
        const ITEMS: usize = 1000;
        let (queue, deadline) = (Queue::new([1, 1]), Instant::now() + Duration::from_secs(60));
        std::thread::scope(|scope| {
            scope.spawn(|| queue.sleep(deadline));
            let consumer = scope.spawn(|| {
                let (mut items, mut taken) = (Vec::new(), 0);
                while taken < ITEMS && queue.wait(Some(deadline)) == Woken::Items {
                    queue.take_more(&mut items);
                    taken += items.drain(..).count();
                }
                taken
            });
            for item in 0..ITEMS {
                queue.push(item).expect("open");
                while !queue.is_idle() && !consumer.is_finished() {
                    std::thread::yield_now();
                }
            }
            assert_eq!(consumer.join().expect("no panic"), ITEMS);
            queue.close();
        });
    }

    #[test]
    fn several_consumers_take_each_item_once() {
        const ITEMS: usize = 50_000;
        let queue = Arc::new(Queue::new([1, 1]));
        let consumers: Vec<_> = (0..3)
            .map(|_| {
                let queue = Arc::clone(&queue);
                std::thread::spawn(move || {
                    let mut items = Vec::new();
                    while queue.wait(None) == Woken::Items {
                        queue.take_more(&mut items);
                    }
                    items
                })
            })
            .collect();
        (0..ITEMS).for_each(|item| queue.push(item).expect("open"));
        queue.close();
        let mut all: Vec<usize> =
            consumers.into_iter().flat_map(|c| c.join().expect("no panic")).collect();
        all.sort_unstable();
        assert!(all.into_iter().eq(0..ITEMS));
    }
}
