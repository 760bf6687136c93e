//! Records a simulation for the lab (i.e. what happens on each store in each region).

use std::collections::{BTreeMap, BTreeSet};

use raft::{Message, NodeId, SoftState};
use raftstore::applier::Task;
use raftstore::codec::message::PeerMessage;
use raftstore::store::{Batch, Store, StoreReady};
use raftstore::{Machine, RegionId, StoreId};

use super::{DueEvent, SimWorld, at};
use crate::record::ready::ReadyParts;
use crate::record::view::{ServerView, TickClock};
use crate::record::words::describe_entry;
use crate::record::{Recorder, Trigger};
use crate::sim::host::Process;
use crate::sim::shadow::ShadowGroup;
use crate::sim::{Subject, Time};

/// Records the contents of all entries that a store is about to write.
pub(super) fn record_entries(recorder: Option<&Recorder>, subject: &impl Subject, batch: &Batch) {
    let Some(recorder) = recorder else { return };
    for record in batch.records() {
        let recorder = recorder.of_region(record.region.0);
        for entry in record.entries.iter() {
            let change = recorder.describe_change(entry.entry);
            recorder.set_locks(entry.id, &subject.committed_locks(&entry.entry.data));
            recorder.entries(std::iter::once(entry), |entry| {
                let text = change.clone().or_else(|| subject.describe(&entry.data));
                text.unwrap_or_else(|| describe_entry(entry))
            });
        }
    }
}

/// Returns the number of reads that wait for their confirmation in each region.
pub(super) fn pending_reads<M: Machine>(store: &Store<M>) -> BTreeMap<RegionId, usize> {
    store.statuses().map(|status| (status.region.id, status.pending_reads)).collect()
}

/// Records the contents of a store's `Ready`, whose `messages` were taken out. `reads_before` is
/// the result of [`pending_reads`] before the round.
pub(super) fn record_ready<M: Machine>(
    recorder: &Recorder,
    store: &Store<M>,
    ready: &StoreReady<M>,
    messages: &[(StoreId, Vec<PeerMessage>)],
    reads_before: &BTreeMap<RegionId, usize>,
) {
    for (id, reads) in pending_reads(store) {
        let Some(raw) = store.raw(id) else { continue };
        let messages = messages.iter().flat_map(|(_, messages)| messages);
        let messages = messages.chain(ready.snapshots.iter().map(|send| &send.message));
        let role = ready.roles.iter().rfind(|change| change.region == id);
        let mut parts = ReadyParts::default();
        parts.messages = messages.filter(|it| it.region == id).map(|it| &it.message).collect();
        parts.write = ready.batch.as_ref().and_then(|batch| batch.write_of(id));
        parts.role = role.map(|change| SoftState { role: change.role, leader: change.leader });

        for task in &ready.tasks {
            match task {
                Task::Apply { region, apply } if *region == id => {
                    parts.apply = Some(apply.entries());
                }
                Task::Read { region, index, queries } if *region == id => {
                    parts.reads.extend(queries.iter().map(|_| *index));
                }
                _ => {}
            }
        }
        // The store has executed the other confirmed reads right away.
        let confirmed = reads_before.get(&id).map_or(0, |before| before.saturating_sub(reads));
        parts.reads.resize(confirmed, raw.applied_index());

        recorder.of_region(id.0).ready_parts(name(store.config().store), &parts);
    }
}

/// Returns the name of a store in a recording.
fn name(store: StoreId) -> NodeId {
    NodeId::new(store.0).expect("store ids are not zero")
}

impl<S: Subject> SimWorld<S> {
    /// Begins to record in the middle of a run.
    pub(crate) fn record_from_now(&mut self, recorder: &Recorder) {
        self.options.recorder = Some(recorder.clone());
        let obstacles = self.obstacles().into_iter().map(|it| format!("; {it}"));
        self.record_network(&format!(
            "The run so far is not shown{}",
            String::from_iter(obstacles)
        ));
        self.stores().into_iter().for_each(|store| self.record(store, Trigger::Command));
    }

