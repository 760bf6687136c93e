//! The checks of the terms stage.

use raft::{Body, Message, RoleKind, Term};

use super::named;
use crate::common::build::{
    accepted, append, grant, heartbeat, heartbeat_reply, install, message, pre_vote, rejected,
    snapshot, vote, voters,
};
use crate::common::{Kind, id};
use crate::group::{Group, TIMEOUT, is, is_vote, to};
use crate::scene::say;
use crate::verdict::ensure;

named![
    succession,
    newer_term,
    older_term,
    stale_leader,
    candidate_yields,
    resignation,
    steady_leader,
    first_guess,
    second_guess,
    first_entry
];

pub(super) const ROLES: [RoleKind; 4] =
    [RoleKind::Leader, RoleKind::Candidate, RoleKind::Follower, RoleKind::PreCandidate];

/// Starts a group in which n1 has this role in term 3, and has voted.
pub(super) fn in_role(role: RoleKind, check_quorum: bool) -> Group {
    let mut group = Group::with_logs(2, &[&[1], &[1], &[1]], |config| {
        config.check_quorum = check_quorum;
        config.pre_vote = role == RoleKind::PreCandidate;
    });
    group.isolate([2]);
    match role {
        RoleKind::Leader => group.elect(1),
        RoleKind::Follower => group.elect(3),
        RoleKind::Candidate => group.campaign(1),
        RoleKind::PreCandidate => {
            group.elect(3);
            group.campaign(1);
        }
    }
    group.tick(1, 1);
    group.lose(|_| true);
    group.heal();
    group
}

