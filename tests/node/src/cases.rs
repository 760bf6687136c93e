//! Draws the plan of each test from a seed. No plan knows anything about a node's messages.
//!
//! `CASES` names the function that draws each test. With `persist` in a name, all nodes lose power
//! at once. Tests with `snapshot` in their names only run with `suite!(MyRaft, snapshots)`.

use fastrand::Rng;

use super::io::Outage;
use super::net::Rates;
use super::plan::{Plan, Step};
use super::trial::Setup;
use super::watch::Watch;

const UNRELIABLE: Rates = Rates { lost: 10, duplicated: 10, delayed: 10 };
const HEAL: Step = Step::Partition(Vec::new());

/// This many seeds in a row cover all scales of [`Draft::size`].
const SCALES: u64 = 8;

pub const SAME_RUN: &str = "same_seed_same_run";

/// A test of the suite.
pub struct Case {
    pub name: &'static str,
    /// How many seeds it runs by default.
    pub seeds: u64,
    draw: fn(&mut Draft),
}

const fn case(name: &'static str, seeds: u64, draw: fn(&mut Draft)) -> Case {
    Case { name, seeds, draw }
}

pub const CASES: &[Case] = &[
    case("basic_2b", 2, |it| it.generic(1)),
    case("concurrent_2b", 2, |it| it.generic(5)),
    case("unreliable_2b", 2, |it| it.generic(5)),
    case("one_partition_2b", 2, Draft::one_partition),
    case("many_partitions_one_client_2b", 2, |it| it.generic(1)),
    case("many_partitions_many_clients_2b", 2, |it| it.generic(5)),
    case("persist_one_client_2b", 2, |it| it.generic(1)),
    case("persist_concurrent_2b", 2, |it| it.generic(5)),
    case("persist_concurrent_unreliable_2b", 2, |it| it.generic(5)),
    case("persist_partition_2b", 2, |it| it.generic(5)),
    case("persist_partition_unreliable_2b", 2, |it| it.generic(5)),
    case("deposed_leader", 20, Draft::deposed_leader),
    case("figure_8", 200, Draft::figure_8),
    case("figure_8_unreliable", 100, Draft::figure_8),
    case("rival_candidates", 150, Draft::rival_candidates),
    case("acknowledged_writes", 100, Draft::acknowledged_writes),
    case("returning_leader", 40, Draft::returning_leader),
    case("old_replies", 20, Draft::old_replies),
    case("old_read_replies", 20, Draft::old_read_replies),
    case("old_forwarded_reads", 10, Draft::old_forwarded_reads),
    case("vote_in_known_term", 20, Draft::vote_in_known_term),
    case("losing_candidate", 8, Draft::losing_candidate),
    case("replaced_entries", 8, Draft::replaced_entries),
    case("lost_append", 4, Draft::lost_append),
    case("old_requests", 8, Draft::old_requests),
    case("shortened_log", 8, Draft::shortened_log),
    case("leads_again", 8, Draft::leads_again),
    case("campaigns_again", 8, Draft::campaigns_again),
    case("voter_campaigns", 8, Draft::voter_campaigns),
    case("long_run", SCALES, Draft::long_run),
    case("long_tail", SCALES, Draft::long_tail),
    case("many_refusals", SCALES, Draft::many_refusals),
    case("many_terms", SCALES, Draft::many_terms),
    case("churn", 40, Draft::churn),
    case("one_node", 10, |it| it.small(1)),
    case("two_nodes", 10, |it| it.small(2)),
    case("four_nodes", 10, |it| it.small(4)),
    case("few_messages_while_idle", 2, |it| it.add([Step::Idle])),
    case("stable_leader", 4, Draft::stable_leader),
    case(SAME_RUN, 4, Draft::churn),
    case("one_snapshot_2c", 2, Draft::one_snapshot),
    case("snapshot_recover_2c", 1, |it| it.generic(1)),
    case("snapshot_recover_many_clients_2c", 1, |it| it.generic(20)),
    case("snapshot_unreliable_2c", 1, |it| it.generic(5)),
    case("snapshot_unreliable_recover_2c", 1, |it| it.generic(5)),
    case("snapshot_unreliable_recover_concurrent_partition_2c", 2, |it| it.generic(5)),
    case("snapshot_acknowledged_writes", 40, Draft::acknowledged_writes),
    case("snapshot_after_vote", 30, Draft::snapshot_after_vote),
    case("snapshot_lost", 30, Draft::snapshot_lost),
    case("snapshot_power_loss", 10, Draft::snapshot_power_loss),
    case("snapshot_churn", 40, Draft::churn),
];

