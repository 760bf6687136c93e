//! Recovers a store from disk, provided that the log and the state machine fit together.
//!
//! The log and the checkpoints are written independently, so we may find them in any of these
//! states after a crash:
//!
//! ```text
//!   log           compacted ·········· last          commit: as of the last sync, or later
//!   checkpoint           ▲ applied
//!   must hold     compacted ≤ applied ≤ last, and the same term at `applied`
//! ```
//!
//! Entries are only applied once they are in the local log, so a checkpoint never contains more
//! than the log. And they are only removed from the log once a checkpoint covers them. After
//! installing a snapshot, the log starts right after it, and the state machine has already loaded
//! it ([`crate::snapshot`]). Anything else means that data was lost or replaced, and the store must
//! not vote or acknowledge anything (W4, K11). The commit index may lag behind the applied index,
//! in which case it is corrected (P4).
//!
//! With several regions, `replay` first finds out which replicas the store has.
//!
//! [`Directory`] takes all steps from a locked directory to a store.

mod directory;
mod replay;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raft::{Entries, HardState, LogId, NewError, NodeId};

use self::replay::{Replay, Replicas};
use crate::applier::Applier;
use crate::disk::Disk;
use crate::identity::{Identity, StoreFile};
use crate::machine::{Machine, RecoveredRegion, ReplicaChange, SPLIT_START};
use crate::region::{Region, RegionId};
use crate::store::{Opening, Store, StoreConfig};
use crate::wal::{GroupLog, GroupRecord, LogReader, Wal, WalOptions};

pub use directory::{Directory, DirectoryError, Started};

/// Why a store could not be started. Nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Log entries between the checkpoint and the start of the log are missing.
    #[error(
        "region {region}: entries are missing between the last checkpoint ({applied}) and the start of the log ({compacted})"
    )]
    StateBehindLog { region: RegionId, compacted: LogId, applied: LogId },
    /// The checkpoint goes further than the log.
    #[error(
        "region {region}: the last checkpoint ({applied}) contains entries that are missing from the log, which ends at index {last}"
    )]
    LogBehindState { region: RegionId, applied: LogId, last: u64 },
    /// The state machine doesn't know this region.
    #[error("the log contains region {0}, which is missing from the last checkpoint")]
    UnknownGroup(RegionId),
    #[error("this store was removed from region {0}. To join again, use an empty directory")]
    NotAMember(RegionId),
    #[error(
        "the cluster requires version {needed}, but this program only supports {newest}. Install a newer version"
    )]
    TooOld { needed: u32, newest: u32 },
    #[error("region {region}: {source}")]
    Raft { region: RegionId, source: NewError },
    #[error("region {region}: the log cannot be replayed: {why}")]
    Replay { region: RegionId, why: String },
}

/// Creates the store and the applier from the log (`groups` and `reader`), or using `bootstrap` if
/// the disk is empty.
pub fn start<M: Machine>(
    config: StoreConfig,
    machine: M,
    bootstrap: Region,
    groups: &BTreeMap<RegionId, GroupLog>,
    reader: &LogReader,
) -> Result<(Store<M>, Applier<M>), StartError> {
    start_adjusted(config, |_| {}, machine, bootstrap, groups, reader)
}

fn start_adjusted<M: Machine>(
    config: StoreConfig,
    adjust_raft: fn(&mut raft::Config),
    machine: M,
    bootstrap: Region,
    groups: &BTreeMap<RegionId, GroupLog>,
    reader: &LogReader,
) -> Result<(Store<M>, Applier<M>), StartError> {
    let recovered = machine.recovered();
    let mut applier = Applier::new(machine, config.store, u64::from(config.read_deadline_ticks));
    // If we crash before writing the first checkpoint, we only have the log, and maybe snapshots.
    let has_first = recovered.iter().any(|it| it.region.id == bootstrap.id);
    let mut created = None;
    if recovered.is_empty() || (M::CAN_SPLIT && !has_first && groups.contains_key(&bootstrap.id)) {
        applier.create(bootstrap.clone());
        created = Some(RecoveredRegion { region: bootstrap, applied: LogId::ZERO });
    }

    let mut replay = Replay { store: config.store, machine: applier.machine_mut(), groups, reader };
    replay.catch_up()?;
    let replicas = if M::CAN_SPLIT { replay.run()? } else { None };
    // A machine needn't list a region that it has only just created.
    let known = created.into_iter().chain(applier.machine().recovered());
    let mut known: BTreeMap<_, _> = known.map(|it| (it.region.id, it)).collect();

    let store = Store::new(config, adjust_raft, reader.clone(), applier.save_request());
    let mut starting = Starting { store, applier, groups };
    if let Some(replicas) = replicas {
        let first = known.remove(&RegionId::FIRST).ok_or(StartError::UnknownGroup(RegionId::FIRST));
        starting.open_member(first?)?;
        starting.open_assigned(replicas, known)?;
    } else {
        if let Some(&unknown) = groups.keys().find(|region| !known.contains_key(region)) {
            return Err(StartError::UnknownGroup(unknown));
        }
        known.into_values().try_for_each(|state| starting.open_member(state))?;
    }
    Ok((starting.store, starting.applier))
}

