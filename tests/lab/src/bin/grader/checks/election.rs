//! The checks of the election stage.

use raft::{Body, ConfState, Message, NodeId, RoleKind, Storage};

use super::{MAJORITIES, QuorumCase, SHAPES, named};
use crate::common::build::{message, voters};
use crate::common::{Kind, id, ids};
use crate::group::{Group, TIMEOUT, is, is_vote, to};
use crate::scene::say;
use crate::verdict::{ensure, fail};

named![
    timeout,
    candidacy,
    refusals,
    majority_elects,
    one_vote,
    repeated_request,
    up_to_date,
    votes_and_timers,
    vote_on_disk,
    random_timeouts,
];

/// The shortest election timeout is 10 ticks.
pub(super) const TOO_EARLY: u32 = 9;

fn timeout() {
    campaigns_repeatedly(false);

    let mut group = Group::new(3);
    say("n1 has drawn a timeout of 17 ticks.");
    for ticks in 1..17 {
        // An idle server doesn't look at its timer, so this is repeated to keep it awake.
        group.set_timeout(1, 17);
        group.tick(1, 1);
        ensure!(group.wire.is_empty(), "n1 campaigns after {ticks} ticks, but its timeout is 17");
    }

    say("Its timeout is cut to 10 ticks, which have already passed.");
    group.set_timeout(1, 10);
    group.tick(1, 1);
    ensure!(!group.wire.is_empty(), "n1 doesn't campaign, although its timeout has long passed");

    let mut group = Group::new(3);
    say("n1 has drawn a timeout of 12 ticks.");
    group.set_timeout(1, 12);
    group.tick(1, 13);
    ensure!(!group.wire.is_empty(), "n1 still waits after 13 ticks, but its timeout is 12");

    every_voter_campaigns(false);
}

/// Requires that each voter of each kind of group is elected if it is the first to time out.
pub(super) fn every_voter_campaigns(pre_vote: bool) {
    for start in SHAPES {
        let members = start().node(1).raw.membership().clone();
        for n in members.voters.voters().map(NodeId::get) {
            let mut group = start();
            group.retune(|config| config.pre_vote = pre_vote);
            say(&format!("n{n} is a voter of {members}, and the first to time out."));
            wins_after_timeout(&mut group, n);
        }
    }

    for is_compacted in [false, true] {
        let mut group = Group::tuned(3, |config| config.pre_vote = pre_vote);
        group.elect(1);
        group.node(2).hold_applies = !is_compacted;
        group.propose(1, "x");
        group.beat(1, 3);
        group.compact(2);

        let state = if is_compacted { "has compacted its whole log" } else { "has yet to apply x" };
        say(&format!("The leader is gone. n2 {state}, which is no reason not to campaign."));
        group.isolate([1]);
        wins_after_timeout(&mut group, 2);
    }
}

fn wins_after_timeout(group: &mut Group, n: u64) {
    for _ in 0..TIMEOUT {
        group.tick(n, 1);
        group.deliver(is_vote);
        if group.leads(n) {
            return;
        }
    }
    let role = group.node(n).raw.role();
    fail(format!("n{n} could win an election, but is still a {role} after {TIMEOUT} ticks"));
}

pub(super) fn campaigns_repeatedly(pre_vote: bool) {
    let mut group = Group::tuned(3, |config| config.pre_vote = pre_vote);
    let request = is(if pre_vote { Kind::RequestPreVote } else { Kind::RequestVote });

    for round in ["n1 hears from no leader.", "The requests are lost, so n1 must try again."] {
        say(round);
        group.lose(|_| true);
        let has_asked = |_: &u32| {
            group.tick(1, 1);
            !group.wire.is_empty()
        };
        let Some(ticks) = (1..=TIMEOUT).find(has_asked) else {
            fail(format!("n1 has waited for {TIMEOUT} ticks, and requests no votes"));
        };
        ensure!(ticks > TOO_EARLY, "n1 campaigns after {ticks} ticks, but timeouts are 10 to 19");

        for n in [2, 3] {
            let is_asked = group.wire.iter().any(|message| request(message) && to(n)(message));
            let what = if pre_vote { "pre-vote" } else { "vote" };
            ensure!(is_asked, "n1 campaigns, but doesn't ask n{n} for its {what}");
        }
    }
}

