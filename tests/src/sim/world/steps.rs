//! Processes events, and schedules what follows from them.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use raft::{Body, RawNode};
use raftstore::applier::{AppliedReport, Task};
use raftstore::codec::Reader;
use raftstore::codec::message::{PeerMessage, decode_message, encode_message};
use raftstore::disk::sim::Crash;
use raftstore::node::ready_loop::input::Input;
use raftstore::{Machine, RegionId, StoreId};

use super::identity::Sender;
use super::{DueEvent, SimWorld, at};
use crate::record::Trigger;
use crate::sim::host::Host;
use crate::sim::oracle::broken;
use crate::sim::shadow::ShadowGroup;
use crate::sim::trace::Happening;
use crate::sim::{SimFailure, Subject, Time, ms, shadow};
use crate::time::draw;

/// The interval at which we save the identity file.
const SAVE_PERIOD: Time = ms(200);

impl<S: Subject> SimWorld<S> {
    pub(super) fn carry_out(&mut self, id: StoreId, due: DueEvent) -> Result<(), SimFailure> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        process.round_is_due &= due != DueEvent::Round;
        process.stand_in_is_due &= due != DueEvent::StandIn;
        match due {
            DueEvent::Tick | DueEvent::StandIn => self.take_inbox(id),
            DueEvent::Wake if self.now < process.wakes_at => Ok(()),
            DueEvent::Wake => self.take_inbox(id).and_then(|()| self.rounds(id)),
            DueEvent::Round => self.rounds(id),
            DueEvent::Write => self.write(id),
            DueEvent::Written(began) => self.written(id, began),
            DueEvent::Task => self.task(id),
            DueEvent::Hashed(region, hash) => self.tell(id, Input::Hashed(region, hash, 100)),
            DueEvent::HasRead(read) => self.tell(id, Input::HasRead(read)),
            DueEvent::Gone(other) => self.tell(id, Input::Gone(other)),
            DueEvent::Receive { from, bytes, recorded } => {
                self.receive(id, from, bytes, recorded.map_or(Trigger::Command, Trigger::Message))
            }
            DueEvent::Stream(stream) => self.stream(id, stream),
            DueEvent::Service(event) => self.on_service_event(id, event),
        }
    }

    /// Ticks the loop and the other threads. Returns whether the identity file was saved.
    pub(super) fn tick(&mut self, id: StoreId) -> Result<bool, SimFailure> {
        let host = &mut self.hosts[at(id)];
        let Some(process) = &mut host.process else { return Ok(false) };
        self.trace.note(self.now, Some(id), Happening::Tick);
        let is_due = process.save_at <= self.now;
        if is_due {
            process.save_at = self.now + SAVE_PERIOD;
            if let Err(why) = process.claim.save() {
                self.end_over_disk(id, &why, "what it knows of others is not written")?;
                return Ok(false);
            }
        }
        process.watch_machine(host.applies_at > self.now);
        process.state.tick(&mut process.store, self.now, std::mem::take(&mut process.has_request));
        process.voters.tick();
        let mut reports = Vec::new();
        process.applier.tick(process.wal.written_bytes(), &mut reports);
        if !reports.is_empty() {
            process.inbox.push_back((Input::Applied(reports), Trigger::Command));
        }
        process.watch_disk_space();
        let next = process.state.next_tick;
        self.schedule(next, id, DueEvent::Tick);
        Ok(is_due)
    }

    fn receive(
        &mut self,
        id: StoreId,
        from: Sender,
        bytes: Bytes,
        trigger: Trigger,
    ) -> Result<(), SimFailure> {
        if !self.hears(id, from)? {
            let runs = self.process(from.id).is_some_and(|it| it.claim.start() == from.start);
            let why = match runs {
                true => "the receiver doesn't accept a connection with its sender",
                false => "the process that sent it has ended, and so has its connection",
            };
            self.record_drop(trigger, why);
            self.record(id, Trigger::Command);
            return Ok(());
        }
        let from = from.id;
        let received = Happening::Received { from, bytes: bytes.clone() };
        self.trace.note(self.now, Some(id), received);
        let decoded = decode_message(&mut Reader::shared(&bytes));
        let message = decoded.map_err(|why| self.failure(id, format!("a message: {why}")))?;
        self.hosts[at(id)].process.iter_mut().for_each(|process| process.voters.hear(&message));
        self.tell_as(id, Input::Raft(from, vec![message]), trigger)
    }

    pub(super) fn send(
        &mut self,
        id: StoreId,
        to: StoreId,
        message: &PeerMessage,
    ) -> Result<(), SimFailure> {
        self.watch_window(id, message);
        let judged = self.judge_message(id, message);
        self.verdict(Some(id), judged)?;
        let mut bytes = BytesMut::with_capacity(message.size_hint());
        encode_message(message, &mut bytes);
        let bytes = bytes.freeze();
        let arrivals = self.net.send(self.now, id, to, message, bytes.len());
        let recorded = self.record_message(id, to, message, arrivals.len());
        let sent = Happening::Sent { to, bytes: bytes.clone(), copies: arrivals.len() };
        self.trace.note(self.now, Some(id), sent);
        let Some(claim) = self.process(id).map(|process| &process.claim) else { return Ok(()) };
        let from = Sender { id, start: claim.start(), durable: claim.durable() };
        for (copy, arrival) in arrivals.into_iter().enumerate() {
            let (bytes, recorded) = (bytes.clone(), recorded.get(copy).copied());
            self.schedule(arrival, to, DueEvent::Receive { from, bytes, recorded });
        }
        Ok(())
    }

    /// Notes whether the run has filled a window. The rules of flow control are untested until then.
    fn watch_window(&mut self, id: StoreId, PeerMessage { region, message, .. }: &PeerMessage) {
        const KIND: &str = "window full";
        if !matches!(message.body, Body::AppendEntries { .. }) || self.rot.contains_key(KIND) {
            return;
        }

        let status = self.process(id).and_then(|it| it.store.raw(*region)).map(RawNode::status);
        let mut windows = status.iter().flat_map(|it| &it.progress).flat_map(|it| it.1.inflights());
        if windows.any(|window| window.count() >= self.options.inflight_max) {
            self.rot.insert(KIND, 1);
        }
    }

    fn judge_message(&mut self, id: StoreId, message: &PeerMessage) -> Result<(), String> {
        let (region, message) = (message.region, &message.message);
        self.oracles.on_message(region, message)?;
        let host = &self.hosts[at(id)];
        if !host.was_replaced {
            self.oracles.on_sender(id, region, message.from)?;
        }
        host.shadow.check_promise(region, message)?;
        if shadow::is_promise(message) {
            self.promises += 1;
            // (On a damaged disk, the simulated power failure may reveal the damage before the
            // running store notices it.)
            let is_due = self.promises.is_multiple_of(self.options.image_every.max(1));
            if is_due && host.rotten.is_none() {
                host.check_image(&self.options)?;
            }
        }
        Ok(())
    }

    /// Stops a store that can't write to its disk. Only an injected fault excuses that.
    pub(super) fn end_over_disk(
        &mut self,
        id: StoreId,
        why: &dyn ToString,
        what: &'static str,
    ) -> Result<(), SimFailure> {
        self.check_excuse(id, why, what)?;
        self.end_after(id, why, what);
        Ok(())
    }

    /// Fails unless an injected fault can explain this error of a disk.
    pub(super) fn check_excuse(
        &self,
        id: StoreId,
        why: &dyn ToString,
        what: &str,
    ) -> Result<(), SimFailure> {
        let host = &self.hosts[at(id)];
        if !host.may_fail && !host.disk.may_fail() {
            let why = why.to_string();
            return Err(self.failure(id, format!("{what}, on a disk that is fine: {why}")));
        }
        Ok(())
    }

    /// Stops a store because of an error.
    pub(super) fn end_after(&mut self, id: StoreId, why: &dyn ToString, what: &'static str) {
        self.trace.note(self.now, Some(id), Happening::Chaos(why.to_string()));
        self.end_anyhow(id, what);
    }

    pub(super) fn end_anyhow(&mut self, id: StoreId, what: &'static str) {
        let how = if self.rng.bool() { Crash::Power } else { Crash::Process };
        self.end(id, how, what);
    }

    /// Stops a store whose state machine has halted. This should only happen after a disk failure.
    fn stop_if_halted(&mut self, id: StoreId) {
        let host = &self.hosts[at(id)];
        let halted = host.process.as_ref().and_then(|process| process.store.halted());
        if let Some(halt) = halted.filter(|_| host.may_fail) {
            self.end_after(id, &halt.clone(), "its machine halted");
        }
    }

    /// Runs a task on either thread, and checks the resulting state.
    pub(super) fn run_task(
        &mut self,
        id: StoreId,
        task: Task<S::Machine>,
        reports: &mut Vec<AppliedReport>,
    ) -> Result<(), SimFailure> {
        let host = &mut self.hosts[at(id)];
        let is_damaged = host.is_state_damaged;
        let Some(process) = &mut host.process else { return Ok(()) };
        let (region, installs) = match &task {
            Task::Apply { region, .. } | Task::Follow { region, .. } => (*region, false),
            Task::Install { region, .. } => (*region, true),
            _ => (RegionId::FIRST, false),
        };
        let before = process.applied_index(region);
        process.applier.run(task, reports);
        let index = process.applied_index(region);
        if index == before {
            return Ok(());
        }
        self.backlogs.on_applied(id, region, index);
        self.installed += u64::from(installs);
        let is_due = installs || index.is_multiple_of(self.options.state_every.max(1));
        let is_due = is_due && !is_damaged;
        let machine = process.applier.machine();
        let hash = || self.subject.state_hash(machine, region);
        let state = is_due.then(hash).flatten();
        self.trace.note(self.now, Some(id), Happening::Applied { index, state });
        if is_due {
            let regions: Vec<_> = process.store.statuses().map(|status| status.region).collect();
            let judged = self.oracles.on_regions(id, &regions, !machine.has_directory());
            judged.map_err(|why| self.failure(id, why))?;
        }
        let judged = state.map_or(Ok(()), |s| self.oracles.on_state(id, region, index, s));
        self.verdict(Some(id), judged)
    }

    /// Checks the invariants after an event, and schedules the store's next work.
    pub(super) fn after(&mut self, id: StoreId) -> Result<(), SimFailure> {
        self.check(id, Trigger::Command)?;
        self.go_on(id)
    }

    /// Records what has changed on a store, stops the store if it must, and checks the invariants.
    /// They only hold from one step of Raft to the next, so this follows each input and round.
    pub(super) fn check(&mut self, id: StoreId, trigger: Trigger) -> Result<(), SimFailure> {
        self.record(id, trigger);
        self.stop_if_halted(id);
        if let Some(how) = self.process(id).and_then(|it| it.state.reason_to_end(&it.store)) {
            self.forget(id, how)?;
        }
        self.judge(id)
    }

    pub(super) fn schedule_in(&mut self, range: Range<Time>, id: StoreId, due: DueEvent) {
        let delay = draw(&mut self.rng, &range);
        self.schedule(self.now + delay, id, due);
    }

    fn judge(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &self.hosts[at(id)].process else { return Ok(()) };
        let disks: Vec<_> = self.hosts.iter().map(Host::own_shadow).collect();
        let store = (&process.store, !self.hosts[at(id)].disk.is_powerless());
        let judged = self.oracles.on_store(id, store, &disks);
        self.verdict(Some(id), judged)
    }
}

