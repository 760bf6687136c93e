//! The state of the ready loop, and all of its decisions: when to tick, when a round ends, how long
//! proposals wait for a group commit, and which thread does which work.
//!
//! There are no threads or clocks here. The threads of a node (`mod.rs`) and the simulator
//! both drive this type, and only differ in how they wait, send and apply.
//! All times are in microseconds since any fixed point.

mod stop;

use std::mem;
use std::sync::Arc;

use raft::ReadMode;

pub use self::stop::QUIET_MICROS;
use self::stop::Stop;
use super::group_commit::{GroupCommit, LogState};
use super::input::{Input, Taken};
use super::write::{CleaningDebt, SyncedWork, Work};
use crate::applier::{AppliedReport, Task};
use crate::codec::message::PeerMessage;
use crate::identity::{Claim, Forgotten};
use crate::machine::{Machine, Refusal};
use crate::node::NodeConfig;
use crate::store::{Batch, Store, StoreReady};

/// How long input has to wait for slow work at most, until the stand-in takes it.
pub const LONG_WORK_MICROS: u64 = 5_000;
/// Time between retries of a write while the disk is full.
pub const FULL_DISK_PAUSE_MICROS: u64 = 100_000;

/// The ready loop runs up to this many entries and reads itself. Passing them to the apply thread
/// would take longer than running them.
const TASKS_MAX: usize = 128;

