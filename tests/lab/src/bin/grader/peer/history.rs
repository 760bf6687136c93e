//! Compares the answers that clients get with what the group really commits and applies.

use std::fmt;

use raft::{EntryRef, Index, LogId, NodeId};

use super::example::{Answer, Command, Response, State};

/// A client's command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    /// Counted from 1.
    pub(super) number: u64,
    pub(super) command: Command,
}

impl Request {
    fn is_in(self, entry: EntryRef<'_>) -> bool {
        Command::decode(&entry.entry.data) == Some(self.command)
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.command.encode()))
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

#[derive(PartialEq, Eq)]
pub(super) enum ClientState {
    Waiting,
    Answered(Answer),
    /// Its peer has crashed, so it gets no answer.
    Disconnected,
}

/// A committed entry, and what the log up to it leads to.
#[derive(Clone, Default)]
pub(super) struct Committed {
    pub(super) id: LogId,
    request: Option<Request>,
    pub(super) state: State,
    /// The last index that a `CompactLog` has discarded.
    pub(super) compacted: Index,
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
        History { fates: Vec::new(), log: vec![Committed::default()], applied: 0 }
    }

    pub(super) fn next_number(&self) -> u64 {
        self.fates.len() as u64 + 1
    }

    pub(super) fn ask(&mut self, peer: NodeId, command: Command) -> Request {
        let request = Request { number: self.next_number(), command };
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
        &self.fates[request.number as usize - 1]
    }

    fn fate_mut(&mut self, request: Request) -> &mut Fate {
        &mut self.fates[request.number as usize - 1]
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &Fate> {
        self.fates.iter().filter(|fate| fate.client == ClientState::Waiting)
    }

    pub(super) fn commit(&self) -> Index {
        self.log.len() as Index - 1
    }

    pub(super) fn committed(&self, index: Index) -> &Committed {
        &self.log[index as usize]
    }

    fn request_at(&self, at: LogId) -> Option<Request> {
        self.fates.iter().find(|fate| fate.proposed == Some(at)).map(|fate| fate.request)
    }

    pub(super) fn on_proposed(&mut self, request: Request, at: LogId) {
        self.fate_mut(request).proposed = Some(at);
    }

    /// Finds the position of a command that a peer has only proposed in `handle_raft_ready`.
    pub(super) fn on_wrote(&mut self, peer: NodeId, entry: EntryRef<'_>) {
        let unplaced = self.waiting().filter(|fate| fate.peer == peer && fate.proposed.is_none());
        let request = unplaced.map(|fate| fate.request).find(|request| request.is_in(entry));
        if let Some(request) = request.filter(|_| self.request_at(entry.id).is_none()) {
            self.on_proposed(request, entry.id);
        }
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
        let request = self.request_at(entry.id);
        if !request.map_or(entry.entry.data.is_empty(), |request| request.is_in(entry)) {
            return Err(format!(
                "entry {index} is not the `encode()` of a client's command, or repeats a command"
            ));
        }

        let mut next = Committed { id: entry.id, request, ..self.committed(index - 1).clone() };
        if let Some(request) = request {
            self.fate_mut(request).committed = Some(index);
            match request.command {
                Command::Put(key, value) => _ = next.state.0.insert(key, value),
                Command::Delete(key) => _ = next.state.0.remove(&key),
                Command::CompactLog(to) => next.compacted = to.clamp(next.compacted, index),
                Command::Get(_) | Command::Snap => {}
            }
        }
        self.log.push(next);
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
        self.fate_mut(request).client = ClientState::Answered(answer.clone());

        let Fate { peer, proposed, .. } = *self.fate(request);
        match answer {
            Answer::Done(response) => self.check_done(request, &response),
            Answer::NotLeader { .. } | Answer::StaleCommand => self.check_refusal(request),
            Answer::Unknown if proposed.is_some_and(|at| at.index <= installed) => Ok(()),
            Answer::Unknown => Err(format!(
                "{peer:?} answers Unknown to {request}, but no snapshot has covered that command"
            )),
        }
    }

    /// Checks that no client of an idle peer waits for an outcome that the peer can know.
    pub(super) fn check_waiting(&self, peer: NodeId, applied: Index) -> Result<(), String> {
        let last = self.committed(applied).id;
        for Fate { request, proposed, .. } in self.waiting().filter(|fate| fate.peer == peer) {
            let Some(at) = proposed else {
                return Err(format!("{peer:?} neither proposes {request} nor answers it"));
            };

            let why = if at.index <= last.index {
                ""
            } else if at.term < last.term {
                ", which no entry of an earlier term can follow"
            } else {
                continue;
            };
            return Err(format!(
                "{peer:?} leaves the client of {request} waiting, although it proposed that as \
                 {at} and its state has reached {last}{why}"
            ));
        }
        Ok(())
    }

    fn check_done(&self, request: Request, response: &Response) -> Result<(), String> {
        let Fate { peer, proposed, committed, .. } = *self.fate(request);
        let Some(index) = committed else {
            let why = match proposed.filter(|at| at.index <= self.commit()) {
                Some(at) => format!("another entry was committed at index {}", at.index),
                None if proposed.is_none() => {
                    "has not proposed it, and so can't know that it still leads".to_owned()
                }
                None => "that command is not committed".to_owned(),
            };
            return Err(format!("{peer:?} answers Done to {request}, but {why}"));
        };

        let state = &self.committed(index).state;
        let real = match request.command {
            Command::Get(key) => Response::Get(state.0.get(&key).copied()),
            Command::Put(..) => Response::Put,
            Command::Delete(_) => Response::Delete,
            Command::Snap => Response::Snap(state.clone()),
            Command::CompactLog(_) => Response::CompactLog,
        };
        if *response != real {
            return Err(format!(
                "{peer:?} answers {request} with {response:?}, but as entry {index} it gives {real:?}"
            ));
        }
        Ok(())
    }

    fn check_refusal(&self, request: Request) -> Result<(), String> {
        let Fate { peer, ref client, committed, applied_by, .. } = *self.fate(request);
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

pub(super) fn name(answer: &Answer) -> &'static str {
    match answer {
        Answer::Done(_) => "Done",
        Answer::NotLeader { .. } => "NotLeader",
        Answer::StaleCommand => "StaleCommand",
        Answer::Unknown => "Unknown",
    }
}
