//! One run: a group is founded, goes through random events, and must then recover.

use std::collections::VecDeque;

use fastrand::Rng;
use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};
use raft::{
    Body, ConfChange, ConfState, Config, Entries, Entry, EntryKind, HardState, MemStorage,
    Membership, Message, NodeId, RoleKind, Run, StepError, Transition,
};

use crate::caller::{Caller, Fault};
use crate::common::build::changes;
use crate::common::{Net, id};
use crate::draw::{self, Habits, Join, one_of};
use crate::history::{History, UNWANTED};

const SERVERS_MAX: u64 = 5;
const EVENTS: u32 = 100;
/// Long enough that split votes can't fail a run by chance.
const RECOVERY_TICKS: u32 = 3000;

pub(crate) fn run(seed: u64) {
    let mut group = Group::found(Rng::with_seed(seed));
    for _ in 0..EVENTS {
        group.event();
        let rounds = group.random.u32(..6);
        group.exchange(rounds);
    }

    group.heal();
    let configs = || group.callers.iter().map(|it| &it.config);
    if configs().all(|it| configs().all(|other| draw::is_timely(it, other))) {
        group.recover();
        group.replace_leader();
    }
}

/// Restarts servers with reads in flight, among the usual events. Returns how many replies were late.
pub(crate) fn run_with_late_reads(seed: u64) -> usize {
    let (mut group, mut late) = (Group::found(Rng::with_seed(seed)), 0);
    for _ in 0..EVENTS / 10 {
        for _ in 0..5 {
            group.event();
            group.exchange(3);
        }
        late += group.restart_during_read();
    }
    late
}

struct Group {
    /// Server `n` is at position `n - 1`.
    callers: Vec<Caller>,
    /// Only has the faults, since its own servers would all have the same caller.
    net: Net,
    wire: VecDeque<Message>,
    /// While this is set, it takes the replies to reads.
    held_replies: Option<Vec<Message>>,
    history: History,
    /// All servers have the same settings.
    is_uniform: bool,
    is_healed: bool,
    random: Rng,
}

impl Group {
    /// Starts the first servers. Their members are stored as such, in a snapshot, or as entries.
    fn found(mut random: Rng) -> Group {
        let size = one_of(&mut random, &[1, 2, 3, 3, 3]);
        let first = ConfState {
            auto_leave: random.u8(..8) == 0,
            ..ConfState::of_voters((1..=size).map(id))
        };
        let members = Membership::from_conf_state(&first).expect("valid members");
        let (by_snapshot, by_entries) =
            one_of(&mut random, &[(false, false), (false, false), (true, false), (false, true)]);

        let mut history = History::new(&members, if by_snapshot { 2 } else { 0 });
        if by_entries {
            history = History::new(&Membership::default(), 0);
            additions(size).iter().for_each(|entry| history.push(entry));
        }
        let (net, is_uniform) = (Net::of([]), random.u8(..4) > 0);
        let mut group = Group {
            callers: Vec::new(),
            net,
            wire: VecDeque::new(),
            held_replies: None,
            history,
            is_uniform,
            is_healed: false,
            random,
        };

        for _ in 0..size {
            group.start(|history, _| {
                let log = MemStorage::default();
                if by_snapshot {
                    log.apply_snapshot(history.snapshot_at(2)).expect("the first one");
                } else if by_entries {
                    log.append(&additions(size));
                    log.set_hard_state(HardState { term: 1, vote: None, commit: size });
                } else {
                    return MemStorage::with_conf_state(first.clone());
                }
                log
            });
        }
        group.callers[0].raw.campaign();
        group
    }

    fn start(&mut self, storage: impl Fn(&History, Habits) -> MemStorage) {
        let mut config = match self.callers.first() {
            Some(first) if self.is_uniform => first.config.clone(),
            Some(first) => draw::config_beside(&mut self.random, &first.config),
            None => draw::config(&mut self.random),
        };
        config.id = id(self.callers.len() as u64 + 1);
        let habits = draw::habits(&mut self.random, &config);
        let log = storage(&self.history, habits);
        self.callers.push(Caller::new(config, habits, log, self.random.fork()));
    }

    fn leader(&self) -> Option<usize> {
        let leaders = self.callers.iter().filter(|it| it.raw.role() == RoleKind::Leader);
        leaders.max_by_key(|it| it.raw.term()).map(|it| place(it.raw.id()))
    }

    // ---- Events ----

