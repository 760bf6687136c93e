//! The checks of the prevote stage.

use raft::ConfChangeKind::AddLearnerNode;
use raft::{Body, ConfChange, LogId, RoleKind};

use super::election::{TOO_EARLY, campaigns_repeatedly, compare_logs, elects};
use super::{MEMBERSHIPS, joint, named, with_learners};
use crate::common::build::{heartbeat, message};
use crate::common::{Kind, id};
use crate::group::{Group, TIMEOUT, is, is_vote, to};
use crate::scene::say;
use crate::verdict::ensure;

named![
    asks_first,
    pre_vote,
    pre_vote_logs,
    pre_vote_timers,
    pre_vote_terms,
    active_leader,
    voters_elect,
    repeated_vote,
    own_vote_on_disk,
    log_on_disk,
    who_may_campaign
];

fn asks_first() {
    campaigns_repeatedly(true);
    campaigns_repeatedly(false);

    let mut group = Group::tuned(1, |config| config.pre_vote = true);
    say("n1 is the only voter, so its own answer decides both rounds.");
    group.elect(1);
}

fn pre_vote() {
    let mut group = Group::prepared(3, |n, setup| {
        setup.term(if n == 1 { 5 } else { 2 }).tune(|config| config.pre_vote = true)
    });
    say("n1 asks whether the others would vote for it in term 6.");
    group.campaign(1);
    group.deliver(is(Kind::RequestPreVote));
    for (n, term) in [(1, 5), (2, 2), (3, 2)] {
        let state = group.node(n).raw.hard_state();
        ensure!((state.term, state.vote) == (term, None), "a pre-vote changes n{n}'s term or vote");
    }
    group.deliver_all();
    group.must_lead(1);
    ensure!(group.node(1).raw.term() == 6, "n1 leads term 5, without a real election");

    say("n3 misses an entry, and campaigns. It must not disturb the leader.");
    group.isolate([3]);
    group.put(1, "x");
    group.heal();
    group.campaign(3);
    group.deliver_all();
    ensure!(group.node(3).raw.term() == 6, "n3 can't win, but leaves term 6");

    say("n1 is gone. n3 has voted in term 6, but n2 asks about term 7.");
    group.catch_up(1);
    group.isolate([1]);
    group.elect(2);
}

fn pre_vote_logs() {
    compare_logs(true);
}

fn pre_vote_timers() {
    let mut group = Group::tuned(3, |config| config.pre_vote = true);
    say("n2 is about to time out, when n1 asks for its pre-vote.");
    group.tick(2, TOO_EARLY);
    group.campaign(1);
    group.deliver(to(2));
    ensure!(group.node(2).raw.status().election_elapsed > 0, "a pre-vote restarts n2's timer");
}

fn pre_vote_terms() {
    for term in [4, 1] {
        let mut group = Group::prepared(3, |n, setup| {
            let setup = if n == 1 { setup.log(&[1]).term(term) } else { setup.term(5).voted(n) };
            setup.tune(|config| config.pre_vote = true)
        });
        group.isolate([3]);
        say("Only n1 has the log to win, but it must first learn that n2 is in term 5.");
        group.campaign(1);
        group.deliver_all();
        group.elect(1);
    }

    let mut group = Group::with_logs(5, &[&[], &[], &[]], |config| config.pre_vote = true);
    say("n1 asks about term 6. A pre-vote arrives that n2 has granted long ago, for term 3.");
    group.campaign(1);
    let granted = Body::RequestVoteReply { pre: true, granted: true, commit: LogId::ZERO };
    group.forge(message(2, 1, 3, granted));
    ensure!(group.node(1).raw.term() == 5, "n1 counts a pre-vote for term 3 as one for term 6");
}

fn active_leader() {
    for pre_vote in [true, false] {
        let mut group = Group::tuned(3, |c| (c.check_quorum, c.pre_vote) = (true, pre_vote));
        group.elect(1);
        group.catch_up(1);
        say("n3 has the entire log and campaigns, but n2 has just heard from the leader.");
        group.campaign(3);
        group.deliver(is_vote);
        for n in if pre_vote { 1..=3 } else { 1..=2 } {
            let term = group.node(n).raw.term();
            ensure!(term == 1, "n{n} enters term {term}, although the leader is active");
        }

        say("A server that has won a later term is another matter.");
        group.forge(heartbeat(3, 2, 2, 0));
        ensure!(group.node(2).raw.term() == 2, "n2 ignores the leader of a later term");
    }
}

fn voters_elect() {
    MEMBERSHIPS.into_iter().for_each(elects);

    for refusing in [[2, 3], [4, 5]] {
        let mut group = joint();
        say("One set of voters refuses n1, since they have voted for themselves.");
        refusing.into_iter().for_each(|n| group.campaign(n));
        group.lose(is_vote);
        group.campaign(1);
        group.deliver_all();
        ensure!(!group.leads(1), "n1 leads, although one set of voters has refused it");
    }
}

fn repeated_vote() {
    let mut group = Group::new(5);
    group.isolate([3, 4, 5]);
    say("Only n2 votes for n1, but its vote arrives three times.");
    group.campaign(1);
    group.deliver(to(2));
    let again = [group.copy(to(1)), group.copy(to(1))].concat();

    group.deliver_all();
    group.receive_all(again);
    ensure!(!group.leads(1), "n1 leads five servers with the votes of n1 and n2");
}

fn own_vote_on_disk() {
    for size in [3, 1] {
        let mut group = Group::new(size);
        group.slow_disk(1);
        say("A server that leads without its vote on disk could crash, and lead the term again.");
        group.campaign(1);
        group.deliver_all();

        say("The disk of n1 completes its writes.");
        group.sync(1);
        group.deliver_all();
        group.must_lead(1);
    }
}

fn log_on_disk() {
    let mut group = Group::new(3);
    group.elect(1);
    say("n1 commits x with n3, while n2 only has it in memory.");
    group.slow_disk(2);
    group.propose(1, "x");
    group.deliver_all();

    say("n2 campaigns and crashes. Any requests that it has sent are delayed.");
    group.isolate([1]);
    group.campaign(2);
    let late = group.take(is_vote);
    group.crash(2);
    group.sync(2);

    say("n2 has forgotten x and the term, so it campaigns in that term again.");
    group.campaign(2);
    group.lose(is_vote);
    group.receive_all(late);
    group.deliver_all();
}

fn who_may_campaign() {
    let mut group = with_learners();
    say("n4 is a learner.");
    group.tick(4, 2 * TIMEOUT);
    ensure!(group.node(4).raw.role() == RoleKind::Follower, "n4 campaigns, but is only a learner");

    let mut group = Group::new(3);
    group.elect(1);
    say("n2 knows that a change of members is committed, but hasn't applied it.");
    group.node(2).hold_applies = true;
    group.change(1, &ConfChange::single(AddLearnerNode, id(4)));
    group.beat(1, 2);
    group.tick(2, 2 * TIMEOUT);
    let is_follower = group.node(2).raw.role() == RoleKind::Follower;
    ensure!(is_follower, "n2 campaigns before it has applied a committed change of members");
}
