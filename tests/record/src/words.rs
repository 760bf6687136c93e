//! Describes events in plain English, with the terms of the Raft paper.

use std::fmt::Write as _;

use raft::{
    AppendReply, Body, ConfChange, Entry, EntryKind, HardState, Index, Message, NodeId, RoleKind,
};
use serde_json::Value;

use super::view::{ServerView, TermsView};

pub const LINE_CHARS_MAX: usize = 400;

/// What the entries of a cluster with regions mean, by a pattern for the start of their text.
pub(super) const MEANINGS: [(&str, &str); 21] = [
    (
        "no-op",
        "An empty entry. It begins a term, or shows which members can write before the voters change.",
    ),
    ("compare states", "The replicas compare checksums of their data."),
    ("admin command", "Changes the stores, their version, the leader or the clock, but no key."),
    ("begin the directory", "From now on, region 1 lists the range and the stores of each region."),
    ("split off all keys", "Region 1 keeps the directory, and a new region gets the keys."),
    ("reserve a region", "The directory names a new region, and its stores open empty replicas."),
    ("split at", "Each replica hands the keys from this one on to the new region."),
    ("never merge", "An operator has chosen where this region starts, so that stays."),
    ("update region", "The directory learns the range and the members that the region has now."),
    ("move region", "The directory notes a plan: the stores that should have the region."),
    ("take plan", "The region copies its plan from the directory. No vote changes yet."),
    ("learner n", "This member gets the log, but has no vote."),
    (
        r"voter n\d+, ",
        "One member takes the vote of another. Until that ends, both the old and the new voters must agree.",
    ),
    ("voter n", "This member counts for majorities."),
    ("new voters only", "Ends the joint configuration: the old voters need no longer agree."),
    ("remove n", "This member leaves the region."),
    ("lock: ", "Locks this region's keys of a transaction, and keeps the writes for later."),
    (
        "commit lock",
        "Decides the whole transaction: if the lock in that entry still holds, it is committed, and this region writes its keys.",
    ),
    (
        "finish lock",
        "The transaction is committed. Writes the keys of the lock in that entry, and unlocks them.",
    ),
    (
        "(resolve|discard) lock",
        "A transaction has failed or stalled. Unless it is committed, its locks are dropped without a write.",
    ),
    ("forget transactions", "All regions have finished, so the record of the decision can go."),
];

/// How important a change is. We use the most important one as the title of the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Weight {
    Restart,
    Role,
    Commit,
    Log,
    Vote,
    Members,
    Message,
    Send,
    Term,
    Write,
    Apply,
    Storage,
    Ready,
}

/// Something that a server did, without its name.
#[derive(Clone, Debug)]
pub(super) struct ServerAction {
    pub(super) weight: Weight,
    pub(super) text: String,
}

impl ServerAction {
    pub(super) fn new(weight: Weight, text: impl Into<String>) -> ServerAction {
        ServerAction { weight, text: text.into() }
    }
}

/// Describes all changes to a server, in the order of Figure 2.
pub(super) fn changes(id: NodeId, before: &ServerView, now: &ServerView) -> Vec<ServerAction> {
    let mut effects = Vec::new();
    let mut add = |weight, text: String| effects.push(ServerAction::new(weight, text));
    let ServerView { term, vote, role, leader, .. } = now;
    let is_new_term = *term != before.term;
    if is_new_term {
        add(Weight::Term, format!("enters term {term}"));
    }
    if let Some(candidate) = vote.filter(|_| is_new_term || *vote != before.vote) {
        if candidate == id {
            add(Weight::Term, "votes for itself".to_owned());
        } else {
            add(Weight::Vote, format!("votes for {candidate:?} in term {term}"));
        }
    }
    let has_new_role = *role != before.role;
    match (role, leader) {
        (Some(RoleKind::Leader), _) if has_new_role => {
            add(Weight::Role, format!("becomes leader of term {term}"));
        }
        (Some(RoleKind::Candidate), _) if has_new_role || is_new_term => {
            add(Weight::Role, format!("stands for election in term {term}"));
        }
        (Some(RoleKind::PreCandidate), _) if has_new_role => {
            add(Weight::Role, "asks whether it could win an election".to_owned());
        }
        (Some(RoleKind::Follower), _) if before.role == Some(RoleKind::Leader) => {
            add(Weight::Role, "steps down".to_owned());
        }
        (Some(RoleKind::Follower), Some(leader)) if before.leader != Some(*leader) => {
            add(Weight::Vote, format!("follows {leader:?}"));
        }
        _ => {}
    }
    if now.log.compacted.index > before.log.last {
        add(Weight::Role, format!("takes a snapshot up to entry {}", now.log.compacted.index));
    }
    log_change(&before.log, &now.log).into_iter().for_each(|text| add(Weight::Log, text));
    if now.commit > before.commit {
        add(Weight::Commit, format!("commits {}", entries(before.commit + 1, now.commit)));
    }
    if now.applied > before.applied {
        add(Weight::Apply, format!("applies {}", entries(before.applied + 1, now.applied)));
    }
    if now.reads > before.reads {
        add(Weight::Vote, "holds the read until a majority confirms that it leads".to_owned());
    } else if now.reads < before.reads && !has_new_role {
        add(Weight::Vote, "can answer the read, since it still leads".to_owned());
    }
    if now.members != before.members {
        // During a membership change, there are two groups of voters.
        let voters = now.members.replace("voters=", "").replace("&&", " and of ");
        add(Weight::Members, format!("needs a majority of {voters} from now on"));
    }
    effects
}

