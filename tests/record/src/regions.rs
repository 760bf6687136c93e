//! Records what only stores have: regions, with their ranges, their members and their replicas.
//!
//! A replica that a region gets in a move has an id of its own in Raft. The page calls each one by
//! the name of its store instead, so that `n4` is the same lane in all regions.

use std::sync::Arc;

use raft::{ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, Index, LogId, NodeId};
use raftstore::{Region, RegionId};
use serde_json::json;

use super::details::RangeView;
use super::view::ServerView;
use super::words::{self, ServerAction, Weight, list};
use super::{Recorder, Trigger};

impl Recorder {
    /// Returns a recorder for the servers, messages and entries of a region.
    pub fn of_region(&self, region: u64) -> Recorder {
        Recorder { region, ..self.clone() }
    }

    /// Returns the regions in which a store has had a replica, or has messages to send.
    pub fn regions_on(&self, store: NodeId) -> Vec<RegionId> {
        let recording = self.recording.lock();
        let open = recording.servers.keys().filter(|it| it.store == store).map(|it| it.region);
        open.chain(recording.sent.keys().copied()).map(RegionId).collect()
    }

    pub fn region_of(&self, message: usize) -> RegionId {
        RegionId(self.recording.lock().region_of(message))
    }

    /// Returns whether a replica was quiet at its last step, and has handed out nothing since.
    pub fn is_at_rest(&self, store: NodeId) -> bool {
        let details = &self.recording.lock().details;
        details.get(&self.replica(store)).is_some_and(|it| it.is_quiet() && it.ready.is_empty())
    }

    /// Notes that an entry commits the transaction with these locks.
    pub fn set_locks(&self, commit: LogId, locks: &[(RegionId, Index)]) {
        if !locks.is_empty() {
            let locks = locks.iter().map(|(region, index)| (region.0, *index)).collect();
            self.recording.lock().commits.insert((self.region, commit), locks);
        }
    }

    /// Notes the region as a store knows it, to be shown from its next [`Recorder::step`] on.
    pub fn set_range(&self, store: NodeId, peer: NodeId, region: &Arc<Region>, is_quiet: bool) {
        let mut recording = self.recording.lock();
        let details = recording.details.entry(self.replica(store)).or_default();
        let known = details.region.replace(Arc::clone(region));
        if known.as_ref() == Some(region) && details.is_quiet() == is_quiet {
            return;
        }

        let peers = region.peers.iter().filter_map(|it| Some((it.id, NodeId::new(it.store.0)?)));
        for (peer, store) in peers.chain([(peer, store)]) {
            recording.stores.insert((self.region, peer), store);
        }
        let is_first = region.id == RegionId::FIRST;
        recording.regions.extend((!is_first).then_some(self.region));

        let now = RangeView {
            bounds: [&region.start_key, &region.end_key]
                .map(|key| String::from_utf8_lossy(key).into_owned()),
            keys: keys(region),
            version: region.epoch.version,
            members: members(&region.conf, |peer| recording.store_of(self.region, peer)),
            is_quiet,
        };
        let details = recording.details.entry(self.replica(store)).or_default();
        details.changes.extend(changes(details.range.as_ref(), &now, is_first));
        details.range = Some(now);
    }

    /// Replaces the peers in a view by their stores. In the first region, both have the same ids.
    pub fn name_stores(&self, view: &mut ServerView) {
        if self.region == 1 {
            return;
        }

        let recording = self.recording.lock();
        let single = [&mut view.vote, &mut view.leader, &mut view.promised.vote];
        let matched = view.matched.iter_mut().map(|(peer, _)| peer);
        let voters = view.votes.iter_mut().map(|(peer, _)| peer);
        for peer in single.into_iter().flatten().chain(matched).chain(voters) {
            *peer = recording.store_of(self.region, *peer);
        }
        view.matched.sort_unstable();
        // The range has them by their stores.
        view.members.clear();
    }

