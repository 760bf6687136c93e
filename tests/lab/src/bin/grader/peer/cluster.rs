//! Peers and the network between them. Checks everything that a peer does as it happens.

use std::collections::{BTreeSet, VecDeque};

use harness::record::Trigger;
use raft::{
    Body, ConfState, Index, MemStorage, Message, NodeId, RawNode, RoleKind, Snapshot, SnapshotMeta,
};

use super::disk::Durable;
use super::example::{Command, Peer, State};
use super::film::Film;
use super::history::{Committed, History, Request};
use super::probe::{Effect, Power, Probe};
use crate::scene;

/// More calls than any input needs.
const READIES_MAX: usize = 100;

/// More messages than any exchange between the peers needs.
const DELIVERIES_MAX: usize = 10_000;

pub(super) struct Server {
    /// `None` while it is down.
    pub(super) peer: Option<Peer>,
    pub(super) probe: Probe,
    pub(super) ticks: u64,
    /// Where its log began when it last started or received a snapshot.
    installed: Index,
}

struct Flight {
    message: Message,
    /// Its number in the recording.
    number: usize,
}

pub(super) struct Cluster {
    pub(super) ids: Vec<NodeId>,
    pub(super) history: History,
    film: Film,
    servers: Vec<Server>,
    flights: VecDeque<Flight>,
    /// The directions in which messages are lost.
    cuts: BTreeSet<(NodeId, NodeId)>,
}

impl Cluster {
    pub(super) fn new(size: u64) -> Cluster {
        let film = Film(scene::begin());
        let ids: Vec<NodeId> = (1..=size).filter_map(NodeId::new).collect();
        let members = ConfState::of_voters(ids.clone());
        let empty = || MemStorage::with_conf_state(members.clone());
        let servers: Vec<Server> =
            ids.iter().map(|id| Server::start(*id, empty(), &film)).collect();

        film.started(&servers);
        let (flights, cuts) = (VecDeque::new(), BTreeSet::new());
        Cluster { ids, history: History::new(), film, servers, flights, cuts }
    }

    fn server(&self, id: NodeId) -> &Server {
        &self.servers[id.get() as usize - 1]
    }

    fn server_mut(&mut self, id: NodeId) -> &mut Server {
        &mut self.servers[id.get() as usize - 1]
    }

    /// Returns a peer's Raft, unless it is down.
    pub(super) fn raw(&self, id: NodeId) -> Option<&RawNode> {
        self.server(id).peer.as_ref().map(|peer| &peer.raw)
    }

    pub(super) fn leads(&self, id: NodeId) -> bool {
        self.raw(id).is_some_and(|raw| raw.role() == RoleKind::Leader)
    }

