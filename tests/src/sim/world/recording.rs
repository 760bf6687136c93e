//! Records a simulation for the lab (i.e. what happens on each store in the first region).

use raft::{NodeId, SoftState};
use raftstore::applier::Task;
use raftstore::codec::message::PeerMessage;
use raftstore::store::{Batch, Store, StoreReady};
use raftstore::{Machine, RegionId, StoreId};

use super::{DueEvent, SimWorld, at};
use crate::record::ready::ReadyParts;
use crate::record::view::{ServerView, TickClock};
use crate::record::words::describe_entry;
use crate::record::{Recorder, Trigger};
use crate::sim::Subject;
use crate::sim::shadow::ShadowGroup;

pub(super) fn input_of(due: &DueEvent) -> Trigger {
    match due {
        DueEvent::Round | DueEvent::Written => Trigger::Ready,
        _ => Trigger::Command,
    }
}

/// Records the contents of all entries that a store is about to write.
pub(super) fn record_entries(recorder: Option<&Recorder>, subject: &impl Subject, batch: &Batch) {
    let Some(recorder) = recorder else { return };
    for record in batch.records().iter().filter(|record| record.region == RegionId::FIRST) {
        recorder.entries(record.entries.iter(), |entry| {
            subject.describe(&entry.data).unwrap_or_else(|| describe_entry(entry))
        });
    }
}

/// Returns the number of reads that wait for their confirmation.
pub(super) fn pending_reads<M: Machine>(store: &Store<M>) -> usize {
    store.status(RegionId::FIRST).map_or(0, |status| status.pending_reads)
}

/// Records the contents of a store's `Ready`, whose `messages` were taken out. `reads_before` is
/// the result of [`pending_reads`] before the round.
pub(super) fn record_ready<M: Machine>(
    recorder: &Recorder,
    store: &Store<M>,
    ready: &StoreReady<M>,
    messages: &[(StoreId, Vec<PeerMessage>)],
    reads_before: usize,
) {
    let Some(raw) = store.raw(RegionId::FIRST) else { return };
    let messages = messages.iter().flat_map(|(_, messages)| messages);
    let messages = messages.chain(ready.snapshots.iter().map(|send| &send.message));
    let role = ready.roles.iter().rfind(|change| change.region == RegionId::FIRST);
    let mut parts = ReadyParts {
        messages: messages
            .filter(|it| it.region == RegionId::FIRST)
            .map(|it| &it.message)
            .collect(),
        write: ready.batch.as_ref().and_then(|batch| batch.write_of(RegionId::FIRST)),
        role: role.map(|change| SoftState { role: change.role, leader: change.leader }),
        ..ReadyParts::default()
    };

    for task in &ready.tasks {
        match task {
            Task::Apply { region: RegionId::FIRST, apply } => parts.apply = Some(apply.entries()),
            Task::Read { region: RegionId::FIRST, index, queries } => {
                parts.reads.extend(queries.iter().map(|_| *index));
            }
            _ => {}
        }
    }
    // The store has executed the other confirmed reads right away.
    parts.reads.resize(reads_before.saturating_sub(pending_reads(store)), raw.applied_index());

    recorder.ready_parts(raw.id(), &parts);
}

impl<S: Subject> SimWorld<S> {
    /// Records all changes on a store since the last call.
    pub(super) fn record(&self, id: StoreId, input: Trigger) {
        let Some(recorder) = &self.options.recorder else { return };
        let process = self.process(id);
        let raw = process.and_then(|process| process.store.raw(RegionId::FIRST));
        let disk = self.hosts[at(id)].shadow.synced(RegionId::FIRST);
        if let Some((process, raw)) = process.zip(raw) {
            let (promised, log) = disk.map(ShadowGroup::view).unwrap_or_default();
            recorder.set_time(self.now);
            let host = &self.hosts[at(id)];
            let clock = TickClock { next: host.next_tick, period: host.tick };
            let mut view = ServerView::new(raw, promised, log, clock);
            // The state machine answers its clients before Raft learns how far it has come.
            view.applied = view.applied.max(process.applied_index(RegionId::FIRST));

            let mut proposals = self.subject.proposals(process.applier.machine(), RegionId::FIRST);
            proposals.extend(process.queued_proposals(RegionId::FIRST));
            recorder.set_proposed_entries(raw.id(), proposals);
            recorder.set_next(raw);
            recorder.step(raw.id(), input, view);
            recorder.flush_answers();
            if process.is_idle() {
                recorder.idle(raw.id());
            }
        } else if let Trigger::Message(number) = input {
            // The message has stopped the store, or arrived before it was ready.
            recorder.lost(number);
        }
    }

