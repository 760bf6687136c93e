//! The checks of the read stage. The group itself fails if a read could miss a committed entry.

use bytes::Bytes;
use raft::ConfChangeKind::RemoveNode;
use raft::{ConfChange, Config, NodeId, ReadMode};

use super::{MAJORITIES, MEMBERSHIPS, QuorumCase, SHAPES, named};
use crate::common::{Kind, Node, id};
use crate::group::{Group, is, is_vote, to};
use crate::scene::{self, say};
use crate::verdict::ensure;

named![
    reads_are_answered,
    majority_confirms,
    deposed_reader,
    old_confirmations,
    early_reads,
    voters_confirm,
    every_member_reads,
    same_context,
    reads_and_writes,
    one_round,
    inherited_commits,
    postponed_and_deposed,
    many_reads
];

/// As in `raft/src/read.rs`.
const POSTPONED_MAX: usize = 4096;

fn must_answer(group: &mut Group, leader: u64, reads: &[(u64, Bytes)]) {
    group.beat(leader, 3);
    for (n, read) in reads {
        ensure!(group.has_answered(*n, read), "a read on n{n} has no answer after 3 heartbeats");
        let answers = group.node(*n).reads.iter().filter(|it| it.context == read).count();
        ensure!(answers == 1, "a read on n{n} is answered {answers} times");
    }
}

fn use_leases(config: &mut Config) {
    (config.check_quorum, config.read_mode) = (true, ReadMode::Lease);
}

fn reads_are_answered() {
    let mut group = Group::new(3);
    group.elect(1);
    group.put(1, "x");
    let last = group.node(1).raw.last();

    for askers in [&[1][..], &[2], &[1, 1, 2, 3, 1]] {
        let reads: Vec<_> = askers.iter().map(|n| (*n, group.read(*n))).collect();
        must_answer(&mut group, 1, &reads);
    }
    ensure!(group.node(1).raw.last() == last, "n1 appends entries for reads");
    let is_reachable = group.node(1).reads.iter().all(|read| read.index <= last.index);
    ensure!(is_reachable, "a read waits for an entry that doesn't exist");

    let mut group = Group::tuned(3, use_leases);
    group.elect(1);
    say("n1 has no lease yet. It numbers its heartbeats too, so the replies exceed the read.");
    let read = group.read(1);
    ensure!(!group.has_answered(1, &read), "n1 allows a read with neither a lease nor a majority");
    must_answer(&mut group, 1, &[(1, read)]);
}

fn every_member_reads() {
    for tune in [|_: &mut Config| {}, use_leases] {
        for start in SHAPES {
            let mut group = start();
            group.retune(tune);
            group.slow_disk(1);
            group.campaign(1);
            while !group.leads(1) && !group.node(1).writes.is_empty() {
                group.persist(1);
                group.deliver(is_vote);
            }
            group.must_lead(1);
            group.tick(1, 1);
            group.deliver(|message| !to(1)(message));
            read_everywhere(&mut group, "has committed nothing yet");

            group.put(1, "x");
            read_everywhere(&mut group, "has committed x");

            group.compact(1);
            read_everywhere(&mut group, "has compacted its whole log");
        }
    }
}

/// Requires that each member gets the answer to its own read, and no other.
fn read_everywhere(group: &mut Group, state: &str) {
    let members = group.node(1).raw.membership().clone();
    say(&format!("n1 leads {members}, and {state}. Each member gets a read."));
    let reads: Vec<_> = members.members().map(|id| (id.get(), group.read(id.get()))).collect();
    group.deliver(is(Kind::Read));
    group.sync(1);

    must_answer(group, 1, &reads);
    for (n, read) in reads {
        ensure!(n == 1 || !group.has_answered(1, &read), "n1 also takes the answer for n{n}");
    }
}

fn same_context() {
    for is_postponed in [false, true] {
        let mut group = Group::new(3);
        group.win(1);
        group.deliver(|message| !is_postponed || !to(1)(message));

        say("Three servers happen to choose the same context for their reads.");
        let context = group.read(1);
        group.read_as(2, &context);
        group.read_as(3, &context);
        group.deliver(is(Kind::Read));
        must_answer(&mut group, 1, &[1, 2, 3].map(|n| (n, context.clone())));
    }
}

