//! The checks of the prevote stage.

use std::collections::BTreeSet;

use raft::ConfChangeKind::AddLearnerNode;
use raft::{Body, ConfChange, ConfState, LogId, Message, RoleKind};

use super::election::{
    TOO_EARLY, campaigns_repeatedly, compare_logs, elects, every_voter_campaigns,
    outdated_members_elect,
};
use super::terms::{ROLES, in_role, must_change_nothing};
use super::{MEMBERSHIPS, joint, named, with_learners};
use crate::common::build::{self, grant, heartbeat, message, voters};
use crate::common::{Kind, id, ids};
use crate::group::{Group, TIMEOUT, is, is_vote, to};
use crate::scene::say;
use crate::verdict::{ensure, fail};

named![
    asks_first,
    pre_vote,
    pre_vote_logs,
    pre_vote_members,
    pre_vote_timers,
    pre_vote_terms,
    active_leader,
    voters_elect,
    repeated_vote,
    own_vote_on_disk,
    log_on_disk,
    who_may_campaign,
    requests,
    pre_vote_replies,
    lost_election
];

fn asks_first() {
    campaigns_repeatedly(true);
    campaigns_repeatedly(false);

    let mut group = Group::tuned(1, |config| config.pre_vote = true);
    say("n1 is the only voter, so its own answer decides both rounds.");
    group.elect(1);

    let mut group = Group::tuned(3, |config| config.pre_vote = true);
    say(
        "n1 wins a pre-vote, but its real requests are lost. Its next attempt must ask first, too.",
    );
    group.campaign(1);
    group.deliver(|message| !is(Kind::RequestVote)(message));
    group.lose(|_| true);
    group.tick(1, TIMEOUT);
    let role = group.node(1).raw.role();
    ensure!(role == RoleKind::PreCandidate, "n1 has timed out, but holds no new pre-vote");
}

fn requests() {
    let members = ConfState { voters_outgoing: ids(&[1, 2, 3]), ..voters(&[1, 4, 5]) };
    for [first, second] in [[2, 4], [4, 2]] {
        let mut group = Group::prepared(6, |_, setup| {
            let setup = setup.members(members.clone()).learners(&[6]).log(&[1, 2]).term(3);
            setup.tune(|config| config.pre_vote = true)
        });
        say("n1 times out while the voters change from 1, 2, 3 to 1, 4, 5. n6 is a learner.");
        group.set_timeout(1, 10);
        group.tick(1, 11);

        for (round, role) in [("pre-vote", RoleKind::PreCandidate), ("vote", RoleKind::Candidate)] {
            let mut asked = BTreeSet::new();
            for Message { to, term, body, .. } in &group.wire {
                let Body::RequestVote { pre, last, transfer, .. } = *body else { continue };
                let request = format!("n1's request for a {round}");
                ensure!(pre == (role == RoleKind::PreCandidate), "{request} has pre = {pre}");
                ensure!(*term == 4, "{request} carries term {term}, not term 4");
                ensure!(last == LogId::new(2, 2), "{request} says that its log ends at {last}");
                ensure!(!transfer, "{request} claims a transfer, but no leader has asked for one");
                asked.insert(to.get());
            }
            ensure!(asked == [2, 3, 4, 5].into(), "n1 asks {asked:?} for a {round}, not 2 to 5");

            say(&format!("n{first} grants its {round}, which arrives twice. Then n{second} does."));
            let late = group.take(to(second));
            group.lose(|message| !to(first)(message));
            group.deliver(to(first));
            let again = group.copy(to(1));
            group.receive_all(again);
            group.deliver(to(1));
            let now = group.node(1).raw.role();
            ensure!(now == role, "only one set has granted its {round}, but n1 becomes a {now}");
            group.receive_all(late);
            group.deliver(to(1));
        }
        group.must_lead(1);
    }
}

fn pre_vote_replies() {
    // n1 has voted in term 3, and not for n2.
    let cases = [(4, (3, 9), true), (9, (3, 9), true), (4, (0, 0), false), (3, (3, 9), false)];
    for role in ROLES {
        for (term, last, grants) in cases {
            let mut group = in_role(role, false);
            say(&format!("n1 is a {role}, and has voted in term 3. n2 asks about term {term}."));
            must_answer_pre_vote(&mut group, build::pre_vote(2, 1, term, last), grants);
        }
    }

    for (term, last, grants) in [(4, (1, 1), true), (3, (0, 0), false)] {
        let mut group = Group::with_logs(3, &[&[1], &[], &[1]], |_| {});
        say(&format!("n1 hasn't voted in term 3. n2 asks about term {term}."));
        must_answer_pre_vote(&mut group, build::pre_vote(2, 1, term, last), grants);
    }

    let mut group = Group::prepared(2, |_, it| it.members(voters(&[2])).learners(&[1]).term(3));
    say("n1 is a learner as far as it knows. It would vote, since it may have been promoted.");
    must_answer_pre_vote(&mut group, build::pre_vote(2, 1, 4, (0, 0)), true);
}

