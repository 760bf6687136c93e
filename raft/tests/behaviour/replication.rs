//! Log replication (§5.3, §5.4.2; etcd: raft_test.go).

use raft::{AppendReply, Body, Flow, LogId};

use crate::common::build::{Kind, accepted, heartbeat_reply, rejected};
use crate::common::node::{bodies_to, of_kind};
use crate::common::{Net, Node, append, group, server};

/// A leader whose first entry has been replicated to all three servers.
fn leader() -> Node {
    let mut node = server(1, &[1, 2, 3]).lead();
    node.take(accepted(2, 1, 1, 1));
    node.take(accepted(3, 1, 1, 1));
    node.settle();
    node
}

/// etcd: TestLogReplication, TestProposal, TestProposalByProxy.
#[test]
fn proposals_can_enter_at_any_server() {
    for via in 1..=3 {
        let mut net = group(3);
        net.campaign(1);
        net.put(via, "a");
        net.put(via, "b");
        net.assert_equal();
        assert_eq!(net.node(3).said(), ["a", "b"]);
    }
    for (size, alive) in [(3, &[1][..]), (5, &[1, 2])] {
        let all: Vec<u64> = (1..=size).collect();
        let mut net = Net::of(alive.iter().map(|n| server(*n, &all)));
        net.campaign(1);
        assert!(net.propose(1, "a").is_err(), "no leader with {alive:?} of {size}");
        assert_eq!(net.commit(1), 0);
    }
    // Without a quorum, proposals are accepted but never committed.
    let mut net = group(3);
    net.campaign(1);
    net.isolate(1);
    net.put(1, "a");
    assert_eq!(net.commit(1), 1);
}

/// etcd: TestHandleHeartbeatResp; TinyKV: TestCommitWithHeartbeat2AB. As long as a follower lacks
/// entries, each of its replies to a heartbeat results in an append.
#[test]
fn a_heartbeat_reply_of_a_lagging_follower_triggers_an_append() {
    let mut node = leader();
    node.raw.propose("a".into()).expect("it leads");
    node.settle();
    for _ in 0..3 {
        let sent = node.ask(heartbeat_reply(2, 1, 1));
        assert_eq!(of_kind(&sent, Kind::Append).len(), 1);
    }
    node.ask(accepted(2, 1, 1, 2));
    assert!(node.ask(heartbeat_reply(2, 1, 1)).is_empty(), "it has everything");

    let mut net = group(5);
    net.campaign(1);
    for n in [3, 4, 5] {
        net.isolate(n);
    }
    net.put(1, "a");
    net.put(1, "b");
    net.heal();
    net.beat(1);
    assert_eq!(net.commit(1), 3, "one round of heartbeats");
    net.beat(1);
    net.assert_equal();
}

/// etcd: TestMsgAppRespWaitReset. Server 2 has replied and gets new entries immediately, whereas
/// server 3 hasn't and must wait.
#[test]
fn a_silent_follower_gets_no_second_probe() {
    let mut node = server(1, &[1, 2, 3]).lead();
    let sent = node.ask(accepted(2, 1, 1, 1));
    assert_eq!(node.raw.commit(), 1);
    let told = bodies_to(&sent, 2);
    assert!(
        matches!(&told[..], [Body::AppendEntries { entries, commit: 1, .. }] if entries.is_empty())
    );
    node.raw.propose("a".into()).expect("it leads");
    let sent = node.settle();
    assert!(bodies_to(&sent, 3).is_empty(), "a probe is in flight");
    let [Body::AppendEntries { entries, .. }] = &bodies_to(&sent, 2)[..] else { panic!("one") };
    assert_eq!((entries.len(), entries.first()), (1, Some(2)));
    let sent = node.ask(accepted(3, 1, 1, 1));
    let [Body::AppendEntries { entries, .. }] = &bodies_to(&sent, 3)[..] else { panic!("one") };
    assert_eq!(
        (entries.len(), entries.first()),
        (1, Some(2)),
        "3 is sent the entry after its reply"
    );
}