/// A store whose groups are being opened.
struct Starting<'a, M: Machine> {
    store: Store<M>,
    applier: Applier<M>,
    groups: &'a BTreeMap<RegionId, GroupLog>,
}

impl<M: Machine> Starting<'_, M> {
    /// Opens a region whose own data names this store's peer.
    fn open_member(&mut self, state: RecoveredRegion) -> Result<(), StartError> {
        let (needed, newest) = (state.region.version, self.store.config().version);
        if newest < needed {
            return Err(StartError::TooOld { needed, newest });
        }
        let id = state.region.id;
        check_fit(id, &self.log(id), state.applied)?;

        let peer = state.region.peer_on(self.store.config().store).map(|peer| peer.id);
        self.open(state, peer.ok_or(StartError::NotAMember(id))?)
    }

    /// Opens the replicas that the directory names, and begins to remove all others.
    fn open_assigned(
        &mut self,
        Replicas { assigned, revoked, mut changes }: Replicas,
        mut known: BTreeMap<RegionId, RecoveredRegion>,
    ) -> Result<(), StartError> {
        let others = known.keys().chain(self.groups.keys());
        let others = others.filter(|id| **id != RegionId::FIRST && !assigned.contains_key(id));
        for &id in others {
            changes.push(match known.get(&id) {
                // The local directory hasn't heard of it yet.
                Some(state) if !revoked.contains(&id) => {
                    ReplicaChange::Split { parent: id, child: state.region.clone() }
                }
                _ => ReplicaChange::Revoke(id),
            });
        }

        for (id, assignment) in assigned {
            let empty = RecoveredRegion { region: assignment.region, applied: LogId::ZERO };
            let state = match known.remove(&id) {
                Some(state) if state.applied == SPLIT_START && self.log(id).last == 0 => {
                    changes.push(ReplicaChange::Split { parent: id, child: state.region });
                    empty
                }
                state => state.unwrap_or(empty),
            };
            check_fit(id, &self.log(id), state.applied)?;
            self.open(state, assignment.peer)?;
        }

        changes.into_iter().for_each(|change| self.store.change_replica(change));
        Ok(())
    }

    fn log(&self, id: RegionId) -> GroupLog {
        self.groups.get(&id).cloned().unwrap_or_default()
    }

    fn open(&mut self, state: RecoveredRegion, peer: NodeId) -> Result<(), StartError> {
        let (id, applied) = (state.region.id, state.applied.index);
        let log = self.log(id);
        self.applier.reopen(id, applied, log.hard_state.commit);

        let durable = self.applier.durable(id).max(log.compacted.index);
        // We may have made promises to a leader before the restart, and they aren't saved.
        let opening =
            Opening { region: state.region, peer, log, applied, durable, has_promised: true };
        self.store.open(opening).map_err(|source| StartError::Raft { region: id, source })
    }
}

/// Prepares the directory of a store that starts with existing data, and whose log begins after
/// `last`. The `store` file is written last, because the store can't be started without it. If this
/// fails, the directory is unusable.
pub fn begin_after(
    disk: &Arc<dyn Disk>,
    record: &StoreFile,
    region: RegionId,
    last: LogId,
) -> io::Result<()> {
    let none = Entries::default();
    let begin = GroupRecord {
        hard_state: Some(HardState { term: last.term, vote: None, commit: last.index }),
        reset: Some(last),
        ..GroupRecord::new(region, &none)
    };
    let identity = Identity { reached: None, ..record.identity() };
    Wal::open(Arc::clone(disk), &identity, WalOptions::default())
        .and_then(|(mut log, _)| log.append(&[begin]).and_then(|_| log.close()))
        .map_err(io::Error::other)?;
    record.create(&**disk)
}

/// Checks that the state is one of those listed in the module documentation.
fn check_fit(region: RegionId, log: &GroupLog, applied: LogId) -> Result<(), StartError> {
    let compacted = log.compacted;
    if applied.index < compacted.index {
        return Err(StartError::StateBehindLog { region, compacted, applied });
    }
    let runs = std::iter::once(&compacted).chain(&log.terms);
    let term = runs.take_while(|run| run.index <= applied.index).last().map_or(0, |run| run.term);
    if applied.index > log.last || applied.term != term {
        return Err(StartError::LogBehindState { region, applied, last: log.last });
    }
    Ok(())
}
