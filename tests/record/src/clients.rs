//! Records the requests of clients, the proposals that they wait for, and their answers.
//!
//! A proposal belongs to the oldest open request with the same text. If several servers have
//! such a request, any of them may have been forwarded, so the recording names no entry for them.
//! The commit of a transaction belongs to the requests whose operations are in its locks.

use std::collections::BTreeMap;

use raft::{Index, LogId, NodeId, RoleKind};
use serde_json::json;

use super::answers::{self, ClientAnswer, Placed};
use super::explain::Reason;
use super::{Recorder, Recording, Replica, entry_name, name_in};

/// The text of an entry that locks keys begins with this, and goes on like that of a request.
pub const LOCK: &str = "lock: ";

/// The requests of clients.
#[derive(Debug, Default)]
pub(super) struct Requests {
    open: BTreeMap<u64, OpenRequest>,
    count: u64,
    /// The entries of the writes that are done.
    pub(super) acknowledged: Vec<Placed>,
    /// Answers that wait for the event that has caused them.
    queued: Vec<(u64, ClientAnswer, String)>,
}

#[derive(Debug)]
struct OpenRequest {
    server: NodeId,
    /// The region of its first key.
    region: u64,
    text: String,
    placed: Option<Placed>,
    /// It can't be told from a request to another server.
    is_ambiguous: bool,
}

impl Recorder {
    /// Records a client's request, such as `set x 1`, and returns its number.
    pub fn asked(&self, server: NodeId, text: &str) -> u64 {
        let mut recording = self.recording.lock();
        let requests = &mut recording.requests;
        requests.count += 1;
        let request = requests.count;
        let open = OpenRequest {
            server,
            region: self.region,
            text: text.to_owned(),
            placed: None,
            is_ambiguous: false,
        };
        requests.open.insert(request, open);

        let more = json!({ "client": "asks", "request": request });
        recording.push_in(
            self.region,
            Some(server),
            &format!("A client asks {server:?}: {text}"),
            more,
        );
        request
    }

    /// Sets the proposals that wait on a server, oldest first. Each has the text of its request,
    /// and they are shown from the server's next [`Recorder::step`] on.
    pub fn set_proposals(&self, id: NodeId, proposals: impl IntoIterator<Item = (LogId, String)>) {
        self.recording.lock().set_proposals(self.replica(id), proposals.into_iter().collect());
    }

    /// Records the answer to a request, and the rule behind it. `detail` may be empty. Record the
    /// server's step first, since its state explains the answer.
    pub fn answered(&self, request: u64, answer: &ClientAnswer, detail: &str) {
        self.recording.lock().answer(request, answer, detail);
    }

    /// Notes that a server has done all its work. If it has stepped down and its proposals are
    /// still waiting, this records why, once.
    pub fn idle(&self, id: NodeId) {
        let mut recording = self.recording.lock();
        let Some(view) = recording.servers.get(&self.replica(id)) else { return };
        let is_leader = view.role == Some(RoleKind::Leader);
        let details = recording.details.entry(self.replica(id)).or_default();
        let (Some((oldest, text)), Some((newest, _))) =
            (details.proposals.first(), details.proposals.last())
        else {
            return;
        };
        if is_leader || details.explained.replace(*newest) == Some(*newest) {
            return;
        }

        let text = match details.proposals.len() {
            1 => format!("{id:?} keeps {text} waiting, although it has stepped down"),
            count => {
                format!("{id:?} keeps {count} proposals waiting, although it has stepped down")
            }
        };
        let reason = answers::still_waiting(id, *oldest);
        let why = recording.because(&reason);
        recording.push_in(self.region, Some(id), &text, json!({ "why": why }));
    }
}

impl Recorder {
    /// Like [`Recorder::set_proposals`], for entries that [`Recorder::entries`] has described.
    pub fn set_proposed_entries(&self, id: NodeId, entries: Vec<LogId>) {
        let mut recording = self.recording.lock();
        let text = |at: LogId| recording.entries.get(&entry_name(self.region, at)).cloned();
        let proposals = entries.into_iter().map(|at| (at, text(at).unwrap_or_default())).collect();
        recording.set_proposals(self.replica(id), proposals);
    }

