//! The threads of a node ([`raftstore::node`]) in virtual time.
//!
//! ```text
//!  loop      [ input, rounds ][ small tasks ][ append ···· sync ][ input, rounds ]
//!  stand-in                          [ input, rounds ]   [ input, rounds ]
//!  apply                                              [ task ][ task ][ task ]
//! ```
//!
//! While the loop's thread works, input that can wait stays in the inbox until the work ends or
//! the stand-in runs the loop. Every decision is made by the `LoopState` that a real node has, and
//! every write by its `Work`. This file only determines how long each step takes, and shows the results to the oracles.
//!
//! It has no locks, so two races of the threads can't happen here: input never arrives between the
//! last round and the work, and a tick never keeps the apply thread busy. `ready_loop/stand_in.rs` and
//! `apply.rs` in `raftstore/src/node` have tests for those.

use std::mem;

use raftstore::applier::join_batches;
use raftstore::disk::sim::Crash;
use raftstore::machine::Machine;
use raftstore::node::ready_loop::input::{Input, Taken, Urgency};
use raftstore::node::ready_loop::state::{FULL_DISK_PAUSE_MICROS, LONG_WORK_MICROS};
use raftstore::node::ready_loop::write::Work;
use raftstore::snapshot::{HashState, incoming};
use raftstore::store::Batch;
use raftstore::wal::WalError;
use raftstore::{Refusal, StoreId};

use super::{DueEvent, SimWorld, at, recording};
use crate::record::Trigger;
use crate::sim::host::Process;
use crate::sim::trace::Happening;
use crate::sim::{SimFailure, Subject, Time};
use crate::time::draw;

impl<S: Subject> SimWorld<S> {
    /// Adds an input to a store's inbox, which the loop takes at once if it can.
    pub(super) fn tell(&mut self, id: StoreId, input: Input<S::Machine>) -> Result<(), SimFailure> {
        self.tell_as(id, input, Trigger::Command)
    }

    /// Like [`SimWorld::tell`], with the name of the input in a recording.
    pub(super) fn tell_as(
        &mut self,
        id: StoreId,
        input: Input<S::Machine>,
        trigger: Trigger,
    ) -> Result<(), SimFailure> {
        let host = &mut self.hosts[at(id)];
        let Some(process) = &mut host.process else {
            input.refuse(Refusal::ShuttingDown);
            return Ok(());
        };

        let waits_for = |it: &Work<_>| !Urgency::of(&input).wakes_stand_in(it.is_reply_urgent);
        let waits = host.paused_until > self.now || process.work.as_ref().is_some_and(waits_for);
        process.inbox.push_back((input, trigger));
        if !waits {
            return self.take_inbox(id);
        }

        // The stand-in's timer doesn't begin with the work.
        if !mem::replace(&mut process.stand_in_is_due, true) {
            self.schedule_in(1..LONG_WORK_MICROS, id, DueEvent::StandIn);
        }
        Ok(())
    }

    /// Passes the time and all input to the store, in order.
    pub(super) fn take_inbox(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let mut has_saved = false;
        if self.process(id).is_some_and(|process| process.state.is_tick_due(self.now)) {
            has_saved = self.tick(id)?;
            self.stop_if_damaged(id)?;
            self.check(id, Trigger::Command)?;
        }

        while let Some(process) = &mut self.hosts[at(id)].process
            && let Some((input, mut trigger)) = process.inbox.pop_front()
        {
            let refused = process.store.counters().messages_refused;
            let taken = process.state.step(&mut process.store, input);
            let is_refused = process.store.counters().messages_refused > refused;
            let refusal = is_refused.then(|| process.store.last_refusal());
            match taken {
                Taken::Reports { have_stores_changed: true } => {
                    process.stores_changed();
                    let claim = process.claim.clone();
                    for host in &mut self.hosts {
                        host.is_removed |= claim.has_left(host.id);
                    }
                }
                Taken::Snapshot { file, is_needed: false, .. } => {
                    incoming::discard(&*process.snapshots, &file);
                }
                Taken::Stop => {
                    process.state.begin_stop(&mut process.store, self.now, process.has_service);
                }
                _ => {}
            }
            if let Some(why) = refusal {
                self.record_drop(mem::replace(&mut trigger, Trigger::Command), why);
            }
            self.check(id, trigger)?;
            if self.process(id).is_some_and(|process| process.state.is_round_full()) {
                self.rot.insert("round full", 1);
                self.rounds(id)?;
            }
        }
        if has_saved { self.tell_left(id) } else { Ok(()) }
    }

    /// Carries out what the store returns, until there's no more.
    pub(super) fn rounds(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        process.state.end_round(&mut process.store, self.now);
        while self.process(id).is_some_and(|process| process.store.has_ready()) {
            self.ready(id)?;
            self.check(id, Trigger::Ready)?;
        }

        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        process.tasks.extend(process.state.tasks_to_hand_over(process.tasks.is_empty()));
        Ok(())
    }

