//! `ready()`, and reporting writes and applies (etcd: rawnode_test.go,
//! node_test.go; raft-rs: test_raw_node.rs).

use bytes::Bytes;
use raft::{
    Body, Entries, HardState, Index, LogId, MemStorage, ProposeError, Proposed, RawNode, ReadState,
    Ready, RoleKind, Storage, StorageError, Write,
};

use crate::common::build::{Kind, accepted, install, voters};
use crate::common::net::group_with;
use crate::common::node::of_kind;
use crate::common::{Node, append, entries, group, id, message, server, snapshot};

use RoleKind::{Candidate, Follower, Leader};

fn positions(entries: &Entries) -> Vec<LogId> {
    entries.iter().map(|e| e.id).collect()
}

fn write_positions(ready: &Ready) -> Vec<LogId> {
    ready.write.as_ref().map_or(Vec::new(), |write| positions(write.entries()))
}

fn apply_positions(ready: &Ready) -> Vec<LogId> {
    ready.apply.as_ref().map_or(Vec::new(), |apply| positions(apply.entries()))
}

fn hard_state(ready: &Ready) -> Option<HardState> {
    ready.write.as_ref().and_then(Write::hard_state)
}

// ---- The first calls of `ready()` ----

/// etcd: TestRawNodeStart, TestNodeStart (TinyKV: TestRawNodeStart2AC). A new server is idle at
/// first. Then it elects itself, writes its first entry and accepts a proposal.
#[test]
fn the_first_readies_of_a_new_server() {
    let mut node = server(1, &[1]).start();
    assert!(!node.raw.has_ready());
    node.raw.campaign();

    let ready = node.raw.ready();
    let state = |vote, commit| HardState { term: 1, vote, commit };
    assert_eq!(hard_state(&ready), Some(state(Some(id(1)), 0)));
    assert_eq!(ready.soft_state.map(|s| (s.role, s.leader)), Some((Candidate, None)));
    assert!(ready.write.as_ref().is_some_and(Write::must_sync));
    assert!(ready.apply.is_none() && ready.messages.is_empty());
    node.work(ready);

    // Its vote is on disk, so it leads and writes its first entry.
    let ready = node.raw.ready();
    assert_eq!(ready.soft_state.map(|s| (s.role, s.leader)), Some((Leader, Some(id(1)))));
    assert_eq!(write_positions(&ready), [LogId::new(1, 1)]);
    assert!(ready.apply.is_none(), "the entry is not on disk yet");
    node.work(ready);

    let ready = node.raw.ready();
    assert_eq!(hard_state(&ready), Some(state(Some(id(1)), 1)));
    assert!(!ready.write.as_ref().is_some_and(Write::must_sync), "a commit index need not survive");
    assert_eq!(apply_positions(&ready), [LogId::new(1, 1)]);
    node.work(ready);
    assert!(!node.raw.has_ready());

    let proposed = node.raw.propose("foo".into());
    assert_eq!(proposed, Ok(Proposed::Appended(LogId::new(1, 2))));
    let ready = node.raw.ready();
    assert_eq!(write_positions(&ready), [LogId::new(1, 2)]);
    node.work(ready);
    let ready = node.raw.ready();
    assert_eq!(apply_positions(&ready), [LogId::new(1, 2)]);
    node.work(ready);
    assert!(!node.raw.has_ready());
}

/// etcd: TestRawNodeRestart, TestNodeRestart (TinyKV: TestRawNodeRestart2AC). The application gets
/// all committed entries again, but there's nothing to write.
#[test]
fn the_first_ready_after_a_restart() {
    let mut node = server(1, &[1, 2]).log(&[1, 1]).commit(1).start();
    let ready = node.raw.ready();
    assert!(ready.write.is_none() && ready.soft_state.is_none());
    assert_eq!(apply_positions(&ready), [LogId::new(1, 1)]);
    node.work(ready);
    assert!(!node.raw.has_ready());
}

