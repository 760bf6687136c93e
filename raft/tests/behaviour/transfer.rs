//! Leadership transfer (T§3.10; etcd and TinyKV: the TestLeaderTransfer… tests in raft_test.go).

use raft::{Body, ConfChange, ConfChangeKind, ProposeError, RoleKind};

use crate::common::build::{Kind, accepted, heartbeat_reply, vote};
use crate::common::net::group_with;
use crate::common::node::of_kind;
use crate::common::{Net, group, heartbeat, id, message, server};

use RoleKind::{Candidate, Follower, Leader};

fn led(n: u64) -> Net {
    let mut net = group(n);
    net.campaign(1);
    net
}

fn transferee(net: &mut Net) -> Option<u64> {
    net.node(1).raw.status().transferee.map(raft::NodeId::get)
}

/// etcd: TestLeaderTransferToUpToDateNode, TestLeaderTransferToUpToDateNodeFromFollower (TinyKV:
/// TestLeaderTransferToUpToDateNode3A, TestLeaderTransferToUpToDateNodeFromFollower3A). Any server
/// can ask for a transfer.
#[test]
fn to_an_up_to_date_server_and_back() {
    for via_follower in [false, true] {
        let mut net = led(3);
        let (there, back) = if via_follower { (2, 1) } else { (1, 2) };
        net.transfer(there, 2);
        assert_eq!((net.role(1), net.role(2)), (Follower, Leader));
        net.put(1, "x");
        net.transfer(back, 1);
        assert_eq!((net.role(1), net.role(2)), (Leader, Follower));
        net.assert_equal();
    }
}

/// etcd: TestLeaderTransferWithCheckQuorum; T5. The others must vote for the new leader, although
/// the old one is still active.
#[test]
fn through_leases_and_pre_votes() {
    for pre in [false, true] {
        let mut net = group_with(3, |c| {
            c.check_quorum = true;
            c.pre_vote = pre;
        });
        net.campaign(1);
        net.run(5);
        assert_eq!(net.leader(), Some(1));
        net.transfer(1, 2);
        assert_eq!((net.role(1), net.role(2)), (Follower, Leader));
        assert_eq!(net.term(2), 2);
        net.put(2, "x");
        net.transfer(2, 1);
        assert_eq!(net.role(1), Leader);
        assert!(!net.arrived.contains_key(&Kind::RequestPreVote) || pre);
    }
    // T5: after the new leader was told to campaign, there's another heartbeat.
    let mut node = server(2, &[1, 2, 3])
        .tune(|c| {
            c.pre_vote = true;
            c.check_quorum = true;
        })
        .start();
    node.ask(heartbeat(1, 2, 1, 0));
    let sent = node.ask(message(1, 2, 1, Body::TimeoutNow));
    assert_eq!(node.raw.role(), Candidate, "without a pre-vote");
    assert!(
        of_kind(&sent, Kind::RequestVote)
            .iter()
            .all(|m| matches!(m.body, Body::RequestVote { transfer: true, .. }))
    );
    node.ask(heartbeat(1, 2, 1, 0));
    assert_eq!((node.raw.role(), node.raw.term()), (Candidate, 2));
}

/// etcd: TestLeaderTransferToSlowFollower (TinyKV: TestLeaderTransferToSlowFollower3A); T2. The new
/// leader must first get any entries that it lacks.
#[test]
fn to_a_lagging_server() {
    let mut net = led(3);
    net.isolate(3);
    net.put(1, "x");
    net.heal();
    net.transfer(1, 3);
    net.beat(1);
    assert_eq!(net.role(3), Leader);

    let mut node = server(1, &[1, 2]).lead();
    node.ask(accepted(2, 1, 1, 1));
    node.raw.propose("x".into()).expect("it leads");
    node.settle();
    node.raw.transfer_leader(id(2));
    assert!(of_kind(&node.settle(), Kind::TimeoutNow).is_empty(), "2 lacks an entry");
    assert!(of_kind(&node.ask(heartbeat_reply(2, 1, 1)), Kind::TimeoutNow).is_empty());
    let sent = node.ask(accepted(2, 1, 1, 2));
    assert_eq!(of_kind(&sent, Kind::TimeoutNow).len(), 1);
}

