//! Sending and installing snapshots (§7; etcd: raft_snap_test.go and the snapshot
//! tests in raft_test.go).

use raft::{
    ConfChange, ConfChangeKind, ConfState, Entries, Entry, EntryKind, Flow, LogId, RoleKind, Run,
};

use crate::common::build::{Kind, accepted, heartbeat_reply, install, rejected, voters};
use crate::common::node::of_kind;
use crate::common::{Net, Node, append, group, id, ids, message, server, snapshot};

// ---- Installing snapshots ----

/// etcd: TestRestore, TestRestoreFromSnapMsg. Checks the log and membership after installing a
/// snapshot. Duplicates are ignored, and the server can't campaign before the snapshot is on disk.
#[test]
fn a_snapshot_replaces_log_and_membership() {
    let taken = snapshot((11, 11), voters(&[1, 2, 3]));
    let mut node = server(1, &[1, 2]).start();
    node.hold_writes = true;
    node.ask(install(2, 1, 11, taken.clone()));
    assert_eq!(node.raw.last(), LogId::new(11, 11));
    assert_eq!(node.raw.term_at(11), Some(11));
    assert_eq!(node.raw.membership().to_string(), "voters=(1 2 3)");
    assert_eq!(node.raw.leader(), Some(id(2)), "the sender is the leader");
    node.tick(40);
    node.ask(message(2, 1, 11, raft::Body::TimeoutNow));
    assert_eq!(node.raw.role(), RoleKind::Follower, "no campaign before the snapshot is on disk");
    node.persist_all();
    assert_eq!(node.raw.applied_index(), 11);
    node.hold_writes = false;
    let again = node.ask(install(2, 1, 11, taken));
    assert_eq!(again, [accepted(1, 2, 11, 11)], "a second copy is stale");
    node.tick(40);
    assert_eq!(node.raw.role(), RoleKind::Candidate);
}

/// etcd: TestRestoreWithLearner, TestRestoreWithVotersOutgoing; M5.
#[test]
fn learners_and_both_halves_are_restored() {
    let states = [
        ConfState { learners: ids(&[3]), ..voters(&[1, 2]) },
        ConfState { voters_outgoing: ids(&[1, 2, 3]), ..voters(&[2, 3, 4]) },
        ConfState {
            voters_outgoing: ids(&[1, 2]),
            learners: ids(&[5]),
            learners_next: ids(&[2]),
            auto_leave: true,
            ..voters(&[1, 3])
        },
    ];
    for state in states {
        for me in [1, 3] {
            let mut node = server(me, &[2]).start();
            node.ask(install(2, me, 11, snapshot((11, 11), state.clone())));
            assert_eq!(node.raw.membership().conf_state(), state);
            node.restart();
            assert_eq!(node.raw.membership().conf_state(), state, "and on disk");
        }
    }
}

/// etcd: TestRestoreVoterToLearner, TestRestoreLearnerPromotion; raft-rs:
/// test_restore_depromote_voter, test_restore_learner.
#[test]
fn a_snapshot_may_demote_and_promote() {
    let mut node = server(3, &[1, 2, 3]).start();
    let demoted = ConfState { learners: ids(&[3]), ..voters(&[1, 2]) };
    node.ask(install(1, 3, 11, snapshot((11, 11), demoted)));
    assert!(node.raw.membership().is_learner(id(3)));
    node.ask(install(1, 3, 11, snapshot((11, 12), voters(&[1, 2, 3]))));
    assert!(node.raw.membership().is_voter(id(3)));
    assert!(!node.raw.membership().is_learner(id(3)));
}

#[test]
fn a_snapshot_without_the_receiver_is_ignored() {
    let mut node = server(1, &[1, 2]).start();
    let answer = node.ask(install(2, 1, 11, snapshot((11, 11), voters(&[2, 3]))));
    assert_eq!(answer, [accepted(1, 2, 11, 0)]);
    assert_eq!(node.raw.last(), LogId::ZERO);
}

/// etcd: TestRestoreIgnoreSnapshot (TinyKV: TestRestoreIgnoreSnapshot2C). If all entries are
/// committed, there's no need for the snapshot. If only the last one exists, the log is kept and
/// committed up to there.
#[test]
fn a_snapshot_of_known_entries_is_ignored() {
    for behind in [1, 2] {
        let mut node = server(1, &[1, 2]).log(&[1, 1, 1]).commit(2).start();
        node.settle();
        node.ask(install(2, 1, 1, snapshot((1, behind), voters(&[1, 2]))));
        assert_eq!((node.raw.commit(), node.raw.last().index), (2, 3));
    }
    let mut node = server(1, &[1, 2]).log(&[1, 1, 1, 1]).commit(1).start();
    node.settle();
    node.ask(install(2, 1, 1, snapshot((1, 3), voters(&[1, 2]))));
    assert_eq!((node.raw.commit(), node.raw.last().index), (3, 4));
    assert_eq!(node.raw.compacted(), LogId::ZERO, "the log is kept");
}

