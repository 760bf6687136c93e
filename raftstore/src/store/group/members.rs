//! Keeps an eye on the other members, so that the leader can replace failed
//! stores. See [`next_step`].
//!
//! A store that failed a moment ago still looks healthy. Before it changes the voters, the leader
//! therefore appends an empty entry, and waits until a majority of the new voters has written it,
//! and so has any learner that gets a vote.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raft::{Index, NodeId, Progress, Proposed, RawNode, Status};

use crate::region::{Health, MemberStep, Region, next_step};
use crate::store::{DiskSpace, MemberStatus};

#[derive(Debug, Default)]
pub(crate) struct MemberWatch {
    last_look: Option<u64>,
    /// When each member was last heard from, and whether it was up to date then.
    heard: BTreeMap<NodeId, (u64, bool)>,
    commit: Index,
    members: Arc<[MemberStatus]>,
    probe: Option<Box<Probe>>,
}

/// An empty entry that was appended after `step` became necessary.
#[derive(Debug)]
struct Probe {
    step: MemberStep,
    index: Index,
    /// From this tick on, the acknowledgements are too old to count.
    deadline: u64,
}

impl MemberWatch {
    /// Resets this after losing leadership.
    pub(crate) fn reset(&mut self) {
        if !self.heard.is_empty() {
            *self = MemberWatch::default();
        }
    }

    /// Continues after the region was quiet. The members that were active have been until now, or
    /// the store would have woken the region earlier.
    pub(crate) fn resume(&mut self, now: u64) {
        self.last_look = None;
        for member in self.members.iter().filter(|member| member.is_active) {
            self.heard.entry(member.id).and_modify(|(at, _)| *at = now);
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

    /// Returns the step to take at this tick, if any. Checks the members twice per election
    /// timeout, and on every tick while a probe is in flight.
    pub(crate) fn tick(
        &mut self,
        now: u64,
        (election_ticks, dead_ticks): (u64, u64),
        region: &Region,
        raw: &mut RawNode,
        space: &DiskSpace,
    ) -> Option<MemberStep> {
        let is_due = self.last_look.is_none_or(|at| now >= at + election_ticks / 2);
        if !is_due && self.probe.is_none() {
            return None;
        }
        let status = raw.status();
        if is_due {
            self.look(now, election_ticks, region, &status, space);
        }

        let probe = self.probe.take();
        let step = self.wanted((election_ticks, dead_ticks), region, &status)?;
        self.probe = probe.filter(|probe| probe.step == step && now < probe.deadline);

        let index = self.probe.as_ref().map_or(Index::MAX, |probe| probe.index);
        let has_answered =
            |id| status.progress.iter().any(|(of, pr)| *of == id && pr.matched >= index);
        if step.keeps_quorum(region, has_answered) && step.promoted().all(has_answered) {
            self.probe = None;
            return Some(step);
        }

        if self.probe.is_none()
            && let Ok(Proposed::Appended(at)) = raw.propose(Bytes::new())
        {
            let deadline = now + 2 * election_ticks;
            self.probe = Some(Box::new(Probe { step, index: at.index, deadline }));
        }
        None
    }

    /// Records which members respond, and which are up to date.
    fn look(
        &mut self,
        now: u64,
        election_ticks: u64,
        region: &Region,
        status: &Status,
        space: &DiskSpace,
    ) {
        self.last_look = Some(now);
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
    }

    /// Returns the next step according to the last check. A member that has been silent for
    /// `dead_ticks` is considered lost.
    fn wanted(
        &self,
        (election_ticks, dead_ticks): (u64, u64),
        region: &Region,
        status: &Status,
    ) -> Option<MemberStep> {
        // One change at a time, and none during a leadership transfer.
        let is_pending = status.pending_conf_index.is_none_or(|at| at > status.applied);
        if is_pending || status.transferee.is_some() {
            return None;
        }

        let now = self.last_look?;
        next_step(region, status.id, |id| match self.heard.get(&id) {
            Some(&(at, is_ready)) => Health {
                is_ready: is_ready && now - at < election_ticks,
                is_dead: now - at >= dead_ticks,
            },
            None => Health { is_ready: false, is_dead: false },
        })
    }
}