fn candidacy() {
    let mut group = Group::new(5);
    for (term, voter) in [(1, 2), (2, 3)] {
        say(&format!("n1 campaigns, and only reaches n{voter}."));
        group.tick(1, 5);
        group.campaign(1);

        let status = group.node(1).raw.status();
        let (state, role) = (status.hard_state, status.soft_state.role);
        ensure!(state.term == term, "n1 campaigns in term {}, not in term {term}", state.term);
        ensure!(role == RoleKind::Candidate, "n1 has just begun to campaign, but is a {role}");
        ensure!(state.vote == Some(id(1)), "n1 campaigns without voting for itself");
        ensure!(status.election_elapsed == 0, "n1 campaigns without restarting its timer");

        group.lose(|message| !to(voter)(message));
        group.deliver_all();
        ensure!(!group.leads(1), "n1 leads five servers with two votes from term {term}");
    }

    for pre_vote in [false, true] {
        let mut group = Group::prepared(3, |_, setup| {
            setup.log(&[1]).term(4).voted(2).tune(|config| config.pre_vote = pre_vote)
        });
        say("n1 has voted for n2 in term 4, and now campaigns itself.");
        group.elect(1);
        let term = group.node(1).raw.term();
        ensure!(term == 5, "n1 campaigns in term {term}, not in term 5");
    }
}

fn refusals() {
    let mut group = Group::with_logs(1, &[&[1], &[1, 1], &[1, 1], &[1], &[1]], |_| {});
    say("n2 and n3 refuse their votes, but n4 and n5 have yet to answer.");
    group.elect(1);

    let mut group = Group::with_logs(1, &[&[], &[1], &[1]], |_| {});
    say("n3 refuses n1, whose log is too short. So it still has its vote when n2 asks.");
    group.campaign(1);
    group.elect(2);

    for size in 2..=7 {
        let mut group =
            Group::prepared(size, |n, setup| match (2..=size.div_ceil(2)).contains(&n) {
                true => setup.log(&[1]),
                false => setup.term(1),
            });
        say("As many servers refuse n1 as it can afford. Each refusal arrives twice, and first.");
        group.campaign(1);
        group.deliver(is(Kind::RequestVote));
        let again =
            group.copy(|it| matches!(it.body, Body::RequestVoteReply { granted: false, .. }));
        group.receive_all(again);
        group.deliver_all();
        group.must_lead(1);
    }
}

fn majority_elects() {
    MAJORITIES.into_iter().for_each(elects);
    outdated_members_elect(false);
}

/// Requires the vote of a server that hasn't learned yet that it and the candidate are the voters.
pub(super) fn outdated_members_elect(pre_vote: bool) {
    let views = [
        voters(&[]),
        voters(&[2]),
        voters(&[1, 3]),
        voters(&[2, 3]),
        ConfState { learners: ids(&[1]), ..voters(&[2, 3]) },
        ConfState { learners: ids(&[2]), ..voters(&[1, 3]) },
        ConfState { voters_outgoing: ids(&[1, 2]), ..voters(&[3]) },
    ];
    for view in views {
        let mut group = Group::prepared(2, |n, setup| {
            let setup = setup.tune(|config| config.pre_vote = pre_vote);
            if n == 2 { setup.members(view.clone()) } else { setup }
        });
        let known = group.node(2).raw.membership().to_string();
        say(&format!("n2 still believes in {known}, which is no reason to refuse n1."));
        group.win(1);
    }
}

