//! Records a simulation for the lab (i.e. what happens on each store in the first region).

use raft::NodeId;
use raftstore::codec::message::PeerMessage;
use raftstore::store::Batch;
use raftstore::{RegionId, StoreId};

use super::{DueEvent, SimWorld, at};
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

impl<S: Subject> SimWorld<S> {
    /// Records all changes on a store since the last call.
    pub(super) fn record(&self, id: StoreId, input: Trigger) {
        let Some(recorder) = &self.options.recorder else { return };
        let raw = self.process(id).and_then(|process| process.store.raw(RegionId::FIRST));
        let disk = self.hosts[at(id)].shadow.synced(RegionId::FIRST);
        if let Some(raw) = raw {
            let (promised, log) = disk.map(ShadowGroup::view).unwrap_or_default();
            recorder.set_time(self.now);
            let host = &self.hosts[at(id)];
            let clock = TickClock { next: host.next_tick, period: host.tick };
            recorder.step(raw.id(), input, ServerView::new(raw, promised, log, clock));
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
