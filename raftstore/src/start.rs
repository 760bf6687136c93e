//! Recovers a store from disk, provided that the log and the state machine fit together.
//!
//! The log and the checkpoints are written independently, so we may find them in any of these
//! states after a crash:
//!
//! ```text
//!   log           compacted ·········· last          commit: any value, only a hint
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
//! [`Directory`] takes all steps from a locked directory to a store.

mod directory;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raft::{Entries, HardState, InitialState, LogId, NewError, RawNode};

use crate::applier::Applier;
use crate::disk::Disk;
use crate::identity::{Identity, StoreFile};
use crate::machine::{Machine, RecoveredRegion};
use crate::region::{Region, RegionId};
use crate::storage::Slot;
use crate::store::{Store, StoreConfig};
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
    let mut known: BTreeMap<RegionId, RecoveredRegion> =
        machine.recovered().into_iter().map(|r| (r.region.id, r)).collect();
    let mut applier = Applier::new(machine, u64::from(config.read_deadline_ticks));
    // If we crash before writing the first checkpoint, we only have the log.
    if known.is_empty() {
        applier.create(bootstrap.clone());
        let region = RecoveredRegion { region: bootstrap, applied: LogId::ZERO };
        known.insert(region.region.id, region);
    }
    if let Some(&unknown) = groups.keys().find(|region| !known.contains_key(region)) {
        return Err(StartError::UnknownGroup(unknown));
    }
    let mut store = Store::new(config);
    for (id, RecoveredRegion { region, applied }) in known {
        let (needed, newest) = (region.version, store.config().version);
        if newest < needed {
            return Err(StartError::TooOld { needed, newest });
        }
        let log = groups.get(&id).cloned().unwrap_or_default();
        check_fit(id, &log, applied)?;
        let Some(peer) = region.peer_on(store.config().store).map(|peer| peer.id) else {
            return Err(StartError::NotAMember(id));
        };
        let initial = InitialState {
            hard_state: log.hard_state,
            conf_state: region.conf.clone(),
            compacted: log.compacted,
            terms: log.terms,
            last: log.last,
        };
        let raft_config = store.config().raft::<M>(peer, id, applied.index);
        let slot = Slot::default();
        let raw = RawNode::new(raft_config, slot.storage(id, initial, reader.clone()))
            .map_err(|source| StartError::Raft { region: id, source })?;
        applier.open(id, applied.index);
        let durable = applier.durable(id);
        store.open(region, raw, slot, durable);
    }
    Ok((store, applier))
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
