//! Records a run of the Raft implementation, event by event and with the reason for each decision.
//!
//! ```text
//! script    ─► servers ─┐
//!                        ├──(messages, state after each event)──► Recorder ─► data ─► page
//! simulator ─► stores ──┘
//! ```
//!
//! A [`Recorder`] has no influence on the run. [`page`] shows its data.
//!
//! | file | what it does |
//! |---|---|
//! | [`view`] | captures the state of a server, both in memory and on disk |
//! | `details` | adds nextIndex and the waiting proposals to that state |
//! | `keys` | adds the keys of the state machine |
//! | `ready` | describes the contents of a `Ready` |
//! | `regions` | follows the range and the members of each region, and where its replicas are |
//! | `clients` | follows each request from its proposal to its answer |
//! | `answers` | finds the reason for each answer |
//! | `explain` | finds the reason for each decision: the rule, the code and the values involved |
//! | `foreign` | records another implementation of Raft |
//! | `harm` | finds two leaders in one term, and acknowledged writes that are lost |
//! | `news` | hands out what a recording has gained |
//! | `rules` | finds the lines of code that enforce a rule |
//! | `words` | describes messages and changes in plain English |
//! | [`page`] | puts recordings into the web page, whose files are in `../page` |

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "the harness uses it, not other projects"
)]

mod answers;
mod clients;
mod details;
mod explain;
mod foreign;
mod harm;
mod keys;
pub mod message_kind;
mod news;
pub mod page;
pub mod ready;
#[cfg(feature = "stores")]
mod regions;
#[cfg(feature = "rules")]
pub mod rules;
pub mod view;
pub mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::{Entry, EntryRef, Index, LogId, Message, NodeId, RawNode, Ready, RoleKind};
use serde_json::{Map, Value, json};

use crate::message_kind::MessageKind;
pub use answers::ClientAnswer;
pub use clients::LOCK;
use clients::Requests;
use details::Details;
pub use ready::ReadyParts;
use view::ServerView;
pub use words::describe_entry;
use words::{ServerAction, Weight};

/// Why a server does something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    Restart,
    /// A command or a tick. Only recorded if it changes something.
    Command,
    /// The server returns a `Ready`.
    Ready,
    /// A message arrives (with its number in the recording).
    Message(usize),
    /// One of the storage threads has finished its work.
    Storage,
}

/// A region's server on one store. Without regions, all servers are in region 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    region: u64,
    store: NodeId,
}

/// A run, event by event.
#[derive(Debug, Default)]
pub struct Recording {
    /// The current line of the script.
    line: usize,
    /// The line of the last event, so that we can leave it out if the next one has the same.
    shown_line: usize,
    events: Vec<Value>,
    messages: Vec<Value>,
    bodies: Vec<Message>,
    /// For each kind of message, its type in scripts.
    types: BTreeMap<&'static str, String>,
    /// The contents of each entry, by [`entry_name`].
    entries: BTreeMap<String, String>,
    /// All rules that were involved in a decision.
    rules: BTreeSet<&'static str>,
    /// The regions besides the first.
    regions: BTreeSet<u64>,
    /// The store of each peer of a region. The page calls a peer by the name of its store.
    stores: BTreeMap<(u64, NodeId), NodeId>,
    /// For each entry that commits a transaction, the region and the index of its locks.
    commits: BTreeMap<(u64, LogId), Vec<(u64, Index)>>,
    servers: BTreeMap<Replica, ServerView>,
    details: BTreeMap<Replica, Details>,
    follows_keys: bool,
    requests: Requests,
    /// Servers whose last event was a write.
    writers: BTreeSet<Replica>,
    /// Each server after the last event, as sent to the page.
    shown: BTreeMap<String, Map<String, Value>>,
    /// Messages to be sent with the next event of each region.
    sent: BTreeMap<u64, Vec<usize>>,
    /// Messages in flight.
    flying: Vec<usize>,
    next_message: usize,
    /// Messages from before the end of the gap (they come first in `messages`).
    kept: Vec<usize>,
    /// Simulated time in microseconds (scripts of the core only have ticks).
    time: Option<u64>,
    /// The ticks so far of the server that acts.
    ticks: Option<u64>,
    /// Everything that was done to a simulated cluster.
    script: Vec<String>,
    /// Events to leave out, counted from 0.
    gap: Range<usize>,
    messages_before_gap: usize,
    count: usize,
}

