//! The commit rule (§5.3, §5.4.2; etcd: raft_test.go).

use crate::common::build::{accepted, heartbeat_reply};
use crate::common::{append, heartbeat, server};

/// etcd: TestSingleNodeCommit; C7. A single voter commits its entries as soon as they are on disk,
/// but no sooner.
#[test]
fn a_single_voter_commits_entries_on_its_disk() {
    let mut node = server(1, &[1]).lead();
    node.hold_writes = true;
    node.raw.propose("a".into()).expect("it leads");
    node.settle();
    assert_eq!(node.raw.commit(), 1);
    assert!(node.said().is_empty(), "nothing is applied before it is on disk");
    node.persist_all();
    assert_eq!((node.raw.commit(), node.said()), (2, vec!["a".to_string()]));
}

/// C6: a leader's own entries don't count before they are on disk (etcd: TestProgressLeader).
#[test]
fn a_leader_counts_entries_on_its_own_disk() {
    let mut node = server(1, &[1, 2, 3]).lead();
    node.take(accepted(2, 1, 1, 1));
    node.take(accepted(3, 1, 1, 1));
    node.settle();
    node.hold_writes = true;
    node.raw.propose("a".into()).expect("it leads");
    node.settle();
    assert_eq!(node.progress(1).matched, 1);
    node.ask(accepted(2, 1, 1, 2));
    assert_eq!(node.raw.commit(), 1, "on 2's disk but not on the leader's");
    node.ask(accepted(3, 1, 1, 2));
    assert_eq!(node.raw.commit(), 2, "2 and 3 are a majority without it");
    node.persist_all();
    assert_eq!(node.progress(1).matched, 2);
    // Several writes are in progress, and each one counts separately.
    for n in 0..3 {
        node.raw.propose(format!("{n}").into()).expect("it leads");
        node.settle();
    }
    let _ = node.persist();
    assert_eq!(node.progress(1).matched, 3);
}

/// etcd: TestHandleMsgApp. A follower does not commit entries unless this append shows that
/// they match the leader's. R6: this also applies to empty appends, in case the follower
/// has extra entries.
#[test]
fn a_follower_commits_what_the_message_proves() {
    type Case<'a> = ((u64, u64), &'a [u64], u64, u64);
    let cases: [Case<'_>; 9] = [
        // The log is 1@1 2@2. Previous entry, new entries, leader's commit index → our commit index
        ((1, 1), &[], 1, 1),
        ((0, 0), &[2], 1, 1),
        ((2, 2), &[2, 2], 3, 3),
        ((2, 2), &[2], 4, 3),
        ((1, 1), &[2], 4, 2),
        ((1, 1), &[], 3, 1),
        ((1, 1), &[2], 3, 2),
        ((2, 2), &[], 3, 2),
        ((2, 2), &[], 4, 2),
    ];
    for (prev, terms, commit, expected) in cases {
        let mut node = server(1, &[1, 2, 3]).log(&[1, 2]).start();
        node.ask(append(2, 1, 2, prev, terms, commit));
        assert_eq!(node.raw.commit(), expected, "{terms:?} after {prev:?}, commit {commit}");
    }
    // R6: entry 10@1 is from an earlier leader. The new one has committed up to index 11, but may
    // have a different entry at 10.
    let mut node = server(1, &[1, 2, 3]).log(&[1; 10]).term(2).start();
    node.ask(append(2, 1, 2, (1, 9), &[], 11));
    assert_eq!(node.raw.commit(), 9);
}

/// etcd: TestHandleHeartbeat. The commit index must not go back.
#[test]
fn a_heartbeat_never_lowers_the_commit_index() {
    for (commit, expected) in [(3, 3), (2, 2), (1, 2), (0, 2)] {
        let mut node = server(1, &[1, 2]).log(&[1, 2, 3]).commit(2).start();
        node.settle();
        let answer = node.ask(heartbeat(2, 1, 3, commit));
        assert_eq!(node.raw.commit(), expected);
        assert_eq!(answer, [heartbeat_reply(1, 2, 3)]);
    }
}

mod commit_hints {
    //! Tests for sharing commit indexes between servers (raft-rs: test_raft.rs).

    use raft::{Body, ConfChange, ConfChangeKind, Config, Index, LogId, Message, RoleKind};