    /// Records that a store has dropped a message.
    pub(super) fn record_drop(&self, input: Trigger, why: &str) {
        if let (Trigger::Message(number), Some(recorder)) = (input, &self.options.recorder) {
            recorder.set_time(self.now);
            recorder.lost_because(number, why);
        }
    }

    /// Records all changes on a store since the last call.
    pub(super) fn record(&self, id: StoreId, input: Trigger) {
        let Some(recorder) = &self.options.recorder else { return };
        let Some(process) = self.process(id) else {
            if let Trigger::Message(number) = input {
                // The message has stopped the store, or arrived before it was ready.
                recorder.lost_because(number, "its receiver is not running");
            }
            return;
        };

        recorder.set_time(self.now);
        let mut regions: BTreeSet<_> =
            process.store.regions().chain(recorder.regions_on(name(id))).collect();
        let input = if let Trigger::Message(number) = input {
            let region = recorder.region_of(number);
            regions.remove(&region);
            self.record_replica(recorder, process, region, input);
            Trigger::Command
        } else {
            input
        };
        for region in regions {
            self.record_replica(recorder, process, region, input);
        }

        recorder.flush_answers();
        if process.is_idle() {
            process.store.regions().for_each(|region| recorder.of_region(region.0).idle(name(id)));
        }
    }

    fn record_replica(
        &self,
        recorder: &Recorder,
        process: &Process<S::Machine>,
        region: RegionId,
        input: Trigger,
    ) {
        let recorder = recorder.of_region(region.0);
        let id = process.store.config().store;
        let is_quiet = process.store.is_quiet(region);
        if is_quiet && !matches!(input, Trigger::Message(_)) && recorder.is_at_rest(name(id)) {
            return;
        }

        let Some((raw, status)) = process.store.raw(region).zip(process.store.status(region))
        else {
            return recorder.step_closed(name(id), input);
        };

        recorder.set_range(name(id), raw.id(), &status.region, is_quiet);

        let host = &self.hosts[at(id)];
        let (promised, log) = host.shadow.synced(region).map(ShadowGroup::view).unwrap_or_default();
        let clock = TickClock { next: process.state.next_tick, period: host.tick };
        let mut view = ServerView::new(raw, promised, log, clock);
        // The state machine answers its clients before Raft learns how far it has come.
        view.applied = view.applied.max(process.applied_index(region));
        view.timer = view.timer.filter(|_| !is_quiet);
        recorder.name_stores(&mut view);

        let mut proposals = self.subject.proposals(process.applier.machine(), region);
        proposals.extend(process.queued_proposals(region));
        recorder.set_proposed_entries(name(id), proposals);
        recorder.set_keys(name(id), process.applied_index(region), |limit| {
            self.subject.first_keys(process.applier.machine(), limit)
        });
        recorder.set_next(raw);
        recorder.step(name(id), input, view);
    }

    /// Records the loss of all messages in the inbox of a store that is about to stop.
    pub(super) fn record_unread(&self, id: StoreId) {
        let (Some(recorder), Some(process)) = (&self.options.recorder, self.process(id)) else {
            return;
        };
        recorder.set_time(self.now);
        for (_, trigger) in &process.inbox {
            if let Trigger::Message(number) = trigger {
                recorder.lost_because(*number, "its receiver stops before it has read it");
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
    pub(super) fn record_message(
        &self,
        from: StoreId,
        to: StoreId,
        message: &PeerMessage,
        copies: usize,
    ) -> Vec<usize> {
        let recorder = self.options.recorder.as_ref();
        // The beats between stores belong to no region.
        let Some(recorder) = recorder.filter(|_| message.region >= RegionId::FIRST) else {
            return Vec::new();
        };
        let named = Message { from: name(from), to: name(to), ..message.message.clone() };
        let number = recorder.of_region(message.region.0).sent(&named);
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

    /// Returns the number of each recorded message in flight, and when it arrives.
    pub(crate) fn arrivals(&self) -> impl Iterator<Item = (usize, Time)> {
        self.scheduled.iter().filter_map(|next| match next.0.due {
            DueEvent::Receive { recorded, .. } => Some((recorded?, next.0.at)),
            _ => None,
        })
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
