//! Sends every append and every snapshot of one leader to followers in many states.

use raft::{AppendReply, Body, Index, Message, Term};

use super::named;
use crate::common::build::{append, install, snapshot, voters};
use crate::group::Group;
use crate::scene::say;
use crate::verdict::{ensure, fail};

named![every_append, every_snapshot];

/// The log of n1 and n3. n1 leads its last term.
const LEADER: [Term; 5] = [1, 1, 3, 3, 5];
const TERM: Term = 5;

const LOGS: [&[Term]; 7] =
    [&[], &[1, 1], &[1, 1, 3], &LEADER, &[1, 1, 1, 1, 1, 1], &[1, 1, 4, 4], &[1, 1, 3, 3, 3]];

/// The state of n2 before the message.
#[derive(Clone, Copy)]
struct Follower {
    log: &'static [Term],
    commit: Index,
    is_compacted: bool,
}

/// What n2 has made of the message.
struct Reaction {
    /// Describes the case, as the start of a sentence.
    case: String,
    reply: AppendReply,
    /// With the compacted entries.
    log: Vec<Term>,
    commit: Index,
}

fn every_append() {
    for follower in followers() {
        for prev in 0..=5 {
            for end in prev..=5 {
                [2, 5].into_iter().for_each(|commit| check_append(follower, prev, end, commit));
            }
        }
    }
}

fn check_append(before: Follower, prev: Index, end: Index, leader_commit: Index) {
    let terms = &LEADER[prev as usize..end as usize];
    let what =
        format!("an append of {terms:?} after entry {prev} with commit index {leader_commit}");
    let message = append(1, 2, TERM, position(prev), terms, leader_commit);
    let Reaction { case, reply, log, commit } = before.receive(&what, message);
    ensure!(commit <= before.commit.max(leader_commit), "{case} commits entry {commit}");

    if prev > matching(before.log) {
        let is_rejected =
            matches!(reply, AppendReply::Rejected { prev: named, .. } if named == prev);
        ensure!(is_rejected, "{case} must reject entry {prev}, but replies {reply:?}");
        ensure!(matching(&log) == matching(before.log), "{case} changes its log to {log:?}");
        return;
    }

    // An append that starts before the commit index may be skipped.
    let is_skipped = prev < before.commit && log == before.log;
    let end = if is_skipped { end.min(before.commit) } else { end };
    let expected = if end <= matching(before.log) { before.log } else { &LEADER[..end as usize] };
    ensure!(log == expected, "{case} should then have {expected:?}, but has {log:?}");
    ensure!(commit >= leader_commit.min(end), "{case} only commits up to entry {commit}");

    // There are other ways to move the leader past a compacted entry.
    if !(is_skipped && before.is_compacted) {
        must_acknowledge(&case, reply, end);
    }
}

fn every_snapshot() {
    for before in followers() {
        for end in 1..=5 {
            let what = format!("a snapshot up to entry {end} from term {}", position(end).0);
            let message = install(1, 2, TERM, snapshot(position(end), voters(&[1, 2, 3])));
            let Reaction { case, reply, log, commit } = before.receive(&what, message);

            let kept = end.max(matching(before.log));
            ensure!(matching(&log) >= kept, "{case} then lacks the leader's entry {kept}");
            ensure!(commit <= before.commit.max(end), "{case} commits entry {commit}");
            must_acknowledge(&case, reply, end);
        }
    }
}

fn must_acknowledge(case: &str, reply: AppendReply, end: Index) {
    let AppendReply::Accepted { index, .. } = reply else { fail(format!("{case} rejects that")) };
    ensure!(index >= end, "{case} has entry {end}, but only acknowledges entry {index}");
}

fn followers() -> impl Iterator<Item = Follower> {
    LOGS.into_iter().flat_map(|log| {
        let states = [(0, false), (matching(log).min(3), false), (matching(log), true)];
        states.map(|(commit, is_compacted)| Follower { log, commit, is_compacted })
    })
}

impl Follower {
    /// Starts a group, and requires a true reply from n2 to this message.
    fn receive(self, what: &str, message: Message) -> Reaction {
        let mut group = Group::prepared(3, |n, setup| match n {
            2 => setup.log(self.log).term(TERM).commit(self.commit),
            _ => setup.log(&LEADER),
        });
        if self.is_compacted {
            group.compact(2);
        }

        let state = if self.is_compacted { "compacted" } else { "committed" };
        let Follower { log, commit, .. } = self;
        let case = format!(
            "n2 has the terms {log:?}, {state} up to entry {commit}, and its leader {LEADER:?}"
        );
        say(&format!("{case}. n1 sends {what}."));
        let case = format!("{case}.\nAfter {what}, it");
        if let Some(error) = group.forge(message) {
            fail(format!("{case} returns an error: {error}"));
        }
        let Some(Message { body: Body::AppendEntriesReply(reply), term: TERM, .. }) =
            group.wire.pop()
        else {
            fail(format!("{case} sends no reply in its term"))
        };

        let node = group.node(2);
        let compacted = LEADER.into_iter().take(node.raw.compacted().index as usize);
        let log: Vec<Term> = compacted.chain(node.terms()).collect();
        if let AppendReply::Accepted { index, .. } = reply {
            ensure!(index <= matching(&log), "{case} acknowledges its stale entry {index}");
        }
        Reaction { case, reply, log, commit: node.raw.commit() }
    }
}

/// Returns the term and the index of one of the leader's entries.
fn position(index: Index) -> (Term, Index) {
    (LEADER[..index as usize].last().copied().unwrap_or(0), index)
}

/// Returns the index up to which a log matches that of the leader.
fn matching(log: &[Term]) -> Index {
    log.iter().zip(LEADER).take_while(|(own, leaders)| **own == *leaders).count() as Index
}