pub(super) fn elects((start, isolated, is_quorum): QuorumCase) {
    let mut group = start();
    group.isolate(isolated.iter().copied());
    if is_quorum {
        return group.elect(1);
    }

    group.campaign(1);
    group.deliver_all();
    let members = group.node(1).raw.membership().to_string();
    ensure!(!group.leads(1), "n1 leads without the votes of a majority of {members}");
}

fn one_vote() {
    for crashes in [false, true] {
        let mut group = Group::new(3);
        say("n1 and n2 campaign in the same term. n3 hears from n1 first.");
        group.campaign(1);
        group.campaign(2);
        let late = group.take(|message| message.from == id(2));
        group.deliver(is_vote);
        group.must_lead(1);

        if crashes {
            group.crash(3);
        }
        say("Now the requests of n2 arrive.");
        group.receive_all(late);
        group.deliver(is_vote);
    }

    let mut group = Group::new(3);
    say("n2 has voted for itself. It already follows n1 when the request of n1 arrives.");
    group.campaign(1);
    let late = group.take(to(2));
    group.campaign(2);
    group.deliver(is_vote);
    group.tick(1, 1);
    group.deliver(is(Kind::Heartbeat));
    group.receive_all(late);
}

fn repeated_request() {
    let mut group = Group::new(3);
    group.isolate([3]);
    say("The vote of n2 is lost, but the request arrives a second time.");
    group.campaign(1);
    let again = group.copy(to(2));
    group.deliver(to(2));
    group.lose(to(1));

    group.receive_all(again);
    group.deliver_all();
    group.must_lead(1);
}

fn up_to_date() {
    let mut group = Group::new(3);
    group.elect(1);
    say("n1 commits x with n2, while n3 is cut off.");
    group.isolate([3]);
    group.put(1, "x");

    say("n3 returns and campaigns. If it won, it would replace x.");
    group.heal();
    group.campaign(3);
    group.deliver_all();

    compare_logs(false);

    let mut group = Group::new(3);
    group.elect(1);
    say("n3 lacks x, and campaigns while n2 is still writing x.");
    group.slow_disk(2);
    group.propose(1, "x");
    group.deliver(to(2));
    group.campaign(3);
    group.deliver(is_vote);
    ensure!(group.node(2).raw.hard_state().vote.is_none(), "n2 votes for a log that lacks x");
}

pub(super) fn compare_logs(pre_vote: bool) {
    let cases: [(&[u64], &[u64], bool); 9] = [
        // the candidate's log, the voter's, and whether it votes
        (&[1], &[1], true),
        (&[1, 1], &[1], true),
        (&[1], &[1, 1], false),
        (&[1, 2], &[1, 1, 1], true),
        (&[1, 1, 1], &[1, 2], false),
        (&[], &[1], false),
        (&[1], &[], true),
        (&[1, 2], &[1, 1], true),
        (&[1, 1], &[1, 2], false),
    ];
    for (candidate, voter, grants) in cases {
        // Only committed entries are compacted, and a candidate that deserves the vote has them all.
        let shared = candidate.iter().zip(voter).take_while(|(one, other)| one == other).count();
        let committed_max = if grants { shared } else { voter.len() };
        for of_voter in 0..=committed_max {
            for of_candidate in 0..=shared {
                ask_for_vote((candidate, of_candidate), (voter, of_voter), pre_vote, grants);
            }
        }
    }

    for (candidate, grants) in [(3, false), (4, true)] {
        let mut group = Group::tuned(5, |config| config.pre_vote = pre_vote);
        group.elect(1);
        group.isolate([2, 3]);
        group.put(1, "x");
        group.compact(1);
        group.heal();
        group.slow_disk(2);
        let snapshot = Box::new(group.node(1).storage.snapshot().expect("n1 has compacted"));
        group.forge(message(1, 2, 1, Body::InstallSnapshot { snapshot }));

        say(&format!("n3 lacks x. n{candidate} campaigns while n2 is writing a snapshot with x."));
        group.campaign(candidate);
        group.deliver(|message| is_vote(message) && to(2)(message));
        group.sync(2);
        let is_grant =
            |it: &Message| matches!(it.body, Body::RequestVoteReply { granted: true, .. });
        let has_granted = group.wire.iter().any(is_grant);
        ensure!(grants || !has_granted, "n2 supports a candidate that lacks x");
        ensure!(has_granted || !grants, "n2 refuses a candidate that has the entire log");
    }
}