/// What the loop of one store remembers from one step to the next.
pub struct LoopState<M: Machine> {
    config: NodeConfig,
    claim: Arc<Claim>,
    pub next_tick: u64,
    /// The size of the input since the last round.
    round_bytes: usize,
    group_commit: GroupCommit,
    holds_until: Option<u64>,
    stop: Stop,
    /// As of the last tick.
    was_disk_full: bool,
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
            group_commit: GroupCommit::default(),
            holds_until: None,
            stop: Stop::default(),
            was_disk_full: false,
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
        let limit = if self.is_stopping() { now + QUIET_MICROS } else { u64::MAX };
        self.holds_until().unwrap_or(limit).min(self.next_tick)
    }

    /// Returns whether [`LoopState::tick`] has to come before any further input.
    #[must_use]
    pub fn is_tick_due(&self, now: u64) -> bool {
        self.next_tick <= now
    }

    /// Advances the store's clock. For `has_request`, see [`LoopState::may_stop`]. If the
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

        self.stop.watch_requests(now, has_request);
        self.make_way(store)
    }

    /// Resigns if another store should lead. Returns the same as [`LoopState::tick`].
    pub(crate) fn make_way(&mut self, store: &mut Store<M>) -> Option<bool> {
        let is_full = store.is_disk_full();
        let has_changed = mem::replace(&mut self.was_disk_full, is_full) != is_full;

        // A full store may have been elected again, or handed a region.
        store.make_way();

        // Keep trying during a shutdown, since this store could be reelected.
        if self.stop.hands_over || (has_changed && is_full && store.has_space_elsewhere()) {
            store.resign();
        }
        has_changed.then_some(is_full)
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

        let taken = self.take(store, input);
        match taken {
            Taken::Bytes(bytes) => self.round_bytes += bytes,
            // A new version of the cluster may give the log's files new names.
            Taken::Reports { have_stores_changed: true } => self.is_cleanup_due = true,
            _ => {}
        }
        taken
    }

    #[inline]
    fn take(&self, store: &mut Store<M>, input: Input<M>) -> Taken {
        match input {
            Input::Raft(from, messages) => {
                let bytes = messages.iter().map(PeerMessage::size_hint).sum();
                messages.into_iter().for_each(|message| store.step(from, message));
                return Taken::Bytes(bytes);
            }
            Input::Propose { .. } | Input::Read { .. } if self.is_stopping() => {
                input.refuse(Refusal::ShuttingDown);
            }
            Input::Propose { region, epoch, data, callback } => {
                let bytes = data.len();
                store.take_proposal(region, epoch, data, callback);
                return Taken::Bytes(bytes);
            }
            Input::Read { region, query } => store.read(region, query),
            Input::Transfer { region, to } => {
                // If this fails, the caller can still see who is the leader.
                let _ = store.transfer(region, to);
            }
            Input::Campaign(region) => store.campaign(region),
            Input::MoveVote { region, from, to } => store.move_vote(region, from, to),
            Input::Repair(order) => store.repair(&order),
            Input::Tails(order) => store.on_tail_order(order),
            Input::Applied(reports) => {
                let have_stores_changed = reports.iter().any(AppliedReport::changes_region);
                reports.into_iter().for_each(|report| store.applied(report));
                return Taken::Reports { have_stores_changed };
            }
            Input::Hashed(region, hash, work) => store.hashed(region, hash, work),
            Input::HasRead(read) => store.has_read(&read),
            Input::Lost(other) => store.unreachable(other),
            Input::Gone(other) => store.gone(other),
            Input::Snapshot(from, received) => {
                let (region, file) = (received.message.region, received.file.clone());
                let is_needed = store.snapshot_received(from, received);
                return Taken::Snapshot { region, file, is_needed };
            }
            Input::SnapshotSent(id, arrived) => store.snapshot_sent(id, arrived),
            Input::Failed(error) => return Taken::Failed(error),
            Input::Stop => return Taken::Stop,
            Input::StopAtOnce => return Taken::StopAtOnce,
            Input::Unfit(stores) => {
                store.unfit = stores;
                if self.stop.hands_over {
                    store.resign();
                }
            }
        }
        Taken::Bytes(0)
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
        self.hold_or_release(store, now);
    }

    /// Takes the batch and the tasks out of a `Ready`, and keeps them for the next work.
    pub fn queue(&mut self, store: &mut Store<M>, ready: &mut StoreReady<M>, now: u64) {
        self.tasks.append(&mut ready.tasks);
        match ready.batch.take() {
            Some(batch) if needs_log(&batch, store) => self.batches.push(batch),
            Some(batch) => store.persisted(batch.synced()),
            None => {}
        }

        // If there is a write in any case, held proposals may as well share its sync.
        if self.holds_until().is_some() && !self.batches.is_empty() {
            self.hold_or_release(store, now);
        }
    }

    /// Holds the store's proposals for a larger write, or lets them go.
    fn hold_or_release(&mut self, store: &mut Store<M>, now: u64) {
        let (load, has_batch) = (store.look_at_load(), store.batches_in_flight() > 0);
        let log = if self.is_writing(store) {
            LogState::Writing
        } else if has_batch || load.has_appends {
            LogState::Due
        } else {
            LogState::Idle
        };

        self.holds_until = self.group_commit.hold_until(load, log, now);
        store.hold_proposals(self.holds_until.is_some());
    }

    /// Returns when a round is due even without input, if any proposals are held.
    #[must_use]
    pub fn holds_until(&self) -> Option<u64> {
        self.holds_until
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
        // Replies may commit an earlier batch, whose clients needn't wait for a slow sync.
        work.is_reply_urgent = must_sync && self.group_commit.is_sync_slow() && store.pending() > 1;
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
            self.group_commit.synced(write_time);
            store.time_sync(write_time);
        }
        for batch in work.into_batches() {
            store.persisted(batch.synced());
        }
    }

    /// Returns the batches that are left when the store ends. Nothing depends on them, but the log
    /// should be complete.
    pub fn last_work(&mut self) -> Work<M> {
        Work::new(mem::take(&mut self.batches), true)
    }

    /// Returns whether nothing waits to be written, applied or proposed, and no stop has begun.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let is_waiting = self.is_stopping() || self.holds_until().is_some();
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

/// Returns whether the loop should run these tasks itself, provided that the apply thread is idle.
fn is_small<M: Machine>(tasks: &[Task<M>]) -> bool {
    let size = tasks.iter().map(Task::size).sum::<Option<usize>>();
    !tasks.is_empty() && size.is_some_and(|size| size <= TASKS_MAX)
}

/// Returns whether the store's latest batch must pass through the log, if only to keep its order.
fn needs_log<M: Machine>(batch: &Batch, store: &Store<M>) -> bool {
    batch.must_sync() || batch.has_record() || store.batches_in_flight() > 1
}

#[cfg(test)]
mod tests;
