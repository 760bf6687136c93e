//! Records another implementation of Raft. Its messages are only text, and its events have no
//! reasons, since those would cite our code.

use raft::{NodeId, RoleKind, Term};
use serde_json::json;

use super::view::ServerView;
use super::words::{self, ServerAction, Weight};
use super::{Recorder, Trigger};

impl Recorder {
    /// Adds a message that is sent with the next event, and returns its number.
    pub fn foreign_sent(&self, from: u64, to: u64, term: Term, kind: &str, text: String) -> usize {
        let mut recording = self.recording.lock();
        let (text, sent) = (words::clip(text), recording.events.len());
        recording.messages.push(json!({
            "from": from, "to": to, "term": term, "kind": kind, "text": text, "sent": sent,
        }));
        recording.take_off()
    }

    /// Records an event, and the server's state in memory if that is known.
    pub fn foreign_step(
        &self,
        id: NodeId,
        trigger: Trigger,
        sent: &[usize],
        view: Option<ServerView>,
    ) {
        let mut recording = self.recording.lock();
        let is_known = view.is_some();
        let mut view = view.unwrap_or_default();
        view.role.get_or_insert(RoleKind::Follower);
        (view.promised.term, view.disk) = (view.term, view.log.clone());
        let before = recording.servers.insert(self.replica(id), view.clone());

        let mut more = json!({ "states": recording.states([self.replica(id)]) });
        let state = &mut more["states"][id.to_string()];
        state["waits"] = "".into();
        state["votes"].take();
        if view.applied == 0 {
            state["applied"].take();
        }
        if !is_known {
            state["role"] = "running".into();
        }

        let mut effects = before.as_ref().map_or(Vec::new(), |it| words::changes(id, it, &view));
        effects
            .extend(words::sends(sent.iter().map(|it| &recording.messages[recording.place(*it)])));
        if let Trigger::Message(number) = trigger {
            more["message"] = recording.place(number).into();
            effects.insert(0, words::received(recording.end(number)));
        } else if trigger == Trigger::Restart {
            let text = if before.is_some() { "restarts from its disk" } else { "starts" };
            effects.insert(0, ServerAction::new(Weight::Restart, text));
        }

        let title =
            effects.iter().min_by_key(|it| it.weight).map_or("changes its state", |it| &it.text);
        more["effects"] = effects.iter().map(|effect| effect.text.as_str()).collect();
        recording.push(Some(id), &format!("{id:?} {title}"), more);
    }

    /// Like [`Recorder::violated`]. The page keeps the entry with the index `culprit` in view,
    /// and shows the message with this number.
    pub fn foreign_violated(&self, what: &str, culprit: Option<u64>, message: Option<usize>) {
        let mut recording = self.recording.lock();
        let mut more = json!({ "violation": true, "culprit": culprit });
        if let Some(number) = message {
            more["message"] = recording.place(number).into();
        }
        recording.push(None, what, more);
    }

    pub fn foreign_asked(&self, id: NodeId, request: u64, text: &str) {
        let text = words::clip(format!("A client asks {id:?}: {text}"));
        self.recording.lock().push(
            Some(id),
            &text,
            json!({ "client": "asks", "request": request }),
        );
    }

    pub fn foreign_answered(&self, id: NodeId, request: u64, answer: &str, text: &str) {
        let more = json!({ "client": "told", "request": request, "answer": answer });
        self.recording.lock().push(Some(id), &words::clip(format!("{id:?} answers {text}")), more);
    }
}
