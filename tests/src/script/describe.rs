//! etcd's notation for messages, entries and states, but with the paper's names for messages.
//!
//! ```text
//! 1->2 AppendEntries Term:1 Log:1/10 Commit:10 Entries:[1/11 EntryNormal ""]
//! └────┴──────┬──────┴────────────┘└ only if not empty
//!             └ from, to, kind, term, term and index of a position
//! ```
//!
//! In etcd, all messages have the same type, and so does an [`EtcdMessage`]. Ids are in hexadecimal
//! for messages and configurations, and in decimal everywhere else.

use std::fmt::{self, Write as _};

use raft::progress::{Flow, Progress, Window};
use raft::{
    AppendReply, Body, ConfState, Entry, EntryKind, EntryRef, HardState, Index, LogId, Message,
    NodeId, RoleKind, SnapshotMeta, SoftState, Term,
};
use raft::{ConfChange, ConfChangeKind};

use super::golang::quote;
use crate::filter;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Node(NodeId),
    AppendThread,
    ApplyThread,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Node(id) => write!(f, "{:x}", id.get()),
            Target::AppendThread => f.write_str("AppendThread"),
            Target::ApplyThread => f.write_str("ApplyThread"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageType(&'static str);

impl MessageType {
    /// All kinds, and their names in etcd.
    const NAMES: [(&'static str, &'static str); 18] = [
        ("Propose", "MsgProp"),
        ("AppendEntries", "MsgApp"),
        ("AppendEntriesReply", "MsgAppResp"),
        ("RequestVote", "MsgVote"),
        ("RequestVoteReply", "MsgVoteResp"),
        ("InstallSnapshot", "MsgSnap"),
        ("Heartbeat", "MsgHeartbeat"),
        ("HeartbeatReply", "MsgHeartbeatResp"),
        ("TransferLeader", "MsgTransferLeader"),
        ("TimeoutNow", "MsgTimeoutNow"),
        ("ReadIndex", "MsgReadIndex"),
        ("ReadIndexReply", "MsgReadIndexResp"),
        ("PreVote", "MsgPreVote"),
        ("PreVoteReply", "MsgPreVoteResp"),
        ("StorageAppend", "MsgStorageAppend"),
        ("StorageAppendReply", "MsgStorageAppendResp"),
        ("StorageApply", "MsgStorageApply"),
        ("StorageApplyReply", "MsgStorageApplyResp"),
    ];

    /// Finds a kind by its name, either ours or etcd's.
    pub(super) fn named(name: &str) -> Option<MessageType> {
        let known =
            MessageType::NAMES.into_iter().find(|(own, etcd)| *own == name || *etcd == name);
        known.map(|(own, _)| MessageType(own))
    }

    pub(super) const STORAGE_APPEND: MessageType = MessageType("StorageAppend");
    pub(super) const STORAGE_APPEND_RESP: MessageType = MessageType("StorageAppendReply");
    pub(super) const STORAGE_APPLY: MessageType = MessageType("StorageApply");
    pub(super) const STORAGE_APPLY_RESP: MessageType = MessageType("StorageApplyReply");
}

/// Replaces the names of messages in an output with those from etcd.
pub(super) fn in_words_of_etcd(output: &str) -> String {
    let mut out = String::with_capacity(output.len());
    for (n, part) in output.split("->").enumerate() {
        // A message starts with its sender, its receiver and its kind.
        let mut words = part.splitn(3, ' ');
        let (to, kind) = (words.next().unwrap_or_default(), words.next());
        let known =
            kind.and_then(|kind| MessageType::NAMES.into_iter().find(|(own, _)| *own == kind));
        match (known.filter(|_| n > 0), words.next()) {
            (Some((_, etcd)), Some(rest)) => out += &format!("->{to} {etcd} {rest}"),
            _ => out += &format!("{}{part}", if n > 0 { "->" } else { "" }),
        }
    }
    out
}

/// A message as etcd prints it. Empty fields are left out, except for the term and position.
#[derive(Clone, Debug)]
pub(super) struct EtcdMessage {
    pub(super) from: Target,
    pub(super) to: Target,
    pub(super) kind: MessageType,
    pub(super) term: Term,
    pub(super) log: LogId,
    /// Set if the message is a rejection.
    pub(super) rejected: Option<Index>,
    pub(super) commit: Index,
    pub(super) vote: Option<NodeId>,
    /// These are already formatted.
    pub(super) entries: Vec<String>,
    pub(super) snapshot: Option<SnapshotMeta>,
    pub(super) responses: Vec<EtcdMessage>,
}

impl EtcdMessage {
    pub(super) fn new(from: Target, to: Target, kind: MessageType, term: Term) -> EtcdMessage {
        EtcdMessage {
            from,
            to,
            kind,
            term,
            log: LogId::ZERO,
            rejected: None,
            commit: 0,
            vote: None,
            entries: Vec::new(),
            snapshot: None,
            responses: Vec::new(),
        }
    }

    pub(super) fn of(message: &Message) -> EtcdMessage {
        let (from, to) = (Target::Node(message.from), Target::Node(message.to));
        let mut note = EtcdMessage::new(from, to, kind_of(&message.body), message.term);
        match &message.body {
            Body::RequestVote { last, commit, .. } => {
                note.log = *last;
                note.commit = commit.index;
            }
            Body::RequestVoteReply { granted, commit, .. } => {
                note.rejected = (!granted).then_some(0);
                note.commit = commit.index;
            }
            Body::AppendEntries { prev, entries, commit } => {
                note.log = *prev;
                note.commit = *commit;
                note.entries = entries.iter().map(describe_entry).collect();
            }
            Body::AppendEntriesReply(AppendReply::Accepted { index, commit }) => {
                note.log.index = *index;
                note.commit = *commit;
            }
            Body::AppendEntriesReply(AppendReply::Rejected { prev, hint }) => {
                note.log = LogId::new(hint.term, *prev);
                note.rejected = Some(hint.index);
            }
            Body::Heartbeat { commit, .. } => note.commit = *commit,
            Body::InstallSnapshot { snapshot } => note.snapshot = Some(snapshot.meta.clone()),
            Body::Propose { entries } => {
                note.entries = entries.iter().map(describe_unplaced).collect();
            }
            Body::ReadIndex { context } => {
                note.entries = vec![describe_unplaced(&Entry::normal(context.clone()))];
            }
            Body::ReadIndexReply { index, context } => {
                note.log.index = *index;
                note.entries = vec![describe_unplaced(&Entry::normal(context.clone()))];
            }
            Body::HeartbeatReply { commit, .. } => note.commit = *commit,
            Body::TimeoutNow | Body::TransferLeader => {}
        }
        note
    }

    /// Formats the message, with `indent` at the start of every line.
    pub(super) fn describe(&self, indent: &str) -> String {
        let mut out = format!(
            "{indent}{}->{} {} Term:{} Log:{}/{}",
            self.from, self.to, self.kind.0, self.term, self.log.term, self.log.index
        );
        let mut add = |text: fmt::Arguments<'_>| {
            out.write_fmt(text).expect("writing to a string does not fail");
        };
        if let Some(hint) = self.rejected {
            add(format_args!(" Rejected (Hint: {hint})"));
        }
        if self.commit != 0 {
            add(format_args!(" Commit:{}", self.commit));
        }
        if let Some(vote) = self.vote {
            add(format_args!(" Vote:{vote}"));
        }
        match self.entries.as_slice() {
            [] => {}
            [entry] => add(format_args!(" Entries:[{entry}]")),
            entries => {
                add(format_args!(" Entries:["));
                for entry in entries {
                    add(format_args!("\n{indent}  {entry}"));
                }
                add(format_args!("\n{indent}]"));
            }
        }
        if let Some(meta) = self.snapshot.as_ref().filter(|meta| meta.last.index != 0) {
            add(format_args!("\n{indent}  Snapshot: {}", describe_snapshot(meta)));
        }
        if !self.responses.is_empty() {
            add(format_args!(" Responses:["));
            for response in &self.responses {
                add(format_args!("\n{}", response.describe(&format!("{indent}  "))));
            }
            add(format_args!("\n{indent}]"));
        }
        out
    }
}

fn kind_of(body: &Body) -> MessageType {
    MessageType(match body {
        Body::RequestVote { pre: true, .. } => "PreVote",
        Body::RequestVoteReply { pre: true, .. } => "PreVoteReply",
        body => filter::name(body),
    })
}

/// Formats an entry as `TERM/INDEX TYPE payload`.
pub(super) fn describe_entry(entry: EntryRef<'_>) -> String {
    describe_at(entry.id, entry.entry)
}

/// Formats an entry that isn't part of a log yet.
fn describe_unplaced(entry: &Entry) -> String {
    describe_at(LogId::ZERO, entry)
}

fn describe_at(id: LogId, entry: &Entry) -> String {
    let (kind, payload) = match entry.kind {
        EntryKind::Normal => ("EntryNormal", quote(&entry.data)),
        EntryKind::ConfChange => ("EntryConfChange", describe_conf_change(entry)),
        EntryKind::ConfChangeV2 => ("EntryConfChangeV2", describe_conf_change(entry)),
    };
    let space = if payload.is_empty() { "" } else { " " };
    format!("{}/{} {kind}{space}{payload}", id.term, id.index)
}

/// Formats a membership change, e.g. `v1 l2 r3 u4`. If it can't be decoded, returns
/// the error message.
fn describe_conf_change(entry: &Entry) -> String {
    let change = match ConfChange::decode(&entry.data) {
        Ok(change) => change,
        Err(e) => return e.to_string(),
    };
    let tokens = change.changes.iter().map(|single| {
        let letter = match single.kind {
            ConfChangeKind::AddNode => 'v',
            ConfChangeKind::AddLearnerNode => 'l',
            ConfChangeKind::RemoveNode => 'r',
            ConfChangeKind::UpdateNode => 'u',
        };
        format!("{letter}{}", single.node)
    });
    tokens.collect::<Vec<String>>().join(" ")
}

pub(super) fn describe_hard_state(state: &HardState) -> String {
    let vote = state.vote.map_or(String::new(), |vote| format!(" Vote:{vote}"));
    format!("Term:{}{vote} Commit:{}", state.term, state.commit)
}

pub(super) fn describe_soft_state(state: &SoftState) -> String {
    format!("Lead:{} State:{}", lead(state.leader), state_name(state.role))
}

/// The id of the leader, or 0 if there is none.
pub(super) fn lead(leader: Option<NodeId>) -> u64 {
    leader.map_or(0, NodeId::get)
}

pub(super) fn state_name(role: RoleKind) -> &'static str {
    match role {
        RoleKind::Follower => "StateFollower",
        RoleKind::PreCandidate => "StatePreCandidate",
        RoleKind::Candidate => "StateCandidate",
        RoleKind::Leader => "StateLeader",
    }
}

