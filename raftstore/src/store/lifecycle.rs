//! Opens and removes the replicas of a running store.
//!
//! ```text
//!           Assign            a snapshot, or a split
//!   absent ────────► empty ──────────────────────────► with data
//!      ▲               │                                   │
//!      └───────────────┴──────────── Revoke ───────────────┘
//! ```
//!
//! Only the state machine opens and removes replicas ([`ReplicaChange`]). A message never does, so
//! there are no tombstones.
//!
//! An *empty* replica votes, but never campaigns. It must vote: if two of three stores skip a split
//! by installing a snapshot of the parent, the child has no other majority.
//!
//! To take the data of a split, or to be removed, a replica is closed until a record is durable:
//!
//! | | the record | then |
//! |---|---|---|
//! | split | starts the log after [`SPLIT_START`], and keeps term and vote | the group opens again |
//! | removal | removes the group | the state machine drops the data |
//!
//! Every record also carries the commit indexes that haven't been written yet. The entries that
//! caused it are thus committed on disk too, and [`crate::start`] can replay them.

use std::collections::{BTreeMap, BTreeSet};

use raft::{Body, ConfState, HardState, Index, InitialState, LogId, NewError, NodeId};
use raft::{RawNode, RoleKind};

use super::group::Group;
use super::{GroupWrite, List, Store};
use crate::applier::{LogEvent, SaveRequest, Task};
use crate::codec::message::PeerMessage;
use crate::machine::{Assignment, Machine, ReplicaChange, SPLIT_START};
use crate::region::{Region, RegionId, StoreId};
use crate::storage::Slot;
use crate::wal::{GroupLog, LogReader};

/// The most recent messages that are kept for a replica until it has the data of a split.
const HELD_MAX: usize = 16;

pub(super) struct Lifecycle {
    pub(super) reader: LogReader,
    save: SaveRequest,
    /// Assigned, but not open yet.
    unopened: BTreeMap<RegionId, Assignment>,
    revoked: BTreeSet<RegionId>,
    /// Data from splits that no replica has taken yet.
    children: BTreeMap<RegionId, Child>,
    pinned: BTreeSet<RegionId>,
    closed: BTreeMap<RegionId, Closed>,
    expecting: BTreeMap<RegionId, Expecting>,
    /// Regions whose next step may be possible.
    due: BTreeSet<RegionId>,
    /// New regions in which this store campaigns at each heartbeat, and until which tick.
    eager: Vec<(RegionId, u64)>,
}

struct Child {
    region: Region,
    /// This store led the parent.
    is_heir: bool,
}

/// Why a replica is closed.
enum Closed {
    Splitting { child: Box<Child>, peer: NodeId, hard_state: HardState, has_promised: bool },
    Removing,
}

/// An empty replica that will probably get its data from a split on this store.
#[derive(Default)]
struct Expecting {
    parent: Option<RegionId>,
    /// When the first append has arrived.
    since: Option<u64>,
    /// Something other than a request for its vote has arrived, so a lease may rest on this replica.
    may_know_leader: bool,
    held: Vec<(StoreId, PeerMessage)>,
}

impl Expecting {
    fn keep(&mut self, from: StoreId, message: PeerMessage) {
        if self.held.len() == HELD_MAX {
            self.held.remove(0);
        }
        self.held.push((from, message));
    }
}

impl Lifecycle {
    pub(super) fn new(reader: LogReader, save: SaveRequest) -> Lifecycle {
        Lifecycle {
            reader,
            save,
            unopened: BTreeMap::new(),
            revoked: BTreeSet::new(),
            children: BTreeMap::new(),
            pinned: BTreeSet::new(),
            closed: BTreeMap::new(),
            expecting: BTreeMap::new(),
            due: BTreeSet::new(),
            eager: Vec::new(),
        }
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }
}

/// How a group begins.
pub(crate) struct Opening {
    pub(crate) region: Region,
    pub(crate) peer: NodeId,
    pub(crate) log: GroupLog,
    pub(crate) applied: Index,
    pub(crate) durable: Index,
    /// It may have promised a leader not to vote.
    pub(crate) has_promised: bool,
}

impl<M: Machine> Store<M> {
    /// Returns the regions of which this store has a replica, ordered by id.
    pub fn regions(&self) -> impl Iterator<Item = RegionId> {
        self.groups.keys().copied()
    }

