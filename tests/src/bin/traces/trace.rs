//! The format that `Traceetcdraft.tla` reads: one JSON object per line, with the name of an action,
//! the state of the server that takes it, and possibly a message under etcd's names.

use raft::{AppendReply, Body, Index, LogId, Message, NodeId, RawNode, RoleKind, Term};

pub(crate) const VOTERS: [u64; 3] = [1, 2, 3];

/// The part of a server's state that the specification compares with its own.
#[derive(Clone, Copy)]
pub(crate) struct State {
    pub(crate) id: NodeId,
    pub(crate) role: RoleKind,
    pub(crate) term: Term,
    pub(crate) vote: Option<NodeId>,
    /// The index of the last entry.
    pub(crate) last: Index,
    pub(crate) commit: Index,
}

impl State {
    pub(crate) fn of(node: &RawNode) -> State {
        State {
            id: node.id(),
            role: node.role(),
            term: node.term(),
            vote: node.hard_state().vote,
            last: node.last().index,
            commit: node.commit(),
        }
    }
}

#[derive(Default)]
pub(crate) struct Trace {
    lines: Vec<String>,
}

impl Trace {
    /// Records an action, with the state after it.
    pub(crate) fn event(&mut self, name: &str, after: State) {
        self.push(name, after, "");
    }

    pub(crate) fn send(&mut self, state: State, message: &Described) {
        self.push(&format!("Send{}", message.class), state, &message.json);
    }

    /// Records that a message arrives, with the state *before* it is processed.
    pub(crate) fn receive(&mut self, before: State, message: &Described) {
        self.push(&format!("Receive{}", message.class), before, &message.json);
    }

    pub(crate) fn into_text(self) -> String {
        self.lines.concat()
    }

    fn push(&mut self, name: &str, state: State, message: &str) {
        let State { id, role, term, vote, last, commit } = state;
        let (id, vote) = (id.get(), vote.map_or(0, NodeId::get));
        let voters = VOTERS.map(|id| format!(r#""{id}""#)).join(",");
        let event = [
            format!(r#""name":"{name}","nid":"{id}","role":"State{role:?}""#),
            format!(r#""state":{{"term":{term},"vote":"{vote}","commit":{commit}}}"#),
            format!(r#""log":{last},"conf":[[{voters}],[]]{message}"#),
        ];
        let event = event.join(",");

        // etcd's `validate.sh` sorts the lines by their second field, where its own logs have the
        // time. The line number keeps ours in order.
        let line = self.lines.len() + 1;
        self.lines
            .push(format!(r#"{{"tag":"trace","line":"{line:06}","event":{{{event}}}}}"#) + "\n");
    }
}

/// A message in the specification's terms.
pub(crate) struct Described {
    /// One of its four classes of messages.
    class: &'static str,
    /// The field `msg` of an event, with a leading comma.
    json: String,
}

impl Described {
    /// Describes a message, given the state in which its sender sends it.
    pub(crate) fn new(message: &Message, sender: State) -> Described {
        let (mut at, mut count, mut committed, mut reject) = (LogId::ZERO, 0, 0, false);
        let (class, kind) = match &message.body {
            Body::RequestVote { pre: false, last, .. } => {
                at = *last;
                ("RequestVoteRequest", "MsgVote")
            }
            Body::RequestVoteReply { pre: false, granted, .. } => {
                reject = !granted;
                ("RequestVoteResponse", "MsgVoteResp")
            }
            Body::AppendEntries { prev, entries, commit } => {
                at = *prev;
                count = entries.len() as u64;
                committed = capped(*commit, prev.index + count, sender);
                ("AppendEntriesRequest", "MsgApp")
            }
            Body::AppendEntriesReply(reply) => {
                match reply {
                    AppendReply::Accepted { index, .. } => at.index = *index,
                    AppendReply::Rejected { .. } => reject = true,
                }
                ("AppendEntriesResponse", "MsgAppResp")
            }
            Body::Heartbeat { commit, .. } => {
                committed = *commit;
                ("AppendEntriesRequest", "MsgHeartbeat")
            }
            Body::HeartbeatReply { .. } => ("AppendEntriesResponse", "MsgHeartbeatResp"),
            other => panic!("no step of a run should cause {other:?}"),
        };

        let (from, to, term) = (message.from.get(), message.to.get(), message.term);
        let fields = [
            format!(r#""type":"{kind}","term":{term},"from":"{from}","to":"{to}""#),
            format!(r#""logTerm":{},"index":{},"entries":{count}"#, at.term, at.index),
            format!(r#""commit":{committed},"reject":{reject}"#),
        ];
        Described { class, json: format!(r#","msg":{{{}}}"#, fields.join(",")) }
    }
}

/// Returns the commit index to show for an append that ends at `last`.
///
/// Concession: in the specification, the leader caps the commit index at the last entry that it
/// sends. As in Figure 2 and etcd's code, the core leaves that to the follower. The follower still
/// gets the original message, so its cap is checked. A value other than the leader's commit index
/// is a bug, and is shown as it is.
fn capped(commit: Index, last: Index, leader: State) -> Index {
    if commit == leader.commit { commit.min(last) } else { commit }
}