pub(super) fn describe_snapshot(meta: &SnapshotMeta) -> String {
    let state = describe_conf_state(&meta.conf_state);
    format!("Index:{} Term:{} ConfState:{state}", meta.last.index, meta.last.term)
}

fn describe_conf_state(state: &ConfState) -> String {
    let list = |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ");
    format!(
        "Voters:[{}] VotersOutgoing:[{}] Learners:[{}] LearnersNext:[{}] AutoLeave:{}",
        list(&state.voters),
        list(&state.voters_outgoing),
        list(&state.learners),
        list(&state.learners_next),
        state.auto_leave
    )
}

pub(super) fn progress_lines<'a>(
    all: impl IntoIterator<Item = (NodeId, &'a Progress)>,
    window: Window,
) -> String {
    let line = |(id, progress)| format!("{id}: {}\n", describe_progress(progress, window));
    all.into_iter().map(line).collect()
}

fn describe_progress(progress: &Progress, window: Window) -> String {
    let (state, pending) = match progress.flow {
        Flow::Probe => ("StateProbe", 0),
        Flow::Replicate { .. } => ("StateReplicate", 0),
        Flow::Snapshot { pending } => ("StateSnapshot", pending),
    };
    let mut out = format!("{state} match={} next={}", progress.matched, progress.next);
    if progress.is_learner {
        out.push_str(" learner");
    }
    if progress.is_paused() {
        out.push_str(" paused");
    }
    if pending > 0 {
        out.push_str(&format!(" pendingSnap={pending}"));
    }
    if !progress.recent_active {
        out.push_str(" inactive");
    }
    if let Some(inflights) = progress.inflights().filter(|inflights| inflights.count() > 0) {
        out.push_str(&format!(" inflight={}", inflights.count()));
        if inflights.is_full(window) {
            out.push_str("[full]");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use raft::{ConfChangeSingle, Transition};
    use raft::{Entries, Run, Snapshot};

    use super::*;

    fn id(n: u64) -> NodeId {
        NodeId::new(n).unwrap()
    }

    fn described(body: Body) -> String {
        EtcdMessage::of(&Message { from: id(10), to: id(11), term: 3, body }).describe("")
    }

    fn entries(data: &[&'static str]) -> Entries {
        let entries: Vec<Entry> = data.iter().map(|&d| Entry::normal(d.into())).collect();
        Run::new(3, 7, entries).map(Entries::from).unwrap_or_default()
    }

    /// etcd: TestDescribeEntry, and whole messages around entries.
    #[test]
    fn messages_show_only_their_content() {
        let append = |data| Body::AppendEntries {
            prev: LogId::new(2, 6),
            entries: entries(data),
            commit: 5,
        };
        let rejected = AppendReply::Rejected { prev: 6, hint: LogId::new(1, 4) };
        let cases = [
            (append(&[]), "AppendEntries Term:3 Log:2/6 Commit:5"),
            (
                append(&["x"]),
                "AppendEntries Term:3 Log:2/6 Commit:5 Entries:[3/7 EntryNormal \"x\"]",
            ),
            (
                append(&["x", ""]),
                "AppendEntries Term:3 Log:2/6 Commit:5 Entries:[\n  3/7 EntryNormal \"x\"\n  \
                 3/8 EntryNormal \"\"\n]",
            ),
            (
                Body::AppendEntriesReply(rejected),
                "AppendEntriesReply Term:3 Log:1/6 Rejected (Hint: 4)",
            ),
            (
                Body::RequestVoteReply { pre: true, granted: false, commit: LogId::ZERO },
                "PreVoteReply Term:3 Log:0/0 Rejected (Hint: 0)",
            ),
            (Body::Heartbeat { commit: 0, read: 9 }, "Heartbeat Term:3 Log:0/0"),
            (
                Body::InstallSnapshot { snapshot: Box::new(Snapshot::default()) },
                "InstallSnapshot Term:3 Log:0/0",
            ),
        ];
        for (body, expected) in cases {
            assert_eq!(described(body), format!("a->b {expected}"));
        }
    }

    #[test]
    fn requests_to_storage_threads_nest_their_responses() {
        let node = Target::Node(id(1));
        let mut request =
            EtcdMessage::new(node, Target::AppendThread, MessageType::STORAGE_APPEND, 2);
        request.vote = NodeId::new(17);
        request.commit = 4;
        let mut snapshot = SnapshotMeta { last: LogId::new(2, 9), ..SnapshotMeta::default() };
        snapshot.conf_state = ConfState::of_voters([id(10), id(2)]);
        request.snapshot = Some(snapshot);
        let mut response =
            EtcdMessage::new(Target::AppendThread, node, MessageType::STORAGE_APPEND_RESP, 2);
        response.entries = vec!["a".to_owned(), "b".to_owned()];
        request.responses = vec![response];
        let expected = "  1->AppendThread StorageAppend Term:2 Log:0/0 Commit:4 Vote:17
    Snapshot: Index:9 Term:2 ConfState:Voters:[10 2] VotersOutgoing:[] Learners:[] \
                        LearnersNext:[] AutoLeave:false Responses:[
    AppendThread->1 StorageAppendReply Term:2 Log:0/0 Entries:[
      a
      b
    ]
  ]";
        assert_eq!(request.describe("  "), expected);
    }

    #[test]
    fn entries_show_their_payload_if_there_is_any() {
        let single = |kind, n| ConfChangeSingle { kind, node: id(n) };
        let change = ConfChange {
            transition: Transition::JointExplicit,
            changes: vec![
                single(ConfChangeKind::AddNode, 1),
                single(ConfChangeKind::AddLearnerNode, 2),
                single(ConfChangeKind::RemoveNode, 30),
                single(ConfChangeKind::UpdateNode, 4),
            ],
            ..ConfChange::default()
        };
        let cases = [
            (EntryKind::ConfChangeV2, change.encode(), "EntryConfChangeV2 v1 l2 r30 u4"),
            (EntryKind::ConfChangeV2, ConfChange::default().encode(), "EntryConfChangeV2"),
            (EntryKind::ConfChange, "x".into(), "EntryConfChange not a configuration change"),
            (EntryKind::Normal, "\"\n".into(), "EntryNormal \"\\\"\\n\""),
        ];
        for (kind, data, expected) in cases {
            assert_eq!(describe_unplaced(&Entry { kind, data }), format!("0/0 {expected}"));
        }
    }

    #[test]
    fn hard_states_omit_a_missing_vote() {
        let state = HardState { term: 2, vote: None, commit: 0 };
        assert_eq!(describe_hard_state(&state), "Term:2 Commit:0");
        let state = HardState { vote: NodeId::new(10), ..state };
        assert_eq!(describe_hard_state(&state), "Term:2 Vote:10 Commit:0");
        let state = SoftState { leader: None, role: RoleKind::PreCandidate };
        assert_eq!(describe_soft_state(&state), "Lead:0 State:StatePreCandidate");
    }

    /// etcd: TestProgressString.
    #[test]
    fn progress_shows_everything_at_once() {
        let window = Window { appends_max: 1, bytes_max: u64::MAX };
        let mut progress = Progress::new(4, true);
        assert_eq!(
            describe_progress(&progress, window),
            "StateProbe match=0 next=4 learner inactive"
        );
        progress.recent_active = true;
        progress.become_replicate();
        if let Flow::Replicate { inflights } = &mut progress.flow {
            inflights.add(window, 4, 1);
        }
        progress.paused = true;
        assert_eq!(
            describe_progress(&progress, window),
            "StateReplicate match=0 next=1 learner paused inflight=1[full]"
        );
        progress.become_snapshot(9);
        assert_eq!(
            describe_progress(&progress, window),
            "StateSnapshot match=0 next=10 learner paused pendingSnap=9"
        );
    }

    #[test]
    fn kinds_are_known_by_name() {
        assert_eq!(MessageType::named("MsgStorageApply"), Some(MessageType::STORAGE_APPLY));
        assert_eq!(MessageType::named("msgapp"), None);
        let line =
            "held: 1->2 AppendEntries Term:1 Entries:[1/2 EntryNormal \"->b AppendEntries\"]\n";
        let etcd = in_words_of_etcd(&line.repeat(2));
        assert_eq!(etcd, line.replace("2 AppendEntries", "2 MsgApp").repeat(2));
        for kind in [
            MessageType::STORAGE_APPEND,
            MessageType::STORAGE_APPEND_RESP,
            MessageType::STORAGE_APPLY_RESP,
        ] {
            assert_eq!(MessageType::named(kind.0), Some(kind));
        }
    }
}