    pub(crate) fn open(&mut self, opening: Opening) -> Result<(), NewError> {
        let Opening { region, peer, log, applied, durable, has_promised } = opening;
        let id = region.id;
        let initial = InitialState {
            hard_state: log.hard_state,
            conf_state: ConfState::clone(&region.conf),
            compacted: log.compacted,
            terms: log.terms,
            last: log.last,
        };

        // A promise leaves no trace on disk, and an empty replica may leave none either. So any
        // replica that opens soon after the start may have made one before.
        let has_promised = has_promised || self.now < u64::from(self.config.election_ticks);
        let config = self.config.raft::<M>(peer, id, applied);
        let mut config = raft::Config { is_restarted: has_promised, ..config };
        (self.adjust_raft)(&mut config);

        let slot = Slot::default();
        let is_restarted = config.is_restarted;
        let storage = slot.storage(id, initial, self.lifecycle.reader.clone());
        let mut raw = RawNode::new(config, storage)?;
        if !is_restarted {
            // A region that was split off has a hard state from the start.
            raw.waive_promise();
        }
        let mut group = Group::new(region, raw, slot, durable, &self.config);
        group.note_applied_before(self.lifecycle.reader.sizes(id, applied));
        if M::CAN_SPLIT {
            // The commit index may come from a checkpoint that isn't durable.
            group.note_written(log.hard_state);
        }
        self.liveness.add(group.region());
        self.lists.offer(List::Awake, &mut group, self.now);
        self.groups.insert(id, group);
        self.input(id);
        Ok(())
    }

    /// Notes a change, which takes effect in the next round at the earliest.
    pub(crate) fn change_replica(&mut self, change: ReplicaChange) {
        let life = &mut self.lifecycle;
        let id = match change {
            ReplicaChange::Assign(assignment) => {
                let id = assignment.region.id;
                let current = match life.closed.get(&id) {
                    Some(Closed::Splitting { peer, .. }) => Some(*peer),
                    _ => self.groups.get(&id).map(|group| group.raw().id()),
                };
                if current == Some(assignment.peer) {
                    return;
                }
                life.revoked.extend(current.map(|_| id));
                life.unopened.insert(id, assignment);
                id
            }
            ReplicaChange::Revoke(id) => {
                life.unopened.remove(&id);
                life.revoked.insert(id);
                id
            }
            ReplicaChange::Split { parent, child } => {
                let id = child.id;
                let is_heir = self.groups.get(&parent).is_some_and(Group::is_leader);
                life.children.insert(id, Child { region: child, is_heir });
                id
            }
            ReplicaChange::Pin(id) => {
                life.pinned.insert(id);
                return;
            }
            ReplicaChange::Unpin(id) => {
                life.pinned.remove(&id);
                id
            }
            ReplicaChange::InUse(stores) => {
                let first = self.groups.get_mut(&RegionId::FIRST);
                return first.into_iter().for_each(|group| group.retained.clone_from(&stores));
            }
        };
        life.due.insert(id);
    }

    /// Takes the next step for each replica that has one, and adds its record to `writes`.
    pub(super) fn advance_replicas(&mut self, writes: &mut Vec<GroupWrite>) {
        for id in std::mem::take(&mut self.lifecycle.due) {
            if self.lifecycle.closed.contains_key(&id) {
                continue;
            }
            if self.lifecycle.revoked.contains(&id) {
                writes.extend(self.begin_removal(id));
                continue;
            }

            if let Some(Assignment { region, peer, parent }) = self.lifecycle.unopened.remove(&id) {
                let log = GroupLog::default();
                let empty =
                    Opening { region, peer, log, applied: 0, durable: 0, has_promised: false };
                self.open(empty).expect("an empty log is consistent");
                self.lifecycle.expecting.insert(id, Expecting { parent, ..Expecting::default() });
            }
            writes.extend(self.begin_split(id));
        }
    }

    fn begin_removal(&mut self, id: RegionId) -> Option<GroupWrite> {
        // An entry that is still being applied could be a split, and pin the region.
        if self.groups.get(&id).is_some_and(|group| !group.is_at_rest()) || self.is_pinned(id) {
            return None;
        }

        self.close(id);
        self.lifecycle.revoked.remove(&id);
        self.lifecycle.expecting.remove(&id);
        self.lifecycle.closed.insert(id, Closed::Removing);
        log::debug!("region {id}: removing the replica on store {}", self.config.store);
        Some(GroupWrite::of_event(id, LogEvent::Removal, None))
    }

