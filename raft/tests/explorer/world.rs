//! A group of servers, and what can happen to it next.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use raft::{Body, Entries, Message, RoleKind, Storage};

use crate::common::{Net, Node, group};

/// The maximum number of events of each kind. With crashes, the first server has a slow disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub(crate) campaigns: u32,
    pub(crate) proposals: u32,
    pub(crate) reads: u32,
    pub(crate) crashes: u32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Choice {
    Campaign(u64),
    Propose(u64),
    Read(u64),
    /// Deliver the message at this position.
    Deliver(usize),
    LoseOldest,
    /// Complete the server's next write.
    Persist(u64),
    Crash(u64),
}

pub(crate) struct World {
    pub(crate) net: Net,
    left: Budget,
    /// Until the first election, servers with the same disk are interchangeable.
    are_alike: bool,
}

impl World {
    pub(crate) fn new(servers: u64, left: Budget) -> World {
        let mut net = group(servers);
        net.on_violation = |_| {};
        net.node(1).hold_writes = left.crashes > 0;
        World { net, left, are_alike: left.crashes == 0 }
    }

    pub(crate) fn choices(&self) -> Vec<Choice> {
        let (wire, left) = (&self.net.wire, self.left);
        // Of several identical messages, it's enough to deliver one.
        let distinct = (0..wire.len()).filter(|at| !wire[..*at].contains(&wire[*at]));
        let mut choices: Vec<Choice> = distinct.map(Choice::Deliver).collect();
        choices.extend(wire.first().map(|_| Choice::LoseOldest));

        for (&n, Node { raw, writes, .. }) in &self.net.nodes {
            let leads = raw.role() == RoleKind::Leader;
            let events = [
                (left.proposals > 0 && leads, Choice::Propose(n)),
                (left.reads > 0 && raw.leader().is_some(), Choice::Read(n)),
                (left.campaigns > 0 && !leads && (n == 1 || !self.are_alike), Choice::Campaign(n)),
                (!writes.is_empty(), Choice::Persist(n)),
                (left.crashes > 0, Choice::Crash(n)),
            ];
            choices.extend(events.into_iter().filter_map(|(may, choice)| may.then_some(choice)));
        }
        choices
    }

    /// Executes an event, which also checks the group.
    pub(crate) fn run(&mut self, choice: Choice) {
        let (net, left) = (&mut self.net, &mut self.left);
        match choice {
            Choice::Campaign(n) => {
                (left.campaigns, self.are_alike) = (left.campaigns - 1, false);
                net.act(n, |node| node.raw.campaign());
            }
            Choice::Propose(n) => {
                left.proposals -= 1;
                let data = Bytes::from(left.proposals.to_string());
                _ = net.act(n, |node| node.raw.propose(data));
            }
            Choice::Read(n) => {
                left.reads -= 1;
                let context = net.checks.ask();
                _ = net.act(n, |node| node.raw.read_index(context));
            }
            Choice::Deliver(at) => {
                let message = net.wire.remove(at);
                net.receive(message);
            }
            Choice::LoseOldest => _ = net.wire.remove(0),
            Choice::Persist(n) => net.persist(n),
            Choice::Crash(n) => {
                left.crashes -= 1;
                net.crash(n);
            }
        }

        // The receiver ignores messages older than its term on disk, so they can be dropped right
        // here. The tests for the paper verify this.
        let term = |message: &Message| net.nodes[&message.to.get()].storage.hard_state().term;
        net.wire.retain(|message| message.term == 0 || message.term >= term(message));
    }

    /// Hashes all state that can affect future events.
    pub(crate) fn hash(&self) -> u64 {
        let data = |it: &Entries| it.iter().map(|e| e.entry.data.clone()).collect::<Vec<_>>();
        let mut out = DefaultHasher::new();
        for Node { raw, storage, digest, writes, .. } in self.net.nodes.values() {
            let disk = storage.initial_state().expect("in memory");
            let stored = storage.entries(1..disk.last + 1, u64::MAX).unwrap_or_default();
            (format!("{:?}{disk:?}", raw.status()), digest, data(&stored)).hash(&mut out);
            for write in writes {
                (format!("{:?}", write.hard_state()), data(write.entries())).hash(&mut out);
                write.inspect(|part| format!("{part:?}").hash(&mut out));
            }
        }

        // Messages can be delivered in any order, so it doesn't matter which order they're in.
        let describe = |message: &Message| match &message.body {
            Body::AppendEntries { entries, .. } => (format!("{message:?}"), data(entries)),
            _ => (format!("{message:?}"), Vec::new()),
        };
        let mut wire: Vec<_> = self.net.wire.iter().map(describe).collect();
        wire.sort_unstable();

        let checks = &self.net.checks;
        let history = (&checks.safety.leaders, &checks.safety.committed, &checks.asked);
        (wire, history, format!("{:?}", self.left)).hash(&mut out);
        out.finish()
    }
}
