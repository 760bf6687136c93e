//! The ready loop: the thread that passes input to Raft, and carries out what Raft returns.
//!
//! Start with `run`. A client's write usually takes three passes through it on the leader:
//!
//! | pass | input | what happens |
//! |---|---|---|
//! | 1 | the proposal | the entry is *sent* to the followers, then appended and *synced* here |
//! | 2 | none | the loop looks for obsolete log files, while the followers write |
//! | 3 | a follower's reply | a majority has synced the entry, so it is committed. It is *applied*, which *answers* the client |
//!
//! The majority needn't include the leader. If its disk is slow, the followers alone can commit the
//! entry. The client still waits for the leader's sync, since a store only applies what it has synced.
//!
//! A follower runs the same loop. It syncs the entry in one pass, and sends its reply in the next.
//! It applies the entry once a later message of the leader says that it is committed. If that
//! message brings new entries too, the follower writes those first, and applies in the next pass.
//!
//! [`Store`] holds the Raft groups, and [`LoopState`] makes the loop's decisions. Both are pure, so
//! the simulator runs them too. This file adds the clock, the threads and the I/O. A *round* is the
//! input that the loop handles together: all that waits, or a part of it if there is very much.
//!
//! | file | job |
//! |---|---|
//! | [`input`] | what the loop waits for |
//! | [`state`] | its decisions, with `group_commit.rs` and the graceful stop |
//! | [`mod@write`] | the order of append, sync and report, to which `log_writer.rs` adds the waiting |
//! | `stand_in.rs`, `polling.rs` | how its threads take turns, and how they wait |
//!
//! # Why the loop writes the log itself
//!
//! A separate log thread would be simpler, but each write would wake two more threads. Such a thread
//! lowers the rate by 14 %, with either 1 or 64 writes in flight to three stores on one disk. So the
//! loop blocks on the disk, and `stand_in` keeps Raft going if that takes long.

mod group_commit;
pub mod input;
pub(super) mod log_writer;
mod polling;
pub(super) mod stand_in;
pub mod state;
pub mod write;

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use self::input::{Arrival, Taken};
use self::log_writer::LogWriter;
use self::polling::Polling;
use self::state::LoopState;
use self::write::{SyncedWork, Work};
use super::apply::{ApplierInput, SharedApplier, run_tasks};
use super::handle::NodeInner;
use super::monitor::Monitor;
use super::monitor::stages::{Sample, Samples};
use super::workers::{Workers, catch_panic};
use super::{NodeConfig, NodeResult, now, snapshots};
use crate::machine::{Machine, Refusal};
use crate::store::{Store, StoreReady};
use crate::transport::Packet;

/// Runs the ready loop until the node must end. Any error ends it, so a failed sync is never retried.
/// Clients whose entries are in the log then hear that the outcome is unknown.
pub(super) fn run<M: Machine>(
    shared: &Mutex<ReadyLoop<M>>,
    applier: &SharedApplier<M>,
    log: &mut LogWriter<'_, M>,
    node: &NodeInner<M>,
) -> NodeResult {
    let mut raft = shared.lock();
    while raft.outcome.is_none() {
        // Wait. Under load, the inbox has filled during the last sync, which is how batches form.
        raft.wait();

        // Step Raft with all ticks, proposals and messages. Nothing is written to disk yet.
        raft.step()?;

        // Send before writing, so that the followers sync new entries while the leader does.
        raft.send();

        // Applying and writing may block, so leave Raft to the stand-in meanwhile.
        let Some((mut work, samples)) = raft.begin_work() else { continue };
        let applier = applier.lock_for(&work.tasks);
        drop(raft);
        node.stand_in.begin_work(work.is_reply_urgent, || node.inbox.is_idle());

        // Apply the committed entries, which answers their clients. A majority and this store have
        // synced those already, so they needn't wait for the write below, which has newer entries.
        // If no client waits here, as on a follower, `begin_work` may have kept them for the next pass.
        if let Some(mut applier) = applier {
            run_tasks(&mut applier, mem::take(&mut work.tasks), &samples, node);
        }

        // Write the new entries, terms and votes of all regions, with one sync for all of them.
        // A batch without entries, a snapshot, or a new term or vote needs no sync.
        if work.cleans_up {
            log.clean_up(&mut work)?;
        }
        let append_time = log.append(&mut work)?;
        let (synced, sync_time) = log.sync(work)?;

        // Report the write. Only now does a leader count its own copy towards a majority, and a
        // follower release its reply, which the next pass sends.
        node.stand_in.end_work();
        raft = shared.lock();
        raft.report(synced, append_time, sync_time);
    }
    Ok(())
}

