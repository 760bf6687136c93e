//! Carries out [the rules](super) while entries are applied, which no store can refuse.
//!
//! A pass copies all values that share pages. The allocator fills its oldest pages first, so the
//! others become empty. A restart doesn't do that, since the log replays the same deletes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, panic, thread};

use raftstore::RegionId;

use super::Gauge;
use super::usage::Usage;
use crate::command::answer::MemoryHolder::Checkpoint;
use crate::engine::{MemEngine, MemReader, RepackCursor, Repacked, Repacking};

/// The time between two looks at the memory. A thread can only copy a few megabytes in it.
const LOOK: Duration = Duration::from_millis(1);

/// A backup or a snapshot may be arbitrarily slow, so entries only wait for this many looks between
/// two ticks, and then no more until all views are gone. They always wait for a checkpoint, without which the log would fill the disk.
const PATIENCE: u32 = 1000;

/// A pass works for this long, and then rests at least as long, so entries get half of the time.
const SLICE: Duration = Duration::from_millis(15);

/// While new writes wait for a pass, its rests are this many times shorter. A follower gets entries
/// all the same, and they should not outrun it.
const HASTE: u32 = 8;

pub(crate) struct Guard {
    gauge: Gauge,
    reader: Arc<MemReader>,
    /// The most that a follower receives while its entries wait.
    backlog_bytes: u64,
    looked: Instant,
    pub(super) patience: u32,
    pass: Option<Pass>,
    /// The last pass has freed little, but has trimmed too much to be judged by that.
    was_excused: bool,
    pub(super) rests_until: Instant,
    /// The number of the last complete checkpoint, and whether one has been abandoned since.
    checkpoint: u64,
    has_abandoned: bool,
}

struct Pass {
    /// The regions that it has yet to finish.
    regions: VecDeque<(RegionId, RepackCursor)>,
    /// The gaps at its start. `None` once it has met a view, whose old values keep pages in use.
    gaps: Option<u64>,
    /// What its own slices have freed, so that writes in between don't change the verdict.
    freed: i64,
    /// What it has taken off the leaves. That makes new gaps, which the next pass can close.
    trimmed: u64,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guard({})", self.gauge.max)
    }
}

impl Guard {
    pub(crate) fn new(gauge: Gauge, engine: &MemEngine, backlog_bytes: u64) -> Guard {
        let (reader, looked) = (gauge.heap.add(engine.reader()), Instant::now());
        let (patience, rests_until) = (PATIENCE, looked);
        Guard {
            gauge,
            reader,
            backlog_bytes,
            looked,
            patience,
            pass: None,
            was_excused: false,
            rests_until,
            checkpoint: 0,
            has_abandoned: false,
        }
    }

    /// Notes the number of the last complete checkpoint.
    pub(crate) fn saved(&mut self, checkpoint: u64) {
        self.has_abandoned &= std::mem::replace(&mut self.checkpoint, checkpoint) == checkpoint;
    }

    /// Returns how far the memory is below the limit.
    pub(crate) fn room(&self) -> u64 {
        self.gauge.max.saturating_sub(self.gauge.footprint())
    }

    /// Looks at the memory at a tick. `hurry` must end the pauses of the checkpoint. Returns whether
    /// a pass is running, which a new checkpoint would hold up.
    pub(crate) fn tick(&mut self, engine: &mut MemEngine, hurry: &dyn Fn()) -> bool {
        let usage = self.await_views(None, 0, hurry);
        if self.patience > 0 || usage.holder.is_none() {
            self.patience = PATIENCE;
        }
        self.close_gaps(engine, &usage);
        self.pass.is_some() && usage.holder.is_none()
    }

    /// Looks at the memory before an entry of a region, unless it has just done so.
    pub(crate) fn check(&mut self, engine: &mut MemEngine, of: (RegionId, bool), hurry: &dyn Fn()) {
        if self.looked.elapsed() < LOOK {
            return;
        }
        // No rule applies with more room than this, which saves the locks of a full reading.
        while self.room() <= self.backlog_bytes {
            let usage = self.await_views(Some(of), 0, hurry);
            let (_, is_follower) = of;
            let must_wait = is_follower && usage.outruns_pass();
            if must_wait {
                self.rests_until = Instant::now();
            }
            if !(self.close_gaps(engine, &usage) && must_wait) {
                break;
            }
        }
        self.looked = Instant::now();
    }

