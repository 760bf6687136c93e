//! The checks of the election stage.

use raft::ConfChangeKind::AddLearnerNode;
use raft::{ConfChange, RoleKind};

use super::{MAJORITIES, MEMBERSHIPS, QuorumCase, named, with_learners};
use crate::common::{Kind, id};
use crate::group::{Group, TIMEOUT, is, is_vote, to};
use crate::scene::say;
use crate::verdict::{ensure, fail};

named![
    timeout,
    majority_elects,
    one_vote,
    repeated_request,
    repeated_vote,
    up_to_date,
    votes_and_timers,
    vote_on_disk,
    own_vote_on_disk,
    log_on_disk,
    pre_vote,
    voters_elect,
    who_may_campaign,
    random_timeouts,
];

/// The shortest election timeout is 10 ticks.
const TOO_EARLY: u32 = 9;

fn timeout() {
    for pre_vote in [false, true] {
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
            ensure!(
                ticks > TOO_EARLY,
                "n1 campaigns after {ticks} ticks, but timeouts are 10 to 19"
            );

            for n in [2, 3] {
                let is_asked = group.wire.iter().any(|message| request(message) && to(n)(message));
                let what = if pre_vote { "pre-vote" } else { "vote" };
                ensure!(is_asked, "n1 campaigns, but doesn't ask n{n} for its {what}");
            }
        }
    }
}

fn majority_elects() {
    MAJORITIES.into_iter().for_each(elects);
}

fn voters_elect() {
    MEMBERSHIPS.into_iter().for_each(elects);
}

fn elects((start, isolated, is_quorum): QuorumCase) {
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

    compare_logs();
}

fn compare_logs() {
    let cases: [(&[u64], &[u64], bool); 6] = [
        // the candidate's log, the voter's, and whether it votes
        (&[1], &[1], true),
        (&[1, 1], &[1], true),
        (&[1], &[1, 1], false),
        (&[1, 2], &[1, 1, 1], true),
        (&[1, 1, 1], &[1, 2], false),
        (&[], &[1], false),
    ];
    for pre_vote in [false, true] {
        for (candidate, voter, grants) in cases {
            let mut group = Group::with_logs(2, &[candidate, voter], |c| c.pre_vote = pre_vote);
            group.campaign(1);
            group.deliver(is_vote);

            let logs = format!("the terms in n1's log are {candidate:?}, and in n2's {voter:?}");
            ensure!(group.leads(1) || !grants, "n1 isn't elected, although {logs}");
            ensure!(!group.leads(1) || grants, "n1 is elected, although {logs}");
            let has_passed = pre_vote && group.node(1).raw.term() > 2;
            ensure!(
                !has_passed || grants,
                "n1 enters a new term, although {logs}: n2 has granted the pre-vote, or refused it in the wrong term"
            );
        }
    }
}

fn votes_and_timers() {
    for (log, grants) in [(&[1][..], true), (&[], false)] {
        let mut group = Group::prepared(3, |n, setup| match n {
            1 => setup.log(log).term(1),
            _ => setup.log(&[1]).term(2),
        });
        say("n2 is about to time out, when n1 asks for its vote in the same term.");
        group.act(2, |node| node.raw.set_election_timeout(10));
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

fn random_timeouts() {
    const TICKS: u32 = 20 * TIMEOUT;

    for seed in 0..10 {
        let mut group = Group::tuned(3, |config| config.seed = seed);
        for caption in ["All clocks tick in step.", "The leader is gone."] {
            say(caption);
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
