//! Chooses a group and its moves from a seed.
//!
//! Each run only has some kinds of moves, with weights of its own. Then a rare combination fills
//! whole runs, instead of hiding among all the others. Moves are chosen by the current state, so
//! that most have an effect. None is written for a particular rule.
//!
//! No run applies entries before its own disk has them, or keeps a removed leader in office, since
//! both options put duties on the caller.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use fastrand::Rng;
use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use raft::{Index, Message, RoleKind, Transition};

use crate::moves::{Action, Call, Move, Servers, Setting, Setup};
use crate::rig::{Node, id};
use crate::run::Run;

#[derive(Clone, Debug)]
pub struct Limits {
    pub servers: RangeInclusive<u64>,
    pub moves: usize,
    pub has_fixed_voters: bool,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { servers: 2..=6, moves: 60, has_fixed_voters: false }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Topic {
    Election,
    Talk,
    Write,
    Read,
    Members,
    Time,
    Crash,
    Disk,
    StateMachine,
    LateMessage,
    Snapshot,
    Transfer,
    Report,
}

/// Each topic, the percentage of runs that have it, and its highest weight.
const TOPICS: [(Topic, u8, usize); 13] = [
    (Topic::Election, 100, 6),
    (Topic::Talk, 100, 5),
    (Topic::Write, 80, 4),
    (Topic::Read, 30, 4),
    (Topic::Members, 40, 5),
    (Topic::Time, 10, 3),
    (Topic::Crash, 45, 3),
    (Topic::Disk, 35, 4),
    (Topic::StateMachine, 15, 2),
    (Topic::LateMessage, 35, 4),
    (Topic::Snapshot, 20, 4),
    (Topic::Transfer, 25, 3),
    (Topic::Report, 5, 2),
];

pub struct Draw {
    pub setup: Setup,
    rng: Rng,
    /// Each topic of this run, as often as it weighs.
    topics: Vec<Topic>,
    /// Most moves keep to one side of a partition, which lasts for a while.
    side: Servers,
    /// The percentage of faults and campaigns that go to the first server, so that they add up.
    focus: u8,
    /// The percentage of campaigns before which time passes.
    waits: u8,
    /// The percentages of moves that are followed by talk, and of talk that begins with a tick,
    /// ends early, or is followed by the loss of all other messages.
    talks: u8,
    ticks: u8,
    interrupts: u8,
    drops: u8,
    planned: VecDeque<Plan>,
}

enum Plan {
    Move(Move),
    /// These servers talk until `n` has just committed more than `before`, which no other knows yet.
    UntilCommit {
        n: u64,
        among: Servers,
        before: Option<Index>,
    },
}

impl Draw {
    pub fn new(seed: u64, limits: &Limits) -> Draw {
        let mut rng = Rng::with_seed(seed);
        // Small groups are quicker, and enough for most mistakes.
        let sizes = [2, 3, 3, 3, 3, 4, 4, 5, 5, 5, 6, 7].into_iter();
        let sizes: Vec<u64> = sizes.filter(|size| limits.servers.contains(size)).collect();
        let servers = rng.choice(sizes).expect("the limits allow some size");

        let mut settings = Vec::new();
        for setting in Setting::ALL {
            let percent = match setting {
                Setting::Learners | Setting::DurableState | Setting::SmallAppends => 40,
                Setting::ReadTags => 50,
                Setting::Leases => 25,
                Setting::PreVote | Setting::EagerAppends => 15,
                _ => 10,
            };
            settings.extend((rng.u8(..100) < percent).then_some(setting));
        }

        let has_leases = settings.contains(&Setting::Leases);
        let mut topics = Vec::new();
        for (topic, percent, weight) in TOPICS {
            let is_on = match topic {
                Topic::Members if limits.has_fixed_voters => false,
                Topic::Read | Topic::Write if has_leases => true,
                _ => rng.u8(..100) < percent,
            };
            topics.extend(vec![topic; if is_on { rng.usize(1..=weight) } else { 0 }]);
        }

        let has_others = topics.contains(&Topic::Members) || rng.u8(..10) == 0;
        let voters = servers - if has_others { rng.u64(..servers.min(3)) } else { 0 };
        // A short timeout leaves no time to use a lease.
        let is_long = rng.u8(..100) < if has_leases { 80 } else { 20 };
        let election_ticks = if is_long { rng.u32(4..=10) } else { Setup::ELECTION_TICKS };
        let mut one_of = |percents: [u8; 3]| percents[rng.usize(..3)];
        Draw {
            setup: Setup { servers, voters, election_ticks, settings },
            topics,
            side: Servers::first(servers),
            focus: one_of([0, 40, 70]),
            waits: one_of([10, 50, 90]),
            talks: one_of([30, 60, 90]),
            ticks: one_of([10, 40, 80]),
            interrupts: one_of([10, 40, 70]),
            drops: one_of([0, 20, 80]),
            planned: VecDeque::new(),
            rng,
        }
    }

