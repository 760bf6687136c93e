//! Picks the few messages and answers that a report shows.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_record::Trigger;

use super::trace::Event;
use super::world::World;
use super::{Node, RoleKind};

const EXCHANGES_MAX: usize = 3;

/// The message that a node was handling when it broke a promise, or else its last one.
pub(super) struct LastMessage {
    /// The position of the event in which it has arrived.
    pub(super) event: usize,
    /// Says who has sent it to whom, and when.
    pub(super) sentence: String,
    pub(super) text: String,
}

/// Looks at the node of the last event before `end`.
pub(super) fn last_message<N: Node>(world: &World<N>, end: usize) -> Option<LastMessage> {
    let events = &world.trace.events[..end];
    let (Event::Step { node, .. } | Event::Answered { node, .. }) = events.last()?.1 else {
        return None;
    };

    // What came before a restart is forgotten.
    let mut steps = events.iter().enumerate().rev().filter_map(|(at, (time, event))| match event {
        Event::Step { node: other, trigger, .. } if *other == node => Some((at, time, *trigger)),
        _ => None,
    });
    let (event, time, Trigger::Message(number)) = steps.find(|it| it.2 != Trigger::Command)? else {
        return None;
    };

    let message = &world.trace.messages[number];
    let is_current = events[event + 1..].iter().all(|it| matches!(it.1, Event::Answered { .. }));
    let is_repeated = events[..event].iter().any(|(_, it)| received(it) == Some(number));
    let sentence = format!(
        "at {} ms, n{node} {} this{}, which n{} sent at {} ms",
        time / 1000,
        if is_current { "is handling" } else { "has last received" },
        if is_repeated { " once more" } else { "" },
        message.from,
        message.sent_at / 1000,
    );
    Some(LastMessage { event, sentence, text: format!("{:?}", message.message) })
}

/// Lists the votes for each leader of the term in which the last step before `end` has ended. We
/// don't know a node's messages, so a vote is any of the kind that a candidate got just before it won.
pub(super) fn votes<N: Node>(world: &World<N>, end: usize) -> Vec<String> {
    let trace = &world.trace;
    let steps = trace.events[..end].iter().filter_map(|(time, event)| match event {
        Event::Step { node, status: Some(status), .. } => Some((*time, *node, status, event)),
        _ => None,
    });
    let term = steps.clone().next_back().map(|it| it.2.term);

    // What each candidate has received so far.
    let (mut candidates, mut lines) = (BTreeMap::<u64, Vec<_>>::new(), Vec::new());
    for (time, node, status, event) in steps.filter(|it| Some(it.2.term) == term) {
        if let Some(got) = candidates.get_mut(&node) {
            got.extend(received(event).map(|number| (time / 1000, &trace.messages[number])));
        }
        if status.role == RoleKind::Candidate {
            candidates.entry(node).or_default();
        } else if let Some(got) = candidates.remove(&node)
            && status.role == RoleKind::Leader
        {
            let kind = got.last().map(|(_, it)| trace.kind(it));
            for (time, it) in got.iter().filter(|(_, it)| Some(trace.kind(it)) == kind) {
                lines.push(format!("  at {time} ms, n{} to n{node}: {:?}", it.from, it.message));
            }
        }
    }
    lines
}

/// Describes the last requests between nodes, each with its reply, since a livelock repeats them.
/// Those to the nodes that lag most come first, and each kind only once for a node.
pub(super) fn last_exchanges<N: Node>(world: &World<N>) -> Vec<String> {
    let trace = &world.trace;
    let since = world.now.saturating_sub(2 * world.setup.timeout());
    let recent = trace.events.iter().rev().take_while(|(time, _)| *time >= since);

    let (mut seen, mut exchanges) = (BTreeSet::new(), Vec::new());
    for (_, event) in recent {
        let (Some(number), Event::Step { sent, .. }) = (received(event), event) else { continue };
        let request = &trace.messages[number];
        if !request.is_reply && seen.insert((request.to, trace.kind(request))) {
            // A reply may wait for a later call.
            let mut later = trace.messages[sent.start..].iter();
            exchanges
                .push((request, later.find(|it| (it.from, it.to) == (request.to, request.from))));
        }
    }
    let progress = |id| world.host(id).status.as_ref().map(|it| (it.committed(), it.last()));
    exchanges.sort_by_key(|(request, _)| progress(request.to));

    let mut lines = Vec::new();
    for (request, reply) in exchanges.into_iter().take(EXCHANGES_MAX) {
        let (from, to, time) = (request.from, request.to, request.sent_at / 1000);
        lines.push(format!("  at {time} ms, n{from} sends n{to}: {:?}", request.message));
        lines.push(reply.map_or(format!("    n{to} hasn't replied"), |reply| {
            format!("    n{to} replies: {:?}", reply.message)
        }));
    }
    lines
}

/// Describes the last attempt of a client that is still waiting, and its answer.
pub(super) fn last_attempt<N: Node>(world: &World<N>) -> Option<[String; 2]> {
    let events = world.trace.events.iter().rev();
    let (time, node, id, call) = events.clone().find_map(|(time, event)| match *event {
        Event::Asked { node, id, call } if world.clients.waiting().any(|it| it == call) => {
            Some((time / 1000, node, id, call))
        }
        _ => None,
    })?;
    let answer = events.clone().find_map(|(_, event)| match event {
        Event::Answered { node, id: answered, answer, .. } if *answered == id => {
            Some(format!("    n{node} answers: {answer:?}"))
        }
        _ => None,
    });
    Some([
        format!("  at {time} ms, a client asks n{node}: {}", world.clients.calls[call].op),
        answer.unwrap_or_else(|| format!("    n{node} hasn't answered")),
    ])
}

fn received(event: &Event) -> Option<usize> {
    match event {
        Event::Step { trigger: Trigger::Message(number), .. } => Some(*number),
        _ => None,
    }
}
