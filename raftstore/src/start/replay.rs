//! Works out which replicas a store had when it stopped.
//!
//! A checkpoint may be older than the records that have opened and removed replicas. Those records
//! include the commit indexes of the entries that caused them, so replaying the logs that far
//! brings the state machine up to date: first the directory in the first region, and then, if a
//! replica has a log but no data, the splits.
//!
//! A checkpoint has both halves of a split or neither. The split is replayed from the parent's log,
//! so until a checkpoint has both halves, the parent is neither removed nor replaced by a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use raft::{Index, LogId};

use super::{StartError, check_fit};
use crate::machine::{Assignment, Machine, RecoveredRegion, ReplicaChange, SPLIT_START};
use crate::region::{RegionId, StoreId};
use crate::wal::{GroupLog, LogReader};

/// The size of the entries that are read at once.
const READ_BYTES: u64 = 4 << 20;

/// The replicas of a store according to its state machine.
#[derive(Default)]
pub(super) struct Replicas {
    /// Without the first region.
    pub(super) assigned: BTreeMap<RegionId, Assignment>,
    pub(super) revoked: BTreeSet<RegionId>,
    /// All other changes, in order.
    pub(super) changes: Vec<ReplicaChange>,
}

pub(super) struct Replay<'a, M> {
    pub(super) store: StoreId,
    pub(super) machine: &'a mut M,
    pub(super) groups: &'a BTreeMap<RegionId, GroupLog>,
    pub(super) reader: &'a LogReader,
}

impl<M: Machine> Replay<'_, M> {
    /// Applies the first region's entries up to [`Machine::starts_after`].
    pub(super) fn catch_up(&mut self) -> Result<(), StartError> {
        let commit = self.machine.starts_after();
        if commit == 0 {
            return Ok(());
        }
        let applied = self.known().get(&RegionId::FIRST).map_or(LogId::ZERO, |it| it.applied);
        self.replay_to(RegionId::FIRST, applied, commit)
    }

    /// Returns the replicas, or `None` if the machine has no directory.
    pub(super) fn run(mut self) -> Result<Option<Replicas>, StartError> {
        if self.machine.has_directory() || self.groups.keys().any(|id| *id != RegionId::FIRST) {
            let first = self.known().remove(&RegionId::FIRST);
            first.map_or(Ok(()), |first| self.replay(RegionId::FIRST, first.applied))?;
        }
        if !self.machine.has_directory() {
            return Ok(None);
        }

        let mut replicas = Replicas::default();
        self.collect(&mut replicas);
        self.drop_stale(&replicas);

        let known = self.known();
        let lacks_data = |id: &RegionId| !known.contains_key(id) && self.log(*id).last > 0;
        if replicas.assigned.keys().any(lacks_data) {
            let mut parents: Vec<_> = known.iter().map(|(id, it)| (*id, it.applied)).collect();
            while let Some((id, applied)) = parents.pop() {
                self.replay(id, applied)?;
                parents.extend(self.collect(&mut replicas).into_iter().map(|id| (id, SPLIT_START)));
            }
        }
        Ok(Some(replicas))
    }

    fn known(&self) -> BTreeMap<RegionId, RecoveredRegion> {
        self.machine.recovered().into_iter().map(|it| (it.region.id, it)).collect()
    }

    fn log(&self, id: RegionId) -> GroupLog {
        self.groups.get(&id).cloned().unwrap_or_default()
    }

    /// Takes the machine's changes, and returns the regions that splits have created.
    fn collect(&mut self, replicas: &mut Replicas) -> Vec<RegionId> {
        let mut children = Vec::new();
        for change in self.machine.replica_changes(self.store) {
            match change {
                ReplicaChange::Assign(it) => _ = replicas.assigned.insert(it.region.id, it),
                ReplicaChange::Split { child, .. } => children.push(child.id),
                ReplicaChange::Revoke(id) => _ = replicas.revoked.insert(id),
                other => replicas.changes.push(other),
            }
        }
        children
    }

    /// Drops the data of earlier replicas whose logs were removed after the checkpoint.
    fn drop_stale(&mut self, replicas: &Replicas) {
        for (id, RecoveredRegion { region, applied }) in self.known() {
            let Some(assignment) = replicas.assigned.get(&id) else { continue };
            let is_earlier = region.peer(assignment.peer).is_none() && applied != SPLIT_START;
            if is_earlier && check_fit(id, &self.log(id), applied).is_err() {
                self.machine.remove(id);
            }
        }
    }

    /// Applies the committed entries after `applied`, provided that the log continues from there.
    fn replay(&mut self, region: RegionId, applied: LogId) -> Result<(), StartError> {
        self.replay_to(region, applied, self.log(region).hard_state.commit)
    }

    fn replay_to(
        &mut self,
        region: RegionId,
        applied: LogId,
        commit: Index,
    ) -> Result<(), StartError> {
        let log = self.log(region);
        if check_fit(region, &log, applied).is_err() {
            return Ok(());
        }

        let failed = |why: String| StartError::Replay { region, why };
        let end: Index = commit.min(log.last) + 1;
        let mut next = applied.index + 1;
        while next < end {
            let entries = self.reader.entries(region, next..end, READ_BYTES);
            let entries = entries.map_err(|why| failed(why.to_string()))?;
            if let Some(halt) = self.machine.apply(region, &entries).halt {
                return Err(failed(halt.why));
            }
            next = entries.last().map_or(end, |last| last.index + 1);
        }
        Ok(())
    }
}