/// Steps and sends on a second thread while [`run`] is blocked, and returns when the node must end.
///
/// Ticks, heartbeats and reads thus survive a slow disk, and a leader whose disk hangs can hand over.
/// The stand-in never writes, so votes and acknowledgements still wait. A first reading can skip this.
pub(super) fn stand_in<M: Machine>(
    shared: &Mutex<ReadyLoop<M>>,
    node: &NodeInner<M>,
    tick: Duration,
) {
    loop {
        node.stand_in.wait(tick);

        // If `run` has the lock again, it needs no stand-in.
        let Some(mut raft) = shared.try_lock() else { continue };
        while raft.outcome.is_none() && node.stand_in.is_working() && raft.idle_time().is_zero() {
            if let Err(error) = catch_panic("loop", || raft.step().map(|()| raft.send())) {
                raft.outcome = Some(Err(error));
            }
        }
        if raft.outcome.is_some() {
            return;
        }
    }
}

/// The Raft groups of a store, with everything that the steps of the loop need.
pub(super) struct ReadyLoop<M: Machine> {
    store: Store<M>,
    pub(super) state: LoopState<M>,
    node: Arc<NodeInner<M>>,
    pub(super) workers: Workers<M>,
    monitor: Monitor<M>,
    /// The writes that are being timed, which has no effect on them.
    samples: Samples,
    polling: Polling,
    /// These two are only kept for their buffers.
    inputs: Vec<Arrival<M>>,
    ready: StoreReady<M>,
    /// Set when the node must end.
    pub(super) outcome: Option<NodeResult>,
}

impl<M: Machine> ReadyLoop<M> {
    pub(super) fn new(
        config: NodeConfig,
        node: Arc<NodeInner<M>>,
        store: Store<M>,
        workers: Workers<M>,
    ) -> ReadyLoop<M> {
        let first_tick = now() + config.tick.as_micros() as u64;
        ReadyLoop {
            store,
            monitor: Monitor::new(&config, Arc::clone(&node)),
            state: LoopState::new(config, Arc::clone(&node.claim), first_tick),
            node,
            workers,
            samples: Samples::default(),
            polling: Polling::default(),
            inputs: Vec::new(),
            ready: StoreReady::default(),
            outcome: None,
        }
    }

    /// Waits until there is input, a tick is due, or proposals have been held long enough.
    fn wait(&mut self) {
        let time = self.idle_time();
        if !time.is_zero() {
            let began = Instant::now();
            let pause = || {
                std::thread::yield_now();
                Instant::now()
            };
            self.polling.poll(began, || self.node.inbox.is_idle(), pause);
            self.node.inbox.wait(Some(began + time));
        }
    }

    /// Returns for how long there is nothing to do, unless more input arrives.
    fn idle_time(&self) -> Duration {
        if !self.node.inbox.is_idle() || self.store.has_ready() {
            return Duration::ZERO;
        }
        let now = now();
        Duration::from_micros(self.state.wake_at(now).saturating_sub(now))
    }

    /// Passes the time and the whole inbox to Raft.
    fn step(&mut self) -> NodeResult {
        let mut inputs = mem::take(&mut self.inputs);
        self.node.inbox.take_more(&mut inputs);

        // Tick after emptying the inbox, and before stepping its input. If the process was suspended,
        // its lease may have expired, and no read that has arrived since may rely on it.
        let mut outcome = self.tick(now());
        self.store.set_log_room(*self.node.counts.log.room.lock());

        for (input, sample) in inputs.drain(..) {
            match outcome {
                Ok(()) => outcome = self.step_one((input, sample)),
                // Even a store that has failed answers each client.
                Err(_) => input.refuse(Refusal::ShuttingDown),
            }
        }
        self.inputs = inputs;
        outcome
    }

    fn tick(&mut self, now: u64) -> NodeResult {
        if !self.state.is_tick_due(now) {
            return Ok(());
        }

        self.monitor.before_tick(&mut self.store);
        let has_request = self.node.has_request(self.state.is_stopping());
        let disk_change = self.state.tick(&mut self.store, now, has_request);
        self.workers.tick(self.store.is_disk_full(), &self.node);
        if self.node.counts.log.has_surplus.swap(false, Ordering::Relaxed) {
            self.state.request_cleanup();
        }
        self.monitor.after_tick(&mut self.store, disk_change);
        self.state.reason_to_end(&self.store).map_or(Ok(()), Err)?;
        self.store.log_damage().map_or(Ok(()), |damage| Err(damage.into()))
    }