    /// Keeps an answer until [`Recorder::flush_answers`]. A callback runs in the middle of an
    /// event, when the state that explains it hasn't been recorded yet.
    pub fn queue_answer(&self, request: u64, answer: ClientAnswer, detail: String) {
        self.recording.lock().requests.queued.push((request, answer, detail));
    }

    pub fn flush_answers(&self) {
        let mut recording = self.recording.lock();
        for (request, answer, detail) in std::mem::take(&mut recording.requests.queued) {
            recording.answer(request, &answer, &detail);
        }
    }
}

impl Requests {
    fn place(&mut self, text: &str, placed: Placed) {
        let mut same: Vec<_> = self.open.values_mut().filter(|open| open.text == text).collect();
        // A forwarded request is proposed again if its first entry was replaced.
        if same.iter().any(|open| open.placed.is_none()) {
            same.retain(|open| open.placed.is_none());
        }

        let Some(first) = same.first().map(|open| open.server) else { return };
        if same.iter().any(|open| open.server != first || open.is_ambiguous) {
            for open in same {
                (open.placed, open.is_ambiguous) = (None, true);
            }
        } else {
            same[0].placed = Some(placed);
        }
    }
}

impl Recording {
    fn set_proposals(&mut self, replica: Replica, proposals: Vec<(LogId, String)>) {
        let Replica { region, store: server } = replica;
        let known = std::mem::take(&mut self.details.entry(replica).or_default().proposals);
        let is_new = |at: &LogId| known.iter().all(|(known, _)| known != at);

        for (at, text) in proposals.iter().filter(|(at, _)| is_new(at)) {
            let locks = self.commits.get(&(region, *at));
            for text in locks.map_or_else(|| vec![text.clone()], |it| self.locked_requests(it)) {
                self.requests.place(&text, Placed { server, region, at: *at });
            }
        }
        self.details.entry(replica).or_default().proposals = proposals;
    }

    /// Returns the texts of the open requests that make up these locks, oldest first.
    fn locked_requests(&self, locks: &[(u64, Index)]) -> Vec<String> {
        let shares = locks.iter().filter_map(|(region, index)| self.committed(*region, *index));
        let mut locked: Vec<&str> = shares
            .filter_map(|text| text.strip_prefix(LOCK))
            .flat_map(|ops| ops.split(", "))
            .collect();

        let mut requests = Vec::new();
        for OpenRequest { text, .. } in self.requests.open.values() {
            if text.contains(", ") && text.split(", ").all(|op| locked.contains(&op)) {
                for op in text.split(", ") {
                    if let Some(at) = locked.iter().position(|it| *it == op) {
                        locked.swap_remove(at);
                    }
                }
                requests.push(text.clone());
            }
        }
        requests
    }

    /// Returns the text of an entry that some replica knows to be committed.
    fn committed(&self, region: u64, index: Index) -> Option<&String> {
        let mut views =
            self.servers.iter().filter(|(it, view)| it.region == region && view.commit >= index);
        let term = views.find_map(|(_, view)| view.log.term_at(index))?;
        self.entries.get(&entry_name(region, LogId::new(term, index)))
    }

