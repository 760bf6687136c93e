//! Compares the answers that clients get with what the group really commits and applies.

use std::fmt;

use raft::{EntryRef, Index, LogId, NodeId};

use super::example::{Answer, Command, State};

/// A client's command. Each has a value of its own, counting from 1.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    key: char,
    value: u64,
}

impl Request {
    pub(super) fn number(self) -> u64 {
        self.value
    }

    pub(super) fn command(self) -> Command {
        Command { key: self.key, value: self.value }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "set {} {}", self.key, self.value)
    }
}

/// What became of a request.
pub(super) struct Fate {
    pub(super) request: Request,
    /// The peer that was asked.
    pub(super) peer: NodeId,
    /// Where that peer has appended the command, if it has.
    pub(super) proposed: Option<LogId>,
    pub(super) client: ClientState,
    committed: Option<Index>,
    /// The first peer to apply it.
    applied_by: Option<NodeId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientState {
    Waiting,
    Answered(Answer),
    /// Its peer has crashed, so it gets no answer.
    Disconnected,
}

/// A committed entry, and the state after it.
struct Committed {
    request: Option<Request>,
    state: State,
}

pub(super) struct History {
    fates: Vec<Fate>,
    /// By index, starting with the empty state at 0.
    log: Vec<Committed>,
    /// The last index that any peer has applied.
    applied: Index,
}

impl History {
    pub(super) fn new() -> History {
        let start = Committed { request: None, state: State::default() };
        History { fates: Vec::new(), log: vec![start], applied: 0 }
    }

    pub(super) fn ask(&mut self, peer: NodeId, key: char) -> Request {
        let request = Request { key, value: self.fates.len() as u64 + 1 };
        let client = ClientState::Waiting;
        self.fates.push(Fate {
            request,
            peer,
            proposed: None,
            client,
            committed: None,
            applied_by: None,
        });
        request
    }

    pub(super) fn fate(&self, request: Request) -> &Fate {
        &self.fates[request.value as usize - 1]
    }

    fn fate_mut(&mut self, request: Request) -> &mut Fate {
        &mut self.fates[request.value as usize - 1]
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &Fate> {
        self.fates.iter().filter(|fate| fate.client == ClientState::Waiting)
    }

    pub(super) fn commit(&self) -> Index {
        self.log.len() as Index - 1
    }

    /// Returns the state after a committed entry.
    pub(super) fn state_at(&self, index: Index) -> &State {
        &self.log[index as usize].state
    }

    /// Returns the request whose command an entry contains.
    pub(super) fn request_in(&self, entry: EntryRef<'_>) -> Option<Request> {
        let command = Command::decode(&entry.entry.data)?;
        let fate = self.fates.get((command.value as usize).checked_sub(1)?)?;
        (fate.request.key == command.key).then_some(fate.request)
    }

    pub(super) fn on_proposed(&mut self, request: Request, at: LogId) {
        self.fate_mut(request).proposed.get_or_insert(at);
    }

    pub(super) fn on_crash(&mut self, peer: NodeId) {
        for fate in self.fates.iter_mut().filter(|fate| fate.peer == peer) {
            if fate.client == ClientState::Waiting {
                fate.client = ClientState::Disconnected;
            }
        }
    }

    /// Adds the next committed entry.
    pub(super) fn on_committed(&mut self, entry: EntryRef<'_>) -> Result<(), String> {
        let index = entry.id.index;
        let request = self.request_in(entry);
        if request.is_none() && !entry.entry.data.is_empty() {
            return Err(format!("entry {index} is not the `encode()` of any client's command"));
        }

        let mut state = self.state_at(index - 1).clone();
        if let Some(request) = request {
            if let Some(first) = self.fate_mut(request).committed.replace(index) {
                return Err(format!(
                    "{request} is committed twice, as entries {first} and {index}"
                ));
            }
            state.0.insert(request.key, request.value);
        }
        self.log.push(Committed { request, state });
        Ok(())
    }

    /// Notes that a peer has applied all entries up to `last`.
    pub(super) fn on_applied(&mut self, peer: NodeId, last: Index) -> Result<(), String> {
        while self.applied < last {
            self.applied += 1;
            let Some(request) = self.log[self.applied as usize].request else { continue };
            self.fate_mut(request).applied_by = Some(peer);
            self.check_refusal(request)?;
        }
        Ok(())
    }

    /// Checks an answer. `installed` is the last index of the snapshots that the peer has received.
    pub(super) fn on_answer(
        &mut self,
        request: Request,
        answer: Answer,
        installed: Index,
    ) -> Result<(), String> {
        self.fate_mut(request).client = ClientState::Answered(answer);

        let Fate { peer, proposed, .. } = *self.fate(request);
        match answer {
            Answer::Done { old } => self.check_done(request, old),
            Answer::NotLeader { .. } | Answer::StaleCommand => self.check_refusal(request),
            Answer::Unknown if proposed.is_some_and(|at| at.index <= installed) => Ok(()),
            Answer::Unknown => Err(format!(
                "{peer:?} answers Unknown to {request}, but no snapshot has covered that command"
            )),
        }
    }

    fn check_done(&self, request: Request, old: Option<u64>) -> Result<(), String> {
        let Fate { peer, proposed, committed, .. } = *self.fate(request);
        let Some(index) = committed else {
            let why = match proposed.filter(|at| at.index <= self.commit()) {
                Some(at) => format!("another entry was committed at index {}", at.index),
                None => "that command is not committed".to_owned(),
            };
            return Err(format!("{peer:?} answers Done to {request}, but {why}"));
        };

        let real = self.state_at(index - 1).0.get(&request.key).copied();
        if old != real {
            return Err(format!(
                "{peer:?} answers Done to {request} with the old value {old:?}, but it was {real:?}"
            ));
        }
        Ok(())
    }

    fn check_refusal(&self, request: Request) -> Result<(), String> {
        let Fate { peer, client, committed, applied_by, .. } = *self.fate(request);
        let ClientState::Answered(answer @ (Answer::NotLeader { .. } | Answer::StaleCommand)) =
            client
        else {
            return Ok(());
        };

        let Some((applier, index)) = applied_by.zip(committed) else { return Ok(()) };
        let answer = name(answer);
        Err(format!(
            "{peer:?} answers {answer} to {request}, but {applier:?} applies it as entry {index}"
        ))
    }
}

pub(super) fn name(answer: Answer) -> &'static str {
    match answer {
        Answer::Done { .. } => "Done",
        Answer::NotLeader { .. } => "NotLeader",
        Answer::StaleCommand => "StaleCommand",
        Answer::Unknown => "Unknown",
    }
}