/// etcd: TestLeaderAppResp. All kinds of replies while probing.
#[test]
fn replies_move_a_probe() {
    // The log is 1@1 2@1, followed by the leader's own 3@2. Probing starts at index 3.
    let fresh = || server(1, &[1, 2, 3]).log(&[1, 1]).lead();
    let state = |node: &Node| {
        let pr = node.progress(2);
        (pr.matched, pr.next, pr.is_probing())
    };
    // This isn't the reply to our probe, so it must be an old one.
    let mut node = fresh();
    assert!(node.ask(rejected(2, 1, 2, 3, (0, 3))).is_empty());
    assert_eq!(state(&node), (0, 3, true));
    // The follower lacks the entry before the probe, so try an earlier one.
    let mut node = fresh();
    let sent = node.ask(rejected(2, 1, 2, 2, (1, 1)));
    assert_eq!(state(&node), (0, 2, true));
    let told = bodies_to(&sent, 2);
    assert!(matches!(&told[..], [Body::AppendEntries { prev: LogId { index: 1, .. }, .. }]));
    // The logs match, so commit the entry and start replicating.
    let mut node = fresh();
    let sent = node.ask(accepted(2, 1, 2, 3));
    assert_eq!((state(&node), node.raw.commit()), ((3, 4, false), 3));
    assert_eq!(of_kind(&sent, Kind::Append).len(), 1, "to 2 only: a probe to 3 is in flight");
    // Already known, so this only ends the probe.
    let mut node = fresh();
    node.ask(accepted(2, 1, 2, 0));
    assert_eq!(state(&node), (0, 4, false), "streaming from where the logs agree");
}

/// etcd: TestFastLogRejection. For several pairs of logs, checks what the follower suggests, and
/// where the leader continues.
#[test]
fn a_hint_skips_what_cannot_agree() {
    struct Case {
        leader: &'static [u64],
        follower: &'static [u64],
        hint: (u64, u64),
        probe: (u64, u64),
    }
    let case = |leader, follower, hint, probe| Case { leader, follower, hint, probe };
    let cases = [
        case(&[1, 2, 2, 4, 4, 4, 4], &[1, 2, 2, 4, 4, 4], (4, 6), (4, 6)),
        case(&[1, 2, 2, 4, 4, 4, 4, 5], &[1, 2, 2, 4, 4, 4, 4, 4, 4], (4, 8), (4, 7)),
        case(&[1, 1, 1, 1], &[1, 1, 2, 2, 4], (1, 2), (1, 2)),
        case(&[1, 1, 1, 3], &[1, 1, 1, 2, 2], (2, 4), (1, 3)),
        case(&[1, 1, 1, 1, 1, 4], &[1, 1, 2, 2, 2, 2], (2, 6), (1, 5)),
        case(&[1, 1, 1, 1, 1, 4], &[1, 1, 2, 2, 2, 2, 4, 4, 4, 4], (2, 6), (1, 5)),
        case(&[1, 1, 1, 4, 5], &[1, 1, 1, 4, 4, 4, 4], (4, 5), (4, 4)),
        case(&[2, 5, 5, 5, 5], &[2, 4, 4, 4, 4, 4], (4, 5), (2, 1)),
        case(&[2, 2, 2, 2, 2], &[2, 4, 4, 4, 4, 4], (2, 1), (2, 1)),
    ];
    for Case { leader, follower, hint, probe } in cases {
        let last = (leader[leader.len() - 1], leader.len() as u64);
        let term = 9;
        let mut node = server(2, &[1, 2, 3]).log(follower).term(term).start();
        let answer = node.ask(append(1, 2, term + 1, last, &[], 0));
        let hint = LogId::new(hint.0, hint.1);
        let rejected = AppendReply::Rejected { prev: last.1, hint };
        assert_eq!(bodies_to(&answer, 1), [Body::AppendEntriesReply(rejected)], "{follower:?}");

        let mut lead = server(1, &[1, 2, 3]).log(leader).term(term).lead();
        let sent = lead.ask(answer[0].clone());
        let [Body::AppendEntries { prev, .. }] = bodies_to(&sent, 2)[..] else { panic!("a probe") };
        assert_eq!(prev, LogId::new(probe.0, probe.1), "{leader:?} {follower:?}");
    }
}

