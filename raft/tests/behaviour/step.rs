//! Tests that invalid messages, or an invalid state on disk, result in errors. They should never
//! cause a panic, or be written to disk.

use raft::{
    Body, ConfState, Config, ConfigError, Entry, HardState, Index, LogId, MemStorage, Message,
    NewError, RawNode, RoleKind, Run, StepError, Storage, StorageError,
};

use crate::common::build::{
    accepted, heartbeat_reply, install, pre_vote, rejected, snapshot, voters,
};
use crate::common::{
    Node, append, entries, grant, group, heartbeat, id, ids, message, server, vote,
};

/// A follower in term 5 with the log 1@1 2@2 3@5, whose first two entries are committed.
fn follower() -> Node {
    let mut node = server(1, &[1, 2, 3]).log(&[1, 2, 5]).commit(2).start();
    node.settle();
    node
}

fn assert_refused(node: &mut Node, message: Message, why: StepError) {
    let before = (node.raw.hard_state(), node.raw.last(), node.raw.role(), node.raw.leader());
    assert_eq!(node.step(message.clone()), Err(why), "{message:?}");
    let after = (node.raw.hard_state(), node.raw.last(), node.raw.role(), node.raw.leader());
    assert_eq!(before, after, "{message:?} must not change the state");
}

/// etcd: TestLogSlice. There can't be a gap before the entries, and their terms can't go down or be
/// higher than the leader's.
#[test]
fn an_impossible_append_is_refused() {
    let with =
        |prev: LogId, entries| message(2, 1, 6, Body::AppendEntries { prev, entries, commit: 0 });
    let prev = LogId::new(5, 3);
    let impossible = [
        with(prev, entries(5, &[6])),            // a gap
        with(prev, entries(3, &[6])),            // an overlap
        with(prev, entries(4, &[4])),            // lower than the previous term
        with(prev, entries(4, &[6, 7])),         // higher than the leader's term
        with(LogId::new(7, 3), entries(4, &[])), // the same for the previous entry
        with(LogId::ZERO, entries(1, &[0])),     // no term
        with(LogId::new(5, Index::MAX), entries(1, &[])),
    ];
    for message in impossible {
        assert_refused(&mut follower(), message, StepError::Malformed);
    }
    let last = Run::new(6, Index::MAX, vec![Entry::default()]);
    assert_eq!(last, None, "the index would overflow");
    let last = Run::new(6, Index::MAX - 1, vec![Entry::default()]).expect("one entry fits");
    let message = with(LogId::new(5, Index::MAX - 2), last.into());
    assert_refused(&mut follower(), message, StepError::Malformed);
}

/// No group ever gets to a term this high, so the message must be invalid. If the server adopted
/// the term, it couldn't start a new one itself.
#[test]
fn an_impossibly_high_term_is_refused() {
    for term in [u64::MAX, u64::MAX >> 1] {
        for message in [
            heartbeat(2, 1, term, 0),
            append(2, 1, term, (5, 3), &[], 0),
            vote(2, 1, term, (9, 9)),
            pre_vote(2, 1, term, (9, 9)),
            grant(2, 1, term, false),
            accepted(2, 1, term, 0),
        ] {
            assert_refused(&mut follower(), message, StepError::Malformed);
        }
    }
}

/// Found by `fuzz`: a server accepted the highest possible term, entered the next one, and couldn't
/// restart. Terms from other servers now have a lower limit.
#[test]
fn a_server_can_continue_from_the_highest_accepted_term() {
    let highest = (u64::MAX >> 2) - 1;
    for message in [heartbeat(2, 1, highest + 1, 0), vote(2, 1, highest + 1, (9, 9))] {
        assert_refused(&mut follower(), message, StepError::Malformed);
    }
    let mut node = follower();
    node.ask(install(2, 1, highest, snapshot((highest, highest), voters(&[1]))));
    node.win();
    node.raw.propose("x".into()).expect("a leader");
    node.settle();
    node.restart();
    assert_eq!(node.raw.term(), highest + 1);
    assert_eq!(node.raw.last(), LogId::new(highest + 1, highest + 2));
}