impl Case {
    pub fn needs_snapshots(&self) -> bool {
        self.name.contains("snapshot")
    }

    pub(super) fn plan(&self, seed: u64, setup: Setup, watch: Watch) -> Plan {
        let name = self.name;
        let mut rng =
            Rng::with_seed(name.bytes().fold(seed, |it, byte| it.rotate_left(7) ^ u64::from(byte)))
                .fork();
        // With three nodes, a mistake of one is enough. Wrong counting only shows with five.
        let nodes = if rng.u8(..3) == 0 { 5 } else { 3 };
        let log_limit =
            self.needs_snapshots().then(|| if name.ends_with("2c") { 10 } else { rng.u64(2..8) });

        let plan = Plan { seed, nodes, keys: 1, log_limit, setup, watch, steps: Vec::new() };
        let mut draft = Draft { name, plan, rng };
        (self.draw)(&mut draft);

        // Answers only show the leader's state, so another node has to lead too.
        let minority = draft.all().len() - draft.majority();
        draft.add([Step::Serve, Step::Agree, Step::PartitionLeader(minority), Step::Serve]);
        draft.plan
    }
}

struct Draft {
    name: &'static str,
    plan: Plan,
    rng: Rng,
}

/// # TinyKV's tests
impl Draft {
    /// Adds three rounds of clients, with the faults that the test's name lists.
    fn generic(&mut self, clients: usize) {
        (self.plan.nodes, self.plan.keys) = (5, clients.div_ceil(2));
        self.add([Step::Clients(clients)]);

        for _ in 0..3 {
            self.network_by_name();
            for _ in 0..3 {
                if self.name.contains("partition") {
                    self.random_partition();
                }
                self.wait(200);
            }
            if self.name.contains("persist") || self.name.contains("recover") {
                self.restart_all();
            }
            self.add([HEAL, Step::Serve]);
        }
        self.add(self.plan.log_limit.map(|_| Step::Fill));
    }

    /// Puts the leader into the majority, and then into the minority.
    fn one_partition(&mut self) {
        self.plan.nodes = 5;
        for size in [3, 2] {
            self.add([HEAL, Step::Serve, Step::PartitionLeader(size), Step::Serve]);
            self.add([Step::Read(self.all()), Step::Write(self.all()), Step::Wait(200)]);
        }
    }

    /// Leaves a node behind the others' logs, and then makes the majority depend on it.
    fn one_snapshot(&mut self) {
        self.plan.nodes = 3;
        self.add([Step::Serve, Step::Partition(vec![1]), Step::Fill]);
        for other in [2, 3] {
            self.add([Step::Partition(vec![other]), Step::Serve]);
            self.restart_all();
            self.add([Step::Hurry(1), Step::Serve]);
        }
    }
}

/// # The hard cases
impl Draft {
    /// Cuts off a leader with waiting clients. Their entries may have reached other nodes.
    /// It is also asked to read before it returns.
    fn deposed_leader(&mut self) {
        for _ in 0..3 {
            self.add([Step::Serve, Step::Write(self.all())]);
            self.wait_messages(1);
            let size = self.rng.usize(1..self.majority());
            self.add([
                Step::PartitionLeader(size),
                Step::Write(self.all()),
                Step::Write(self.all()),
            ]);
            self.add([Step::Serve, Step::Read(self.all())]);
            self.wait(50);
            self.add([HEAL]);
            self.wait(100);
        }
    }

