//! The main loop, which passes input to the store and carries out what the store returns.
//!
//! | thread | function |
//! |---|---|
//! | loop | [`SharedLoop::run_and_write`] runs Raft, writes the log and applies small batches |
//! | stand-in | [`SharedLoop::stand_in`] runs Raft when that takes long, see [`super::turns`] |

use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{self, Arc};
use std::time::{Duration, Instant};

use log::Level;
use parking_lot::Mutex;
use raft::ReadMode;

use super::apply::{ApplierInput, machine_for, run_tasks};
use super::control::{LoopControl, QUIET_MICROS, Taken, batch_to_write};
use super::handle::NodeInner;
use super::input::Input;
use super::leaders::LeaderWatch;
use super::log_writer::{collect, write};
use super::polling::Polling;
use super::workers::Workers;
use super::{NodeConfig, NodeError, snapshots};
use crate::applier::{Applier, Task};
use crate::identity::Forgotten;
use crate::machine::{Machine, Refusal};
use crate::mailbox::{Queue, Woken};
use crate::platform::boot_time;
use crate::region::RegionId;
use crate::snapshot::incoming;
use crate::store::{Batch, Store, StoreReady};
use crate::transport::Packet;
use crate::wal::Wal;

/// Two clocks, only one of which advances while the machine is suspended.
struct Clocks {
    boot_time: Duration,
    monotonic: Instant,
}

impl Clocks {
    /// If the machine was suspended since the last call, moves the next tick forward by that time,
    /// up to `most`. Ticks that are already overdue remain due. Durations below `least` are
    /// ignored, because the two clocks can't be read at the same instant.
    fn count_suspension(
        &mut self,
        next_tick: &mut Instant,
        (boot_time, monotonic): (Duration, Instant),
        (least, most): (Duration, Duration),
    ) {
        let run = monotonic - self.monotonic;
        let suspended = boot_time.saturating_sub(self.boot_time).saturating_sub(run);
        if suspended >= least {
            *self = Clocks { boot_time, monotonic };
            *next_tick = next_tick.checked_sub(suspended.min(most)).unwrap_or(*next_tick);
        }
    }
}

pub(super) struct RaftLoop<M: Machine> {
    node: Arc<NodeInner<M>>,
    config: NodeConfig,
    store: Store<M>,
    ready: StoreReady<M>,
    pub(super) workers: Workers<M>,
    leaders: LeaderWatch,
    polling: Polling,
    is_disk_stalled: bool,
    next_tick: Instant,
    clocks: Clocks,
    control: LoopControl,
    /// The origin of the times in `control`.
    started: Instant,
    /// Batches to be written next.
    pub(super) batches: Vec<Batch>,
    /// Tasks to be run next.
    tasks: Vec<Task<M>>,
    /// Set when the node must end.
    pub(super) outcome: Option<Result<(), NodeError>>,
}

impl<M: Machine> RaftLoop<M> {
    pub(super) fn new(
        config: NodeConfig,
        node: Arc<NodeInner<M>>,
        store: Store<M>,
        workers: Workers<M>,
    ) -> RaftLoop<M> {
        let started = Instant::now();
        let leaders = LeaderWatch::new(node.store, config.tick, config.store.election_ticks);
        RaftLoop {
            node,
            next_tick: started + config.tick,
            clocks: Clocks { boot_time: boot_time(), monotonic: started },
            config,
            store,
            ready: StoreReady::default(),
            workers,
            leaders,
            polling: Polling::default(),
            is_disk_stalled: false,
            control: LoopControl::default(),
            started,
            batches: Vec::new(),
            tasks: Vec::new(),
            outcome: None,
        }
    }

    /// Runs until `is_done`. Returns false if the node must end, and sets `outcome`.
    fn turn(&mut self, wal: &Mutex<Wal>, is_done: impl FnMut(&RaftLoop<M>) -> bool) -> bool {
        if self.outcome.is_none() {
            let run = catch_unwind(AssertUnwindSafe(|| self.run(wal, is_done)));
            self.outcome = match run.unwrap_or(Err(NodeError::Panicked("loop"))) {
                Ok(true) => return true,
                Ok(false) => Some(Ok(())),
                Err(error) => Some(Err(error)),
            };
        }
        false
    }