pub(super) fn entries(first: Index, last: Index) -> String {
    match last.saturating_sub(first) {
        0 => format!("entry {last}"),
        1 => format!("entries {first} and {last}"),
        _ => format!("entries {first} to {last}"),
    }
}

fn log_change(before: &TermsView, now: &TermsView) -> Option<String> {
    match before.replaced_by(now) {
        Some(index) if now.last >= index => Some(format!("replaces its log from entry {index} on")),
        Some(index) => Some(format!("drops {}", entries(index, before.last))),
        None if now.compacted.index > before.last => None,
        None => (now.last > before.last)
            .then(|| format!("appends {}", entries(before.last + 1, now.last))),
    }
}

/// Describes what has reached the disk.
pub(super) fn written(before: &ServerView, now: &ServerView) -> Option<ServerAction> {
    let parts = difference((before.promised, &before.disk), (now.promised, &now.disk));
    (!parts.is_empty())
        .then(|| ServerAction::new(Weight::Write, format!("writes {} to its disk", list(&parts))))
}

/// Describes everything in the second state that is missing from the first one.
fn difference(before: (HardState, &TermsView), now: (HardState, &TermsView)) -> Vec<String> {
    let ((old, old_log), (new, log)) = (before, now);
    let mut parts = Vec::new();
    if old.term != new.term {
        parts.push(format!("term {}", new.term));
    }
    if new.vote.is_some() && (old.term, old.vote) != (new.term, new.vote) {
        parts.push("its vote".to_owned());
    }
    let replaced = old_log.replaced_by(log);
    if log.compacted.index > old_log.last {
        parts.push(format!("a snapshot up to entry {}", log.compacted.index));
        parts.extend(
            (log.last > log.compacted.index).then(|| entries(log.compacted.index + 1, log.last)),
        );
    } else if old_log.last != log.last || replaced.is_some() {
        parts.push(entries(replaced.unwrap_or(old_log.last + 1), log.last));
    }
    parts
}

/// Describes what a server is waiting for.
pub(super) fn waits(view: &ServerView) -> String {
    let Some(role) = view.role else { return String::new() };
    let memory = HardState { term: view.term, vote: view.vote, commit: view.commit };
    let unsaved = difference((view.promised, &view.disk), (memory, &view.log));
    let mut waits = Vec::new();
    if !unsaved.is_empty() {
        waits.push(format!("its disk, to write {}", list(&unsaved)));
    }
    match role {
        RoleKind::Leader if view.reached > view.commit => {
            waits.push(format!("a majority for an entry from term {}", view.term));
        }
        RoleKind::Leader if view.log.last > view.commit => {
            waits.push(format!("a majority for {}", entries(view.commit + 1, view.log.last)));
        }
        RoleKind::Leader if view.reads > 0 => {
            waits.push("a majority, to answer a read".to_owned());
        }
        RoleKind::Candidate | RoleKind::PreCandidate => {
            waits.push("votes from a majority".to_owned());
        }
        RoleKind::Follower if view.leader.is_none() => waits.push("a leader".to_owned()),
        RoleKind::Follower | RoleKind::Leader => {}
    }
    waits.join("; ")
}

