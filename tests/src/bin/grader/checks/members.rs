//! The checks of the membership stage.

use bytes::Bytes;
use raft::ConfChangeKind::{AddNode, RemoveNode};
use raft::{Body, ConfChange, Entry, EntryKind, ReadMode, Transition};

use super::{named, with_learners};
use crate::common::build::{changes, voters};
use crate::common::{Kind, Node, id};
use crate::group::{Group, TIMEOUT, is, is_vote};
use crate::scene::say;
use crate::verdict::{ensure, fail};

named![
    members_change,
    one_change,
    inherited_change,
    joint_changes,
    transfer,
    transfer_waits,
    impossible_transfers,
    transfer_ends,
    transfer_and_lease,
];

/// Returns the voters 1 to 3 with their leader n1, which sends one entry per append. Servers 4 and
/// 5 wait to be added.
fn three_of_five() -> Group {
    let mut group = Group::prepared(5, |_, setup| {
        setup.members(voters(&[1, 2, 3])).tune(|config| config.append_bytes_max = 1)
    });
    group.elect(1);
    group.catch_up(1);
    group
}

fn add(n: u64) -> ConfChange {
    ConfChange::single(AddNode, id(n))
}

fn entry(data: Bytes) -> Entry {
    Entry { kind: EntryKind::ConfChangeV2, data }
}

/// Requires these members on the leader, once everything is applied.
fn must_have(group: &mut Group, leader: u64, expected: &str) {
    group.catch_up(leader);
    let node = group.node(leader);
    if let Some(refusal) = node.refusals.first() {
        fail(format!("n{leader} has appended a change that is impossible: {refusal}"));
    }

    let members = node.raw.membership().to_string();
    ensure!(members == expected, "n{leader} has {members}, but should have {expected}");
}

fn members_change() {
    let mut group = three_of_five();
    group.change(1, &add(4));
    must_have(&mut group, 1, "voters=(1 2 3 4)");

    say("Commands are proposed together with the next change.");
    let remove = entry(ConfChange::single(RemoveNode, id(2)).encode());
    let entries = vec![Entry::normal("x".into()), remove, Entry::normal("y".into())];
    let _ = group.act(1, |node| node.raw.propose_entries(entries));
    must_have(&mut group, 1, "voters=(1 3 4)");
    ensure!(group.has_applied(1, "x") && group.has_applied(1, "y"), "n1 has dropped a command");
}

fn one_change() {
    let mut group = three_of_five();
    say("n1 is asked to add n5 while the addition of n4 isn't committed.");
    group.change(1, &add(4));
    group.change(1, &add(5));
    must_have(&mut group, 1, "voters=(1 2 3 4)");

    let mut group = three_of_five();
    say("The addition of n4 is committed, but n1 hasn't applied it.");
    group.node(1).hold_applies = true;
    group.change(1, &add(4));
    group.deliver_all();
    group.change(1, &add(5));
    group.node(1).hold_applies = false;
    group.act(1, Node::apply_all);
    must_have(&mut group, 1, "voters=(1 2 3 4)");

    let mut group = three_of_five();
    say("Both changes are in one proposal.");
    let _ = group
        .act(1, |node| node.raw.propose_entries([4, 5].map(|n| entry(add(n).encode())).into()));
    must_have(&mut group, 1, "voters=(1 2 3 4)");

    let mut group = three_of_five();
    say("The change comes after a command, and only that command is committed.");
    let entries = vec![Entry::normal("x".into()), entry(add(4).encode())];
    let _ = group.act(1, |node| node.raw.propose_entries(entries));
    group.deliver(
        |message| !matches!(message.body, Body::AppendEntries { prev, .. } if prev.index > 1),
    );
    group.change(1, &add(5));
    must_have(&mut group, 1, "voters=(1 2 3 4)");
}

fn inherited_change() {
    let mut group = three_of_five();
    say("The addition of n4 reaches the followers, but n1 is gone before it is committed.");
    group.change(1, &add(4));
    group.deliver(is(Kind::Append));
    group.isolate([1]);
    group.campaign(2);
    group.deliver(is_vote);
    group.must_lead(2);

    say("n2 is asked to add n5 before it has committed anything.");
    group.change(2, &add(5));
    group.heal();
    must_have(&mut group, 2, "voters=(1 2 3 4)");
}