/// etcd: TestRawNodeRestartFromSnapshot, TestNodeRestartFromSnapshot (TinyKV:
/// TestRawNodeRestartFromSnapshot2C).
#[test]
fn the_first_ready_after_a_restart_from_a_snapshot() {
    let mut node = server(1, &[1, 2]).after((1, 2)).log(&[1]).commit(3).start();
    let ready = node.raw.ready();
    assert!(ready.write.is_none());
    assert_eq!(
        apply_positions(&ready),
        [LogId::new(1, 3)],
        "entries covered by the snapshot are already applied"
    );
    node.work(ready);
    assert!(!node.raw.has_ready());
}

/// P4: entries that were applied before must have been committed, and shouldn't be returned again.
#[test]
fn what_was_applied_before_is_not_applied_again() {
    let mut node = server(1, &[1, 2]).log(&[1; 5]).commit(2).tune(|c| c.applied = 4).start();
    assert_eq!((node.raw.commit(), node.raw.applied_index()), (4, 4));
    assert!(node.raw.ready().apply.is_none());
    node.settle();
}

// ---- Handing out ----

/// etcd: TestRawNodeConsumeReady, TestNodeAdvance, TestRawNodeReadIndex. Work is only returned
/// once. Whatever happens while a `Ready` is being processed is part of the next one.
#[test]
fn everything_is_handed_out_once() {
    let mut node = server(1, &[1, 2]).lead();
    node.ask(accepted(2, 1, 1, 1));
    node.raw.propose("a".into()).expect("it leads");
    node.raw.read_index("r".into()).expect("it leads");
    let first = node.raw.ready();
    assert_eq!(write_positions(&first), [LogId::new(1, 2)]);
    assert_eq!(of_kind(&first.messages, Kind::Append).len(), 1);
    node.raw.propose("b".into()).expect("it leads");
    let second = node.raw.ready();
    assert_eq!(write_positions(&second), [LogId::new(1, 3)], "without waiting for the first write");
    assert_eq!(of_kind(&second.messages, Kind::Append).len(), 1);
    assert!(of_kind(&second.messages, Kind::Heartbeat).is_empty());
    assert!(!node.raw.has_ready());
    node.work(first);
    node.work(second);
    node.ask(message(2, 1, 1, Body::HeartbeatReply { read: 1, commit: 0 }));
    assert_eq!(node.reads, [ReadState { index: 1, context: "r".into() }]);
    node.settle();
    assert_eq!(node.reads.len(), 1);
}

/// The hard state and soft state are only there if they have changed
/// (etcd: TestSoftStateEqual, TestIsHardStateEqual).
#[test]
fn only_changes_are_reported() {
    let mut node = server(1, &[1, 2]).lead();
    node.ask(accepted(2, 1, 1, 1));
    node.raw.propose("a".into()).expect("it leads");
    let ready = node.raw.ready();
    assert_eq!(hard_state(&ready).map(|h| h.commit), Some(1), "no synced write has had this yet");
    node.work(ready);
    node.raw.propose("b".into()).expect("it leads");
    let ready = node.raw.ready();
    assert!(ready.soft_state.is_none() && hard_state(&ready).is_none());
    node.work(ready);
    node.take(append(2, 1, 2, (1, 2), &[], 0));
    let ready = node.raw.ready();
    let soft_state = ready.soft_state.expect("it has become a follower");
    assert_eq!((soft_state.role, soft_state.leader), (Follower, Some(id(2))));
    assert_eq!(hard_state(&ready).map(|h| (h.term, h.vote)), Some((2, None)));
    node.work(ready);
}

/// etcd: TestRawNodeStatus.
#[test]
fn only_leaders_know_the_progress_of_others() {
    let mut node = server(1, &[1, 2]).start();
    assert!(node.raw.status().progress.is_empty());
    node.win();
    assert_eq!(node.raw.status().progress.len(), 2);
    assert_eq!(node.raw.status().soft_state.role, Leader);
    node.take(append(2, 1, 9, (0, 0), &[], 0));
    assert!(node.raw.status().progress.is_empty());
}