    fn ready(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        let ready = &mut process.ready;
        let recorder = self.options.recorder.as_ref();
        let reads = recorder.map(|_| recording::pending_reads(&process.store));
        process.store.ready(ready);
        let messages: Vec<_> = ready.messages.drain().collect();
        if let Some((recorder, reads)) = recorder.zip(reads) {
            recording::record_ready(recorder, &process.store, ready, &messages, &reads);
        }

        let round = Happening::Round {
            messages: messages.iter().map(|(_, messages)| messages.len()).sum(),
            writes: ready.batch.is_some(),
            tasks: ready.tasks.len(),
        };
        self.trace.note(self.now, Some(id), round);
        for change in ready.roles.drain(..) {
            self.trace.note(self.now, Some(id), Happening::Role(change));
        }

        let mut checked = Ok(());
        if let Some(batch) = &ready.batch {
            self.oracles.on_batch(id, batch);
            self.backlogs.on_batch(id, batch);
            let leaves_one = process.voters.check(&process.store, batch);
            checked = leaves_one.map(|leaves_one| self.has_shrunk_to_one |= leaves_one);
            recording::record_entries(self.options.recorder.as_ref(), &self.subject, batch);
        }
        checked =
            checked.and(ready.tasks.iter().try_for_each(|task| self.oracles.on_task(id, task)));
        process.state.queue(&mut process.store, ready, self.now);

        process.store.use_snapshots_once(ready);
        let snapshots = mem::take(&mut ready.snapshots);
        let hashes = mem::take(&mut ready.hashes);
        let reads = mem::take(&mut ready.reads);
        for HashState { region, state } in hashes {
            let hashed = DueEvent::Hashed(region, state.hash(&mut |_| ()));
            self.schedule_in(self.options.apply.clone(), id, hashed);
        }
        snapshots.into_iter().for_each(|send| self.begin_stream(id, send));
        for read in reads {
            self.schedule_in(self.options.apply.clone(), id, DueEvent::HasRead(read));
        }

        self.verdict(Some(id), checked)?;
        for (to, messages) in messages {
            for message in messages {
                self.send(id, to, &message)?;
            }
        }
        Ok(())
    }

    /// Schedules the next step of the loop and of the apply thread.
    pub(super) fn go_on(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let host = &mut self.hosts[at(id)];
        let Some(process) = &mut host.process else { return Ok(()) };
        if process.store.has_ready() {
            if !mem::replace(&mut process.round_is_due, true) {
                self.schedule_in(self.options.round.clone(), id, DueEvent::Round);
            }
        } else if host.paused_until <= self.now {
            if process.state.is_stopping() {
                let has_request = self.services.wind_down(id) | mem::take(&mut process.has_request);
                if process.state.may_stop(&process.store, self.now, has_request) {
                    return self.finish_stop(id);
                }
            }
            self.begin_work(id)?;
        }

        if let Some(process) = &mut self.hosts[at(id)].process
            && !process.tasks.is_empty()
            // The loop's thread holds the state machine until it has run its own tasks.
            && process.work.as_ref().is_none_or(|work| work.tasks.is_empty())
            && !mem::replace(&mut process.is_applying, true)
        {
            self.schedule_tasks(id, DueEvent::Task);
        }
        Ok(())
    }

    /// Schedules the end of tasks that begin now.
    fn schedule_tasks(&mut self, id: StoreId, due: DueEvent) {
        let end = self.now + draw(&mut self.rng, &self.options.apply);
        self.schedule(end.max(self.hosts[at(id)].applies_at), id, due);
    }

    /// Lets the loop's thread run small tasks and write batches, or else sets its timer.
    fn begin_work(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        let Some(work) = process.state.begin_work(&process.store) else {
            // During work, it takes the stand-in's timer. Ticks have events of their own.
            let delay = if process.work.is_some() { LONG_WORK_MICROS } else { 0 };
            let at = process.state.wake_at(self.now) + delay;
            if mem::replace(&mut process.wakes_at, at) != at && at < process.state.next_tick + delay
            {
                self.schedule(at, id, DueEvent::Wake);
            }
            return Ok(());
        };

        match process.work.insert(work).tasks.is_empty() {
            true => self.write(id)?,
            false => self.schedule_tasks(id, DueEvent::Write),
        }
        // A mere cleanup takes no time, so the loop may have taken further input.
        self.go_on(id)
    }