    use crate::common::build::{Kind, accepted, message, rejected};
    use crate::common::net::group_with;
    use crate::common::node::of_kind;
    use crate::common::{Net, Node, append, id, server};

    use ConfChangeKind::{AddNode, RemoveNode};
    use RoleKind::{Candidate, Follower, Leader};

    /// With a single entry per append, the second of two entries can get lost.
    fn setting(hints: bool, pre_vote: bool) -> impl Fn(&mut Config) {
        move |c| {
            c.commit_hints = hints;
            c.pre_vote = pre_vote;
            c.append_bytes_max = 1;
        }
    }

    // ---- Groups that are stuck without hints ----

    /// Commits `change` such that only `knows` hears about it. `late` has that entry and another
    /// one, but doesn't know that they're committed. Returns the index of the change.
    fn commit_unnoticed(
        net: &mut Net,
        leader: u64,
        change: &ConfChange,
        late: u64,
        knows: u64,
    ) -> Index {
        let at = net.nodes[&leader].raw.last().index + 1;
        net.hook(move |m| match (&m.body, m.to.get()) {
            (Body::AppendEntries { commit, .. } | Body::Heartbeat { commit, .. }, to)
                if to == late =>
            {
                *commit < at
            }
            (Body::AppendEntries { prev, .. }, to) if to == knows => prev.index < at,
            _ => true,
        });
        net.node(leader).raw.propose_conf_change(change).expect("it leads");
        net.put(leader, "after");
        net.beat(leader);
        assert_eq!([late, knows].map(|n| net.commit(n)), [at - 1, at]);
        assert_eq!([late, knows].map(|n| net.nodes[&n].raw.last().index), [at + 1, at]);
        net.heal();
        net.isolate(leader);
        at
    }

    /// Stops `lost`, and lets the others continue for a while. If this results in a leader, returns
    /// it along with its commit index.
    fn outcome(net: &mut Net, lost: u64) -> Option<(u64, Index)> {
        net.run(400);
        let leader = net.nodes.keys().copied().find(|n| *n != lost && net.role(*n) == Leader)?;
        Some((leader, net.commit(leader)))
    }

    /// raft-rs: test_advance_commit_index_by_direct_vote_request,
    /// test_advance_commit_index_by_prevote_vote_request. A learner was promoted, but is the only
    /// one to know. A majority of the new voters is still running. But the other voter wants the
    /// vote of a server that is gone, and doesn't vote for the new voter because of its shorter
    /// log. With hints, it hears about the promotion when it's asked for its vote.
    #[test]
    fn a_promotion_is_learnt_from_a_vote_request() {
        for (pre_vote, hints) in [(false, false), (true, false), (false, true), (true, true)] {
            let all =
                [1, 2, 3].map(|n| server(n, &[1, 2]).learners(&[3]).tune(setting(hints, pre_vote)));
            let mut net = Net::of(all);
            net.campaign(1);
            let promote = ConfChange::single(AddNode, id(3));
            commit_unnoticed(&mut net, 1, &promote, 2, 3);
            let expected = hints.then_some((2, 4));
            assert_eq!(outcome(&mut net, 1), expected, "pre-vote {pre_vote}, hints {hints}");
        }
    }

    /// raft-rs: test_advance_commit_index_by_direct_vote_response,
    /// test_advance_commit_index_by_prevote_vote_response. The leader has removed itself, and the
    /// only voter left doesn't know. It keeps asking for the old leader's vote, and is rejected
    /// because its log is too short. With hints, the rejection also contains the commit index.
    #[test]
    fn a_removal_is_learnt_from_a_refusal() {
        for (pre_vote, hints) in [(false, false), (true, false), (false, true), (true, true)] {
            let mut net = group_with(2, setting(hints, pre_vote));
            net.campaign(1);
            net.hook(|m| match &m.body {
                Body::AppendEntries { prev, commit, .. } => prev.index < 2 && *commit < 2,
                Body::Heartbeat { commit, .. } => *commit < 2,
                _ => true,
            });
            net.node(1)
                .raw
                .propose_conf_change(&ConfChange::single(RemoveNode, id(1)))
                .expect("taken");
            net.put(1, "after");
            assert_eq!((net.role(1), net.commit(1), net.commit(2)), (Follower, 2, 1));
            assert_eq!((net.nodes[&1].raw.last().index, net.nodes[&2].raw.last().index), (3, 2));
            net.heal();
            let expected = hints.then_some((2, 3));
            assert_eq!(outcome(&mut net, 1), expected, "pre-vote {pre_vote}, hints {hints}");
        }
    }

