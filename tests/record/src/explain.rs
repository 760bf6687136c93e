//! Explains why a server did something, or why it didn't.
//!
//! Most explanations refer to a rule in `tests/rules.txt` or `tests/mutants`, with the code behind
//! it and the values of its variables. If there's no such rule, there are only the values.

use raft::{AppendReply, Body, LogId, Message, NodeId, RoleKind};
use serde_json::{Value, json};

use super::view::ServerView;
use super::words::{ServerAction, Weight, entries, list};

#[derive(Debug, Default)]
pub(super) struct Reason {
    /// The rule that made the difference.
    pub(super) rule: Option<&'static str>,
    /// The conditions, and whether each is met.
    conditions: Vec<(String, bool)>,
    /// Set if the decision leaves the server as it is, e.g. a refusal.
    pub(super) decision: Option<ServerAction>,
}

impl Reason {
    fn new(rule: &'static str, conditions: Vec<(String, bool)>) -> Option<Reason> {
        Some(Reason { rule: Some(rule), conditions, decision: None })
    }

    pub(super) fn of(rule: Option<&'static str>, conditions: Vec<(String, bool)>) -> Reason {
        Reason { rule, conditions, decision: None }
    }

    fn decides(self, weight: Weight, text: String) -> Reason {
        Reason { decision: Some(ServerAction::new(weight, text)), ..self }
    }

    pub(super) fn json(&self) -> Value {
        json!({ "rule": self.rule, "conditions": self.conditions })
    }
}

/// Explains the difference between two states of a server. `waited` is its election timeout, if
/// that has run out, and `released` are the messages that were waiting for the disk.
pub(super) fn reason(
    id: NodeId,
    before: &ServerView,
    now: &ServerView,
    message: Option<&Message>,
    waited: Option<String>,
    released: &[&Message],
) -> Option<Reason> {
    let decided = message.and_then(|message| match &message.body {
        _ if message.term < before.term && message.term > 0 => {
            let text = format!(
                "{:?} is in term {}, {id:?} in term {}",
                message.from, message.term, before.term
            );
            Reason::new("older-term-is-ignored", vec![(text, false)])
        }
        Body::RequestVote { pre, last, .. } => vote(id, before, now, message, *pre, *last),
        Body::AppendEntries { prev, .. } => append(id, before, now, message.from, *prev),
        _ => None,
    });
    // The reply to a pre-vote contains the term of the candidacy, which no server has entered yet.
    let newer = message.filter(|message| {
        message.term > before.term
            && message.term == now.term
            && now.role == Some(RoleKind::Follower)
    });
    let decided = decided.or_else(|| {
        let text = format!("term {} is newer than term {}", newer?.term, before.term);
        Reason::new("newer-term-is-entered", vec![(text, true)])
    });
    decided
        .or_else(|| role(id, before, now, message, waited))
        .or_else(|| commit(id, before, now))
        .or_else(|| read(id, before, now))
        .or_else(|| released.iter().find_map(|message| promise(id, message)))
}

fn role(
    id: NodeId,
    before: &ServerView,
    now: &ServerView,
    message: Option<&Message>,
    waited: Option<String>,
) -> Option<Reason> {
    let text = match (before.role?, now.role?) {
        (RoleKind::Leader, RoleKind::Follower) if message.is_none() && before.term == now.term => {
            let condition = ("a majority has answered recently".to_owned(), false);
            return Reason::new("check-quorum", vec![condition]);
        }
        (RoleKind::Candidate, RoleKind::Leader) | (RoleKind::PreCandidate, RoleKind::Candidate) => {
            let yes = before.votes.iter().filter(|(_, granted)| *granted).map(|(id, _)| *id);
            let voters = yes.chain(message.map(|message| message.from));
            let would = if now.role == Some(RoleKind::Leader) { "" } else { "would " };
            format!("{} {would}vote for {id:?}: a majority", names(voters))
        }
        (role, RoleKind::PreCandidate | RoleKind::Candidate)
            if before.role != now.role || before.term < now.term =>
        {
            match (message, waited) {
                (Some(message), _) => format!("{:?} asks {id:?} to take over", message.from),
                (None, Some(time)) if role == RoleKind::Follower => {
                    format!("{id:?} has not heard from a leader for {time}, its election timeout")
                }
                (None, Some(time)) => {
                    format!("{id:?} has not won within {time}, its election timeout")
                }
                (None, None) => "the script starts this election".to_owned(),
            }
        }
        _ => return None,
    };

    let mut conditions = vec![(text, true)];
    if now.role == Some(RoleKind::PreCandidate) {
        let (term, next) = (now.term, now.term + 1);
        let asks =
            format!("this is a pre-vote: {id:?} only asks who would vote for it in term {next}");
        let stays =
            format!("{id:?} stays in term {term}, so it disturbs no leader if it can't win");
        conditions.extend([(asks, true), (stays, true)]);
        return Reason::new("pre-vote-changes-nothing", conditions);
    }
    if (before.role, now.role) == (Some(RoleKind::PreCandidate), Some(RoleKind::Candidate)) {
        conditions.push(("the pre-vote is won, so the real election begins".to_owned(), true));
    }
    Some(Reason::of(None, conditions))
}

/// Explains why a server can send a vote or an acknowledgement after its disk has finished.
fn promise(id: NodeId, message: &Message) -> Option<Reason> {
    let (rule, what) = match &message.body {
        Body::RequestVoteReply { pre: false, granted: true, .. } => {
            ("vote-after-write", format!("its vote for {:?}", message.to))
        }
        Body::AppendEntriesReply(AppendReply::Accepted { index: index @ 1.., .. }) => {
            ("ack-after-write", format!("all entries up to {index}"))
        }
        _ => return None,
    };
    Reason::new(rule, vec![(format!("{id:?} has {what} on disk"), true)])
}