/// The terms of a log's entries, and how many of those are compacted.
type LogCase<'a> = (&'a [u64], usize);

fn ask_for_vote(candidate: LogCase<'_>, voter: LogCase<'_>, pre_vote: bool, grants: bool) {
    let mut group = Group::prepared(3, |n, setup| {
        let (terms, compacted) = if n == 1 { candidate } else { voter };
        let (gone, kept) = terms.split_at(compacted);
        let (term, index) = (gone.last().copied().unwrap_or(0), compacted as u64);
        let setup = setup.after((term, index)).commit(index).log(kept).term(2);
        setup.tune(|config| config.pre_vote = pre_vote)
    });
    group.campaign(1);
    group.deliver(is_vote);

    let [own, others] = [candidate, voter].map(|(terms, compacted)| match compacted {
        0 => format!("{terms:?}"),
        _ => format!("{terms:?} (compacted up to entry {compacted})"),
    });
    let logs = format!("the terms in n1's log are {own}, and in the other logs {others}");
    ensure!(group.leads(1) || !grants, "n1 isn't elected, although {logs}");
    ensure!(!group.leads(1) || grants, "n1 is elected, although {logs}");
    let has_passed = pre_vote && group.node(1).raw.term() > 2;
    ensure!(
        !has_passed || grants,
        "n1 enters a new term, although {logs}: n2 has granted the pre-vote, or refused it in the wrong term"
    );
}

fn votes_and_timers() {
    for (log, vote, grants) in
        [(&[1][..], 0, true), (&[], 0, false), (&[1], 3, false), (&[1], 1, true)]
    {
        let mut group = Group::prepared(3, |n, setup| match n {
            1 => setup.log(log).term(1),
            _ => setup.log(&[1]).term(2).voted(vote),
        });
        say("n2 is about to time out, when n1 asks for its vote in the same term.");
        group.set_timeout(2, 10);
        group.tick(2, TOO_EARLY);
        group.campaign(1);
        group.deliver(to(2));

        group.tick(2, 3);
        let campaigns = group.node(2).raw.term() > 2;
        ensure!(!campaigns || !grants, "n2 campaigns at most 3 ticks after it has voted for n1");
        ensure!(campaigns || grants, "n2 refuses its vote, but delays its own campaign");
    }
}

fn vote_on_disk() {
    let mut group = Group::new(3);
    group.isolate([3]);
    group.slow_disk(2);
    say("The request arrives twice while the disk of n2 is busy.");
    group.campaign(1);
    let again = group.copy(to(2));
    group.deliver_all();
    group.receive_all(again);

    say("The disk of n2 completes its writes.");
    group.sync(2);
    group.deliver_all();
    group.must_lead(1);
}

fn random_timeouts() {
    const TICKS: u32 = 20 * TIMEOUT;

    for seed in 0..10 {
        let mut group = Group::tuned(3, |config| config.seed = seed);
        for caption in ["All clocks tick in step.", "The leader is gone."] {
            say(&format!("{caption} The timeouts happen to be equal, so the vote is split."));
            (1..=3).for_each(|n| group.set_timeout(n, 15));
            let elected = (0..TICKS).find_map(|_| {
                group.tick_all();
                group.leader()
            });
            let Some(leader) = elected else {
                fail(format!("there is no leader after {TICKS} ticks"))
            };
            group.isolate([leader]);
        }
    }
}
