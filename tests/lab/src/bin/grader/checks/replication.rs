//! The checks of the replication stage.

use harness::read_faults::ReadFaults;
use raft::{Body, Entry, Flow, Index, Message, Progress, StorageError};

use super::named;
use crate::common::build::{append, heartbeat_reply};
use crate::common::{Kind, id};
use crate::group::{Group, is, is_vote, to};
use crate::scene::say;
use crate::verdict::ensure;

named![
    only_what_arrived,
    late_acknowledgements,
    going_back,
    late_rejections,
    shortened_log,
    any_order,
    lost_appends,
    stale_follower,
    flow_control,
    missing_on_the_leader,
    streaming,
    every_reply
];

/// Lets n1 lead with entry 1 on all servers, and cuts off n3, so that every commit depends on n2.
fn settled(mut group: Group) -> Group {
    group.elect(1);
    group.catch_up(1);
    group.isolate([3]);
    group
}

/// Proposes x, y and z, and takes their appends to n2 out of the network.
fn three_appends(group: &mut Group) -> [Vec<Message>; 3] {
    ["x", "y", "z"].map(|command| {
        group.propose(1, command);
        group.take(to(2))
    })
}

/// Delivers messages to n2, and takes its replies out of the network.
fn replies(group: &mut Group, messages: Vec<Message>) -> Vec<Message> {
    group.receive_all(messages);
    group.take(to(1))
}

fn streaming() {
    let mut group = settled(Group::tuned(3, |config| config.append_bytes_max = 1));
    say("n1 gets three commands at once. Only one fits into an append, and none has to wait.");
    let entries = ["x", "y", "z"].map(|command| Entry::normal(command.into()));
    let _ = group.act(1, |node| node.raw.propose_entries(entries.into()));

    let first = |message: &Message| match &message.body {
        Body::AppendEntries { entries, .. } if to(2)(message) => entries.first(),
        _ => None,
    };
    let sent: Vec<Index> = group.wire.iter().filter_map(first).collect();
    ensure!(sent == [2, 3, 4], "n2 needs the entries [2, 3, 4], but n1 sends it {sent:?}");

    say("n2 replies to an earlier heartbeat, which says nothing about these appends.");
    group.forge(heartbeat_reply(2, 1, 1));
    let Progress { matched, next, .. } = group.node(1).progress(2);
    let has_repeated = group.wire.iter().filter_map(first).count() > 3;
    ensure!(
        (matched, next) == (1, 5) && !has_repeated,
        "the reply to a heartbeat changes the matchIndex or the nextIndex of n2"
    );
    group.catch_up(1);
}

/// Tries replies on copies of the leader's view, since few of them fit into one run.
fn every_reply() {
    let mut group = settled(Group::new(3));
    group.put(1, "w");
    say("n2 has acknowledged entry 2, and entries 3 to 5 are in flight. Any reply may come next.");
    three_appends(&mut group);

    let mut streaming = group.node(1).progress(2);
    (streaming.next, streaming.paused) = (6, true);
    let mut probing = streaming.clone();
    probing.flow = Flow::Probe;

    for (state, before) in [("streams", streaming), ("probes", probing)] {
        let state = format!("n1 {state} with matchIndex 2 and nextIndex 6");
        for index in 0..=8 {
            let mut after = before.clone();
            let is_news = after.acknowledge(index);
            let Progress { matched, next, .. } = after;

            let case = format!("{state}. An acknowledgement of entry {index}");
            ensure!(is_news == (index > 2), "{case} makes acknowledge return {is_news}");
            ensure!(matched == index.max(2), "{case} leads to matchIndex {matched}");
            ensure!(matched < next && next <= index.max(5) + 1, "{case} leads to nextIndex {next}");
            ensure!(!is_news || !after.is_paused(), "{case} doesn't end the pause");
        }

        for rejected in 1..=5 {
            for hint in [0, 1, rejected - 1, rejected, 9, Index::MAX] {
                let mut after = before.clone();
                let is_heeded = after.reject(rejected, hint);
                let next = after.next;

                let case = format!("{state}. A rejection of entry {rejected} with the hint {hint}");
                ensure!(!is_heeded || rejected > 2, "{case} is outdated, but isn't ignored");
                ensure!(!is_heeded || (3..6).contains(&next), "{case} leads to nextIndex {next}");
                ensure!(is_heeded || rejected < 5, "{case} is ignored");
            }
        }
    }
}

