//! The state of the ready loop, and all of its decisions: when to tick, when a round ends, how long
//! proposals wait for a group commit, and which thread does which work.
//!
//! There are no threads or clocks here. The threads of a node (`ready_loop.rs`) and the simulator
//! both drive this type, and only differ in how they wait, send and apply. The methods appear
//! in the order of their calls. All times are in microseconds since any fixed point.

use std::mem;
use std::sync::Arc;

use raft::ReadMode;

use super::control::{Input, LoopControl, QUIET_MICROS, Taken, batch_to_write, is_small};
use super::write::{CleaningDebt, SyncedWork, Work};
use crate::applier::Task;
use crate::identity::{Claim, Forgotten};
use crate::machine::Machine;
use crate::node::NodeConfig;
use crate::store::{Batch, Store, StoreReady};

/// What the loop of one store remembers from one step to the next.
pub struct LoopState<M: Machine> {
    config: NodeConfig,
    claim: Arc<Claim>,
    pub next_tick: u64,
    /// The size of the input since the last round.
    round_bytes: usize,
    /// Group commit and the graceful stop.
    pub control: LoopControl,
    /// The output of past rounds, which waits for the next [`Work`].
    batches: Vec<Batch>,
    pub tasks: Vec<Task<M>>,
    is_cleanup_due: bool,
    cleaning: CleaningDebt,
    /// The last work has left the tasks waiting, and only written.
    has_deferred_tasks: bool,
    /// The loop's thread is busy with a [`Work`], so any caller is the stand-in.
    is_working: bool,
}

impl<M: Machine> LoopState<M> {
    #[must_use]
    pub fn new(config: NodeConfig, claim: Arc<Claim>, first_tick: u64) -> LoopState<M> {
        LoopState {
            config,
            claim,
            next_tick: first_tick,
            round_bytes: 0,
            control: LoopControl::default(),
            batches: Vec::new(),
            tasks: Vec::new(),
            is_cleanup_due: true,
            cleaning: CleaningDebt::default(),
            has_deferred_tasks: false,
            is_working: false,
        }
    }

    /// Returns when the loop has to run even without input or a `Ready`.
    #[must_use]
    pub fn wake_at(&self, now: u64) -> u64 {
        // If a write hangs, the stand-in hands over the tasks that were waiting for it.
        if self.has_work() || !self.tasks.is_empty() {
            return now;
        }
        let limit = if self.control.is_stopping() { now + QUIET_MICROS } else { u64::MAX };
        self.control.holds_until().unwrap_or(limit).min(self.next_tick)
    }

    /// Returns whether [`LoopState::tick`] has to come before any further input.
    #[must_use]
    pub fn is_tick_due(&self, now: u64) -> bool {
        self.next_tick <= now
    }

    /// Advances the store's clock. For `has_request`, see [`LoopControl::watch_requests`]. If the
    /// disk has filled up or has space again, returns whether it is full.
    pub fn tick(&mut self, store: &mut Store<M>, now: u64, has_request: bool) -> Option<bool> {
        let period = self.config.tick.as_micros().max(1) as u64;
        let late = now - self.next_tick;
        store.time_tick(late);

        // A store that was suspended or overloaded normally skips the ticks that it has missed.
        // Otherwise, it would start an election before it reads the heartbeats in its inbox. But a
        // lease expires in real time, so it counts them. No lease outlasts an election timeout.
        let counted = match store.config().read_mode {
            ReadMode::Lease => (late / period).min(store.config().election_ticks.into()),
            _ => 0,
        };
        for _ in 0..=counted {
            store.tick();
            self.next_tick += period;
        }
        if self.is_tick_due(now) {
            self.next_tick = now + period;
        }

        // Without writes, cleaning goes on at one file per tick.
        self.is_cleanup_due |= mem::take(&mut self.cleaning.is_unfinished);

        self.control.watch_requests(now, has_request);
        self.control.tick(store)
    }

    /// Makes the next work look for obsolete files. Otherwise, an idle store wouldn't.
    pub(crate) fn request_cleanup(&mut self) {
        self.is_cleanup_due = true;
    }

    /// Returns why the store can no longer be a member of its cluster, if that is so.
    #[must_use]
    pub fn reason_to_end(&self, store: &Store<M>) -> Option<Forgotten> {
        if let Some(at) = store.diverged() {
            self.claim.forget(Forgotten::Diverged { at });
        }
        self.claim.forgotten()
    }

    /// Passes an input to the store, and returns what is left to do for it.
    #[inline]
    pub fn step(&mut self, store: &mut Store<M>, input: Input<M>) -> Taken {
        // The new list of stores alone would pass for a removal.
        if matches!(&input, Input::Applied(reports) if reports.iter().any(|it| it.is_given_up)) {
            self.claim.forget(Forgotten::GivenUp);
        }

        let taken = self.control.take(store, input);
        match taken {
            Taken::Bytes(bytes) => self.round_bytes += bytes,
            // A new version of the cluster may give the log's files new names.
            Taken::Reports { have_stores_changed: true } => self.is_cleanup_due = true,
            _ => {}
        }
        taken
    }