/// Requires the right reply from n1, which is in term 3.
fn must_answer_pre_vote(group: &mut Group, request: Message, grants: bool) {
    let what = format!("a pre-vote for term {}", request.term);
    let due = if grants { request.term } else { 3 };
    must_change_nothing(group, &what, request);

    let reply = group.take(to(2)).pop().map(|reply| (reply.term, reply.body));
    let Some((term, Body::RequestVoteReply { pre: true, granted, .. })) = reply else {
        fail(format!("n1 doesn't answer {what} with a reply that is marked as `pre`"))
    };
    ensure!(granted || !grants, "n1 refuses {what}, although it would vote for n2 in that term");
    ensure!(grants || !granted, "n1 grants {what}, although its log or its vote rules n2 out");
    ensure!(term == due, "n1 answers {what} in term {term}, not in term {due}");
}

fn lost_election() {
    for (pre_vote, term) in [(false, 2), (true, 1)] {
        let mut group = Group::with_logs(1, &[&[], &[1], &[1]], |c| c.pre_vote = pre_vote);
        say("Both voters refuse n1, whose log is too short.");
        group.campaign(1);
        group.deliver(|message| !to(1)(message));
        group.deliver(to(1));

        ensure!(group.wire.is_empty(), "n1 has lost, but goes on without waiting for its timer");
        let raw = &group.node(1).raw;
        ensure!(raw.term() == term, "n1 has lost, and moves on to term {}", raw.term());
        ensure!(
            raw.leader().is_none(),
            "n1 has lost, and names a leader that it hasn't heard from"
        );
    }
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

fn pre_vote_members() {
    outdated_members_elect(true);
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

    for role in [RoleKind::Follower, RoleKind::Leader] {
        for request in [build::vote, build::pre_vote] {
            let mut group = in_role(role, true);
            say(&format!(
                "n1 is a {role}, and the leader is active. n2 campaigns with a long log."
            ));
            must_change_nothing(&mut group, "a candidate's request", request(2, 1, 4, (3, 9)));
            let grants =
                |it: &Message| matches!(it.body, Body::RequestVoteReply { granted: true, .. });
            ensure!(
                !group.wire.iter().any(grants),
                "n1 supports n2, although the leader is active"
            );
        }
    }

    let mut group = in_role(RoleKind::Follower, true);
    say("n1 hasn't heard from its leader for an election timeout, so it listens to n2.");
    group.set_timeout(1, 19);
    group.tick(1, 11);
    must_answer_pre_vote(&mut group, build::pre_vote(2, 1, 4, (3, 9)), true);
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

    let mut group = with_learners();
    say("The two learners send their votes to n1.");
    group.campaign(1);
    for learner in [4, 5] {
        group.forge(grant(learner, 1, 1, true));
    }
    ensure!(!group.leads(1), "n1 leads with the votes of learners");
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

    for is_transfer in [false, true] {
        let mut group = Group::new(3);
        group.elect(1);
        say("n2 campaigns while it only has x in memory, and can't know whether x is committed.");
        group.slow_disk(2);
        group.propose(1, "x");
        group.deliver(to(2));
        match is_transfer {
            true => _ = group.forge(message(1, 2, 1, Body::TimeoutNow)),
            false => group.campaign(2),
        }

        let names_x =
            |it: &Message| matches!(it.body, Body::RequestVote { last, .. } if last.index > 1);
        ensure!(
            !group.wire.iter().any(names_x),
            "n2 asks for votes with a log that isn't on its disk"
        );
        group.sync(2);
        ensure!(group.wire.iter().any(is(Kind::RequestVote)), "n2 never sends its requests");
    }
}

fn who_may_campaign() {
    every_voter_campaigns(true);
    every_voter_campaigns(false);

    let mut group = Group::prepared(3, |_, setup| setup.members(voters(&[1, 2])));
    say("n3 has been removed.");
    group.tick(3, 2 * TIMEOUT);
    ensure!(group.node(3).raw.role() == RoleKind::Follower, "n3 campaigns, but is no member");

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
