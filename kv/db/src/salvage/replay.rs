//! Brings the replicas in the directory of a stopped store up to date, in memory.
//!
//! Entries that are known to be committed come first, since their splits create replicas that have
//! logs of their own. The rest of each log follows, because clients may have received an
//! acknowledgement. A newer log on another store may contradict that part, so a region that it
//! splits off only counts as an *heir* of its replica.
//!
//! A damaged directory still provides its intact checkpoint and snapshots, and the records of its log
//! before the damage. Likewise, a region only goes as far as the first entry that would stop a store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::{Entry, Index, LogId};
use raftstore::command::{Command, Content};
use raftstore::disk::{Disk, OUTDATED_FILE};
use raftstore::identity::{Phase, StoreFile};
use raftstore::machine::{Halt, ReplicaChange};
use raftstore::wal::{
    GroupLog, Inspection, LogReader, Lsn, Recovered, StartVerdict, WalError, log_before_damage,
    log_end,
};
use raftstore::{Machine, RecoveredRegion, Region, RegionId, StoreId};

use crate::engine::{MemEngine, RegionData, RegionState};
use crate::machine::{KvMachine, OpenError};
use crate::persist::lineage::has_other_founders;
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
    pub(super) logs: BTreeMap<RegionId, LogId>,
    /// Why the directory may lack entries that its store has acknowledged.
    pub flaw: Option<String>,
    /// The last record, unless the directory is damaged.
    pub(super) end: Option<Lsn>,
    /// The data was recovered after the file `store` was written, and has a history of its own.
    pub(super) has_other_founders: bool,
}

impl Survivor {
    #[must_use]
    pub fn region_count(&self) -> usize {
        self.replicas.iter().map(|it| it.state.region.id).collect::<BTreeSet<_>>().len()
    }
}

/// A region after the entries of one store's log.
#[derive(Clone)]
pub(super) struct Replica {
    pub(super) store: StoreId,
    pub(super) state: RegionState,
    pub(super) data: RegionData,
    /// The region before the entries that aren't known to be committed.
    pub(super) committed: Arc<Region>,
    /// The last entry that is known to be committed. None is for an heir.
    pub(super) commit: LogId,
    /// The first entry of each term in the log.
    pub(super) terms: Vec<LogId>,
    pub(super) heirs: Vec<Replica>,
    /// Its last command was proposed before the leader had applied the last change of members.
    pub(super) is_changing: bool,
}

impl Replica {
    /// Returns whether this replica has applied an entry that is committed, or has gone on after it.
    pub(super) fn includes(&self, committed: LogId) -> bool {
        committed <= self.commit
            || committed.index <= self.state.applied.index
                && term_among(&self.terms, committed.index) == Some(committed.term)
    }
}

struct Replay<'a> {
    store: StoreId,
    machine: KvMachine,
    log: &'a StartVerdict,
    replicas: Vec<Replica>,
    /// Describes the entries of each region that can't be applied.
    left_out: BTreeMap<RegionId, String>,
}

/// Reads a directory. Damage is only an error if no data is left.
pub fn read(disk: &dyn Disk, record: &StoreFile) -> Result<Survivor, ReplayError> {
    let identity = record.identity();
    let log = Inspection::open(disk, &identity).and_then(|it| Ok((it.verdict()?, log_end(&it)?)));
    let (log, end) = match log {
        Ok(log) => log,
        Err(error) => {
            return read_remains(disk, record, &log_before_damage(disk, &identity)?, error.into());
        }
    };

    let compacted: BTreeMap<_, _> =
        log.recovered.groups.iter().map(|(region, log)| (*region, log.compacted.index)).collect();
    let engine = match recovery::inspect(disk, &compacted) {
        Ok(engine) => engine,
        Err(error) => return read_remains(disk, record, &log, error.into()),
    };

    let has_other_founders = is_recovered(record, &engine, &log.recovered, &log.reader)?;
    let survivor = replay(record, engine, &log)?;

    let flaw = if disk.list().is_ok_and(|names| names.iter().any(|name| name == OUTDATED_FILE)) {
        Some(format!("its store went on in the directory that the file {OUTDATED_FILE} names"))
    } else if record.standing.phase == Phase::New && !survivor.replicas.iter().any(has_data) {
        Some("it has never been part of a cluster".to_owned())
    } else {
        None
    };
    let flaw = joined(flaw.into_iter().chain(survivor.flaw));
    Ok(Survivor { flaw, end: Some(end), has_other_founders, ..survivor })
}

