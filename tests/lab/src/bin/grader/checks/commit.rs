//! The checks of the commit stage.

use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use raft::{Body, ConfChange};

use super::{MAJORITIES, MEMBERSHIPS, QuorumCase, named};
use crate::common::build::voters;
use crate::common::{Node, id};
use crate::group::{Group, to};
use crate::scene::say;
use crate::verdict::ensure;

named![
    majority_commits,
    leaders_disk,
    earlier_entries,
    figure_8,
    voters_commit,
    highest_commit,
    new_quorum
];

fn majority_commits() {
    MAJORITIES.into_iter().for_each(commits);
}

fn voters_commit() {
    MEMBERSHIPS.into_iter().for_each(commits);
}

/// The group itself fails if an entry is committed without a quorum.
fn commits((start, isolated, is_quorum): QuorumCase) {
    let mut group = start();
    group.elect(1);
    group.isolate(isolated.iter().copied());
    group.propose(1, "x");
    if !is_quorum {
        group.beat(1, 2);
        group.heal();
    }
    group.catch_up(1);
}

fn highest_commit() {
    for lazy_commits in [false, true] {
        let mut group = Group::tuned(5, |config| config.lazy_commits = lazy_commits);
        group.elect(1);
        group.catch_up(1);

        say("n1 has six entries. n2 gets up to entry 5, n3 up to entry 4, and n4 up to entry 2.");
        for receivers in [&[2, 3, 4][..], &[2, 3], &[2, 3], &[2], &[]] {
            group.propose(1, "x");
            group.deliver(|message| receivers.contains(&message.to.get()));
        }

        say("The latest acknowledgements arrive first.");
        group.take(to(1)).into_iter().rev().for_each(|reply| group.receive(reply));
        let commit = group.node(1).raw.commit();
        ensure!(commit == 4, "three of five servers have entry 4, but n1 commits up to {commit}");
    }

    let mut group = Group::tuned(5, |config| config.check_quorum = true);
    group.elect(1);
    group.catch_up(1);
    say("n2 acknowledges x, and falls silent. Its copy still counts when n3 gets x.");
    group.propose(1, "x");
    group.deliver(|message| to(1)(message) || to(2)(message));
    group.tick(1, 10);
    group.isolate([2, 4, 5]);
    group.deliver_all();
    ensure!(group.has_applied(1, "x"), "three of five servers have x, but n1 doesn't commit it");
}

fn new_quorum() {
    let mut group = Group::new(2);
    group.elect(1);
    say("The removal of n2 is committed. n1 appends x before it applies that removal.");
    group.node(1).hold_applies = true;
    group.change(1, &ConfChange::single(RemoveNode, id(2)));
    group.deliver_all();
    group.isolate([2]);
    group.propose(1, "x");
    group.act(1, Node::apply_all);
    ensure!(group.node(1).raw.commit() == 3, "n1 is the only voter left, but doesn't commit x");

    for kind in [AddNode, AddLearnerNode] {
        let mut group = Group::prepared(4, |_, setup| setup.members(voters(&[1, 2, 3])));
        group.elect(1);
        group.catch_up(1);
        say("n1 adds n4 while n3 is cut off. That neither raises nor lowers the commit index.");
        group.isolate([3]);
        group.node(1).hold_applies = true;
        group.change(1, &ConfChange::single(kind, id(4)));
        group.deliver_all();
        group.act(1, Node::apply_all);
        ensure!(
            group.wire.iter().any(to(4)),
            "n1 sends its new member nothing, as if advance_commit had returned true without a commit"
        );
    }
}

fn leaders_disk() {
    for size in [2, 1] {
        let mut group = Group::new(size);
        group.elect(1);
        group.slow_disk(1);
        say("n1 has x and y in memory, and then only x on its disk.");
        group.propose(1, "x");
        group.propose(1, "y");
        group.deliver_all();
        group.persist(1);

        say("The disk of n1 completes its writes.");
        group.sync(1);
        group.catch_up(1);
    }
}

fn earlier_entries() {
    let mut group = Group::with_logs(2, &[&[1, 2], &[1, 2], &[1]], |_| {});
    say("The entries of earlier terms are committed together with the first one of n1.");
    group.elect(1);
    group.catch_up(1);

    let mut group = Group::prepared(3, |_, setup| setup.after((1, 5)));
    say("The logs are compacted, so at first n1 has no entry at the index of its quorum.");
    group.elect(1);
    group.catch_up(1);
}

fn figure_8() {
    let logs: [&[u64]; 5] = [&[1, 2], &[1, 2], &[1], &[1], &[1, 3]];
    let mut group = Group::with_logs(3, &logs, |config| config.append_bytes_max = 1);
    say("(c) n1 leads term 4. Entry 2 from term 2 reaches n3, but entry 3 from term 4 doesn't.");
    group.isolate([4, 5]);
    group.win(1);

    for _ in 0..5 {
        while !group.wire.is_empty() {
            let message = group.wire.remove(0);
            let is_append = matches!(message.body, Body::AppendEntries { .. });
            if is_append && to(3)(&message) && group.node(3).raw.last().index >= 2 {
                group.drop_message(message);
            } else {
                group.receive(message);
            }
        }
        if group.node(3).raw.last().index >= 2 {
            break;
        }
        group.tick(1, 1);
    }
    ensure!(group.node(3).terms() == [1, 2], "entry 2 doesn't reach n3");

    say("(d) n1 is gone. n5 wins with the votes of n3 and n4, and replaces entry 2.");
    group.heal();
    group.isolate([1]);
    group.campaign(5);
    group.deliver_all();
    group.elect(5);
    group.catch_up(5);
}
