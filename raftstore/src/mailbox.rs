//! A crossbeam queue with limits on the total size of its items.
//!
//! Most threads wait for one of these queues, and drain it completely whenever they wake up. Under
//! load, this means fewer wakeups and larger batches, without adding any delay. A channel alone
//! won't do: there are limits in bytes and per kind of item, and the consumer must be able to close
//! the queue and still answer every item that was accepted.

use std::convert::Infallible;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crossbeam::channel::{self, Receiver, RecvTimeoutError, Sender};
use crossbeam::queue::SegQueue;
use crossbeam::sync::{Parker, Unparker};
use parking_lot::{Mutex, RwLock};

use crate::pass::{Flush, flush_soon};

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

struct Queued<T> {
    item: T,
    lane: usize,
    weight: usize,
}

pub(crate) struct Queue<T> {
    items: SegQueue<Queued<T>>,
    weights: [AtomicUsize; LANES],
    limits: [usize; LANES],
    /// `None` once the queue is closed. Producers share this lock, so no item arrives after that.
    open: RwLock<Option<Sender<Infallible>>>,
    /// Disconnects when the queue is closed, see [`Queue::sleep`].
    closed: Receiver<Infallible>,
    /// Consumers can take turns, and the one that waits holds this lock.
    parker: Mutex<Parker>,
    unparker: Arc<Unparker>,
}

impl Flush for Unparker {
    fn flush(&self) {
        self.unpark();
    }
}

impl<T> Queue<T> {
    pub(crate) fn new(limits: [usize; LANES]) -> Queue<T> {
        let (open, closed) = channel::bounded(0);
        let parker = Parker::new();
        Queue {
            items: SegQueue::new(),
            weights: Default::default(),
            limits,
            open: RwLock::new(Some(open)),
            closed,
            unparker: Arc::new(parker.unparker().clone()),
            parker: Mutex::new(parker),
        }
    }

    /// Adds an item, ignoring the limits.
    pub(crate) fn push(&self, item: T) -> Result<(), Refused<T>> {
        self.offer(item, LANES, 0)
    }

    /// Adds an item unless its lane is full. The last one may exceed the limit, so that an empty
    /// queue accepts anything.
    pub(crate) fn offer(&self, item: T, lane: usize, weight: usize) -> Result<(), Refused<T>> {
        let open = self.open.read();
        if open.is_none() {
            return Err(Refused::Closed(item));
        }
        if let Some(&limit) = self.limits.get(lane) {
            let add = |total| (total < limit).then(|| total + weight);
            if self.weights[lane].fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
                return Err(Refused::Full(item));
            }
        }

        self.items.push(Queued { item, lane, weight });
        drop(open);
        flush_soon(&self.unparker);
        Ok(())
    }

    /// Waits for items, and moves all of them to `items`.
    pub(crate) fn take(&self, items: &mut Vec<T>, deadline: Option<Instant>) -> Woken {
        debug_assert!(items.is_empty(), "the previous batch has been processed");
        let woken = self.wait(deadline);
        if woken == Woken::Items {
            self.take_more(items);
        }
        woken
    }

    /// Waits for items without taking any. If several threads do this, they wait one after the
    /// other, so the deadline only holds for the first.
    pub(crate) fn wait(&self, deadline: Option<Instant>) -> Woken {
        if !self.items.is_empty() {
            return Woken::Items;
        }

        let parker = self.parker.lock();
        loop {
            // In this order, since the last item may arrive just before the queue is closed.
            let is_closed = self.is_closed();
            if !self.items.is_empty() {
                return Woken::Items;
            }
            match deadline {
                _ if is_closed => return Woken::Closed,
                Some(deadline) if Instant::now() >= deadline => return Woken::Timeout,
                Some(deadline) => parker.park_deadline(deadline),
                None => parker.park(),
            }
        }
    }

    /// Moves the items that are there now to `items`, so fast producers can't hold the caller.
    pub(crate) fn take_more(&self, items: &mut Vec<T>) {
        let count = self.items.len();
        let mut taken = [0; LANES + 1];
        items.reserve(count);
        for Queued { item, lane, weight } in iter::from_fn(|| self.items.pop()).take(count) {
            taken[lane] += weight;
            items.push(item);
        }

        for (total, taken) in self.weights.iter().zip(taken).filter(|(_, taken)| *taken > 0) {
            total.fetch_sub(taken, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.items.is_empty() && !self.is_closed()
    }

    fn is_closed(&self) -> bool {
        self.open.read().is_none()
    }

    /// Closes the queue, but the remaining items can still be taken.
    pub(crate) fn close(&self) {
        *self.open.write() = None;
        self.unparker.unpark();
    }

    /// Waits until the queue is closed, no matter what is in it. Returns false on timeout.
    pub(crate) fn sleep(&self, deadline: Instant) -> bool {
        self.closed.recv_deadline(deadline) == Err(RecvTimeoutError::Disconnected)
    }
}

#[cfg(test)]
mod tests {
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

    /// An item that arrived after the last drain would never be answered.
    #[test]
    fn every_accepted_item_is_there_when_close_returns() {
        for _ in 0..100 {
            let queue = Queue::new([1, 1]);
            std::thread::scope(|scope| {
                let accepted = || (0..10_000).take_while(|n| queue.push(*n).is_ok()).count();
                let producer = scope.spawn(accepted);
                let mut items = Vec::new();
                queue.take(&mut items, None);

                queue.close();
                queue.take_more(&mut items);
                assert_eq!(items.len(), producer.join().expect("no panic"));
            });
        }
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
