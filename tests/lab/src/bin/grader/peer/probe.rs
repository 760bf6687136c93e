//! Watches a running peer from the outside: its disk, its network, its callbacks and its Raft.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft::trace::{At, Event};
use raft::{Entries, Index, MemStorage, Message, Snapshot, Tracer, Write};

use super::disk::Durable;
use super::example::{Answer, Callback, Io};
use super::film::ReadyFilm;
use super::history::Request;

/// Something that a peer has done.
pub(super) enum Effect {
    Sent(Message),
    Wrote(Entries),
    /// It reported a write too early, so that Raft released a promise about this data.
    Promised(String),
    Committed(Index),
    Applied(Index),
    Answered(Request, Answer),
    Dropped(Request),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Power {
    On,
    FailsAtNextSync,
    /// The peer's code runs to the end of its call, but nothing that it does has any effect.
    Off,
}

pub(super) struct Observed {
    pub(super) power: Power,
    /// Everything that was written, synced or not.
    pub(super) storage: MemStorage,
    pub(super) durable: Durable,
    /// Messages that Raft has handed to the peer, and that the peer hasn't sent.
    pub(super) unsent: Vec<Message>,
    pub(super) effects: Vec<Effect>,
    /// Set if the run is recorded.
    pub(super) film: Option<ReadyFilm>,
}

impl Observed {
    fn add(&mut self, effect: Effect) {
        if self.power != Power::Off {
            self.effects.push(effect);
        }
    }

    fn sync(&mut self) {
        match self.power {
            Power::On => self.durable = Durable::of(&self.storage),
            Power::FailsAtNextSync | Power::Off => self.power = Power::Off,
        }
    }
}

/// The surroundings of one peer, from its start to its crash. All clones share them.
#[derive(Clone)]
pub(super) struct Probe(Arc<Mutex<Observed>>);

impl Probe {
    pub(super) fn new(storage: MemStorage, film: Option<ReadyFilm>) -> Probe {
        let durable = Durable::of(&storage);
        let (power, unsent, effects) = (Power::On, Vec::new(), Vec::new());
        Probe(Arc::new(Mutex::new(Observed { power, storage, durable, unsent, effects, film })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Observed> {
        self.0.lock()
    }

    /// Returns a callback that reports its answer, or that it was dropped without one.
    pub(super) fn callback(&self, request: Request) -> Callback {
        let client = Client { probe: self.clone(), request, answer: None };
        Box::new(move |answer| client.finish(answer))
    }
}

impl Io for Probe {
    fn write(&mut self, write: &mut Write) {
        let mut observed = self.lock();
        observed.film.iter_mut().for_each(|film| film.wrote(write));
        observed.add(Effect::Wrote(write.entries().clone()));

        // This only fails if the same snapshot is written twice, which does no harm.
        _ = observed.storage.write(write);
    }

    fn sync(&mut self) {
        self.lock().sync();
    }

    fn compact(&mut self, to: Index, snapshot: Snapshot) {
        let mut observed = self.lock();
        // A wrong index shows when the disk is checked.
        _ = observed.storage.compact(to);
        observed.storage.set_snapshot(snapshot);
        observed.sync();
    }

    fn send(&mut self, messages: Vec<Message>) {
        let mut observed = self.lock();
        for message in messages {
            if let Some(at) = observed.unsent.iter().position(|unsent| *unsent == message) {
                observed.unsent.remove(at);
            }
            observed.add(Effect::Sent(message));
        }
    }
}

impl Tracer for Probe {
    fn event(&mut self, at: &At, event: Event<'_>) {
        let mut observed = self.lock();
        match event {
            Event::Sent(message) => {
                let written = observed.storage.last();
                if let Some(data) = observed.durable.broken_promise(message, written) {
                    observed.add(Effect::Promised(data));
                }
                observed.unsent.push(message.clone());
                observed.film.iter_mut().for_each(|film| film.handed(message));
            }
            Event::Committed { .. } => observed.add(Effect::Committed(at.commit)),
            Event::Applied { before } => {
                let Observed { film, storage, .. } = &mut *observed;
                film.iter_mut().for_each(|film| film.applied(storage, before + 1..at.applied + 1));
                observed.add(Effect::Applied(at.applied));
            }
            _ => {}
        }
    }
}

struct Client {
    probe: Probe,
    request: Request,
    answer: Option<Answer>,
}

impl Client {
    fn finish(mut self, answer: Answer) {
        self.answer = Some(answer);
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.probe.lock().add(match self.answer.take() {
            Some(answer) => Effect::Answered(self.request, answer),
            None => Effect::Dropped(self.request),
        });
    }
}
