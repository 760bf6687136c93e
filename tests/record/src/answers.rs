//! Explains the answers that clients get, and why a proposal has none yet.
//!
//! Each condition is checked against the recorded state of the server. So the page of a wrong
//! answer shows which one is not met.

use raft::{Index, LogId, NodeId, RoleKind};

use super::explain::{Reason, place};
use super::view::ServerView;
use super::words::list;

/// What a client is told.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientAnswer {
    /// The command was applied.
    Done,
    /// A read was executed.
    Read,
    /// Another entry was committed instead of the command.
    StaleCommand,
    NotLeader,
    /// The region has split or merged since the request was made.
    EpochNotMatch,
    /// The outcome is unknown, because a snapshot has replaced the log.
    Overtaken,
    /// The outcome is unknown, because the server has stopped.
    Stopped,
    /// The outcome is unknown, because the session doesn't remember earlier attempts.
    Session,
    /// The outcome is unknown, because the leader was lost or didn't answer in time.
    Unknown,
    /// The name of any other refusal.
    Refused(String),
}

impl ClientAnswer {
    /// Returns `done`, `unknown`, or the name of the refusal.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            ClientAnswer::Done | ClientAnswer::Read => "done",
            ClientAnswer::StaleCommand => "StaleCommand",
            ClientAnswer::NotLeader => "NotLeader",
            ClientAnswer::EpochNotMatch => "EpochNotMatch",
            ClientAnswer::Overtaken
            | ClientAnswer::Stopped
            | ClientAnswer::Session
            | ClientAnswer::Unknown => "unknown",
            ClientAnswer::Refused(name) => name,
        }
    }
}

/// A command in a server's log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed {
    pub(super) server: NodeId,
    pub(super) region: u64,
    pub(super) at: LogId,
}

/// Explains the answer of the server that was `asked`. `view` is the server that has appended the
/// command, or if there is none, the one that was asked.
pub(super) fn reason(
    answer: &ClientAnswer,
    asked: NodeId,
    placed: Option<Placed>,
    view: &ServerView,
) -> Reason {
    let mut conditions = Vec::new();
    if let Some(Placed { server, region, at }) = placed {
        if server != asked {
            conditions.push((format!("{asked:?} has forwarded the command to {server:?}"), true));
        }
        if matches!(answer, ClientAnswer::NotLeader | ClientAnswer::Refused(_)) {
            conditions.push(never_applied(server, at, view));
        } else {
            let log = if region == 1 { String::new() } else { format!(" in region {region}") };
            conditions
                .push((format!("{server:?} has proposed it{log} as entry {}", place(at)), true));
        }
    }

    let id = placed.map_or(asked, |placed| placed.server);
    let at = placed.map(|placed| placed.at);
    let rule = match answer {
        ClientAnswer::Done => {
            // For instance, the leader turns a change of the stores into a command of its own.
            let unplaced = || ("an entry with this request has been applied".to_owned(), true);
            conditions.push(at.map_or_else(unplaced, |at| applied(id, at, view)));
            Some("answer-when-applied")
        }
        ClientAnswer::Read => {
            conditions.push(("the leader has confirmed that it still leads".to_owned(), true));
            conditions.push((format!("{id:?} has applied entry {}", view.applied), true));
            Some("reads-take-a-quorum")
        }
        ClientAnswer::StaleCommand => {
            conditions.extend(at.map(|at| never_applied(id, at, view)));
            Some("replaced-is-stale")
        }
        ClientAnswer::NotLeader => {
            conditions.push(not_leader(id, view));
            Some("only-leaders-propose")
        }
        ClientAnswer::EpochNotMatch => {
            conditions.extend(at.map(|at| applied(id, at, view)));
            conditions.push(("the region still has the version in the request".to_owned(), false));
            conditions.push(("the request has no effect, so a retry is safe".to_owned(), true));
            at.map(|_| "old-epoch-is-refused")
        }
        ClientAnswer::Overtaken => {
            let last = view.log.compacted;
            let covers = format!("a snapshot up to entry {} replaces {id:?}'s log", place(last));
            conditions.push((covers, at.is_none_or(|at| at.index <= last.index)));
            conditions.push(("a snapshot tells which commands it contains".to_owned(), false));
            Some("overtaken-is-unknown")
        }
        ClientAnswer::Stopped => {
            conditions.push(("the server keeps running until it has a result".to_owned(), false));
            Some("stopped-is-unknown")
        }
        ClientAnswer::Unknown => {
            conditions.push((format!("{asked:?} gets the leader's result in time"), false));
            Some("forward-unknown")
        }
        ClientAnswer::Session => {
            conditions.push(("the session remembers the earlier attempts".to_owned(), false));
            None
        }
        ClientAnswer::Refused(_) => None,
    };

    let is_refused = matches!(answer, ClientAnswer::NotLeader | ClientAnswer::Refused(_));
    if is_refused && placed.is_none() {
        let fate =
            if *answer == ClientAnswer::NotLeader { "is in no log" } else { "has no effect" };
        conditions.push((format!("the request {fate}, so a retry is safe"), true));
    }
    Reason::of(rule, conditions)
}