/// Explains whether a leader can answer a read.
fn read(id: NodeId, before: &ServerView, now: &ServerView) -> Option<Reason> {
    let condition = (format!("a majority confirms that {id:?} leads"), now.reads < before.reads);
    Reason::new("reads-take-a-quorum", vec![condition]).filter(|_| now.reads != before.reads)
}

fn vote(
    id: NodeId,
    before: &ServerView,
    now: &ServerView,
    message: &Message,
    pre: bool,
    last: LogId,
) -> Option<Reason> {
    let from = message.from;
    let own = before.log.last_id();
    let is_free = now.vote.is_none_or(|vote| vote == from);
    let log = format!(
        "{from:?}'s log ends with entry {}, {id:?}'s with entry {}",
        place(last),
        place(own)
    );
    let refuses = |reason: Option<Reason>| {
        reason.map(|reason| reason.decides(Weight::Vote, format!("does not vote for {from:?}")))
    };
    if pre {
        return Some(pre_vote(id, now, message, (log, last >= own)));
    }
    if (now.term, now.vote) == (message.term, Some(from)) {
        let free = format!("{id:?} has voted for no other server in term {}", message.term);
        let mut conditions = vec![(free, true), (log, true)];
        if (now.promised.term, now.promised.vote) != (now.term, now.vote) {
            conditions.push((format!("the vote is on disk, so that {id:?} can reply"), false));
        }
        let rule = if last < own {
            Some("up-to-date") // It was broken.
        } else {
            (last.index < own.index).then_some("up-to-date-by-term-first")
        };
        return Some(Reason::of(rule, conditions));
    }
    if now.term < message.term {
        let heard = format!("{id:?} has heard from its leader within the election timeout");
        return refuses(Reason::new("lease", vec![(heard, true)]));
    }
    if !is_free {
        let whom = if now.vote == Some(id) { "itself".to_owned() } else { names(now.vote) };
        let vote = format!("{id:?} has voted for {whom} in term {}", now.term);
        return refuses(Reason::new("one-vote-a-term", vec![(vote, false)]));
    }
    (last < own).then(|| refuses(Reason::new("up-to-date", vec![(log, false)]))).flatten()
}

/// Explains the reply to a pre-vote. `log` says whether the sender's log is up to date.
fn pre_vote(id: NodeId, now: &ServerView, message: &Message, log: (String, bool)) -> Reason {
    let from = message.from;
    let is_up_to_date = log.1;
    let unchanged = format!("this is only a pre-vote: {id:?} stays in term {}", now.term);
    let conditions = vec![log, (format!("{unchanged}, and promises nothing"), true)];

    // A server that has a leader or is in that term already may refuse for other reasons.
    let is_free = now.leader.is_none() && message.term > now.term;
    let reason = Reason::of(is_free.then_some("pre-vote-request-changes-no-term"), conditions);
    match (is_up_to_date, is_free) {
        (false, _) => reason.decides(Weight::Vote, format!("would not vote for {from:?}")),
        (true, true) => reason.decides(Weight::Vote, format!("would vote for {from:?}")),
        (true, false) => reason,
    }
}

fn append(
    id: NodeId,
    before: &ServerView,
    now: &ServerView,
    from: NodeId,
    prev: LogId,
) -> Option<Reason> {
    let own = now.log.term_at(prev.index);
    if prev.index > now.log.compacted.index && own != Some(prev.term) {
        let has = own.map_or("no such entry".to_owned(), |term| format!("one from term {term}"));
        let text = format!("the entry before must be {}, but {id:?} has {has}", place(prev));
        let reason = Reason::new("consistency-check", vec![(text, false)]);
        return reason
            .map(|reason| reason.decides(Weight::Log, format!("rejects the entries of {from:?}")));
    }
    let index = before.log.replaced_by(&now.log)?;
    let (old, new) = (before.log.term_at(index)?, now.log.term_at(index)?);
    let text = format!("entry {index} is from term {old} here, and from term {new} on {from:?}");
    Reason::new("conflicts-are-replaced", vec![(text, true)])
}

/// Explains which entries a leader commits, or why it doesn't, even though a majority has them.
fn commit(id: NodeId, before: &ServerView, now: &ServerView) -> Option<Reason> {
    now.role.filter(|role| *role == RoleKind::Leader)?;
    let index = now.reached;
    let has = now.matched.iter().filter(|(_, matched)| *matched >= index).map(|(id, _)| *id);
    let majority = (format!("{} have entry {index} on disk: a majority", names(has)), true);
    let term = now.log.term_at(index)?;
    let own = if term == now.term {
        (format!("entry {index} is from the present term, {term}"), true)
    } else {
        (format!("entry {index} is from term {term}, but {id:?} leads term {}", now.term), false)
    };
    if now.commit > before.commit {
        return Reason::new("commit-by-majority", vec![majority, own]);
    }
    if index <= now.commit || index == before.reached || term == now.term {
        return None;
    }
    let what = entries(now.commit + 1, index);
    let reason = Reason::new("commit-own-term-only", vec![majority, own])?;
    Some(
        reason
            .decides(Weight::Commit, format!("does not commit {what}, although a majority has it")),
    )
}

pub(super) fn place(id: LogId) -> String {
    format!("{} from term {}", id.index, id.term)
}

fn names(ids: impl IntoIterator<Item = NodeId>) -> String {
    list(&ids.into_iter().map(|id| format!("{id:?}")).collect::<Vec<_>>())
}
