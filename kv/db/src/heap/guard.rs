//! Keeps the memory in bounds while entries are applied, which no store can refuse.
//!
//! **Views** release memory as they are read, so the store can wait for them. It always waits for a
//! checkpoint, without which the log would fill the disk. Another reader may be arbitrarily slow, so it
//! only gets a second. A leader has stopped taking writes by then. A follower can't, and revokes the
//! view when there is no memory left.
//!
//! **Gaps** are closed by *repacking*: a pass that copies all small values. The allocator fills its
//! oldest pages first, so the others become empty. A restart doesn't do that, since the log replays
//! the same deletes.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, thread};

use raftstore::RegionId;

use super::Gauge;
use super::usage::Usage;
use crate::command::answer::MemoryHolder;
use crate::engine::{DrainingView, MemEngine, MemReader, RepackCursor};

const PAUSE: Duration = Duration::from_millis(1);

/// A store no longer waits for a reader that has taken this many pauses between two ticks.
const PAUSES_MAX: u32 = 1000;

/// Repacking holds the engine's lock for this much data at a time.
const STEP_BYTES: u64 = 512 << 10;

/// A tick repacks this much, which takes a few milliseconds.
const TICK_BYTES: u64 = 4 << 20;

/// Entries repack this many times their size, so a pass ends before they have filled an eighth.
const REPACK_FACTOR: u64 = 8;

pub(crate) struct Guard {
    gauge: Gauge,
    reader: Arc<MemReader>,
    /// The size of the entries since the last check.
    unchecked_bytes: u64,
    pub(super) pauses_left: u32,
    /// The regions that the current pass has yet to finish.
    unpacked: Vec<(RegionId, RepackCursor)>,
    /// How much the pass has to cover before the next entry.
    owed_bytes: u64,
    /// The gaps at the start of the last pass, unless a view or many writes have disturbed it.
    gaps_before: Option<u64>,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guard({})", self.gauge.max)
    }
}

impl Guard {
    pub(crate) fn new(gauge: Gauge, engine: &MemEngine) -> Guard {
        Guard {
            reader: gauge.heap.add(engine.reader()),
            gauge,
            unchecked_bytes: 0,
            pauses_left: PAUSES_MAX,
            unpacked: Vec::new(),
            owed_bytes: 0,
            gaps_before: None,
        }
    }

    /// Checks the memory at a tick. `hurry` must end the pauses of the checkpoint.
    pub(crate) fn tick(&mut self, engine: &mut MemEngine, hurry: &dyn Fn()) {
        let usage = self.gauge.usage();
        if self.pauses_left > 0 || usage.holder.is_none() {
            self.pauses_left = PAUSES_MAX;
        }
        if usage.is_tight() {
            hurry();
        }
        self.repack(engine, &usage, TICK_BYTES);
    }

    /// Counts an entry, and returns whether to call [`Guard::check`] after it. During a view, a small
    /// write can copy a hundred times its size, so ticks are too far apart.
    #[inline]
    pub(crate) fn is_due(&mut self, bytes: u64) -> bool {
        self.unchecked_bytes += bytes;
        self.unchecked_bytes >= (self.gauge.max / 4096).max(16 << 10)
    }

    /// Checks the memory between two entries of a region.
    pub(crate) fn check(
        &mut self,
        engine: &mut MemEngine,
        (region, is_follower): (RegionId, bool),
        hurry: &dyn Fn(),
    ) {
        let bytes = std::mem::take(&mut self.unchecked_bytes);
        if self.gauge.footprint() > self.gauge.max / 8 * 7 {
            let usage = self.await_views((region, is_follower), 0, hurry);
            self.repack(engine, &usage, REPACK_FACTOR * bytes);
        }
        self.gaps_before = None;
    }

    /// Blocks until the views can hold `more` bytes, or there is none to wait for.
    pub(crate) fn await_views(
        &mut self,
        (region, is_follower): (RegionId, bool),
        more: u64,
        hurry: &dyn Fn(),
    ) -> Usage {
        loop {
            let mut views = self.reader.views();
            if !views.is_empty() {
                (self.gauge.refresh)();
            }
            let usage = self.gauge.usage();
            let usage = Usage { used: usage.used + more, held: usage.held + more, ..usage };
            if usage.is_tight() {
                hurry();
            }

            views.retain(|view| is_checkpoint(view) || view.region == region);
            if views.is_empty() || !usage.must_pause(is_follower) {
                return usage;
            }

            if is_follower && usage.emergency().is_some() {
                views.iter().filter(|view| !is_checkpoint(view)).for_each(|view| view.revoke());
            }
            if !views.iter().any(is_checkpoint) {
                let Some(left) = self.pauses_left.checked_sub(1) else { return usage };
                self.pauses_left = left;
            }
            drop(views);
            thread::sleep(PAUSE);
        }
    }

    /// Continues the current pass for about `bytes`, or begins one if that is needed.
    fn repack(&mut self, engine: &mut MemEngine, usage: &Usage, bytes: u64) {
        if self.unpacked.is_empty() && usage.needs_repacking() {
            // If a whole pass has changed nothing, the gaps aren't between the values.
            if self
                .gaps_before
                .take()
                .is_some_and(|gaps| gaps.abs_diff(usage.gaps) < usage.max / 64)
            {
                self.gauge.heap.state.lock().lasting_gaps = usage.gaps;
                return;
            }

            let regions = engine.read(|state| state.regions());
            self.unpacked.extend(regions.iter().map(|it| (it.region.id, RepackCursor::default())));
            (self.gaps_before, self.owed_bytes) = (Some(usage.gaps), 0);
        }
        if usage.holder.is_some() || !usage.needs_repacking() {
            self.gaps_before = None;
        }

        // The pass would skip what a checkpoint shares, and that ends soon.
        if self.unpacked.is_empty() || self.reader.views().iter().any(is_checkpoint) {
            return;
        }

        self.owed_bytes += bytes;
        while self.owed_bytes >= STEP_BYTES
            && let Some((region, cursor)) = self.unpacked.last_mut()
        {
            // An allocator gives a thread the memory that it has freed last, wherever that is. A
            // new thread has none, and returns its own when it ends.
            let mut step = || engine.repack(*region, cursor, STEP_BYTES);
            let apart = thread::scope(|scope| {
                thread::Builder::new()
                    .name("repack".into())
                    .spawn_scoped(scope, &mut step)
                    .ok()?
                    .join()
                    .ok()
            });

            let done = apart.unwrap_or_else(step);
            self.owed_bytes -= done.max(STEP_BYTES / 8);
            if done < STEP_BYTES {
                self.unpacked.pop();
            }
        }
    }
}

fn is_checkpoint(view: &Arc<DrainingView>) -> bool {
    view.holder == MemoryHolder::Checkpoint
}