/// etcd: TestNodePropose, TestNodeProposeWaitDropped, TestDisableProposalForwarding,
/// TestNodeProposeConfig. A rejected proposal is an error, even if it was forwarded.
#[test]
fn a_refused_proposal_is_reported() {
    let mut net = group_with(3, |c| c.disable_proposal_forwarding = c.id == id(3));
    assert_eq!(net.propose(1, "x"), Err(ProposeError::NotLeader { leader: None }));
    net.campaign(1);
    assert_eq!(net.propose(2, "x"), Ok(Proposed::Forwarded(id(1))));
    let refused = ProposeError::NotLeader { leader: Some(id(1)) };
    assert_eq!(net.propose(3, "x"), Err(refused));
    let none = net.node(1).raw.propose_entries(Vec::new());
    assert_eq!(none, Err(ProposeError::Empty));
    assert_eq!(net.node(3).said(), ["x"]);
}

// ---- Pagination ----

/// etcd: TestCommitPagination, TestNodeCommitPaginationAfterRestart,
/// TestRawNodeCommitPaginationAfterRestart; raft-rs: test_committed_entries_pagination; C8. Entries
/// beyond the limit come later, without any gaps. This must work even if the storage returns more
/// entries than requested.
#[test]
fn applies_come_in_pages_without_a_gap() {
    let one = entries(1, &[1]).size();
    for limit in [1, one, 2 * one, 3 * one - 1, 100 * one] {
        for slack in [0, 1, 3] {
            let setup =
                server(1, &[1]).log(&[1; 10]).commit(10).tune(|c| c.apply_bytes_max = limit);
            let storage = Generous { inner: setup.storage(), slack: slack * one };
            let mut raw = RawNode::new(setup.config, Box::new(storage)).expect("a good start");
            let mut next = 1;
            while next <= 10 {
                let apply = raw.ready().apply.expect("there is more to apply");
                assert_eq!(apply.entries().first(), Some(next), "limit {limit}, slack {slack}");
                next = apply.entries().last().expect("not empty").index + 1;
                assert!(raw.ready().apply.is_none() || limit > one, "one page at a time");
                assert_eq!(raw.applied(apply.done()), Ok(None));
            }
            assert_eq!(raw.applied_index(), 10);
        }
    }
}

/// Ignores the size limit.
struct Generous {
    inner: MemStorage,
    slack: u64,
}

impl Storage for Generous {
    fn initial_state(&self) -> Result<raft::InitialState, StorageError> {
        self.inner.initial_state()
    }

    fn entries(
        &self,
        range: std::ops::Range<Index>,
        bytes_max: u64,
    ) -> Result<Entries, StorageError> {
        self.inner.entries(range, bytes_max.saturating_add(self.slack))
    }

    fn snapshot(&self) -> Result<raft::Snapshot, StorageError> {
        self.inner.snapshot()
    }

    fn members_index(&self) -> Option<raft::Index> {
        self.inner.members_index()
    }
}

/// etcd: TestCommitPaginationWithAsyncStorageWrites; raft-rs: test_raw_node_with_async_apply. The
/// limit applies to everything that is being applied, not to a single `Ready`.
#[test]
fn outstanding_pages_share_a_limit() {
    let one = 1000 + raft::Entry::OVERHEAD_BYTES;
    let mut node = server(1, &[1]).tune(|c| c.apply_bytes_max = 3 * one).lead();
    node.hold_applies = true;
    for _ in 0..10 {
        node.raw.propose(Bytes::from(vec![b'a'; 1000])).expect("it leads");
        node.settle();
    }
    let under_way = |node: &Node| node.applies.iter().map(|a| a.entries().len()).sum::<usize>();
    assert_eq!(under_way(&node), 3);
    for applied in 2..=8 {
        node.apply();
        node.settle();
        assert_eq!(node.raw.applied_index(), applied);
        assert_eq!(under_way(&node), 3, "one done, one more");
    }
    node.hold_applies = false;
    node.apply_all();
    node.settle();
    node.apply_all();
    assert_eq!(node.raw.applied_index(), 11);
}

// ---- Writes in progress ----