/// Joins words like this: "a, b and c".
pub fn list(words: &[String]) -> String {
    match words {
        [] => String::new(),
        [word] => word.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Keeps the first and the last of too many items, and the start of each that is too long.
pub fn shorten(mut items: Vec<String>, count_max: usize, unit: &str) -> Vec<String> {
    if items.len() > count_max {
        let (first, excess) = (count_max / 3, items.len() + 1 - count_max);
        items.splice(first..first + excess, [format!("  … {excess} {unit}")]);
    }
    items.into_iter().map(clip).collect()
}

/// Keeps the start of a line that is too long.
pub fn clip(mut line: String) -> String {
    if let Some((end, _)) = line.char_indices().nth(LINE_CHARS_MAX) {
        line.replace_range(end.., "…");
    }
    line
}

/// Describes the messages being sent, combining those of the same kind.
pub(super) fn sends<'a>(messages: impl Iterator<Item = &'a Value>) -> Vec<ServerAction> {
    let kinds = by_kind(messages.map(|message| {
        (message["kind"].as_str().unwrap_or_default(), format!("n{}", message["to"]))
    }));
    // The last message is usually the most important one (e.g. a vote).
    let sends = kinds.iter().rev().map(|(kind, to)| format!("sends {} to {}", a(kind), list(to)));
    sends.map(|text| ServerAction::new(Weight::Send, text)).collect()
}

/// Returns each kind of message with its receivers, in the order of their first occurrence.
pub(super) fn by_kind<K: PartialEq>(
    messages: impl Iterator<Item = (K, String)>,
) -> Vec<(K, Vec<String>)> {
    let mut kinds: Vec<(K, Vec<String>)> = Vec::new();
    for (kind, to) in messages {
        match kinds.iter_mut().find(|(known, _)| *known == kind) {
            Some((_, receivers)) if receivers.contains(&to) => {}
            Some((_, receivers)) => receivers.push(to),
            None => kinds.push((kind, vec![to])),
        }
    }
    kinds
}

pub(super) fn received(message: &Value) -> ServerAction {
    let kind = message["kind"].as_str().unwrap_or_default();
    ServerAction::new(Weight::Message, format!("receives {} from n{}", a(kind), message["from"]))
}

pub(super) fn lost(message: &Value) -> String {
    let kind = a(message["kind"].as_str().unwrap_or_default()).replacen('a', "A", 1);
    format!("{kind} from n{} to n{} is lost", message["from"], message["to"])
}

/// Adds an article, except for the names of RPCs.
pub(super) fn a(kind: &str) -> String {
    match kind.chars().next() {
        Some('a' | 'e' | 'i' | 'o' | 'u') => format!("an {kind}"),
        Some('a'..='z') => format!("a {kind}"),
        _ => kind.to_owned(),
    }
}

/// The name of a message, as in the paper if it has one.
pub(super) fn kind(body: &Body) -> &'static str {
    match body {
        Body::RequestVote { pre: true, .. } => "PreVote",
        Body::RequestVote { .. } => "RequestVote",
        Body::RequestVoteReply { pre: true, granted: true, .. } => "pre-vote",
        Body::RequestVoteReply { granted: true, .. } => "vote",
        Body::RequestVoteReply { .. } => "refusal to vote",
        Body::AppendEntries { .. } => "AppendEntries",
        Body::AppendEntriesReply(AppendReply::Accepted { index: 0, .. }) => "newer term",
        Body::AppendEntriesReply(AppendReply::Accepted { .. }) => "acknowledgement",
        Body::AppendEntriesReply(AppendReply::Rejected { .. }) => "rejection",
        Body::Heartbeat { .. } => "heartbeat",
        Body::HeartbeatReply { .. } => "heartbeat reply",
        Body::InstallSnapshot { .. } => "InstallSnapshot",
        Body::TimeoutNow => "TimeoutNow",
        Body::TransferLeader => "TransferLeader",
        Body::Propose { .. } => "proposal",
        Body::ReadIndex { .. } => "ReadIndex",
        Body::ReadIndexReply { .. } => "read index",
    }
}

pub(super) fn message(message: &Message) -> String {
    match &message.body {
        Body::RequestVote { last, .. } => {
            format!("My last entry is {} from term {}.", last.index, last.term)
        }
        Body::RequestVoteReply { granted: true, .. } => "You have my vote.".to_owned(),
        Body::RequestVoteReply { .. } => "You do not get my vote.".to_owned(),
        Body::AppendEntries { prev, entries: sent, commit } => {
            let what = match sent.len() as u64 {
                0 => "Nothing new".to_owned(),
                count => format!("Append {}", entries(prev.index + 1, prev.index + count)),
            };
            let after = format!("after entry {} from term {}", prev.index, prev.term);
            format!("{what} {after}. Committed up to {commit}.")
        }
        Body::AppendEntriesReply(AppendReply::Accepted { index: 0, .. }) => {
            format!("I am in term {}.", message.term)
        }
        Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) => {
            format!("My log matches yours up to entry {index}.")
        }
        Body::AppendEntriesReply(AppendReply::Rejected { prev, hint }) => {
            format!("My log has no matching entry {prev}. Try entry {}.", hint.index)
        }
        Body::Heartbeat { commit, .. } => format!("I lead. Committed up to {commit}."),
        Body::HeartbeatReply { .. } => "I follow you.".to_owned(),
        Body::InstallSnapshot { snapshot } => {
            format!("My state up to entry {}.", snapshot.meta.last.index)
        }
        Body::TimeoutNow => "Start an election now.".to_owned(),
        Body::TransferLeader => format!("Make {:?} the leader.", message.from),
        Body::Propose { entries } => {
            let entries: Vec<String> = entries.iter().map(describe_entry).collect();
            format!("Append {}.", list(&entries))
        }
        Body::ReadIndex { .. } => "Which index must a read wait for?".to_owned(),
        Body::ReadIndexReply { index, .. } => format!("Read once entry {index} is applied."),
    }
}

/// Describes an entry, and shortens it if necessary.
pub fn describe_entry(entry: &Entry) -> String {
    let change = match entry.kind {
        EntryKind::Normal if entry.data.is_empty() => return "no-op".to_owned(),
        EntryKind::Normal => {
            return String::from_utf8_lossy(&entry.data).chars().take(40).collect();
        }
        EntryKind::ConfChange | EntryKind::ConfChangeV2 => ConfChange::decode(&entry.data),
    };
    let mut text = "members".to_owned();
    for change in change.into_iter().flat_map(|change| change.changes) {
        let _ = write!(text, " {change:?}");
    }
    text
}