/// Only client requests have no term, so this append can't be from a leader.
#[test]
fn a_message_without_a_term_is_refused() {
    for message in [
        append(2, 1, 0, (5, 3), &[], 3),
        heartbeat(2, 1, 0, 3),
        vote(2, 1, 0, (9, 9)),
        grant(2, 1, 0, true),
        accepted(2, 1, 0, 3),
        heartbeat_reply(2, 1, 0),
        message(2, 1, 0, Body::TimeoutNow),
        install(2, 1, 0, snapshot((5, 9), voters(&[1, 2]))),
    ] {
        assert_refused(&mut follower(), message.clone(), StepError::Malformed);
        let mut leader = server(1, &[1, 2, 3]).log(&[1]).lead();
        assert_refused(&mut leader, message, StepError::Malformed);
    }
}

/// With a term higher than the leader's, the snapshot would make the log unusable.
#[test]
fn an_impossible_snapshot_is_refused() {
    let both = ConfState { learners: ids(&[1]), ..voters(&[1, 2]) };
    let no_incoming = ConfState { voters_outgoing: ids(&[1, 2]), ..ConfState::default() };
    for claimed in [
        snapshot((7, 9), voters(&[1, 2])),
        snapshot((6, Index::MAX), voters(&[1, 2])),
        snapshot((6, 9), both),
        snapshot((6, 9), no_incoming),
    ] {
        assert_refused(&mut follower(), install(2, 1, 6, claimed), StepError::Malformed);
    }
}

/// Committed entries never change, even if a leader asks for it. etcd panics in this case.
#[test]
fn an_append_over_a_committed_entry_is_refused() {
    let mut node = follower();
    node.take(heartbeat(2, 1, 6, 0));
    let other = append(2, 1, 6, (2, 2), &[6], 0);
    node.ask(other);
    assert_eq!(node.terms(), [1, 2, 6], "uncommitted entries may be replaced");
    let mut node = server(1, &[1, 2, 3]).log(&[1, 2, 5]).commit(3).start();
    node.settle();
    node.take(heartbeat(2, 1, 6, 0));
    // As a new entry, and as the one before it.
    for append in [append(2, 1, 6, (2, 2), &[6], 0), append(2, 1, 6, (6, 3), &[6], 0)] {
        let conflict = StepError::ConflictsWithCommitted { at: LogId::new(6, 3) };
        assert_refused(&mut node, append, conflict);
    }
    assert_eq!(node.terms(), [1, 2, 5]);
}

/// The sender refers to entries that don't exist, so one of the two servers has lost data. etcd
/// panics here as well.
#[test]
fn an_index_beyond_the_log_is_refused() {
    let mut node = follower();
    node.take(heartbeat(2, 1, 6, 0));
    let beyond = StepError::BeyondLog { index: 4, last: 3 };
    assert_refused(&mut node, heartbeat(2, 1, 6, 4), beyond);

    let mut node = server(1, &[1, 2, 3]).log(&[1]).lead();
    for index in [3, Index::MAX] {
        let beyond = StepError::BeyondLog { index, last: 2 };
        assert_refused(&mut node, accepted(2, 1, 2, index), beyond);
    }
    assert_eq!(node.raw.commit(), 0);
}

/// No matter what a rejection contains, we should continue with an existing entry that
/// wasn't acknowledged yet.
#[test]
fn any_hint_is_harmless() {
    for prev in [0, 1, 2, 3, Index::MAX] {
        for hint in [(0, 0), (0, Index::MAX), (9, 1), (1, Index::MAX), (u64::MAX, u64::MAX)] {
            let mut node = server(1, &[1, 2, 3]).log(&[1, 1]).lead();
            node.ask(rejected(2, 1, 2, prev, hint));
            let pr = node.progress(2);
            assert!(pr.matched < pr.next && pr.next <= node.raw.last().index + 1);
        }
    }
}

