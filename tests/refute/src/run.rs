//! Carries out moves on the rig.

use std::fmt;

use bytes::Bytes;
use raft::{Body, Config, Message, NodeId, Proposed, ReadMode, ReadTag, RoleKind};

use crate::moves::{Action, Call, Move, Servers, Setting, Setup};
use crate::rig::safety::Violation;
use crate::rig::{Kind, Net, Node, build, id, server};

/// An exchange ends after this many rounds, even if the servers never stop sending.
const ROUNDS_MAX: u32 = 40;

/// A move may deliver this many messages, and ten for each that was in flight before it. More are
/// a flood, in which a run would never end.
const MESSAGES_MAX: usize = 20_000;

/// After the faults, a group has this many election timeouts to commit. So many split votes in a
/// row don't happen by chance.
const RECOVERY_TIMEOUTS: u32 = 400;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    Violation(Violation),
    Panic(String),
    /// The group doesn't commit after the faults have ended, or never comes to rest.
    NoProgress(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Violation(violation) => write!(f, "safety is broken: {violation}"),
            Failure::Panic(what) => write!(f, "panicked: {what}"),
            Failure::NoProgress(what) => write!(f, "only progress failed: {what}"),
        }
    }
}

pub struct Run {
    pub net: Net,
    pub setup: Setup,
    /// The messages that have arrived or are lost.
    past: Vec<Message>,
    /// The length of `past` from which on the current move is a flood.
    flood_at: usize,
    proposals: u32,
}

impl Run {
    pub fn new(setup: &Setup) -> Run {
        let all: Vec<u64> = (1..=setup.servers).collect();
        let (voters, others) = all.split_at(setup.voters as usize);
        let learners = if setup.has(Setting::Learners) { others } else { &[] };
        let one = |n: &u64| server(*n, voters).learners(learners).tune(|it| configure(it, setup));

        let mut net = Net::of(all.iter().map(one));
        net.checks.only_harm = true;
        net.reports_snapshots = true;
        net.on_violation = |_| {};
        net.nodes.values_mut().for_each(|it| it.keeps_state = setup.has(Setting::DurableState));
        Run { net, setup: setup.clone(), past: Vec::new(), flood_at: 0, proposals: 0 }
    }

    /// Carries out a move, which must only name servers of the group. The core may panic.
    pub fn play(&mut self, step: &Move) -> Result<(), Failure> {
        self.flood_at = self.past.len() + MESSAGES_MAX + 10 * self.net.wire.len();
        let mut progress = Ok(());
        match *step {
            Move::Elect(n, with) => {
                self.net.act(n, |node| node.raw.campaign());
                self.exchange(with.with(n), ROUNDS_MAX, |body| {
                    matches!(body, Body::RequestVote { .. } | Body::RequestVoteReply { .. })
                });
            }
            Move::Exchange(among, rounds) => {
                self.exchange(among, rounds.unwrap_or(ROUNDS_MAX), |_| true);
            }
            Move::DropMsgs => {
                for message in std::mem::take(&mut self.net.wire) {
                    self.past.push(message.clone());
                    self.net.drop_message(message);
                }
            }
            Move::DeliverOne { from, to, kind, nth } => self.deliver_one((from, to, kind), nth),
            Move::TickAll { ticks, fast } => {
                for tick in 1..=ticks {
                    self.tick(self.all());
                    self.tick(if tick % 2 == 0 { fast } else { Servers::default() });
                }
            }
            Move::ChangeMembers(n, ref changes, transition) => {
                let change = build::changes(transition, changes);
                _ = self.net.act(n, |node| node.raw.propose_conf_change(&change));
            }
            Move::At(action, n) => self.act(action, n),
            Move::Between(call, n, other) => self.net.act(n, |node| match call {
                Call::Transfer => node.raw.transfer_leader(id(other)),
                Call::SendSnapshot => node.raw.send_snapshot(id(other)),
                Call::ReportUnreachable => node.raw.report_unreachable(id(other)),
            }),
            Move::EndFaults => progress = self.recover(),
        }

        self.net.compare_states();
        match &self.net.violation {
            Some(violation) => Err(Failure::Violation(violation.clone())),
            None if self.is_flooded() => {
                Err(Failure::NoProgress("the servers flood each other with messages".to_owned()))
            }
            None => progress.map_err(Failure::NoProgress),
        }
    }

    pub fn all(&self) -> Servers {
        Servers::first(self.setup.servers)
    }

    /// Returns the sender, the receiver and the kind of each message so far.
    pub fn sent(&self) -> impl Iterator<Item = (u64, u64, Kind)> {
        self.past.iter().chain(&self.net.wire).map(label)
    }

    fn is_flooded(&self) -> bool {
        self.past.len() >= self.flood_at
    }

    fn act(&mut self, action: Action, n: u64) {
        let net = &mut self.net;
        match action {
            Action::Propose => _ = self.propose(n),
            Action::ReadIndex => {
                let context = net.checks.ask();
                _ = net.act(n, |node| node.raw.read_index(context));
            }
            Action::Restart => {
                (net.node(n).hold_writes, net.node(n).hold_applies) = (false, false);
                net.crash(n);
            }
            Action::Compact => {
                net.compactable(n).into_iter().for_each(|to| net.act(n, |node| node.compact(to)));
            }
            Action::ForgetLeader => net.act(n, |node| node.raw.forget_leader()),
            Action::HoldWrites => net.node(n).hold_writes = true,
            Action::ProcessAppendThread => net.persist(n),
            Action::ReleaseWrites => net.sync(n),
            Action::HoldApplies => net.node(n).hold_applies = true,
            Action::ProcessApplyThread => net.act(n, Node::apply),
            Action::ReleaseApplies => net.act(n, |node| {
                node.hold_applies = false;
                node.apply_all();
            }),
        }
    }

