//! Keeps the data from learners whose memory it [doesn't fit](crate::machine::Room::small_stores).
//!
//! The leader hides their replies from Raft, which then only sends them heartbeats. They fall behind,
//! so they get no vote, and nothing waits for them. Once the data fits again, they get a snapshot,
//! since the log would take them through the time when it didn't.
//!
//! Voters are never treated this way. The state machine has to refuse what they can't hold.

use std::collections::BTreeMap;

use raft::{Body, Message, NodeId};

use super::Group;
use crate::machine::Machine;
use crate::region::StoreId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lack {
    Memory,
    Snapshot,
}

pub(super) type SmallStores = BTreeMap<StoreId, Lack>;

impl<M: Machine> Group<M> {
    pub(crate) fn set_small_stores(&mut self, stores: &[StoreId]) {
        // Only the leader sees a snapshot arrive, and voters have missed nothing.
        let is_leader = self.is_leader();
        self.small.retain(|store, lack| {
            *lack = Lack::Snapshot;
            is_leader && self.region.voters().all(|voter| voter != *store)
        });
        self.small.extend(stores.iter().map(|store| (*store, Lack::Memory)));
    }

    /// Returns whether a member is a learner that gets no entries.
    pub(super) fn is_left_out(&self, id: NodeId) -> bool {
        self.lack_of(id).is_some()
    }

    /// Takes a reply from such a learner in Raft's place. Returns false for any other message.
    pub(super) fn intercept(&mut self, message: &Message) -> bool {
        let Some(lack) = self.lack_of(message.from) else { return false };
        let is_reply =
            matches!(message.body, Body::AppendEntriesReply(_) | Body::HeartbeatReply { .. });
        if !is_reply || !self.is_leader() || message.term != self.raw.term() {
            return false;
        }

        self.members.hear(message.from);
        match lack {
            Lack::Memory => self.raw.report_unreachable(message.from),
            Lack::Snapshot => self.raw.send_snapshot(message.from),
        }
        true
    }

    pub(super) fn on_snapshot_arrived(&mut self, id: NodeId) {
        let store = self.store_of(id);
        self.small.retain(|other, lack| Some(*other) != store || *lack == Lack::Memory);
    }

    fn lack_of(&self, id: NodeId) -> Option<Lack> {
        // Raft's members count, since they decide whose replies it needs.
        let is_learner = |_: &Lack| !self.raw.membership().is_voter(id);
        let (_, lack) = self.small.iter().find(|(store, _)| self.store_of(id) == Some(**store))?;
        Some(*lack).filter(is_learner)
    }
}