/// S11: a snapshot must not contradict a committed entry.
#[test]
fn a_snapshot_never_replaces_committed_entries() {
    let mut node = server(1, &[1, 2]).log(&[2; 60]).commit(60).start();
    node.settle();
    node.ask(install(2, 1, 3, snapshot((3, 60), voters(&[1, 2]))));
    assert_eq!(node.raw.last(), LogId::new(2, 60));
}

/// etcd: TestLearnerReceiveSnapshot.
#[test]
fn a_learner_catches_up_by_a_snapshot() {
    let mut net = group(2);
    net.campaign(1);
    net.change(1, &ConfChange::single(ConfChangeKind::AddLearnerNode, id(3)));
    for n in 0..10 {
        net.put(1, &format!("{n}"));
    }
    net.node(1).compact(11);
    net.nodes.insert(3, server(3, &[]).start());
    net.beat(1);
    net.beat(1);
    assert_eq!(net.node(3).raw.compacted().index, 11);
    net.assert_equal();
}

// ---- Sending snapshots ----

/// The leader of two servers, with a log that starts after index 11. The other
/// server is active.
fn leader() -> Node {
    let mut node = server(1, &[1, 2]).after((11, 11)).lead();
    node.take(heartbeat_reply(2, 1, 12));
    node.settle();
    node
}

/// Like `leader`, after sending a snapshot.
fn sending() -> Node {
    let mut node = leader();
    let sent = node.ask(rejected(2, 1, 12, 11, (0, 0)));
    assert_eq!(of_kind(&sent, Kind::Snapshot).len(), 1);
    node
}

/// etcd: TestProvideSnap, TestSendingSnapshotSetPendingSnapshot (TinyKV: TestProvideSnap2C).
#[test]
fn a_follower_lacking_compacted_entries_gets_a_snapshot() {
    let node = sending();
    let pr = node.progress(2);
    assert!(matches!(pr.flow, Flow::Snapshot { pending: 11 }));
    assert_eq!((pr.matched, pr.next), (0, 12));
}

#[test]
fn the_application_can_have_a_snapshot_sent_in_place_of_entries() {
    let mut node = server(1, &[1, 2, 3]).after((11, 11)).lead();
    node.take(accepted(2, 1, 12, 12));
    node.raw.propose("13".into()).expect("it leads");
    node.take(accepted(3, 1, 12, 12));
    node.settle();
    node.take(accepted(3, 1, 12, 13));
    node.settle();

    node.raw.send_snapshot(id(2));
    assert!(node.progress(2).is_probing(), "the only snapshot is older than its log");
    node.compact(13);
    for _ in 0..2 {
        node.raw.send_snapshot(id(2));
    }
    assert_eq!(of_kind(&node.settle(), Kind::Snapshot).len(), 1);
    assert!(matches!(node.progress(2).flow, Flow::Snapshot { pending: 13 }));
}

/// etcd: TestIgnoreProvidingSnap. Only active followers get snapshots.
#[test]
fn an_inactive_follower_gets_no_snapshot() {
    let mut node = server(1, &[1, 2, 3]).after((11, 11)).tune(|c| c.check_quorum = true).lead();
    for of in [2, 3] {
        node.take(accepted(of, 1, 12, 12));
    }
    node.settle();
    node.raw.propose("13".into()).expect("it leads");
    node.raw.propose("14".into()).expect("it leads");
    node.settle();
    node.take(accepted(3, 1, 12, 14));
    node.settle();
    node.compact(14);
    node.tick(10);
    node.raw.report_unreachable(id(2));
    let pr = node.progress(2);
    assert_eq!((pr.recent_active, pr.next, pr.is_paused()), (false, 13, false));
    node.raw.propose("15".into()).expect("it leads");
    assert!(of_kind(&node.settle(), Kind::Snapshot).is_empty());
    let sent = node.ask(heartbeat_reply(2, 1, 12));
    assert_eq!(of_kind(&sent, Kind::Snapshot).len(), 1);
}