    /// Returns whether the round must end although more input waits. This bounds a log record.
    #[must_use]
    pub fn is_round_full(&self) -> bool {
        self.round_bytes >= self.config.round_bytes_max
    }

    /// Ends the input of a round, and decides whether its proposals enter the log now or wait for
    /// others. The caller then takes each [`Store::ready`], and passes it to [`LoopState::queue`].
    pub fn end_round(&mut self, store: &mut Store<M>, now: u64) {
        self.round_bytes = 0;
        self.control.pace(store, self.is_writing(store), now);
    }

    /// Takes the batch and the tasks out of a `Ready`, and keeps them for the next work.
    pub fn queue(&mut self, store: &mut Store<M>, ready: &mut StoreReady<M>, now: u64) {
        self.tasks.append(&mut ready.tasks);
        if let Some(batch) = ready.batch.take() {
            self.batches.extend(batch_to_write(store, batch));
        }

        // If there is a write in any case, held proposals may as well share its sync.
        if self.control.holds_until().is_some() && !self.batches.is_empty() {
            self.control.pace(store, self.is_writing(store), now);
        }
    }

    /// Returns the tasks that go to the apply thread. The loop keeps them if they are too few to be
    /// worth waking that thread, unless it is busy itself or they would overtake earlier ones.
    pub fn tasks_to_hand_over(&mut self, is_apply_thread_idle: bool) -> Vec<Task<M>> {
        let keeps = is_small(&self.tasks) && !self.is_working && is_apply_thread_idle;
        if keeps { Vec::new() } else { mem::take(&mut self.tasks) }
    }

    /// Returns the next work of the loop's thread, if it has any and the last one has ended.
    pub fn begin_work(&mut self, store: &Store<M>) -> Option<Work<M>> {
        if !self.has_work() {
            return None;
        }
        self.is_working = true;

        let must_sync = self.batches.iter().any(Batch::must_sync);
        let mut work = Work::new(mem::take(&mut self.batches), must_sync);
        work.is_reply_urgent = must_sync && self.control.is_reply_urgent(store);
        // A write may make files obsolete, but its acknowledgements shouldn't wait for that.
        work.cleans_up = mem::replace(&mut self.is_cleanup_due, !work.batches().is_empty());

        // A checkpoint makes many segments obsolete at once. Each takes two syncs to retire, for which
        // writes have to wait, so a pass only retires one. To keep up with the log, it adds two for
        // each new segment, since half of what it retires may be live and get appended again.
        if !store.is_disk_low() {
            work.files_max = 1 + 2 * self.cleaning.new_segments;
        }

        // On a follower, usually no client waits for the tasks, while the leader waits for the write.
        // So the tasks wait for the next work. They only wait once, or they might never run.
        let has_client = store.pending() > 0 || self.tasks.iter().any(|task| task.reads() > 0);
        let can_wait = !self.tasks.is_empty() && !has_client && !self.has_deferred_tasks;
        self.has_deferred_tasks = must_sync && can_wait;
        if !self.has_deferred_tasks {
            work.tasks = mem::take(&mut self.tasks);
        }
        Some(work)
    }

    /// Tells the store that the work's batches are durable, after a write that took this long.
    pub fn end_work(&mut self, store: &mut Store<M>, work: SyncedWork, write_time: u64) {
        self.is_working = false;
        self.cleaning.new_segments = work.cleaning.new_segments;
        self.cleaning.is_unfinished |= work.cleaning.is_unfinished;
        if work.has_synced() {
            self.control.synced(write_time);
            store.time_sync(write_time);
        }
        for batch in work.into_batches() {
            store.persisted(batch.synced());
        }
    }

    /// Begins a graceful stop, see [`LoopControl::begin_stop`].
    pub fn begin_stop(&mut self, store: &mut Store<M>, now: u64, has_service: bool) {
        let deadline = now.saturating_add(self.config.stop_timeout.as_micros() as u64);
        self.control.begin_stop(store, deadline, has_service);
    }

    /// Returns whether the graceful stop is over, see [`LoopControl::may_stop`].
    pub fn may_stop(&mut self, store: &Store<M>, now: u64, has_request: bool) -> bool {
        self.control.watch_requests(now, has_request);
        self.control.may_stop(store, now)
    }

    /// Returns the batches that are left when the store ends. Nothing depends on them, but the log
    /// should be complete.
    pub fn last_work(&mut self) -> Work<M> {
        Work::new(mem::take(&mut self.batches), true)
    }

    /// Returns whether nothing waits to be written, applied or proposed, and no stop has begun.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let is_waiting = self.control.is_stopping() || self.control.holds_until().is_some();
        self.batches.is_empty() && self.tasks.is_empty() && !is_waiting
    }

    /// Returns whether a write has begun and not ended.
    fn is_writing(&self, store: &Store<M>) -> bool {
        store.batches_in_flight() > self.batches.len() as u64
    }

    fn has_work(&self) -> bool {
        let is_due = !self.tasks.is_empty() || !self.batches.is_empty() || self.is_cleanup_due;
        is_due && !self.is_working
    }
}

#[cfg(test)]
mod tests;
