//! Linearizable reads (§8, T§6.4; etcd: the TestReadOnly… of raft_test.go).

use raft::{Body, ConfChange, ConfChangeKind, Message, ReadMode, ReadState, ReadTag};

use crate::common::build::{Kind, accepted, message};
use crate::common::net::group_with;
use crate::common::node::of_kind;
use crate::common::{Net, Node, group, id, server};

fn beat_reply(from: u64, term: u64, read: u64) -> Message {
    message(from, 1, term, Body::HeartbeatReply { read, commit: 0 })
}

fn leader() -> Node {
    let mut node = server(1, &[1, 2, 3]).lead();
    node.ask(accepted(2, 1, 1, 1));
    node.ask(accepted(3, 1, 1, 1));
    node
}

/// The latest read in these heartbeats.
fn number(messages: &[raft::Message]) -> u64 {
    let beats = of_kind(messages, Kind::Heartbeat);
    let Body::Heartbeat { read, .. } = beats[0].body else { panic!("a heartbeat") };
    read
}

/// etcd: TestReadOnlyOptionSafe, TestReadOnlyWithLearner, TestRawNodeReadIndex. Reads work on every
/// server, which gets back its own context and the index that was committed when it asked.
#[test]
fn any_server_can_start_a_read() {
    let all = [1, 2, 3, 4];
    let mut net = Net::of(all.map(|n| server(n, &[1, 2, 3]).learners(&[4])));
    net.campaign(1);
    for (n, proposals) in [(1, 10), (2, 10), (3, 10), (4, 10), (1, 10), (4, 0)] {
        for p in 0..proposals {
            net.put(1, &format!("{p}"));
        }
        let read = net.read(n, "ctx").expect("a majority answers");
        assert_eq!((read.index, &read.context[..]), (net.commit(1), &b"ctx"[..]), "at {n}");
        assert!(net.node(n).reads.is_empty(), "once");
    }
    assert_eq!(net.node(1).raw.status().pending_reads, 0);
}

/// etcd: TestReadOnlyOptionLease, TestReadOnlyOptionLeaseWithoutCheckQuorum and raft-rs:
/// test_read_only_option_lease_without_check_quorum. The last two can't happen here, as
/// `ReadMode::Lease` requires check-quorum.
#[test]
fn a_lease_read_needs_no_heartbeats() {
    let mut net = group_with(3, |c| {
        c.check_quorum = true;
        c.read_mode = ReadMode::Lease;
    });
    net.campaign(1);
    net.put(1, "x");
    net.beat(1);
    let before = net.arrived.get(&Kind::Heartbeat).copied();
    for n in [1, 2, 3] {
        assert_eq!(net.read(n, "ctx").expect("at once").index, 2, "{n}");
    }
    assert_eq!(net.arrived.get(&Kind::Heartbeat).copied(), before);
}

/// etcd: TestRaftFreesReadOnlyMem.
#[test]
fn answered_reads_are_forgotten() {
    let mut node = leader();
    node.raw.read_index("a".into()).expect("it leads");
    let read = number(&node.settle());
    assert_eq!(node.raw.status().pending_reads, 1);
    node.ask(beat_reply(2, 1, read));
    assert_eq!(node.raw.status().pending_reads, 0);
    assert_eq!(node.reads, [ReadState { index: 1, context: "a".into() }]);
}

/// When no disk accepts writes, the leader can't commit its first entry, but it still gets replies
/// to its heartbeats.
#[test]
fn a_leader_that_cannot_commit_keeps_a_limited_number_of_reads() {
    let mut node = server(1, &[1, 2, 3]).lead();
    for _ in 0..10_000 {
        node.ask(message(2, 1, 0, Body::ReadIndex { context: "a".into() }));
    }
    assert_eq!(node.raw.status().pending_reads, 4096);
    let read = number(&node.ask(accepted(2, 1, 1, 1)));
    let answered = node.ask(beat_reply(2, 1, read));
    assert_eq!(of_kind(&answered, Kind::ReadReply).len(), 4096);
}