    fn event(&mut self) {
        let size = self.callers.len() as u64;
        let (n, other) = (self.random.u64(1..=size), self.random.u64(1..=size));
        let at = self.leader().filter(|_| self.random.u8(..3) == 0).unwrap_or(place(id(n)));
        let Group { callers, net, history, random, .. } = self;
        let caller = &mut callers[at];

        match random.u8(..40) {
            0 => net.cut_one_way(n, other),
            1 => (1..=SERVERS_MAX).for_each(|other| net.cut(at as u64 + 1, other)),
            2 => net.lose(n, other, 0.3),
            3..=5 => net.heal(),
            6 => {
                let fault = one_of(random, &[Fault::Error, Fault::Later, Fault::Short]);
                caller.disk.fail(fault, one_of(random, &[0, 1, 5, u32::MAX]));
            }
            7 => caller.raw.entries_fetched(),
            8..=9 => caller.restart(history),
            10..=13 => caller.compact(history),
            14 => caller.remove_obstacles(history),
            15..=16 => caller.raw.campaign(),
            17 => match random.u8(..3) {
                0 => caller.raw.transfer_leader(id(other)),
                1 => caller.raw.report_unreachable(id(other)),
                _ => caller.raw.forget_leader(),
            },
            18..=20 => callers.iter_mut().for_each(|it| it.read(history)),
            21..=25 => _ = caller.raw.propose(random.u32(..).to_string().into()),
            26 => _ = caller.raw.propose_entries(vec![Entry::normal(vec![n as u8; 60].into()); 3]),
            27..=30 => self.change_members(self.leader().unwrap_or(at)),
            _ => callers.iter_mut().for_each(|it| it.raw.tick()),
        }
    }

    /// Holds back the reply to a read until its server has restarted, and has begun another read after
    /// a write. Returns how many replies were held.
    fn restart_during_read(&mut self) -> usize {
        let at = self.random.usize(..self.callers.len());
        self.held_replies = Some(Vec::new());
        self.callers[at].read(&self.history);
        self.exchange(6);
        let held = self.held_replies.take().unwrap_or_default();

        self.callers[at].restart(&self.history);
        let leader = self.leader().unwrap_or(at);
        _ = self.callers[leader].raw.propose("between the reads".into());
        self.exchange(6);

        self.callers[at].read(&self.history);
        held.iter().for_each(|reply| self.deliver(reply.clone()));
        self.exchange(6);
        held.len()
    }

    fn change_members(&mut self, at: usize) {
        let mut singles = Vec::new();
        for _ in 0..one_of(&mut self.random, &[1, 1, 2]) {
            let n = self.random.u64(1..=SERVERS_MAX).min(self.callers.len() as u64 + 1);
            if n > self.callers.len() as u64 {
                self.start(storage_of_joiner);
            }
            let kinds = [AddNode, AddNode, AddNode, AddLearnerNode, RemoveNode, UpdateNode];
            singles.push((one_of(&mut self.random, &kinds), n));
        }

        let joint =
            one_of(&mut self.random, &[Transition::JointImplicit, Transition::JointExplicit]);
        let is_checked = self.callers.iter().all(|it| !it.config.disable_conf_change_validation);
        let raw = &mut self.callers[at].raw;
        let change = match self.random.u8(..8) {
            _ if raw.membership().is_joint() => ConfChange::leave_joint(),
            0 => ConfChange { context: UNWANTED.into(), ..changes(Transition::Auto, &singles) },
            1 | 2 => changes(joint, &singles),
            _ => changes(Transition::Auto, &singles),
        };

        // Without validation, it is the caller that allows one change at a time.
        let pending = raw.status().pending_conf_index;
        if is_checked || pending.is_some_and(|index| index <= raw.applied_index()) {
            _ = raw.propose_conf_change(&change);
        }
    }

    // ---- Messages ----

    /// Lets all servers work and delivers their messages, at most this many times. Returns whether
    /// the group is idle.
    fn exchange(&mut self, rounds: u32) -> bool {
        for _ in 0..rounds {
            for caller in &mut self.callers {
                caller.work(&mut self.history, !self.is_healed);
                for message in caller.outbox.drain(..) {
                    let passes = self.net.passes(&message);
                    if matches!(message.body, Body::InstallSnapshot { .. }) {
                        caller.raw.report_snapshot(message.to, passes);
                    }
                    self.wire.extend(passes.then_some(message));
                }
            }
            if self.wire.is_empty() {
                return true;
            }

            for _ in 0..self.wire.len() {
                let message = self.wire.pop_front().expect("there is one");
                match self.random.u8(..32) {
                    0..=2 if !self.is_healed => self.wire.push_back(message),
                    3 if !self.is_healed => {
                        self.wire.push_back(message.clone());
                        self.deliver(message);
                    }
                    _ => self.deliver(message),
                }
            }
        }
        false
    }

    fn deliver(&mut self, message: Message) {
        if let (Some(held), Body::ReadIndexReply { .. }) = (&mut self.held_replies, &message.body) {
            return held.push(message);
        }
        match self.callers[place(message.to)].raw.step(message) {
            Ok(()) | Err(StepError::PeerNotFound | StepError::Dropped(_)) => {}
            Err(why) => panic!("an honest message is refused: {why}"),
        }
    }