fn reads_and_writes() {
    let mut group = Group::new(3);
    group.elect(1);
    say("x is committed while a read waits for its heartbeats.");
    let read = group.read(1);
    group.propose(1, "x");
    group.deliver(|message| !is(Kind::Heartbeat)(message));
    must_answer(&mut group, 1, &[(1, read)]);

    say("n1 has committed y, but not applied it. The appends of z are delayed.");
    group.node(1).hold_applies = true;
    group.propose(1, "y");
    group.deliver_all();
    group.propose(1, "z");
    let read = group.read(1);
    group.tick(1, 1);
    group.deliver(|message| !is(Kind::Append)(message));

    let answer = group.node(1).reads.iter().find(|it| it.context == read);
    let is_served = answer.is_some_and(|answer| answer.index == 3);
    ensure!(is_served, "a majority confirms a read, but n1 makes it wait for z to be committed");
}

fn one_round() {
    let mut group = Group::new(5);
    group.elect(1);
    group.catch_up(1);
    say("Four reads begin. n2 only gets the heartbeat after the second, and n3 after the third.");
    let reads = [None, Some(2), Some(3), None].map(|receiver| {
        let read = group.read(1);
        group.lose(|message| !to(1)(message));
        group.tick(1, 1);
        group.deliver(|message| Some(message.to.get()) == receiver);
        read
    });

    group.deliver(to(1));
    let answered: Vec<usize> = (1..=4).filter(|n| group.has_answered(1, &reads[n - 1])).collect();
    ensure!(
        answered == [1, 2],
        "a majority confirms the reads [1, 2], but n1 answers {answered:?}"
    );
    must_answer(&mut group, 1, &reads.map(|read| (1, read)));
}

fn majority_confirms() {
    MAJORITIES.into_iter().for_each(confirms);

    let mut group = Group::new(5);
    group.elect(1);
    say("n2 asks for a read, and then n1 does. Only n3 replies to the heartbeats.");
    group.read(2);
    group.deliver(is(Kind::Read));
    group.isolate([2, 4, 5]);
    let read = group.read(1);
    group.lose(|_| true);
    group.beat(1, 2);
    ensure!(!group.has_answered(1, &read), "n1 allows a read that only n1 and n3 have confirmed");
}

fn voters_confirm() {
    MEMBERSHIPS.into_iter().for_each(confirms);

    let mut group = Group::new(2);
    group.elect(1);
    say("A read waits for n2, until n1 applies the removal of n2.");
    group.node(1).hold_applies = true;
    group.change(1, &ConfChange::single(RemoveNode, id(2)));
    group.deliver_all();
    group.isolate([2]);
    let read = group.read(1);
    group.act(1, Node::apply_all);
    must_answer(&mut group, 1, &[(1, read)]);
}

fn confirms((start, isolated, is_quorum): QuorumCase) {
    let mut group = start();
    group.elect(1);
    group.put(1, "x");
    group.isolate(isolated.iter().copied());
    let members = group.node(1).raw.membership().clone();
    let askers = members.members().map(NodeId::get).filter(|n| !isolated.contains(n));
    let reads: Vec<_> = askers.map(|n| (n, group.read(n))).collect();

    if !is_quorum {
        group.beat(1, 3);
        let has_answered = reads.iter().any(|(n, read)| group.has_answered(*n, read));
        ensure!(!has_answered, "n1 allows a read without a majority of {members}");
        group.heal();
    }
    must_answer(&mut group, 1, &reads);
}

fn deposed_reader() {
    let mut group = Group::new(3);
    group.elect(1);
    group.put(1, "x");
    say("n2 takes over and commits y. n1 knows nothing of that.");
    group.isolate([1]);
    group.elect(2);
    group.put(2, "y");

    group.read(1);
    group.beat(1, 3);
    group.heal();
    group.catch_up(2);
}

fn old_confirmations() {
    let mut group = Group::new(3);
    group.elect(1);
    group.put(1, "x");
    say("The replies that confirm a read are delayed, while n2 takes over and commits y.");
    group.read(1);
    group.tick(1, 1);
    group.deliver(is(Kind::Heartbeat));
    let late = group.take(to(1));
    group.isolate([1]);
    group.elect(2);
    group.put(2, "y");

    say("The replies arrive after a second read, about which they say nothing.");
    group.read(1);
    group.heal();
    group.receive_all(late);
}