/// Confirming a read also confirms all reads before it, but none after it.
#[test]
fn a_confirmation_covers_earlier_reads_only() {
    let mut node = leader();
    let mut numbers = Vec::new();
    for context in ["a", "b", "c"] {
        node.raw.read_index(context.into()).expect("it leads");
        numbers.push(number(&node.settle()));
    }
    node.ask(beat_reply(2, 1, numbers[1]));
    let contexts: Vec<_> = node.reads.iter().map(|r| r.context.clone()).collect();
    assert_eq!(contexts, ["a", "b"]);
    node.ask(beat_reply(3, 1, numbers[2]));
    assert_eq!(node.reads.len(), 3);
}

/// etcd: TestReadOnlyDuplicateRequest; I2. Clients may reuse a context and replies may be late, but
/// that should never confirm a newer read.
#[test]
fn late_answers_do_not_confirm_later_reads() {
    let mut node = leader();
    node.raw.read_index("A".into()).expect("it leads");
    let first = number(&node.settle());
    node.ask(beat_reply(2, 1, first));
    assert_eq!(node.reads.len(), 1);
    // By now, there may be another leader, and the same context is used for another read.
    node.raw.read_index("A".into()).expect("it still believes it is the leader");
    let second = number(&node.settle());
    assert!(second > first, "read numbers are never reused");
    for _ in 0..3 {
        node.ask(beat_reply(2, 1, first));
        node.ask(beat_reply(3, 1, first));
        node.ask(beat_reply(3, 1, 0));
    }
    assert_eq!(node.reads.len(), 1, "delayed replies confirm nothing");
    node.ask(beat_reply(3, 1, second));
    assert_eq!(node.reads.len(), 2);
    // A duplicated request has the same effect.
    node.ask(message(2, 1, 0, Body::ReadIndex { context: "A".into() }));
    let before = node.ask(message(2, 1, 0, Body::ReadIndex { context: "A".into() }));
    node.ask(beat_reply(3, 1, second));
    assert_eq!(node.raw.status().pending_reads, 2);
    let answered = node.ask(beat_reply(3, 1, number(&before)));
    assert_eq!(of_kind(&answered, Kind::ReadReply).len(), 2, "one reply per request");
}

/// raft-rs: test_read_when_quorum_becomes_less. Removing a server may be all that a read
/// was waiting for.
#[test]
fn a_smaller_quorum_confirms_waiting_reads() {
    let mut net = group(2);
    net.campaign(1);
    net.ignore(Kind::HeartbeatReply);
    assert_eq!(net.read(1, "a"), None);
    net.change(1, &ConfChange::single(ConfChangeKind::RemoveNode, id(2)));
    assert_eq!(net.node(1).reads.len(), 1, "no other server can lead now");
}

/// etcd: TestNodeReadIndexToOldLeader. The old leader passes the read on to the new one. That
/// should reply directly to the server that asked.
#[test]
fn a_former_leader_forwards_a_read() {
    let mut net = group(3);
    net.campaign(1);
    net.campaign(2);
    net.send(message(3, 1, 0, Body::ReadIndex { context: "a".into() }));
    let commit = net.commit(2);
    assert_eq!(net.node(3).reads, [ReadState { index: commit, context: "a".into() }]);
    assert!(net.node(1).reads.is_empty());
}

/// Returns server 2, a follower of server 1, and the request with which it has forwarded the read "a".
fn asking_follower(tag: ReadTag) -> (Node, Message) {
    let mut node = server(2, &[1, 2, 3]).tune(|config| config.read_tag = tag).start();
    node.ask(message(1, 2, 1, Body::Heartbeat { commit: 0, read: 0 }));
    node.raw.read_index("a".into()).expect("it has a leader");
    let request = node.settle().remove(0);
    (node, request)
}

#[test]
fn a_follower_only_takes_replies_to_the_reads_of_this_start() {
    let reply = |request: Message| {
        let Body::ReadIndex { context } = request.body else { panic!("{request:?}") };
        message(1, 2, 1, Body::ReadIndexReply { index: 0, context })
    };
    for [before, after] in [[ReadTag::Random; 2], [ReadTag::Given([1; 8]), ReadTag::Given([2; 8])]]
    {
        let ((_, old), (mut node, new)) = (asking_follower(before), asking_follower(after));
        node.ask(reply(old));
        assert!(node.reads.is_empty());
        node.ask(reply(new));
        assert_eq!(node.reads, [ReadState { index: 0, context: "a".into() }]);
    }
    assert_eq!(
        asking_follower(ReadTag::Given([1; 8])).1,
        asking_follower(ReadTag::Given([1; 8])).1
    );
}