    /// Describes an entry if it changes the members.
    pub fn describe_change(&self, entry: &Entry) -> Option<String> {
        let data = (entry.kind != EntryKind::Normal).then_some(&entry.data)?;
        let changes = ConfChange::decode(data).ok()?.changes;
        if changes.is_empty() {
            return Some("new voters only".to_owned());
        }

        let recording = self.recording.lock();
        let changes = changes.iter().map(|change| {
            let kind = match change.kind {
                ConfChangeKind::AddNode => "voter",
                ConfChangeKind::AddLearnerNode => "learner",
                ConfChangeKind::RemoveNode => "remove",
                ConfChangeKind::UpdateNode => "update",
            };
            format!("{kind} {:?}", recording.store_of(self.region, change.node))
        });
        Some(changes.collect::<Vec<_>>().join(", "))
    }

    /// Like [`Recorder::step`], for a running store that has no open replica of the region.
    pub fn step_closed(&self, store: NodeId, input: Trigger) {
        let mut recording = self.recording.lock();
        let replica = self.replica(store);
        let (mut effects, mut more) = (Vec::new(), json!({}));

        recording.details.remove(&replica);
        if let Some(view) = recording.servers.remove(&replica) {
            let text =
                if view.log.last == 0 { "closes its empty replica" } else { "deletes its replica" };
            effects.push(text.to_owned());
            more["states"] = recording.states([replica]);
        }
        if let Trigger::Message(number) = input {
            more["message"] = recording.place(number).into();
            effects.push(words::received(recording.end(number)).text + ", but has no open replica");
        }
        let sent = recording.take_sent(self.region);
        let sent = sent.iter().map(|number| &recording.messages[recording.place(*number)]);
        effects.extend(words::sends(sent).into_iter().map(|effect| effect.text));

        if !effects.is_empty() {
            recording.push_in(
                self.region,
                Some(store),
                &format!("{store:?} {}", list(&effects)),
                more,
            );
        }
    }
}

/// Describes how a replica's region has changed. In the first region, [`Recorder::step`] describes
/// the start and the members.
fn changes(before: Option<&RangeView>, now: &RangeView, is_first: bool) -> Vec<ServerAction> {
    let Some(before) = before else {
        let text = match now.version {
            _ if is_first => return Vec::new(),
            0 => "opens an empty replica".to_owned(),
            _ => format!("opens a replica with {}", now.keys),
        };
        return vec![ServerAction::new(Weight::Role, text)];
    };

    let mut effects = Vec::new();
    if now.version != before.version {
        let text = format!("now holds {}, in version {}", now.keys, now.version);
        effects.push(ServerAction::new(Weight::Role, text));
    }
    if now.members != before.members && !is_first {
        effects.push(ServerAction::new(Weight::Role, format!("now counts on {}", now.members)));
    }
    if now.is_quiet != before.is_quiet {
        let text = if now.is_quiet { "goes quiet, since the region is idle" } else { "wakes up" };
        effects.push(ServerAction::new(Weight::Members, text));
    }
    effects
}

/// Describes a range. The empty key, which stays in the first region, is not worth a mention.
fn keys(region: &Region) -> String {
    let text = |key: &[u8]| {
        let shown = &key[..key.len().min(24)];
        format!("{}{}", shown.escape_ascii(), if shown == key { "" } else { "…" })
    };
    match (&region.start_key[..], &region.end_key[..]) {
        ([], [0]) => "the directory".to_owned(),
        ([] | [0], []) => "all keys".to_owned(),
        ([] | [0], end) => format!("the keys before {}", text(end)),
        (start, []) => format!("the keys from {} on", text(start)),
        (start, end) => format!("the keys from {} and before {}", text(start), text(end)),
    }
}

fn members(conf: &ConfState, store: impl Fn(NodeId) -> NodeId) -> String {
    let kinds = [
        ("voter", &conf.voters),
        ("old voter", &conf.voters_outgoing),
        ("learner", &conf.learners),
    ];
    let kinds = kinds.iter().filter(|(_, peers)| !peers.is_empty()).map(|(kind, peers)| {
        let mut stores: Vec<NodeId> = peers.iter().copied().map(&store).collect();
        stores.sort_unstable();
        let names: Vec<String> = stores.iter().map(|store| format!("{store:?}")).collect();
        format!("{kind}{} {}", if peers.len() > 1 { "s" } else { "" }, names.join(" "))
    });
    kinds.collect::<Vec<_>>().join(", ")
}
