//! The checks of the snapshot stage.

use raft::ConfChangeKind::AddLearnerNode;
use raft::{ConfChange, Message, Storage};

use super::named;
use crate::common::build::install;
use crate::common::{Kind, id};
use crate::group::{Group, is, to};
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
    let own = group.node(3).raw.membership().to_string();
    let expected = group.node(1).raw.membership().to_string();
    ensure!(own == expected, "n3 has {own}, but the snapshot has {expected}");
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
}

fn what_follows() {
    let mut group = Group::new(3);
    group.elect(1);
    group.catch_up(1);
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
}

fn no_snapshot_yet() {
    let mut group = Group::new(3);
    group.elect(1);
    group.isolate([3]);
    group.put(1, "x");
    say("n1 has compacted its log, but its storage is still preparing a snapshot.");
    group.node(1).storage.compact(2).expect("it is in the log");
    group.act(1, |node| node.raw.compact(2).expect("it is applied"));
    group.heal();
    group.beat(1, 3);

    say("The snapshot is ready.");
    group.isolate([3]);
    group.put(1, "y");
    group.compact(1);
    group.heal();
    group.catch_up(1);
}
