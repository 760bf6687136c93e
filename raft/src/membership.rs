//! Group membership and how it changes (§6, T§4).
//!
//! Adding or removing a single voter is always safe, since any majority of the old configuration
//! overlaps with any majority of the new one. All other changes go through a *joint* configuration,
//! in which decisions require separate majorities of the old and the new voters:
//!
//! ```text
//!  voters={1 2 3} ─ enter ─► voters={2 3 4}&&{1 2 3} ─ leave ─► voters={2 3 4}
//! ```
//!
//! Unlike in the paper, a new configuration takes effect when its entry is *applied* rather than
//! appended, as in etcd. That's safe for four reasons: only one change can be pending at a time, a
//! quorum of the old configuration has committed the change by then, servers with a committed but
//! unapplied change don't campaign, and they save their commit index, so a restart can't hide one.
//!
//! Learners receive the log, but are in no quorum. A voter that is demoted to a learner may still be
//! needed as a voter in the old half of a joint configuration. Until the group leaves that
//! configuration, it is listed in *learners next*.
//!
//! # Encoding
//!
//! | bytes | meaning |
//! |---|---|
//! | 1 | transition (0 auto, 1 joint implicit, 2 joint explicit) |
//! | 2 | number of changes, little endian |
//! | 9 each | kind (0 add voter, 1 remove, 2 update, 3 add learner), node id little endian |
//! | rest | context: opaque application data |
//!
//! An empty payload stands for the change that leaves a joint configuration.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

use crate::entry::{Entry, EntryKind};
use crate::error::ConfChangeError;
use crate::progress::{Progress, ProgressMap};
use crate::quorum::Joint;
use crate::state::{Leader, Next, Role, Server};
use crate::step::Raft;
use crate::types::{ConfState, Index, NodeId};
use crate::{read, replication};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub voters: Joint,
    /// Members that receive the log but can't vote, in ascending order like all lists here.
    pub learners: Vec<NodeId>,
    /// Voters of the outgoing half that become learners when the group
    /// leaves the joint configuration.
    pub learners_next: Vec<NodeId>,
    /// Whether the leader leaves the joint configuration on its own, once it has been applied.
    pub auto_leave: bool,
}

/// The result of a membership change, before it takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    pub membership: Membership,
    /// Members that were added (possibly after having been removed), so we know nothing
    /// about their logs.
    pub fresh: Vec<NodeId>,
}

fn insert(ids: &mut Vec<NodeId>, id: NodeId) {
    if let Err(at) = ids.binary_search(&id) {
        ids.insert(at, id);
    }
}

fn remove(ids: &mut Vec<NodeId>, id: NodeId) {
    if let Ok(at) = ids.binary_search(&id) {
        ids.remove(at);
    }
}

impl Membership {
    /// Converts a [`ConfState`], or returns `None` if it is invalid. For example, no server can be
    /// both a voter and a learner, and there can't be outgoing voters without incoming ones.
    #[must_use]
    pub fn from_conf_state(state: &ConfState) -> Option<Membership> {
        let sorted = |ids: &[NodeId]| {
            let mut ids = ids.to_vec();
            ids.sort_unstable();
            ids.dedup();
            ids
        };
        let membership = Membership {
            voters: Joint {
                incoming: state.voters.iter().copied().collect(),
                outgoing: state.voters_outgoing.iter().copied().collect(),
            },
            learners: sorted(&state.learners),
            learners_next: sorted(&state.learners_next),
            auto_leave: state.auto_leave && !state.voters_outgoing.is_empty(),
        };
        let voters = &membership.voters;
        let separate = !membership.learners.iter().any(|id| voters.contains(*id));
        let next = membership
            .learners_next
            .iter()
            .all(|id| voters.outgoing.contains(*id) && !voters.incoming.contains(*id));
        let joint = !membership.is_joint() || !voters.incoming.is_empty();
        (separate && next && joint).then_some(membership)
    }

    /// Returns the membership as stored in snapshots.
    #[must_use]
    pub fn conf_state(&self) -> ConfState {
        ConfState {
            voters: self.voters.incoming.voters().to_vec(),
            voters_outgoing: self.voters.outgoing.voters().to_vec(),
            learners: self.learners.clone(),
            learners_next: self.learners_next.clone(),
            auto_leave: self.auto_leave,
        }
    }