/// Reads what is intact in a directory that a start would refuse with `error`.
fn read_remains(
    disk: &dyn Disk,
    record: &StoreFile,
    log: &StartVerdict,
    error: ReplayError,
) -> Result<Survivor, ReplayError> {
    if !error.is_damage() {
        return Err(error);
    }

    // A snapshot doesn't replace its region in the checkpoint, which may have keys that were split off.
    let (checkpoint, snapshots) = recovery::remains(disk)?;
    // The entries of a damaged log may have been replaced, so they prove nothing about the members.
    let has_other_founders = is_recovered(record, &checkpoint, &Recovered::default(), &log.reader)?;
    let mut survivor = replay(record, checkpoint, log)?;
    for snapshot in snapshots {
        survivor
            .replicas
            .extend(replay(record, snapshot, log)?.replicas.into_iter().filter(has_data));
    }

    if !survivor.replicas.iter().any(has_data) {
        return Err(error);
    }
    let flaw = joined([error.to_string()].into_iter().chain(survivor.flaw));
    Ok(Survivor { flaw, has_other_founders, ..survivor })
}

fn is_recovered(
    record: &StoreFile,
    engine: &MemEngine,
    log: &Recovered,
    reader: &LogReader,
) -> Result<bool, WalError> {
    let Some(state) = engine.read(|it| it.region(RegionId::FIRST)) else { return Ok(false) };
    let first = RecoveredRegion { region: Region::clone(&state.region), applied: state.applied };
    Ok(has_other_founders(&record.founders(), log, reader, &first)?)
}

fn has_data(replica: &Replica) -> bool {
    replica.state.applied.index > 0
}

fn replay(
    record: &StoreFile,
    engine: MemEngine,
    log: &StartVerdict,
) -> Result<Survivor, ReplayError> {
    let mut machine = KvMachine::of(engine)?;
    if machine.applied(RegionId::FIRST).is_none() {
        machine.create(Region::first(&record.founders()));
    }

    let mut regions: Vec<RegionId> = machine.recovered().iter().map(|it| it.region.id).collect();
    let mut replay = Replay {
        store: record.store,
        machine,
        log,
        replicas: Vec::new(),
        left_out: BTreeMap::new(),
    };
    let mut next = 0;
    while let Some(&region) = regions.get(next) {
        regions.extend(replay.apply(region, |log| log.hard_state.commit)?);
        next += 1;
    }

    for id in regions {
        let RegionState { region, applied, .. } = replay.current(id).0;
        let replica = replay.finish(id, &region, applied)?;
        replay.replicas.push(replica);
    }
    let last = |log: &GroupLog| LogId { term: term_at(log, log.last), index: log.last };
    let logs = log.recovered.groups.iter().map(|(region, log)| (*region, last(log))).collect();
    Ok(Survivor {
        store: record.store,
        replicas: replay.replicas,
        logs,
        flaw: joined(replay.left_out.into_values()),
        end: None,
        has_other_founders: false,
    })
}

impl<'a> Replay<'a> {
    /// Applies the rest of a region's log.
    fn finish(
        &mut self,
        id: RegionId,
        committed: &Arc<Region>,
        commit: LogId,
    ) -> Result<Replica, ReplayError> {
        let mut children = Vec::new();
        for split in self.splits(id)? {
            children.extend(self.apply(id, |_| split - 1)?);
            let before = self.replica(id, committed, commit);
            let split_off = self.apply(id, |_| split)?;

            // A split makes no child that a snapshot has made, although that may have fewer keys.
            let has_split = self.current(id).0.region.end_key != before.state.region.end_key;
            if has_split && split_off.is_empty() && committed.id == id {
                self.replicas.push(before);
            }
            children.extend(split_off);
        }
        children.extend(self.apply(id, |log| log.last)?);

        let now = self.replica(id, committed, commit);
        let heirs = children.into_iter().map(|id| self.finish(id, committed, LogId::ZERO));
        let heirs = heirs.collect::<Result<_, _>>()?;
        let is_changing =
            self.last_conf_ver(&now.state).is_some_and(|it| it < now.state.region.epoch.conf_ver);
        Ok(Replica { heirs, is_changing, ..now })
    }