/// etcd: TestSnapshotFailure. After a failure, the leader waits for the follower and
/// then continues probing.
#[test]
fn a_failed_snapshot_is_tried_again() {
    let mut node = sending();
    node.raw.report_snapshot(id(2), false);
    let pr = node.progress(2);
    assert!(pr.is_probing() && pr.paused);
    assert_eq!((pr.matched, pr.next), (0, 1));
    assert!(node.settle().is_empty());
    let sent = node.ask(heartbeat_reply(2, 1, 12));
    assert_eq!(of_kind(&sent, Kind::Snapshot).len(), 1);
}

/// etcd: TestSnapshotSucceed. The follower needs the entries after the snapshot next.
#[test]
fn replication_continues_after_the_snapshot() {
    let mut node = sending();
    node.raw.report_snapshot(id(2), true);
    let pr = node.progress(2);
    assert!(pr.is_probing() && pr.paused);
    assert_eq!((pr.matched, pr.next), (0, 12));
    node.raw.report_snapshot(id(2), false);
    assert_eq!(node.progress(2).next, 12, "only the first report counts");
}

/// etcd: TestSnapshotAbort. Once a follower has acknowledged entries covered by the snapshot, it no
/// longer needs it.
#[test]
fn an_acknowledgement_ends_the_snapshot_state() {
    for index in [11, 12] {
        let mut node = sending();
        let sent = node.ask(accepted(2, 1, 12, index));
        let pr = node.progress(2);
        assert!(matches!(pr.flow, Flow::Replicate { .. }), "{index}");
        assert_eq!((pr.matched, pr.next), (index, 13), "missing entries are sent at once");
        assert_eq!(
            of_kind(&sent, Kind::Append).iter().filter(|_| index == 11).count() > 0,
            index == 11
        );
    }
    let mut node = sending();
    node.ask(accepted(2, 1, 12, 5));
    assert!(
        matches!(node.progress(2).flow, Flow::Snapshot { .. }),
        "an acknowledgement of 5 does not reach the snapshot"
    );
}

// ---- Compacting the log ----

/// A snapshot is installed while a membership change is being applied. Since it already includes
/// the change, we must not apply it twice.
#[test]
fn a_snapshot_overtakes_membership_changes_under_way() {
    let mut node = server(1, &[1, 2, 3]).start();
    let add = ConfChange::single(ConfChangeKind::AddNode, id(4));
    let entry = Entry { kind: EntryKind::ConfChangeV2, data: add.encode() };
    let mut change = Entries::from(Run::new(1, 1, vec![Entry::default()]).expect("not empty"));
    change.push(Run::new(1, 2, vec![entry]).expect("not empty")).expect("consecutive");
    let body = raft::Body::AppendEntries { prev: LogId::ZERO, entries: change, commit: 2 };
    node.hold_applies = true;
    node.ask(message(2, 1, 1, body));
    assert_eq!(node.applies.len(), 1, "under way");
    // Meanwhile, server 4 was added and removed again.
    node.ask(install(2, 1, 1, snapshot((1, 9), voters(&[1, 2, 3]))));
    node.apply_all();
    assert_eq!(node.raw.membership().to_string(), "voters=(1 2 3)");
    assert_eq!(node.raw.applied_index(), 9);
    node.ask(append(2, 1, 1, (1, 9), &[1], 10));
    node.apply_all();
    assert_eq!(node.raw.applied_index(), 10, "S5: the applied index never decreases");
}

/// A server that has missed the creation of its group knows no members. The others may still need
/// its vote, and since their logs start after a snapshot, it needs that before any entry.
#[test]
fn a_server_without_members_votes_and_takes_a_snapshot() {
    let founder = server(1, &[1, 2, 3]).after((1, 1));
    let mut net = Net::of([founder, server(2, &[]), server(3, &[])]);
    net.ticks(2, 100);
    assert_eq!((net.role(2), net.term(2)), (RoleKind::Follower, 0), "it never campaigns");

    net.ignore(Kind::Snapshot);
    net.campaign(1);
    assert_eq!(net.role(1), RoleKind::Leader);
    net.restart(2);
    assert_eq!(net.node(2).raw.hard_state().vote, Some(id(1)));
    assert_eq!(net.node(2).raw.last(), LogId::ZERO);

    net.heal();
    for n in [2, 3] {
        net.node(1).raw.report_snapshot(id(n), false);
    }
    net.beat(1);
    net.put(1, "x");
    net.assert_equal();
    assert_eq!(net.node(2).raw.membership().to_string(), "voters=(1 2 3)");
    assert_eq!(net.node(2).raw.hard_state().vote, Some(id(1)));
}