    // ---- Progress ----

    fn heal(&mut self) {
        self.is_healed = true;
        self.net.heal();
        for caller in &mut self.callers {
            caller.disk.fail(Fault::Error, 0);
            caller.raw.entries_fetched();
        }
        self.tick();
    }

    fn tick(&mut self) {
        self.callers.iter_mut().for_each(|it| it.raw.tick());
        assert!(self.exchange(1000), "the servers never stop sending");
    }

    /// Waits until all members have applied a new entry.
    fn recover(&mut self) {
        let goal = self.callers.iter().map(|it| it.raw.last().index).max().unwrap_or(0) + 1;
        self.wait_for("progress", |group| {
            for caller in &mut group.callers {
                caller.remove_obstacles(&group.history);
            }
            let Some(leader) = group.leader() else {
                group.hint_at_missed_changes();
                return false;
            };
            let leader = &mut group.callers[leader];
            if !leader.raw.membership().is_voter(leader.raw.id()) {
                // Without `step_down_on_removal`, ending this leadership is up to the caller.
                let successor =
                    one_of(&mut group.random, group.history.members().voters.incoming.voters());
                leader.raw.transfer_leader(successor);
                return false;
            }
            if leader.raw.last().index < goal {
                _ = leader.raw.propose("goal".into());
            }

            let mut members = group.history.members().members();
            members.all(|id| group.callers[place(id)].raw.applied_index() >= goal)
        });
    }

    /// Turns on `commit_hints` if a voter has missed the commit of a change. As their docs say, a
    /// group that has lost its leader may otherwise stay without one.
    fn hint_at_missed_changes(&mut self) {
        let agreed = self.history.members();
        if agreed.voters.voters().all(|id| self.callers[place(id)].raw.membership() == agreed) {
            return;
        }
        for caller in self.callers.iter_mut().filter(|it| !it.config.commit_hints) {
            caller.config.commit_hints = true;
            caller.restart(&self.history);
        }
    }

    /// Cuts the leader off or hangs its state machine, if the others can do without it.
    fn replace_leader(&mut self) {
        let old = self.leader().expect("the group has recovered");
        let (caller, voters) = (&mut self.callers[old], &self.history.members().voters);
        if voters.committed(|id| u64::from(place(id) != old)) == 0 {
            return;
        }

        if draw::notices_stalls(&caller.config) && self.random.bool() {
            caller.is_hung = true;
        } else {
            (1..=SERVERS_MAX).for_each(|other| self.net.cut(old as u64 + 1, other));
        }
        self.wait_for("new leader", |group| {
            let raw = &mut group.callers[old].raw;
            if raw.applied_index() == raw.last().index {
                _ = raw.propose("hangs".into());
            }
            group.leader().is_some_and(|leader| leader != old)
        });
    }

    fn wait_for(&mut self, what: &str, is_done: impl Fn(&mut Group) -> bool) {
        for _ in 0..RECOVERY_TICKS {
            if is_done(self) {
                return;
            }
            self.tick();
        }

        for Caller { raw, config, .. } in &self.callers {
            let Config { id, pre_vote, check_quorum, commit_hints, .. } = config;
            let (role, term, last, members) =
                (raw.role(), raw.term(), raw.last(), raw.membership());
            let (commit, applied, obstacles) = (raw.commit(), raw.applied_index(), raw.obstacles());
            println!(
                "{id:?}@{term} {role} last={last} commit={commit} applied={applied} {members} \
                 pre_vote={pre_vote} check_quorum={check_quorum} hints={commit_hints} {obstacles:?}"
            );
        }
        panic!("no {what} with {}", self.history.members());
    }
}

fn place(id: NodeId) -> usize {
    id.get() as usize - 1
}

/// Returns the entries with which etcd's `Bootstrap` would found a group.
fn additions(size: u64) -> Entries {
    let add = |n| Entry {
        kind: EntryKind::ConfChange,
        data: ConfChange::single(AddNode, id(n)).encode(),
    };
    Run::new(1, 1, (1..=size).map(add).collect::<Vec<_>>()).expect("not empty").into()
}

fn storage_of_joiner(history: &History, habits: Habits) -> MemStorage {
    let (log, snapshot) = (MemStorage::default(), history.snapshot_at(history.last()));
    match habits.join {
        Join::CurrentMembers => log.set_members(&snapshot.meta),
        Join::FirstMembers => {
            return MemStorage::with_conf_state(history.members_at(0).conf_state());
        }
        Join::Snapshot => {
            log.set_hard_state(HardState { term: snapshot.meta.last.term, ..HardState::default() });
            log.apply_snapshot(snapshot).expect("the first one");
        }
        Join::Nothing => {}
    }
    log
}
