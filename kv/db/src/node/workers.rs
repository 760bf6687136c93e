//! The threads on which a store runs scripts.

use std::sync::OnceLock;
use std::thread;

use crossbeam::channel::{SendError, Sender};
use raftstore::StoreId;

use crate::redis::script::{Pace, Spawn, Work};

/// For each [`Pace`].
const THREADS: usize = 2;

/// For the deepest nesting that a script is allowed. Only what it uses takes memory.
const STACK_BYTES: usize = 32 << 20;

/// Returns a function that hands work to the threads. They start when they are needed, and end
/// when the function is dropped.
pub(super) fn spawner(store: StoreId) -> Spawn {
    let (quick, slow) = (OnceLock::new(), OnceLock::new());
    Box::new(move |pace, work| {
        let queue = if pace == Pace::Quick { &quick } else { &slow };
        if let Err(SendError(work)) = queue.get_or_init(|| start(store)).send(work) {
            work();
        }
    })
}

fn start(store: StoreId) -> Sender<Work> {
    let (sender, queue) = crossbeam::channel::unbounded::<Work>();
    for _ in 0..THREADS {
        let queue = queue.clone();
        let thread = thread::Builder::new().name(format!("s{store}-scripts"));
        let run = move || queue.into_iter().for_each(|work| work());
        if let Err(e) = thread.stack_size(STACK_BYTES).spawn(run) {
            log::warn!("could not start a thread for scripts, which may block the store: {e}");
        }
    }
    sender
}