/// T§3.10: the new leader needs all entries, and an old acknowledgement doesn't prove that
/// it has them.
#[test]
fn only_to_a_server_with_the_whole_log() {
    let mut leader = server(1, &[1, 2, 3]).log(&[1]).lead();
    leader.raw.propose("3".into()).expect("it leads");
    leader.raw.transfer_leader(id(2));
    leader.settle();
    for (index, told) in [(2, false), (3, true)] {
        let sent = leader.ask(accepted(2, 1, 2, index));
        assert_eq!(!of_kind(&sent, Kind::TimeoutNow).is_empty(), told, "{index}");
    }
}

/// etcd: TestLeaderTransferAfterSnapshot (TinyKV: TestLeaderTransferAfterSnapshot3A).
#[test]
fn to_a_server_that_needs_a_snapshot() {
    let mut net = led(3);
    net.isolate(3);
    net.put(1, "x");
    let last = net.commit(1);
    net.node(1).compact(last);
    net.heal();
    net.node(1).raw.transfer_leader(id(3));
    net.node(1).raw.tick();
    net.gather();
    net.deliver(|m| Kind::of(&m.body) != Kind::Snapshot);
    net.node(3).hold_writes = true;
    net.pump();
    assert_eq!(net.arrived[&Kind::Snapshot], 1);
    assert_eq!((net.role(1), net.role(3)), (Leader, Follower), "the snapshot is not on disk yet");
    net.node(3).hold_writes = false;
    let done = net.node(3).persist_all();
    net.post(3, done);
    net.pump();
    assert_eq!((net.role(1), net.role(3)), (Follower, Leader));
}

/// etcd: TestLeaderTransferToSelf, TestLeaderTransferToNonExistingNode,
/// TestLeaderTransferToNonExistingNodeFromFollower, TestLeaderTransferToLearner (TinyKV:
/// TestLeaderTransferToSelf3A, TestLeaderTransferToNonExistingNode3A; raft-rs:
/// test_leader_transfer_to_learner).
#[test]
fn impossible_targets_are_ignored() {
    for via in [1, 2] {
        let mut net = led(3);
        net.change(1, &ConfChange::single(ConfChangeKind::AddLearnerNode, id(4)));
        for to in [1, 4, 9] {
            net.transfer(via, to);
            assert_eq!((net.role(1), net.term(1)), (Leader, 1), "{to}");
            assert_eq!(transferee(&mut net), None);
        }
        net.put(1, "x");
    }
}

/// etcd: TestLeaderTransferTimeout; T4.
#[test]
fn a_transfer_times_out_after_an_election_timeout() {
    let mut net = led(3);
    net.isolate(3);
    net.transfer(1, 3);
    assert_eq!(transferee(&mut net), Some(3));
    net.ticks(1, 9);
    assert_eq!(transferee(&mut net), Some(3));
    assert_eq!(net.propose(1, "x"), Err(ProposeError::Transferring));
    net.tick(1);
    assert_eq!((net.role(1), transferee(&mut net)), (Leader, None));
    net.put(1, "x");
}

/// etcd: TestLeaderTransferIgnoreProposal; T3. That includes proposals forwarded by a follower.
#[test]
fn proposals_are_refused_during_a_transfer() {
    let mut net = led(3);
    net.isolate(3);
    net.transfer(1, 3);
    let before = net.node(1).raw.last();
    assert_eq!(net.propose(1, "x"), Err(ProposeError::Transferring));
    assert!(ProposeError::Transferring.to_string().starts_with("raft proposal dropped"));
    net.propose(2, "x").expect("passed on");
    assert_eq!(net.refused.len(), 1, "and refused there");
    assert_eq!(net.node(1).raw.last(), before);
}