    /// Lets changing majorities elect leaders, and cuts each off before it has finished its work.
    /// Logs then differ in many ways, and old entries spread in later terms.
    fn figure_8(&mut self) {
        self.network_by_name();
        let mut nodes = self.shuffled();
        let (burst, patience) = (1 << self.rng.u8(..4), self.rng.usize(3..10));

        for _ in 0..12 {
            // Mostly, the two ends of the list take turns, and compete for the nodes between them.
            nodes.reverse();
            if self.chance(15) {
                nodes = self.shuffled();
            }
            let leader = nodes[0];
            self.add([Step::Partition(nodes[..self.majority()].to_vec())]);

            // The first campaign may only tell the candidate the current term.
            self.add([Step::Hurry(leader), Step::WaitMessages(2 * (self.majority() - 1))]);
            if self.chance(70) {
                self.add([Step::Hurry(leader), Step::WaitMessages(2 * (self.majority() - 1))]);
            }
            self.maybe(15, Step::Read(self.all()));
            self.maybe(20, Step::Write(self.all()));
            if self.chance(60) {
                self.wait_messages(patience);
            }

            if self.chance(60) {
                let count = self.rng.usize(1..=burst);
                self.add([Step::Partition(vec![leader]), Step::Write(vec![leader; count])]);
            }
            if self.chance(15) {
                self.random_fault();
            }
        }
    }

    /// Lets two nodes that can't hear each other campaign at once, while their voters restart.
    fn rival_candidates(&mut self) {
        self.random_network();
        for _ in 0..3 {
            let nodes = self.shuffled();
            let (a, b, voters) = (nodes[0], nodes[1], &nodes[2..]);
            self.add([Step::Cut { from: a, to: b }, Step::Cut { from: b, to: a }]);
            for &voter in voters {
                let outage = if self.chance(50) { Outage::AfterResponse } else { self.outage() };
                self.maybe(80, Step::Outage(voter, outage));
            }
            self.add([Step::Hurry(a), Step::Hurry(b)]);

            for _ in 0..3 {
                self.wait_messages(6);
                if self.chance(30) {
                    self.restart(voters);
                }
                let rivals = if self.chance(50) { [a, b] } else { [b, a] };
                self.add([Step::Write(rivals.to_vec())]);
            }

            self.add([Step::WaitDone, HEAL]);
            self.wait(100);
            // A node that remembers a leader may refuse to vote.
            if self.chance(50) {
                self.restart_all();
            }
        }
    }

    /// Has a bare majority acknowledge writes, tempts it to forget them, and removes the leader.
    /// The temptation is a power loss, or old messages.
    fn acknowledged_writes(&mut self) {
        for _ in 0..3 {
            self.add([HEAL, Step::Serve]);
            self.maybe(80, Step::PartitionLeader(self.majority()));
            for _ in 0..self.rng.u8(1..4) {
                for id in self.all() {
                    let outage = self.outage();
                    self.maybe(15, Step::Outage(id, outage));
                }
                self.add([Step::Write(self.all()), Step::WaitDone]);
            }

            match self.rng.u8(..4) {
                0 => {
                    self.restart_all();
                    self.random_partition();
                }
                1 => self.add([Step::PartitionLeader(1)]),
                _ => {
                    self.add([Step::PartitionLeader(1)]);
                    self.repeat_messages();
                }
            }

            // A new leader doesn't know yet what is committed.
            for _ in 0..self.rng.u8(..5) {
                self.wait_messages(2);
                self.add([Step::Read(self.all())]);
            }
            let age = self.rng.usize(..12);
            self.add([Step::Serve, Step::RepeatRequest(age), Step::Read(self.all())]);
            self.repeat_messages();
        }
    }

    /// Lets a deposed leader reach nodes that have restarted since they learned of its successor.
    fn returning_leader(&mut self) {
        let (mut nodes, majority) = (self.shuffled(), self.majority());
        let (old, pair) = (nodes[0], nodes[..2].to_vec());
        self.add([Step::Hurry(old), Step::Serve]);
        self.add([Step::Partition(nodes[..majority - 1].to_vec()), Step::Wait(200)]);

        // Of five nodes, the successor's majority now has one that took no part in the election.
        nodes[1..majority].reverse();
        self.add([Step::Partition(nodes[..majority - 1].to_vec())]);
        self.add([Step::Cut { from: nodes[1], to: old }, Step::Wait(20)]);
        self.add([Step::Write(nodes[majority - 1..].to_vec()), Step::WaitDone]);

        self.restart(&nodes[1..]);
        self.add([Step::Partition(pair), Step::Write(vec![old]), Step::WaitDone]);
        self.add([Step::Partition(nodes[..majority].to_vec())]);
    }

