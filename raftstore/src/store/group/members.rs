//! Keeps an eye on the other members, so that the leader can replace failed
//! stores. See [`next_step`].
//!
//! A store that failed a moment ago still looks healthy. Before it changes the voters, the leader
//! therefore appends an empty entry, and waits until a majority of the new voters has written it,
//! and so has any learner that gets a vote. The same goes for a transfer of leadership, since the
//! region accepts no commands while it waits for the next leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raft::{ConfChangeKind, Index, NodeId, Progress, Proposed, RawNode, Status};

use super::Group;
use crate::machine::Machine;
use crate::region::{Health, MemberStep, Region, StoreId, next_step};
use crate::store::{DiskSpace, MemberStatus};

#[derive(Debug, Default)]
pub(crate) struct MemberWatch {
    last_look: Option<u64>,
    /// When each member was last heard from, and whether it was up to date then.
    heard: BTreeMap<NodeId, (u64, bool)>,
    commit: Index,
    members: Arc<[MemberStatus]>,
    probe: Option<Box<Probe>>,
    /// A step that was asked for, and the tick at which it is given up.
    wish: Option<Box<(MemberStep, u64)>>,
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

    /// Takes a step before any other, if the members that it relies on answer before `deadline`.
    pub(crate) fn wish(&mut self, step: MemberStep, deadline: u64) {
        self.wish = Some(Box::new((step, deadline)));
    }

    /// Notes a reply that Raft doesn't get to see.
    pub(crate) fn hear(&mut self, id: NodeId) {
        if let Some(((at, _), now)) = self.heard.get_mut(&id).zip(self.last_look) {
            *at = now;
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
        retained: &[StoreId],
    ) -> Option<MemberStep> {
        self.wish.take_if(|wish| now >= wish.1);
        let is_due = self.last_look.is_none_or(|at| now >= at + election_ticks / 2);
        if !is_due && self.probe.is_none() && self.wish.is_none() {
            return None;
        }
        let status = raw.status();
        if is_due {
            self.look(now, election_ticks, region, &status, space);
        }

        let probe = self.probe.take();
        let step = self.wanted((election_ticks, dead_ticks), region, &status, retained)?;
        self.probe = probe.filter(|probe| probe.step == step && now < probe.deadline);

        let index = self.probe.as_ref().map_or(Index::MAX, |probe| probe.index);
        let has_answered =
            |id| status.progress.iter().any(|(of, pr)| *of == id && pr.matched >= index);
        if step.keeps_quorum(region, has_answered) && step.promoted().all(has_answered) {
            self.probe = None;
            self.wish = None;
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
        retained: &[StoreId],
    ) -> Option<MemberStep> {
        // One change at a time, and none during a leadership transfer.
        let is_pending = status.pending_conf_index.is_none_or(|at| at > status.applied);
        if is_pending || status.transferee.is_some() {
            return None;
        }

        if let Some(wish) = &self.wish {
            return Some(wish.0.clone());
        }

        let now = self.last_look?;
        next_step(region, status.id, |id| {
            let heard = self.heard.get(&id);
            Health {
                is_ready: heard
                    .is_some_and(|(at, is_ready)| *is_ready && now - at < election_ticks),
                is_dead: heard.is_some_and(|(at, _)| now - at >= dead_ticks),
                is_retained: region.peer(id).is_some_and(|peer| retained.contains(&peer.store)),
            }
        })
    }
}

impl<M: Machine> Group<M> {
    /// See [`Store::move_vote`](crate::store::Store::move_vote).
    pub(crate) fn move_vote(&mut self, now: u64, from: StoreId, to: StoreId) {
        let (region, status) = (&self.region, self.raw.status());
        let Some((from, to)) = region.peer_on(from).zip(region.peer_on(to)) else { return };
        let is_possible = region.conf.voters_outgoing.is_empty()
            && region.conf.voters.contains(&from.id)
            && region.conf.learners.contains(&to.id);
        // The wish must not outlive the members that it was made for.
        let is_steady = status.pending_conf_index.is_some_and(|at| at <= self.applied);

        if is_possible && is_steady && self.is_leader() && from.id != status.id {
            let changes =
                [(ConfChangeKind::AddNode, to.id), (ConfChangeKind::AddLearnerNode, from.id)];
            self.members.wish(MemberStep::change(&changes), now + 2 * self.watch_ticks.0);
            self.wake();
        }
    }
}
