//! Tells the lab's recorder what the servers of `raft/tests/common` do.

use std::collections::BTreeMap;

use raft::{Message, NodeId, Storage, Terms};
use raftkv_refute::rig::Node;
use raftkv_refute::rig::watch::Sight;

use super::view::{ServerView, TermsView, TickClock};
use super::{Recorder, Trigger, describe_entry};

#[derive(Default)]
pub struct Camera {
    /// Messages in flight, with their numbers in the recording.
    flying: Vec<(Message, usize)>,
    /// The same for those that have arrived or are lost.
    landed: Vec<(Message, usize)>,
    /// The message that a server is processing.
    arriving: Option<usize>,
    ticks: BTreeMap<NodeId, u64>,
}

impl Camera {
    pub fn record(&mut self, recorder: &Recorder, node: &Node, sight: Sight<'_>) {
        let id = node.raw.id();
        let ticks = self.ticks.entry(id).or_default();
        *ticks += u64::from(matches!(sight, Sight::Ticked));
        recorder.set_ticks(*ticks);
        recorder.set_next(&node.raw);
        let view = view(node, *ticks);

        match sight {
            Sight::Started => {
                let range = node.storage.compacted().index + 1..node.storage.last().index + 1;
                let stored = node.storage.entries(range, u64::MAX).unwrap_or_default();
                recorder.entries(stored.iter(), describe_entry);
                recorder.started(vec![(id, view)]);
            }
            Sight::Restarted => {
                recorder.stopped(id, "it loses power");
                recorder.mark_fault();
                recorder.step(id, Trigger::Restart, view);
            }
            Sight::Receives(message) => self.arriving = self.land(message),
            Sight::Received => {
                recorder.step(
                    id,
                    self.arriving.take().map_or(Trigger::Command, Trigger::Message),
                    view,
                );
            }
            Sight::Lost(message) => {
                self.land(message).into_iter().for_each(|lost| recorder.lost(lost));
            }
            Sight::Copied(message) => {
                let mut sent = self.flying.iter().chain(&self.landed);
                if let Some(&(_, number)) = sent.find(|(sent, _)| sent == message) {
                    self.flying.push((message.clone(), recorder.copied(number)));
                }
            }
            Sight::Ticked | Sight::Changed => recorder.step(id, Trigger::Command, view),
            Sight::Ready(ready) => {
                recorder.ready(id, ready);
                if let Some(write) = &ready.write {
                    recorder.entries(write.entries().iter(), describe_entry);
                }
                self.send(recorder, &ready.messages);
                recorder.step(id, Trigger::Ready, view);
            }
            Sight::Written(released) => {
                self.send(recorder, released);
                recorder.step(id, Trigger::Ready, view);
            }
        }
    }

    fn send(&mut self, recorder: &Recorder, messages: &[Message]) {
        self.flying
            .extend(messages.iter().map(|message| (message.clone(), recorder.sent(message))));
    }

    fn land(&mut self, message: &Message) -> Option<usize> {
        let at = self.flying.iter().position(|(flying, _)| flying == message)?;
        self.landed.push(self.flying.remove(at));
        self.landed.last().map(|(_, number)| *number)
    }
}

fn view(node: &Node, ticks: u64) -> ServerView {
    let disk = node.storage.initial_state().expect("in memory");
    let terms = Terms::from_runs(disk.compacted, &disk.terms, disk.last);
    let log = TermsView::new(disk.compacted, disk.last, |index| terms.as_ref()?.get(index));
    ServerView::new(&node.raw, disk.hard_state, log, TickClock { next: ticks + 1, period: 1 })
}