    /// Gives a candidate, and then a leader, all the replies from its earlier terms.
    fn old_replies(&mut self) {
        self.plan.nodes = 5;
        let nodes = self.shuffled();
        let (old, all_messages) = (nodes[0], Step::RepeatMessages(nodes[0], 0..200));

        // It leads, and gets entries to a minority. The others then go on without it.
        self.add([Step::Hurry(old), Step::Serve, Step::Partition(nodes[..2].to_vec())]);
        // With pauses, each reply is about another prevLogIndex, so one fits a later request.
        let pause = self.chance(50).then_some(Step::Wait(2));
        for _ in 0..8 {
            self.add([Step::Write(vec![old])]);
            self.add(pause.clone());
        }
        self.add([Step::WaitDone, Step::Serve]);
        if self.chance(50) {
            self.restart(&[old]);
            self.add([Step::Hurry(old), Step::Hurry(old), Step::Hurry(old), all_messages.clone()]);
            self.add([Step::Write(vec![old])]);
        }

        // It leads again, and gets other entries to another minority.
        self.add([HEAL, Step::Wait(100)]);
        self.restart_all();
        self.add([Step::Hurry(old), Step::Wait(40), Step::Partition(vec![old, nodes[2]])]);
        self.add([Step::Write(vec![old; 8]), Step::WaitDone, all_messages]);
    }

    /// Asks a node to read before and after a restart, and gives it the same replies both times.
    fn old_read_replies(&mut self) {
        let nodes = self.shuffled();
        let (leader, reader) = (nodes[0], nodes[1]);
        self.add([Step::Hurry(leader), Step::Serve]);
        self.restart(&[reader]);
        self.add([Step::Wait(50), Step::Read(vec![reader]), Step::Wait(100)]);
        self.leave_behind(reader, leader);

        // The latest messages would tell it what it has missed.
        let old = Step::RepeatMessages(reader, self.rng.usize(1..10)..50);
        self.add([Step::Start(reader), old.clone(), Step::Read(vec![reader]), old]);
    }

    /// Asks a deposed leader to read, and gives it the reads that its followers once forwarded, with
    /// the replies that confirmed them. Those must not confirm the new read (etcd's issue 20418).
    fn old_forwarded_reads(&mut self) {
        let nodes = self.shuffled();
        let old = nodes[0];
        let read_again = [Step::Read(vec![old]), Step::RepeatMessages(old, 0..1000)];
        self.add([Step::Hurry(old), Step::Serve, Step::Read(self.all())]);
        self.wait(50);

        // With its clock running, a leader may notice that it has lost its majority.
        self.add([Step::Partition(vec![old]), Step::Stall(old, 1000), Step::Wait(300)]);
        self.add([Step::Write(nodes[1..].to_vec()), Step::WaitDone]);
        self.add(read_again.clone());

        // The others may have been slow to elect its successor.
        self.add([Step::Serve]);
        self.add(read_again);
    }

    /// Lets voters learn a term from a candidate that they refuse, so a vote is all they then save.
    /// They vote for another, restart, and hear from a third.
    fn vote_in_known_term(&mut self) {
        self.plan.nodes = 5;
        let nodes = self.shuffled();
        let (a, b, stale, voters) = (nodes[0], nodes[1], nodes[2], &nodes[3..]);
        self.add([Step::Hurry(a), Step::Serve]);
        self.leave_behind(stale, a);
        self.restart_all();

        self.add([group(stale, voters), Step::Hurry(stale), Step::WaitMessages(4)]);
        self.add([group(a, voters), Step::Hurry(a), Step::WaitMessages(4)]);
        self.vote_again(voters, a, b);
    }

    /// Lets two nodes campaign in the same term, so that the loser hears from the winner.
    fn losing_candidate(&mut self) {
        let nodes = self.shuffled();
        self.add([Step::Hurry(nodes[0]), Step::Hurry(nodes[1]), Step::Concede]);
    }