    fn begin_split(&mut self, id: RegionId) -> Option<GroupWrite> {
        let raw = self.groups.get(&id)?.raw();
        let child = Box::new(self.lifecycle.children.remove(&id)?);
        if raw.last() != LogId::ZERO {
            // A snapshot was faster.
            return None;
        }

        let term = raw.term().max(SPLIT_START.term);
        let hard_state = HardState { term, commit: SPLIT_START.index, ..raw.hard_state() };
        let has_promised = raw.leader().is_some()
            || self.lifecycle.expecting.get(&id).is_none_or(|it| it.may_know_leader);
        let peer = raw.id();
        self.close(id);

        let closed = Closed::Splitting { child, peer, hard_state, has_promised };
        self.lifecycle.closed.insert(id, closed);
        Some(GroupWrite::of_event(id, LogEvent::Split, Some(hard_state)))
    }

    fn close(&mut self, id: RegionId) {
        let Some(mut group) = self.groups.remove(&id) else { return };
        group.close();
        self.pending -= group.counted;
        self.backlog.count(&mut group.unapplied, <_>::default());
        self.liveness.remove(group.region());
        self.lists.stop_ticks(&mut group);
        self.lists.offer(List::Changed, &mut group, self.now);
    }

    /// Continues after the record of a closed replica has become durable.
    pub(super) fn event_persisted(&mut self, id: RegionId, event: LogEvent) {
        self.early.tasks.push(Task::Follow { region: id, event });
        if event == LogEvent::Removal {
            return;
        }
        let Some(Closed::Splitting { child, peer, hard_state, has_promised }) =
            self.lifecycle.closed.remove(&id)
        else {
            unreachable!("a replica stays closed until its record is durable");
        };

        let (region, applied) = (child.region, SPLIT_START.index);
        let log = GroupLog { hard_state, compacted: SPLIT_START, terms: Vec::new(), last: applied };
        let opening = Opening { region, peer, log, applied, durable: applied, has_promised };
        self.open(opening).expect("a split creates a valid region");

        let held = self.lifecycle.expecting.remove(&id).unwrap_or_default().held;
        held.into_iter().for_each(|(from, message)| self.step(from, message));
        if child.is_heir {
            self.lifecycle.eager.push((id, self.now + u64::from(self.config.election_ticks)));
            self.campaign(id);
        }
        self.lifecycle.due.insert(id);
    }

    /// Continues after the state machine has dropped a region's data.
    pub(super) fn replica_removed(&mut self, id: RegionId) {
        self.lifecycle.closed.remove(&id);
        self.lifecycle.children.remove(&id);
        self.lifecycle.due.insert(id);
    }

    /// Returns whether a region must keep its log. If so, asks for the checkpoint that ends this.
    pub(super) fn is_pinned(&self, id: RegionId) -> bool {
        let is_pinned = self.lifecycle.pinned.contains(&id);
        if is_pinned {
            self.lifecycle.save.set();
        }
        is_pinned
    }

    /// Keeps a message back if its replica is about to get the data of a split, and otherwise
    /// returns it. Rejecting an append would make the leader send all that data as a snapshot.
    pub(super) fn hold(&mut self, from: StoreId, message: PeerMessage) -> Option<PeerMessage> {
        let id = message.region;
        let Some(expecting) = self.lifecycle.expecting.get_mut(&id) else { return Some(message) };

        if let Some(group) = self.groups.get(&id) {
            if group.raw().last() != LogId::ZERO {
                self.lifecycle.expecting.remove(&id);
                return Some(message);
            }
            match message.message.body {
                // If the replica is closed before its vote is durable, it must answer again afterwards.
                Body::RequestVote { pre: false, .. } => expecting.keep(from, message.clone()),
                Body::RequestVote { .. } => {}
                _ => expecting.may_know_leader = true,
            }
            if !matches!(message.message.body, Body::AppendEntries { .. }) {
                return Some(message);
            }

            let parent = expecting.parent.and_then(|parent| self.groups.get(&parent));
            let will_split = parent.is_some_and(|parent| {
                parent.raw().last() != LogId::ZERO
                    && parent.region().contains(&group.region().start_key)
            });
            let waited = self.now - *expecting.since.get_or_insert(self.now);
            if !will_split || waited > 2 * u64::from(self.config.election_ticks) {
                return Some(message);
            }
        }

        expecting.keep(from, message);
        None
    }

    pub(super) fn tick_replicas(&mut self) {
        self.lifecycle.due.extend(&self.lifecycle.revoked);

        // The other stores may not have opened their replicas when the first request arrived.
        let (now, groups) = (self.now, &self.groups);
        let is_asking =
            |id| groups.get(&id).is_some_and(|it| it.raw().role() == RoleKind::PreCandidate);
        self.lifecycle.eager.retain(|(id, until)| now < *until && is_asking(*id));
        if now.is_multiple_of(self.config.heartbeat_ticks.into()) {
            for (id, _) in self.lifecycle.eager.clone() {
                self.campaign(id);
            }
        }
    }
}