    fn step_one(&mut self, (input, sample): Arrival<M>) -> NodeResult {
        self.monitor.before_input(&input);
        let accepted = self.store.counters().proposals;
        let taken = self.state.step(&mut self.store, input);
        if let Some((region, proposed)) = sample
            && self.store.counters().proposals > accepted
        {
            self.samples.on_step(region, proposed, now());
        }

        match taken {
            Taken::Bytes(_) if self.state.is_round_full() => self.send(),
            Taken::Bytes(_) => {}
            Taken::StopAtOnce => self.state.stop_at_once(),
            Taken::Stop => self.state.begin_stop(&mut self.store, now(), self.node.has_service()),
            taken => self.monitor.after_input(&mut self.store, taken)?,
        }
        Ok(())
    }

    /// Takes each `Ready`, sends its messages, and keeps the entries to write and to apply.
    fn send(&mut self) {
        let ReadyLoop { store, state, node, workers, ready, .. } = self;
        let now = now();

        // Group commit: the leader may hold new proposals for a moment, so that more share a sync.
        // Until it lets them go, they are in no `Ready`, and so neither sent nor written.
        state.end_round(store, now);

        while store.has_ready() {
            store.ready(ready);

            // None of these has to wait for the disk. Votes and replies to appends do: they stay in
            // their batch until `report` says that it is synced, and leave here in a later `Ready`.
            for (to, messages) in ready.messages.drain() {
                let count = messages.len() as u64;
                if node.transport.send(to, Packet::Raft(messages)).is_err() {
                    node.counts.traffic.messages_dropped.fetch_add(count, Ordering::Relaxed);
                    store.unreachable(to);
                }
            }

            // Snapshots, hashes and reads of old entries take long, so other threads do them.
            store.use_snapshots_once(ready);
            for snapshot in ready.snapshots.drain(..) {
                snapshots::send(node, snapshot);
            }
            for hash in ready.hashes.drain(..) {
                snapshots::hash(node, hash);
            }
            for read in ready.reads.drain(..) {
                let _ = workers.read.queue.push(read);
            }

            self.samples.on_ready(ready, now);
            self.monitor.on_ready(store, ready);
            state.queue(store, ready, now);
        }
        self.samples.end_round(state.holds_until().is_some());
        node.pending.store(store.pending(), Ordering::Relaxed);

        if state.is_stopping() && state.may_stop(store, now, node.has_request(true)) {
            self.outcome = Some(Ok(()));
        }

        let is_idle = workers.applier.is_idle(&workers.apply.queue);
        self.hand_over(is_idle);
    }

    /// Lets the apply thread apply and answer large batches, and whatever commits while [`run`] is
    /// blocked. While that thread is busy, it gets small batches too, which keeps them in order.
    fn hand_over(&mut self, is_apply_thread_idle: bool) {
        let tasks = self.state.tasks_to_hand_over(is_apply_thread_idle);
        if !tasks.is_empty() {
            let samples = mem::take(&mut self.samples.committed);
            // This only fails after an error of that thread, which reports it.
            let _ = self.workers.apply.queue.push(ApplierInput::Tasks(tasks, samples));
        }
    }

    /// Returns the entries that this thread should now apply and write, if there are any.
    fn begin_work(&mut self) -> Option<(Work<M>, Vec<Sample>)> {
        Some((self.state.begin_work(&self.store)?, self.samples.begin_work()))
    }

    /// Tells Raft that the work's batches are written, and synced if need be. The times are in microseconds.
    fn report(&mut self, work: SyncedWork, append_time: u64, sync_time: u64) {
        if work.has_synced() {
            self.polling.wrote(Duration::from_micros(append_time + sync_time));
        }
        self.node.counts.stages.written(self.samples.writing, append_time, sync_time);
        self.state.end_work(&mut self.store, work, append_time + sync_time);
    }

    /// Fails all requests that haven't been started, as part of the shutdown.
    pub(super) fn finish(&mut self, can_write: bool) {
        self.store.shut_down();
        // There may be some work left after a panic.
        self.state.tasks.append(&mut self.ready.tasks);
        if can_write {
            self.store.flush();
            self.send();
        }

        self.hand_over(false);
        self.monitor.publish(&mut self.store);
    }
}