/// etcd: TestFastLogRejection, the last case; R15. The entries in this old append are
/// already compacted. Since this means that they were committed, we can acknowledge them
/// without comparing terms.
#[test]
fn an_append_below_the_compacted_index_is_acknowledged() {
    for prev in [(1, 3), (2, 3), (7, 3), (0, 0)] {
        let mut node = server(2, &[1, 2, 3]).after((2, 10)).log(&[2, 2]).term(8).start();
        let answer = node.ask(append(1, 2, 8, prev, &[], 3));
        assert_eq!(answer, [accepted(2, 1, 8, 10)], "{prev:?}");
        assert_eq!(node.raw.last(), LogId::new(2, 12), "nothing is truncated (R11)");
    }
}

/// etcd: TestLogReplicationWithReorderedMessage; R4, R12. Rejections arrive late, when the follower
/// has already acknowledged newer entries.
#[test]
fn a_stale_rejection_undoes_nothing() {
    let mut net = group(3);
    net.campaign(1);
    for n in 0..5 {
        net.put(1, &format!("{n}"));
    }
    for prev in 0..=6 {
        net.send(rejected(2, 1, 1, prev, (1, 1)));
    }
    let pr = net.node(1).progress(2);
    assert_eq!((pr.matched, pr.next), (6, 7));
    assert!(matches!(pr.flow, Flow::Replicate { .. }), "and it is still streaming");
}

mod flow_control {
    //! Flow control (T§10.2.1; etcd: raft_flow_control_test.go, raft_test.go).

    use bytes::Bytes;
    use raft::{Body, Entry, Flow, Index, Message, ProposeError};

    use crate::common::build::{Kind, accepted, heartbeat_reply, rejected};
    use crate::common::net::group_with;
    use crate::common::node::of_kind;
    use crate::common::{Node, id, server};

    /// The leader of two servers, after probing.
    fn streaming(tune: impl FnOnce(&mut raft::Config)) -> Node {
        let mut node = server(1, &[1, 2]).tune(tune).lead();
        node.ask(accepted(2, 1, 1, 1));
        assert!(matches!(node.progress(2).flow, Flow::Replicate { .. }));
        node
    }

    fn propose(node: &mut Node, bytes: usize) -> Vec<Message> {
        node.raw.propose(Bytes::from(vec![b'a'; bytes])).expect("it leads");
        of_kind(&node.settle(), Kind::Append)
    }

    /// The first and last index of each append, or `None` if it is empty.
    fn ranges(messages: &[Message]) -> Vec<Option<(Index, Index)>> {
        let appends = messages.iter().filter_map(|m| match &m.body {
            Body::AppendEntries { entries, .. } => Some(entries),
            _ => None,
        });
        appends.map(|e| Some((e.first()?, e.last()?.index))).collect()
    }

    /// etcd: TestLeaderIncreaseNext, TestSendAppendForProgressReplicate. After probing, entries go
    /// out without waiting for replies.
    #[test]
    fn a_stream_runs_ahead() {
        let mut node = streaming(|_| {});
        for n in 2..12 {
            assert_eq!(ranges(&propose(&mut node, 9)), [Some((n, n))]);
            assert_eq!(node.progress(2).next, n + 1);
        }
        let mut node = server(1, &[1, 2]).lead();
        propose(&mut node, 9);
        assert_eq!((node.progress(2).next, node.progress(2).is_paused()), (1, true));
    }

