//! The checks of the log stage.

use raft::{AppendReply, Body, LogId};

use super::named;
use crate::common::build::voters;
use crate::common::{Kind, append, heartbeat, id, message};
use crate::group::{Group, TIMEOUT, is, to};
use crate::scene::say;
use crate::verdict::ensure;

named![
    entries_arrive,
    appends_commit,
    heartbeats,
    missing_entries,
    figure_7,
    old_appends,
    entries_on_disk,
    compacted_prev,
    only_what_matches,
    old_rejections,
    lost_data,
    hints_prove_nothing
];

fn entries_arrive() {
    let mut group = Group::new(3);
    group.elect(1);
    group.put(1, "x");

    say("Several appends are in flight at once.");
    group.propose(1, "y");
    group.put(1, "z");
}

fn appends_commit() {
    let mut group = Group::new(3);
    group.elect(1);
    group.node(1).hold_applies = true;
    say("There are no heartbeats, but the append of y says that x is committed.");
    for command in ["x", "y"] {
        group.propose(1, command);
        group.deliver_all();
    }
    ensure!(group.has_applied(2, "x"), "n2 doesn't commit x, although an append has told it to");
}

fn heartbeats() {
    let mut group = Group::tuned(3, |config| config.check_quorum = true);
    group.elect(1);
    group.catch_up(1);
    say("n1 commits x, and from then on only heartbeats arrive.");
    group.propose(1, "x");
    group.deliver(is(Kind::Append));
    group.deliver(is(Kind::AppendReply));
    group.lose(is(Kind::Append));
    group.catch_up(1);

    say("A leader steps down if its heartbeats get no replies.");
    group.beat(1, 2 * TIMEOUT);
    ensure!(group.leads(1), "n1 steps down, since it has no replies to its heartbeats");

    say("The reply to a heartbeat also confirms reads.");
    let read = group.read(1);
    group.beat(1, 2);
    ensure!(group.has_answered(1, &read), "the replies to the heartbeats don't confirm the read");

    for commit in 0..=3 {
        let mut group = Group::prepared(3, |_, setup| setup.log(&[1, 1, 1]).term(2).commit(1));
        say(&format!("n2 has committed one of three entries, and a heartbeat says {commit}."));
        let error = group.forge(message(1, 2, 2, Body::Heartbeat { commit, read: 7 }));

        let after = format!("after a heartbeat with commit index {commit} and the number 7, n2");
        let own = group.node(2).raw.commit();
        let reply = group.wire.pop().map(|reply| reply.body);
        ensure!(error.is_none(), "{after} returns an error, although it has three entries");
        ensure!(own == commit.max(1), "{after} has the commit index {own}");
        let returns_it = matches!(reply, Some(Body::HeartbeatReply { read: 7, .. }));
        ensure!(returns_it, "{after} doesn't reply with that number");
    }

    let mut group = Group::new(5);
    group.elect(1);
    group.catch_up(1);
    say("n2 has x and y, and then only gets heartbeats. n3 completes the majority for x.");
    group.propose(1, "x");
    let late = group.take(to(3));
    group.propose(1, "y");
    group.deliver(|message| to(1)(message) || to(2)(message));
    group.receive_all(late);
    group.deliver(to(1));
    group.tick(1, 1);
    group.deliver(is(Kind::Heartbeat));
    ensure!(group.has_applied(2, "x"), "n2 has the whole log, but a heartbeat doesn't commit x");
}

fn missing_entries() {
    let mut group = Group::new(3);
    group.elect(1);
    group.catch_up(1);
    group.isolate([3]);
    for command in ["x", "y", "z"] {
        group.put(1, command);
    }

    say("n3 returns. It must reject what it can't append, and n1 must go back.");
    group.heal();
    group.propose(1, "later");
    group.deliver(to(3));
    group.deliver(to(1));
    let matched = group.node(1).progress(3).matched;
    ensure!(matched == 1, "a rejection changes the matchIndex of n3 from 1 to {matched}");
    group.catch_up(1);

    let mut group = Group::prepared(2, |n, setup| {
        setup.members(voters(&[1])).learners(&[2]).log(if n == 1 { &[1, 1] } else { &[] })
    });
    say("n2 is a learner with an empty log.");
    group.elect(1);
    group.catch_up(1);
}