    /// Returns true if this is a joint configuration.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.voters.outgoing.is_empty()
    }

    #[must_use]
    pub fn is_learner(&self, id: NodeId) -> bool {
        self.learners.binary_search(&id).is_ok()
    }

    /// Returns true if `id` is a voter in either half of the configuration.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(id)
    }

    /// Returns true if `id` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.is_learner(id)
    }

    #[must_use]
    pub fn is_singleton(&self, id: NodeId) -> bool {
        self.voters.incoming.voters() == [id] && !self.is_joint()
    }

    /// Returns all members, starting with the voters.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.voters.voters().chain(self.learners.iter().copied())
    }

    /// Returns the membership after a change (possibly a joint configuration).
    ///
    /// # Errors
    /// Fails if the current configuration doesn't allow the change.
    pub fn changed(&self, change: &ConfChange) -> Result<Changed, ConfChangeError> {
        if change.is_leave_joint() {
            self.leave_joint()
        } else if let Some(auto_leave) = change.enters_joint() {
            self.enter_joint(auto_leave, &change.changes)
        } else {
            self.simple(&change.changes)
        }
    }

    /// Applies changes to at most one voter, without a joint configuration.
    ///
    /// # Errors
    /// Fails in a joint configuration, and if the changes affect more than one voter or
    /// remove the last one.
    pub fn simple(&self, changes: &[ConfChangeSingle]) -> Result<Changed, ConfChangeError> {
        if self.is_joint() {
            return Err(ConfChangeError::SimpleWhileJoint);
        }
        let changed = self.with(self.clone(), changes)?;
        let (before, after) = (&self.voters.incoming, &changed.membership.voters.incoming);
        let gone = before.voters().iter().filter(|id| !after.contains(**id)).count();
        let come = after.voters().iter().filter(|id| !before.contains(**id)).count();
        if gone + come > 1 {
            return Err(ConfChangeError::TooManyChanges);
        }
        Ok(changed)
    }

    /// Enters a joint configuration: the current voters become its outgoing half, and the voters
    /// after `changes` its incoming half.
    ///
    /// # Errors
    /// Fails if the configuration is already joint, or if there are no voters before
    /// or after the change.
    pub fn enter_joint(
        &self,
        auto_leave: bool,
        changes: &[ConfChangeSingle],
    ) -> Result<Changed, ConfChangeError> {
        if self.is_joint() {
            return Err(ConfChangeError::AlreadyJoint);
        }
        if self.voters.incoming.is_empty() {
            return Err(ConfChangeError::ZeroVoters);
        }
        let mut joint = self.clone();
        joint.voters.outgoing = joint.voters.incoming.clone();
        joint.auto_leave = auto_leave;
        self.with(joint, changes)
    }

    /// Drops the outgoing half of a joint configuration.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn leave_joint(&self) -> Result<Changed, ConfChangeError> {
        if !self.is_joint() {
            return Err(ConfChangeError::NotJoint);
        }
        let mut membership = self.clone();
        for id in std::mem::take(&mut membership.learners_next) {
            insert(&mut membership.learners, id);
        }
        membership.voters.outgoing = crate::quorum::Majority::default();
        membership.auto_leave = false;
        Ok(Changed { membership, fresh: Vec::new() })
    }

    /// Applies `changes` to the incoming half of `base`.
    fn with(
        &self,
        base: Membership,
        changes: &[ConfChangeSingle],
    ) -> Result<Changed, ConfChangeError> {
        let mut changed = Changed { membership: base, fresh: Vec::new() };
        for change in changes {
            match change.kind {
                ConfChangeKind::AddNode => changed.make_voter(change.node),
                ConfChangeKind::AddLearnerNode => changed.make_learner(change.node),
                ConfChangeKind::RemoveNode => changed.membership.remove(change.node),
                ConfChangeKind::UpdateNode => {}
            }
        }
        if changed.membership.voters.incoming.is_empty() {
            return Err(ConfChangeError::RemovedAllVoters);
        }
        changed.fresh.retain(|id| changed.membership.contains(*id));
        Ok(changed)
    }

    fn remove(&mut self, id: NodeId) {
        self.voters.incoming.remove(id);
        remove(&mut self.learners, id);
        remove(&mut self.learners_next, id);
    }
}

impl Changed {
    fn make_voter(&mut self, id: NodeId) {
        self.note(id);
        remove(&mut self.membership.learners, id);
        remove(&mut self.membership.learners_next, id);
        self.membership.voters.incoming.insert(id);
    }

    fn make_learner(&mut self, id: NodeId) {
        if self.membership.is_learner(id) {
            return;
        }
        self.note(id);
        self.membership.remove(id);
        // Still a voter in the outgoing half, so it can't become a learner yet.
        if self.membership.voters.outgoing.contains(id) {
            insert(&mut self.membership.learners_next, id);
        } else {
            insert(&mut self.membership.learners, id);
        }
    }

    /// Marks `id` as fresh if it wasn't a member before this change.
    fn note(&mut self, id: NodeId) {
        if !self.membership.contains(id) {
            insert(&mut self.fresh, id);
        }
    }
}