/// etcd: TestLeaderTransferReceiveHigherTermVote (TinyKV: TestLeaderTransferReceiveHigherTermVote3A).
#[test]
fn a_higher_term_ends_a_transfer() {
    let mut net = led(3);
    net.isolate(3);
    net.transfer(1, 3);
    net.send(vote(2, 1, 2, (9, 9)));
    assert_eq!((net.role(1), transferee(&mut net)), (Follower, None));
}

/// etcd: TestLeaderTransferRemoveNode, TestLeaderTransferDemoteNode (TinyKV:
/// TestLeaderTransferRemoveNode3A).
#[test]
fn removing_or_demoting_the_target_ends_a_transfer() {
    for kind in [ConfChangeKind::RemoveNode, ConfChangeKind::AddLearnerNode] {
        let mut net = led(3);
        net.node(1).hold_applies = true;
        net.change(1, &ConfChange::single(kind, id(3)));
        net.ignore(Kind::TimeoutNow);
        net.transfer(1, 3);
        assert_eq!(transferee(&mut net), Some(3));
        net.node(1).apply_all();
        assert_eq!(transferee(&mut net), None, "{kind:?}");
        net.node(1).hold_applies = false;
        net.put(1, "x");
    }
}

/// etcd: TestLeaderTransferBack (TinyKV: TestLeaderTransferBack3A). A transfer to the current
/// leader cancels an ongoing one.
#[test]
fn a_transfer_can_be_cancelled() {
    let mut net = led(3);
    net.isolate(3);
    net.transfer(1, 3);
    net.transfer(1, 1);
    assert_eq!((net.role(1), transferee(&mut net)), (Leader, None));
    net.put(1, "x");
}

/// etcd: TestLeaderTransferSecondTransferToAnotherNode (TinyKV:
/// TestLeaderTransferSecondTransferToAnotherNode3A).
#[test]
fn a_second_target_replaces_the_first() {
    let mut net = led(3);
    net.isolate(3);
    net.transfer(1, 3);
    net.transfer(1, 2);
    assert_eq!((net.role(1), net.role(2)), (Follower, Leader));
}

/// etcd: TestLeaderTransferSecondTransferToSameNode. Asking again doesn't buy it more time.
#[test]
fn repeating_a_transfer_does_not_extend_it() {
    let mut net = led(3);
    net.isolate(3);
    net.transfer(1, 3);
    net.ticks(1, 5);
    net.transfer(1, 3);
    net.ticks(1, 5);
    assert_eq!((net.role(1), transferee(&mut net)), (Leader, None));
}

// ---- A leader with a stalled disk ----

fn stalled(write_ticks_max: u32) -> Net {
    let mut net = group_with(3, |c| {
        c.write_ticks_max = write_ticks_max;
        (c.pre_vote, c.check_quorum) = (true, true);
    });
    net.campaign(1);
    net.node(1).hold_writes = true;
    net.put(1, "x");
    net
}

#[test]
fn a_stalled_leader_hands_over_and_is_not_re_elected() {
    let mut net = stalled(15);
    net.run(14);
    assert_eq!(net.role(1), Leader, "still within `write_ticks_max`");
    net.run(1);
    assert_eq!(net.role(1), Follower);
    let leader = net.leader();
    assert!(leader.is_some(), "there is a new leader");
    net.run(200);
    assert_eq!(net.leader(), leader, "the new leader stays");
}

#[test]
fn a_stalled_leader_without_a_target_steps_down() {
    let mut net = stalled(8);
    // The followers stop responding, but not long enough to fail the quorum check.
    net.node(1).tick(16);
    assert_ne!(net.role(1), Leader);
}

#[test]
fn without_a_limit_a_stalled_leader_stays() {
    let mut net = stalled(0);
    net.run(200);
    assert_eq!(net.role(1), Leader);
}