/// Records a run. All clones write to the same recording.
#[derive(Clone, Debug)]
pub struct Recorder {
    recording: Arc<Mutex<Recording>>,
    /// The region of the servers, messages and entries that this clone records.
    region: u64,
}

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder::without(0..0)
    }
}

impl Recorder {
    pub fn set_line(&self, line: usize) {
        self.recording.lock().line = line;
    }

    /// Creates a recorder that leaves out some of the events, counted from 0.
    pub fn without(gap: Range<usize>) -> Recorder {
        let recording = Recording { gap, ..Recording::default() };
        Recorder { recording: Arc::new(Mutex::new(recording)), region: 1 }
    }

    pub fn set_time(&self, time: u64) {
        self.recording.lock().time = Some(time);
    }

    /// Sets the ticks of the server that acts next.
    pub fn set_ticks(&self, ticks: u64) {
        self.recording.lock().ticks = Some(ticks);
    }

    /// Records a command that affects the entire cluster.
    pub fn command(&self, time: u64, text: &str) {
        let mut recording = self.recording.lock();
        recording.time = Some(time);
        recording.script.push(text.to_owned());
        recording.line = recording.script.len() + 1;
        recording.push(None, text, json!({}));
    }

    /// Records a violation.
    pub fn violated(&self, what: &str) {
        self.recording.lock().push(None, what, json!({ "violation": true }));
    }

    pub fn stopped(&self, id: NodeId, how: &str) {
        let mut recording = self.recording.lock();
        let mut stopped = Vec::new();
        for (replica, server) in recording.servers.iter_mut().filter(|(it, _)| it.store == id) {
            server.stop();
            stopped.push(*replica);
        }
        if stopped.is_empty() {
            return;
        }

        for replica in &stopped {
            recording.details.entry(*replica).and_modify(Details::stop);
        }
        let states = json!({ "states": recording.states(stopped) });
        recording.push(Some(id), &format!("{id:?} stops: {how}"), states);
    }

    /// Adds a message that is sent with the next event, and returns its number.
    pub fn sent(&self, message: &Message) -> usize {
        let mut recording = self.recording.lock();
        let text = words::message(message);
        let (from, to) = (message.from.get(), message.to.get());
        let (kind, sent) = (words::kind(&message.body), recording.events.len());
        recording.messages.push(json!({
            "from": from, "to": to, "term": message.term, "kind": kind, "text": text, "sent": sent,
            "region": (self.region != 1).then_some(self.region),
        }));
        recording.types.insert(kind, MessageKind::of(&message.body).name());
        recording.bodies.push(message.clone());
        let number = recording.take_off();
        recording.sent.entry(self.region).or_default().push(number);
        number
    }

    /// Adds a copy of a message, and returns its number.
    pub fn copied(&self, message: usize) -> usize {
        let mut recording = self.recording.lock();
        let at = recording.place(message);
        let (mut copy, body) = (recording.messages[at].clone(), recording.bodies[at].clone());
        // The original may have arrived already, or be lost.
        if let Some(fields) = copy.as_object_mut() {
            fields.retain(|name, _| name != "end" && name != "lost");
        }
        recording.messages.push(copy);
        recording.bodies.push(body);

        let number = recording.take_off();
        if let Some(sent) = recording.sent.values_mut().find(|sent| sent.contains(&message)) {
            sent.push(number);
        }
        number
    }

    /// Marks a message as lost.
    pub fn lost_at_once(&self, message: usize) {
        self.recording.lock().end(message)["lost"] = true.into();
    }

    /// Records that the network loses a message.
    pub fn lost(&self, message: usize) {
        self.lose(message, "");
    }

    /// Records that the receiver drops a message.
    pub fn lost_because(&self, message: usize, why: &str) {
        self.lose(message, &format!(": {why}"));
    }