    /// Runs the tasks of the loop's work, and begins its write.
    pub(super) fn write(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let mut reports = Vec::new();
        while let Some(Process { work: Some(work), .. }) = &mut self.hosts[at(id)].process
            && !work.tasks.is_empty()
        {
            let task = work.tasks.remove(0);
            self.run_task(id, task, &mut reports)?;
        }
        if !reports.is_empty() {
            self.tell(id, Input::Applied(reports))?;
        }

        let host = &mut self.hosts[at(id)];
        if let Some(Process { work: Some(work), .. }) = &mut host.process
            && mem::take(&mut work.cleans_up)
        {
            match host.clean_up() {
                Ok(()) => self.judge_log(id)?,
                Err(WalError::Corrupt { .. }) => self.stop_if_damaged(id)?,
                Err(why) => self.end_over_disk(id, &why, "its log failed")?,
            }
        }
        self.append(id)
    }

    /// Appends the batches of the loop's work, and schedules the end of the write or a retry.
    fn append(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let host = &mut self.hosts[at(id)];
        let appended = host.append();
        let Some(Process { work: Some(work), wal, .. }) = &host.process else { return Ok(()) };
        match appended {
            Ok(()) if work.batches().is_empty() => return self.written(id, self.now),
            Ok(()) => {
                let time = match work.must_sync() {
                    true => draw(&mut self.rng, &self.options.sync) + host.sync_delay,
                    false => 1,
                };
                if work.batches().iter().any(Batch::has_record) {
                    let (batches, lsn) = (work.batches().len(), wal.appended().0);
                    self.trace.note(self.now, Some(id), Happening::Appended { batches, lsn });
                }
                let end = host.hangs_until.max(self.now + time);
                self.schedule(end, id, DueEvent::Written(self.now));
            }
            Err(why @ WalError::Full { .. }) => {
                *self.rot.entry("write waited for space").or_default() += 1;
                self.trace.note(self.now, Some(id), Happening::Chaos(why.to_string()));
                self.schedule(self.now + FULL_DISK_PAUSE_MICROS, id, DueEvent::Write);
            }
            Err(WalError::Corrupt { .. }) => self.stop_if_damaged(id)?,
            Err(why) => self.end_over_disk(id, &why, "its log failed")?,
        }
        Ok(())
    }

    /// Ends the loop's work, with a sync if necessary, and reports it.
    pub(super) fn written(&mut self, id: StoreId, began: Time) -> Result<(), SimFailure> {
        let host = &mut self.hosts[at(id)];
        let Some(Process { work: Some(work), .. }) = &host.process else { return Ok(()) };
        let batches = work.batches().len();
        let synced = host.sync();
        if let Err(why) = &synced {
            self.end_over_disk(id, why, "its log failed")?;
        }

        let (Ok(Some(synced)), Some(process)) = (synced, &mut self.hosts[at(id)].process) else {
            return Ok(());
        };
        process.state.end_work(&mut process.store, synced, self.now - began);
        if batches > 0 {
            self.trace.note(self.now, Some(id), Happening::Synced { batches });
            self.check(id, Trigger::Ready)?;
        }
        self.take_inbox(id)
    }

    /// Runs the next task of the apply thread.
    pub(super) fn task(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        process.is_applying = false;
        if S::Machine::JOINS_BATCHES {
            process.tasks = join_batches(process.tasks.drain(..).collect()).into();
        }
        let Some(task) = process.tasks.pop_front() else { return Ok(()) };
        let mut reports = Vec::new();
        self.run_task(id, task, &mut reports)?;
        if reports.is_empty() { Ok(()) } else { self.tell(id, Input::Applied(reports)) }
    }

    /// Ends a graceful stop: fails what hasn't been started, completes the rest, and closes the log.
    fn finish_stop(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        process.store.shut_down();
        process.store.flush();
        self.rounds(id)?;

        self.hosts[at(id)].process.iter_mut().for_each(Process::pass_on_tasks);
        while let Some(process) = &mut self.hosts[at(id)].process
            && let Some(task) = process.tasks.pop_front()
        {
            self.run_task(id, task, &mut Vec::new())?;
        }

        self.break_streams(id);
        self.record_unread(id);
        let host = &mut self.hosts[at(id)];
        let closed = host.close();
        host.crash(Crash::Process);
        self.stop_service(id);
        if let Err(why) = closed {
            let host = &self.hosts[at(id)];
            let has_found_rot = host.rotten.is_some() && why.contains("damaged at offset");
            if !host.may_fail && !has_found_rot {
                return Err(self.failure(id, format!("cannot close a disk that is fine: {why}")));
            }
            self.trace.note(self.now, Some(id), Happening::Chaos(why));
        }

        *self.rot.entry("store stopped gracefully").or_default() += 1;
        self.record_end(id, "shut down");
        self.trace.note(self.now, Some(id), Happening::Stopped { how: "shut down" });
        Ok(())
    }
}