/// etcd: TestRawNodeStep, TestIsLocalMsg, TestIsResponseMsg. Replies from non-members are
/// ignored, too (M11).
#[test]
fn replies_of_non_members_are_refused() {
    let mut node = follower();
    let to_other = heartbeat(2, 3, 5, 0);
    assert_refused(&mut node, to_other, StepError::NotForMe { to: id(3) });
    for own in [grant(1, 1, 6, true), accepted(1, 1, 6, 3), heartbeat(1, 1, 6, 0)] {
        assert_refused(&mut node, own, StepError::FromMyself);
    }
    for reply in [grant(9, 1, 6, true), accepted(9, 1, 6, 3), heartbeat_reply(9, 1, 6)] {
        assert_refused(&mut node, reply, StepError::PeerNotFound);
    }
    // But requests from non-members get a reply, since the sender may be a member that isn't
    // known here yet.
    assert_eq!(node.ask(vote(9, 1, 6, (9, 9))), [grant(1, 9, 6, true)]);
}

// ---- Invalid state on disk ----

/// A storage that returns this state, even if it's invalid.
struct Claims(raft::InitialState);

impl Storage for Claims {
    fn initial_state(&self) -> Result<raft::InitialState, StorageError> {
        Ok(self.0.clone())
    }

    fn entries(&self, _: std::ops::Range<Index>, _: u64) -> Result<raft::Entries, StorageError> {
        Err(StorageError::Unavailable)
    }

    fn snapshot(&self) -> Result<raft::Snapshot, StorageError> {
        Err(StorageError::SnapshotUnavailable)
    }

    fn members_index(&self) -> Option<raft::Index> {
        None
    }
}

/// Tests all kinds of inconsistent state on disk (raft-rs: test_snapshot_with_min_term for the
/// terms in snapshots).
#[test]
fn contradictory_stored_state_is_refused() {
    let good = || raft::InitialState {
        hard_state: HardState { term: 3, vote: None, commit: 4 },
        conf_state: voters(&[1, 2, 3]),
        compacted: LogId::new(1, 2),
        terms: vec![LogId::new(1, 3), LogId::new(3, 5)],
        last: 6,
    };
    let start =
        |state: raft::InitialState| RawNode::new(Config::new(id(1)), Box::new(Claims(state)));
    assert!(start(good()).is_ok());
    type Damage = fn(&mut raft::InitialState);
    let damages: [Damage; 11] = [
        |s| s.hard_state.commit = 7,
        |s| s.hard_state.term = 2,
        |s| s.hard_state = HardState::default(),
        |s| s.hard_state.term = u64::MAX,
        |s| s.last = 4,
        |s| s.last = Index::MAX,
        |s| s.terms.reverse(),
        |s| s.terms.clear(),
        |s| s.conf_state.learners = ids(&[1]),
        // There is no term 0, not even for compacted entries.
        |s| s.compacted.term = 0,
        |s| {
            s.compacted = LogId::ZERO;
            s.terms = vec![LogId::new(0, 1), LogId::new(3, 5)];
        },
    ];
    for (n, damage) in damages.into_iter().enumerate() {
        let mut state = good();
        damage(&mut state);
        assert!(matches!(start(state), Err(NewError::Inconsistent(_))), "damage {n}");
    }
    for applied in [1, 7] {
        let mut config = Config::new(id(1));
        config.applied = applied;
        let started = RawNode::new(config, Box::new(Claims(good())));
        assert!(matches!(started, Err(NewError::Inconsistent(_))), "applied {applied}");
    }
}