/// A former leader passes a read on to the server that it believes to lead, which may be the asker.
#[test]
fn a_read_that_returns_to_its_server_keeps_its_context() {
    let (mut node, request) = asking_follower(ReadTag::Random);
    let returned = Message { to: id(2), ..request.clone() };
    assert_eq!(node.ask(returned.clone()), [request]);

    let mut leader = server(2, &[2]).tune(|config| config.read_tag = ReadTag::Given([7; 8])).lead();
    leader.ask(returned);
    assert!(leader.reads.is_empty(), "that read is from another start");
    leader.ask(Message { to: id(2), ..asking_follower(ReadTag::Given([7; 8])).1 });
    assert_eq!(leader.reads, [ReadState { index: 1, context: "a".into() }]);
}

mod lease {
    //! Lease reads (T§6.4.1). They rely on followers keeping their promise not to vote
    //! for another server.

    use raft::{AppendReply, Body, ConfChange, ConfChangeKind, Config, ReadMode, RoleKind};

    use crate::common::build::{Kind, grant, heartbeat, message, vote};
    use crate::common::net::group_with;
    use crate::common::{Net, id, server};

    /// With an election timeout of ten ticks.
    const LEASE_TICKS: u32 = 6;

    fn leased(c: &mut Config) {
        c.read_mode = ReadMode::Lease;
        c.check_quorum = true;
        c.election_ticks = 10;
    }

    /// Three servers, with a lease for server 1.
    fn group() -> Net {
        let mut net = group_with(3, leased);
        net.campaign(1);
        net.beat(1);
        assert_eq!(net.role(1), RoleKind::Leader);
        net
    }

    /// True if server 1 answers a read without sending heartbeats.
    fn answers_alone(net: &mut Net) -> bool {
        net.node(1).reads.clear();
        net.node(1).raw.read_index("read".into()).expect("it leads");
        // Discard all of its messages.
        net.node(1).settle();
        !std::mem::take(&mut net.node(1).reads).is_empty()
    }

    /// An isolated leader takes a while to step down. Its lease must end long before that, because
    /// there may already be a new leader.
    #[test]
    fn a_lease_is_over_long_before_the_leader_steps_down() {
        let mut net = group();
        net.isolate(1);
        for tick in 0..LEASE_TICKS {
            assert!(answers_alone(&mut net), "{tick} ticks after the heartbeat");
            net.tick(1);
        }
        assert!(!answers_alone(&mut net));
        net.ticks(1, 2);
        assert_eq!(net.role(1), RoleKind::Leader);
        assert!(!answers_alone(&mut net));
    }

    /// If a quorum requires two, neither the election nor a single reply is enough for a lease.
    #[test]
    fn a_quorum_has_to_answer() {
        let mut net = group_with(5, leased);
        net.campaign(1);
        assert!(!answers_alone(&mut net));
        [3, 4, 5].into_iter().for_each(|n| net.isolate(n));
        net.beat(1);
        assert!(!answers_alone(&mut net), "two of five");
        net.heal();
        net.beat(1);
        assert!(answers_alone(&mut net));
    }

    /// The lease begins when the heartbeat is sent, no matter how late the reply arrives.
    #[test]
    fn a_late_reply_extends_the_lease_from_the_heartbeat() {
        let mut net = group();
        net.ignore(Kind::HeartbeatReply);
        net.ticks(1, 10);
        assert!(!answers_alone(&mut net));
        let reply = |read| message(2, 1, 1, Body::HeartbeatReply { read, commit: 0 });
        net.node(1).ask(reply(1));
        assert!(!answers_alone(&mut net), "the lease counts from the first heartbeat");
    }

