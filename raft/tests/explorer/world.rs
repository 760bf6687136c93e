//! A group of servers, the messages between them, and what can happen next.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::{Body, ConfChange, ConfChangeKind, Message, NodeId, RoleKind, Transition};

use crate::common::build::{changes, voters};
use crate::common::check::Checks;
use crate::common::watch::Sight;
use crate::common::{Node, id, server};

/// The configuration of a group, and what may happen to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) servers: u64,
    /// The first voters. We can add other servers later.
    pub(crate) voters: &'static [u64],
    pub(crate) budget: Budget,
    /// Membership changes. The leader proposes each of them once, in this order.
    pub(crate) changes: &'static [Change],
    /// Only writes of these servers can be delayed. All others write immediately.
    pub(crate) slow_disks: &'static [u64],
    /// These servers may apply entries later.
    pub(crate) slow_applies: &'static [u64],
    pub(crate) pre_vote: bool,
    pub(crate) commit_hints: bool,
    pub(crate) check_quorum: bool,
    pub(crate) eager_appends: bool,
}

/// The maximum number of events of each kind.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Budget {
    pub(crate) campaigns: u32,
    pub(crate) proposals: u32,
    pub(crate) reads: u32,
    pub(crate) beats: u32,
    /// Election timeouts that may expire.
    pub(crate) lapses: u32,
    pub(crate) crashes: u32,
    pub(crate) repeats: u32,
    pub(crate) compactions: u32,
    pub(crate) transfers: u32,
}

/// The default configuration without any faults, as the basis for most tests.
pub(crate) fn rules(servers: u64, budget: Budget) -> Rules {
    Rules {
        servers,
        voters: if servers == 2 { &[1, 2] } else { &[1, 2, 3] },
        budget,
        changes: &[],
        slow_disks: &[],
        slow_applies: &[],
        pre_vote: false,
        check_quorum: false,
        eager_appends: false,
        commit_hints: false,
    }
}

/// Enough for two elections and a proposal.
pub(crate) const FEW: Budget = Budget {
    campaigns: 2,
    proposals: 1,
    reads: 0,
    beats: 0,
    lapses: 0,
    crashes: 0,
    repeats: 0,
    compactions: 0,
    transfers: 0,
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Change(pub(crate) Transition, pub(crate) &'static [(ConfChangeKind, u64)]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    Campaign(u64),
    Propose(u64),
    Change(u64),
    Read(u64),
    Transfer(u64, u64),
    Beat(u64),
    Lapse(u64),
    /// Deliver the message at this position.
    Deliver(usize),
    /// Deliver the message, but keep a copy to deliver again.
    Repeat(usize),
    Lose(usize),
    /// Complete the server's next write.
    Persist(u64),
    /// Let the server apply its next entries.
    Apply(u64),
    Crash(u64),
    Compact(u64),
    /// Tell a leader that its snapshot has arrived.
    Report,
}

/// By then, a leader has checked its quorum, and a follower may vote. To campaign, followers need
/// twice as many ticks.
const LAPSE: u32 = 4;

pub(crate) struct World {
    rules: Rules,
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) wire: Vec<Message>,
    /// Sender and receiver of each snapshot that has arrived, but wasn't reported yet. A report
    /// doesn't mean that the snapshot was written, or that it was useful.
    pub(crate) arrived: VecDeque<(NodeId, NodeId)>,
    pub(crate) left: Budget,
    pub(crate) changed: usize,
    pub(crate) checks: Checks,
    proposed: u32,
}

impl World {
    pub(crate) fn new(rules: Rules) -> World {
        let all: Vec<u64> = (1..=rules.servers).collect();
        let node = |n: &u64| {
            let setup = server(*n, &all).members(voters(rules.voters)).tune(|c| {
                c.pre_vote = rules.pre_vote;
                c.commit_hints = rules.commit_hints;
                c.check_quorum = rules.check_quorum;
                c.eager_appends = rules.eager_appends;
                c.heartbeat_ticks = if rules.budget.lapses > 0 { LAPSE - 1 } else { 1 };
                c.election_ticks = LAPSE;
                c.election_ticks_range = Some(2 * LAPSE..2 * LAPSE + 1);
            });
            let mut node = setup.start();
            node.hold_writes = rules.slow_disks.contains(n);
            node.hold_applies = rules.slow_applies.contains(n);
            (*n, node)
        };
        World {
            nodes: all.iter().map(node).collect(),
            wire: Vec::new(),
            arrived: VecDeque::new(),
            left: rules.budget,
            changed: 0,
            checks: Checks::default(),
            proposed: 0,
            rules,
        }
    }

