//! What the seeds reach too rarely, and what a caller is told.

use std::sync::mpsc::{Sender, channel};

use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use raft::trace::{At, Event};
use raft::{
    Body, ConfChange, Config, HardState, MemStorage, NewError, Obstacle, RawNode, ReadMode,
    RoleKind, Storage, Tracer,
};

use crate::caller::{Disk, Fault};
use crate::common::build::{accepted, pre_vote, voters};
use crate::common::net::group_with;
use crate::common::{
    Kind, Net, Node, grant, group, heartbeat, id, message, server, snapshot, vote,
};

struct Obstacles(Sender<String>);

impl Tracer for Obstacles {
    fn event(&mut self, _: &At, event: Event<'_>) {
        if let Event::Blocked(obstacle) = event {
            _ = self.0.send(obstacle.to_string());
        }
    }
}

fn with_failing_reads(mut node: Node, reads: u32) -> (Node, Disk) {
    let disk = Disk::new(node.storage.clone());
    disk.fail(Fault::Error, reads);
    node.raw = RawNode::new(node.config.clone(), Box::new(disk.clone())).expect("a good start");
    (node, disk)
}

fn use_leases(config: &mut Config) {
    (config.read_mode, config.check_quorum) = (ReadMode::Lease, true);
}

#[test]
fn a_failed_read_is_named_once_and_retried_after_a_tick() {
    let start = || server(1, &[1, 2]).log(&[1]).commit(1).start();
    let (mut node, _) = with_failing_reads(start(), 1);
    node.settle();
    assert_eq!(node.raw.applied_index(), 1, "a single failure needs no tick");

    let ((mut node, disk), (tracer, traced)) = (with_failing_reads(start(), 100), channel());
    node.raw.set_tracer(Box::new(Obstacles(tracer)));
    node.tick(3);
    let traced = Vec::from_iter(traced.try_iter());
    assert_eq!(traced, ["cannot read entry 1 to apply it: storage: a bad sector"]);
    assert!(matches!(node.raw.obstacles()[..], [Obstacle::ReadFailed { index: 1, .. }]));

    disk.fail(Fault::Error, 0);
    node.tick(1);
    assert_eq!((node.raw.applied_index(), node.raw.obstacles()), (1, vec![]));
}

#[test]
fn a_leader_names_the_follower_that_it_cannot_read_for() {
    for setup in [server(1, &[1, 2]).log(&[1]), server(1, &[1, 2]).after((1, 1))] {
        let (leader, disk) = with_failing_reads(setup.start(), 100);
        let mut net = Net::of([server(2, &[1, 2]), server(1, &[1, 2]).after((1, 1))]);
        net.nodes.insert(1, leader);
        net.campaign(1);
        let found = net.node(1).raw.obstacles();
        assert!(
            matches!(found[..], [Obstacle::ReadFailed { follower: Some(to), .. }] if to == id(2))
        );

        disk.fail(Fault::Error, 0);
        net.beat(1);
        assert_eq!(net.node(1).raw.obstacles(), []);
    }
}

#[test]
fn a_snapshot_from_before_the_join_arrives_once() {
    let mut net = Net::of([server(1, &[1]).after((1, 1)), server(2, &[1])]);
    net.campaign(1);
    net.change(1, &ConfChange::single(AddLearnerNode, id(2)));
    for (has_arrived, sent) in [(false, 2), (true, 2), (true, 2)] {
        net.node(1).raw.report_snapshot(id(2), has_arrived);
        net.ticks(1, 3);
        assert_eq!(net.arrived[&Kind::Snapshot], sent);
        assert!(matches!(net.node(1).raw.obstacles()[..], [Obstacle::SnapshotNeeded { .. }]));
    }

    net.node(1).compact(2);
    net.ticks(1, 3);
    assert_eq!(net.arrived[&Kind::Snapshot], 3, "another one is sent, although it is too old");
    net.node(1).raw.report_snapshot(id(2), true);

    net.node(1).compact(3);
    net.beat(1);
    net.assert_equal();
    assert_eq!(net.node(1).raw.obstacles(), []);
}

#[test]
fn a_snapshot_from_before_the_join_is_repeated_after_growing_pauses() {
    let mut net = Net::of([server(1, &[1]).after((1, 1)), server(2, &[1])]);
    net.campaign(1);
    net.change(1, &ConfChange::single(AddLearnerNode, id(2)));

    let timeout = net.node(1).config.election_ticks;
    for pause in [16, 32, 64, 128, 256, 512, 1024, 1024] {
        let sent = net.arrived[&Kind::Snapshot];
        net.node(1).raw.report_snapshot(id(2), true);
        net.ticks(1, pause * timeout);
        assert_eq!(net.arrived[&Kind::Snapshot], sent, "within {pause} timeouts");
        net.ticks(1, timeout);
        assert_eq!(net.arrived[&Kind::Snapshot], sent + 1, "after {pause} timeouts");
    }
}