fn only_what_arrived() {
    let mut group = settled(Group::new(3));
    say("x, y and z are in flight, but only x arrives.");
    let [x, ..] = three_appends(&mut group);
    let reply = replies(&mut group, x);
    group.receive_all(reply);

    let matched = group.node(1).progress(2).matched;
    ensure!(matched == 2, "n2 acknowledges entry 2, but its matchIndex on n1 is {matched}");
}

fn late_acknowledgements() {
    let mut group = settled(Group::new(3));
    say("The acknowledgement of z overtakes that of x.");
    let [x, _, z] = three_appends(&mut group).map(|append| replies(&mut group, append));
    group.receive_all([z, x].concat());

    let mut progress = group.node(1).progress(2);
    let matched = progress.matched;
    ensure!(matched == 4, "n2 has acknowledged entry 4, but its matchIndex on n1 is {matched}");
    ensure!(!progress.acknowledge(4), "n1 would take a repeated acknowledgement for news");

    let mut group = settled(Group::new(3));
    say(
        "n1 gives x, y and z up for lost, and goes back. Then all acknowledgements arrive at once.",
    );
    let late = three_appends(&mut group).map(|append| replies(&mut group, append));
    group.act(1, |node| {
        node.raw.report_unreachable(id(2));
        late.into_iter().flatten().for_each(|message| node.take(message));
    });
    group.catch_up(1);
}

fn going_back() {
    let mut group = Group::with_logs(2, &[&[1, 2, 2], &[1, 1, 1], &[]], |_| {});
    say("n1 guesses that the others have its log, and both will reject its first append.");
    group.win(1);

    // The hints of other solutions to the log stage are less exact than ours.
    let rejected = group.node(1).progress(2).next - 1;
    for hint in [0, rejected, Index::MAX] {
        let mut progress = group.node(1).progress(2);
        progress.reject(rejected, hint);
        let next = progress.next;
        ensure!(
            (1..=rejected).contains(&next),
            "if n2 lacks entry {rejected} and the hint is {hint}, n1 continues with entry {next}"
        );
    }
    group.catch_up(1);
}

fn late_rejections() {
    let mut group = settled(Group::new(3));
    say("n2 rejects y, since x is missing. The rejection is delayed until n2 has caught up.");
    let [_, y, _] = three_appends(&mut group);
    let late = replies(&mut group, y);
    group.catch_up(1);

    say("Another entry is in flight when the rejection arrives.");
    group.propose(1, "later");
    let in_flight = group.wire.len();
    let next = group.node(1).progress(2).next;
    group.receive_all(late);
    ensure!(
        (group.node(1).progress(2).next, group.wire.len()) == (next, in_flight),
        "n1 goes back because n2 once lacked entry 2, although n2 has since acknowledged entry 4"
    );
}

/// The shipped `apply_term_rule` never rejects a stale append, but a student's may, as in Figure 2.
fn shortened_log() {
    let mut group = Group::with_logs(2, &[&[1, 2], &[1; 8], &[1, 2]], |_| {});
    say("n1 had eight entries when it led term 1. It has lost most of them, and now wins term 3.");
    group.win(1);
    group.lose(to(2));

    say("An append from term 1 reaches n2. A rejection of it must not raise nextIndex.");
    group.forge(append(1, 2, 1, (1, 7), &[1], 0));
    group.catch_up(1);
}

