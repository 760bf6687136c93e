//! Keeps the memory of a process within a third above its limit.
//!
//! Only the data makes a store full. Two other things take memory for a while:
//!
//! - A *view*, such as that of a checkpoint, holds the values and tree nodes that writes replace.
//! - Deletes leave *gaps* in the allocator's pages, which only serve values of the same size.
//!
//! | file | job |
//! |---|---|
//! | this one | tells the data, the views and the gaps apart |
//! | [`usage`] | the rules: at which mark a store does what |
//! | [`guard`] | carries them out between entries: waits for views, and closes gaps |
//!
//! The leader applies the same rules to new writes, see [`crate::machine::admission`].

pub(crate) mod guard;
pub(crate) mod usage;

use std::panic::RefUnwindSafe;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use self::usage::Usage;
use crate::command::answer::MemoryHolder;
use crate::engine::MemReader;

/// The memory of a process. All of its stores must share this, since the allocator counts them together.
#[derive(Debug)]
pub struct Heap {
    gaps: fn() -> u64,
    state: Mutex<HeapState>,
}

// Released programs rely on this for their options.
impl RefUnwindSafe for Heap {}

#[derive(Debug, Default)]
struct HeapState {
    engines: Vec<Weak<MemReader>>,
    /// The size of the data when there last was no view, and the other memory in use then.
    base_bytes: u64,
    overhead_bytes: u64,
    /// See [`Usage::lasting_gaps`].
    lasting_gaps: u64,
    /// The size of the data and the holder at the last reading.
    last: (u64, Option<MemoryHolder>),
}

impl Default for Heap {
    fn default() -> Heap {
        Heap::new(|| 0)
    }
}

impl Heap {
    /// Takes a function that returns the free bytes in the allocator's partly used pages.
    #[must_use]
    pub fn new(gaps: fn() -> u64) -> Heap {
        Heap { gaps, state: Mutex::default() }
    }

    /// Counts the data and the views of an engine, until the result is dropped.
    pub(crate) fn add(&self, engine: MemReader) -> Arc<MemReader> {
        let engine = Arc::new(engine);
        let engines = &mut self.state.lock().engines;
        engines.retain(|engine| engine.strong_count() > 0);
        engines.push(Arc::downgrade(&engine));
        engine
    }
}

/// A store's limit, and its means to measure the memory.
pub(crate) struct Gauge {
    pub(crate) max: u64,
    pub(crate) used: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Makes `used` take a new reading.
    pub(crate) refresh: fn(),
    pub(crate) heap: Arc<Heap>,
}

impl Gauge {
    /// Returns the memory in use, including the gaps. This takes no lock.
    pub(crate) fn footprint(&self) -> u64 {
        (self.used)().saturating_add((self.heap.gaps)())
    }

    /// Measures the memory. Call this regularly, since it needs a reading from before each view.
    pub(crate) fn usage(&self) -> Usage {
        let mut state = self.heap.state.lock();
        let (mut live, mut holder) = (0, None);
        for engine in state.engines.iter().filter_map(Weak::upgrade) {
            let memory = engine.memory();
            let draining = engine.views().iter().map(|view| view.holder).max();
            live += memory.live_bytes;
            holder =
                holder.max(draining.or((memory.snapshots > 0).then_some(MemoryHolder::Snapshot)));
        }

        // A reading from before a delete, or from before the end of a view, would look like data.
        let (last_live, last_holder) = std::mem::replace(&mut state.last, (live, holder));
        if live < last_live || holder < last_holder {
            (self.refresh)();
        }

        // The allocator can't say what a view holds. So that is whatever has grown, other than the data.
        let used = (self.used)();
        let overhead = used.saturating_sub(live);
        if holder.is_none() || overhead < state.overhead_bytes {
            (state.base_bytes, state.overhead_bytes) = (live, overhead);
        }

        let gaps = (self.heap.gaps)();
        state.lasting_gaps = state.lasting_gaps.min(gaps);
        Usage {
            max: self.max,
            used,
            gaps,
            lasting_gaps: state.lasting_gaps,
            holder,
            held: overhead - state.overhead_bytes,
            added: live.saturating_sub(state.base_bytes),
        }
    }
}

#[cfg(test)]
mod tests;