    pub fn next(&mut self, run: &Run) -> Move {
        loop {
            match self.planned.pop_front() {
                None => self.plan(run),
                Some(Plan::Move(step)) => return step,
                Some(Plan::UntilCommit { n, among, before }) => {
                    let commit = run.net.commit(n);
                    let is_due = |it: &Message| among.has(it.from.get()) && among.has(it.to.get());
                    if before.is_none_or(|it| it == commit) && run.net.wire.iter().any(is_due) {
                        self.planned.push_front(Plan::UntilCommit {
                            n,
                            among,
                            before: Some(commit),
                        });
                        return Move::Exchange(among, Some(1));
                    }
                }
            }
        }
    }

    fn then(&mut self, step: Move) {
        self.planned.push_back(Plan::Move(step));
    }

    fn plan(&mut self, run: &Run) {
        let topic = self.topics[self.rng.usize(..self.topics.len())];
        if self.chance(if topic == Topic::Election { 60 } else { 25 }) {
            self.move_partition(run);
        }

        let any = if self.chance(self.focus) { 1 } else { self.rng.u64(1..=self.setup.servers) };
        let leads = |node: &Node| node.raw.role() == RoleKind::Leader;
        // Several servers may believe that they lead.
        let leader = if self.rng.bool() { run.net.leader() } else { self.one(run, leads) };
        let replaced =
            self.one(run, |node| leads(node) && Some(node.raw.id().get()) != run.net.leader());
        if let Some(old) =
            replaced.filter(|_| self.topics.contains(&Topic::Read) && self.rng.bool())
        {
            // Its clients don't know that it has a successor.
            self.then(Move::At(Action::ReadIndex, old));
        }

        let asked = leader.filter(|_| self.chance(85)).unwrap_or(any);
        match (topic, leader) {
            (Topic::Election, _) => self.election(run),
            (Topic::Time, _) => self.wait(run),
            (Topic::Crash, _) => self.crash(run, any),
            (Topic::Disk, _) => self.stall(run, any, Topic::Disk),
            (Topic::StateMachine, _) => self.stall(run, any, Topic::StateMachine),
            (Topic::LateMessage, _) => self.late_message(run),
            (_, None) => self.election(run),
            (Topic::Talk, Some(leader)) => {
                let near = self.side.iter().next().filter(|_| self.chance(40));
                self.talk(near.unwrap_or(leader));
            }
            (Topic::Write, _) => self.request(asked, Move::At(Action::Propose, asked)),
            (Topic::Read, _) => self.request(asked, Move::At(Action::ReadIndex, asked)),
            (Topic::Members, Some(leader)) => self.change(run, leader),
            (Topic::Snapshot, Some(leader)) => {
                self.then(Move::At(Action::Compact, asked));
                if self.rng.bool() {
                    self.request(leader, Move::Between(Call::SendSnapshot, leader, any));
                }
            }
            (Topic::Transfer, _) => {
                let to = self.rng.choice(self.side.without(asked).iter().collect::<Vec<_>>());
                self.request(asked, Move::Between(Call::Transfer, asked, to.unwrap_or(any)));
            }
            (Topic::Report, Some(leader)) if self.rng.bool() => {
                self.then(Move::Between(Call::ReportUnreachable, leader, any));
            }
            (Topic::Report, _) => self.then(Move::At(Action::ForgetLeader, any)),
        }
    }

