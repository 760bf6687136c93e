//! The checks of the snapshot stage.

use harness::read_faults::ReadFaults;
use raft::ConfChangeKind::{AddLearnerNode, AddNode};
use raft::{ConfChange, ConfState, Flow, Message, Storage, StorageError};

use super::named;
use crate::common::build::{install, snapshot, voters};
use crate::common::{Kind, id, ids};
use crate::group::{Group, TIMEOUT, is, to};
use crate::scene::say;
use crate::verdict::{ensure, fail};

named![
    snapshot_arrives,
    snapshot_replaces,
    snapshot_has_members,
    snapshot_on_disk,
    old_snapshot,
    what_follows,
    stale_tail,
    lost_snapshot,
    no_snapshot_yet,
    snapshot_in_flight,
    members_stay
];

/// Returns a group whose leader n1 has compacted entries that n3 lacks.
fn lagging() -> Group {
    let mut group = Group::new(3);
    group.elect(1);
    group.isolate([3]);
    group.put(1, "x");
    group.put(1, "y");
    group.compact(1);
    group.heal();
    group
}

/// Runs the group until n1 has sent a snapshot, which stays in flight.
fn await_snapshot(group: &mut Group) {
    for _ in 0..10 {
        group.tick(1, 1);
        group.deliver(|message| !is(Kind::Snapshot)(message));
        if !group.wire.is_empty() {
            return;
        }
    }
    fail("n3 needs entries that n1 has compacted, but n1 sends no snapshot".to_owned());
}

/// Returns the current snapshot of n1 as a message to n3.
fn snapshot_of_leader(group: &mut Group) -> Message {
    let leader = group.node(1);
    install(1, 3, leader.raw.term(), leader.storage.snapshot().expect("it has compacted"))
}

fn snapshot_arrives() {
    let mut group = lagging();
    await_snapshot(&mut group);
    group.catch_up(1);

    say("Appends continue after the snapshot.");
    group.put(1, "z");
    ensure!(group.node(3).digest == group.node(1).digest, "n3's state differs from that of n1");
}

fn snapshot_in_flight() {
    let mut group = lagging();
    say("The log of n1 starts after entry 3, and its snapshot ends at entry 4. A change follows.");
    group.isolate([3]);
    group.put(1, "z");
    group.node(1).storage.set_snapshot(snapshot((1, 4), voters(&[1, 2, 3])));
    group.change(1, &ConfChange::single(AddLearnerNode, id(4)));
    group.catch_up(1);
    group.heal();
    await_snapshot(&mut group);

    let slow = group.take(is(Kind::Snapshot));
    ensure!(
        slow == [snapshot_of_leader(&mut group)],
        "n1 doesn't send its snapshot once, as it is"
    );
    let is_awaited = matches!(group.node(1).progress(3).flow, Flow::Snapshot { pending: 4 });
    ensure!(is_awaited, "n1 sends a snapshot up to entry 4, but doesn't wait for that snapshot");

    say("The snapshot is slow. Clients keep writing, and n3 replies to heartbeats.");
    for command in ["a", "b"] {
        group.propose(1, command);
        group.tick(1, 1);
        group.deliver(|message| !to(3)(message) || is(Kind::Heartbeat)(message));
        ensure!(group.wire.is_empty(), "n1 sends n3 more than heartbeats during a snapshot");
    }
    group.receive_all(slow);
    group.catch_up(1);
}

fn snapshot_replaces() {
    let mut group = Group::with_logs(2, &[&[1, 2], &[1, 2], &[1, 1, 1, 1, 1, 1]], |_| {});
    group.isolate([3]);
    group.elect(1);
    group.put(1, "x");
    group.compact(1);

    say("n3 has an entry at the last index of the snapshot, but from another term.");
    group.heal();
    await_snapshot(&mut group);
    group.put(1, "y");
}

