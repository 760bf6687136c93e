//! The checks of the commit stage.

use raft::Body;

use super::{MAJORITIES, MEMBERSHIPS, QuorumCase, named};
use crate::group::{Group, is_vote, to};
use crate::scene::say;
use crate::verdict::ensure;

named![majority_commits, leaders_disk, earlier_entries, figure_8, voters_commit];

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
}

fn figure_8() {
    let logs: [&[u64]; 5] = [&[1, 2], &[1, 2], &[1], &[1], &[1, 3]];
    let mut group = Group::with_logs(3, &logs, |config| config.append_bytes_max = 1);
    say("(c) n1 leads term 4. Entry 2 from term 2 reaches n3, but entry 3 from term 4 doesn't.");
    group.isolate([4, 5]);
    group.campaign(1);
    group.deliver(is_vote);
    group.must_lead(1);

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