fn early_reads() {
    let mut group = Group::new(3);
    group.elect(1);
    group.catch_up(1);
    say("n1 commits x, and is gone before it can tell the others.");
    group.propose(1, "x");
    group.deliver(is(Kind::Append));
    group.deliver(is(Kind::AppendReply));
    group.isolate([1]);

    say("n2 takes over. Its heartbeats arrive, but its appends are delayed.");
    let is_prompt = |message: &_| !is(Kind::Append)(message);
    group.campaign(2);
    group.deliver(is_prompt);
    group.must_lead(2);
    group.tick(2, 1);
    group.deliver(is_prompt);
    let reads = [2, 3].map(|n| (n, group.read(n)));
    group.deliver(is_prompt);
    group.tick(2, 1);
    group.deliver(is_prompt);

    say("The appends arrive, and n2 commits its first entry.");
    must_answer(&mut group, 2, &reads);

    say("The next commit must not start these reads again.");
    group.put(2, "y");
    must_answer(&mut group, 2, &reads);
}

/// Starts a group in which only n3 knows that three entries are committed. It is gone, and n1 has
/// just been elected by n2, which has only the first.
fn with_unknown_commits(tune: fn(&mut Config)) -> Group {
    let mut group = Group::prepared(3, |n, setup| {
        let setup = setup.tune(tune).tune(|c| (c.append_bytes_max, c.lazy_commits) = (1, true));
        setup.log(if n == 2 { &[1] } else { &[1, 1, 1] }).commit(if n == 3 { 3 } else { 1 })
    });
    group.isolate([3]);
    group.win(1);
    group
}

fn inherited_commits() {
    for tune in [|_: &mut Config| {}, use_leases] {
        let mut group = with_unknown_commits(tune);
        say(
            "n1 doesn't know that entry 3 is committed. n2 acknowledges the old entries one by one.",
        );
        let read = group.read(1);
        group.catch_up(1);
        must_answer(&mut group, 1, &[(1, read)]);
    }

    let mut group = Group::tuned(1, |config| config.lazy_commits = true);
    group.elect(1);
    group.put(1, "x");
    say("The only voter restarts with an old commit index, and gets a read as soon as it leads.");
    group.crash(1);
    group.slow_disk(1);
    group.campaign(1);
    while !group.leads(1) && !group.node(1).writes.is_empty() {
        group.persist(1);
    }
    group.must_lead(1);
    let read = group.read(1);
    group.sync(1);
    must_answer(&mut group, 1, &[(1, read)]);

    let mut group = Group::tuned(3, |config| config.lazy_commits = true);
    say("n1 inherits nothing. Its first commit covers two entries, and isn't announced.");
    group.win(1);
    group.lose(|_| true);
    group.propose(1, "x");
    let read = group.read(1);
    must_answer(&mut group, 1, &[(1, read)]);
}

fn postponed_and_deposed() {
    let mut group = Group::new(3);
    group.win(1);
    say("The first replies to n1 are delayed, while n2 takes over and commits x.");
    group.tick(1, 1);
    group.deliver(|message| !to(1)(message));
    let late = group.take(to(1));
    group.isolate([1]);
    group.elect(2);
    group.put(2, "x");

    say("n1 postpones a read. The replies commit its first entry, but are older than the read.");
    group.read(1);
    group.heal();
    group.receive_all(late);
    group.catch_up(2);
}

fn many_reads() {
    const READS: usize = POSTPONED_MAX + 2;

    let mut group = with_unknown_commits(|_| {});
    for (when, due) in [("before", POSTPONED_MAX), ("after", READS)] {
        say(&format!("n1 gets {READS} reads {when} its first commit."));
        group.read(1);
        for _ in 1..READS {
            scene::step();
            let context = group.checks.ask();
            let _ = group.node(1).raw.read_index(context);
        }
        group.catch_up(1);
        group.beat(1, 1);

        let count = std::mem::take(&mut group.node(1).reads).len();
        ensure!(count >= due, "n1 only answers {count} of {READS} reads {when} its first commit");
    }
}
