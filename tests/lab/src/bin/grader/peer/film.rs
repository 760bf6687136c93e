//! Records a run of peers for the lab's page.

use std::collections::BTreeSet;
use std::ops::Range;

use harness::record::view::{ServerView, TermsView, TickClock};
use harness::record::{ClientAnswer, ReadyParts, Recorder, Trigger};
use raft::{Entry, EntryRef, Index, LogId, MemStorage, Message, NodeId, Storage, Write};

use super::cluster::Server;
use super::example::{Answer, Response};
use super::history::{History, Request};
use super::probe::Effect;

/// Does nothing without a recorder.
pub(super) struct Film(pub(super) Option<Recorder>);

impl Film {
    pub(super) fn readies(&self, id: NodeId) -> Option<ReadyFilm> {
        let recorder = self.0.clone()?;
        Some(ReadyFilm { recorder, id, messages: Vec::new(), has_written: false })
    }

    pub(super) fn started(&self, servers: &[Server]) {
        let Some(recorder) = &self.0 else { return };
        recorder.set_ticks(0);
        recorder.started(servers.iter().filter_map(view).collect());
    }

    pub(super) fn asked(&self, id: NodeId, request: Request) {
        let Some(recorder) = &self.0 else { return };
        let number = recorder.asked(id, &request.to_string());
        assert_eq!(number, request.number, "both count the requests from 1");
    }

    pub(super) fn proposed(&self, request: Request, at: LogId) {
        let Some(recorder) = &self.0 else { return };
        let entry = Entry::normal(request.command.encode());
        recorder.entries([EntryRef { id: at, entry: &entry }].into_iter(), describe);
    }

    /// Records one call to a peer, and its state afterwards.
    pub(super) fn step(
        &self,
        server: &Server,
        trigger: Trigger,
        effects: &[Effect],
        history: &History,
    ) {
        let Some(recorder) = &self.0 else { return };
        let (Some(peer), Some((id, view))) = (&server.peer, view(server)) else { return };
        server.probe.lock().film.iter_mut().for_each(ReadyFilm::end);

        let mut ended = Vec::new();
        for effect in effects {
            match effect {
                Effect::Wrote(entries) => recorder.entries(entries.iter(), describe),
                Effect::Answered(request, _) | Effect::Dropped(request) => ended.push(*request),
                _ => {}
            }
        }

        let waiting = history.waiting().filter(|it| it.peer == id && !ended.contains(&it.request));
        let proposals = waiting.filter_map(|it| Some((it.proposed?, it.request.to_string())));
        recorder.set_proposals(id, proposals);
        recorder.set_next(&peer.raw);
        recorder.set_ticks(server.ticks);
        recorder.step(id, trigger, view);
    }

    pub(super) fn answered(&self, request: Request, answer: &Answer) {
        let Some(recorder) = &self.0 else { return };
        let (answer, detail) = match answer {
            Answer::Done(read @ (Response::Get(_) | Response::Snap(_))) => {
                (ClientAnswer::Done, Some(format!("{read:?}")))
            }
            Answer::Done(_) => (ClientAnswer::Done, None),
            Answer::NotLeader { leader } => {
                (ClientAnswer::NotLeader, leader.map(|leader| format!("try {leader:?}")))
            }
            Answer::StaleCommand => (ClientAnswer::StaleCommand, None),
            Answer::Unknown => (ClientAnswer::Overtaken, None),
        };
        recorder.answered(request.number, &answer, &detail.unwrap_or_default());
    }

    pub(super) fn idle(&self, id: NodeId) {
        self.0.iter().for_each(|recorder| recorder.idle(id));
    }

    /// Returns the message's number in the recording.
    pub(super) fn sent(&self, message: &Message) -> usize {
        self.0.as_ref().map_or(0, |recorder| recorder.sent(message))
    }

    pub(super) fn lost(&self, number: usize) {
        self.0.iter().for_each(|recorder| recorder.lost(number));
    }

    pub(super) fn network(&self, text: &str, cuts: &BTreeSet<(NodeId, NodeId)>) {
        let Some(recorder) = &self.0 else { return };
        let cuts: Vec<_> = cuts.iter().map(|(from, to)| (from.get(), to.get())).collect();
        recorder.network(text, &cuts);
        recorder.mark_fault();
    }

    pub(super) fn stopped(&self, id: NodeId, how: &str) {
        let Some(recorder) = &self.0 else { return };
        recorder.stopped(id, how);
        recorder.mark_fault();
    }
}

/// Pieces together the `Ready` of one call, which only the peer itself gets to see.
pub(super) struct ReadyFilm {
    recorder: Recorder,
    id: NodeId,
    /// Not yet recorded.
    messages: Vec<Message>,
    /// Any further messages of this call were held back by the write, which already lists them.
    has_written: bool,
}

impl ReadyFilm {
    pub(super) fn handed(&mut self, message: &Message) {
        if !self.has_written {
            self.messages.push(message.clone());
        }
    }

    pub(super) fn wrote(&mut self, write: &Write) {
        let mut parts = ReadyParts::default();
        parts.write = Some(write);
        self.add(parts);
        self.has_written = true;
    }

    /// Adds the applied entries, unless they were part of a snapshot.
    pub(super) fn applied(&mut self, storage: &MemStorage, range: Range<Index>) {
        let entries = storage.entries(range, u64::MAX).ok();
        let mut parts = ReadyParts::default();
        parts.apply = entries.as_ref();
        self.add(parts);
    }

    fn end(&mut self) {
        self.add(ReadyParts::default());
        self.has_written = false;
    }

    fn add(&mut self, parts: ReadyParts<'_>) {
        let messages = std::mem::take(&mut self.messages);
        let mut parts = parts;
        parts.messages = messages.iter().collect();
        self.recorder.ready_parts(self.id, &parts);
    }
}

fn view(server: &Server) -> Option<(NodeId, ServerView)> {
    let raw = &server.peer.as_ref()?.raw;
    let durable = server.probe.lock().durable.clone();
    let term_at = |index| durable.entry(index).map(|entry| entry.id.term);
    let disk = TermsView::new(durable.compacted, durable.last().index, term_at);
    let clock = TickClock { next: server.ticks + 1, period: 1 };
    Some((raw.id(), ServerView::new(raw, durable.hard_state, disk, clock)))
}

fn describe(entry: &Entry) -> String {
    match &entry.data[..] {
        [] => "no-op".to_owned(),
        data => String::from_utf8_lossy(data).into_owned(),
    }
}