#[test]
fn an_empty_joiner_campaigns_once_it_has_the_members() {
    let mut net = Net::of([server(1, &[1]), server(2, &[])]);
    net.campaign(1);
    net.change(1, &ConfChange::single(AddNode, id(2)));
    net.put(1, "x");
    net.campaign(2);
    net.assert_equal();
    assert_eq!(net.node(2).refusals, []);
    assert_eq!(net.node(2).conf_states.range(1..).next(), None, "it has no members to store");
    assert_eq!(
        (net.leader(), net.node(2).raw.obstacles()),
        (Some(1), vec![Obstacle::MembersUnknown])
    );

    let meta = net.node(1).raw.snapshot_meta().expect("it knows the members");
    net.node(2).storage.set_members(&meta);
    net.restart(2);
    net.pump();
    net.campaign(2);
    assert_eq!((net.leader(), net.node(2).raw.obstacles()), (Some(2), vec![]));
}

#[test]
fn a_start_is_only_refused_if_the_members_differ() {
    for (second, is_refused) in [(AddLearnerNode, true), (RemoveNode, false)] {
        let mut net = group(1);
        net.campaign(1);
        net.change(1, &ConfChange::single(AddLearnerNode, id(2)));
        net.change(1, &ConfChange::single(second, id(2)));

        let storage = &net.node(1).storage;
        for to in [1, 3] {
            storage.compact(to).expect("in the log");
            let config = Config { applied: 3, ..Config::new(id(1)) };
            match RawNode::new(config, Box::new(storage.clone())) {
                Ok(_) => assert!(!is_refused),
                Err(why) => assert!(is_refused && matches!(why, NewError::MembersOutdated { .. })),
            }
        }
    }
}

#[test]
fn stored_members_prove_the_commit_of_their_own_entry() {
    for (term, commit) in [(1, 2), (2, 0)] {
        let storage = server(1, &[1]).log(&[1, 1]).storage();
        storage.set_members(&snapshot((term, 2), voters(&[1, 2])).meta);
        assert_eq!(storage.initial_state().expect("in memory").hard_state.commit, commit);
    }
}

#[test]
fn a_late_snapshot_leaves_newer_members_alone() {
    let storage = server(1, &[1]).log(&[1, 1]).storage();
    storage.set_members(&snapshot((1, 2), voters(&[1, 2])).meta);
    storage.set_snapshot(snapshot((1, 1), voters(&[1])));
    assert_eq!(storage.initial_state().expect("in memory").conf_state, voters(&[1, 2]));
    assert_eq!(storage.members_index(), Some(2));
}

#[test]
fn a_snapshot_without_voters_leaves_the_members_alone() {
    let storage = server(1, &[1]).log(&[1]).storage();
    storage.set_snapshot(snapshot((1, 1), voters(&[])));
    assert_eq!(storage.initial_state().expect("in memory").conf_state, voters(&[1]));
}

/// Returns a server whose entries 2 and 3 have each added a learner.
fn after_two_changes() -> Node {
    let mut net = group(1);
    net.campaign(1);
    net.change(1, &ConfChange::single(AddLearnerNode, id(2)));
    net.change(1, &ConfChange::single(AddLearnerNode, id(3)));
    net.nodes.remove(&1).expect("it exists")
}

/// Restarts `node` so that it applies its log again, one entry at a time.
fn replay(node: &Node) -> RawNode {
    node.storage.set_hard_state(HardState { commit: 0, ..node.storage.hard_state() });
    let disk = Disk::new(node.storage.clone());
    disk.fail(Fault::Short, u32::MAX);
    RawNode::new(node.config.clone(), Box::new(disk)).expect("a good start")
}

#[test]
fn a_change_cannot_overtake_an_earlier_one() {
    let node = after_two_changes();
    let mut raw = replay(&node);
    let mut applies = [1, 2, 3].map(|commit| {
        raw.step(heartbeat(2, 1, 2, commit)).expect("well formed");
        raw.ready().apply.expect("newly committed")
    });
    assert_eq!(raw.apply_conf_change(&mut applies[2]), Ok(None));

    for apply in applies {
        raw.applied(apply.done()).expect("possible");
    }
    assert_eq!(raw.membership(), node.raw.membership());
}

