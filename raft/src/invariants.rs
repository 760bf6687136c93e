//! Runtime checks for Figure 3 and a few other invariants. Debug builds run them after every public
//! call, and thus throughout all simulations; release builds don't contain them.
//!
//! * Election Safety: a server must not vote twice in a term ([`vote_once`]). The rest involves
//!   several servers, and is checked by `cargo refute`, the explorer and the simulator.
//! * Leader Append-Only: [`leader_append_only`].
//! * Log Matching, Leader Completeness and State Machine Safety also involve several servers. The
//!   checks here are limited to the commit index, which must not decrease, and the order of the
//!   log's cursors ([`cursors`]).

use crate::state::Role;
use crate::step::Raft;
use crate::types::{HardState, Index, LogId, RoleKind};

/// The state as of the previous check.
pub(crate) struct Invariants {
    hard_state: HardState,
    applied: Index,
    role: RoleKind,
    last: LogId,
}

impl Invariants {
    pub(crate) fn new(raft: &Raft) -> Invariants {
        Invariants {
            hard_state: raft.server.hard_state(),
            applied: raft.server.log.applied,
            role: raft.soft_state().role,
            last: raft.server.log.terms.last,
        }
    }

    /// Compares the state with that of the previous check.
    pub(crate) fn check(&mut self, raft: &Raft) {
        monotonic(self, raft);
        vote_once(self, raft);
        leader_append_only(self, raft);
        cursors(raft);
        progress(raft);
        *self = Invariants::new(raft);
    }
}

/// The term, the commit index and the applied index must never decrease.
fn monotonic(before: &Invariants, raft: &Raft) {
    let now = raft.server.hard_state();
    assert!(now.term >= before.hard_state.term, "the term never decreases");
    assert!(now.commit >= before.hard_state.commit, "the commit index never decreases");
    assert!(raft.server.log.applied >= before.applied, "the applied index never decreases");
}

/// Checks that a server votes at most once per term (§5.2).
fn vote_once(before: &Invariants, raft: &Raft) {
    let now = raft.server.hard_state();
    if now.term == before.hard_state.term && before.hard_state.vote.is_some() {
        assert!(now.vote == before.hard_state.vote, "one vote per term");
    }
}

/// Checks that a leader never overwrites or deletes entries in its log (Figure 3).
fn leader_append_only(before: &Invariants, raft: &Raft) {
    let stays_leader = before.role == RoleKind::Leader
        && raft.soft_state().role == RoleKind::Leader
        && raft.server.term == before.hard_state.term;
    if stays_leader {
        assert!(
            raft.server.log.terms.last.index >= before.last.index,
            "a leader's log never shrinks"
        );
        assert!(
            raft.server
                .log
                .terms
                .get(before.last.index)
                .is_none_or(|term| term == before.last.term),
            "a leader's log never changes"
        );
    }
}

fn cursors(raft: &Raft) {
    let log = &raft.server.log;
    assert!(log.applied <= log.applying, "applied ≤ applying");
    assert!(log.applying <= log.committed, "applying ≤ committed");
    assert!(log.committed <= log.terms.last.index, "committed ≤ last");
    assert!(log.stable <= log.handed, "stable ≤ handed");
    assert!(log.handed <= log.terms.last.index, "handed ≤ last");
    assert!(log.terms.compacted.index <= log.committed, "compacted ≤ committed");
    assert!(
        log.terms.last.term <= raft.server.term || log.committed == log.terms.last.index,
        "no entry is of a later term"
    );
}

/// A leader's view of its followers must agree with its own log.
fn progress(raft: &Raft) {
    let last = raft.server.log.terms.last.index;
    let Role::Leader(leader) = &raft.role else { return };
    for (id, pr) in &leader.progress.0 {
        assert!(pr.matched < pr.next, "matched < next");
        assert!(pr.matched <= last, "no member has more of the log than its leader");
        assert!(
            *id != raft.server.config.id || pr.matched <= raft.server.log.handed,
            "own entries count once written"
        );
    }
}