/// raft-rs: test_async_ready_leader; etcd: test_async_ready_become_leader. A leader can send
/// entries that it hasn't written, as long as it doesn't count itself when committing them.
#[test]
fn a_leader_sends_before_its_disk_is_done() {
    let mut node = server(1, &[1, 2, 3]).lead();
    node.ask(accepted(2, 1, 1, 1));
    node.ask(accepted(3, 1, 1, 1));
    node.hold_writes = true;
    for n in 0..10 {
        node.raw.propose(format!("{n}").into()).expect("it leads");
        let sent = node.settle();
        assert_eq!(of_kind(&sent, Kind::Append).len(), 2);
        assert!(of_kind(&sent, Kind::AppendReply).is_empty());
    }
    assert_eq!(node.writes.len(), 10, "all in progress at once");
    node.ask(accepted(2, 1, 1, 11));
    assert_eq!(node.raw.commit(), 1);
    for written in 2..=11 {
        let _ = node.persist();
        assert_eq!(node.raw.commit(), written, "2 has all entries");
    }
}

/// After reports out of order, no replies are released until the first write is complete.
#[test]
fn reports_out_of_order_wait() {
    let mut node = server(1, &[1, 2, 3]).start();
    node.hold_writes = true;
    node.ask(append(2, 1, 1, (0, 0), &[1], 0));
    node.ask(append(2, 1, 1, (1, 1), &[1], 0));
    let first = node.writes.pop_front().expect("under way");
    let second = node.writes.pop_front().expect("under way");
    assert!(node.raw.persisted(second.synced()).is_empty(), "the first write is not reported yet");
    assert_eq!(node.raw.status().stable, 0);
    let out = node.raw.persisted(first.synced());
    assert_eq!(out, [accepted(1, 2, 1, 1), accepted(1, 2, 1, 2)]);
    assert_eq!(node.raw.status().stable, 2);
}

/// raft-rs: test_raw_node_overwrite_entries; P7. Entries are replaced before they're reported
/// as durable. The report must not count for their replacements, even if those are identical to
/// the original entries.
#[test]
fn a_late_report_on_replaced_entries_is_ignored() {
    let mut node = server(1, &[1, 2, 3]).start();
    node.hold_writes = true;
    // The leaders of terms 1 to 3 send two entries, replace them, and then send the
    // original ones again.
    node.ask(append(2, 1, 1, (0, 0), &[1, 1], 0));
    node.ask(append(3, 1, 2, (1, 1), &[2], 0));
    node.ask(append(2, 1, 3, (0, 0), &[1, 1], 0));
    assert_eq!(node.writes.len(), 3);
    let _ = node.persist();
    assert_eq!(node.raw.status().stable, 0, "a pending write replaces 2@1 with 2@2");
    let _ = node.persist();
    assert_eq!(node.raw.status().stable, 0);
    let acknowledged = node.persist();
    assert_eq!(acknowledged, [accepted(1, 2, 3, 2)]);
    assert_eq!(node.raw.status().stable, 2, "no pending write replaces it");
    assert_eq!(node.storage.last(), LogId::new(1, 2));
}

/// An entry is replaced without a change of term. The report of an earlier write still counts. That
/// of the write with the replaced entry doesn't, and the next report makes up for it.
#[test]
fn a_report_counts_for_the_remaining_entries() {
    let mut node = server(1, &[1, 2, 3]).log(&[1]).term(3).start();
    node.hold_writes = true;
    node.ask(append(2, 1, 3, (1, 1), &[1], 0));
    node.ask(append(2, 1, 3, (1, 2), &[1, 1], 0));
    // This leader replaces entries that it doesn't have itself.
    node.ask(append(2, 1, 3, (1, 3), &[3], 0));
    assert_eq!(node.terms(), [1, 1, 1, 3]);
    assert_eq!(node.raw.status().stable, 1);

    for stable in [2, 2, 4] {
        let _ = node.persist();
        assert_eq!(node.raw.status().stable, stable);
    }
}