    /// Records the loss of all messages in the inbox of a store that is about to stop.
    pub(super) fn record_unread(&self, id: StoreId) {
        let (Some(recorder), Some(process)) = (&self.options.recorder, self.process(id)) else {
            return;
        };
        recorder.set_time(self.now);
        for (_, trigger) in &process.inbox {
            if let Trigger::Message(number) = trigger {
                recorder.lost(*number);
            }
        }
    }

    /// Records that a store has stopped.
    pub(super) fn record_end(&self, id: StoreId, how: &str) {
        if let (Some(recorder), Some(node)) = (&self.options.recorder, NodeId::new(id.0)) {
            recorder.set_time(self.now);
            recorder.stopped(node, how);
        }
    }

    /// Marks the last event as an injected fault.
    pub(crate) fn mark_fault(&self) {
        self.options.recorder.iter().for_each(Recorder::mark_fault);
    }

    /// Records an injected fault on a store.
    pub(super) fn record_fault(&self, id: StoreId, what: &str) {
        if let Some(recorder) = &self.options.recorder {
            recorder.set_time(self.now);
            recorder.fault(&format!("n{}: {what}", id.0));
        }
    }

    /// Records a change of the network, and which connections are cut from now on.
    pub(crate) fn record_network(&self, what: &str) {
        let Some(recorder) = &self.options.recorder else { return };
        let stores = self.stores();
        let links = stores.iter().flat_map(|from| stores.iter().map(move |to| (*from, *to)));
        let cuts = links.filter(|(from, to)| self.net.is_cut(*from, *to));

        recorder.set_time(self.now);
        recorder.network(what, &cuts.map(|(from, to)| (from.0, to.0)).collect::<Vec<_>>());
    }

    /// Records the answers that clients have got since the last event.
    pub(crate) fn record_answers(&self) {
        if let Some(recorder) = &self.options.recorder {
            recorder.set_time(self.now);
            recorder.flush_answers();
        }
    }

    /// Records a message, and returns a number for each copy that will arrive.
    pub(super) fn record_message(&self, message: &PeerMessage, copies: usize) -> Vec<usize> {
        let recorder = self.options.recorder.as_ref();
        let Some(recorder) = recorder.filter(|_| message.region == RegionId::FIRST) else {
            return Vec::new();
        };
        let number = recorder.sent(&message.message);
        if copies == 0 {
            recorder.lost_at_once(number);
        }
        (0..copies).map(|copy| if copy == 0 { number } else { recorder.copied(number) }).collect()
    }

    /// Records the loss of a snapshot whose stream has ended, unless it has arrived.
    pub(super) fn record_broken_stream(&mut self, stream: u64) {
        let number = self.recorded_streams.remove(&stream);
        if let Some((recorder, number)) = self.options.recorder.as_ref().zip(number) {
            recorder.set_time(self.now);
            recorder.lost(number);
        }
    }

    /// Records the loss of a message in flight.
    pub(super) fn record_loss(&self, due: &DueEvent) {
        if let (DueEvent::Receive { recorded: Some(number), .. }, Some(recorder)) =
            (due, &self.options.recorder)
        {
            recorder.set_time(self.now);
            recorder.lost(*number);
        }
    }
}