fn joint_changes() {
    let mut group = three_of_five();
    say("Nothing can be left yet, and a change that can't be decoded is invalid too.");
    group.change(1, &ConfChange::leave_joint());
    group.catch_up(1);
    let _ =
        group.act(1, |node| node.raw.propose_entries(vec![entry(Bytes::from_static(&[0xff; 3]))]));
    must_have(&mut group, 1, "voters=(1 2 3)");

    say("A joint configuration must be left before the next change.");
    group.change(1, &changes(Transition::JointExplicit, &[(AddNode, 4), (RemoveNode, 3)]));
    group.catch_up(1);
    group.change(1, &add(5));
    must_have(&mut group, 1, "voters=(1 2 4)&&(1 2 3)");
    group.change(1, &ConfChange::leave_joint());
    must_have(&mut group, 1, "voters=(1 2 4)");

    say("The leader leaves this one by itself.");
    group.change(1, &changes(Transition::JointImplicit, &[(AddNode, 5), (RemoveNode, 2)]));
    group.tick(1, 1);
    group.deliver_all();
    must_have(&mut group, 1, "voters=(1 4 5)");
}

fn must_take_over(group: &mut Group, n: u64) {
    group.beat(1, 5);
    ensure!(group.leads(n), "n{n} doesn't lead 5 ticks after n1 was asked to hand over to it");
}

fn transfer() {
    for asked in [1, 3] {
        let mut group = Group::tuned(3, |c| (c.check_quorum, c.pre_vote) = (true, true));
        group.elect(1);
        group.put(1, "x");
        say("The voters still hear from n1, and only vote if the request is marked as a transfer.");
        group.transfer(asked, 2);
        must_take_over(&mut group, 2);
    }
}

fn transfer_waits() {
    let mut group = Group::tuned(3, |config| config.append_bytes_max = 1);
    group.elect(1);
    group.catch_up(1);
    group.isolate([3]);
    for command in ["x", "y", "z"] {
        group.propose(1, command);
    }
    group.deliver_all();

    say("n3 lacks three entries. If it campaigns now, it loses.");
    group.heal();
    group.transfer(1, 3);
    must_take_over(&mut group, 3);
}

fn impossible_transfers() {
    let mut group = with_learners();
    group.elect(1);
    for (target, what) in [(4, "a learner"), (9, "no member"), (1, "the leader itself")] {
        group.catch_up(1);
        group.transfer(1, target);
        group.deliver_all();
        let is_working = group.leads(1) && group.propose(1, "x");
        ensure!(is_working, "n1 stops taking proposals for n{target}, which is {what}");
    }
}

fn transfer_ends() {
    let mut group = Group::new(3);
    group.elect(1);
    group.isolate([3]);
    group.put(1, "x");
    group.transfer(1, 3);
    ensure!(!group.propose(1, "y"), "n1 accepts a proposal during a transfer");

    say("n3 is gone, but the request is repeated on every tick.");
    let has_ended = (0..TIMEOUT).any(|_| {
        group.transfer(1, 3);
        group.beat(1, 1);
        group.propose(1, "z")
    });
    ensure!(has_ended, "n1 still refuses proposals after {TIMEOUT} ticks");

    say("A transfer to the leader itself cancels the current one.");
    group.transfer(1, 3);
    group.transfer(1, 1);
    ensure!(group.propose(1, "w"), "n1 refuses a proposal after its transfer was cancelled");

    say("A transfer to another server replaces the current one.");
    group.catch_up(1);
    group.transfer(1, 3);
    group.transfer(1, 2);
    must_take_over(&mut group, 2);
}

fn transfer_and_lease() {
    for is_lagging in [false, true] {
        let mut group =
            Group::tuned(3, |c| (c.check_quorum, c.read_mode) = (true, ReadMode::Lease));
        group.elect(1);
        group.put(1, "x");
        if is_lagging {
            group.propose(1, "y");
        }

        say("TimeoutNow is delayed. n1 abandons the transfer, and its heartbeats get replies.");
        group.transfer(1, 2);
        for _ in 0..TIMEOUT {
            group.tick(1, 1);
            group.deliver(|message| !is(Kind::TimeoutNow)(message));
        }

        say("TimeoutNow arrives, and the election of n2 ignores the lease of n1.");
        let late = group.take(is(Kind::TimeoutNow));
        group.receive_all(late);
        group.isolate([1]);
        group.deliver_all();
        group.must_lead(2);
        group.put(2, "z");
        group.read(1);
    }
}
