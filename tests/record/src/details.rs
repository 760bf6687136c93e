//! What the page shows of a server besides its [`ServerView`].

use raft::{HardState, Index, LogId, NodeId, RoleKind};
use serde_json::{Value, json};

use super::view::ServerView;
use super::words::{self, ServerAction, Weight, list};

#[derive(Debug, Default)]
pub(super) struct Details {
    /// On a leader: the next entry to send to each server.
    next: Vec<(NodeId, Index)>,
    /// How these details have changed since the server's last event.
    pub(super) changes: Vec<ServerAction>,
    /// The commands whose clients are waiting, oldest first.
    pub(super) proposals: Vec<(LogId, String)>,
    /// The last proposal for which an event has explained why it's still waiting.
    pub(super) explained: Option<LogId>,
    /// The contents of each `Ready` since the server's last event.
    pub(super) ready: Vec<(&'static str, String)>,
    /// The hard state of the last write, if there was one since the start.
    pub(super) handed: Option<HardState>,
    /// Only in a recording that follows them.
    pub(super) keys: Option<KeysView>,
    /// Only on stores.
    pub(super) range: Option<RangeView>,
    /// The source of `range`, which rarely changes.
    #[cfg(feature = "stores")]
    pub(super) region: Option<std::sync::Arc<raftstore::Region>>,
}

/// The first keys of a state machine, with their values.
#[derive(Debug, Default)]
pub(super) struct KeysView {
    /// The applied index at which they were read. They only change with it.
    pub(super) applied: Option<Index>,
    pub(super) pairs: Vec<[String; 2]>,
    /// The number of all keys.
    pub(super) count: u64,
}

/// A region, as one of its replicas knows it.
#[derive(Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "stores"), allow(dead_code, reason = "only stores have regions"))]
pub(super) struct RangeView {
    /// Its first key, and the one after its last.
    pub(super) bounds: [String; 2],
    /// The same in words.
    pub(super) keys: String,
    /// 0 until the replica has data.
    pub(super) version: u64,
    pub(super) members: String,
    pub(super) is_quiet: bool,
}

impl Details {
    pub(super) fn is_quiet(&self) -> bool {
        self.range.as_ref().is_some_and(|range| range.is_quiet)
    }

    /// Forgets what a stopped server no longer has.
    pub(super) fn stop(&mut self) {
        let range = self.range.take().map(|range| RangeView { is_quiet: false, ..range });
        let keys = self.keys.as_ref().map(|_| KeysView::default());
        *self = Details { keys, range, ..Details::default() };
    }

    pub(super) fn set_next(&mut self, next: Vec<(NodeId, Index)>) {
        let known = std::mem::replace(&mut self.next, next);
        for (id, index) in &self.next {
            let before = known.binary_search_by_key(id, |(id, _)| *id).map(|at| known[at].1);
            if let Some(before) = before.ok().filter(|before| before > index) {
                let text = format!("lowers nextIndex of {id:?} from {before} to {index}");
                self.changes.push(ServerAction::new(Weight::Send, text));
            }
        }
    }

    /// Returns the entire state of a server, as the page gets it.
    pub(super) fn json(&self, view: &ServerView) -> Value {
        let next = self.next.iter().map(|(id, next)| json!([id.get(), next]));
        let proposals = self.proposals.iter().map(|(at, text)| json!([at.index, at.term, text]));

        let mut json = view.json();
        json["next"] = next.collect();
        json["proposals"] = proposals.collect();
        if let Some(keys) = &self.keys {
            json["keys"] = json!({ "pairs": keys.pairs, "count": keys.count });
        }
        if let Some(RangeView { bounds, keys, version, members, .. }) = &self.range {
            json["range"] =
                json!({ "bounds": bounds, "keys": keys, "version": version, "members": members });
            if *version == 0 {
                json["waits"] = "its data".into();
            } else if self.is_quiet() {
                json["waits"] = "nothing: it is quiet".into();
            }
        }
        if let Some((at, _)) = self.proposals.first()
            && view.role != Some(RoleKind::Leader)
        {
            let outcome = format!("the outcome of its proposal {}@{}", at.index, at.term);
            let waits = [words::waits(view), outcome].into_iter().filter(|it| !it.is_empty());
            json["waits"] = waits.collect::<Vec<_>>().join("; ").into();
        }
        json
    }

    /// Returns a title for an event that consists of nothing but a `Ready`.
    pub(super) fn ready_title(&self) -> Option<String> {
        let work = self.ready.iter().map(|(part, _)| match *part {
            "messages" => "messages to send",
            "write" => "a write",
            "apply" => "entries to apply",
            "reads" => "confirmed reads",
            _ => "its new role",
        });
        let work: Vec<String> = work.map(str::to_owned).collect();
        (!work.is_empty()).then(|| format!("gets a Ready with {}", list(&work)))
    }
}