    /// Restarts a follower just after it has replaced its tail, which needn't make its log longer.
    /// The next majority depends on it for the new entry.
    fn replaced_entries(&mut self) {
        self.plan.nodes = 3;
        let (nodes, tail) = (self.shuffled(), self.rng.usize(1..5));
        let (old, new) = (nodes[0], nodes[1]);
        self.add([Step::Hurry(old), Step::Serve, Step::Wait(20)]);
        self.add([Step::Partition(vec![old]), Step::Tail(tail)]);
        self.add([Step::Hurry(new), Step::Wait(10)]);

        self.add([group(new, &[old]), Step::Write(vec![new]), Step::WaitDone]);
        self.restart(&[old]);
        self.add([Step::Partition(vec![new])]);
    }

    /// Has a minority miss the last writes. No further request makes the leader send them again.
    fn lost_append(&mut self) {
        self.add([Step::Serve, Step::Wait(20)]);
        self.add([Step::PartitionLeader(self.majority()), Step::CatchUp]);
    }

    /// Gives a lagging follower the requests of its leader's earlier term, while it catches up.
    /// Its refusals carry the current term, but say nothing about its log.
    fn old_requests(&mut self) {
        self.plan.nodes = 3;
        let nodes = self.shuffled();
        let (leader, follower) = (nodes[0], nodes[1]);
        self.add([Step::Partition(vec![follower]), Step::Hurry(leader), Step::Serve]);
        self.restart_all();

        self.add([group(leader, &[follower]), Step::Hurry(leader)]);
        for _ in 0..8 {
            self.add([Step::Wait(1), Step::RepeatMessages(follower, 0..50)]);
        }
    }

    /// Like `old_requests`, but the leader has since lost the entries that the refusals are about.
    fn shortened_log(&mut self) {
        self.plan.nodes = 5;
        let nodes = self.shuffled();
        let (follower, old, rival) = (nodes[0], nodes[1], nodes[2]);
        self.add([Step::Hurry(old), Step::Serve, group(old, &[follower]), Step::Tail(8)]);
        self.add([Step::Wait(5), Step::Crash(follower), Step::Tail(2)]);

        // It wins again, but is cut off at once, and its rival replaces the tail.
        self.restart(&nodes[1..]);
        self.add([HEAL, Step::Hurry(old), Step::WaitMessages(5), Step::Partition(vec![old])]);
        self.add([Step::Hurry(rival), Step::Wait(10), HEAL]);
        self.add([Step::Write(vec![rival]), Step::Wait(30)]);

        self.restart_all();
        self.add([Step::Hurry(old), Step::WaitMessages(6), Step::RepeatMessages(follower, 0..50)]);
    }

    /// Lets a node lead again without a restart, after its log was overwritten. What it remembers
    /// from its first term says that a follower has entries which that follower has never seen.
    fn leads_again(&mut self) {
        self.plan.nodes = 5;
        let nodes = self.shuffled();
        let (old, absent, others) = (nodes[0], nodes[1], &nodes[2..]);
        self.add([Step::Hurry(old), Step::Serve, group(old, &[absent])]);
        self.add([Step::Tail(12), Step::Wait(100), Step::Serve]);
        self.add([Step::Partition(vec![absent]), Step::Wait(100), Step::Serve]);

        // A node that remembers a leader may refuse to vote.
        self.add([Step::Wait(50)]);
        self.restart(others);
        self.add([Step::Hurry(old), Step::Wait(30)]);
        self.add([group(old, &others[..1]), Step::Write(vec![old]), Step::WaitDone]);
        self.add([Step::Wait(300), Step::Write(others[1..].to_vec()), Step::Write(vec![absent])]);
        self.add([Step::Wait(30)]);
    }

    /// Gives a candidate one vote in each of two terms. Its first voter wins the second of them.
    fn campaigns_again(&mut self) {
        self.plan.nodes = 5;
        let nodes = self.shuffled();
        let (candidate, rival) = (nodes[0], nodes[1]);
        for voter in [rival, nodes[2]] {
            self.add([group(candidate, &[voter]), Step::Hurry(candidate), Step::WaitMessages(2)]);
        }
        self.add([Step::Hurry(rival), Step::Wait(10), Step::Write(vec![rival]), Step::WaitDone]);
        self.add([Step::Write(vec![candidate]), group(candidate, &nodes[2..4]), Step::WaitDone]);
    }