fn snapshot_has_members() {
    let mut group = Group::new(3);
    group.elect(1);
    group.isolate([3]);
    say("n3 misses a change of members, which is then compacted.");
    group.change(1, &ConfChange::single(AddLearnerNode, id(4)));
    group.catch_up(1);
    group.compact(1);

    group.heal();
    group.catch_up(1);
    must_have_members_of_n1(&mut group);

    let all = || voters(&[1, 2, 3]);
    let learning = || ConfState { learners: ids(&[3]), ..voters(&[1, 2]) };
    let joint = |new, old| ConfState { voters_outgoing: ids(old), ..voters(new) };
    let cases = [
        ("demotes it", all(), learning()),
        ("promotes it", learning(), all()),
        ("keeps it as a learner", learning(), learning()),
        ("adds it", ConfState::default(), all()),
        ("adds the leader", voters(&[2, 3]), all()),
        ("removes n4", voters(&[1, 2, 3, 4]), all()),
        ("enters a joint configuration", all(), joint(&[1, 2, 3], &[1, 2, 4])),
        ("leaves a joint configuration", joint(&[1, 2, 3], &[1, 2, 4]), all()),
        ("only has it as an outgoing voter", all(), joint(&[1, 2], &[1, 2, 3])),
        (
            "is about to demote it",
            all(),
            ConfState { learners_next: ids(&[3]), auto_leave: true, ..joint(&[1, 2], &[1, 2, 3]) },
        ),
    ];
    for (what, old, new) in cases {
        let mut group = Group::prepared(3, |n, setup| match n {
            3 => setup.members(old.clone()),
            _ => setup.members(new.clone()).after((1, 5)),
        });
        say(&format!("n3 gets a snapshot that {what}."));
        // Without n2, nothing is committed that would change the members again.
        group.win(1);
        group.isolate([2]);
        await_snapshot(&mut group);
        group.deliver(to(3));

        ensure!(group.node(3).raw.commit() == 5, "n3 ignores a snapshot that {what}");
        must_have_members_of_n1(&mut group);
    }
}

fn must_have_members_of_n1(group: &mut Group) {
    let [expected, own] = [1, 3].map(|n| group.node(n).raw.membership().to_string());
    ensure!(own == expected, "n3 has {own}, but should have {expected}");
}

fn members_stay() {
    let mut group = lagging();
    await_snapshot(&mut group);
    let late = group.copy(to(3));
    group.change(1, &ConfChange::single(AddNode, id(4)));
    group.catch_up(1);
    say("A copy of the snapshot arrives, after n3 has applied a later change of members.");
    group.receive_all(late);
    must_have_members_of_n1(&mut group);

    let mut group = Group::new(3);
    group.elect(1);
    group.catch_up(1);
    say("n3 has a change of members and x in its log, but doesn't know that they are committed.");
    group.change(1, &ConfChange::single(AddLearnerNode, id(4)));
    group.propose(1, "x");
    group.deliver(to(3));
    group.deliver(|message| !to(3)(message));
    group.act(1, |node| node.compact(2));

    say("A snapshot ends with that change. n3 keeps its log, so it will apply the change itself.");
    group.node(3).hold_applies = true;
    let snapshot = snapshot_of_leader(&mut group);
    group.forge(snapshot);
    let has_switched = group.node(3).raw.membership().contains(id(4));
    ensure!(!has_switched, "n3 takes the members from a snapshot that doesn't replace its log");
}

fn snapshot_on_disk() {
    let mut group = lagging();
    await_snapshot(&mut group);
    group.slow_disk(3);
    say("The snapshot arrives twice while the disk of n3 is busy.");
    let again = group.copy(to(3));
    group.deliver_all();
    group.receive_all(again);

    say("n3 crashes before it has written the snapshot.");
    group.crash(3);
    group.sync(3);
    group.catch_up(1);
}

fn old_snapshot() {
    for compacts in [false, true] {
        let mut group = lagging();
        await_snapshot(&mut group);
        let late = group.copy(to(3));
        group.put(1, "z");
        if compacts {
            group.compact(3);
        }

        say("A copy of the snapshot arrives, although n3 has committed more.");
        group.receive_all(late);
        let has_replied = group.wire.iter().any(is(Kind::AppendReply));
        ensure!(has_replied, "n3 doesn't reply to a snapshot that it doesn't need");
        group.put(1, "later");
    }

    let mut group = Group::with_logs(1, &[&[1, 1, 1], &[1, 1, 1], &[]], |_| {});
    group.slow_disk(3);
    say("A newer and an older snapshot arrive while n3 is still writing the first.");
    for end in [2, 3, 1] {
        group.forge(install(1, 3, 1, snapshot((1, end), voters(&[1, 2, 3]))));
    }
    group.sync(3);
    ensure!(group.node(3).raw.commit() == 3, "n3 ignores a snapshot while it writes an older one");

    let mut group = Group::with_logs(2, &[&[2], &[2], &[1, 1]], |_| {});
    group.isolate([3]);
    group.elect(1);
    group.heal();
    say("A snapshot is from before n3 was added. n3 may install it or not, but must tell which.");
    group.forge(install(1, 3, 3, snapshot((2, 1), voters(&[1, 2]))));
    ensure!(!group.wire.is_empty(), "n3 doesn't reply to a snapshot whose members lack it");
}