    fn move_partition(&mut self, run: &Run) {
        let (all, servers) = (run.all(), self.setup.servers);
        let any = self.rng.u64(1..=servers);
        let others: Servers = all.iter().filter(|n| !self.side.has(*n)).collect();
        let newest = run.net.nodes.values().map(|node| node.raw.last()).max();
        let lagging = all.iter().filter(|n| Some(run.net.nodes[n].raw.last()) < newest);
        self.side = match self.rng.u8(..12) {
            9.. if lagging.clone().next().is_some() => lagging.collect(),
            0 | 8.. => all,
            1 => all.without(any),
            2 => others,
            3 | 4 => others.with(any),
            5 => Servers::default().with(any),
            _ => all.iter().filter(|_| self.rng.bool()).collect(),
        };
    }

    fn election(&mut self, run: &Run) {
        let may_stand = |node: &Node| {
            node.raw.role() != RoleKind::Leader && node.raw.membership().is_voter(node.raw.id())
        };
        let side = if self.chance(70) { self.side } else { run.all() };
        let near = self.one(run, |node| may_stand(node) && side.has(node.raw.id().get()));
        let n = near.or_else(|| self.one(run, may_stand)).unwrap_or(1);
        let n = if may_stand(&run.net.nodes[&1]) && self.chance(self.focus) { 1 } else { n };

        // With these settings, voters ignore a candidate while they hear from a leader.
        let config = &run.net.nodes[&n].config;
        if config.check_quorum && run.net.leader().is_some() && self.chance(self.waits) {
            self.wait(run);
        }
        self.side = self.side.with(n);
        if self.topics.contains(&Topic::Disk) && self.chance(15) {
            self.then(Move::At(Action::HoldWrites, n));
        }
        // A candidate that is behind in its term only learns that from its first attempt.
        let is_behind = self.side.iter().any(|it| run.net.term(it) > run.net.term(n));
        let attempts = if is_behind && self.chance(70) { 2 } else { 1 };
        (0..attempts).for_each(|_| self.then(Move::Elect(n, self.side.without(n))));
        if self.topics.contains(&Topic::Write) && self.rng.bool() {
            self.then(Move::At(Action::Propose, n));
        }
        if self.topics.contains(&Topic::Read) && self.chance(25) {
            self.then(Move::At(Action::ReadIndex, n));
        }
        if self.chance(25) {
            self.move_partition(run);
        }
        if self.topics.contains(&Topic::Members) && self.chance(30) {
            self.change(run, n);
        } else if self.chance(self.talks) {
            self.talk(n);
        }
    }

    fn request(&mut self, n: u64, step: Move) {
        self.then(step);
        if self.chance(self.talks) {
            self.talk(n);
        }
    }

    fn talk(&mut self, n: u64) {
        if self.chance(self.ticks) {
            self.then(Move::TickAll { ticks: 1, fast: Servers::default() });
        }
        let among = self.side.with(n);
        if !self.chance(self.interrupts) {
            self.then(Move::Exchange(among, None));
        } else {
            let rounds = [1, 1, 2, 3, 4][self.rng.usize(..5)];
            self.planned.push_back(match self.rng.bool() {
                true => Plan::Move(Move::Exchange(among, Some(rounds))),
                false => Plan::UntilCommit { n, among, before: None },
            });
            // The server is cut off in the middle of its work.
            if self.chance(30) {
                self.side = Servers::first(self.setup.servers).without(n);
                self.then(Move::Exchange(self.side, None));
            }
        }
        if self.chance(self.drops) {
            self.then(Move::DropMsgs);
        }
    }

