//! One server, whose steps are recorded as actions of the specification.
//!
//! The specification takes smaller steps than the core. For example, the vote that decides an
//! election is three actions there: receive it, become leader, and append an entry. The events are
//! derived from the core's state before and after each call, and from the messages that it returns.

use bytes::Bytes;
use raft::{
    AppendReply, Body, ConfState, Config, HardState, Inspect, LogId, MemStorage, Message, NodeId,
    RawNode, RoleKind, Snapshot, SnapshotMeta, Write,
};

use crate::trace::{Described, State, Trace, VOTERS};

/// The specification starts with logs of committed entries from term 1, which hold the membership.
const FIRST_ENTRY: LogId = LogId::new(1, 1);

/// A message in flight. It is described only once, so that both of its events agree.
pub(crate) struct Sent {
    pub(crate) message: Message,
    described: Described,
}

pub(crate) struct Server {
    config: Config,
    disk: MemStorage,
    node: RawNode,
}

impl Server {
    pub(crate) fn new(id: u64, append_bytes_max: u64, trace: &mut Trace) -> Server {
        let node_id = |id| NodeId::new(id).expect("no id is 0");

        // The specification has no pre-votes. With `check_quorum`, the core would also ignore vote
        // requests that the specification answers (T§4.2.3).
        let config = Config {
            pre_vote: false,
            check_quorum: false,
            heartbeat_ticks: 1,
            append_bytes_max,
            ..Config::new(node_id(id))
        };

        let disk = MemStorage::default();
        let conf_state = ConfState::of_voters(VOTERS.map(node_id));
        let meta = SnapshotMeta { last: FIRST_ENTRY, conf_state };
        disk.apply_snapshot(Snapshot { meta, data: Bytes::new() }).expect("the disk is empty");
        disk.set_hard_state(HardState { term: 1, vote: None, commit: FIRST_ENTRY.index });

        let node = start(&config, &disk, trace);
        Server { config, disk, node }
    }

    pub(crate) fn node(&self) -> &RawNode {
        &self.node
    }

    /// Returns how many entries the server knows to have been committed during the run.
    pub(crate) fn commits(&self) -> u64 {
        self.node.commit() - FIRST_ENTRY.index
    }

    /// Crashes the server, and starts it again from its disk.
    pub(crate) fn restart(&mut self, trace: &mut Trace) {
        // All writes are complete. This makes the specification expect the entire state on disk,
        // even if the core has failed to ask for a write.
        trace.event("Ready", self.state());
        self.node = start(&self.config, &self.disk, trace);
    }

    pub(crate) fn campaign(&mut self, trace: &mut Trace) {
        self.node.campaign();
        trace.event("BecomeCandidate", self.state());
    }

    pub(crate) fn send_heartbeats(&mut self) {
        self.node.tick();
    }

    /// Proposes a command if the server considers itself the leader.
    pub(crate) fn propose(&mut self, trace: &mut Trace) {
        let before = self.state();
        if before.role == RoleKind::Leader {
            self.node.propose(Bytes::from_static(b"x")).expect("a leader accepts proposals");
            self.record_leading(before, trace);
        }
    }

    pub(crate) fn receive(&mut self, sent: Sent, trace: &mut Trace) {
        let before = self.state();
        let is_vote = matches!(sent.message.body, Body::RequestVoteReply { .. });

        trace.receive(before, &sent.described);
        self.node.step(sent.message).expect("a correct server only sends valid messages");

        // A candidate that a majority has refused gives up. Every other return to follower is part
        // of receiving a message, so the specification must arrive at it without an event.
        let after = self.state();
        let has_lost = (before.role, after.role) == (RoleKind::Candidate, RoleKind::Follower);
        if is_vote && has_lost && after.term == before.term {
            trace.event("BecomeFollower", after);
        }

        self.record_leading(before, trace);
    }

    /// Does all pending work, and returns the messages for other servers.
    pub(crate) fn handle_ready(&mut self, trace: &mut Trace) -> Vec<Sent> {
        let mut outbox = Vec::new();
        while self.node.has_ready() {
            let ready = self.node.ready();
            if !ready.messages.is_empty() || ready.write.is_some() {
                outbox.extend(self.write_and_send(ready.messages, ready.write, trace));
            }
            if let Some(apply) = ready.apply {
                self.node.applied(apply.done()).expect("the membership never changes");
            }
        }
        outbox
    }

    /// Takes the specification's step `Ready`, which makes the state durable and releases all
    /// messages at once.
    fn write_and_send(
        &mut self,
        mut messages: Vec<Message>,
        write: Option<Write>,
        trace: &mut Trace,
    ) -> Vec<Sent> {
        let before = self.state();
        if let Some(mut write) = write {
            messages.extend(self.messages_to_itself(&write));
            self.disk.write(&mut write).expect("a write continues the log");
            messages.extend(self.node.persisted(write.synced()));
        }

        let describe = |message| Sent { described: Described::new(&message, before), message };
        let all: Vec<Sent> = messages.into_iter().map(describe).collect();
        for sent in &all {
            trace.send(before, &sent.described);
        }
        trace.event("Ready", before);

        // The core has processed its own messages in `persisted`.
        let (own, others): (Vec<_>, _) = all.into_iter().partition(|it| it.message.to == before.id);
        for sent in own {
            trace.receive(before, &sent.described);
        }
        self.record_leading(before, trace);
        others
    }

    /// Returns a candidate's own vote, or a leader's acknowledgement of its own entries. Both count
    /// once the write is complete. In the specification, they are messages like any other.
    fn messages_to_itself(&self, write: &Write) -> Vec<Message> {
        let id = self.node.id();
        let mut own = Vec::new();
        write.inspect(|part| match part {
            Inspect::Promise(message) if message.to == id => own.push(message.clone()),
            Inspect::Stable(stable) if self.node.role() == RoleKind::Leader => {
                own.extend(stable.last.map(|last| {
                    let reply = AppendReply::Accepted { index: last.index, commit: 0 };
                    let body = Body::AppendEntriesReply(reply);
                    Message { from: id, to: id, term: stable.term, body }
                }));
            }
            Inspect::Promise(_) | Inspect::Stable(_) => {}
        });
        own
    }

    /// Records what the server has done as a leader since `before`. What a follower appends and
    /// commits needs no event: the specification derives it from the message.
    fn record_leading(&self, before: State, trace: &mut Trace) {
        let after = self.state();
        if after.role != RoleKind::Leader {
            return;
        }

        if before.role != RoleKind::Leader {
            trace
                .event("BecomeLeader", State { last: before.last, commit: before.commit, ..after });
        }
        for last in before.last + 1..=after.last {
            trace.event("Replicate", State { last, commit: before.commit, ..after });
        }
        if after.commit != before.commit {
            trace.event("Commit", after);
        }
    }

    fn state(&self) -> State {
        State::of(&self.node)
    }
}

fn start(config: &Config, disk: &MemStorage, trace: &mut Trace) -> RawNode {
    let node = RawNode::new(config.clone(), Box::new(disk.clone()));
    let node = node.expect("a server can start from what it has written");
    trace.event("InitState", State::of(&node));
    node
}