impl<S: Subject> SimWorld<S> {
    /// Checks a log after a sync and garbage collection.
    pub(super) fn judge_log(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let stats = process.wal.stats();
        if !process.has_obsolete_files {
            let longest = || self.hosts[at(id)].longest_log_file();
            let judged = self.oracles.on_space(&stats, self.options.segment_bytes, longest);
            judged.map_err(|why| self.failure(id, why))?;
        }
        let host = &mut self.hosts[at(id)];
        // A damaged disk may lose entries.
        let Some(process) = host.process.as_mut().filter(|_| host.rotten.is_none()) else {
            return Ok(());
        };
        let before = std::mem::replace(&mut process.collected, stats);
        if before.segments_dropped != stats.segments_dropped { self.read_log(id) } else { Ok(()) }
    }

    /// Reads every durable entry in the log of a running store, and verifies it.
    pub fn read_log(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let Some(process) = &self.hosts[at(id)].process else { return Ok(()) };
        if process.wal.appended() != process.wal.durable() {
            // A pending write may replace durable entries.
            return Ok(());
        }
        let groups: Vec<(RegionId, ShadowGroup)> =
            self.hosts[at(id)].shadow.groups().map(|(id, group)| (id, group.clone())).collect();
        let reader = process.wal.reader();
        for (region, group) in groups {
            let wrong = |why: String| broken("the log returns what was written", region, &why);
            let range = group.compacted().index + 1..group.last() + 1;
            let count = range.end - range.start;
            let read = reader.entries(region, range, u64::MAX);
            let judged = read.map_err(|error| error.to_string()).and_then(|entries| {
                if entries.len() as u64 != count {
                    return Err(format!(
                        "{} of the {count} entries after {} are read",
                        entries.len(),
                        group.compacted()
                    ));
                }
                let unlike = entries.iter().find(|entry| !group.has(entry.id));
                if let Some(entry) = unlike {
                    return Err(format!("entry {} is read, but the log was [{group:?}]", entry.id));
                }
                let commit = group.commit();
                entries.iter().try_for_each(|entry| self.oracles.on_entry(region, entry, commit))
            });
            self.verdict(Some(id), judged.map_err(wrong))?;
        }
        Ok(())
    }
}