    /// Everything that can happen next, with 0 for normal operation and 1 for mishaps.
    pub(crate) fn choices(&self) -> Vec<(Choice, u32)> {
        let mut choices = Vec::new();
        for (at, message) in self.wire.iter().enumerate() {
            // Of several identical messages, it's enough to deliver one.
            if !self.wire[..at].contains(message) {
                choices.push(Choice::Deliver(at));
            }
        }
        choices.extend(self.events());
        let mut choices: Vec<_> = choices.into_iter().zip((0..).map(|n: u32| n.min(1))).collect();
        if !self.wire.is_empty() {
            choices.push((Choice::Lose(0), 1));
            if self.left.repeats > 0 {
                choices.push((Choice::Repeat(0), 1));
            }
        }
        if !self.arrived.is_empty() {
            choices.push((Choice::Report, 1));
        }
        choices
    }

    fn events(&self) -> Vec<Choice> {
        let of_each = |may: &dyn Fn(u64, &Node) -> bool, what: fn(u64) -> Choice| {
            let able = self.nodes.iter().filter(|(n, node)| may(**n, node)).map(|(n, _)| *n);
            able.map(what).collect::<Vec<_>>()
        };
        let (left, rules) = (&self.left, &self.rules);
        let leads = |node: &Node| node.raw.role() == RoleKind::Leader;
        // Before the first election, servers with the same disk are interchangeable, so it's enough
        // to try one.
        let untouched = left.campaigns == rules.budget.campaigns && rules.slow_disks.is_empty();
        let alike = untouched && rules.changes.is_empty();
        let news = |node: &Node| node.raw.applied_index() > node.raw.compacted().index;
        let change_due = self.changed < rules.changes.len();
        let mut events = [
            of_each(&|_, node| left.proposals > 0 && leads(node), Choice::Propose),
            of_each(&|_, node| change_due && leads(node), Choice::Change),
            of_each(&|_, node| left.reads > 0 && node.raw.leader().is_some(), Choice::Read),
            of_each(
                &|n, node| left.campaigns > 0 && !leads(node) && (n == 1 || !alike),
                Choice::Campaign,
            ),
            of_each(&|_, node| left.beats > 0 && leads(node), Choice::Beat),
            of_each(&|_, _| left.lapses > 0, Choice::Lapse),
            of_each(&|_, node| left.compactions > 0 && news(node), Choice::Compact),
            of_each(&|_, node| !node.writes.is_empty(), Choice::Persist),
            of_each(&|_, node| !node.applies.is_empty(), Choice::Apply),
            of_each(&|_, _| left.crashes > 0, Choice::Crash),
        ]
        .concat();
        for (n, _) in self.nodes.iter().filter(|(_, node)| left.transfers > 0 && leads(node)) {
            let others = self.nodes.keys().filter(|to| *to != n);
            events.extend(others.map(|to| Choice::Transfer(*n, *to)));
        }
        events
    }

    /// Executes an event, and then checks the group.
    pub(crate) fn run(&mut self, choice: Choice) -> Result<(), String> {
        let left = &mut self.left;
        let spent = match choice {
            Choice::Repeat(_) => Some(&mut left.repeats),
            Choice::Campaign(_) => Some(&mut left.campaigns),
            Choice::Propose(_) => Some(&mut left.proposals),
            Choice::Read(_) => Some(&mut left.reads),
            Choice::Transfer(..) => Some(&mut left.transfers),
            Choice::Beat(_) => Some(&mut left.beats),
            Choice::Lapse(_) => Some(&mut left.lapses),
            Choice::Crash(_) => Some(&mut left.crashes),
            Choice::Compact(_) => Some(&mut left.compactions),
            Choice::Deliver(_)
            | Choice::Lose(_)
            | Choice::Change(_)
            | Choice::Persist(_)
            | Choice::Apply(_)
            | Choice::Report => None,
        };
        if let Some(spent) = spent {
            *spent -= 1;
        }
        let (n, messages) = self.act(choice);
        self.checks.sent(&messages, &self.nodes)?;
        self.wire.extend(messages);
        if !self.rules.pre_vote && !self.rules.check_quorum {
            // The receiver ignores messages older than its term on disk, so they can be dropped
            // right here. The tests for the paper verify this.
            let nodes = &self.nodes;
            let term = |m: &Message| nodes[&m.to.get()].storage.hard_state().term;
            self.wire.retain(|m| m.term == 0 || m.term >= term(m));
        }
        self.checks.look(n, &self.nodes)
    }

