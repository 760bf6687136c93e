//! Keeps an eye on the other members, so that the leader can replace failed
//! stores. See [`next_step`].

use std::collections::BTreeMap;
use std::sync::Arc;

use raft::{Index, NodeId, Progress, RawNode};

use crate::region::{Health, MemberStep, Region, next_step};
use crate::store::{DiskSpace, MemberStatus};

#[derive(Debug, Default)]
pub(crate) struct MemberWatch {
    next_look: u64,
    /// When each member was last heard from, and whether it was up to date then.
    heard: BTreeMap<NodeId, (u64, bool)>,
    commit: Index,
    members: Arc<[MemberStatus]>,
}

impl MemberWatch {
    /// Resets this after losing leadership.
    pub(crate) fn reset(&mut self) {
        if !self.heard.is_empty() {
            *self = MemberWatch::default();
        }
    }

    /// Empty on followers.
    pub(crate) fn status(&self) -> Arc<[MemberStatus]> {
        Arc::clone(&self.members)
    }

    /// Returns true if a member was missing entries that were already committed at the time of
    /// the previous check.
    pub(crate) fn is_lagging(&self, id: NodeId) -> bool {
        self.heard.get(&id).is_some_and(|(_, is_ready)| !is_ready)
    }

    /// Checks the members twice per election timeout, and returns the next membership change to
    /// propose. A member that has been silent for `dead_ticks` is considered lost.
    pub(crate) fn look(
        &mut self,
        now: u64,
        (election_ticks, dead_ticks): (u64, u64),
        region: &Region,
        raw: &RawNode,
        space: &DiskSpace,
    ) -> Option<MemberStep> {
        if now < self.next_look {
            return None;
        }
        self.next_look = now + (election_ticks / 2).max(1);
        let status = raw.status();
        self.heard.retain(|id, _| status.progress.iter().any(|(of, _)| of == id));
        for (id, progress) in &status.progress {
            let (at, is_ready) = self.heard.entry(*id).or_insert((now, false));
            if progress.recent_active || *id == status.id {
                *at = now;
            }
            *is_ready = progress.matched >= self.commit && progress.matched > 0;
        }
        self.commit = status.hard_state.commit;
        let is_active =
            |id: &NodeId| self.heard.get(id).is_some_and(|(at, _)| now - at < election_ticks);
        let member = |(id, progress): &(NodeId, Progress)| MemberStatus {
            id: *id,
            matched: progress.matched,
            is_active: is_active(id),
            is_full: region.peer(*id).is_some_and(|peer| space.is_full_on(peer.store)),
        };
        self.members = status.progress.iter().map(member).collect();
        // One change at a time, and none during a leadership transfer.
        let is_pending = status.pending_conf_index.is_none_or(|at| at > status.applied);
        if is_pending || status.transferee.is_some() {
            return None;
        }
        next_step(region, status.id, |id| match self.heard.get(&id) {
            Some(&(at, is_ready)) => Health {
                is_ready: is_ready && now - at < election_ticks,
                is_dead: now - at >= dead_ticks,
            },
            None => Health { is_ready: false, is_dead: false },
        })
    }
}