    fn lose(&self, message: usize, why: &str) {
        let mut recording = self.recording.lock();
        let lost = recording.end(message);
        lost["lost"] = true.into();
        let text = words::lost(lost) + why;
        let place = recording.place(message);
        let region = recording.region_of(message);
        recording.push_in(region, None, &text, json!({ "message": place }));
    }

    /// Records a client's request to a server, or the response.
    pub fn client(&self, server: NodeId, text: &str, is_told: bool) {
        let client = if is_told { "told" } else { "asks" };
        self.recording.lock().push(Some(server), text, json!({ "client": client }));
    }

    /// Records a change in the network. `cuts` contains all directions in which messages are
    /// dropped from now on.
    pub fn network(&self, text: &str, cuts: &[(u64, u64)]) {
        self.recording.lock().push(None, text, json!({ "cuts": cuts }));
    }

    /// Adds a note that isn't about any particular server.
    pub fn note(&self, text: &str) {
        self.recording.lock().push(None, text, json!({}));
    }

    /// Marks the last event as an injected fault.
    pub fn mark_fault(&self) {
        let mut recording = self.recording.lock();
        let is_shown = !recording.gap.contains(&recording.count.wrapping_sub(1));
        if let Some(event) = recording.events.last_mut().filter(|_| is_shown) {
            event["fault"] = true.into();
        }
    }

    /// Records an injected fault that has no other event.
    pub fn fault(&self, text: &str) {
        self.recording.lock().push(None, text, json!({ "fault": true }));
    }

    /// Notes a server's nextIndex for each member, to be shown from its next [`Recorder::step`] on.
    /// Only a leader has any.
    pub fn set_next(&self, raw: &RawNode) {
        let progress = raw.status().progress;
        let mut recording = self.recording.lock();
        let store = |peer| recording.store_of(self.region, peer);
        let mut next: Vec<_> = progress.iter().map(|(id, pr)| (store(*id), pr.next)).collect();
        next.sort_unstable();

        let replica = self.replica(store(raw.id()));
        recording.details.entry(replica).or_default().set_next(next);
    }

    /// Notes the contents of a `Ready`, to be shown with the server's next [`Recorder::step`].
    pub fn ready(&self, id: NodeId, ready: &Ready) {
        self.ready_parts(id, &ReadyParts::of(ready));
    }

    /// Like [`Recorder::ready`], for callers that only see its parts. Several calls add up.
    pub fn ready_parts(&self, id: NodeId, parts: &ReadyParts<'_>) {
        let mut recording = self.recording.lock();
        let replica = self.replica(id);
        let store = |peer| recording.store_of(self.region, peer);
        let on_disk = recording.servers.get(&replica).map(|view| view.promised).unwrap_or_default();
        let handed = recording.details.get(&replica).and_then(|details| details.handed);
        let described = parts.describe(id, handed.unwrap_or(on_disk), &store);
        let handed = parts.write.and_then(|write| ready::hard_state(write, &store)).or(handed);

        let details = recording.details.entry(replica).or_default();
        details.ready.extend(described);
        details.handed = handed;
    }