/// A server can't start without its storage, but if the storage fails later, it just tries again.
#[test]
fn a_storage_that_fails_later_is_waited_for() {
    let state = raft::InitialState {
        hard_state: HardState { term: 1, vote: None, commit: 3 },
        conf_state: voters(&[1, 2, 3]),
        compacted: LogId::ZERO,
        terms: vec![LogId::new(1, 1)],
        last: 3,
    };
    let mut raw = RawNode::new(Config::new(id(1)), Box::new(Claims(state))).expect("readable");
    assert!(raw.ready().apply.is_none(), "entries cannot be read");
    assert_eq!(raw.applied_index(), 0);
    // There may be a membership change among the missing entries, so it must not campaign.
    raw.campaign();
    assert_eq!(raw.role(), RoleKind::Follower);
}

/// Found by `fuzz`: the storage returns a snapshot that ends before the start of the log. It
/// wouldn't help the follower, and the leader would underestimate the follower's log. It must wait
/// for a newer one.
#[test]
fn a_snapshot_that_is_too_old_is_waited_for() {
    let mut leader = server(1, &[1, 2, 3]).log(&[1, 1, 1]).lead();
    for of in [2, 3] {
        leader.take(accepted(of, 1, 2, 4));
    }
    leader.settle();
    assert_eq!((leader.raw.commit(), leader.raw.applied_index()), (4, 4));
    leader.storage.set_snapshot(snapshot((1, 2), voters(&[1, 2, 3])));
    leader.take(message(3, 1, 2, Body::HeartbeatReply { read: 0, commit: 0 }));
    leader.raw.compact(4).expect("applied");
    leader.raw.propose("5".into()).expect("it leads");
    leader.settle();
    // Server 2 is silent for a while, and the entries that it needs are compacted.
    for of in [2, 3] {
        leader.take(accepted(of, 1, 2, 5));
    }
    leader.settle();
    leader.raw.report_unreachable(id(2));
    leader.raw.propose("6".into()).expect("it leads");
    leader.settle();
    leader.take(accepted(3, 1, 2, 6));
    leader.settle();
    leader.raw.compact(6).expect("applied");
    let sent = leader.ask(heartbeat_reply(2, 1, 2));
    assert_eq!(sent, [], "the snapshot ends before 2's last entry");
    assert_eq!((leader.progress(2).matched, leader.progress(2).next), (5, 6));
    leader.storage.set_snapshot(snapshot((2, 6), voters(&[1, 2, 3])));
    let sent = leader.ask(heartbeat_reply(2, 1, 2));
    assert!(matches!(sent[..], [Message { body: Body::InstallSnapshot { .. }, .. }]), "{sent:?}");
}

/// raft-rs: test_new_raft_with_bad_config_errors.
#[test]
fn contradictory_settings_are_refused() {
    type Tune = fn(&mut Config);
    let bad: [Tune; 10] = [
        |c| c.heartbeat_ticks = 0,
        |c| c.election_ticks = c.heartbeat_ticks,
        |c| c.election_ticks = u32::MAX,
        |c| c.inflight_max = 0,
        |c| c.inflight_bytes_max = c.append_bytes_max - 1,
        |c| c.apply_bytes_max = 0,
        |c| c.election_ticks_range = Some(10..10),
        |c| c.election_ticks_range = Some(9..20),
        |c| {
            c.read_mode = raft::ReadMode::Lease;
            c.check_quorum = false;
        },
        |c| c.election_ticks = 1,
    ];
    for (n, tune) in bad.into_iter().enumerate() {
        let mut config = Config::new(id(1));
        tune(&mut config);
        let refused: Result<(), ConfigError> = config.validate();
        assert!(refused.is_err(), "{n}");
        let started = RawNode::new(config, Box::new(MemStorage::default()));
        assert!(matches!(started, Err(NewError::Config(_))), "{n}");
    }
}

/// A server that becomes leader may get its own forwarded request back.
#[test]
fn a_request_may_come_back_to_a_new_leader() {
    let mut net = group(3);
    net.campaign(2);
    net.send(message(2, 2, 0, Body::Propose { entries: vec![Entry::normal("p".into())] }));
    assert_eq!(net.node(3).said(), ["p"]);
    let own = message(2, 2, 0, Body::TimeoutNow);
    assert_eq!(net.node(2).step(own), Err(StepError::FromMyself));
}
