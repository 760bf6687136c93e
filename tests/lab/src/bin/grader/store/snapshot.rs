//! Calls `overtaken` directly, since a check can't choose where the snapshot of a real store ends.

use std::collections::BTreeMap;

use harness::record::Trigger;
use harness::record::view::{ServerView, TermsView};
use raft::{LogId, NodeId, RoleKind};
use raftstore::proposals::ProposalFate::{self, Overtaken, Stale};
use raftstore::proposals::Proposals;

use crate::scene::{self, say};
use crate::verdict::ensure;

/// A proposal and the fates that it may get. Without any, it must keep waiting.
type Case = (LogId, &'static [ProposalFate]);

pub(super) fn end_of_snapshot() {
    let at = |index, term| LogId::new(term, index);
    install(at(5, 1), &[(at(4, 1), &[Overtaken]), (at(5, 1), &[Overtaken]), (at(6, 1), &[])]);
    install(
        at(5, 2),
        &[
            (at(4, 1), &[Overtaken]),
            (at(5, 1), &[Overtaken, Stale]),
            (at(6, 1), &[Stale]),
            (at(8, 3), &[]),
        ],
    );
    install(at(5, 4), &[(at(4, 1), &[Overtaken]), (at(6, 1), &[Stale]), (at(4, 3), &[Overtaken])]);
    install(
        at(5, 3),
        &[(at(6, 1), &[Stale]), (at(7, 1), &[Stale]), (at(5, 3), &[Overtaken]), (at(6, 3), &[])],
    );
    install(at(5, 1), &[]);
}

fn install(last: LogId, cases: &[Case]) {
    let mut proposals = Proposals::default();
    cases.iter().for_each(|(at, _)| proposals.push(*at, *at));
    scene::begin();
    say(&format!("Only n1 is shown. A snapshot up to {last} replaces its log."));
    record(last, &proposals);

    let mut fates = BTreeMap::new();
    scene::step();
    proposals.overtaken(last, |fate, at| _ = fates.insert(at, fate));

    for (at, allowed) in cases {
        let is_waiting = proposals.positions().any(|waiting| waiting == *at);
        let (is_right, found) = match fates.get(at) {
            Some(fate) => (allowed.contains(fate), format!("is {fate:?}")),
            None if is_waiting => (allowed.is_empty(), "keeps waiting".to_owned()),
            None => (false, "is dropped".to_owned()),
        };
        let truth = match allowed {
            [] => "it can still be committed",
            [Stale] => "it can never be committed",
            _ => "the snapshot covers its index",
        };
        ensure!(is_right, "after a snapshot up to {last}, the proposal {at} {found}, but {truth}");
    }
}

fn record(last: LogId, proposals: &Proposals<LogId>) {
    let Some((recorder, id)) = scene::recorder().zip(NodeId::new(1)) else { return };
    let term = proposals.positions().fold(last, LogId::max).term + 1;
    let mut view = ServerView { term, role: Some(RoleKind::Follower), ..ServerView::default() };
    recorder.set_proposals(id, proposals.positions().map(|at| (at, "a command".to_owned())));
    recorder.started(vec![(id, view.clone())]);

    view.log = TermsView::new(last, last.index, |_| None);
    (view.disk, view.commit, view.applied) = (view.log.clone(), last.index, last.index);
    recorder.step(id, Trigger::Command, view);
}
