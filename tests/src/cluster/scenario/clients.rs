//! The clients of a scenario: they poll the futures of their requests, and note the results.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use raft::NodeId;
use raftstore::state::StateService;
use raftstore::{ReplicaError, StoreId};

use super::TestedState;
use super::answers::StateEvent;
use super::ordered::{Ordered, numbered};
use crate::cluster::Ticket;
use crate::cluster::recording::{text, variant};
use crate::linearizability::{CallId, History};
use crate::record::{ClientAnswer, Recorder};
use crate::sim::trace::Digest;

#[derive(Clone)]
pub(crate) enum StateRequest {
    Command(Vec<u8>),
    Read,
}

pub(super) enum Reply<S: TestedState> {
    Answer(S::Answer),
    State(Ordered<S>),
}

pub(super) type Outcome<S> = Result<Reply<S>, ReplicaError>;

/// A request whose future hasn't resolved.
struct Pending<S: TestedState> {
    future: Pin<Box<dyn Future<Output = Outcome<S>>>>,
    /// For a command, its call and its position in the history.
    call: Option<(CallId, usize)>,
    /// This many commands had an answer when the request was made.
    answered_before: usize,
    /// Its number in the recording.
    recorded: Option<u64>,
}

/// A waker that adds its ticket to a list.
struct Alarm(Ticket, Arc<Mutex<Vec<Ticket>>>);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.1.lock().push(self.0);
    }
}

pub(super) struct StateClients<S: TestedState> {
    pub(super) history: History<StateEvent, Option<S::Answer>>,
    pub(super) outcomes: BTreeMap<Ticket, Outcome<S>>,
    pub(super) answers: Digest,
    pending: BTreeMap<Ticket, Pending<S>>,
    woken: Arc<Mutex<Vec<Ticket>>>,
    /// The positions in the history of the commands that have an answer.
    answered: Vec<usize>,
    pub(super) recorder: Option<Recorder>,
}

impl<S: TestedState> StateClients<S> {
    pub(super) fn new(recorder: Option<Recorder>) -> StateClients<S> {
        StateClients {
            history: History::new(),
            outcomes: BTreeMap::new(),
            answers: Digest::new(),
            pending: BTreeMap::new(),
            woken: Arc::default(),
            answered: Vec::new(),
            recorder,
        }
    }

    /// Returns how many requests have been sent.
    pub(super) fn requests(&self) -> u64 {
        (self.pending.len() + self.outcomes.len()) as u64
    }

    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Gives a request to a store, whose service is `None` if it's down.
    pub(super) fn ask(
        &mut self,
        to: StoreId,
        service: Option<&StateService<Ordered<S>>>,
        request: &StateRequest,
    ) -> Ticket {
        let ticket = Ticket(self.requests());
        let Some(service) = service else {
            let why = ReplicaError::Stopped(format!("store {to} is down"));
            self.outcomes.insert(ticket, Err(why));
            return ticket;
        };

        let (future, call, what): (Pin<Box<dyn Future<Output = _>>>, _, _) = match request {
            StateRequest::Command(command) => {
                let position = self.history.calls().len();
                let call = self.history.invoke(to.0 as usize, StateEvent::Command(command.clone()));
                let future = service.propose_async(&numbered(position, command));
                (
                    Box::pin(async { future.await.map(Reply::Answer) }),
                    Some((call, position)),
                    text(command),
                )
            }
            StateRequest::Read => {
                let future = service.read_async(Clone::clone);
                (Box::pin(async { future.await.map(Reply::State) }), None, "read".to_owned())
            }
        };
        let recorder = self.recorder.as_ref().zip(NodeId::new(to.0));
        let recorded = recorder.map(|(recorder, server)| recorder.asked(server, &what));

        let answered_before = self.answered.len();
        self.pending.insert(ticket, Pending { future, call, answered_before, recorded });
        self.woken.lock().push(ticket);
        ticket
    }

    /// Polls the futures that are new or have been woken, and no others, as a runtime would.
    pub(super) fn poll(&mut self) -> Result<(), String> {
        let woken = std::mem::take(&mut *self.woken.lock());
        for ticket in woken {
            let mut pending =
                self.pending.remove(&ticket).ok_or("a future was woken after its end")?;
            let waker = Waker::from(Arc::new(Alarm(ticket, Arc::clone(&self.woken))));
            match pending.future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Pending => _ = self.pending.insert(ticket, pending),
                Poll::Ready(outcome) => {
                    self.record(&pending, &outcome);
                    let noted = self.note(&pending, &outcome);
                    self.outcomes.insert(ticket, outcome);
                    noted?;
                }
            }
        }
        Ok(())
    }

    /// Adds the outcome of a command to the history, or checks that of a read.
    fn note(&mut self, pending: &Pending<S>, outcome: &Outcome<S>) -> Result<(), String> {
        match (outcome, pending.call) {
            (Ok(Reply::Answer(answer)), Some((call, position))) => {
                self.history.answer(call, Some(answer.clone()));
                self.answers.add(format!("{answer:?}").as_bytes());
                self.answered.push(position);
            }
            (Ok(Reply::State(seen)), _) => {
                let seen: BTreeSet<&usize> = seen.order.iter().map(|(at, _)| at).collect();
                let due = &self.answered[..pending.answered_before];
                if let Some(missed) = due.iter().find(|position| !seen.contains(position)) {
                    let command = &self.history.calls()[*missed].op;
                    return Err(format!("a read has missed `{command:?}`, which had its answer"));
                }
            }
            (Err(ReplicaError::Unknown(_)), _) | (_, None) => {}
            (Err(_), Some((call, _))) => self.history.refuse(call),
        }
        Ok(())
    }

    fn record(&self, pending: &Pending<S>, outcome: &Outcome<S>) {
        let Some((recorder, number)) = self.recorder.as_ref().zip(pending.recorded) else { return };
        let (answer, detail) = match outcome {
            Ok(Reply::Answer(answer)) => {
                (ClientAnswer::Done, text(format!("{answer:?}").as_bytes()))
            }
            Ok(Reply::State(_)) => (ClientAnswer::Read, String::new()),
            Err(ReplicaError::Unknown(why)) => (ClientAnswer::Unknown, why.to_string()),
            Err(ReplicaError::Refused(why)) => (ClientAnswer::Refused(variant(why)), String::new()),
            Err(other) => (ClientAnswer::Refused(variant(other)), String::new()),
        };
        recorder.queue_answer(number, answer, detail);
    }
}