    fn wait(&mut self, run: &Run) {
        let timeout = self.setup.election_ticks;
        let ticks = if self.rng.bool() { timeout } else { self.rng.u32(1..=timeout) };
        let side = if self.chance(30) { self.side } else { Servers::default() };
        self.then(Move::TickAll {
            ticks,
            fast: side.iter().filter(|_| side != run.all()).collect(),
        });
    }

    fn crash(&mut self, run: &Run, any: u64) {
        let servers = match self.rng.u8(..8) {
            0 => self.side,
            1..4 => self.one(run, |node| !node.writes.is_empty()).into_iter().collect(),
            _ => Servers::default(),
        };
        let servers = if servers == Servers::default() { servers.with(any) } else { servers };
        servers.iter().for_each(|n| self.then(Move::At(Action::Restart, n)));
    }

    /// Stalls a disk or a state machine, or lets a stalled one go on.
    fn stall(&mut self, run: &Run, any: u64, topic: Topic) {
        let (is_held, [hold, one, release]): (fn(&Node) -> bool, _) = match topic {
            Topic::Disk => (
                |node| node.hold_writes,
                [Action::HoldWrites, Action::ProcessAppendThread, Action::ReleaseWrites],
            ),
            _ => (
                |node| node.hold_applies,
                [Action::HoldApplies, Action::ProcessApplyThread, Action::ReleaseApplies],
            ),
        };
        let step = match self.one(run, is_held).filter(|_| self.chance(70)) {
            Some(held) => Move::At(if self.chance(65) { one } else { release }, held),
            None => Move::At(hold, any),
        };
        self.then(step);
    }

    fn late_message(&mut self, run: &Run) {
        // Each link and kind is as likely as any other, so that heartbeats don't crowd out the rest.
        let mut labels: Vec<_> = run.sent().collect();
        labels.sort_unstable();
        let alike: Vec<_> = labels.chunk_by(|one, other| one == other).collect();
        let Some(alike) = self.rng.choice(alike) else { return self.election(run) };
        let (from, to, kind) = alike[0];
        let nth = self.rng.usize(1..=alike.len());
        self.then(Move::DeliverOne { from, to, kind, nth });
    }

    fn change(&mut self, run: &Run, leader: u64) {
        let members = run.net.nodes[&leader].raw.membership();
        if members.is_joint() && self.chance(70) {
            return self.request(leader, Move::ChangeMembers(leader, Vec::new(), Transition::Auto));
        }

        let count = [1, 1, 1, 1, 2, 2, 3][self.rng.usize(..7)];
        let mut changes = Vec::new();
        for n in self.rng.choose_multiple(run.all().iter(), count) {
            let kind = match (members.is_voter(id(n)), self.chance(25)) {
                (_, true) if !members.is_learner(id(n)) => AddLearnerNode,
                (true, _) => RemoveNode,
                (false, _) => AddNode,
            };
            changes.push((kind, n));
        }
        let transition = match self.rng.u8(..8) {
            0 => Transition::JointImplicit,
            1 | 2 => Transition::JointExplicit,
            _ => Transition::Auto,
        };
        self.request(leader, Move::ChangeMembers(leader, changes, transition));
    }

    /// Returns one of the servers with this property.
    fn one(&mut self, run: &Run, has: impl Fn(&Node) -> bool) -> Option<u64> {
        let fitting: Servers =
            run.net.nodes.iter().filter(|it| has(it.1)).map(|it| *it.0).collect();
        fitting.iter().nth(self.rng.usize(..fitting.iter().count().max(1)))
    }

    fn chance(&mut self, percent: u8) -> bool {
        self.rng.u8(..100) < percent
    }
}
