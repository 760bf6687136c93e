//! A `Ready` in etcd's notation.
//!
//! etcd supports two kinds of storage. With asynchronous storage, writes and applies are requests
//! to two threads, and contain the responses to send afterwards. These are the messages sealed in a
//! [`Write`]. With synchronous storage, writes and applies are part of the `Ready`, and promises
//! are printed along with its messages.

use raft::{Apply, HardState, Inspect, NodeId, ReadState, Ready, Write};

use super::describe::{
    EtcdMessage, MessageType, Target, describe_entry, describe_hard_state, describe_snapshot,
    describe_soft_state,
};

/// Returns a write's hard state unless it repeats the one `before`, which etcd never does.
fn changed_hard_state(write: &Write, before: HardState) -> Option<HardState> {
    write.hard_state().filter(|state| *state != before)
}

/// A write as etcd's request to the append thread.
pub(super) fn append_note(id: NodeId, write: &Write, before: HardState) -> EtcdMessage {
    let id = Target::Node(id);
    let mut note = EtcdMessage::new(id, Target::AppendThread, MessageType::STORAGE_APPEND, 0);
    if let Some(state) = changed_hard_state(write, before) {
        (note.term, note.vote, note.commit) = (state.term, state.vote, state.commit);
    }
    note.entries = write.entries().iter().map(describe_entry).collect();
    note.snapshot = write.snapshot().map(|snapshot| snapshot.meta.clone());
    write.inspect(|report| {
        note.responses.push(match report {
            Inspect::Promise(message) => EtcdMessage::of(message),
            Inspect::Stable(stable) => {
                let kind = MessageType::STORAGE_APPEND_RESP;
                let mut response = EtcdMessage::new(Target::AppendThread, id, kind, stable.term);
                response.log = stable.last.unwrap_or_default();
                response.snapshot = stable.snapshot.as_deref().cloned();
                response
            }
        });
    });
    note
}

/// An apply as etcd's request to the apply thread.
pub(super) fn apply_note(id: NodeId, apply: &Apply) -> EtcdMessage {
    let id = Target::Node(id);
    let mut note = EtcdMessage::new(id, Target::ApplyThread, MessageType::STORAGE_APPLY, 0);
    note.entries = apply.entries().iter().map(describe_entry).collect();
    let mut response =
        EtcdMessage::new(Target::ApplyThread, id, MessageType::STORAGE_APPLY_RESP, 0);
    response.entries.clone_from(&note.entries);
    note.responses.push(response);
    note
}

/// A `Ready`, and what else is needed to print it.
pub(super) struct Shown<'a> {
    pub(super) id: NodeId,
    pub(super) is_async: bool,
    /// The previous hard state.
    pub(super) before: HardState,
    pub(super) append: Option<&'a EtcdMessage>,
    pub(super) apply: Option<&'a EtcdMessage>,
}

impl Shown<'_> {
    /// Prints the entire `Ready`.
    pub(super) fn describe(&self, ready: &Ready) -> String {
        let mut text = Lines::default();
        if let Some(state) = &ready.soft_state {
            text.line(&describe_soft_state(state));
        }
        let state = ready.write.as_ref().and_then(|write| changed_hard_state(write, self.before));
        if let Some(state) = state.filter(|state| !state.is_empty()) {
            text.line(&format!("HardState {}", describe_hard_state(&state)));
        }
        if !ready.reads.is_empty() {
            let reads: Vec<String> = ready.reads.iter().map(describe_read).collect();
            text.line(&format!("ReadStates [{}]", reads.join(" ")));
        }
        text.section("Entries:", self.append.map_or(&[], |note| &note.entries));
        if let Some(meta) = self.append.and_then(|note| note.snapshot.as_ref()) {
            text.line(&format!("Snapshot {}", describe_snapshot(meta)));
        }
        text.section("CommittedEntries:", self.apply.map_or(&[], |note| &note.entries));
        text.section("Messages:", &self.messages(ready));
        if text.0.is_empty() {
            return "<empty Ready>".to_owned();
        }
        format!("Ready MustSync={}:\n{}", self.must_sync(state), text.0)
    }

    fn messages(&self, ready: &Ready) -> Vec<String> {
        let describe = |note: &EtcdMessage| note.describe("");
        let mut messages: Vec<String> =
            ready.messages.iter().map(|message| describe(&EtcdMessage::of(message))).collect();
        if self.is_async {
            messages.extend(self.append.map(describe));
            messages.extend(self.apply.map(describe));
        } else if let Some(append) = self.append {
            let own = Target::Node(self.id);
            messages.extend(append.responses.iter().filter(|note| note.to != own).map(describe));
        }
        messages
    }

    /// Returns true if etcd requires a sync, as for entries, terms and votes. Here, snapshots
    /// need one, too.
    fn must_sync(&self, state: Option<HardState>) -> bool {
        let has_entries = self.append.is_some_and(|note| !note.entries.is_empty());
        let before = (self.before.term, self.before.vote);
        has_entries || state.is_some_and(|state| (state.term, state.vote) != before)
    }
}

fn describe_read(read: &ReadState) -> String {
    let context: Vec<String> = read.context.iter().map(ToString::to_string).collect();
    format!("{{{} [{}]}}", read.index, context.join(" "))
}

/// Text, line by line.
#[derive(Default)]
struct Lines(String);

impl Lines {
    fn line(&mut self, line: &str) {
        self.0.push_str(line);
        self.0.push('\n');
    }

    /// Appends a title and its lines, if there are any.
    fn section(&mut self, title: &str, lines: &[String]) {
        if !lines.is_empty() {
            self.line(title);
            lines.iter().for_each(|line| self.line(line));
        }
    }
}