impl Changed {
    /// Adjusts a leader's progress map to the new membership, where `last` is the end of its log.
    /// New members count as active until the next quorum check, or the leader might step down
    /// before they had a chance to respond.
    pub fn reconcile(&self, progress: &mut ProgressMap, last: Index) {
        let membership = &self.membership;
        progress.retain(|id| membership.contains(id) && self.fresh.binary_search(&id).is_err());
        for id in &self.fresh {
            let mut new = Progress::new(last.max(1), false);
            new.recent_active = true;
            progress.insert(*id, new);
        }
        for (id, pr) in &mut progress.0 {
            pr.is_learner = membership.is_learner(*id);
        }
    }
}

impl fmt::Display for Membership {
    /// Looks like `voters=(1 2 3)&&(1 2) learners=(4) learners_next=(5) autoleave`, with ids in
    /// hexadecimal, as in etcd.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |ids: &[NodeId]| {
            let ids: Vec<String> = ids.iter().map(|id| format!("{:x}", id.get())).collect();
            format!("({})", ids.join(" "))
        };
        write!(f, "voters={}", list(self.voters.incoming.voters()))?;
        if self.is_joint() {
            write!(f, "&&{}", list(self.voters.outgoing.voters()))?;
        }
        if !self.learners.is_empty() {
            write!(f, " learners={}", list(&self.learners))?;
        }
        if !self.learners_next.is_empty() {
            write!(f, " learners_next={}", list(&self.learners_next))?;
        }
        if self.auto_leave {
            f.write_str(" autoleave")?;
        }
        Ok(())
    }
}

// ---- Membership changes ----

/// An operation on a single member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConfChangeKind {
    /// Also turns a learner into a voter.
    AddNode,
    RemoveNode,
    /// Does nothing by itself, but applications can use it to replicate a new address.
    UpdateNode,
    /// Also turns a voter into a learner.
    AddLearnerNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConfChangeSingle {
    pub kind: ConfChangeKind,
    pub node: NodeId,
}

/// How to transition from the old to the new configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Transition {
    /// Use a joint configuration only if necessary, and leave it automatically.
    #[default]
    Auto,
    /// Always use one, but leave it automatically.
    JointImplicit,
    /// Remain in a joint configuration until the application proposes an empty change.
    JointExplicit,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChange {
    pub transition: Transition,
    /// The changes in order, or none to leave the joint configuration.
    pub changes: Vec<ConfChangeSingle>,
    /// Passed along for the application.
    pub context: Bytes,
}

/// Bytes before the changes.
const HEADER: usize = 3;
/// Bytes per change.
const CHANGE: usize = 9;

impl ConfChange {
    /// Returns a change of one member, using [`Transition::Auto`].
    #[must_use]
    pub fn single(kind: ConfChangeKind, node: NodeId) -> ConfChange {
        ConfChange { changes: vec![ConfChangeSingle { kind, node }], ..ConfChange::default() }
    }

    /// Returns a change that leaves the current joint configuration.
    #[must_use]
    pub fn leave_joint() -> ConfChange {
        ConfChange::default()
    }

    #[must_use]
    pub fn is_leave_joint(&self) -> bool {
        self.transition == Transition::Auto && self.changes.is_empty()
    }

    /// Returns `Some(auto_leave)` if the change requires a joint configuration.
    #[must_use]
    pub fn enters_joint(&self) -> Option<bool> {
        match self.transition {
            Transition::Auto if self.changes.len() <= 1 => None,
            Transition::Auto | Transition::JointImplicit => Some(true),
            Transition::JointExplicit => Some(false),
        }
    }