fn figure_7() {
    let leader: &[u64] = &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6];
    let followers: [(char, &[u64]); 6] = [
        ('a', &[1, 1, 1, 4, 4, 5, 5, 6, 6]),
        ('b', &[1, 1, 1, 4]),
        ('c', &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6]),
        ('d', &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7]),
        ('e', &[1, 1, 1, 4, 4, 4, 4]),
        ('f', &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3]),
    ];
    for append_bytes_max in [1 << 20, 1] {
        for (letter, follower) in followers {
            let logs = [leader, follower, leader];
            let mut group = Group::with_logs(7, &logs, |c| c.append_bytes_max = append_bytes_max);
            say(&format!("n1 is the leader of Figure 7, and n2 is follower {letter}."));
            group.elect(1);
            group.put(1, "x");

            say("The log must be the same after a restart.");
            group.crash(2);
            group.catch_up(1);
        }
    }
}

fn old_appends() {
    for is_committed in [false, true] {
        let mut group = Group::new(3);
        group.elect(1);
        group.catch_up(1);
        say("n2 receives x, y and z. A copy of the append of x is delayed.");
        group.propose(1, "x");
        let late = group.copy(to(2));
        group.propose(1, "y");
        group.propose(1, "z");
        group.deliver(to(2));
        if is_committed {
            group.catch_up(1);
        }

        say("The copy arrives. It has no conflict with the log of n2.");
        group.receive_all(late);
        group.put(1, "later");
    }
}

fn entries_on_disk() {
    let mut group = Group::new(3);
    group.elect(1);
    group.catch_up(1);
    group.isolate([3]);
    group.slow_disk(2);
    say("The append arrives twice while the disk of n2 is busy.");
    group.propose(1, "x");
    let again = group.copy(to(2));
    group.deliver_all();
    group.receive_all(again);

    say("The disk of n2 completes its writes.");
    group.sync(2);
    group.catch_up(1);

    say("n3 returns. n2 learns that y is committed before its own disk has y.");
    group.heal();
    group.slow_disk(2);
    group.propose(1, "y");
    let again = group.copy(to(2));
    group.beat(1, 5);
    group.propose(1, "z");
    group.deliver_all();

    say("A copy of the append of y arrives.");
    group.receive_all(again);
    group.sync(2);
    group.catch_up(1);

    let mut group = Group::with_logs(2, &[&[1], &[1, 2, 2], &[1]], |_| {});
    say("The disk of n2 is busy while n1 replaces its tail with fewer entries.");
    group.slow_disk(2);
    group.elect(1);
    group.beat(1, 5);
    group.sync(2);
    group.catch_up(1);
}

fn compacted_prev() {
    for append_bytes_max in [1 << 20, 1] {
        let mut group = Group::tuned(3, |config| config.append_bytes_max = append_bytes_max);
        group.elect(1);
        group.catch_up(1);
        say("n3 receives four writes and compacts its log, but all of its replies are lost.");
        for command in ["a", "b", "c", "d"] {
            group.propose(1, command);
            group.deliver(|message| message.from != id(3));
            group.lose(|_| true);
        }
        group.compact(3);

        say("n1 starts over after the last entry that n3 has acknowledged. n3 has compacted that.");
        group.act(1, |node| node.raw.report_unreachable(id(3)));
        group.propose(1, "x");
        // The network may never become empty, since each rejection can cause another append.
        for hop in 1..=60 {
            let messages = group.take(|_| true);
            group.receive_all(messages);
            if hop % 6 == 0 {
                group.tick(1, 1);
            }
        }
        ensure!(
            group.has_applied(3, "x"),
            "n3 never gets x: n1 doesn't get past an append whose prev n3 has compacted"
        );
    }
}