fn any_order() {
    const ORDERS: [[usize; 3]; 6] =
        [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

    for there in ORDERS {
        for back in ORDERS {
            let mut group = settled(Group::new(3));
            say("Three appends and their replies are reordered, and each reply arrives twice.");
            let appends = three_appends(&mut group);
            let answers = there.map(|at| {
                group.receive_all(appends[at].clone());
                [group.copy(to(1)), group.take(to(1))].concat()
            });

            back.into_iter().for_each(|at| group.receive_all(answers[at].clone()));
            group.catch_up(1);
        }
    }
}

fn lost_appends() {
    for (kind, what) in [(Kind::Append, "append"), (Kind::AppendReply, "acknowledgement")] {
        for inflight_max in [256, 1] {
            let mut group = Group::tuned(2, |config| config.inflight_max = inflight_max);
            let lose_and_recover = |group: &mut Group| {
                group.deliver(|message| !is(kind)(message));
                group.lose(is(kind));
                group.must_lead(1);
                group.catch_up(1);
            };

            say(&format!("The first {what} of the term is lost, and no client writes."));
            group.campaign(1);
            lose_and_recover(&mut group);

            say(&format!("The {what} of x is lost, and no client writes again."));
            group.propose(1, "x");
            lose_and_recover(&mut group);
        }
    }
}

fn stale_follower() {
    let mut group = Group::with_logs(3, &[&[1, 3], &[1, 2, 2], &[1, 3]], |_| {});
    group.isolate([2]);
    group.elect(1);
    group.catch_up(1);

    say("n1 has committed entry 3. A heartbeat reaches n2, whose entries 2 and 3 are stale.");
    group.heal();
    group.catch_up(1);
}

fn flow_control() {
    for eager_appends in [false, true] {
        let mut group = Group::tuned(2, |config| {
            config.inflight_max = 2;
            config.append_bytes_max = 1;
            config.eager_appends = eager_appends;
        });
        group.campaign(1);
        group.deliver(is_vote);
        flood(&mut group, 1, "has yet to answer a probe");
        group.catch_up(1);
        flood(&mut group, 2, "has a window of two appends");

        say("The reply to a heartbeat allows one more append, after which n2 is paused again.");
        group.tick(1, 1);
        group.deliver(|message| !is(Kind::Append)(message));
        let is_paused = group.node(1).progress(2).is_paused();
        ensure!(is_paused, "n2 isn't paused again: flow control doesn't know of the last append");

        say("Each acknowledgement makes room for another append, without a heartbeat.");
        group.deliver(|message| entry_count(message) <= 1);
        ensure!(group.wire.is_empty(), "an append of n1 exceeds the configured size");
        let has_all = group.node(2).raw.last() == group.node(1).raw.last();
        ensure!(has_all, "n2 has answered every append, but n1 doesn't send the rest");
    }

    let mut group = Group::tuned(5, |c| (c.append_bytes_max, c.inflight_bytes_max) = (1, 4));
    group.elect(1);
    group.catch_up(1);
    say("n2 acknowledges x, but the long command after it still fills its window.");
    let [x, ..] = ["x", "a long one", "y"].map(|command| {
        group.propose(1, command);
        group.take(to(2))
    });
    let reply = replies(&mut group, x);
    group.receive_all(reply);
    let is_empty = |message: &Message| to(2)(message) && entry_count(message) == 0;
    ensure!(!group.wire.iter().any(is_empty), "n1 sends an empty append without `may_be_empty`");
}

/// Proposes five commands, and requires that at most `limit` appends with entries are in flight.
fn flood(group: &mut Group, limit: usize, state: &str) {
    say(&format!("n2 {state}, and clients keep writing."));
    for command in ["a", "b", "c", "d", "e"] {
        let (is_paused, in_flight) = (group.node(1).progress(2).is_paused(), group.wire.len());
        group.propose(1, command);
        ensure!(!is_paused || group.wire.len() == in_flight, "n2 is paused, but gets an append");
    }
    let count = group.wire.iter().filter(|message| entry_count(message) > 0).count();
    ensure!(count <= limit, "n2 {state}, but {count} appends are in flight");
}

fn entry_count(message: &Message) -> usize {
    match &message.body {
        Body::AppendEntries { entries, .. } => entries.len(),
        _ => 0,
    }
}

fn missing_on_the_leader() {
    let mut group = settled(Group::new(3));
    group.put(1, "x");
    group.put(1, "y");
    group.compact(1);
    say("n3 returns, and needs entries that n1 no longer has.");
    group.heal();
    group.put(1, "z");

    for compacted in [1, 2] {
        let mut group = settled(Group::new(3));
        group.put(1, "x");
        say(&format!("n3 needs entry 2, and n1 has compacted its log up to entry {compacted}."));
        group.act(1, |node| node.compact(compacted));
        group.heal();
        for _ in 0..3 {
            group.tick(1, 1);
            group.deliver(|message| compacted == 2 || !is(Kind::Snapshot)(message));
        }
        ensure!(group.wire.is_empty(), "n1 sends a snapshot, although it still has entry 2");
        group.catch_up(1);
    }

    for error in [|| StorageError::Later, || StorageError::Other("a bad sector".into())] {
        let mut group = Group::with_logs(1, &[&[1, 1], &[]], |_| {});
        say("n2 needs old entries, which the disk of n1 can't deliver for a while.");
        let disk = group.obstruct(1, ReadFaults { entries: Some(error), snapshot: None });
        group.win(1);
        for _ in 0..5 {
            group.tick(1, 1);
            group.deliver(
                |it| !matches!(it.body, Body::AppendEntries { prev, .. } if prev.index < 2),
            );
        }
        ensure!(group.wire.is_empty(), "n1 can't read the entries, but sends an append");

        disk.set_faults(ReadFaults::default());
        group.catch_up(1);
    }
}