    /// Executes an event, and returns the server concerned along with the messages it has sent.
    fn act(&mut self, choice: Choice) -> (u64, Vec<Message>) {
        match choice {
            Choice::Deliver(at) => {
                let message = self.wire.remove(at);
                self.deliver(message)
            }
            Choice::Repeat(at) => {
                let message = self.wire[at].clone();
                self.deliver(message)
            }
            Choice::Lose(at) => {
                let message = self.wire.remove(at);
                self.node(message.to.get()).show(Sight::Lost(&message));
                let Message { from, to, body, .. } = message;
                if let Body::InstallSnapshot { .. } = body {
                    // The leader must hear about lost snapshots, or it would keep waiting.
                    return self.at(from.get(), |node| node.raw.report_snapshot(to, false));
                }
                (to.get(), Vec::new())
            }
            Choice::Campaign(n) => self.at(n, |node| node.raw.campaign()),
            Choice::Propose(n) => {
                self.proposed += 1;
                let data = Bytes::from(format!("{}", self.proposed));
                self.at(n, |node| node.raw.propose(data))
            }
            Choice::Change(n) => {
                let change = self.next_change();
                self.at(n, |node| node.raw.propose_conf_change(&change))
            }
            Choice::Read(n) => {
                let context = self.checks.ask();
                self.at(n, |node| node.raw.read_index(context))
            }
            Choice::Transfer(n, to) => self.at(n, |node| node.raw.transfer_leader(id(to))),
            Choice::Beat(n) => (n, self.node(n).tick(1)),
            Choice::Lapse(n) => (n, self.node(n).tick(LAPSE)),
            Choice::Persist(n) => {
                let node = self.node(n);
                let mut messages = node.persist();
                messages.extend(node.settle());
                (n, messages)
            }
            Choice::Apply(n) => self.at(n, Node::apply),
            Choice::Crash(n) => self.at(n, Node::restart),
            Choice::Compact(n) => self.at(n, |node| node.compact(node.raw.applied_index())),
            Choice::Report => {
                let (from, to) = self.arrived.pop_front().expect("one that has arrived");
                self.at(from.get(), |node| node.raw.report_snapshot(to, true))
            }
        }
    }

    /// Calls `what` with server `n`, and lets it do its work.
    fn at<R>(&mut self, n: u64, what: impl FnOnce(&mut Node) -> R) -> (u64, Vec<Message>) {
        let node = self.node(n);
        let _ = what(node);
        (n, node.settle())
    }

    fn next_change(&mut self) -> ConfChange {
        let Change(transition, who) = self.rules.changes[self.changed];
        self.changed += 1;
        changes(transition, who)
    }

    fn node(&mut self, n: u64) -> &mut Node {
        self.nodes.get_mut(&n).expect("a server of this world")
    }

    fn deliver(&mut self, message: Message) -> (u64, Vec<Message>) {
        if let Body::InstallSnapshot { .. } = message.body {
            self.arrived.push_back((message.from, message.to));
        }
        // A rejected message has the same effect as a lost one.
        self.at(message.to.get(), |node| node.step(message))
    }

    // ---- Liveness ----

    /// Without any more faults, the group must recover: there should soon be a leader, and all
    /// voters should apply its next proposal.
    pub(crate) fn recover(mut self) -> Result<(), String> {
        for node in self.nodes.values_mut() {
            (node.hold_writes, node.hold_applies) = (false, false);
        }
        for turn in 0..40 {
            // Election timeouts are random, so sooner or later, only one of the servers
            // times out (§5.2).
            let n = turn % self.rules.servers + 1;
            self.calm(n, |node| node.tick(LAPSE))?;
            let leads = |node: &Node| node.raw.role() == RoleKind::Leader;
            let of = self.nodes.iter().filter(|(_, node)| leads(node)).map(|(n, _)| *n);
            let Some(leader) = of.max_by_key(|n| self.nodes[n].raw.term()) else { continue };
            self.calm(leader, |node| {
                let _ = node.raw.propose(Bytes::from_static(b"at last"));
                node.settle()
            })?;
            if self.all_have_heard(leader) {
                return Ok(());
            }
        }
        Err("the faults have ended, but the servers commit nothing any more".into())
    }

    /// Calls `what` with server `n`, and then delivers all messages.
    fn calm(&mut self, n: u64, what: impl FnOnce(&mut Node) -> Vec<Message>) -> Result<(), String> {
        let messages = what(self.node(n));
        self.wire.extend(messages);
        let all: Vec<u64> = self.nodes.keys().copied().collect();
        loop {
            for n in &all {
                let node = self.node(*n);
                let mut messages = node.persist_all();
                node.apply_all();
                messages.extend(node.persist_all());
                self.wire.extend(messages);
            }
            while let Some((from, to)) = self.arrived.pop_front() {
                let (_, messages) = self.at(from.get(), |node| node.raw.report_snapshot(to, true));
                self.wire.extend(messages);
            }
            self.checks.look(n, &self.nodes)?;
            if self.wire.is_empty() {
                return Ok(());
            }
            let message = self.wire.remove(0);
            let (at, messages) = self.deliver(message);
            self.wire.extend(messages);
            self.checks.look(at, &self.nodes)?;
        }
    }

    /// True if all voters have applied the leader's proposal (removed servers don't have to
    /// know about it).
    fn all_have_heard(&self, leader: u64) -> bool {
        let heard = |n: NodeId| self.nodes[&n.get()].said().iter().any(|text| text == "at last");
        self.nodes[&leader].raw.membership().voters.voters().all(heard)
    }
}
