//! The threads on which a store runs scripts.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam::channel::Sender;
use parking_lot::Mutex;
use raftstore::node::NodeHandle;
use raftstore::platform;

use crate::machine::KvMachine;
use crate::redis::script::{Pace, SourceHash, Spawn, Work};

/// For the deepest nesting that a script is allowed. Only what it uses takes memory.
const STACK_BYTES: usize = 32 << 20;

/// Reading a thread's CPU time is a system call, so a reading is reused for this long.
const READING_AGE_MAX: Duration = Duration::from_micros(100);

/// Returns the address space that the stacks of a store's threads for scripts reserve.
#[must_use]
pub fn script_stacks_bytes() -> u64 {
    Pace::ALL.iter().map(|pace| (pace.workers() * STACK_BYTES) as u64).sum()
}

/// Returns a function that hands work to the threads. They start when they are needed, and end
/// when the function is dropped.
pub(super) fn spawner(node: NodeHandle<KvMachine>) -> Spawn {
    let pools: [OnceLock<Pool>; Pace::ALL.len()] = Default::default();
    Box::new(move |pace, source, work| {
        let pool = pools[pace as usize].get_or_init(|| Pool::start(&node, pace.workers()));
        pool.queue.lock().push(source, work);
        if pool.wake.send(()).is_err() {
            run_next(&pool.queue);
        }
    })
}

/// Returns the CPU time of the calling thread. It's cheap enough to ask every microsecond.
pub(super) fn cpu_time() -> Duration {
    thread_local! {
        static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
    }

    let now = Instant::now();
    let recent = READING.get().filter(|(expires, _)| now < *expires);
    let reading = recent.unwrap_or_else(|| (now + READING_AGE_MAX, platform::thread_time()));
    READING.set(Some(reading));
    reading.1
}

struct Pool {
    queue: Arc<Mutex<FairQueue<Work>>>,
    /// Gets a message for each item in the queue.
    wake: Sender<()>,
}

impl Pool {
    fn start(node: &NodeHandle<KvMachine>, threads: usize) -> Pool {
        let queue = Arc::new(Mutex::new(FairQueue::new()));
        let (wake, woken) = crossbeam::channel::unbounded();
        for _ in 0..threads {
            let (queue, woken) = (Arc::clone(&queue), woken.clone());
            let thread = thread::Builder::new().name(format!("s{}-scripts", node.store()));
            let node = node.clone();
            // After a panic, the remaining work still has clients to answer.
            let run = move || {
                for () in woken {
                    node.supervise("scripts", || run_next(&queue));
                }
            };
            if let Err(e) = thread.stack_size(STACK_BYTES).spawn(run) {
                log::warn!("could not start a thread for scripts, which may block the store: {e}");
            }
        }
        Pool { queue, wake }
    }
}

fn run_next(queue: &Mutex<FairQueue<Work>>) {
    let work = queue.lock().pop().expect("each message has its item");
    work();
}

/// A queue in which sources take turns. Many calls of one script delay another like a single call.
struct FairQueue<T> {
    turns: VecDeque<SourceHash>,
    /// None of these is empty.
    waiting: BTreeMap<SourceHash, VecDeque<T>>,
    /// Its item may still be running, so a source that has arrived since then goes first.
    latest: Option<SourceHash>,
}

impl<T> FairQueue<T> {
    fn new() -> FairQueue<T> {
        FairQueue { turns: VecDeque::new(), waiting: BTreeMap::new(), latest: None }
    }

    fn push(&mut self, source: SourceHash, item: T) {
        let items = self.waiting.entry(source).or_default();
        if items.is_empty() {
            self.turns.push_back(source);
        }
        items.push_back(item);
    }

    fn pop(&mut self) -> Option<T> {
        if self.latest == Some(*self.turns.front()?) {
            self.turns.rotate_left(1);
        }
        let source = *self.latest.insert(self.turns.pop_front()?);
        let mut items = self.waiting.remove(&source)?;
        let item = items.pop_front();

        if !items.is_empty() {
            self.turns.push_back(source);
            self.waiting.insert(source, items);
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_take_turns() {
        let mut queue = FairQueue::new();
        for item in [11, 12, 13, 21, 22, 31] {
            queue.push(SourceHash(item / 10), item);
        }
        assert!(std::iter::from_fn(|| queue.pop()).eq([11, 21, 31, 12, 22, 13]));
        assert!(queue.waiting.is_empty());
    }

    #[test]
    fn a_new_source_only_waits_for_the_item_that_is_running() {
        let mut queue = FairQueue::new();
        [11, 12].into_iter().for_each(|item| queue.push(SourceHash(1), item));
        assert_eq!(queue.pop(), Some(11));

        queue.push(SourceHash(2), 21);
        assert!(std::iter::from_fn(|| queue.pop()).eq([21, 12]));
    }

    #[test]
    fn a_thread_is_not_charged_while_it_waits_for_another() {
        const WORK: Duration = Duration::from_millis(200);
        let before = cpu_time();
        let work = || {
            let until = cpu_time() + WORK;
            while cpu_time() < until {}
        };
        thread::spawn(work).join().unwrap();
        assert!(cpu_time() - before < WORK);
    }
}