    /// Records the contents of entries, as formatted by `describe`.
    pub fn entries<'a>(
        &self,
        entries: impl Iterator<Item = EntryRef<'a>>,
        describe: impl Fn(&Entry) -> String,
    ) {
        let mut recording = self.recording.lock();
        for entry in entries {
            let name = entry_name(self.region, entry.id);
            recording.entries.entry(name).or_insert_with(|| describe(entry.entry));
        }
    }

    /// Records all servers as they are at the start.
    pub fn started(&self, views: Vec<(NodeId, ServerView)>) {
        let mut recording = self.recording.lock();
        let text = match &views[..] {
            [(id, _)] => format!("{id:?} starts"),
            _ => format!("{} servers start", views.len()),
        };
        let ids: Vec<Replica> = views.iter().map(|(id, _)| self.replica(*id)).collect();
        recording.servers.extend(views.into_iter().map(|(id, view)| (self.replica(id), view)));
        let states = recording.states(ids);
        recording.push(None, &text, json!({ "states": states }));
    }

    /// Records an event, with the state of the server after it.
    pub fn step(&self, id: NodeId, input: Trigger, view: ServerView) {
        let mut recording = self.recording.lock();
        let replica = self.replica(id);
        let sent = recording.take_sent(self.region);
        let details = recording.details.entry(replica).or_default();
        details.handed = details.handed.filter(|_| input != Trigger::Restart);
        let ready_title = details.ready_title();
        let ready = std::mem::take(&mut details.ready);
        let changes = std::mem::take(&mut details.changes);
        let is_empty = details.range.as_ref().is_some_and(|range| range.version == 0);
        let has_news = !(sent.is_empty() && ready.is_empty() && changes.is_empty());
        let is_unchanged =
            !has_news && *recording.servers.get(&replica).unwrap_or(&ServerView::default()) == view;
        if is_unchanged && matches!(input, Trigger::Command | Trigger::Ready) {
            return;
        }

        let known = recording.servers.insert(replica, view.clone());
        let is_new = known.is_none();
        let before = known.unwrap_or_default();
        // A new replica has done nothing to get its state.
        let is_opened = is_new && input != Trigger::Restart && self.region != 1;
        let opened = || ServerView { role: Some(RoleKind::Follower), ..view.clone() };
        let before = if is_opened { opened() } else { before };
        let mut effects = words::changes(id, &before, &view);
        effects.extend(changes);
        let has_written = recording.writers.remove(&replica);
        if let Some(written) = words::written(&before, &view) {
            recording.writers.insert(replica);
            effects.push(written);
        }
        effects.extend(words::sends(
            sent.iter().map(|number| &recording.messages[recording.place(*number)]),
        ));
        let mut more = json!({ "states": recording.states([replica]) });
        if !ready.is_empty() {
            more["ready"] = json!(ready);
        }
        let cause = match input {
            Trigger::Message(number) => {
                more["message"] = recording.place(number).into();
                Some(words::received(recording.end(number)))
            }
            Trigger::Restart if is_new => Some(ServerAction::new(Weight::Restart, "starts")),
            Trigger::Restart => Some(ServerAction::new(Weight::Restart, "restarts from its disk")),
            Trigger::Storage => {
                Some(ServerAction::new(Weight::Storage, "learns that its disk is done"))
            }
            Trigger::Command | Trigger::Ready => None,
        };
        effects.splice(0..0, cause);
        let message = match input {
            Trigger::Message(number) => recording.bodies.get(recording.place(number)),
            Trigger::Restart | Trigger::Command | Trigger::Ready | Trigger::Storage => None,
        };
        let timer =
            before.timer.filter(|[_, end]| recording.time.or(recording.ticks) >= Some(*end));
        let waited = timer.map(|[start, end]| match recording.time {
            Some(_) => format!("{} ms", (end - start) / 1000),
            None => format!("{} ticks", end - start),
        });
        if waited.is_some() && message.is_none() && view.timer != before.timer {
            more["timeout"] = true.into();
        }
        let released = sent.iter().filter(|_| has_written);
        let released: Vec<_> =
            released.map(|number| &recording.bodies[recording.place(*number)]).collect();
        // An empty replica may keep an append back, since a split is about to bring its data.
        let message =
            message.filter(|it| !is_empty || MessageKind::of(&it.body) != MessageKind::Append);
        let reason = explain::reason(id, &before, &view, message, waited, &released);
        if let Some(reason) = reason.filter(|_| input != Trigger::Restart && !is_opened) {
            more["why"] = reason.json();
            effects.extend(reason.decision);
            recording.rules.extend(reason.rule);
        }
        if effects.is_empty() {
            effects.extend(ready_title.map(|title| ServerAction::new(Weight::Ready, title)));
        }
        let Some(first) = effects.iter().min_by_key(|effect| effect.weight) else { return };
        let text = format!("{id:?} {}", first.text);
        if effects.len() > 1 {
            more["effects"] = effects.iter().map(|effect| effect.text.as_str()).collect();
        }
        recording.push_in(self.region, Some(id), &text, more);
    }

    /// Drops all events so far, unless the recording has a gap. `cuts` is as in
    /// [`Recorder::network`].
    pub fn clear(&self, cuts: &[(u64, u64)]) {
        let mut recording = self.recording.lock();
        if !recording.gap.is_empty() {
            return;
        }

        recording.messages_before_gap = 0;
        recording.forget_arrived();
        recording.messages.iter_mut().for_each(|message| message["sent"] = 0.into());
        recording.events.clear();
        recording.shown.clear();
        recording.rules.clear();

        let states = recording.states(recording.servers.keys().copied());
        recording.push(None, "The stores are set up", json!({ "states": states, "cuts": cuts }));
    }

    pub fn count(&self) -> usize {
        self.recording.lock().count
    }

    /// Returns the recording as JSON, including the script (`text`).
    pub fn data(&self, title: &str, text: &str) -> Value {
        let recording = self.recording.lock();
        #[cfg(feature = "rules")]
        let rules: BTreeMap<_, _> =
            recording.rules.iter().map(|name| (*name, rules::rule(name))).collect();
        #[cfg(not(feature = "rules"))]
        let rules = Map::new();
        let mut data = json!({
            "title": title,
            "rules": rules,
            "script": text.lines().chain(recording.script.iter().map(String::as_str)).collect::<Vec<_>>(),
            "events": recording.events,
            "types": recording.types,
            "messages": recording.messages.iter().map(row).collect::<Vec<_>>(),
            "entries": recording.entries,
        });
        if !recording.regions.is_empty() {
            data["meanings"] = json!(words::MEANINGS);
        }
        data
    }

    fn replica(&self, store: NodeId) -> Replica {
        Replica { region: self.region, store }
    }
}