    /// etcd: TestSendAppendForProgressProbe; R3. Probing begins with one append, and there's one
    /// more after every reply to a heartbeat. The heartbeat alone is not enough.
    #[test]
    fn a_probe_is_repeated_when_the_follower_is_heard_from() {
        let mut node = server(1, &[1, 2]).lead();
        for _ in 0..3 {
            assert!(propose(&mut node, 9).is_empty(), "a probe is in flight");
            let beats = node.tick(50);
            assert!(of_kind(&beats, Kind::Append).is_empty(), "no reply yet");
            assert_eq!(of_kind(&beats, Kind::Heartbeat).len(), 50);
            for _ in 0..3 {
                let sent = node.ask(heartbeat_reply(2, 1, 1));
                assert_eq!(of_kind(&sent, Kind::Append).len(), 1);
            }
        }
        let sent = node.ask(accepted(2, 1, 1, 4));
        assert!(matches!(node.progress(2).flow, Flow::Replicate { .. }), "{sent:?}");
    }

    /// etcd: TestSendAppendForProgressSnapshot, TestPendingSnapshotPauseReplication.
    #[test]
    fn nothing_is_sent_during_a_snapshot() {
        let mut node = server(1, &[1, 2]).after((1, 10)).lead();
        node.ask(rejected(2, 1, 2, 10, (0, 0)));
        assert!(matches!(node.progress(2).flow, Flow::Snapshot { pending: 10 }));
        assert!(propose(&mut node, 9).is_empty());
        assert!(of_kind(&node.ask(heartbeat_reply(2, 1, 2)), Kind::Append).is_empty());
    }

    /// etcd: TestRecvMsgUnreachable. Any append may be lost, so probing starts over after the last
    /// one that was acknowledged.
    #[test]
    fn an_unreachable_follower_is_probed_after_matched() {
        let mut node = streaming(|_| {});
        for _ in 0..5 {
            propose(&mut node, 9);
        }
        assert_eq!(node.progress(2).next, 7);
        node.raw.report_unreachable(id(2));
        let pr = node.progress(2);
        assert_eq!((pr.is_probing(), pr.matched, pr.next), (true, 1, 2));
        node.raw.report_unreachable(id(2));
        node.raw.report_unreachable(id(9));
        assert_eq!(node.progress(2).next, 2);
    }

    /// etcd: TestProgressFlowControl. There are limits on both the size and the number of appends.
    #[test]
    fn appends_are_cut_by_size_and_counted() {
        let size = |payload: u64| payload + Entry::OVERHEAD_BYTES;
        for eager in [false, true] {
            let mut node = server(1, &[1, 2])
                .tune(|c| {
                    c.append_bytes_max = 2 * size(1000);
                    c.inflight_max = 3;
                    c.eager_appends = eager;
                })
                .lead();
            // The leader is probing, and has ten more entries to send.
            for _ in 0..10 {
                assert!(propose(&mut node, 1000).is_empty());
            }
            let sent = ranges(&node.ask(accepted(2, 1, 1, 1)));
            let entries: Vec<_> = sent.into_iter().flatten().collect();
            assert_eq!(entries, [(2, 3), (4, 5), (6, 7)], "three appends of two");
            let sent = node.ask(accepted(2, 1, 1, 5));
            let entries: Vec<_> = ranges(&sent).into_iter().flatten().collect();
            assert_eq!(entries, [(8, 9), (10, 11)], "one append per acknowledgement");
        }
    }

    /// etcd: TestProgressFlowControl. There's also a limit on the total size (only the last append
    /// can exceed it).
    #[test]
    fn bytes_in_flight_are_limited() {
        let mut node = server(1, &[1, 2])
            .tune(|c| {
                c.append_bytes_max = 2048;
                c.inflight_bytes_max = 3000;
            })
            .lead();
        for bytes in [100, 1000, 1000, 10_000, 100, 100] {
            assert!(propose(&mut node, bytes).is_empty());
        }
        let sent = node.ask(accepted(2, 1, 1, 1));
        let entries: Vec<_> = ranges(&sent).into_iter().flatten().collect();
        // Entries 2 and 3 add up to 1,100 bytes, which leaves no room for 4. Entry 5 exceeds both
        // limits, so 4 and 5 are each sent on their own.
        assert_eq!(entries, [(2, 3), (4, 4), (5, 5)]);
        let inflights = |node: &Node| {
            let pr = node.progress(2);
            let inflights = pr.inflights().expect("streaming");
            (inflights.count(), inflights.bytes())
        };
        assert_eq!(inflights(&node), (3, 12_100));
        assert!(propose(&mut node, 1).is_empty(), "the byte limit is reached");
        let sent = node.ask(accepted(2, 1, 1, 4));
        assert!(
            ranges(&sent).into_iter().flatten().next().is_none(),
            "10,000 bytes are still in flight"
        );
        let sent = node.ask(accepted(2, 1, 1, 5));
        let entries: Vec<_> = ranges(&sent).into_iter().flatten().collect();
        assert_eq!(entries, [(6, 8)]);
        assert_eq!(inflights(&node), (1, 201));
    }