fn what_follows() {
    [false, true].into_iter().for_each(keeps_what_follows);
}

fn keeps_what_follows(is_slow: bool) {
    let mut group = Group::new(3);
    group.elect(1);
    group.catch_up(1);
    if is_slow {
        group.slow_disk(3);
    }
    say("n3 has acknowledged x and y, but knows of no commit. n1 has compacted up to x.");
    group.propose(1, "x");
    group.deliver(to(2));
    group.propose(1, "y");
    group.deliver(to(3));
    let replies = group.take(|message| message.from == id(3));
    group.deliver(to(1));
    group.compact(1);

    say("The snapshot arrives. n1 still counts on the acknowledgement of y.");
    let snapshot = snapshot_of_leader(&mut group);
    group.forge(snapshot);
    group.sync(3);
    group.receive_all(replies);
    group.catch_up(1);
}

fn stale_tail() {
    for commit in [1, 2] {
        let mut group = Group::prepared(3, |n, setup| match n {
            3 => setup.log(&[1, 1, 1, 1]).term(2).commit(commit),
            _ => setup.log(&[1, 1, 2]).commit(2),
        });
        group.compact(1);
        group.isolate([3]);
        group.elect(1);

        say("n3 has everything in the snapshot of n1, but its entries 3 and 4 are stale.");
        group.heal();
        let snapshot = snapshot_of_leader(&mut group);
        group.forge(snapshot);
        group.catch_up(1);
    }
}

fn lost_snapshot() {
    let mut group = lagging();
    await_snapshot(&mut group);
    say("The snapshot is lost, so n1 must send it again.");
    group.lose(|_| true);
    group.catch_up(1);

    let mut group = Group::tuned(3, |config| config.check_quorum = true);
    group.elect(1);
    group.isolate([3]);
    group.put(1, "x");
    group.compact(1);
    say("n3 has long been silent when n1 goes back for it. A snapshot would be lost.");
    group.beat(1, TIMEOUT);
    group.act(1, |node| node.raw.report_unreachable(id(3)));
    group.put(1, "y");
    group.heal();
    group.catch_up(1);
}

fn no_snapshot_yet() {
    for (stored, what) in [(None, "none"), (Some(2), "one that ends at entry 2")] {
        let mut group = Group::new(3);
        group.elect(1);
        group.isolate([3]);
        group.put(1, "x");
        group.put(1, "y");
        if let Some(end) = stored {
            group.act(1, |node| node.compact(end));
        }

        say(&format!(
            "n1 compacts up to entry 3. Its storage prepares a snapshot, and has {what}."
        ));
        group.node(1).storage.compact(3).expect("it is in the log");
        group.act(1, |node| node.raw.compact(3).expect("it is applied"));
        group.heal();
        for _ in 0..5 {
            group.tick(1, 1);
            group.deliver(|message| !is(Kind::Snapshot)(message));
        }
        ensure!(group.wire.is_empty(), "n1 sends a snapshot that its log doesn't continue");

        say("The snapshot is ready.");
        group.isolate([3]);
        group.put(1, "z");
        group.compact(1);
        group.heal();
        group.catch_up(1);
    }

    let mut group = Group::prepared(3, |n, setup| if n == 3 { setup } else { setup.after((1, 5)) });
    say("For a while, the storage of n1 can't read its snapshot.");
    let disk =
        group.obstruct(1, ReadFaults { entries: None, snapshot: Some(|| StorageError::Later) });
    group.elect(1);
    group.beat(1, 3);
    disk.set_faults(ReadFaults::default());
    group.catch_up(1);
}