impl Recording {
    /// Returns the states of these servers, as the page gets them. A closed replica has `null`.
    fn states(&self, ids: impl IntoIterator<Item = Replica>) -> Value {
        let none = Details::default();
        let state = |id: Replica| {
            let details = self.details.get(&id).unwrap_or(&none);
            let state = self.servers.get(&id).map_or(Value::Null, |view| details.json(view));
            (name_in(id.region, id.store), state)
        };
        ids.into_iter().map(state).collect()
    }

    fn store_of(&self, region: u64, peer: NodeId) -> NodeId {
        self.stores.get(&(region, peer)).copied().unwrap_or(peer)
    }

    fn region_of(&self, message: usize) -> u64 {
        self.messages[self.place(message)]["region"].as_u64().unwrap_or(1)
    }

    /// Returns the messages that leave with the next event, which belongs to this region.
    fn take_sent(&mut self, region: u64) -> Vec<usize> {
        let sent = self.sent.remove(&region).unwrap_or_default();

        // A store sends for all regions at once, so the events of others may have come in between.
        for number in sent.iter().filter(|_| !self.regions.is_empty()) {
            let place = self.place(*number);
            for field in ["sent", "end"] {
                if let Some(event) = self.messages[place].get_mut(field) {
                    *event = self.events.len().into();
                }
            }
        }
        sent
    }

    fn take_off(&mut self) -> usize {
        self.next_message += 1;
        self.flying.push(self.next_message - 1);
        self.next_message - 1
    }

    fn place(&self, number: usize) -> usize {
        let later = || self.messages.len() - (self.next_message - number);
        self.kept.binary_search(&number).unwrap_or_else(|_| later())
    }

    /// Drops all messages that were both sent and delivered in the gap.
    fn forget_arrived(&mut self) {
        let flying = self.flying.iter().chain(self.sent.values().flatten()).copied();
        let kept: BTreeSet<usize> = (0..self.messages_before_gap).chain(flying).collect();
        let places: Vec<usize> = kept.iter().map(|number| self.place(*number)).collect();
        self.messages = places.iter().map(|place| self.messages[*place].clone()).collect();
        self.bodies = places.iter().map(|place| self.bodies[*place].clone()).collect();
        self.kept = kept.into_iter().collect();
    }

    fn end(&mut self, message: usize) -> &mut Value {
        self.flying.retain(|number| *number != message);
        let end = self.events.len().into();
        let place = self.place(message);
        let message = &mut self.messages[place];
        message["end"] = end;
        message
    }

    /// Adds an event of a region, and names that unless it is the only one.
    fn push_in(&mut self, region: u64, server: Option<NodeId>, text: &str, mut more: Value) {
        if !self.regions.is_empty() {
            more["region"] = region.into();
        }
        self.push(server, text, more);
    }