    /// New members have not made any promises.
    #[test]
    fn a_membership_change_restarts_the_lease() {
        let mut net = group();
        assert!(answers_alone(&mut net));
        net.change(1, &ConfChange::single(ConfChangeKind::AddNode, id(4)));
        assert!(!answers_alone(&mut net));
        net.beat(1);
        assert!(answers_alone(&mut net));
    }

    /// A message with a higher term is no excuse for breaking a promise.
    #[test]
    fn a_promise_outlives_a_higher_term() {
        let mut node = server(1, &[1, 2, 3]).tune(leased).start();
        node.ask(heartbeat(2, 1, 1, 0));
        let nudge = Body::AppendEntriesReply(AppendReply::Accepted { index: 0, commit: 0 });
        node.ask(message(3, 1, 5, nudge));
        assert_eq!((node.raw.term(), node.raw.leader()), (5, None));
        assert!(node.ask(vote(3, 1, 5, (9, 9))).is_empty(), "within the old term");
        assert!(node.ask(vote(3, 1, 6, (9, 9))).is_empty(), "in the new term");
        assert_eq!(node.raw.term(), 5);
        node.raw.set_election_timeout(30);
        node.tick(9);
        assert!(node.ask(vote(3, 1, 6, (9, 9))).is_empty());
        node.tick(1);
        assert_eq!(node.ask(vote(3, 1, 6, (9, 9))), [grant(1, 3, 6, true)]);
    }

    /// Calling `campaign` doesn't help either, since only the leader itself can ask
    /// for an election.
    #[test]
    fn a_server_with_a_promise_does_not_campaign() {
        let mut net = group();
        net.campaign(2);
        assert_eq!((net.role(2), net.term(2)), (RoleKind::Follower, 1));
        net.transfer(1, 2);
        assert_eq!((net.role(2), net.term(2)), (RoleKind::Leader, 2));
    }

    /// Promises aren't persisted, so after a restart, a server must assume that it has made one.
    #[test]
    fn a_restarted_server_waits() {
        for (is_restarted, waits) in [(false, 0), (true, 10)] {
            let setup = server(1, &[1, 2, 3]).tune(leased);
            let mut node = setup.tune(|c| c.is_restarted = is_restarted).start();
            node.raw.set_election_timeout(30);
            for _ in 0..waits {
                assert!(node.ask(vote(3, 1, 2, (9, 9))).is_empty());
                node.raw.campaign();
                assert_eq!(node.raw.role(), RoleKind::Follower);
                node.tick(1);
            }
            assert_eq!(node.ask(vote(3, 1, 2, (9, 9))), [grant(1, 3, 2, true)]);
        }
    }

    /// I3: the leader has given up on a transfer, but its target may still start an election.
    #[test]
    fn a_failed_transfer_leaves_no_lease() {
        let mut net = group();
        net.ignore(Kind::TimeoutNow);
        net.transfer(1, 2);
        net.run(30);
        assert_eq!(net.leader(), Some(1), "the transfer failed");
        net.put(1, "accepted again after the transfer");
        assert!(!answers_alone(&mut net));
        net.heal();
        net.transfer(1, 2);
        net.transfer(2, 1);
        assert_eq!((net.leader(), net.term(1)), (Some(1), 3));
        net.beat(1);
        assert!(answers_alone(&mut net), "another term");
    }

    /// An isolated leader takes up to two election timeouts to step down, but there can be a
    /// new leader after a single one. The lease must have expired by then. This goes through
    /// every possible timing.
    #[test]
    fn a_lease_ends_before_another_leader_is_elected() {
        let mut overlaps = 0;
        for phase in 0..20 {
            let mut net = group();
            net.run(phase);
            assert_eq!(net.leader(), Some(1));
            net.isolate(1);
            for _ in 0..25 {
                net.run(1);
                let Some(newer) = net.leader().filter(|leader| *leader != 1) else { continue };
                net.put(newer, "new");
                if net.role(1) == RoleKind::Leader {
                    overlaps += 1;
                    assert!(!answers_alone(&mut net), "cut off after {phase} ticks");
                }
            }
            assert_ne!(net.leader(), Some(1), "a new leader was elected");
        }
        assert!(overlaps > 0, "the case with two leaders never occurred");
    }
}
