//! An exhaustive search of the states of small groups: messages in any order, timeouts at any
//! moment, and power failures at any point. There are only two or three servers, and a few terms
//! and entries. Figure 3 is checked after each step.
//!
//! The search starts from a new group, with a limit on the number of events of each kind. Servers
//! can't be cloned, so a state is restored by repeating the events that led to it. Its hash is
//! remembered in order not to visit it twice.
//!
//! Only the smallest groups can be searched exhaustively. For the others, the search begins with
//! the states that take the fewest mishaps (lost, delayed or duplicated messages, unexpected
//! elections and crashes), so if there is a bug, it finds the simplest way to trigger it. Random
//! walks cover states with many mishaps. From time to time the faults cease, and the group must
//! then be able to elect a leader and commit an entry.
//!
//! `cargo test` stops after a few seconds. Set `EXPLORE_STATES` to visit more states, and run
//! `cargo test --release -p raft --test explorer -- --nocapture` to see the progress.

#[path = "../common/mod.rs"]
mod common;

mod search;
mod world;

use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use raft::Transition::{Auto, JointExplicit, JointImplicit};

use search::{Order, explore};
use world::{Budget, Change, FEW, Rules, rules};

// ---- Complete searches ----

#[test]
fn two_servers_in_every_order() {
    explore("two servers", Order::Breadth, rules(2, FEW));
}

#[test]
fn two_servers_that_crash_in_every_order() {
    let budget = Budget { crashes: 1, ..FEW };
    let rules = Rules { slow_disks: &[1], ..rules(2, budget) };
    explore("two servers, a crash", Order::Breadth, rules);
}

#[test]
fn three_servers_one_election_in_every_order() {
    let budget = Budget { campaigns: 1, ..FEW };
    explore("three servers, one election", Order::Breadth, rules(3, budget));
}

#[test]
fn three_servers_in_every_order() {
    explore("three servers", Order::Breadth, rules(3, FEW));
}

// ---- Messages and disks ----

#[test]
fn two_servers_with_all_kinds_of_faults() {
    let budget = Budget {
        campaigns: 3,
        proposals: 2,
        beats: 2,
        crashes: 2,
        repeats: 1,
        compactions: 1,
        ..FEW
    };
    let rules = Rules { slow_disks: &[1, 2], ..rules(2, budget) };
    explore("two servers, everything", Order::Mishaps, rules);
}

#[test]
fn three_servers_messages_that_are_lost_or_repeated() {
    let budget = Budget { campaigns: 3, proposals: 2, beats: 2, repeats: 2, ..FEW };
    explore("messages", Order::Mishaps, rules(3, budget));
}

#[test]
fn three_servers_eager_appends() {
    let budget = Budget { campaigns: 3, proposals: 2, beats: 2, repeats: 1, ..FEW };
    let rules = Rules { eager_appends: true, slow_disks: &[1], ..rules(3, budget) };
    explore("eager appends", Order::Mishaps, rules);
}

#[test]
fn three_servers_that_crash() {
    let budget = Budget { campaigns: 3, proposals: 2, beats: 1, crashes: 2, ..FEW };
    explore("crashes", Order::Mishaps, rules(3, budget));
}

/// The first leader has a slow disk, and loses all unsynced data when it crashes.
#[test]
fn three_servers_a_leaders_slow_disk() {
    let budget = Budget { proposals: 2, crashes: 1, ..FEW };
    let rules = Rules { slow_disks: &[1], ..rules(3, budget) };
    explore("a leader's slow disk", Order::Mishaps, rules);
}

/// The same for a follower that later becomes a candidate.
#[test]
fn three_servers_a_candidates_slow_disk() {
    let budget = Budget { campaigns: 3, crashes: 1, ..FEW };
    let rules = Rules { slow_disks: &[2], ..rules(3, budget) };
    explore("a candidate's slow disk", Order::Mishaps, rules);
}

#[test]
fn three_servers_slow_disks() {
    let budget = Budget { campaigns: 3, proposals: 2, crashes: 1, ..FEW };
    let rules = Rules { slow_disks: &[1, 2, 3], ..rules(3, budget) };
    explore("slow disks", Order::Mishaps, rules);
}

/// Only elections, during which servers can lose all unsynced data.
#[test]
fn three_servers_elections_on_slow_disks() {
    let budget = Budget { campaigns: 4, proposals: 2, crashes: 2, ..FEW };
    let rules = Rules { slow_disks: &[1, 2], ..rules(3, budget) };
    explore("elections on slow disks", Order::Mishaps, rules);
}