    /// Lets a former leader and its voter campaign in the same term. The third node only hears the voter.
    fn voter_campaigns(&mut self) {
        self.plan.nodes = 3;
        let nodes = self.shuffled();
        let (old, voter, third) = (nodes[0], nodes[1], nodes[2]);
        self.add([Step::Hurry(old), Step::Serve, Step::Wait(20)]);
        self.restart_all();

        self.add([Step::Cut { from: old, to: third }, Step::Hurry(old), Step::Hurry(voter)]);
        self.add([Step::WaitMessages(6), Step::Write(vec![old, voter])]);
    }

    /// Has a voter install its new leader's snapshot, before a rival asks for the same vote.
    fn snapshot_after_vote(&mut self) {
        self.plan.nodes = 3;
        let nodes = self.shuffled();
        let (a, b, voter) = (nodes[0], nodes[1], nodes[2]);
        self.add([Step::Hurry(a), Step::Serve]);
        self.leave_behind(voter, a);
        self.restart_all();

        self.add([group(a, &[voter]), Step::Hurry(a), Step::WaitMessages(3)]);
        self.wait_messages(2);
        self.vote_again(&[voter], a, b);
    }

    /// Interrupts a follower that is catching up, and whose leader has no majority without it.
    fn snapshot_lost(&mut self) {
        let nodes = self.shuffled();
        let (leader, follower) = (nodes[0], nodes[1]);
        self.add([Step::Hurry(leader), Step::Serve]);
        self.leave_behind(follower, leader);

        self.add([Step::Partition(nodes[..self.majority()].to_vec()), Step::Start(follower)]);
        self.wait_messages(3);
        self.add([Step::Crash(follower), Step::Wait(10)]);
    }

    /// Cuts the power while nodes replace their files, to take a snapshot or to install one.
    fn snapshot_power_loss(&mut self) {
        for rewrites in [0, 1, 2] {
            let nodes = self.shuffled();
            self.restart_all();
            self.add([Step::Hurry(nodes[0]), Step::Serve]);
            self.add(nodes.iter().map(|id| Step::Outage(*id, Outage::AfterRewrite(rewrites))));
            self.leave_behind(nodes[1], nodes[0]);
            self.add([Step::Start(nodes[1]), Step::Wait(100)]);
        }
    }

    /// Splits a cluster into halves, neither of which is a majority, and then mixes all faults.
    fn small(&mut self, nodes: u64) {
        self.plan.nodes = nodes;
        self.maybe(50, Step::Serve);
        let half = self.shuffled().split_off(nodes.div_ceil(2) as usize);
        self.add([Step::Partition(half), Step::Wait(300)]);
        self.add([Step::Write(self.all()), Step::Wait(50), Step::Read(self.all()), Step::Wait(50)]);
        self.add([HEAL]);
        self.churn();
    }

    /// Leaves the cluster alone after a change of leaders.
    fn stable_leader(&mut self) {
        self.add([Step::Serve, Step::PartitionLeader(1), Step::Serve, Step::Agree, Step::Idle]);
    }

    /// Mixes all faults under load.
    fn churn(&mut self) {
        self.plan.keys = 2;
        self.add([Step::Clients(3)]);
        self.random_network();
        for _ in 0..40 {
            self.random_fault();
            self.maybe(15, Step::Write(self.all()));
            self.maybe(15, Step::Read(self.all()));
            match self.rng.u8(..3) {
                0 => self.wait(80),
                1 => self.wait_messages(4),
                _ => self.add([Step::WaitDone]),
            }
        }
    }
}