/// Returns requests and replies from n2 to n1, each with its description.
fn messages(term: Term) -> [(&'static str, Message); 9] {
    [
        ("a heartbeat", heartbeat(2, 1, term, 0)),
        ("an append", append(2, 1, term, (1, 1), &[], 0)),
        ("a snapshot", install(2, 1, term, snapshot((1, 1), voters(&[1, 2, 3])))),
        ("a vote request for an empty log", vote(2, 1, term, (0, 0))),
        ("a vote", grant(2, 1, term, true)),
        ("a refused vote", grant(2, 1, term, false)),
        ("an acknowledgement", accepted(2, 1, term, 1)),
        ("a rejection", rejected(2, 1, term, 1, (0, 0))),
        ("a reply to a heartbeat", heartbeat_reply(2, 1, term)),
    ]
}

fn is_from_leader(message: &Message) -> bool {
    matches!(Kind::of(&message.body), Kind::Heartbeat | Kind::Append | Kind::Snapshot)
}

fn succession() {
    let mut group = Group::new(3);
    for n in [1, 2, 3, 1] {
        say(&format!("n{n} campaigns in a new term, in which the others haven't voted yet."));
        group.elect(n);
        group.put(n, &format!("from n{n}"));
    }
}

fn newer_term() {
    for (role, check_quorum) in ROLES.into_iter().flat_map(|role| [(role, false), (role, true)]) {
        for (what, message) in messages(5) {
            if check_quorum && is(Kind::RequestVote)(&message) {
                continue;
            }

            let mut group = in_role(role, check_quorum);
            say(&format!("n1 is a {role} in term 3, and receives {what} from term 5."));
            let is_from_leader = is_from_leader(&message);
            group.forge(message);

            let raw = &group.node(1).raw;
            let after = format!("after {what} from term 5, n1");
            ensure!(raw.term() == 5, "{after} is in term {}", raw.term());
            ensure!(raw.role() == RoleKind::Follower, "{after} is a {}", raw.role());
            ensure!(raw.hard_state().vote.is_none(), "{after} is not free to vote in that term");
            if is_from_leader {
                ensure!(raw.leader() == Some(id(2)), "{after} doesn't know that n2 leads");
            } else {
                ensure!(raw.leader().is_none(), "{after} names a leader that it hasn't heard from");
            }
        }
    }

    let mut group = in_role(RoleKind::Follower, false);
    say("The leader of term 5 tells n1 to campaign.");
    group.forge(message(2, 1, 5, Body::TimeoutNow));
    ensure!(group.node(1).raw.term() == 6, "n1 doesn't process TimeoutNow from a later term");
}

fn older_term() {
    let mut group = Group::new(3);
    say("The vote of n2 for n1 in term 1 is delayed. In term 2, n2 votes for n3.");
    group.campaign(1);
    group.deliver(is(Kind::RequestVote));
    let late = group.take(|message| message.from == id(2));
    group.isolate([1]);
    group.campaign(1);
    group.elect(3);

    say("n1 is a candidate in term 2 as well, and now the old vote arrives.");
    group.heal();
    group.receive_all(late);

    for role in ROLES {
        let order = ("an order to campaign", message(2, 1, 2, Body::TimeoutNow));
        let wish = ("a request to hand over", message(2, 1, 2, Body::TransferLeader));
        for (what, message) in messages(2).into_iter().chain([order, wish]) {
            let mut group = in_role(role, false);
            say(&format!("n1 is a {role} in term 3, and receives {what} from term 2."));
            must_change_nothing(&mut group, &format!("{what} from term 2"), message);
        }
    }

    let mut group = Group::with_logs(3, &[&[], &[], &[]], |_| {});
    say("n1 hasn't voted in term 3, and receives a vote request from term 2.");
    must_change_nothing(&mut group, "a vote request from term 2", vote(2, 1, 2, (1, 1)));
}

/// Delivers a message to n1, which may only reply.
pub(super) fn must_change_nothing(group: &mut Group, what: &str, message: Message) {
    let (term, before) = (group.node(1).raw.term(), state_of_n1(group));
    group.forge(message);

    for ((part, before), (_, now)) in before.into_iter().zip(state_of_n1(group)) {
        ensure!(before == now, "{what} changes {part} of n1 in term {term}");
    }
}

/// Returns the parts of the state that a stale message must not change, each with its name.
fn state_of_n1(group: &mut Group) -> [(&'static str, String); 5] {
    let status = group.node(1).raw.status();
    [
        ("the term or the vote", format!("{:?}", status.hard_state)),
        ("the role or the leader", format!("{:?}", status.soft_state)),
        ("the election timer", status.election_elapsed.to_string()),
        ("the count of votes", format!("{:?}", status.votes)),
        ("the view of the followers", format!("{:?}", status.progress)),
    ]
}

fn stale_leader() {
    let mut group = Group::tuned(3, |config| config.pre_vote = true);
    group.elect(1);
    group.catch_up(1);
    group.isolate([1]);
    group.elect(2);
    group.heal();
    say("n1 has missed an election. Only the replies to its own heartbeats can tell it.");
    group.beat(1, 2);
    ensure!(!group.leads(1), "n1 still leads term 1, although it reaches servers in term 2");

    for role in ROLES {
        let [heartbeat, append, ..] = messages(2);
        for (what, message) in
            [heartbeat, append, ("a pre-vote request", pre_vote(2, 1, 2, (1, 1)))]
        {
            let mut group = in_role(role, true);
            say(&format!("n1 is a {role} in term 3, and receives {what} from term 2."));
            group.forge(message);
            let tells = group.take(to(2)).iter().any(|reply| reply.term == 3);
            ensure!(tells, "n1 is a {role}, and doesn't tell the sender of {what} about term 3");
        }
    }
}

fn candidate_yields() {
    for pre_vote in [false, true] {
        let mut group = Group::tuned(3, |config| config.pre_vote = pre_vote);
        if pre_vote {
            group.elect(1);
        }
        say("n2 campaigns, but its requests are lost. Then it hears from the leader of its term.");
        group.campaign(2);
        group.lose(is_vote);
        group.elect(1);
        group.beat(1, 1);

        let role = group.node(2).raw.role();
        ensure!(role == RoleKind::Follower, "n2 hears from the leader, but is still a {role}");
        group.put(1, "x");
    }
}

fn resignation() {
    let mut group = Group::tuned(3, |config| config.check_quorum = true);
    group.elect(1);
    say("n1 hears from no follower, and steps down within its term.");
    group.isolate([1]);
    let resigns = (0..2 * TIMEOUT).any(|_| {
        group.beat(1, 1);
        !group.leads(1)
    });
    ensure!(resigns, "n1 should have become a follower in its own term, but still leads");
    ensure!(group.node(1).raw.term() == 1, "n1 enters another term when it steps down");
}

fn steady_leader() {
    let mut group = Group::new(3);
    group.elect(1);
    say("All clocks tick, and every heartbeat arrives.");
    for _ in 0..2 * TIMEOUT {
        group.tick_all();
        ensure!(group.leads(1), "a follower campaigns, although it hears from n1 on every tick");
    }
    ensure!(group.node(2).raw.leader() == Some(id(1)), "n2 doesn't know that n1 leads");

    for role in [RoleKind::Follower, RoleKind::Candidate, RoleKind::PreCandidate] {
        for (what, message) in messages(3).into_iter().filter(|(_, it)| is_from_leader(it)) {
            let mut group = in_role(role, false);
            group.act(1, |node| node.raw.forget_leader());
            say(&format!("n1 is a {role}, and receives {what} from n3, which leads its term."));
            group.forge(Message { from: id(3), ..message });

            let status = group.node(1).raw.status();
            let after = format!("after {what} from its leader, the {role} n1");
            ensure!(status.soft_state.leader == Some(id(3)), "{after} doesn't follow n3");
            ensure!(status.hard_state.term == 3, "{after} leaves term 3");
            ensure!(status.election_elapsed == 0, "{after} doesn't restart its timer");
        }
    }
}

fn first_guess() {
    let mut group = Group::prepared(3, |n, setup| match n {
        3 => setup.term(2),
        _ => setup.after((1, 1)).log(&[1, 2, 2]).term(2).commit(2),
    });
    say("n1 wins with four entries. It can't know yet that n3 has none.");
    group.win(1);

    let raft::Progress { matched, next, .. } = group.node(1).progress(3);
    ensure!(matched == 0, "n1 starts with matchIndex {matched} for n3, whose log is empty");
    // The end of the log may be taken before or after the leader's own first entry.
    ensure!(matches!(next, 5 | 6), "n1 has won with four entries, but its nextIndex is {next}");
    group.put(1, "x");
}

fn second_guess() {
    let mut group = Group::new(5);
    group.elect(1);
    say("n1 gets six more entries to n2 alone.");
    group.isolate([3, 4, 5]);
    (0..6).for_each(|_| _ = group.propose(1, "tail"));
    group.deliver_all();

    say("n3 wins, and replaces them on n1. Then n1 wins again, without a restart.");
    group.heal();
    group.isolate([1, 2]);
    group.elect(3);
    group.heal();
    group.isolate([2]);
    group.catch_up(3);
    group.win(1);

    let raft::Progress { matched, next, .. } = group.node(1).progress(2);
    ensure!(matched == 0, "n1 starts with matchIndex {matched} for n2, as in its earlier term");
    ensure!(matches!(next, 3 | 4), "n1 has won with two entries, but its nextIndex is {next}");
    group.heal();
    group.put(1, "x");
}

fn first_entry() {
    let mut group = Group::with_logs(1, &[&[1], &[1], &[1]], |_| {});
    say("n1 inherits an entry that isn't committed, and no client writes.");
    group.elect(1);
    group.catch_up(1);

    for (size, log) in [(3, &[][..]), (3, &[1]), (1, &[1])] {
        let mut group = Group::prepared(size, |_, it| it.log(log).term(1).commit(log.len() as u64));
        say("Even with nothing left to commit, reads wait for an entry of the leader's term.");
        group.elect(1);
        ensure!(group.node(1).raw.last().term == 2, "n1 leads, but appends no entry of its own");

        group.catch_up(1);
        ensure!(group.node(1).said().len() == log.len(), "the first entry of n1 isn't empty");
    }
}