// ---- Elections ----

#[test]
fn three_servers_pre_vote() {
    let budget = Budget { campaigns: 3, proposals: 2, crashes: 1, ..FEW };
    let rules = Rules { pre_vote: true, ..rules(3, budget) };
    explore("pre-vote", Order::Mishaps, rules);
}

/// Some servers may believe that the leader is alive while others don't, and leaders step down when
/// they lose their quorum.
#[test]
fn three_servers_check_quorum() {
    let budget = Budget { lapses: 5, crashes: 1, ..FEW };
    let rules = Rules { check_quorum: true, ..rules(3, budget) };
    explore("check-quorum", Order::Mishaps, rules);
}

#[test]
fn three_servers_pre_vote_and_check_quorum() {
    let budget = Budget { lapses: 6, transfers: 1, ..FEW };
    let rules = Rules { pre_vote: true, check_quorum: true, ..rules(3, budget) };
    explore("pre-vote and check-quorum", Order::Mishaps, rules);
}

#[test]
fn three_servers_transfers() {
    let budget = Budget { proposals: 2, transfers: 2, beats: 1, ..FEW };
    explore("transfers", Order::Mishaps, rules(3, budget));
}

// ---- Snapshots and reads ----

#[test]
fn three_servers_snapshots() {
    let budget = Budget { proposals: 2, beats: 3, compactions: 2, crashes: 1, ..FEW };
    let rules = Rules { slow_disks: &[3], ..rules(3, budget) };
    explore("snapshots", Order::Mishaps, rules);
}

/// On any server and with any leader, a read must observe everything committed before it.
#[test]
fn three_servers_reads() {
    let budget = Budget { proposals: 2, reads: 2, beats: 1, repeats: 1, ..FEW };
    explore("reads", Order::Mishaps, rules(3, budget));
}

#[test]
fn two_servers_reads_in_every_order() {
    let budget = Budget { reads: 1, ..FEW };
    explore("two servers, a read", Order::Breadth, rules(2, budget));
}

// ---- Membership ----

/// Two out of three servers are removed while there are elections.
#[test]
fn a_group_that_shrinks() {
    let budget = Budget { campaigns: 2, proposals: 1, ..FEW };
    let changes = &[Change(Auto, &[(RemoveNode, 2)]), Change(Auto, &[(RemoveNode, 3)])];
    let rules = Rules { changes, slow_applies: &[2, 3], ..rules(3, budget) };
    explore("a group that shrinks", Order::Mishaps, rules);
}

/// A third server is added, and may crash.
#[test]
fn a_group_that_grows() {
    let budget = Budget { crashes: 1, beats: 1, ..FEW };
    let changes = &[Change(Auto, &[(AddLearnerNode, 3)]), Change(Auto, &[(AddNode, 3)])];
    let rules = Rules { voters: &[1, 2], changes, slow_applies: &[2], ..rules(3, budget) };
    explore("a group that grows", Order::Mishaps, rules);
}

/// Makes sure that this is still safe with commit hints.
#[test]
fn a_group_that_shrinks_with_commit_hints() {
    let changes = &[Change(Auto, &[(RemoveNode, 2)]), Change(Auto, &[(RemoveNode, 3)])];
    let slow_applies = &[2, 3];
    let rules = Rules { changes, slow_applies, commit_hints: true, ..rules(3, FEW) };
    explore("a group that shrinks, with hints", Order::Mishaps, rules);
}

/// A server is replaced, and the joint configuration is left automatically.
#[test]
fn a_joint_change_left_automatically() {
    let budget = Budget { beats: 1, ..FEW };
    let changes = &[Change(JointImplicit, &[(AddNode, 3), (RemoveNode, 2)])];
    let rules = Rules { voters: &[1, 2], changes, slow_applies: &[2], ..rules(3, budget) };
    explore("joint, implicit", Order::Mishaps, rules);
}

/// The leader is removed, and the joint configuration is left on request.
#[test]
fn a_joint_change_left_explicitly() {
    let changes = &[Change(JointExplicit, &[(AddNode, 3), (RemoveNode, 1)]), Change(Auto, &[])];
    let rules = Rules { voters: &[1, 2], changes, slow_applies: &[2, 3], ..rules(3, FEW) };
    explore("joint, explicit", Order::Mishaps, rules);
}