    fn push(&mut self, server: Option<NodeId>, text: &str, more: Value) {
        let number = self.count;
        self.count += 1;
        if self.count == self.gap.start {
            self.messages_before_gap = self.next_message;
        }
        if !self.gap.contains(&number) {
            return self.add(server, text, more);
        }
        if self.count == self.gap.end {
            self.forget_arrived();
            let mut states = self.states(self.servers.keys().copied());
            for name in self.shown.keys() {
                // A replica may have been closed in the gap.
                if states.get(name).is_none() {
                    states[name] = Value::Null;
                }
            }
            let text = format!("{} events are not shown", self.gap.len());
            self.add(None, &text, json!({ "states": states }));
        }
    }

    fn add(&mut self, server: Option<NodeId>, text: &str, mut more: Value) {
        let states = more.get_mut("states").and_then(Value::as_object_mut);
        // A state only contains what is different from the previous one.
        for (id, state) in states.into_iter().flatten() {
            let Some(state) = state.as_object_mut() else {
                self.shown.remove(id);
                continue;
            };
            let known = self.shown.entry(id.clone()).or_default();
            state.retain(|name, value| known.get(name) != Some(value));
            known.extend(state.clone());
        }
        if let Some(time) = self.time {
            more["time"] = time.into();
        } else if let Some(ticks) = self.ticks {
            more["ticks"] = ticks.into();
        }
        if self.line != std::mem::replace(&mut self.shown_line, self.line) {
            more["line"] = self.line.into();
        }
        more["text"] = text.into();
        more["server"] = server.map(NodeId::get).into();
        self.events.push(more);
    }
}

fn entry_name(region: u64, at: LogId) -> String {
    name_in(region, format_args!("{}@{}", at.index, at.term))
}

/// Returns the page's key for a server or an entry: `3` in the first region, and `3/2` in region 2.
fn name_in(region: u64, name: impl std::fmt::Display) -> String {
    if region == 1 { name.to_string() } else { format!("{name}/{region}") }
}

/// A message without the names of its fields. They would be a third of the page.
fn row(message: &Value) -> Vec<&Value> {
    let fields = ["from", "to", "term", "sent", "end", "kind", "text", "lost", "region"];
    let mut row: Vec<_> = fields.iter().map(|field| &message[field]).collect();
    while row.pop_if(|field| field.is_null()).is_some() {}
    row
}

#[cfg(test)]
mod tests {
    use raft::Body;

    use super::*;

    #[test]
    fn messages_can_be_in_flight_throughout_a_gap() {
        let recorder = Recorder::without(3..5);
        let [from, to] = [1, 2].map(|id| NodeId::new(id).expect("not zero"));
        let send = |term| {
            let message = recorder.sent(&Message { from, to, term, body: Body::TimeoutNow });
            recorder.step(from, Trigger::Command, ServerView::default());
            message
        };
        let slow = send(1);
        // One message before the gap, and one within it.
        recorder.lost(send(2));
        recorder.lost(send(3));
        recorder.lost(slow);
        let data = recorder.data("", "");
        assert_eq!(data["events"][3]["text"], "2 events are not shown");
        assert_eq!(data["events"][4]["message"], 0);
        let messages = data["messages"].as_array().expect("messages");
        assert_eq!(messages.iter().map(|row| &row[2]).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn a_recording_can_begin_while_a_lost_message_leaves() {
        let recorder = Recorder::without(0..1);
        let [from, to] = [1, 2].map(|id| NodeId::new(id).expect("not zero"));
        let send = || recorder.sent(&Message { from, to, term: 1, body: Body::TimeoutNow });
        let lost = send();
        recorder.lost_at_once(lost);
        recorder.note("only counted");
        recorder.step(from, Trigger::Command, ServerView::default());
        let data = recorder.data("", "");
        assert_eq!(data["events"][1]["text"], "n1 sends TimeoutNow to n2");
        let messages = data["messages"].as_array().expect("messages");
        assert_eq!(
            (messages.len(), messages[0].as_array().and_then(|row| row.last())),
            (1, Some(&true.into()))
        );
    }
}
