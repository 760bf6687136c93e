//! The checks of the read stage. The group itself fails if a read could miss a committed entry.

use bytes::Bytes;

use super::{MAJORITIES, MEMBERSHIPS, QuorumCase, named};
use crate::common::Kind;
use crate::group::{Group, is, to};
use crate::scene::say;
use crate::verdict::ensure;

named![
    reads_are_answered,
    majority_confirms,
    deposed_reader,
    old_confirmations,
    early_reads,
    voters_confirm
];

fn must_answer(group: &mut Group, leader: u64, reads: &[(u64, Bytes)]) {
    group.beat(leader, 3);
    for (n, read) in reads {
        ensure!(group.has_answered(*n, read), "a read on n{n} has no answer after 3 heartbeats");
        let answers = group.node(*n).reads.iter().filter(|it| it.context == read).count();
        ensure!(answers == 1, "a read on n{n} is answered {answers} times");
    }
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
}

fn majority_confirms() {
    MAJORITIES.into_iter().for_each(confirms);
}

fn voters_confirm() {
    MEMBERSHIPS.into_iter().for_each(confirms);
}

fn confirms((start, isolated, is_quorum): QuorumCase) {
    let mut group = start();
    group.elect(1);
    group.put(1, "x");
    group.isolate(isolated.iter().copied());
    let read = group.read(1);

    if !is_quorum {
        group.beat(1, 3);
        let members = group.node(1).raw.membership().to_string();
        ensure!(!group.has_answered(1, &read), "n1 allows a read without a majority of {members}");
        group.heal();
    }
    must_answer(&mut group, 1, &[(1, read)]);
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