    fn replica(&self, id: RegionId, committed: &Arc<Region>, commit: LogId) -> Replica {
        let ((state, data), committed) = (self.current(id), Arc::clone(committed));
        let terms = self.log.recovered.groups.get(&id).map_or(Vec::new(), |log| log.terms.clone());
        let (store, heirs) = (self.store, Vec::new());
        Replica { store, state, data, committed, commit, terms, heirs, is_changing: false }
    }

    /// Returns the entries that a region has yet to apply, and that may split it.
    fn splits(&self, id: RegionId) -> Result<Vec<Index>, WalError> {
        let (mut next, mut splits) = (self.current(id).0.applied.index + 1, Vec::new());
        let end = self.continuation(id).map_or(0, |log| log.last + 1);
        while next < end {
            let entries = self.log.reader.entries(id, next..end, READ_BYTES)?;
            for entry in entries.iter() {
                if let Ok(Content::Application(command)) = Content::decode(entry.entry, id)
                    && KvMachine::may_split(command.body)
                {
                    splits.push(entry.id.index);
                }
            }
            next += entries.len() as Index;
        }
        Ok(splits)
    }

    /// Returns a region's log, unless the checkpoint has the data of an earlier replica.
    fn continuation(&self, id: RegionId) -> Option<&'a GroupLog> {
        let applied = self.current(id).0.applied;
        self.log.recovered.groups.get(&id).filter(|log| {
            (log.compacted.index..=log.last).contains(&applied.index)
                && term_at(log, applied.index) == applied.term
        })
    }

    /// Returns the `conf_ver` under which the last entry was proposed, if that is a command in the log.
    fn last_conf_ver(&self, RegionState { region, applied, .. }: &RegionState) -> Option<u64> {
        let log = self.log.recovered.groups.get(&region.id)?;
        let last = Some(applied.index).filter(|it| log.compacted.index < *it && *it <= log.last)?;
        let entries = self.log.reader.entries(region.id, last..last + 1, READ_BYTES).ok()?;
        Some(Command::decode(&entries.iter().next()?.entry.data).ok()?.epoch.conf_ver)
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
        until: impl Fn(&GroupLog) -> Index,
    ) -> Result<Vec<RegionId>, ReplayError> {
        let (reader, log) = (&self.log.reader, self.continuation(id));
        let mut end = log.map_or(0, |log| until(log).min(log.last) + 1);
        let mut next = self.current(id).0.applied.index + 1;
        while next < end {
            let entries = reader.entries(id, next..end, READ_BYTES).map_err(WalError::from)?;
            let invalid =
                entries.iter().find_map(|it| Some((it.id.index, check(it.entry, id).err()?)));
            if let Some((first, why)) = invalid {
                let last = log.map_or(first, |log| log.last);
                let what = format!("entries {first} to {last} of region {id} are left out");
                self.left_out
                    .insert(id, format!("{what}, since the first can't be applied: {why}"));
                end = first;
                continue;
            }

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

/// Checks that a store can apply an entry, and restart with it.
fn check(entry: &Entry, region: RegionId) -> Result<(), String> {
    match Content::decode(entry, region).map_err(|why| why.to_string())? {
        Content::Application(command) => KvMachine::check_proposal(&command, raftstore::VERSION),
        _ => Ok(()),
    }
}

fn joined(flaws: impl Iterator<Item = String>) -> Option<String> {
    flaws.reduce(|all, next| format!("{all}; {next}"))
}

fn term_at(log: &GroupLog, index: Index) -> raft::Term {
    term_among(&log.terms, index).unwrap_or(log.compacted.term)
}

fn term_among(runs: &[LogId], index: Index) -> Option<raft::Term> {
    runs.iter().rfind(|run| run.index <= index).map(|run| run.term)
}