    /// etcd: TestMsgAppFlowControlFull.
    #[test]
    fn a_full_window_sends_nothing() {
        let mut node = streaming(|c| c.inflight_max = 5);
        for n in 0..5 {
            assert_eq!(propose(&mut node, 9).len(), 1, "{n}");
        }
        for _ in 0..10 {
            assert!(propose(&mut node, 9).is_empty());
        }
    }

    /// etcd: TestMsgAppFlowControlMoveForward. An acknowledgement frees the slots of all appends up
    /// to that point. If it's old, there are none.
    #[test]
    fn an_acknowledgement_frees_up_to_its_index() {
        for eager in [false, true] {
            let mut node = streaming(|c| {
                c.inflight_max = 5;
                c.eager_appends = eager;
            });
            for _ in 0..5 {
                propose(&mut node, 9);
            }
            for acknowledged in 2..6 {
                node.ask(accepted(2, 1, 1, acknowledged));
                assert_eq!(propose(&mut node, 9).len(), 1, "room for one");
                assert!(propose(&mut node, 9).len() <= 1, "and no more");
                let behind = node.progress(2).inflights().expect("streaming").count();
                assert_eq!(behind, 5);
                for older in 0..acknowledged {
                    let sent = node.ask(accepted(2, 1, 1, older));
                    assert!(
                        ranges(&sent).into_iter().flatten().next().is_none(),
                        "{older} is stale"
                    );
                }
                assert!(propose(&mut node, 9).is_empty());
                let last = node.raw.last().index;
                let next = node.progress(2).next;
                // Fill the window again, one entry per append.
                assert!(next <= last + 1);
                if next <= last {
                    break;
                }
            }
        }
    }

    /// etcd: TestMsgAppFlowControlRecvHeartbeat. With a full window, each reply to a heartbeat
    /// results in a single empty append, which shows whether the others were lost.
    #[test]
    fn a_heartbeat_reply_triggers_one_empty_append() {
        for eager in [false, true] {
            let mut node = streaming(|c| {
                c.inflight_max = 5;
                c.eager_appends = eager;
            });
            for _ in 0..5 {
                propose(&mut node, 9);
            }
            for round in 1..5 {
                assert!(propose(&mut node, 9).is_empty());
                for _ in 0..round {
                    let sent = node.ask(heartbeat_reply(2, 1, 1));
                    assert_eq!(ranges(&sent), [None], "one, and empty");
                }
                assert!(propose(&mut node, 9).is_empty(), "the window is still full");
            }
        }
    }

    /// etcd: TestUncommittedEntryLimit; raft-rs: test_uncommitted_entries_size_limit; R9. With too
    /// much uncommitted data, only empty proposals are accepted. Once everything is committed, the
    /// size must be zero again.
    #[test]
    fn uncommitted_bytes_are_limited() {
        let mut node = server(1, &[1, 2, 3]).tune(|c| c.uncommitted_bytes_max = 1024 * 6).lead();
        let offer = |node: &mut Node, bytes: usize| {
            let offered = node.raw.propose(Bytes::from(vec![b'a'; bytes]));
            node.settle();
            offered.map(|_| ())
        };
        let account = |node: &Node| node.raw.status().uncommitted_bytes;
        for round in 0..3 {
            for _ in 0..1024 {
                assert_eq!(offer(&mut node, 6), Ok(()));
            }
            assert_eq!(offer(&mut node, 6), Err(ProposeError::TooMuchUncommitted), "{round}");
            assert_eq!(offer(&mut node, 0), Ok(()), "empty entries are free");
            assert_eq!(account(&node), 6 * 1024);
            let last = node.raw.last().index;
            node.ask(accepted(2, 1, 1, last));
            assert_eq!(account(&node), 0);
            // One proposal may exceed the limit on its own.
            assert_eq!(offer(&mut node, 12 * 1024), Ok(()));
            assert_eq!(offer(&mut node, 1), Err(ProposeError::TooMuchUncommitted));
            assert_eq!(offer(&mut node, 0), Ok(()));
            let last = node.raw.last().index;
            node.ask(accepted(2, 1, 1, last));
            assert_eq!(account(&node), 0);
        }
    }

