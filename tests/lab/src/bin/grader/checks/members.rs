//! The checks of the membership stage.

use bytes::Bytes;
use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use raft::{ConfChange, Entry, EntryKind, ReadMode, Storage, Transition};

use super::{joint, named};
use crate::common::build::{changes, voters};
use crate::common::{Kind, Node, id};
use crate::group::{Group, TIMEOUT, is, to};
use crate::scene::say;
use crate::verdict::{ensure, fail};
use Offer::{Command, Invalid, Valid};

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
    refused_change,
    unchecked_changes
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

/// An entry of a proposal, by what the leader must do with it.
enum Offer {
    Command(Bytes),
    Valid(Entry),
    /// With the reason.
    Invalid(Entry, &'static str),
}

fn add(n: u64) -> Entry {
    entry(&ConfChange::single(AddNode, id(n)))
}

fn leave() -> Entry {
    entry(&ConfChange::leave_joint())
}

fn garbage() -> Entry {
    Entry { kind: EntryKind::ConfChangeV2, data: Bytes::from_static(&[0xff; 3]) }
}

fn entry(change: &ConfChange) -> Entry {
    Entry { kind: EntryKind::ConfChangeV2, data: change.encode() }
}

/// Proposes entries together, and checks what the leader appends and takes to be pending.
fn propose(group: &mut Group, leader: u64, offers: &[Offer]) {
    let entry_of = |offer: &Offer| match offer {
        Command(data) => Entry::normal(data.clone()),
        Valid(entry) | Invalid(entry, _) => entry.clone(),
    };
    let before = group.node(leader).raw.status();
    let _ =
        group.act(leader, |node| node.raw.propose_entries(offers.iter().map(entry_of).collect()));
    group.sync(leader);

    let node = group.node(leader);
    let mut pending = before.pending_conf_index;
    for (offer, index) in offers.iter().zip(before.last.index + 1..) {
        let stored = node.storage.entries(index..index + 1, u64::MAX).unwrap_or_default();
        let stored = stored.get(index).map(|it| it.entry.clone());
        let is_kept = stored == Some(entry_of(offer));
        match offer {
            Command(_) => ensure!(is_kept, "n{leader} replaces entry {index}, which is a command"),
            Valid(_) => {
                let why = match node.config.disable_conf_change_validation {
                    true => "validation is disabled".to_owned(),
                    false => format!("none is pending, and it suits {}", before.membership),
                };
                ensure!(is_kept, "n{leader} refuses the change in entry {index}, although {why}");
                pending = Some(index);
            }
            Invalid(_, why) => {
                ensure!(!is_kept, "n{leader} accepts the change in entry {index}, although {why}");
                let is_empty = stored == Some(Entry::default());
                ensure!(
                    is_empty,
                    "n{leader} refuses entry {index}, but doesn't make it an empty command"
                );
            }
        }
    }

    let unapplied = |index: Option<u64>| index.filter(|index| *index > before.applied);
    let found = node.raw.status().pending_conf_index;
    ensure!(
        unapplied(found) == unapplied(pending),
        "the pending_conf_index of n{leader} is {}, but {}",
        found.unwrap_or(0),
        unapplied(pending).map_or("no change is pending".into(), |at| format!(
            "the pending change is entry {at}"
        ))
    );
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
    propose(&mut group, 1, &[Valid(add(4))]);
    must_have(&mut group, 1, "voters=(1 2 3 4)");

    say("The next change comes with two commands, one of which looks like a change.");
    group.slow_disk(1);
    group.propose(1, "unwritten");
    let remove = entry(&ConfChange::single(RemoveNode, id(2)));
    propose(&mut group, 1, &[Command(add(5).data), Valid(remove), Command("x".into())]);
    must_have(&mut group, 1, "voters=(1 3 4)");

    say("Two voters change at once.");
    let swap = changes(Transition::Auto, &[(AddNode, 5), (RemoveNode, 3)]);
    propose(&mut group, 1, &[Valid(entry(&swap))]);
    must_have(&mut group, 1, "voters=(1 4 5)");

    say("A command that n1 hasn't applied yet is no pending change. n1 may remove itself.");
    group.node(1).hold_applies = true;
    group.propose(1, "y");
    group.deliver_all();
    propose(&mut group, 1, &[Valid(entry(&ConfChange::single(RemoveNode, id(1))))]);
}

fn one_change() {
    let mut group = three_of_five();
    say("n1 is asked to add n5 while the addition of n4 isn't committed.");
    propose(&mut group, 1, &[Valid(add(4))]);
    for change in [add(5), entry(&ConfChange::single(AddLearnerNode, id(5)))] {
        propose(&mut group, 1, &[Invalid(change, "the one before isn't committed")]);
    }

    say("The addition of n4 is committed, but n1 hasn't applied it.");
    group.node(1).hold_applies = true;
    group.deliver_all();
    propose(&mut group, 1, &[Invalid(add(5), "it hasn't applied the one before")]);
    group.node(1).hold_applies = false;
    group.act(1, Node::apply_all);
    must_have(&mut group, 1, "voters=(1 2 3 4)");

    for kind in [EntryKind::ConfChangeV2, EntryKind::ConfChange] {
        let mut group = three_of_five();
        say(&format!("Three changes of the kind {kind:?} are in one proposal."));
        let late = || Invalid(Entry { kind, ..add(5) }, "the same proposal has an earlier one");
        let offers = [Valid(Entry { kind, ..add(4) }), late(), Command("x".into()), late()];
        propose(&mut group, 1, &offers);
        must_have(&mut group, 1, "voters=(1 2 3 4)");
    }
}

fn inherited_change() {
    let mut group = three_of_five();
    say("The addition of n4 reaches the followers, but n1 is gone before it is committed.");
    propose(&mut group, 1, &[Valid(add(4))]);
    group.deliver(is(Kind::Append));
    group.isolate([1]);
    group.win(2);

    say("n2 is asked to add n5 before it has committed anything.");
    propose(&mut group, 2, &[Invalid(add(5), "it hasn't applied one that it has inherited")]);
    group.heal();
    must_have(&mut group, 2, "voters=(1 2 3 4)");
}

fn refused_change() {
    let mut group = three_of_five();
    say("A change that can't be decoded is refused, and doesn't hold up the next.");
    let refused = || Invalid(garbage(), "it can't be decoded");
    propose(&mut group, 1, &[refused()]);
    propose(&mut group, 1, &[refused(), Valid(add(4))]);
    must_have(&mut group, 1, "voters=(1 2 3 4)");
}

fn joint_changes() {
    let noted = entry(&ConfChange { context: "a note".into(), ..ConfChange::leave_joint() });
    for leave in [leave(), noted] {
        let mut group = three_of_five();
        say("Nothing can be left yet.");
        propose(
            &mut group,
            1,
            &[Invalid(leave.clone(), "there is no joint configuration to leave")],
        );

        say("A joint configuration must be left before the next change.");
        let enter = entry(&changes(Transition::JointExplicit, &[(AddNode, 4), (RemoveNode, 3)]));
        propose(&mut group, 1, &[Valid(enter.clone())]);
        must_have(&mut group, 1, "voters=(1 2 4)&&(1 2 3)");
        for change in [add(5), enter] {
            propose(&mut group, 1, &[Invalid(change, "it doesn't leave the joint configuration")]);
        }
        propose(&mut group, 1, &[Invalid(garbage(), "it can't be decoded")]);

        say("It is left only once.");
        propose(&mut group, 1, &[Valid(leave.clone())]);
        propose(&mut group, 1, &[Invalid(leave, "a change that leaves is already pending")]);
        must_have(&mut group, 1, "voters=(1 2 4)");
    }
}

fn unchecked_changes() {
    let mut group = Group::tuned(3, |config| config.disable_conf_change_validation = true);
    group.elect(1);
    say("With disable_conf_change_validation, every change is valid, and then pending.");
    for change in [add(4), add(5), leave(), garbage()] {
        propose(&mut group, 1, &[Valid(change), Command("x".into())]);
    }
}

fn is_told(group: &Group, n: u64) -> bool {
    group.wire.iter().any(|message| is(Kind::TimeoutNow)(message) && to(n)(message))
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

    for target in [2, 4] {
        let mut group = joint();
        group.elect(1);
        say(&format!("n{target} votes in one of two sets. Only it has x, which isn't committed."));
        group.propose(1, "x");
        group.deliver(|message| to(target)(message) || to(1)(message));
        group.transfer(1, target);
        ensure!(is_told(&group, target), "n{target} has the whole log, but isn't told to campaign");
        ensure!(!group.propose(1, "y"), "n1 accepts a proposal while TimeoutNow is in flight");
        must_take_over(&mut group, target);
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

    for (size, is_slow) in [(3, false), (5, false), (3, true)] {
        let mut group = Group::new(size);
        group.elect(1);
        group.catch_up(1);
        if is_slow {
            group.slow_disk(1);
        }

        say("n3 has all that is committed, but x and y are still in flight.");
        let appends = ["x", "y"].map(|command| {
            group.propose(1, command);
            (command, group.take(to(3)))
        });
        group.transfer(1, 3);
        for (command, append) in appends {
            ensure!(!is_told(&group, 3), "n1 tells n3 to campaign, although n3 lacks {command}");
            group.receive_all(append);
            group.deliver(to(1));
        }
        ensure!(is_told(&group, 3), "n3 acknowledges the whole log, but isn't told to campaign");
    }

    let mut group = Group::new(3);
    group.elect(1);
    say("n3 only lacks the last entry.");
    group.propose(1, "x");
    group.transfer(1, 3);
    ensure!(!is_told(&group, 3), "n1 tells n3 to campaign, although n3 lacks x");
    must_take_over(&mut group, 3);

    let mut group = Group::new(3);
    group.win(1);
    say("n1 has just been elected, and knows nothing about the log of n3.");
    group.transfer(1, 3);
    must_take_over(&mut group, 3);
}

fn impossible_transfers() {
    for (target, what) in [(4, "a learner"), (9, "no member"), (1, "the leader itself")] {
        let mut group = Group::prepared(4, |_, setup| {
            let setup = setup.members(voters(&[1, 2, 3])).learners(&[4]);
            setup.tune(|c| (c.check_quorum, c.read_mode) = (true, ReadMode::Lease))
        });
        group.elect(1);
        group.beat(1, 2);

        let whom = format!("n{target}, which is {what}");
        group.transfer(1, target);
        let read = group.read(1);
        ensure!(!is_told(&group, target), "n1 sends TimeoutNow to {whom}");
        ensure!(group.propose(1, "x"), "n1 stops taking proposals for {whom}");
        ensure!(group.has_answered(1, &read), "n1 gives up its lease for {whom}");

        if target != 1 {
            say("The same request arrives during a transfer to n2.");
            group.transfer(1, 2);
            group.tick(1, 1);
            group.transfer(1, target);
            let status = group.node(1).raw.status();
            ensure!(status.transferee == Some(id(2)), "n1 abandons its transfer for {whom}");
            ensure!(status.election_elapsed > 0, "n1 extends its transfer for {whom}");
        }
    }
}

fn transfer_ends() {
    let mut group = Group::new(3);
    group.elect(1);
    group.isolate([3]);
    group.put(1, "x");

    say("The request is repeated on every tick. n3 returns halfway, but TimeoutNow is lost.");
    let ticks = group.node(1).config.election_ticks;
    for tick in 0..ticks {
        if tick == ticks / 2 {
            group.heal();
        }
        group.transfer(1, 3);
        ensure!(!group.propose(1, "y"), "n1 accepts a proposal during a transfer");
        group.tick(1, 1);
        group.deliver(|message| !is(Kind::TimeoutNow)(message));
        group.lose(|_| true);
        if group.node(1).raw.status().transferee.is_none() {
            break;
        }
    }
    ensure!(group.propose(1, "z"), "n1 refuses proposals after its timeout of {ticks} ticks");
    group.isolate([3]);

    say("A transfer to the leader itself cancels the current one.");
    group.transfer(1, 3);
    group.transfer(1, 1);
    ensure!(group.propose(1, "w"), "n1 refuses a proposal after its transfer was cancelled");

    say("A transfer to another server replaces the current one.");
    group.transfer(1, 3);
    group.transfer(1, 2);
    must_take_over(&mut group, 2);

    let mut group = Group::new(3);
    group.elect(1);
    say("It does so even if both targets have the whole log. The first TimeoutNow is lost.");
    group.transfer(1, 3);
    group.lose(to(3));
    group.transfer(1, 2);
    must_take_over(&mut group, 2);

    let mut group = Group::new(3);
    group.elect(1);
    say("The timer of n1 has just restarted. A transfer outlasts three ticks and two repetitions.");
    group.beat(1, TIMEOUT);
    group.propose(1, "x");
    for _ in 0..3 {
        group.transfer(1, 3);
        group.tick(1, 1);
        ensure!(!group.propose(1, "y"), "n1 accepts a proposal during a transfer");
    }
    must_take_over(&mut group, 3);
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