#[test]
fn a_replayed_change_returns_no_later_members() {
    let node = after_two_changes();
    let meta = node.raw.snapshot_meta().expect("it knows the members");
    node.storage.set_members(&meta);
    let mut raw = replay(&node);
    for members in [None, None, Some(meta.conf_state)] {
        let apply = raw.ready().apply.expect("committed");
        assert_eq!(raw.applied(apply.done()), Ok(members));
    }
}

#[test]
fn a_joiner_with_only_a_snapshot_is_told_to_store_the_term() {
    let storage = MemStorage::default();
    storage.apply_snapshot(snapshot((2, 5), voters(&[1]))).expect("the first one");
    let refusal = RawNode::new(Config::new(id(2)), Box::new(storage)).err();
    assert!(refusal.is_some_and(|why| why.to_string().contains("set_hard_state")));
}

#[test]
fn a_hard_state_implies_a_promise() {
    let mut node = server(1, &[1, 2, 3]).term(1).tune(use_leases).start();
    assert_eq!(node.ask(vote(3, 1, 2, (1, 1))), []);
}

/// Server 3 could restart with an empty disk, and vote for server 2 at once.
#[test]
fn a_follower_that_has_written_nothing_gives_no_lease() {
    for (follower, reads) in [(2, 1), (3, 0)] {
        let mut node = server(1, &[1, 2, 3]).tune(use_leases).lead();
        node.ask(accepted(2, 1, 1, 1));
        node.tick(1);
        node.ask(message(follower, 1, 1, Body::HeartbeatReply { read: 1, commit: 0 }));
        node.raw.read_index("read".into()).expect("it leads");
        node.settle();
        assert_eq!(node.reads.len(), reads);
    }
}

#[test]
fn a_hanging_leader_gets_past_a_dead_successor() {
    let mut net = group_with(3, |config| config.write_ticks_max = 10);
    net.campaign(1);
    net.node(1).hold_applies = true;
    net.put(1, "x");
    net.isolate(3);
    net.ticks(1, 40);
    assert_eq!(net.leader(), Some(2));
}

#[test]
fn a_leader_that_cannot_read_gets_past_a_successor_without_members() {
    let setup = |n| server(n, &[1, 2, 3]).log(&[1]).tune(|config| config.write_ticks_max = 10);
    let mut net = Net::of([setup(1), setup(2), server(3, &[]).log(&[1])]);
    net.nodes.insert(1, with_failing_reads(setup(1).start(), u32::MAX).0);
    net.campaign(1);
    net.ticks(1, 39);
    assert_eq!(net.leader(), Some(1));
    net.ticks(1, 1);
    assert_eq!(net.leader(), Some(2));
}

#[test]
fn a_server_whose_campaigns_miss_the_leader_tells_it_the_term() {
    for setup in [server(2, &[1]).learners(&[2]), server(2, &[]), server(2, &[2, 3])] {
        let mut node = setup.term(5).start();
        assert_eq!(node.ask(heartbeat(1, 2, 1, 0)), [], "as in etcd");
        node.tick(100);
        assert_eq!(node.ask(heartbeat(1, 2, 1, 0)), [accepted(2, 1, node.raw.term(), 0)]);
        assert_eq!(node.ask(vote(1, 2, 1, (1, 1))), [grant(2, 1, node.raw.term(), false)]);
    }
}

/// A group that was created from a snapshot starts in term 0.
#[test]
fn a_pre_vote_can_be_refused_before_the_first_term() {
    let mut founder = server(1, &[1, 2]).after((1, 1)).term(0).start();
    let mut empty = server(2, &[1, 2]).tune(|config| config.pre_vote = true).start();
    empty.stand();
    empty.take(founder.ask(pre_vote(2, 1, 1, (0, 0))).remove(0));
    assert_eq!(empty.raw.role(), RoleKind::Follower);
}

#[test]
fn a_founder_that_only_lists_its_peers_is_told_so() {
    let storage = raft::MemStorage::with_conf_state(raft::ConfState::of_voters([id(2), id(3)]));
    let config = raft::Config::new(id(1));
    let mut raw = raft::RawNode::new(config.clone(), Box::new(storage)).unwrap();
    assert_eq!(raw.obstacles(), [], "it may be joining");

    (0..config.election_ticks).for_each(|_| raw.tick());
    assert_eq!(raw.obstacles(), [Obstacle::NotAMember]);
}