/// raft-rs: test_raw_node_entries_after_snapshot, test_async_ready_multiple_snapshot. A write can
/// contain a snapshot and the entries after it, none of which may be applied before it's complete.
#[test]
fn a_write_may_hold_a_snapshot_and_what_follows() {
    let mut node = server(1, &[1, 2]).start();
    node.hold_writes = true;
    node.take(install(2, 1, 2, snapshot((2, 10), voters(&[1, 2]))));
    node.take(append(2, 1, 2, (2, 10), &[2, 2], 12));
    let ready = node.raw.ready();
    let write = ready.write.as_ref().expect("both");
    assert!(write.snapshot().is_some() && write.must_sync());
    assert_eq!(positions(write.entries()), [LogId::new(2, 11), LogId::new(2, 12)]);
    assert!(ready.apply.is_none(), "nothing to apply along with a snapshot");
    node.work(ready);
    let out = node.persist();
    assert_eq!(out, [accepted(1, 2, 2, 10), accepted(1, 2, 2, 12)]);
    assert_eq!(apply_positions(&node.raw.ready()), [LogId::new(2, 11), LogId::new(2, 12)]);
}

/// If a write only contains messages that depend on earlier writes, it doesn't need a sync.
#[test]
fn a_write_may_consist_of_promises() {
    let mut node = server(1, &[1, 2]).start();
    node.hold_writes = true;
    node.ask(append(2, 1, 1, (0, 0), &[1], 0));
    assert!(node.ask(append(2, 1, 1, (0, 0), &[1], 0)).is_empty());
    let empty = node.writes.back().expect("under way");
    assert!(empty.entries().is_empty() && empty.hard_state().is_none() && !empty.must_sync());
    assert_eq!(empty.promise_count(), 1);
    assert_eq!(node.persist_all(), [accepted(1, 2, 1, 1), accepted(1, 2, 1, 1)]);
}

/// etcd: TestBasicProgress, TestRestart, TestPause (in rafttest). During a hundred proposals, each
/// of the five servers crashes or pauses once. In the end, all must have the same entries.
#[test]
fn a_hundred_proposals_get_everywhere() {
    for disturbance in ["none", "restart", "pause"] {
        let mut net = group(5);
        net.campaign(1);
        for n in 0..100 {
            let (round, victim) = (n / 10, 2 + (n / 10) % 4);
            match (disturbance, n % 10) {
                ("restart", 3) => net.restart(victim),
                ("pause", 3) => net.isolate(victim),
                ("pause", 8) => net.heal(),
                _ => {}
            }
            net.put(1, &format!("{round}.{n}"));
        }
        net.heal();
        net.run(5);
        assert_eq!(net.commit(1), 101, "{disturbance}");
        net.assert_equal();
        let said = net.node(5).said();
        assert_eq!((said.len(), said.last().map(String::as_str)), (100, Some("9.99")));
    }
    // The leader crashes, and its successor must have all committed entries.
    let mut net = group(5);
    for n in 0..20 {
        let leader = net.elect(100).expect("a majority is there");
        net.put(leader, &n.to_string());
        net.restart(leader);
    }
    let leader = net.elect(100).expect("a majority is there");
    net.run(5);
    let expected: Vec<String> = (0..20).map(|n| n.to_string()).collect();
    assert_eq!(net.node(leader).said(), expected);
    net.assert_equal();
}

// ---- A lent `Ready` ----

#[test]
fn a_lent_ready_collects_the_messages_of_several_servers() {
    let mut ready = Ready::default();
    for n in [1, 2] {
        let mut node = server(n, &[1, 2, 3]).start();
        node.raw.campaign();
        node.raw.ready_into(&mut ready);
        assert_eq!(ready.soft_state.map(|state| state.role), Some(Candidate));
        assert_eq!(hard_state(&ready).and_then(|state| state.vote), Some(id(n)));

        ready.write = None;
        node.raw.ready_into(&mut ready);
        assert!(ready.write.is_none() && ready.soft_state.is_none(), "work is handed out once");
    }

    let routes: Vec<_> = ready.messages.iter().map(|m| (m.from.get(), m.to.get())).collect();
    assert_eq!(routes, [(1, 2), (1, 3), (2, 1), (2, 3)]);
}

#[test]
#[should_panic(expected = "the previous work was taken")]
fn a_lent_ready_never_loses_a_write() {
    let mut node = server(1, &[1]).start();
    node.raw.campaign();
    let mut ready = node.raw.ready();
    node.raw.ready_into(&mut ready);
}
