//! Brings the replicas in the directory of a stopped store up to date, in memory.
//!
//! Entries that are known to be committed come first, since their splits create replicas that have
//! logs of their own. The rest of each log follows, because clients may have received an
//! acknowledgement. A newer log on another store may contradict that part, so a region that it
//! splits off only counts as an *heir* of its replica.
//!
//! A damaged directory still provides its intact checkpoint and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::{Index, LogId};
use raftstore::disk::Disk;
use raftstore::identity::StoreFile;
use raftstore::internal::OUTDATED_FILE;
use raftstore::machine::{Halt, ReplicaChange};
use raftstore::wal::{GroupLog, Inspection, StartVerdict, WalError};
use raftstore::{Machine, Region, RegionId, StoreId};

use crate::engine::{MemEngine, RegionData, RegionState};
use crate::machine::{KvMachine, OpenError};
use crate::persist::recovery;

/// Read and apply this much of the log at a time.
pub const READ_BYTES: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Checkpoint(#[from] OpenError),
    #[error(transparent)]
    Halted(#[from] Halt),
}

impl ReplayError {
    /// Returns whether files are damaged or missing, so that another attempt would fail too.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            ReplayError::Log(
                WalError::Corrupt { .. } | WalError::Gap { .. } | WalError::Lost { .. }
            ) | ReplayError::Checkpoint(OpenError::Damaged { .. } | OpenError::Gap { .. })
        )
    }
}

/// What one directory holds.
pub struct Survivor {
    pub(super) store: StoreId,
    /// Includes the first region.
    pub(super) replicas: Vec<Replica>,
    /// The last entry of each log, even if there is no data to apply it to.
    pub(super) logs: Vec<(RegionId, LogId)>,
    /// Why the directory may lack entries that its store has acknowledged.
    pub flaw: Option<String>,
}

impl Survivor {
    #[must_use]
    pub fn region_count(&self) -> usize {
        self.replicas.iter().map(|it| it.state.region.id).collect::<BTreeSet<_>>().len()
    }
}

/// A region after all entries of one store's log.
pub(super) struct Replica {
    pub(super) state: RegionState,
    pub(super) data: RegionData,
    /// The region before the entries that aren't known to be committed.
    pub(super) committed: Arc<Region>,
    pub(super) heirs: Vec<Replica>,
}

struct Replay<'a> {
    store: StoreId,
    machine: KvMachine,
    log: Option<&'a StartVerdict>,
}

/// Reads a directory. Damage is only an error if no data is left.
pub fn read(disk: &dyn Disk, record: &StoreFile) -> Result<Survivor, ReplayError> {
    let log = match Inspection::open(disk, &record.identity()).and_then(|log| log.verdict()) {
        Ok(log) => log,
        Err(error) => return read_remains(disk, record, None, error.into()),
    };

    let compacted: BTreeMap<_, _> =
        log.recovered.groups.iter().map(|(region, log)| (*region, log.compacted.index)).collect();
    let engine = match recovery::inspect(disk, &compacted) {
        Ok(engine) => engine,
        Err(error) => return read_remains(disk, record, Some(&log), error.into()),
    };

    let is_outdated = disk.list().is_ok_and(|names| names.iter().any(|name| name == OUTDATED_FILE));
    let flaw = is_outdated
        .then(|| format!("its store went on in the directory that the file {OUTDATED_FILE} names"));
    Ok(Survivor { flaw, ..replay(record, engine, Some(&log))? })
}

/// Reads what is intact in a directory that a start would refuse with `error`.
fn read_remains(
    disk: &dyn Disk,
    record: &StoreFile,
    log: Option<&StartVerdict>,
    error: ReplayError,
) -> Result<Survivor, ReplayError> {
    if !error.is_damage() {
        return Err(error);
    }

    // A snapshot doesn't replace its region in the checkpoint, which may have keys that were split off.
    let (checkpoint, snapshots) = recovery::remains(disk)?;
    let mut survivor = replay(record, checkpoint, log)?;
    for snapshot in snapshots {
        survivor
            .replicas
            .extend(replay(record, snapshot, log)?.replicas.into_iter().filter(has_data));
    }

    if !survivor.replicas.iter().any(has_data) {
        return Err(error);
    }
    Ok(Survivor { flaw: Some(error.to_string()), ..survivor })
}

fn has_data(replica: &Replica) -> bool {
    replica.state.applied.index > 0
}

fn replay(
    record: &StoreFile,
    engine: MemEngine,
    log: Option<&StartVerdict>,
) -> Result<Survivor, ReplayError> {
    let mut machine = KvMachine::of(engine)?;
    if machine.applied(RegionId::FIRST).is_none() {
        machine.create(Region::first(&record.founders()));
    }

    let mut regions: Vec<RegionId> = machine.recovered().iter().map(|it| it.region.id).collect();
    let mut replay = Replay { store: record.store, machine, log };
    let mut next = 0;
    while let Some(&region) = regions.get(next) {
        regions.extend(replay.apply(region, |log| log.hard_state.commit)?);
        next += 1;
    }

    let replicas = regions.into_iter().map(|id| replay.finish(id)).collect::<Result<_, _>>()?;
    let last = |log: &GroupLog| LogId { term: term_at(log, log.last), index: log.last };
    let groups = log.iter().flat_map(|log| &log.recovered.groups);
    let logs = groups.map(|(region, log)| (*region, last(log))).collect();
    Ok(Survivor { store: record.store, replicas, logs, flaw: None })
}

impl Replay<'_> {
    /// Applies the rest of a region's log.
    fn finish(&mut self, id: RegionId) -> Result<Replica, ReplayError> {
        let committed = self.current(id).0.region;
        let children = self.apply(id, |log| log.last)?;
        let heirs = children.into_iter().map(|id| self.finish(id)).collect::<Result<_, _>>()?;

        let (state, data) = self.current(id);
        Ok(Replica { state, data, committed, heirs })
    }

    fn current(&self, id: RegionId) -> (RegionState, RegionData) {
        self.machine.reader().read(|state| {
            let known = state.region(id).expect("no region is removed during the replay");
            (known, state.content().data(id).clone())
        })
    }

    /// Applies the entries up to the one that `until` picks, and returns the regions they split off.
    fn apply(
        &mut self,
        id: RegionId,
        until: fn(&GroupLog) -> Index,
    ) -> Result<Vec<RegionId>, ReplayError> {
        let Some(StartVerdict { recovered, reader, .. }) = self.log else { return Ok(Vec::new()) };

        // A checkpoint may have the data of an earlier replica, which the log doesn't continue.
        let applied = self.current(id).0.applied;
        let continues = |log: &&GroupLog| {
            (log.compacted.index..=log.last).contains(&applied.index)
                && term_at(log, applied.index) == applied.term
        };
        let log = recovered.groups.get(&id).filter(continues);

        let end = log.map_or(0, |log| until(log).min(log.last) + 1);
        let mut next = applied.index + 1;
        while next < end {
            let entries = reader.entries(id, next..end, READ_BYTES).map_err(WalError::from)?;
            next += entries.len() as Index;
            self.machine.apply(id, &entries).halt.map_or(Ok(()), Err)?;
        }

        let child = |change| match change {
            ReplicaChange::Split { child, .. } => Some(child.id),
            _ => None,
        };
        Ok(self.machine.replica_changes(self.store).into_iter().filter_map(child).collect())
    }
}

fn term_at(log: &GroupLog, index: Index) -> raft::Term {
    let runs = std::iter::once(&log.compacted).chain(&log.terms);
    runs.take_while(|run| run.index <= index).last().map_or(0, |run| run.term)
}