/// # Large sizes
///
/// If a Raft limits its appends to 64 or 512 entries, some of its mistakes only show beyond that.
impl Draft {
    /// Has a leader commit a long run of entries, and append a tail that its successor contradicts.
    /// A third leader repairs that log. If it backs up by a whole term, its first append ends long
    /// before the tail, although its commit index covers that.
    fn long_run(&mut self) {
        self.plan.nodes = 3;
        let (run, tail, rivals) = (self.size(1000), self.size(200), self.size(100));
        self.add([Step::Serve, Step::Commit(run), Step::PartitionLeader(1)]);

        // Either log may end up as the longer one.
        let tail = self.rng.usize(1..=tail);
        self.add([Step::Tail(tail), Step::Serve, Step::Commit(rivals), Step::Wait(50)]);
        self.add([Step::PartitionLeader(1), Step::Wait(400), Step::Agree]);
        self.restart_all();
    }

    /// Plays Figure 8 with a tail that takes several appends. A majority then has old entries
    /// without one from the current term, even if each term begins with a no-op.
    fn long_tail(&mut self) {
        self.plan.nodes = 3;
        let (nodes, tail) = (self.shuffled(), self.size(700));
        let (a, b, voter) = (nodes[0], nodes[1], nodes[2]);
        self.add([Step::Hurry(a), Step::Serve, Step::Wait(20)]);
        self.add([Step::Partition(vec![a]), Step::Tail(tail)]);
        self.add([Step::Hurry(b), Step::WaitMessages(2)]);
        self.add([Step::Partition(vec![b]), Step::Write(vec![b])]);

        // Each learns that it is deposed, campaigns, and is cut off at the first answer.
        for id in [a, b] {
            self.add([group(id, &[voter]), Step::Hurry(id), Step::WaitMessages(2)]);
            self.add([Step::Hurry(id), Step::WaitMessages(2), Step::Write(vec![id])]);
            self.add([Step::WaitDone]);
        }
        self.add([HEAL]);
    }

    /// Has a follower with a conflicting tail refuse the requests of its leader's earlier term.
    /// Each refusal seems to answer the latest append. So even a leader that backs up by one entry
    /// goes back too far, and its next append ends before the tail, as in `long_run`.
    fn many_refusals(&mut self) {
        self.plan.nodes = 3;
        let (nodes, run) = (self.shuffled(), self.size(700));
        let (leader, follower) = (nodes[0], nodes[1]);
        self.add([Step::Hurry(leader), Step::Commit(run), Step::Wait(20)]);
        self.add([Step::Partition(vec![leader]), Step::Hurry(follower), Step::WaitMessages(2)]);
        self.add([Step::Partition(vec![follower]), Step::Write(vec![follower])]);

        // The leader learns that it is deposed, and wins again.
        self.add([Step::Hurry(leader), Step::WaitMessages(2), Step::Hurry(leader), Step::Serve]);

        // The follower learns the term from the third node, since an append would remove its tail.
        self.add([HEAL, Step::Cut { from: leader, to: follower }]);
        self.add([Step::Hurry(follower), Step::Wait(5), Step::Rewind(follower), HEAL]);
    }

    /// Raises the term by failed campaigns, and then deposes one leader after another.
    fn many_terms(&mut self) {
        let (loner, campaigns) = (self.shuffled()[0], self.size(400));
        self.add([Step::Partition(vec![loner]), Step::Serve]);
        self.add(vec![Step::Hurry(loner); campaigns]);
        self.add([HEAL, Step::Wait(100), Step::Serve]);

        for _ in 0..self.size(30) {
            let (minority, tail) = (self.rng.usize(1..self.majority()), self.rng.usize(..4));
            self.add([Step::PartitionLeader(minority), Step::Tail(tail), Step::Serve]);
            if self.chance(20) {
                self.restart_all();
                self.add([Step::Serve]);
            }
        }
    }

    /// Draws a size whose scale doubles with each seed, up to `max`, and then starts over. So a few
    /// seeds are sure to reach the largest scale, and the first one that fails has a short run.
    fn size(&mut self, max: usize) -> usize {
        let scale = max.div_ceil(1 << (SCALES - 1 - self.plan.seed % SCALES));
        self.rng.usize(scale - scale / 4..=scale)
    }
}

/// # Parts of plans
impl Draft {
    /// Keeps a node down during a write, or during so many that it needs a snapshot.
    fn leave_behind(&mut self, id: u64, leader: u64) {
        self.add([Step::Crash(id)]);
        for _ in 0..=2 * self.plan.log_limit.unwrap_or(0) {
            self.add([Step::Write(vec![leader]), Step::WaitDone]);
        }
        self.add([Step::Wait(5)]);
    }