    /// etcd: TestRawNodeBoundedLogGrowthWithPartition; raft-rs: test_uncommitted_entry_after_leader_election,
    /// test_uncommitted_state_advance_ready_from_last_term.
    #[test]
    fn a_leader_without_a_quorum_bounds_its_log() {
        let mut node =
            server(1, &[1, 2, 3]).log(&[1; 4]).tune(|c| c.uncommitted_bytes_max = 4096).lead();
        assert_eq!(node.raw.status().uncommitted_bytes, 0, "inherited entries do not count");
        for n in 0..1024 {
            let offered = node.raw.propose(Bytes::from(vec![b'a'; 16]));
            assert_eq!(offered.is_ok(), n < 256);
        }
        node.settle();
        assert_eq!(node.raw.last().index, 5 + 256);
        node.ask(accepted(2, 1, 2, 5 + 256));
        assert_eq!(
            node.raw.status().uncommitted_bytes,
            0,
            "entries of other leaders are not subtracted"
        );
    }

    /// R9: when an empty entry takes the place of a membership change, the size must follow.
    #[test]
    fn refused_changes_do_not_distort_the_limit() {
        let mut net = group_with(3, |_| {});
        net.campaign(1);
        let change = raft::ConfChange::single(raft::ConfChangeKind::AddLearnerNode, id(4));
        for n in 0..1_000 {
            net.node(1).raw.propose_conf_change(&change).expect("it leads");
            if n % 7 == 0 {
                net.node(1).raw.propose("x".into()).expect("it leads");
            }
            if n % 50 == 0 {
                net.pump();
            }
        }
        net.pump();
        assert_eq!(net.node(1).raw.status().uncommitted_bytes, 0);
    }

    /// etcd: TestAppendPagination. No append should exceed the limit, or be much smaller, either.
    #[test]
    fn appends_stay_within_the_limit() {
        let limit = 2048;
        let mut net = group_with(3, |c| c.append_bytes_max = limit);
        net.campaign(1);
        net.isolate(2);
        for _ in 0..50 {
            net.put(1, &"x".repeat(100));
        }
        net.heal();
        let largest = std::rc::Rc::new(std::cell::Cell::new(0));
        let seen = largest.clone();
        net.hook(move |m| {
            if let Body::AppendEntries { entries, .. } = &m.body {
                assert!(entries.size() <= limit || entries.len() == 1);
                seen.set(seen.get().max(entries.size()));
            }
            true
        });
        net.run(10);
        net.assert_equal();
        assert!(largest.get() > limit / 2, "{}", largest.get());
    }

    /// raft-rs: test_batch_msg_append.
    #[test]
    fn proposals_between_two_readies_share_an_append() {
        let mut node = streaming(|_| {});
        for n in 0..10 {
            node.raw.propose(format!("{n}").into()).expect("it leads");
        }
        assert_eq!(ranges(&of_kind(&node.settle(), Kind::Append)), [Some((2, 11))]);
        let mut node = streaming(|c| c.eager_appends = true);
        for n in 0..10 {
            node.raw.propose(format!("{n}").into()).expect("it leads");
        }
        let sent = ranges(&of_kind(&node.settle(), Kind::Append));
        assert_eq!(sent, (2..12).map(|n| Some((n, n))).collect::<Vec<_>>(), "each at once");
    }
}