    fn answer(&mut self, request: u64, answer: &ClientAnswer, detail: &str) {
        let Some(OpenRequest { server, region, text, placed, .. }) =
            self.requests.open.remove(&request)
        else {
            let text = format!("Request {request} gets a second answer: {}", answer.name());
            return self.push(None, &text, json!({}));
        };

        // A commit that has found its lock gone is applied too, so it only explains a success.
        let locks = placed.and_then(|placed| self.commits.get(&(placed.region, placed.at)));
        let placed = placed.filter(|_| locks.is_none() || *answer == ClientAnswer::Done);
        let (region, store) = placed.map_or((region, server), |it| (it.region, it.server));
        let view = self.servers.get(&Replica { region, store });
        let reason = match (placed.zip(locks), view) {
            (Some((placed, locks)), Some(view)) => answers::transaction(placed, locks, view),
            (_, None) if region != 1 => answers::no_replica(store, region),
            _ => answers::reason(answer, server, placed, &view.cloned().unwrap_or_default()),
        };
        let why = self.because(&reason);

        let name = answer.name();
        let told = match (answer, detail) {
            (_, "") => name.to_owned(),
            (ClientAnswer::Read, value) => value.to_owned(),
            (_, detail) => format!("{name}, {detail}"),
        };
        let mut more = json!({ "client": "told", "request": request, "answer": name, "why": why });
        if let Some(placed) = placed.filter(|_| *answer == ClientAnswer::Done) {
            more["entry"] = json!([placed.at.index, placed.at.term]);
            self.requests.acknowledged.push(placed);
        }

        // After a snapshot, the proposal may be all that has changed on the server.
        let (id, states) =
            (name_in(region, server), self.states([Replica { region, store: server }]));
        let shown = self.shown.get(&id).and_then(|state| state.get("proposals"));
        if shown.is_some_and(|shown| *shown != states[&id]["proposals"]) {
            more["states"] = states;
        }
        self.push_in(region, Some(server), &format!("{server:?} answers {text}: {told}"), more);
    }

    /// Returns a reason as the page gets it, and adds its rule to the page.
    fn because(&mut self, reason: &Reason) -> serde_json::Value {
        self.rules.extend(reason.rule);
        reason.json()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::Trigger;
    use crate::view::{ServerView, TermsView};

    const N1: NodeId = NodeId::new(1).expect("not zero");

    /// Records a proposal at 2@1, and its answer once the server has applied entries with these
    /// terms. Returns the condition that decides the answer.
    fn decisive(terms: &[u64], answer: &ClientAnswer) -> Value {
        let recorder = Recorder::default();
        let request = recorder.asked(N1, "set x 1");
        recorder.set_proposals(N1, [(LogId::new(1, 2), "set x 1".to_owned())]);

        let applied = terms.len() as u64;
        let log = TermsView::new(LogId::ZERO, applied, |index| Some(terms[index as usize - 1]));
        let role = Some(RoleKind::Follower);
        recorder.step(
            N1,
            Trigger::Ready,
            ServerView { role, log, applied, ..ServerView::default() },
        );
        recorder.answered(request, answer, "");

        let data = recorder.data("", "");
        let told = data["events"].as_array().and_then(|events| events.last()).expect("an answer");
        let conditions = told["why"]["conditions"].as_array().expect("conditions");
        let broken = conditions.iter().find(|condition| condition[1] == false);
        broken.or(conditions.last()).expect("a condition").clone()
    }

    #[test]
    fn a_true_answer_names_the_entry_that_has_decided_it() {
        let done = "n1 has applied entry 2 from term 1: same index, same term";
        assert_eq!(decisive(&[1, 1], &ClientAnswer::Done), json!([done, true]));

        let stale =
            "n1 has applied entry 1 from term 2, so entry 2 from term 1 can never be committed";
        assert_eq!(decisive(&[2], &ClientAnswer::StaleCommand), json!([stale, true]));
    }

    #[test]
    fn equal_requests_to_two_servers_get_no_entry() {
        let recorder = Recorder::default();
        let requests = [1, 2].map(|id| recorder.asked(NodeId::new(id).expect("not zero"), "add x"));
        recorder.set_proposals(N1, [(LogId::new(1, 2), "add x".to_owned())]);
        recorder.answered(requests[1], &ClientAnswer::Done, "");
        recorder.set_proposals(N1, [(LogId::new(1, 3), "add x".to_owned())]);
        recorder.answered(requests[0], &ClientAnswer::Done, "");

        let events = recorder.data("", "")["events"].to_string();
        assert!(
            events.contains("answer-when-applied") && !events.contains("proposed it"),
            "{events}"
        );
    }

    #[test]
    fn a_wrong_answer_has_a_condition_that_is_not_met() {
        for (terms, answer) in [
            (&[1, 2][..], ClientAnswer::Done),
            (&[1], ClientAnswer::Done),
            (&[1, 1, 2], ClientAnswer::StaleCommand),
            (&[1], ClientAnswer::NotLeader),
        ] {
            assert_eq!(decisive(terms, &answer)[1], false, "{terms:?} {answer:?}");
        }
    }
}