    fn propose(&mut self, n: u64) -> Option<Proposed> {
        self.proposals += 1;
        let command = Bytes::from(format!("write {}", self.proposals));
        self.net.act(n, |node| node.raw.propose(command)).ok()
    }

    fn exchange(&mut self, among: Servers, rounds: u32, travels: fn(&Body) -> bool) {
        let is_due = |it: &Message| among.has(it.from.get()) && among.has(it.to.get());
        for _ in 0..rounds {
            let due = self.net.take(|message| is_due(message) && travels(&message.body));
            if due.is_empty() || self.is_flooded() {
                return;
            }
            self.past.extend_from_slice(&due);
            due.into_iter().for_each(|message| self.net.receive(message));
        }
    }

    fn deliver_one(&mut self, wanted: (u64, u64, Kind), nth: usize) {
        let found = self.sent().enumerate().filter(|(_, it)| *it == wanted).nth(nth - 1);
        let Some((at, _)) = found else { return };
        let message = match at.checked_sub(self.past.len()) {
            None => self.net.repeat(&self.past[at]),
            Some(flying) => {
                self.past.push(self.net.wire[flying].clone());
                self.net.wire.remove(flying)
            }
        };
        self.net.receive(message);
    }

    fn tick(&mut self, servers: Servers) {
        for n in servers.iter() {
            if !self.setup.has(Setting::Timers) {
                self.net.node(n).raw.set_election_timeout(u32::MAX);
            }
            if self.net.violation.is_none() {
                self.net.advance(n);
            }
        }
    }

    /// Lets the group run without faults, until the voters of a leader have applied a new command.
    ///
    /// The group gets the help that a caller would give: a leader compacts its log if it reports an obstacle,
    /// and servers that stay without a leader and disagree on the members restart with `commit_hints`.
    fn recover(&mut self) -> Result<(), String> {
        let (all, timeout) = (self.all(), self.setup.election_ticks);
        self.setup.settings.push(Setting::Timers);
        for n in all.iter() {
            self.act(Action::ReleaseWrites, n);
            self.act(Action::ReleaseApplies, n);
            self.net.node(n).raw.set_election_timeout(timeout + n as u32 % timeout);
        }

        let (mut proposed, mut lack) = (None, String::new());
        for tick in 1..=RECOVERY_TIMEOUTS * timeout {
            self.exchange(all, ROUNDS_MAX, |_| true);
            if let Some(leader) = self.net.leader() {
                let term = self.net.term(leader);
                if proposed.is_none_or(|(of, _)| of != term) && self.propose(leader).is_some() {
                    proposed = Some((term, self.net.node(leader).raw.last().index));
                    self.exchange(all, ROUNDS_MAX, |_| true);
                }

                let raw = &self.net.nodes[&leader].raw;
                let goal = proposed.filter(|(of, _)| *of == term).map(|(_, index)| index);
                let is_behind = |n: &u64| Some(self.net.nodes[n].last_applied.index) < goal;
                let behind = raw.membership().voters.voters().map(NodeId::get).find(is_behind);
                lack = match (goal, behind) {
                    (None, _) => format!("n{leader} leads, but refuses the write"),
                    (_, Some(n)) => format!("n{leader} leads, but n{n} hasn't applied the write"),
                    (_, None) => return Ok(()),
                };
                if !raw.obstacles().is_empty() {
                    self.act(Action::Compact, leader);
                }
            } else if tick % (20 * timeout) == 0 {
                lack = "there is no leader".to_owned();
                self.hint_at_missed_changes();
            }

            if self.net.violation.is_some() || self.is_flooded() {
                break;
            }
            self.tick(all);
        }
        Err(format!("{RECOVERY_TIMEOUTS} election timeouts after the last fault, {lack}"))
    }

    /// Turns on [`Config::commit_hints`] if servers disagree on the members. As its docs say, a group
    /// that has lost its leader may otherwise stay without one.
    fn hint_at_missed_changes(&mut self) {
        let members = |n: u64| self.net.nodes[&n].raw.membership();
        if self.all().iter().all(|n| members(n) == members(1)) {
            return;
        }
        for n in self.all().iter() {
            let Node { config, raw, .. } = self.net.node(n);
            if raw.role() != RoleKind::Leader && !std::mem::replace(&mut config.commit_hints, true)
            {
                self.net.crash(n);
            }
        }
    }
}

fn label(message: &Message) -> (u64, u64, Kind) {
    (message.from.get(), message.to.get(), Kind::of(&message.body))
}

fn configure(config: &mut Config, setup: &Setup) {
    config.election_ticks = setup.election_ticks;
    for setting in &setup.settings {
        match setting {
            Setting::PreVote => config.pre_vote = true,
            Setting::CheckQuorum => config.check_quorum = true,
            Setting::Leases => (config.read_mode, config.check_quorum) = (ReadMode::Lease, true),
            Setting::ReadTags => config.read_tag = ReadTag::Given([1; 8]),
            Setting::SmallAppends => config.append_bytes_max = 1,
            Setting::SmallWindow => config.inflight_max = 1,
            Setting::SmallApplies => config.apply_bytes_max = 1,
            Setting::EagerAppends => config.eager_appends = true,
            Setting::LazyCommits => config.lazy_commits = true,
            Setting::CommitHints => config.commit_hints = true,
            Setting::StallLimit => config.write_ticks_max = setup.election_ticks,
            Setting::Learners | Setting::Timers | Setting::DurableState => {}
        }
    }
}