fn only_what_matches() {
    for (prev, terms) in [((1, 1), &[1][..]), ((1, 2), &[])] {
        for (commit, compacts) in [(0, false), (2, false), (2, true)] {
            let mut group = Group::prepared(3, |n, setup| match n {
                2 => setup.log(&[1, 1, 2, 2]).term(3).commit(commit),
                _ => setup.log(&[1, 1, 3]).term(3),
            });
            if compacts {
                group.compact(2);
            }
            group.isolate([2]);
            group.elect(1);
            group.catch_up(1);

            say("An append ends at entry 2, with commit index 4. n2's entries 3 and 4 are stale.");
            group.heal();
            group.forge(append(1, 2, 4, prev, terms, 4));
            group.catch_up(1);
        }
    }
}

fn old_rejections() {
    let mut group = Group::with_logs(2, &[&[1, 1, 2, 2], &[1], &[1, 1, 2, 2]], |_| {});
    group.isolate([2]);
    group.elect(1);
    group.heal();
    say("n2 rejects an append. A copy of the rejection is delayed until it has caught up.");
    group.tick(1, 1);
    group.deliver(|message| !is(Kind::AppendReply)(message));
    let late = group.copy(is(Kind::AppendReply));
    group.catch_up(1);

    group.receive_all(late);
    group.put(1, "x");
}

fn hints_prove_nothing() {
    let leader: &[u64] = &[1, 1, 3, 3, 5];
    for follower in [&[1, 2][..], &[1, 2, 2, 4, 4, 4]] {
        let mut group = Group::with_logs(5, &[leader, follower], |_| {});
        say("The logs only share entry 1, but n2 can't know that when it rejects an append.");
        group.win(1);
        group.deliver(to(2));
        group.deliver(to(1));

        let matched = group.node(1).progress(2).matched;
        ensure!(
            matched <= 1,
            "n2 has only sent a rejection, but its matchIndex on n1 is {matched}"
        );
        group.catch_up(1);
    }
}

fn lost_data() {
    let appends: [((u64, u64), &[u64]); 6] = [
        ((1, 1), &[2, 2]),
        ((0, 0), &[2, 2, 2]),
        ((1, 2), &[2, 2]),
        ((0, 0), &[1, 2]),
        ((2, 2), &[]),
        ((2, 3), &[2]),
    ];
    for (compacted, log) in [((0, 0), &[1, 1, 1, 1][..]), ((1, 1), &[1, 1, 1])] {
        for (prev, terms) in appends {
            let mut group = Group::prepared(3, |_, it| it.after(compacted).log(log).commit(3));
            say("n1 acts like a leader that has lost its disk, and contradicts committed entries.");
            let error = group.forge(append(1, 2, 2, prev, terms, 4));

            let what = "an append that contradicts its committed entries";
            let reply = group.wire.pop().map(|reply| reply.body);
            let accepts =
                matches!(reply, Some(Body::AppendEntriesReply(AppendReply::Accepted { .. })));
            let rejects_prev = prev.0 == 2 && reply.is_some();
            ensure!(!accepts, "n2 acknowledges {what}");
            ensure!(group.node(2).raw.last() == LogId::new(1, 4), "n2 obeys {what}");
            ensure!(group.node(2).raw.commit() == 3, "n2 commits entries after {what}");
            ensure!(error.is_some() || rejects_prev, "n2 returns no error for {what}");
        }
    }

    for commit in [9, 4] {
        let mut group = Group::prepared(3, |_, setup| setup.log(&[1, 1, 1]).commit(1));
        say("n2 has lost entries, so the commit index of a heartbeat is beyond its log.");
        let error = group.forge(heartbeat(1, 2, 1, commit));

        let what = format!("a heartbeat that commits entry {commit}, which it lacks");
        ensure!(error.is_some(), "n2 returns no error for {what}");
        ensure!(group.node(2).raw.commit() == 1, "n2 commits entries after {what}");
        ensure!(group.wire.is_empty(), "n2 replies to {what}");
    }
}