    // ---- Using hints ----

    /// The log has entries from terms 1, 1 and 2, the first of which is committed.
    fn follower(hints: bool) -> Node {
        let setup = server(1, &[1, 2, 3]).log(&[1, 1, 2]).commit(1);
        setup.tune(|c| c.commit_hints = hints).start()
    }

    fn request(pre: bool, term: u64, commit: (u64, Index)) -> Message {
        let last = LogId::new(1, 1);
        let commit = LogId::new(commit.0, commit.1);
        message(2, 1, term, Body::RequestVote { pre, last, transfer: false, commit })
    }

    /// A hint is ignored without the entry in question, and never lowers the commit index. If hints
    /// are disabled, none are sent, either.
    #[test]
    fn a_hint_commits_only_entries_in_the_log() {
        for (commit, expected) in [
            ((2, 3), 3),
            ((1, 2), 2),
            ((1, 3), 1),
            ((3, 3), 1),
            ((2, 4), 1),
            ((0, 0), 1),
            ((1, 1), 1),
            ((u64::MAX, u64::MAX), 1),
        ] {
            for pre in [false, true] {
                let mut node = follower(true);
                let sent = node.ask(request(pre, 3, commit));
                assert_eq!(node.raw.commit(), expected, "{commit:?}");
                let Body::RequestVoteReply { commit, .. } = sent[0].body else {
                    panic!("{sent:?}")
                };
                assert_eq!(commit.index, expected);
            }
        }
        let mut node = follower(false);
        let sent = node.ask(request(false, 3, (2, 3)));
        let Body::RequestVoteReply { commit, .. } = sent[0].body else { panic!("{sent:?}") };
        assert_eq!((node.raw.commit(), commit), (1, LogId::ZERO));
        let asked = of_kind(&node.stand(), Kind::RequestVote);
        let says = |m: &Message| matches!(m.body, Body::RequestVote { commit: LogId::ZERO, .. });
        assert!(asked.iter().all(says), "{asked:?}");
    }

    /// A committed membership change makes a candidate step back, but other entries don't
    /// interrupt the election.
    #[test]
    fn a_candidate_steps_back_for_a_membership_change() {
        for (kind_of_second, expected) in [(false, Candidate), (true, Follower)] {
            let mut net = group_with(3, |c| c.commit_hints = true);
            net.campaign(1);
            net.hook(|m| match &m.body {
                Body::AppendEntries { commit, .. } | Body::Heartbeat { commit, .. } => *commit < 2,
                _ => true,
            });
            if kind_of_second {
                net.change(1, &ConfChange::single(AddNode, id(4)));
            } else {
                net.put(1, "x");
            }
            let node = net.node(2);
            node.hold_applies = true;
            node.stand();
            let term = node.raw.term();
            let body =
                Body::RequestVoteReply { pre: false, granted: false, commit: LogId::new(1, 2) };
            node.take(message(1, 2, term, body));
            node.settle();
            assert_eq!((node.raw.role(), node.raw.commit(), node.raw.term()), (expected, 2, term));
        }
    }

    /// Otherwise it would apply its removal as a candidate, and then lead a group for which it
    /// accepts no proposals.
    #[test]
    fn the_winner_of_a_pre_vote_steps_back_for_its_removal() {
        let mut net = group_with(3, |c| (c.commit_hints, c.pre_vote) = (true, true));
        net.campaign(1);
        net.hook(|m| match &m.body {
            Body::AppendEntries { commit, .. } => m.to != id(3) || *commit < 2,
            _ => true,
        });
        net.change(1, &ConfChange::single(RemoveNode, id(3)));
        assert_eq!((net.commit(2), net.commit(3)), (2, 1));

        net.campaign(3);
        assert_eq!((net.role(3), net.commit(3)), (Follower, 2));
        net.put(1, "x");
    }

    #[test]
    fn a_leader_ignores_hints() {
        let mut node = server(1, &[1, 2, 3]).tune(|c| c.commit_hints = true).lead();
        let term = node.raw.term();
        node.take(request(true, term + 1, (term, 1)));
        assert_eq!((node.raw.role(), node.raw.commit()), (Leader, 0));
    }