/// Explains why a transaction is done. `commit` is its entry in the home, and `view` its server.
pub(super) fn transaction(commit: Placed, locks: &[(u64, Index)], view: &ServerView) -> Reason {
    let Placed { server, region, at } = commit;
    let locks = locks.iter().map(|(region, index)| format!("entry {index} of region {region}"));
    let conditions = vec![
        (format!("its locks are {}", list(&locks.collect::<Vec<_>>())), true),
        (format!("entry {} of region {region} commits it for all regions", at.index), true),
        applied(server, at, view),
    ];
    Reason::of(Some("answer-when-applied"), conditions)
}

/// Explains why no log is behind an answer.
pub(super) fn no_replica(id: NodeId, region: u64) -> Reason {
    Reason::of(None, vec![(format!("{id:?} has no replica of region {region}"), true)])
}

/// Explains why a server that has stepped down doesn't answer its oldest proposal.
pub(super) fn still_waiting(id: NodeId, at: LogId) -> Reason {
    let conditions = vec![
        (format!("{id:?} has proposed entry {}, and doesn't lead anymore", place(at)), true),
        ("another server may have this entry, and a new leader may commit it".to_owned(), true),
        (format!("{id:?} has applied entry {}, or one from a later term", at.index), false),
    ];
    Reason::of(Some("deposed-keeps-waiting"), conditions)
}

fn applied(id: NodeId, at: LogId, view: &ServerView) -> (String, bool) {
    match view.log.term_at(at.index) {
        _ if view.role.is_none() => (format!("{id:?} has applied it before it stopped"), true),
        Some(term) if term != at.term => {
            (format!("{id:?} has entry {} from term {term} in its place", at.index), false)
        }
        _ => {
            let text = format!("{id:?} has applied entry {}: same index, same term", place(at));
            (text, at.index <= view.applied)
        }
    }
}

/// Names the applied entry that rules out the proposal `at`. That's one from a later term with at
/// most its index, or one from an earlier term with exactly its index.
fn never_applied(id: NodeId, at: LogId, view: &ServerView) -> (String, bool) {
    let own = view.log.term_at(at.index).map(|term| LogId::new(term, at.index));
    let mut known = [view.log.compacted].into_iter().chain(view.log.runs.iter().copied());
    let later = known.find(|entry| entry.term > at.term && entry.index <= at.index);
    let other = later.or(own.filter(|own| *own != at)).filter(|it| it.index <= view.applied);

    match other {
        Some(other) => {
            let (other, at) = (place(other), place(at));
            (
                format!("{id:?} has applied entry {other}, so entry {at} can never be committed"),
                true,
            )
        }
        None => (format!("{id:?} knows that entry {} can never be committed", place(at)), false),
    }
}

fn not_leader(id: NodeId, view: &ServerView) -> (String, bool) {
    let text = match (view.role, view.leader) {
        (Some(RoleKind::Leader), _) => format!("{id:?} is giving up its leadership"),
        (_, Some(leader)) => format!("{id:?} is not the leader: it follows {leader:?}"),
        (_, None) => format!("{id:?} is not the leader, and knows of none"),
    };
    (text, true)
}
