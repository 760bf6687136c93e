//! Reads a log without modifying it, for `raftkv wal`.
//!
//! This shares its code with the recovery of a store ([`super::recovery`]), so the two always reach
//! the same conclusion. But it never writes to disk (W5).
//!
//! No store may use the directory in the meantime ([`DirDisk::lock_to_read`]), since the files
//! must not change.
//!
//! [`DirDisk::lock_to_read`]: crate::disk::DirDisk::lock_to_read

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use raft::{HardState, Index, LogId, Term};

use crate::disk::Disk;
use crate::ids::{Identity, Lsn, RegionId};

use super::batch::{self, Changes, GroupChange};
use super::error::{Damage, WalError};
use super::format::{Record, Records, SegmentHeader};
use super::format1;
use super::index::LogReader;
use super::recovery::{FoundSegment, Recovered, Replay, Tail, load, load_into};

pub struct Inspection {
    segments: Vec<FoundSegment>,
    identity: Identity,
}

#[derive(Clone, Copy, Debug)]
pub struct InspectedSegment<'a> {
    pub name: &'a str,
    pub file_bytes: u64,
    pub header: &'a SegmentHeader,
    /// Where the segment's data ends, or `None` for the last one.
    pub end: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedRecord {
    pub record: Record,
    /// An error means that the checksums match, but the payload is invalid.
    pub groups: Result<Vec<InspectedGroup>, Damage>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedGroup {
    pub region: RegionId,
    pub hard_state: Option<HardState>,
    /// The log was replaced, and now starts after this entry.
    pub reset: Option<LogId>,
    /// Entries up to here were removed.
    pub compact: Option<LogId>,
    pub remove: bool,
    /// The entries were copied from an older segment.
    pub carried: bool,
    pub runs: Vec<InspectedRun>,
}

/// Entries with the same term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InspectedRun {
    pub term: Term,
    pub first: Index,
    pub count: u32,
    pub bytes: u32,
}

/// How a store would start with this log.
#[derive(Debug)]
pub struct StartVerdict {
    pub recovered: Recovered,
    pub live_bytes: u64,
    pub reader: LogReader,
}

impl fmt::Debug for Inspection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.segments.iter().map(|found| &found.name)).finish()
    }
}

impl Inspection {
    /// Reads the header of each segment.
    pub fn open(disk: &dyn Disk, identity: &Identity) -> Result<Inspection, WalError> {
        let names = disk.list().map_err(|error| WalError::io("list", "", error))?;
        Ok(Inspection { segments: load(disk, identity, &names)?, identity: *identity })
    }

    pub fn segments(&self) -> impl Iterator<Item = InspectedSegment<'_>> {
        self.segments.iter().zip(self.ends()).map(|(found, end)| InspectedSegment {
            name: &found.name,
            file_bytes: found.view.len(),
            header: &found.header,
            end,
        })
    }

    /// Calls `visit` for each record of a segment, up to the first invalid one.
    pub fn records(&self, of: &InspectedSegment<'_>, visit: &mut dyn FnMut(&InspectedRecord)) {
        let Some(found) = self.segments.iter().find(|found| found.name == of.name) else { return };
        let mut records = Records::new(&found.content, &found.header);
        let end = of.end.unwrap_or(u64::MAX);
        while (records.offset() as u64) < end
            && let Ok(record) = records.next_record()
        {
            let changes = batch::decode(format1::payload(&found.content, &record));
            let groups = changes.map_err(Damage::Undecodable).map(|changes| {
                changes.groups.iter().map(|change| group(change, &changes)).collect()
            });
            visit(&InspectedRecord { record, groups });
        }
    }

    /// Checks the entire log.
    pub fn verdict(&self) -> Result<StartVerdict, WalError> {
        let Some(last) = self.segments.last() else {
            WalError::check_end(&self.identity, None)?;
            let reader = LogReader::new(Arc::default());
            return Ok(StartVerdict { recovered: Recovered::default(), live_bytes: 0, reader });
        };
        let tail = Tail::of(last)?;
        WalError::check_end(&self.identity, Some(tail.last(last)))?;
        let end = tail.records.last().map_or(last.header.first_offset(), Record::end) as u64;
        let mut replay = Replay::default();
        self.replay(&mut replay, end)?;
        replay.recovered.torn = tail.torn;
        StartVerdict::of(replay)
    }

    /// Replays the records up to the offset `end` in the last segment, or up to the first damage.
    fn replay(&self, replay: &mut Replay, end: u64) -> Result<(), WalError> {
        for (n, found) in self.segments.iter().enumerate() {
            let next = self.segments.get(n + 1).map(|next| &next.header);
            replay.found(found, next.map_or(end, |next| next.previous_end), next)?;
        }
        Ok(())
    }

    fn ends(&self) -> impl Iterator<Item = Option<u64>> {
        let nexts = self.segments.iter().skip(1).map(|next| Some(next.header.previous_end));
        nexts.chain([None])
    }
}

impl StartVerdict {
    fn of(Replay { index, mut recovered, .. }: Replay) -> Result<StartVerdict, WalError> {
        recovered.groups = index.logs()?;
        let live_bytes = index.live_bytes();
        let reader = LogReader::new(Arc::new(RwLock::new(index)));
        Ok(StartVerdict { recovered, live_bytes, reader })
    }
}

/// Returns the number of the last record.
pub fn log_end(log: &Inspection) -> Result<Lsn, WalError> {
    log.segments.last().map_or(Ok(Lsn(0)), |last| Ok(Tail::of(last)?.last(last)))
}

/// Returns a damaged log as it was before its first bad record was written. No store may start
/// with this, since the later records may hold promises, and may have replaced entries.
pub fn log_before_damage(disk: &dyn Disk, identity: &Identity) -> Result<StartVerdict, WalError> {
    let names = disk.list().map_err(|error| WalError::io("list", "", error))?;
    let mut log = Inspection { segments: Vec::new(), identity: *identity };
    let mut replay = Replay::default();

    let loaded = load_into(&mut log.segments, disk, identity, &names);
    match loaded.and(log.replay(&mut replay, u64::MAX)) {
        Ok(()) | Err(WalError::Corrupt { .. }) => {}
        Err(error) => return Err(error),
    }

    replay.index.start_after_gaps();
    StartVerdict::of(replay)
}

fn group(change: &GroupChange, of: &Changes) -> InspectedGroup {
    let run = |piece: &batch::Piece| InspectedRun {
        term: piece.term,
        first: piece.first,
        count: piece.count,
        bytes: piece.bytes,
    };
    InspectedGroup {
        region: change.region,
        hard_state: change.hard_state,
        reset: change.reset,
        compact: change.compact,
        remove: change.remove,
        carried: change.carry,
        runs: of.pieces[change.pieces.clone()].iter().map(run).collect(),
    }
}