    /// Restarts a leader's voters, lets a rival campaign among them, and asks both to write.
    fn vote_again(&mut self, voters: &[u64], leader: u64, rival: u64) {
        self.restart(voters);
        self.add([group(rival, voters), Step::Hurry(rival), Step::Wait(10)]);
        for id in [rival, leader] {
            self.add([group(id, voters), Step::Write(vec![id]), Step::WaitDone]);
        }
    }

    fn random_fault(&mut self) {
        let nodes = self.shuffled();
        let id = nodes[0];
        let step = match self.rng.u8(..18) {
            0 | 1 => return self.random_partition(),
            2 => return self.restart(&[id]),
            3 | 4 => return self.repeat_messages(),
            5 | 6 => return self.add(nodes.into_iter().map(Step::Start).chain([HEAL])),
            7 => return self.restart_all(),
            8 => Step::Crash(id),
            9 => Step::PartitionLeader(self.rng.usize(1..=self.majority())),
            10 => Step::Cut { from: id, to: nodes[1 % nodes.len()] },
            11 | 12 => Step::Hurry(id),
            13 => Step::Stall(id, self.rng.u64(50..400)),
            14 => Step::RepeatRequest(self.rng.usize(..20)),
            _ => Step::Outage(id, self.outage()),
        };
        self.add([step]);
    }

    fn outage(&mut self) -> Outage {
        match self.rng.u8(..5) {
            0 => Outage::AfterResponse,
            1 => Outage::BeforeSync(0),
            2 => Outage::BeforeSync(self.rng.u8(..4)),
            _ => Outage::AfterCalls(self.rng.u8(..12)),
        }
    }

    fn repeat_messages(&mut self) {
        let age_max = 4 << self.rng.u8(..4);
        for id in self.all() {
            let age = self.rng.usize(..age_max);
            self.add([Step::RepeatMessages(id, age..age + 1)]);
        }
    }

    fn random_partition(&mut self) {
        let side = self.all().into_iter().filter(|_| self.rng.bool()).collect();
        self.add([Step::Partition(side)]);
    }

    /// Leaves out each kind of trouble half of the time, since one kind can hide another's effect.
    fn random_network(&mut self) {
        let [lost, duplicated, delayed] = [10, 40, 20].map(|rate| rate * self.rng.u8(..2));
        self.add([Step::Network(Rates { lost, duplicated, delayed })]);
    }

    fn network_by_name(&mut self) {
        self.add(self.name.contains("unreliable").then_some(Step::Network(UNRELIABLE)));
    }

    fn restart_all(&mut self) {
        self.restart(&self.all());
    }

    fn restart(&mut self, nodes: &[u64]) {
        self.add(nodes.iter().copied().map(Step::Crash));
        self.add(nodes.iter().copied().map(Step::Start));
    }

    fn wait(&mut self, percent_max: u64) {
        self.plan.steps.push(Step::Wait(self.rng.u64(percent_max / 4..=percent_max)));
    }

    /// Waits for up to this many messages for each node of a majority.
    fn wait_messages(&mut self, each: usize) {
        let count = self.rng.usize(..=each * self.majority());
        self.add([Step::WaitMessages(count)]);
    }

    fn add(&mut self, steps: impl IntoIterator<Item = Step>) {
        self.plan.steps.extend(steps);
    }

    fn maybe(&mut self, percent: u8, step: Step) {
        if self.chance(percent) {
            self.add([step]);
        }
    }

    fn chance(&mut self, percent: u8) -> bool {
        self.rng.u8(..100) < percent
    }

    fn all(&self) -> Vec<u64> {
        (1..=self.plan.nodes).collect()
    }

    fn shuffled(&mut self) -> Vec<u64> {
        let mut nodes = self.all();
        self.rng.shuffle(&mut nodes);
        nodes
    }

    fn majority(&self) -> usize {
        self.plan.nodes as usize / 2 + 1
    }
}

/// Separates a candidate and its voters from the others.
fn group(candidate: u64, voters: &[u64]) -> Step {
    Step::Partition([&[candidate], voters].concat())
}