mod fetch {
    //! Storage that is busy or fetches entries in the background (raft-rs: test_raw_node.rs).

    use std::ops::Range;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use raft::{
        Body, ConfChange, ConfChangeKind, Entries, Index, InitialState, LogId, MemStorage, Message,
        RawNode, RoleKind, Snapshot, Storage, StorageError,
    };

    use crate::common::build::{Kind, Setup, accepted, grant, heartbeat_reply, rejected};
    use crate::common::node::{bodies_to, of_kind};
    use crate::common::{Node, heartbeat, id, server};

    /// Fails while it is `busy`, and counts the requests.
    #[derive(Clone)]
    struct Slow {
        inner: MemStorage,
        /// Whether it reports when the entries are available.
        fetches: bool,
        busy: Arc<AtomicBool>,
        asked: Arc<AtomicUsize>,
    }

    impl Storage for Slow {
        fn initial_state(&self) -> Result<InitialState, StorageError> {
            self.inner.initial_state()
        }

        fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
            self.asked.fetch_add(1, Ordering::Relaxed);
            match self.busy.load(Ordering::Relaxed) {
                true if self.fetches => Err(StorageError::Later),
                true => Err(StorageError::Other("busy".into())),
                false => self.inner.entries(range, bytes_max),
            }
        }

        fn snapshot(&self) -> Result<Snapshot, StorageError> {
            if self.busy.load(Ordering::Relaxed) {
                return Err(StorageError::SnapshotUnavailable);
            }
            self.inner.snapshot()
        }