    /// Returns the leader with the latest term.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let leaders = self.ids.iter().copied().filter(|id| self.leads(*id));
        leaders.max_by_key(|id| self.raw(*id).map(RawNode::term))
    }

    // ---- Inputs. The peer's work waits until `drive`. ----

    /// Gives a command to a running peer.
    pub(super) fn propose(&mut self, id: NodeId, command: Command) -> Result<Request, String> {
        let request = self.history.ask(id, command);
        self.film.asked(id, request);
        scene::step();

        let server = self.server_mut(id);
        let callback = server.probe.callback(request);
        let peer = server.peer.as_mut().expect("clients only ask running peers");
        let before = peer.raw.last();
        peer.propose_raft_command(&command, callback);

        let last = peer.raw.last();
        if last != before {
            self.history.on_proposed(request, last);
            self.film.proposed(request, last);
        }
        self.observe(id, Trigger::Command)?;
        Ok(request)
    }

    /// Calls a method of a peer's Raft, unless it is down.
    pub(super) fn input(&mut self, id: NodeId, call: fn(&mut RawNode)) -> Result<(), String> {
        let Some(peer) = &mut self.server_mut(id).peer else { return Ok(()) };
        scene::step();
        call(&mut peer.raw);
        self.observe(id, Trigger::Command)
    }

    pub(super) fn tick(&mut self, id: NodeId) -> Result<(), String> {
        self.server_mut(id).ticks += 1;
        self.input(id, RawNode::tick)
    }

    /// Sends a snapshot that ends at a committed index, as if the leader had taken it there.
    pub(super) fn send_snapshot(&mut self, from: NodeId, to: NodeId, index: Index) {
        let Committed { id, state, .. } = self.history.committed(index);
        let data = state.0.iter().flat_map(|(key, value)| format!("{key} {value}\n").into_bytes());
        let meta = SnapshotMeta { last: *id, conf_state: ConfState::of_voters(self.ids.clone()) };
        let snapshot = Box::new(Snapshot { meta, data: data.collect() });

        let term = self.raw(from).map_or(0, RawNode::term);
        let message = Message { from, to, term, body: Body::InstallSnapshot { snapshot } };
        self.flights.push_back(Flight { number: self.film.sent(&message), message });
    }

    pub(super) fn in_flight(&self) -> usize {
        self.flights.len()
    }

    /// Delivers or loses the message at this place in the queue, and returns its receiver.
    pub(super) fn deliver(&mut self, place: usize, is_lost: bool) -> Result<NodeId, String> {
        let Flight { message, number } = self.flights.remove(place).expect("a message in flight");
        let (from, to) = (message.from, message.to);
        let arrives = !is_lost && self.is_connected(from, to);

        let is_snapshot = matches!(message.body, Body::InstallSnapshot { .. });
        if is_snapshot && let Some(sender) = &mut self.server_mut(from).peer {
            sender.raw.report_snapshot(to, arrives);
        }

        let server = self.server_mut(to);
        let Some(peer) = server.peer.as_mut().filter(|_| arrives) else {
            self.film.lost(number);
            return Ok(to);
        };

        let before = peer.raw.compacted();
        scene::step();
        let stepped = peer.raw.step(message);
        if peer.raw.compacted() != before {
            server.installed = peer.raw.compacted().index;
        }

        self.observe(to, Trigger::Message(number))?;
        stepped.map_err(|error| format!("{to:?} rejects a message from {from:?}: {error}"))?;
        Ok(to)
    }

    // ---- Work ----

    /// Calls `handle_raft_ready` until the peer has no more work.
    pub(super) fn drive(&mut self, id: NodeId) -> Result<(), String> {
        for _ in 0..READIES_MAX {
            let Some(peer) = &mut self.server_mut(id).peer else { return Ok(()) };
            scene::step();
            peer.handle_raft_ready();
            let is_idle = !peer.raw.has_ready();

            self.observe(id, Trigger::Ready)?;
            if is_idle {
                self.film.idle(id);
                return self.check_idle(id);
            }
        }
        Err(format!("{id:?} still has a `Ready` after {READIES_MAX} calls of `handle_raft_ready`"))
    }

    /// Delivers messages in order, until none are left or `is_done` holds.
    pub(super) fn flush_until(&mut self, is_done: impl Fn(&Cluster) -> bool) -> Result<(), String> {
        for _ in 0..DELIVERIES_MAX {
            if self.flights.is_empty() || is_done(self) {
                return Ok(());
            }
            let to = self.deliver(0, /* is_lost */ false)?;
            self.drive(to)?;
        }
        Err("the peers never stop sending messages to each other".to_owned())
    }

    pub(super) fn flush(&mut self) -> Result<(), String> {
        self.flush_until(|_| false)
    }

    // ---- Faults ----

    /// Loses all messages from now on, except those for which `passes(from, to)` holds.
    pub(super) fn connect(&mut self, text: &str, passes: impl Fn(NodeId, NodeId) -> bool) {
        let ids = &self.ids;
        let links = ids.iter().flat_map(|from| ids.iter().map(|to| (*from, *to)));
        self.cuts = links.filter(|(from, to)| from != to && !passes(*from, *to)).collect();
        self.film.network(text, &self.cuts);
    }

    pub(super) fn is_connected(&self, from: NodeId, to: NodeId) -> bool {
        !self.cuts.contains(&(from, to))
    }

    pub(super) fn crash(&mut self, id: NodeId, how: &str) {
        let server = self.server_mut(id);
        server.probe.lock().power = Power::Off;
        if server.peer.take().is_some() {
            self.history.on_crash(id);
            self.film.stopped(id, how);
        }
    }

    /// Makes a running peer crash between its next write and the end of the sync.
    pub(super) fn crash_at_next_sync(&mut self, id: NodeId) {
        if self.raw(id).is_some() {
            self.server(id).probe.lock().power = Power::FailsAtNextSync;
        }
    }

    /// Starts a peer from its disk if it is down, and otherwise calls off its crash.
    pub(super) fn restart(&mut self, id: NodeId) -> Result<(), String> {
        let members = ConfState::of_voters(self.ids.clone());
        let server = self.server(id);
        if server.peer.is_some() {
            server.probe.lock().power = Power::On;
            return Ok(());
        }

        let storage = server.probe.lock().durable.recover(members);
        *self.server_mut(id) =
            Server { ticks: server.ticks, ..Server::start(id, storage, &self.film) };
        self.observe(id, Trigger::Restart)?;
        self.drive(id)
    }

    // ---- Checks ----

    /// Records and checks what a peer has done during one call.
    fn observe(&mut self, id: NodeId, trigger: Trigger) -> Result<(), String> {
        let (effects, power) = {
            let mut observed = self.server(id).probe.lock();
            (std::mem::take(&mut observed.effects), observed.power)
        };

        for effect in &effects {
            match effect {
                Effect::Sent(message) => {
                    let number = self.film.sent(message);
                    self.flights.push_back(Flight { message: message.clone(), number });
                }
                Effect::Wrote(entries) => {
                    entries.iter().for_each(|entry| self.history.on_wrote(id, entry));
                }
                _ => {}
            }
        }
        self.film.step(self.server(id), trigger, &effects, &self.history);

        for effect in effects {
            self.check(id, effect)?;
        }
        if power == Power::Off {
            self.crash(id, "it crashes between a write and its sync");
        }
        Ok(())
    }

    fn check(&mut self, id: NodeId, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::Sent(_) | Effect::Wrote(_) => Ok(()),
            Effect::Promised(data) => {
                Err(format!("{id:?} reports a write to Raft before it has synced {data}"))
            }
            Effect::Committed(last) => (self.history.commit() + 1..=last)
                .try_for_each(|index| self.on_committed(id, index)),
            Effect::Applied(last) => self.history.on_applied(id, last),
            Effect::Answered(request, answer) => {
                self.film.answered(request, &answer);
                self.history.on_answer(request, answer, self.server(id).installed)
            }
            Effect::Dropped(request) => {
                Err(format!("{id:?} drops the callback of {request} without an answer"))
            }
        }
    }

    /// Checks that an entry is on a majority of the disks when it is first committed.
    fn on_committed(&mut self, id: NodeId, index: Index) -> Result<(), String> {
        let term = self.raw(id).and_then(|raw| raw.term_at(index));
        let disks = self.servers.iter().map(|server| server.probe.lock().durable.clone());
        let disks: Vec<Durable> = disks.collect();
        let entries = disks.iter().filter_map(|disk| disk.entry(index));
        let copies: Vec<_> = entries.filter(|entry| Some(entry.id.term) == term).collect();

        if copies.len() <= disks.len() / 2 {
            let (count, size) = (copies.len(), disks.len());
            return Err(format!(
                "{id:?} commits entry {index}, but only {count} of {size} peers have synced it"
            ));
        }
        self.history.on_committed(copies[0])
    }

    /// Checks that a peer without a `Ready` has done all the work of the earlier ones.
    fn check_idle(&self, id: NodeId) -> Result<(), String> {
        let Server { peer: Some(peer), probe, installed, .. } = self.server(id) else {
            return Ok(());
        };
        let (status, observed) = (peer.raw.status(), probe.lock());
        let (now, written) = (status.hard_state, observed.storage.hard_state());
        let (last, commit) = (status.last.index, now.commit);

        let wrong = if (now.term, now.vote) != (written.term, written.vote) {
            format!("does not write its term {} and its vote to its disk", now.term)
        } else if status.last != observed.storage.last() {
            format!("does not write its log up to entry {last} to its disk")
        } else if let Some(message) = observed.unsent.first() {
            format!(
                "does not send a message to {:?} from a `Ready` or from `persisted`",
                message.to
            )
        } else if status.stable < last {
            format!("has written entry {last}, but does not report that write to Raft")
        } else if peer.state != self.history.committed(commit).state {
            let (has, real) = (&peer.state.0, &self.history.committed(commit).state.0);
            format!("has the state {has:?}, but the entries up to {commit} lead to {real:?}")
        } else if status.applied < commit {
            format!("does not report to Raft that it has applied entry {commit}")
        } else if let Some(wrong) = self.wrong_compaction(&peer.raw, &observed.durable, *installed)
        {
            wrong
        } else if let Some(wrong) = self.wrong_snapshot(&observed.durable, commit) {
            wrong
        } else {
            return self.history.check_waiting(id, commit);
        };
        Err(format!("{id:?} {wrong}"))
    }

    /// Describes how a peer has discarded more or less of its log than the commands ask for.
    fn wrong_compaction(&self, raw: &RawNode, disk: &Durable, installed: Index) -> Option<String> {
        let due = self.history.committed(raw.commit()).compacted.max(installed);
        let logs = [("in Raft", raw.compacted().index), ("on its disk", disk.compacted.index)];
        let (place, compacted) = logs.into_iter().find(|(_, compacted)| *compacted != due)?;

        Some(if compacted < due {
            format!("keeps entry {due} {place}, although it has applied a CompactLog up to there")
        } else {
            format!("discards entry {compacted} {place}, but no applied CompactLog goes that far")
        })
    }

    /// Describes why the snapshot on a disk would not do for a restart or a lagging follower.
    fn wrong_snapshot(&self, disk: &Durable, applied: Index) -> Option<String> {
        let compacted = disk.compacted.index;
        let Some(snapshot) = disk.snapshot.as_ref().filter(|it| it.meta.last.index >= compacted)
        else {
            return (compacted > 0)
                .then(|| format!("discards entry {compacted} without a snapshot that covers it"));
        };

        let (last, has) = (snapshot.meta.last, State::decode(&snapshot.data).0);
        let Committed { id, state: State(real), .. } =
            self.history.committed(last.index.min(applied));
        let wrong = if last != *id {
            format!("but the entry that it has applied is {id}")
        } else if has != *real {
            format!("with the state {has:?}, but the entries up to there lead to {real:?}")
        } else if snapshot.meta.conf_state != ConfState::of_voters(self.ids.clone()) {
            "but without the group's members".to_owned()
        } else {
            return None;
        };
        Some(format!("stores a snapshot that ends at {last}, {wrong}"))
    }
}

impl Server {
    fn start(id: NodeId, storage: MemStorage, film: &Film) -> Server {
        let probe = Probe::new(storage.clone(), film.readies(id));
        let mut peer = Peer::new(id, storage, Box::new(probe.clone()));
        peer.raw.set_tracer(Box::new(probe.clone()));
        let installed = peer.raw.compacted().index;
        Server { peer: Some(peer), probe, ticks: 0, installed }
    }
}
