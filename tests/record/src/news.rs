//! Hands out a recording in parts, for a page that follows a run while it goes on.

use serde_json::{Map, Value, json};

use super::{Recorder, row};

/// How much of a recording a page has.
#[derive(Debug)]
pub struct Bookmark {
    events: usize,
    messages: usize,
    entries: usize,
    /// The messages whose end it doesn't know.
    flying: Vec<usize>,
}

impl Recorder {
    pub fn bookmark(&self) -> Bookmark {
        let recording = self.recording.lock();
        Bookmark {
            events: recording.events.len(),
            messages: recording.messages.len(),
            entries: recording.entries.len(),
            flying: recording.flying.iter().map(|number| recording.place(*number)).collect(),
        }
    }

    /// Returns what [`Recorder::data`] has gained. Messages come by position, since they can change.
    pub fn news(&self, since: &Bookmark) -> Value {
        let recording = self.recording.lock();
        let places = since.flying.iter().copied().chain(since.messages..recording.messages.len());
        let message = |at: usize| Some((at.to_string(), json!(row(recording.messages.get(at)?))));
        json!({
            "events": recording.events.get(since.events..),
            "messages": places.filter_map(message).collect::<Map<_, _>>(),
            "types": recording.types,
            "entries": (recording.entries.len() > since.entries).then_some(&recording.entries),
        })
    }

    /// Returns the position of a message in the data.
    pub fn place(&self, message: usize) -> usize {
        self.recording.lock().place(message)
    }
}