        /// With an index, the start would need entries.
        fn members_index(&self) -> Option<Index> {
            None
        }
    }

    impl Slow {
        fn asked(&self) -> usize {
            self.asked.load(Ordering::Relaxed)
        }

        fn fetched(&self, node: &mut Node) -> Vec<Message> {
            self.busy.store(false, Ordering::Relaxed);
            node.raw.entries_fetched();
            node.settle()
        }
    }

    /// Starts a server while its storage is busy, with everything up to `applied` already applied.
    fn start(setup: Setup, applied: Index, fetches: bool) -> (Node, Slow) {
        let mut node = setup.tune(|c| c.applied = applied).start();
        let (inner, busy) = (node.storage.clone(), Arc::new(AtomicBool::new(true)));
        let slow = Slow { inner, fetches, busy, asked: Arc::default() };
        node.raw = RawNode::new(node.config.clone(), Box::new(slow.clone())).expect("a good start");
        node.last_applied = LogId::new(1, applied);
        (node, slow)
    }

    /// A log with ten committed entries.
    fn ten() -> Setup {
        server(1, &[1, 2, 3]).log(&[1; 10]).commit(10)
    }

    /// The leader of term 2. Server 2 has an empty log and has rejected an append, while
    /// server 3 has all entries.
    fn rejected_by_2() -> (Node, Slow) {
        let (mut node, slow) = start(ten(), 10, true);
        node.stand();
        node.ask(grant(2, 1, 2, true));
        assert_eq!(node.raw.role(), RoleKind::Leader);
        node.ask(accepted(3, 1, 2, 11));
        assert_eq!(slow.asked(), 0);
        assert_eq!(appends(&node.ask(rejected(2, 1, 2, 10, (0, 0)))), []);
        assert_eq!(slow.asked(), 1);
        (node, slow)
    }

    /// The preceding index and the number of entries for each append sent to server 2.
    fn appends(sent: &[Message]) -> Vec<(Index, usize)> {
        let of = |body: &Body| match body {
            Body::AppendEntries { prev, entries, .. } => Some((prev.index, entries.len())),
            _ => None,
        };
        bodies_to(sent, 2).iter().filter_map(of).collect()
    }

    /// raft-rs: test_raw_node_with_async_entries. The entries should be requested once, and sent
    /// when they are available.
    #[test]
    fn an_append_leaves_when_its_entries_are_read() {
        let (mut node, slow) = rejected_by_2();
        node.raw.propose("x".into()).expect("it leads");
        assert_eq!(appends(&node.settle()), []);
        assert_eq!(slow.asked(), 1, "the storage was asked once");
        assert_eq!(appends(&slow.fetched(&mut node)), [(0, 12)]);
        assert_eq!(appends(&slow.fetched(&mut node)), [], "once");
        node.ask(accepted(2, 1, 2, 12));
        node.raw.propose("y".into()).expect("it leads");
        assert_eq!(appends(&node.settle()), [(12, 1)], "read from memory");
    }

    /// The storage may have dropped the request, so it is repeated after a reply to a heartbeat. If
    /// the entries are no longer needed, the leader stops waiting.
    #[test]
    fn a_heartbeat_reply_requests_the_entries_again() {
        let (mut node, slow) = rejected_by_2();
        assert_eq!(appends(&node.ask(heartbeat_reply(2, 1, 2))), []);
        assert_eq!(slow.asked(), 2);
        // As it turns out, the follower has these entries from an earlier leader.
        node.raw.propose("x".into()).expect("it leads");
        assert_eq!(appends(&node.ask(accepted(2, 1, 2, 11))), [(11, 1)]);
    }

    /// raft-rs: test_raw_node_with_async_entries_to_removed_node.
    #[test]
    fn nothing_is_sent_to_a_server_removed_meanwhile() {
        let (mut node, slow) = rejected_by_2();
        let remove = ConfChange::single(ConfChangeKind::RemoveNode, id(2));
        node.raw.propose_conf_change(&remove).expect("it leads");
        node.settle();
        node.ask(accepted(3, 1, 2, 12));
        assert!(!node.raw.membership().contains(id(2)));
        assert_eq!(bodies_to(&slow.fetched(&mut node), 2), []);
    }

    /// raft-rs: test_raw_node_with_async_entries_on_follower,
    /// test_raw_node_async_entries_with_leader_change. When the entries arrive, the server has lost
    /// leadership, so nothing is sent. After another election, it starts over.
    #[test]
    fn nothing_is_sent_by_a_leader_that_stepped_down() {
        for reelected in [false, true] {
            let (mut node, slow) = rejected_by_2();
            node.ask(heartbeat(3, 1, 3, 0));
            if reelected {
                node.stand();
                node.ask(grant(2, 1, 4, true));
                assert_eq!((node.raw.role(), node.raw.term()), (RoleKind::Leader, 4));
            }
            assert_eq!(slow.fetched(&mut node), []);
            if reelected {
                assert_eq!(appends(&node.ask(rejected(2, 1, 4, 11, (0, 0)))), [(0, 12)]);
            }
        }
    }

    /// After a restart, entries may have to be fetched before they can be applied. As there could
    /// be a membership change among them, the server must not campaign until then.
    #[test]
    fn entries_to_be_applied_wait_too() {
        let (mut node, slow) = start(ten(), 4, true);
        assert!(node.raw.has_ready());
        assert_eq!(node.settle(), []);
        assert_eq!(slow.asked(), 1);
        assert_eq!(node.stand(), []);
        slow.fetched(&mut node);
        assert_eq!(node.raw.applied_index(), 10);
        assert_eq!(of_kind(&node.stand(), Kind::RequestVote).len(), 2);
    }

    /// etcd has a similar test for snapshots. If the storage doesn't say when it can be read again,
    /// the leader tries after the follower's next reply.
    #[test]
    fn unreadable_entries_are_sent_later() {
        let compacted = server(1, &[1, 2, 3]).after((1, 10)).commit(10);
        for (setup, expected) in [(ten(), Kind::Append), (compacted, Kind::Snapshot)] {
            let (mut node, slow) = start(setup, 10, false);
            node.win();
            assert_eq!(node.ask(rejected(2, 1, 2, 10, (0, 0))), []);
            assert!(node.tick(5).iter().all(|m| Kind::of(&m.body) == Kind::Heartbeat));
            slow.busy.store(false, Ordering::Relaxed);
            assert_eq!(of_kind(&node.ask(heartbeat_reply(2, 1, 2)), expected).len(), 1);
        }
    }
}