    /// Encodes the change as the payload of an entry.
    ///
    /// # Panics
    /// Panics if there are more than 65,535 changes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        if self.is_leave_joint() && self.context.is_empty() {
            return Bytes::new();
        }
        let len = HEADER + CHANGE * self.changes.len() + self.context.len();
        let mut out = BytesMut::with_capacity(len);
        out.put_u8(match self.transition {
            Transition::Auto => 0,
            Transition::JointImplicit => 1,
            Transition::JointExplicit => 2,
        });
        out.put_u16_le(u16::try_from(self.changes.len()).expect("a change of a group is small"));
        for change in &self.changes {
            out.put_u8(match change.kind {
                ConfChangeKind::AddNode => 0,
                ConfChangeKind::RemoveNode => 1,
                ConfChangeKind::UpdateNode => 2,
                ConfChangeKind::AddLearnerNode => 3,
            });
            out.put_u64_le(change.node.get());
        }
        out.put_slice(&self.context);
        out.freeze()
    }

    /// Decodes a change from the payload of an entry.
    ///
    /// # Errors
    /// Returns [`ConfChangeError::Malformed`] if this is not a valid change.
    pub fn decode(data: &Bytes) -> Result<ConfChange, ConfChangeError> {
        if data.is_empty() {
            return Ok(ConfChange::default());
        }
        let malformed = ConfChangeError::Malformed;
        let &[transition, low, high] = data.get(..HEADER).ok_or(malformed)? else {
            return Err(malformed);
        };
        let transition = match transition {
            0 => Transition::Auto,
            1 => Transition::JointImplicit,
            2 => Transition::JointExplicit,
            _ => return Err(malformed),
        };
        let end = HEADER + CHANGE * usize::from(u16::from_le_bytes([low, high]));
        let body = data.get(HEADER..end).ok_or(malformed)?;
        let changes = body.chunks_exact(CHANGE).map(|raw| {
            let kind = match raw[0] {
                0 => ConfChangeKind::AddNode,
                1 => ConfChangeKind::RemoveNode,
                2 => ConfChangeKind::UpdateNode,
                3 => ConfChangeKind::AddLearnerNode,
                _ => return Err(malformed),
            };
            let id = raw[1..].try_into().map_err(|_| malformed)?;
            let node = NodeId::new(u64::from_le_bytes(id)).ok_or(malformed)?;
            Ok(ConfChangeSingle { kind, node })
        });
        let changes = changes.collect::<Result<_, _>>()?;
        Ok(ConfChange { transition, changes, context: data.slice(end..) })
    }
}

// ---- Proposing and applying changes ----

/// Replaces invalid membership changes with empty entries, which is what the client will find at
/// that position. Only one change can be pending at a time, and a joint configuration must be left
/// before the next one (T§4.1, T§4.3).
#[cold]
pub(crate) fn check_changes(server: &Server, leader: &mut Leader, entries: &mut [Entry]) {
    for (entry, index) in entries.iter_mut().zip(server.log.terms.last.index + 1..) {
        if entry.kind == EntryKind::Normal {
            continue;
        }
        let is_pending = leader.pending_conf_index > server.log.applied;
        let is_joint = server.membership.is_joint();
        let may_follow = |change: ConfChange| !is_pending && is_joint == change.changes.is_empty();
        if server.config.disable_conf_change_validation
            || ConfChange::decode(&entry.data).is_ok_and(may_follow)
        {
            leader.pending_conf_index = index;
        } else {
            *entry = Entry::default();
        }
    }
}

/// Proposes to leave an auto-leave configuration, once the change that entered it has been applied.
/// The proposal is itself a pending change, so this won't happen twice.
pub(crate) fn leave_joint_if_due(server: &mut Server, leader: &mut Leader, applied: Index) {
    if server.membership.auto_leave && applied >= leader.pending_conf_index {
        let data = ConfChange::leave_joint().encode();
        let leave = Entry { kind: EntryKind::ConfChangeV2, data };
        // Refused during a leadership transfer, but we'll be back on a later tick.
        let _ = replication::propose(server, leader, [leave]);
    }
}

impl Raft {
    /// Applies a committed change. The new configuration is in effect from now on.
    pub(crate) fn apply_conf_change(
        &mut self,
        entry: &Entry,
    ) -> Result<ConfState, ConfChangeError> {
        let change = ConfChange::decode(&entry.data)?;
        let changed = self.server.membership.changed(&change)?;
        let next = self.switch(changed);
        self.become_next(next);
        Ok(self.server.membership.conf_state())
    }

    pub(crate) fn switch(&mut self, changed: Changed) -> Next {
        let server = &mut self.server;
        let last = server.log.terms.last.index;
        if let Role::Leader(leader) = &mut self.role {
            changed.reconcile(&mut leader.progress, last);
            if let Some(lease) = &mut leader.lease {
                lease.restart();
            }
        }
        server.membership = changed.membership;
        let Role::Leader(leader) = &mut self.role else { return Next::Stay };
        if !server.membership.is_voter(server.config.id) {
            // We were removed or demoted. Unless told to step down, we remain leader until the next
            // one is elected, but don't send anything on our own.
            return if server.config.step_down_on_removal {
                Next::Follow { term: server.term, leader: None }
            } else {
                Next::Stay
            };
        }
        // With a smaller quorum, there may be more to commit, or more reads to confirm.
        if !replication::advance_commit(server, leader) {
            replication::probe_all(server, leader);
        }
        read::confirm(server, leader);
        if leader.transferee.is_some_and(|id| !server.membership.is_voter(id)) {
            leader.transferee = None;
        }
        Next::Stay
    }
}

#[cfg(test)]
mod tests;
