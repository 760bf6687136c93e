//! Finds the data that a store starts with: a checkpoint, and any snapshots that its log follows.
//!
//! When the latest checkpoint is damaged, the one before it can take its place, provided that the
//! log still has all entries since then. If not, acknowledged writes would be missing, and the
//! store refuses to start.

use std::collections::BTreeMap;
use std::io;

use raft::Index;
use raftstore::RegionId;
use raftstore::disk::Disk;
use raftstore::machine::SPLIT_START;
use raftstore::snapshot::FileName;

use super::blocks::BlockError;
use super::checkpoint::{name, number, read};
use super::snapshot;
use crate::engine::MemEngine;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    #[error("{what}: {source}")]
    Io { what: String, source: io::Error },
    #[error(
        "{0} was created by an earlier version of raftkv. Use that version, or an empty directory"
    )]
    OldFormat(String),
    /// The latest checkpoint is damaged, and we can't fall back to the previous one.
    #[error("{file} is damaged at offset {offset}: {what}{}", if *fallback {
        ". The previous checkpoint can't be used, because the log no longer contains all entries since then"
    } else {
        ""
    })]
    Damaged {
        file: String,
        offset: u64,
        what: &'static str,
        /// We have another checkpoint, but the log no longer reaches back to it.
        fallback: bool,
    },
    /// Some log entries between the checkpoint and the start of the log are missing.
    #[error(
        "region {region}: entries are missing between the last checkpoint ({applied}) and the start of the log ({log})"
    )]
    Gap {
        region: RegionId,
        /// The end of the checkpoint, or 0 if there is none.
        applied: Index,
        /// The last entry removed from the log.
        log: Index,
    },
}

/// Checks whether a store could start from this disk, without modifying anything. `log` contains
/// the last entry removed from each region's log.
pub fn check(disk: &dyn Disk, log: &BTreeMap<RegionId, Index>) -> Result<(), OpenError> {
    inspect(disk, log).map(drop)
}

/// Like [`check`], and returns the data that the store would start with.
pub(crate) fn inspect(
    disk: &dyn Disk,
    log: &BTreeMap<RegionId, Index>,
) -> Result<MemEngine, OpenError> {
    let what = "cannot list the directory".to_owned();
    let files = disk.list().map_err(|source| OpenError::Io { what, source })?;
    let found: Vec<u64> = files.iter().filter_map(|file| number(file)).collect();
    let snapshots = files.iter().filter_map(|file| FileName::parse(file));
    let snapshots: Vec<_> =
        snapshots.filter(|name| log.get(&name.region) == Some(&name.last.index)).collect();
    load(disk, &found, &snapshots, log).map(|(engine, _)| engine)
}

/// Returns the latest intact checkpoint (or no data) and all intact snapshots, whatever the log has.
pub(crate) fn remains(disk: &dyn Disk) -> Result<(MemEngine, Vec<MemEngine>), OpenError> {
    let what = "cannot list the directory".to_owned();
    let files = disk.list().map_err(|source| OpenError::Io { what, source })?;
    let intact = |found: &[u64], snapshots: &[FileName]| match load(
        disk,
        found,
        snapshots,
        &BTreeMap::new(),
    ) {
        Err(OpenError::Damaged { .. }) => Ok(MemEngine::new()),
        loaded => loaded.map(|(engine, _)| engine),
    };

    let found: Vec<u64> = files.iter().filter_map(|file| number(file)).collect();
    let snapshots = files.iter().filter_map(|file| FileName::parse(file));
    let snapshots = snapshots.map(|name| intact(&[], &[name])).collect::<Result<_, _>>()?;
    Ok((intact(&found, &[])?, snapshots))
}

/// Loads the best checkpoint in `found`, and any snapshots that the log depends on. Returns an
/// empty engine if the log is complete.
pub(super) fn load(
    disk: &dyn Disk,
    found: &[u64],
    snapshots: &[FileName],
    log: &BTreeMap<RegionId, Index>,
) -> Result<(MemEngine, Option<u64>), OpenError> {
    let mut damage = None;
    for &seq in found.iter().rev() {
        let mut engine = match read(disk, seq) {
            Ok(engine) => engine,
            Err(error) => {
                let it = damaged(error)?;
                log::warn!("{} is damaged at offset {}: {}", it.0, it.1, it.2);
                damage.get_or_insert(it);
                continue;
            }
        };
        fill(disk, &mut engine, snapshots)?;
        return match (gap(&engine, log), damage) {
            (None, damage) => {
                if damage.is_some() {
                    log::warn!("falling back to {} and the log", name(seq));
                }
                Ok((engine, Some(seq)))
            }
            (Some(_), Some((file, offset, what))) => {
                Err(OpenError::Damaged { file, offset, what, fallback: true })
            }
            (Some(gap), None) => Err(gap),
        };
    }
    let mut engine = MemEngine::new();
    if damage.is_none() {
        fill(disk, &mut engine, snapshots)?;
    }
    match (damage, gap(&engine, log)) {
        (Some((file, offset, what)), _) => {
            Err(OpenError::Damaged { file, offset, what, fallback: false })
        }
        (None, Some(gap)) => Err(gap),
        (None, None) => Ok((engine, None)),
    }
}

/// Returns the name of the damaged file, the offset and a description. This only fails if the file
/// couldn't be read at all.
fn damaged(error: BlockError) -> Result<(String, u64, &'static str), OpenError> {
    match error {
        BlockError::Io { file, source } => {
            Err(OpenError::Io { what: format!("cannot read {file}"), source })
        }
        BlockError::OldFormat { file } => Err(OpenError::OldFormat(file)),
        BlockError::Damaged { file, offset, what } => Ok((file, offset, what)),
    }
}

/// If a region's log starts after a snapshot that the checkpoint doesn't cover, loads the
/// data from there.
fn fill(disk: &dyn Disk, engine: &mut MemEngine, snapshots: &[FileName]) -> Result<(), OpenError> {
    for name in snapshots {
        // Several files may contain the same data.
        let applied = engine.read(|state| state.region(name.region)).map(|state| state.applied);
        // The term counts too: an earlier replica may have got further, in a history that a repair has lost.
        if applied.is_some_and(|applied| applied >= name.last) {
            continue;
        }
        let file = name.to_string();
        let loaded = engine.replace_region(name.region, |load| {
            snapshot::read(disk, &file, name.region, name.last, load)
        });
        if let Err(error) = loaded {
            let (file, offset, what) = damaged(error)?;
            return Err(OpenError::Damaged { file, offset, what, fallback: false });
        }
        log::info!("region {} was loaded from {file}", name.region);
    }
    Ok(())
}

/// Returns the first region with a gap between the checkpoint and the log.
fn gap(engine: &MemEngine, log: &BTreeMap<RegionId, Index>) -> Option<OpenError> {
    engine.read(|state| {
        log.iter().find_map(|(&region, &forgotten)| {
            let applied = state.region(region).map_or(0, |state| state.applied.index);
            let gap = OpenError::Gap { region, applied, log: forgotten };
            // The log of its parent may still have the split.
            let is_child = region != RegionId::FIRST && forgotten == SPLIT_START.index;
            (applied < forgotten && !is_child).then_some(gap)
        })
    })
}
