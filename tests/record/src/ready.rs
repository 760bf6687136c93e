//! Describes the contents of a `Ready`, part by part.

use raft::{
    AppendReply, Body, Entries, HardState, Index, Inspect, Message, NodeId, Ready, SoftState, Write,
};

use super::words::{self, list};

/// Returns the store of a peer.
type StoreOf<'a> = &'a dyn Fn(NodeId) -> NodeId;

/// The parts of a `Ready`. A store hands them out in a type of its own.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ReadyParts<'a> {
    pub messages: Vec<&'a Message>,
    pub write: Option<&'a Write>,
    pub apply: Option<&'a Entries>,
    /// The index that each confirmed read must observe.
    pub reads: Vec<Index>,
    pub role: Option<SoftState>,
}

impl<'a> ReadyParts<'a> {
    pub(super) fn of(ready: &'a Ready) -> ReadyParts<'a> {
        ReadyParts {
            messages: ready.messages.iter().collect(),
            write: ready.write.as_ref(),
            apply: ready.apply.as_ref().map(raft::Apply::entries),
            reads: ready.reads.iter().map(|read| read.index).collect(),
            role: ready.soft_state,
        }
    }

    /// Returns the name and the contents of each part that isn't empty. `handed` is the hard state
    /// of the server's previous write.
    pub(super) fn describe(
        &self,
        id: NodeId,
        handed: HardState,
        store: StoreOf<'_>,
    ) -> Vec<(&'static str, String)> {
        let messages = self.messages.iter().map(|message| (name(message), store(message.to)));
        let parts = [
            ("messages", addressed(id, messages)),
            ("write", self.write.map(|it| write(id, it, handed, store)).unwrap_or_default()),
            ("apply", self.apply.map(entries).unwrap_or_default()),
            ("reads", reads(&self.reads)),
            (
                "role",
                self.role
                    .map(|it| role(id, SoftState { leader: it.leader.map(store), ..it }))
                    .unwrap_or_default(),
            ),
        ];
        parts.into_iter().filter(|(_, text)| !text.is_empty()).collect()
    }
}

pub(super) fn hard_state(write: &Write, store: StoreOf<'_>) -> Option<HardState> {
    write.hard_state().map(|state| HardState { vote: state.vote.map(store), ..state })
}

fn write(id: NodeId, write: &Write, handed: HardState, store: StoreOf<'_>) -> String {
    let mut data = Vec::new();
    data.extend(
        write.snapshot().map(|it| format!("a snapshot up to entry {}", it.meta.last.index)),
    );
    data.extend(Some(entries(write.entries())).filter(|text| !text.is_empty()));

    let HardState { term, vote, commit } = hard_state(write, store).unwrap_or(handed);
    if term != handed.term {
        data.push(format!("term {term}"));
    }
    if (term, vote) != (handed.term, handed.vote) {
        data.extend(vote.map(|candidate| format!("the vote for {candidate:?}")));
    }
    if commit != handed.commit {
        data.push(format!("commit index {commit}"));
    }

    let mut promises = Vec::new();
    write.inspect(|part| {
        if let Inspect::Promise(message) = part {
            promises.push((name(message), store(message.to)));
        }
    });

    let mut text = if data.is_empty() { "nothing new".to_owned() } else { list(&data) };
    if !write.must_sync() {
        text += "; needs no sync";
    }
    if !promises.is_empty() {
        text += &format!("; holds back {}", addressed(id, promises.into_iter()));
    }
    text
}

/// Names a message, and says what a reply is about. A store's `Ready` can send the reply that the
/// last sync has released while it holds back the next one, and the two must not read the same.
fn name(message: &Message) -> String {
    let kind = words::kind(&message.body);
    match &message.body {
        Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) if *index > 0 => {
            format!("{kind} up to entry {index}")
        }
        Body::AppendEntriesReply(AppendReply::Rejected { prev, .. }) => {
            format!("{kind} at entry {prev}")
        }
        Body::RequestVoteReply { .. } => format!("{kind} in term {}", message.term),
        _ => kind.to_owned(),
    }
}

/// Describes messages by their names and receivers, e.g. "a heartbeat for n2 and n3".
fn addressed(id: NodeId, messages: impl Iterator<Item = (String, NodeId)>) -> String {
    let named = |to: NodeId| if to == id { "itself".to_owned() } else { format!("{to:?}") };
    let kinds = words::by_kind(messages.map(|(kind, to)| (kind, named(to))));
    let kinds = kinds.iter().map(|(kind, to)| format!("{} for {}", words::a(kind), list(to)));
    kinds.collect::<Vec<_>>().join(", ")
}

fn entries(entries: &Entries) -> String {
    let (Some(first), Some(last)) = (entries.iter().next(), entries.last()) else {
        return String::new();
    };

    let indexes = words::entries(first.id.index, last.index);
    match first.id.term {
        term if term == last.term => format!("{indexes} from term {term}"),
        term => format!("{indexes} from terms {term} to {}", last.term),
    }
}

fn reads(indexes: &[Index]) -> String {
    match (indexes.len(), indexes.iter().max()) {
        (_, None) => String::new(),
        (1, Some(index)) => format!("a confirmed read, which must see entry {index}"),
        (count, Some(index)) => format!("{count} confirmed reads, up to entry {index}"),
    }
}

fn role(id: NodeId, state: SoftState) -> String {
    match state.leader.filter(|leader| *leader != id) {
        Some(leader) => format!("{} of {leader:?}", state.role),
        None => state.role.to_string(),
    }
}
