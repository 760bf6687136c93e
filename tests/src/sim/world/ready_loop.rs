//! The threads of a node ([`raftstore::node`]) in virtual time.
//!
//! ```text
//!  loop      [ input, rounds ][ small tasks ][ append ···· sync ][ input, rounds ]
//!  stand-in                          [ input, rounds ]   [ input, rounds ]
//!  apply                                              [ task ][ task ][ task ]
//! ```
//!
//! While the loop's thread works, input that can wait stays in the inbox until the work ends or
//! the stand-in runs the loop. The decisions are those of [`raftstore::node::control`]. This file
//! only determines when each step happens.

use std::mem;

use raftstore::disk::sim::Crash;
use raftstore::machine::Machine;
use raftstore::node::control::{
    FULL_DISK_PAUSE_MICROS, Input, LONG_WORK_MICROS, Taken, batch_to_write, is_small, join_batches,
};
use raftstore::snapshot::{HashState, incoming};
use raftstore::wal::WalError;
use raftstore::{Refusal, StoreId};

use super::{DueEvent, SimWorld, at, recording};
use crate::record::Trigger;
use crate::sim::host::{Process, Work};
use crate::sim::trace::Happening;
use crate::sim::{SimFailure, Subject};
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

        let waits_for =
            |it: &Work<_>| input.can_wait() && !(it.is_reply_urgent && input.has_reply());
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

    pub(super) fn stand_in(&mut self, id: StoreId) -> Result<(), SimFailure> {
        if let Some(process) = &mut self.hosts[at(id)].process {
            process.stand_in_is_due = false;
        }
        self.take_inbox(id)
    }

    /// Passes all input to the store, in order.
    pub(super) fn take_inbox(&mut self, id: StoreId) -> Result<(), SimFailure> {
        while let Some(process) = &mut self.hosts[at(id)].process
            && let Some((input, trigger)) = process.inbox.pop_front()
        {
            match process.control.take(&mut process.store, input) {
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
                    self.rounds(id)?;
                    if let Some(process) = &mut self.hosts[at(id)].process {
                        process.begin_stop(self.now);
                    }
                }
                _ => {}
            }
            self.check(id, trigger)?;
        }
        Ok(())
    }

    pub(super) fn round(&mut self, id: StoreId) -> Result<(), SimFailure> {
        if let Some(process) = &mut self.hosts[at(id)].process {
            process.round_is_due = false;
        }
        self.rounds(id)
    }

    pub(super) fn end_hold(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let until = self.process(id).and_then(|process| process.control.holds_until());
        if until.is_some_and(|until| until <= self.now) { self.rounds(id) } else { Ok(()) }
    }

    fn pace(&mut self, id: StoreId) {
        let Some(process) = &mut self.hosts[at(id)].process else { return };
        let before = process.control.holds_until();
        let is_writing = process.store.batches_in_flight() > process.next_batches.len() as u64;
        process.control.pace(&mut process.store, is_writing, self.now);
        if let Some(until) = process.control.holds_until().filter(|until| Some(*until) != before) {
            // During a write, it takes the stand-in's timer.
            let delay = if is_writing { LONG_WORK_MICROS } else { 0 };
            self.schedule(until + delay, id, DueEvent::Release);
        }
    }

    /// Carries out what the store returns, until there's no more.
    fn rounds(&mut self, id: StoreId) -> Result<(), SimFailure> {
        self.pace(id);
        while self.process(id).is_some_and(|process| process.store.has_ready()) {
            self.ready(id)?;
            self.check(id, Trigger::Ready)?;
            if self.process(id).is_some_and(|process| !process.next_batches.is_empty()) {
                self.pace(id);
            }
        }

        // If the loop's own thread is busy, it can't run the tasks.
        if let Some(process) = &mut self.hosts[at(id)].process
            && process.work.is_some()
        {
            process.tasks.extend(process.next_tasks.drain(..));
        }
        Ok(())
    }

    fn ready(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        let mut ready = mem::take(&mut process.ready);
        let recorder = self.options.recorder.as_ref();
        let reads = recorder.map(|_| recording::pending_reads(&process.store));
        process.store.ready(&mut ready);
        let messages: Vec<_> = ready.messages.drain().collect();
        if let Some((recorder, reads)) = recorder.zip(reads) {
            recording::record_ready(recorder, &process.store, &ready, &messages, &reads);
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
        if let Some(batch) = ready.batch.take() {
            let leaves_one = process.voters.check(&process.store, &batch);
            checked = leaves_one.map(|leaves_one| self.has_shrunk_to_one |= leaves_one);
            recording::record_entries(self.options.recorder.as_ref(), &self.subject, &batch);
            process.next_batches.extend(batch_to_write(&mut process.store, batch));
        }
        checked =
            checked.and(ready.tasks.iter().try_for_each(|task| self.oracles.on_task(id, task)));
        process.next_tasks.append(&mut ready.tasks);

        let snapshots = mem::take(&mut ready.snapshots);
        let hashes = mem::take(&mut ready.hashes);
        let reads = mem::take(&mut ready.reads);
        process.ready = ready;
        for HashState { region, state } in hashes {
            let hashed = DueEvent::Hashed(region, state.try_hash());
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
            if process.control.is_stopping() {
                if self.services.wind_down(id) {
                    process.on_forwarded_request();
                }
                process.watch_requests(self.now);
                if process.control.may_stop(&process.store, self.now) {
                    return self.finish_stop(id);
                }
            }
            self.begin_work(id);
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

    /// Lets the loop's thread run small tasks and write batches, unless it's already doing so.
    fn begin_work(&mut self, id: StoreId) {
        let Some(process) = &mut self.hosts[at(id)].process else { return };
        if process.work.is_some() {
            return;
        }

        if !is_small(&process.next_tasks) || !process.tasks.is_empty() {
            process.tasks.extend(process.next_tasks.drain(..));
        }
        let tasks = mem::take(&mut process.next_tasks);
        let batches = mem::take(&mut process.next_batches);
        if !tasks.is_empty() {
            process.work = Some(Work::new(tasks, batches));
            self.schedule_tasks(id, DueEvent::Write);
        } else if !batches.is_empty() {
            process.work = Some(Work::new(tasks, batches));
            self.append(id);
        }
    }

    /// Runs the tasks of the loop's work, and begins its write.
    pub(super) fn write(&mut self, id: StoreId) -> Result<(), SimFailure> {
        self.run_own_tasks(id)?;
        if self.append(id) {
            return Ok(());
        }

        if let Some(process) = &mut self.hosts[at(id)].process {
            process.work = None;
        }
        self.take_inbox(id)
    }

    fn run_own_tasks(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let mut reports = Vec::new();
        while let Some(process) = &mut self.hosts[at(id)].process
            && let Some(task) = process.work.as_mut().and_then(|work| work.tasks.pop_front())
        {
            self.run_task(id, task, &mut reports)?;
        }
        if reports.is_empty() { Ok(()) } else { self.tell(id, Input::Applied(reports)) }
    }

    /// Appends the batches of the loop's work, and schedules the end of the write or a retry.
    /// Returns false if there are none.
    fn append(&mut self, id: StoreId) -> bool {
        let host = &mut self.hosts[at(id)];
        match host.begin_write() {
            Ok(None) => return false,
            Ok(Some(begun)) => {
                let time = match begun.must_sync {
                    true => draw(&mut self.rng, &self.options.sync) + host.sync_delay,
                    false => 1,
                };
                if let Some(Process { work: Some(work), control, store, .. }) = &mut host.process {
                    work.syncs_since = begun.must_sync.then_some(self.now);
                    work.is_reply_urgent = begun.must_sync && control.is_reply_urgent(store);
                }
                let end = host.hangs_until.max(self.now + time);
                if begun.appended {
                    let lsn = self.process(id).map_or(0, |process| process.wal.appended().0);
                    let appended = Happening::Appended { batches: begun.batches, lsn };
                    self.trace.note(self.now, Some(id), appended);
                }
                self.schedule(end, id, DueEvent::Written);
            }
            Err(why @ WalError::Full { .. }) => {
                host.process.iter_mut().for_each(Process::wait_for_space);
                *self.rot.entry("write waited for space").or_default() += 1;
                self.trace.note(self.now, Some(id), Happening::Chaos(why.to_string()));
                self.schedule(self.now + FULL_DISK_PAUSE_MICROS, id, DueEvent::Write);
            }
            Err(why) => self.log_failed(id, &why),
        }
        true
    }

    pub(super) fn written(&mut self, id: StoreId) -> Result<(), SimFailure> {
        if let Some(process) = &mut self.hosts[at(id)].process
            && let Some(since) = process.work.as_ref().and_then(|work| work.syncs_since)
        {
            process.control.synced(self.now - since);
            process.store.time_sync(self.now - since);
        }

        let (batches, collected) = match self.hosts[at(id)].end_write() {
            Ok(written) => written,
            Err(why) => {
                self.log_failed(id, &why);
                return Ok(());
            }
        };

        self.trace.note(self.now, Some(id), Happening::Synced { batches: batches.len() });
        collected.map_or(Ok(()), |stats| self.judge_log(id, stats))?;
        if self.process(id).is_some_and(|process| !process.inbox.is_empty()) {
            // Otherwise, the write would appear as an effect of the first input.
            self.record(id, Trigger::Ready);
        }
        self.tell_as(id, Input::Written(batches), Trigger::Ready)
    }

    /// Stops a store whose log has failed.
    fn log_failed(&mut self, id: StoreId, why: &WalError) {
        self.trace.note(self.now, Some(id), Happening::Chaos(why.to_string()));
        self.end_anyhow(id, "its log failed");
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
            if !self.hosts[at(id)].may_fail {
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