    /// Runs until `is_done`. Returns false if the node should stop.
    fn run(
        &mut self,
        wal: &Mutex<Wal>,
        mut is_done: impl FnMut(&RaftLoop<M>) -> bool,
    ) -> Result<bool, NodeError> {
        let mut queued = Vec::new();
        while !is_done(self) {
            self.poll();
            let wake_at = match self.control.is_stopping() {
                true => self.next_turn().min(Instant::now() + Duration::from_micros(QUIET_MICROS)),
                false => self.next_turn(),
            };
            if self.node.inbox.take(&mut queued, Some(wake_at)) == Woken::Closed {
                return Ok(false);
            }
            // Read the clock after receiving the input. If that took long, the lease may have
            // expired, and these reads must not rely on it.
            let now = Instant::now();
            if self.config.store.read_mode == ReadMode::Lease {
                // Otherwise, an expired lease would still appear to be valid.
                let tick = self.config.tick;
                let limits = (tick, tick * self.config.store.election_ticks);
                self.clocks.count_suspension(&mut self.next_tick, (boot_time(), now), limits);
            }
            if now >= self.next_tick {
                self.tick(now, wal.is_locked());
                if let Some(at) = self.store.diverged() {
                    self.node.claim.forget(Forgotten::Diverged { at });
                }
                if let Some(how) = self.node.claim.forgotten() {
                    queued.into_iter().for_each(|input| input.refuse(Refusal::ShuttingDown));
                    return Err(how.into());
                }
            }
            self.store.set_log_room(*self.node.counts.log.room.lock());
            let (mut inputs, mut bytes) = (queued.drain(..), 0);
            while let Some(input) = inputs.next() {
                match self.take(input) {
                    Ok(taken) => bytes += taken,
                    Err(error) => {
                        inputs.for_each(|input| input.refuse(Refusal::ShuttingDown));
                        return Err(error);
                    }
                }
                if bytes >= self.config.round_bytes_max {
                    self.rounds();
                    bytes = 0;
                }
            }
            drop(inputs);
            self.rounds();
            if self.control.is_stopping() && self.may_stop(now) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns when the loop has to run even without input.
    fn next_turn(&self) -> Instant {
        let release = self.control.holds_until().map(|at| self.started + Duration::from_micros(at));
        release.map_or(self.next_tick, |release| release.min(self.next_tick))
    }

    fn may_stop(&mut self, now: Instant) -> bool {
        self.watch_requests(now);
        self.control.may_stop(&self.store, self.micros(now))
    }

    fn watch_requests(&mut self, now: Instant) {
        let has_request = self.node.has_request.swap(false, Ordering::Relaxed);
        let owes_reply = self.control.is_stopping() && self.node.wind_down();
        self.control.watch_requests(self.micros(now), has_request || owes_reply);
    }

    fn micros(&self, time: Instant) -> u64 {
        u64::try_from((time - self.started).as_micros()).unwrap_or(u64::MAX)
    }

    /// Waits a moment for input without sleeping, see [`super::polling`].
    fn poll(&mut self) {
        let is_idle = || self.node.inbox.is_idle();
        if is_idle() {
            self.polling.poll(Instant::now(), is_idle, || {
                std::thread::yield_now();
                Instant::now()
            });
        }
    }

    fn tick(&mut self, now: Instant, is_writing: bool) {
        self.watch_machine(is_writing);
        self.store.time_tick((now - self.next_tick).as_micros() as u64);
        self.next_tick += self.config.tick;
        self.store.tick();
        // The machine was suspended, or it's overloaded. Missed ticks are normally ignored, but
        // with leases, other stores may already consider ours expired.
        if self.config.store.read_mode == ReadMode::Lease {
            for _ in 0..self.config.store.election_ticks {
                if self.next_tick <= now {
                    self.next_tick += self.config.tick;
                    self.store.tick();
                }
            }
        }
        if self.next_tick <= now {
            self.next_tick = now + self.config.tick;
        }
        self.store.set_free_bytes(self.node.counts.log.free_bytes.load(Ordering::Relaxed));
        let disk_change = self.control.tick(&mut self.store);
        self.leaders.tick();
        self.watch_requests(now);
        self.watch_disk(is_writing);
        self.log_disk_space(disk_change);
        self.node.counts.log.is_disk_full.store(self.store.refuses_writes(), Ordering::Relaxed);
        self.publish();
        log_leaders(self.leaders.look_at_others());
        // Fails only if the thread has stopped with an error (this is reported separately).
        let _ = self.workers.apply.queue.push(ApplierInput::Tick);
        let is_disk_full = self.store.is_disk_full();
        if is_disk_full || self.node.counts.log.wants_segment.load(Ordering::Relaxed) {
            let _ = self.workers.segments.queue.push(());
        }
    }

    /// Logs when the disk fills up, and when there's enough space again.
    fn log_disk_space(&self, change: Option<bool>) {
        let Some(is_full) = change else { return };
        let store = self.node.store;
        match is_full {
            true => {
                log::error!("store {store}: the disk is almost full, so only deletes are accepted");
            }
            false => log::info!("store {store}: the disk has enough space again"),
        }
    }

    /// Tells the store if the state machine is slow, and logs a warning.
    fn watch_machine(&mut self, is_writing: bool) {
        let ticks = self.node.machine_ticks.fetch_add(1, Ordering::Relaxed);
        self.store.time_machine(ticks, is_writing);
        if ticks == u64::from(self.config.store.election_ticks) {
            log::warn!(
                "store {}: the state machine has been busy for {:?} with a command, a read, or a copy of its state. Other commands wait for it",
                self.node.store,
                self.config.tick * self.config.store.election_ticks
            );
        }
    }

    /// Logs a warning if a write takes too long (e.g. because the disk hangs).
    fn watch_disk(&mut self, is_writing: bool) {
        let (ticks, log) = (self.store.write_ticks(), &self.node.counts.log);
        let age = self.config.tick * ticks as u32;
        log.oldest_write_millis.store(age.as_millis() as u64, Ordering::Relaxed);
        let is_stalled = is_writing && ticks >= u64::from(self.config.store.election_ticks);
        if is_stalled && !self.is_disk_stalled {
            log::warn!(
                "store {}: a write to the log has been taking {age:?}. Leadership is transferred if the other stores can commit without this one",
                self.node.store
            );
            self.is_disk_stalled = true;
        } else if ticks == 0 && self.is_disk_stalled {
            log::info!("store {}: the disk responds again", self.node.store);
            self.is_disk_stalled = false;
        }
    }

    /// Passes input to the store, and returns its size.
    fn take(&mut self, input: Input<M>) -> Result<usize, NodeError> {
        if let Input::Raft(from, _) = &input {
            self.leaders.hear(*from);
        }
        // The new table alone would pass for a removal.
        if matches!(&input, Input::Applied(reports) if reports.iter().any(|it| it.is_given_up)) {
            self.node.claim.forget(Forgotten::GivenUp);
        }

        match self.control.take(&mut self.store, input) {
            Taken::Bytes(bytes) => return Ok(bytes),
            Taken::Reports { have_stores_changed } => {
                if have_stores_changed {
                    self.publish();
                    self.node.stores_changed();
                }
                if let Some(halt) = self.store.halted() {
                    return Err(halt.clone().into());
                }
            }
            Taken::Snapshot { region, file, is_needed: true } => {
                log::info!("region {region}: loading {file}");
            }
            Taken::Snapshot { file, .. } => incoming::discard(&*self.node.disk, &file),
            Taken::Stop => {
                self.rounds();
                let deadline = self.micros(Instant::now() + self.config.stop_timeout);
                self.control.begin_stop(&mut self.store, deadline, self.node.has_service());
            }
            Taken::Failed(error) => return Err(error),
        }
        Ok(0)
    }

    fn pace(&mut self) {
        // A write lasts until the store has heard of its end.
        let is_writing = self.store.batches_in_flight() > self.batches.len() as u64;
        let now = self.micros(Instant::now());
        self.control.pace(&mut self.store, is_writing, now);
    }

    /// Repeats until there's no more work.
    fn rounds(&mut self) {
        self.pace();
        while self.store.has_ready() {
            self.store.ready(&mut self.ready);
            for (to, messages) in self.ready.messages.drain() {
                let count = messages.len() as u64;
                if self.node.transport.send(to, Packet::Raft(messages)).is_err() {
                    self.node.counts.traffic.messages_dropped.fetch_add(count, Ordering::Relaxed);
                    self.store.unreachable(to);
                }
            }
            for send in self.ready.snapshots.drain(..) {
                snapshots::send(&self.node, send);
            }
            for state in self.ready.hashes.drain(..) {
                snapshots::hash(&self.node, state);
            }
            for read in self.ready.reads.drain(..) {
                let _ = self.workers.read.queue.push(read);
            }
            if !self.ready.roles.is_empty() {
                for change in self.ready.roles.drain(..) {
                    let is_first = change.region == RegionId::FIRST;
                    log::log!(if is_first { Level::Info } else { Level::Debug }, "{change}");
                }
                self.publish();
            }
            if let Some(batch) = self.ready.batch.take()
                && let Some(batch) = batch_to_write(&mut self.store, batch)
            {
                self.batches.push(batch);
            }
            let reads = self.ready.tasks.iter().map(Task::reads).sum();
            self.node.reading.fetch_add(reads, Ordering::Relaxed);
            self.tasks.append(&mut self.ready.tasks);
            if self.control.holds_until().is_some() && !self.batches.is_empty() {
                self.pace();
            }
        }
        // If the loop's own thread is busy, it can't run them.
        if self.node.turns.is_working() {
            self.apply();
        }
        self.node.pending.store(self.store.pending(), Ordering::Relaxed);
    }

    /// Passes all tasks to the apply thread.
    fn apply(&mut self) {
        if !self.tasks.is_empty() {
            let _ = self.workers.apply.queue.push(ApplierInput::Tasks(mem::take(&mut self.tasks)));
        }
    }

    /// Updates what other threads can see, and logs if a region has lost its leader.
    fn publish(&mut self) {
        let mut published = self.node.published.lock();
        let mut first = None;
        for (region, status) in self.store.take_changes() {
            if let Some(status) = status {
                if region == RegionId::FIRST {
                    first = Some(status.clone());
                }
                log_leaders(self.leaders.look(&status));
                published.regions.insert(region, status);
            } else {
                self.leaders.forget(region);
                published.regions.remove(&region);
            }
        }
        published.counters = self.store.counters();
        published.disk = self.store.disk_status();
        drop(published);

        // A listener may ask for the status as soon as it is woken.
        if let Some(first) = first {
            self.node.views.publish(&first);
        }
    }

    /// Fails all requests that haven't been started, as part of the shutdown. `is_well` tells
    /// whether we can still write to the disk.
    pub(super) fn finish(&mut self, is_well: bool) {
        self.store.shut_down();
        // There may be some work left after a panic.
        self.tasks.append(&mut self.ready.tasks);
        if is_well {
            self.store.flush();
            self.rounds();
        }
        self.apply();
        self.publish();
    }
}

fn log_leaders(news: Option<Result<String, String>>) {
    match news {
        Some(Ok(good)) => log::info!("{good}"),
        Some(Err(bad)) => log::warn!("{bad}"),
        None => {}
    }
}

/// The main loop and the log, shared by the two threads that run the loop in turn.
pub(super) struct SharedLoop<M: Machine> {
    /// Locked by the thread that runs the loop, even while it waits for input.
    pub(super) raft_loop: Mutex<RaftLoop<M>>,
    /// A standard mutex, which can't be locked again after a panic. The state machine may then lack
    /// some entries, so it must not apply any others.
    pub(super) applier: Arc<sync::Mutex<Applier<M>>>,
    pub(super) wal: Mutex<Wal>,
}

impl<M: Machine> SharedLoop<M> {
    /// Runs the loop and writes its batches. Starts once `queue` contains an item, and stops
    /// waiting for disk space when it is closed.
    pub(super) fn run_and_write(
        &self,
        queue: &Queue<()>,
        node: &NodeInner<M>,
    ) -> Result<(), NodeError> {
        let mut has_written = false;
        let mut write_time = None;
        let mut is_renamed = false;
        while queue.wait(None) == Woken::Items {
            let (mut is_first, inbox) = (true, &node.inbox);
            let is_rename_due = || {
                !is_renamed
                    && node.claim.allows_new_ending()
                    && !node.lacks_files.load(Ordering::Relaxed)
            };
            let is_done = |raft_loop: &RaftLoop<M>| {
                // Even if the stand-in has left us a batch, first process what came in during the
                // last write.
                let is_behind = mem::take(&mut is_first) && !inbox.is_idle();
                // If there is nothing to write, the last write may have made log files obsolete.
                let has_work = !raft_loop.batches.is_empty() || !raft_loop.tasks.is_empty();
                !is_behind && (has_work || is_rename_due() || has_written && inbox.is_idle())
            };
            let mut raft_loop = self.raft_loop.lock();
            if let Some(time) = write_time.take() {
                raft_loop.polling.wrote(time);
                raft_loop.control.synced(time.as_micros() as u64);
                raft_loop.store.time_sync(time.as_micros() as u64);
            }
            if !raft_loop.turn(&self.wal, is_done) {
                break;
            }
            let batches = mem::take(&mut raft_loop.batches);
            let applier =
                machine_for(&raft_loop.tasks, &self.applier, &raft_loop.workers.apply.queue);
            if applier.is_none() {
                raft_loop.apply();
            }
            let tasks = mem::take(&mut raft_loop.tasks);
            let must_sync = batches.iter().any(Batch::must_sync);
            let is_reply_urgent = must_sync && raft_loop.control.is_reply_urgent(&raft_loop.store);
            drop(raft_loop);
            node.turns.begin_work(is_reply_urgent);
            if is_reply_urgent && !inbox.is_idle() {
                // A reply may have arrived since the turn ended.
                node.turns.call();
            }
            if let Some(mut applier) = applier {
                run_tasks(&mut applier, tasks, Vec::new(), node);
            }
            if is_rename_due() {
                node.claim.rename_log(&mut self.wal.lock())?;
                is_renamed = true;
            }
            if batches.is_empty() && !has_written {
                node.turns.end_work();
                continue;
            }
            has_written = !batches.is_empty();
            let mut wal = self.wal.lock();
            if !node.lacks_files.load(Ordering::Relaxed) {
                collect(&mut wal, &node.counts.log)?;
            }
            let began = must_sync.then(Instant::now);
            let written = write(&mut wal, batches, node, |deadline| queue.sleep(deadline))?;
            write_time = began.map(|began| began.elapsed());
            drop(wal);
            node.turns.end_work();
            node.tell(Input::Written(written));
        }
        // The stand-in completes the shutdown.
        node.turns.begin_work(false);
        node.turns.call();
        Ok(())
    }

    /// Processes urgent input and ticks during writes, until the node must end.
    pub(super) fn stand_in(&self, node: &NodeInner<M>, tick: Duration) {
        let is_done = |raft_loop: &RaftLoop<M>| {
            let is_idle = || node.inbox.is_idle() && Instant::now() < raft_loop.next_turn();
            !node.turns.is_working() || is_idle()
        };
        loop {
            node.turns.wait(tick);
            // If this fails, the write is over.
            if self
                .raft_loop
                .try_lock()
                .is_some_and(|mut raft_loop| !raft_loop.turn(&self.wal, is_done))
            {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_for_which_the_machine_was_suspended_is_counted_once() {
        let (start, ms) = (Instant::now() + Duration::from_secs(3600), Duration::from_millis);
        let mut clocks = Clocks { boot_time: ms(5_000), monotonic: start };
        let mut due = start + ms(50);
        let mut earlier = |boot_time, run| {
            let before = due;
            let now = (ms(boot_time), start + ms(run));
            clocks.count_suspension(&mut due, now, (ms(10), ms(500)));
            before - due
        };
        // The clocks are never exactly in sync.
        assert_eq!(earlier(6_003, 1_000), ms(0));
        // Suspended for 400 ms, without forgetting the overdue ticks.
        assert_eq!(earlier(6_700, 1_300), ms(400));
        assert_eq!(earlier(6_800, 1_400), ms(0));
        assert_eq!(earlier(6_790, 1_400), ms(0));
        assert_eq!(earlier(60_000, 1_400), ms(500), "after this, no lease is left");
    }
}