    // ---- Reads ----

    /// raft-rs: test_advance_commit_index_by_read_index_response. Thanks to the reply to a read, a
    /// follower can commit an entry without waiting for the next append.
    #[test]
    fn a_read_reply_carries_a_commit_hint() {
        for hints in [false, true] {
            let mut net = group_with(3, setting(hints, false));
            net.campaign(1);
            net.put(1, "x");
            net.hook(|m| match &m.body {
                Body::AppendEntries { commit, .. } | Body::Heartbeat { commit, .. } => {
                    m.to != id(2) || *commit < 3
                }
                _ => true,
            });
            net.put(1, "y");
            assert_eq!((net.commit(1), net.commit(2), net.nodes[&2].raw.last().index), (3, 2, 3));
            assert_eq!(net.read(2, "ctx").expect("confirmed by the third").index, 3);
            assert_eq!(net.commit(2), if hints { 3 } else { 2 });
            // A missing entry can't be committed.
            let mut empty = server(4, &[1, 2, 3]).tune(setting(hints, false)).start();
            empty.take(append(1, 4, 1, (0, 0), &[1], 1));
            let body = Body::ReadIndexReply { index: 3, context: "ctx".into() };
            empty.ask(message(1, 4, 1, body));
            assert_eq!(empty.raw.commit(), 1);
        }
    }

    // ---- The leader's view ----

    fn committed(net: &Net, leader: u64) -> Vec<Index> {
        let status = net.nodes[&leader].raw.status();
        status.progress.iter().map(|(_, pr)| pr.committed).collect()
    }

    /// raft-rs: test_progress_committed_index. The leader learns this from the replies to appends
    /// and heartbeats, so a new leader has to start from zero.
    #[test]
    fn the_leader_sees_each_peers_commit_index() {
        let mut net = group_with(3, |c| c.commit_hints = true);
        net.campaign(1);
        assert_eq!(committed(&net, 1), [1, 1, 1], "from replies to appends");
        net.cut(1, 3);
        net.put(1, "x");
        assert_eq!(committed(&net, 1), [2, 2, 1]);
        net.heal();
        net.ignore(Kind::Append);
        net.beat(1);
        assert_eq!(committed(&net, 1), [2, 2, 1], "a heartbeat carries at most the matched index");
        net.heal();
        net.beat(1);
        net.beat(1);
        assert_eq!(committed(&net, 1), [2, 2, 2]);
        net.ignore(Kind::AppendReply);
        net.ignore(Kind::HeartbeatReply);
        net.campaign(2);
        assert_eq!(net.role(2), Leader);
        assert_eq!(committed(&net, 2), [0, 2, 0], "a new leader has no information on others");
        net.heal();
        net.beat(2);
        net.beat(2);
        assert_eq!(committed(&net, 2), [3, 3, 3]);

        let mut net = group_with(3, |_| {});
        net.campaign(1);
        net.put(1, "x");
        assert_eq!(committed(&net, 1), [0, 0, 0], "no hints without the setting");
    }

    /// raft-rs: the same test. Old and nonsensical replies are ignored, and rejections don't have a
    /// commit index at all.
    #[test]
    fn a_peers_commit_index_never_decreases() {
        let setup = server(1, &[1, 2, 3]).log(&[1, 1, 1]).tune(|c| c.commit_hints = true);
        let mut node = setup.lead();
        let seen = |node: &Node| node.progress(2).committed;
        let says = |commit| {
            let reply = raft::AppendReply::Accepted { index: 3, commit };
            message(2, 1, 2, Body::AppendEntriesReply(reply))
        };
        node.ask(says(2));
        assert_eq!(seen(&node), 2);
        node.ask(says(1));
        node.ask(says(100));
        assert_eq!(seen(&node), 2);
        node.ask(message(2, 1, 2, Body::HeartbeatReply { read: 0, commit: 3 }));
        assert_eq!(seen(&node), 3);
        node.ask(message(2, 1, 2, Body::HeartbeatReply { read: 0, commit: 100 }));
        node.ask(rejected(2, 1, 2, 4, (1, 3)));
        node.ask(accepted(2, 1, 2, 3));
        assert_eq!(seen(&node), 3);
    }
}