    /// Hurries or ends views. Given an entry, it also blocks until they can hold `more` bytes.
    /// `entry` has its region, and whether this store is a follower there.
    pub(crate) fn await_views(
        &mut self,
        entry: Option<(RegionId, bool)>,
        more: u64,
        hurry: &dyn Fn(),
    ) -> Usage {
        let (region, is_follower) = entry.map_or((None, false), |(id, it)| (Some(id), it));
        loop {
            let mut views = self.reader.views();
            if entry.is_some() && !views.is_empty() {
                (self.gauge.refresh)();
            }
            let mut usage = self.gauge.usage();
            for bytes in [&mut usage.used, &mut usage.grown, &mut usage.held] {
                *bytes += more;
            }
            if usage.must_hurry() {
                hurry();
                views.iter().for_each(|view| view.hurry());
            }

            views.retain(|view| view.holder == Checkpoint || Some(view.region) == region);
            // Two checkpoints in a row are never abandoned, or the log could grow without a limit.
            let may_end = |holder| holder != Checkpoint || !self.has_abandoned;
            let ended = views.extract_if(.., |view| {
                may_end(view.holder) && usage.must_revoke(view.holder, is_follower)
            });
            if let Some(holder) = ended.inspect(|view| view.revoke()).map(|view| view.holder).max()
            {
                self.has_abandoned |= holder == Checkpoint;
                log::warn!("gave up {holder}, because memory is short");
            }

            let backlog = if is_follower { self.backlog_bytes } else { 0 };
            if entry.is_none() || views.is_empty() || !usage.must_pause(backlog) {
                return usage;
            }
            if views.into_iter().all(|view| view.holder != Checkpoint) {
                let Some(left) = self.patience.checked_sub(1) else { return usage };
                self.patience = left;
            }
            thread::sleep(LOOK);
        }
    }

    /// Runs a slice of the current pass, or of a new one if that is needed. Returns whether only
    /// the end of the slice has stopped it.
    fn close_gaps(&mut self, engine: &mut MemEngine, usage: &Usage) -> bool {
        if self.pass.is_none() && usage.has_gaps_to_close() {
            let regions = engine.read(|state| state.regions());
            let regions = regions.iter().map(|it| (it.region.id, <_>::default())).collect();
            self.pass = Some(Pass { regions, gaps: Some(usage.gaps), freed: 0, trimmed: 0 });
        }
        let began = Instant::now();
        let Some(pass) = self.pass.as_mut().filter(|_| began >= self.rests_until) else {
            return false;
        };

        let Gauge { heap, refresh, .. } = &self.gauge;
        let gaps = || {
            refresh();
            (heap.gaps)().cast_signed()
        };
        let (large_bytes, may_trim) = (heap.large_bytes(), usage.has_room_to_trim());
        let mut how = Repacking { large_bytes, may_trim, trimmed_bytes: 0 };
        pass.freed += gaps();
        let mut can_go_on = pass.step(engine, &mut how);
        while can_go_on && began.elapsed() < SLICE {
            can_go_on = pass.step(engine, &mut how);
        }
        pass.freed -= gaps();
        pass.trimmed += how.trimmed_bytes as u64;

        let haste = if usage.waits_for_gaps() { HASTE } else { 1 };
        self.rests_until = Instant::now() + began.elapsed().max(SLICE) / haste;

        if let Some(Pass { gaps: Some(gaps), freed, trimmed, .. }) =
            self.pass.take_if(|pass| pass.regions.is_empty())
        {
            // Trimming only excuses one pass in a row, since inserts undo it.
            let is_futile = usage.is_futile(freed.try_into().unwrap_or(0));
            self.was_excused = is_futile && !self.was_excused && !usage.is_futile(trimmed);
            if is_futile && !self.was_excused {
                heap.state.lock().lasting_gaps = gaps;
            }
        }
        can_go_on && self.pass.is_some()
    }
}

impl Pass {
    /// Copies the next values, and returns whether it can go on.
    fn step(&mut self, engine: &mut MemEngine, how: &mut Repacking) -> bool {
        let Some((region, cursor)) = self.regions.front_mut() else { return false };

        // An allocator gives a thread the memory that it has freed last, wherever that is. A new
        // thread has none, and returns its own when it ends.
        let mut step = || engine.repack(*region, cursor, how);
        let apart = thread::scope(|scope| {
            let thread = thread::Builder::new().name("repack".into());
            let joined = thread.spawn_scoped(scope, &mut step).ok()?.join();
            Some(joined.unwrap_or_else(|panic| panic::resume_unwind(panic)))
        });

        let outcome = apart.unwrap_or_else(step);
        match outcome {
            Repacked::Some => {}
            Repacked::All => _ = self.regions.pop_front(),
            Repacked::Shared => {
                self.gaps.take_if(|_| !engine.reader().views().is_empty());
                self.regions.rotate_left(1);
            }
        }
        outcome != Repacked::Shared
    }
}
