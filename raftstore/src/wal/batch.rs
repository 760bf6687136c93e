//! The contents of a record. It can change several groups, and is applied atomically.

use std::ops::Range;

use bytes::BufMut;
use raft::{Entries, HardState, Index, LogId, NodeId, Term};

use crate::codec::entry::{decode_log_id, encode_log_id, encode_run, run_len, skip_run};
use crate::codec::{CodecError, Reader};
use crate::region::RegionId;

use super::format::{RECORD_HEADER_BYTES, RecordStart};

/// The changes to a group. The reset comes first, then the entries, then the compaction (it doesn't
/// matter when the hard state is applied).
#[derive(Clone, Copy, Debug)]
pub struct GroupRecord<'a> {
    pub region: RegionId,
    pub hard_state: Option<HardState>,
    /// Replace all existing entries from their first index on.
    pub entries: &'a Entries,
    /// A snapshot has replaced the log. It now starts after this entry.
    pub reset: Option<LogId>,
    /// Entries up to here are no longer needed.
    pub compact: Option<LogId>,
    /// Removes the group. There can be no other changes.
    pub remove: bool,
}

impl<'a> GroupRecord<'a> {
    #[must_use]
    pub fn new(region: RegionId, entries: &'a Entries) -> GroupRecord<'a> {
        GroupRecord { region, hard_state: None, entries, reset: None, compact: None, remove: false }
    }
}

/// Where to find consecutive entries within a run, often a large number of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) first: Index,
    pub(crate) term: Term,
    pub(crate) count: u32,
    /// The size of the encoded run.
    pub(crate) bytes: u32,
    pub(crate) segment: u32,
    /// The offset of the run (which may start with other entries).
    pub(crate) offset: u32,
    pub(crate) record: RecordStart,
}

impl Piece {
    /// The end is exclusive.
    pub(crate) fn end(&self) -> Index {
        self.first + u64::from(self.count)
    }

    /// Returns where the run is in its segment. After a cut, that is only an estimate.
    pub(crate) fn span(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.bytes)
    }

    pub(crate) fn cut(&self, range: Range<Index>) -> Option<Piece> {
        let (first, end) = (self.first.max(range.start), self.end().min(range.end));
        if first >= end {
            return None;
        }
        let count = (end - first) as u32;
        let share = u64::from(self.bytes) * u64::from(count) / u64::from(self.count);
        Some(Piece { first, count, bytes: share as u32, ..*self })
    }
}

/// The changes to one group (except for the entries, see [`Changes::pieces`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupChange {
    pub(crate) region: RegionId,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) reset: Option<LogId>,
    pub(crate) compact: Option<LogId>,
    pub(crate) remove: bool,
    /// The entries were copied from an older segment, so they don't replace anything.
    pub(crate) carry: bool,
    pub(crate) pieces: Range<usize>,
}

/// All changes in a record, with offsets relative to its start.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes {
    pub(crate) groups: Vec<GroupChange>,
    pub(crate) pieces: Vec<Piece>,
}

const HARD_STATE: u32 = 1;
const RESET: u32 = 2;
const COMPACT: u32 = 4;
const REMOVE: u32 = 8;
const CARRY: u32 = 16;

/// Returns the size of a record with its header, but without padding.
pub(crate) fn encoded_len(groups: &[GroupRecord<'_>]) -> usize {
    let group_len = |group: &GroupRecord<'_>| {
        let hard_state = group.hard_state.map_or(0, |_| 24);
        let ids = 16 * group.reset.iter().chain(&group.compact).count();
        let runs: usize = group.entries.runs().iter().map(run_len).sum();
        16 + hard_state + ids + runs
    };
    RECORD_HEADER_BYTES + 4 + groups.iter().map(group_len).sum::<usize>()
}

/// Encodes a record of [`encoded_len`] bytes except for its header, and sets `changes`.
pub(crate) fn encode(
    groups: &[GroupRecord<'_>],
    carry: bool,
    record: &mut [u8],
    changes: &mut Changes,
) {
    changes.groups.clear();
    changes.pieces.clear();

    let len = record.len();
    let out = &mut &mut record[RECORD_HEADER_BYTES..];
    out.put_u32_le(groups.len() as u32);
    for group in groups {
        let GroupRecord { region, hard_state, entries, reset, compact, remove } = *group;
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        let flags = flag(hard_state.is_some(), HARD_STATE)
            | flag(reset.is_some(), RESET)
            | flag(compact.is_some(), COMPACT)
            | flag(remove, REMOVE)
            | flag(carry, CARRY);
        out.put_u64_le(region.0);
        out.put_u32_le(flags);
        out.put_u32_le(entries.runs().len() as u32);
        if let Some(HardState { term, vote, commit }) = hard_state {
            out.put_u64_le(term);
            out.put_u64_le(vote.map_or(0, NodeId::get));
            out.put_u64_le(commit);
        }
        for id in reset.into_iter().chain(compact) {
            encode_log_id(id, out);
        }
        let start = changes.pieces.len();
        for run in entries.runs() {
            let offset = len - out.len();
            encode_run(run, out);
            changes.pieces.push(Piece {
                first: run.first(),
                term: run.term(),
                count: run.len() as u32,
                bytes: (len - out.len() - offset) as u32,
                segment: 0,
                offset: offset as u32,
                record: RecordStart::default(),
            });
        }
        let pieces = start..changes.pieces.len();
        changes.groups.push(GroupChange {
            region,
            hard_state,
            reset,
            compact,
            remove,
            carry,
            pieces,
        });
    }
    assert!(out.is_empty(), "the record has the size that was computed for it");
}

/// Decodes a record.
pub(crate) fn decode(payload: &[u8]) -> Result<Changes, CodecError> {
    let mut input = Reader::new(payload);
    let mut changes = Changes::default();
    let groups = input.u32("number of groups")?;
    for _ in 0..groups {
        decode_group(&mut input, payload.len(), &mut changes)?;
    }
    input.end("batch")?;
    Ok(changes)
}

fn decode_group(
    input: &mut Reader<'_>,
    of: usize,
    changes: &mut Changes,
) -> Result<(), CodecError> {
    let region = RegionId(input.u64("region")?);
    let flags = input.u32("flags of a group")?;
    let runs = input.u32("number of runs")?;
    if flags >= 2 * CARRY {
        return Err(CodecError::invalid("flags of a group", flags));
    }
    let has = |flag: u32| flags & flag != 0;
    let hard_state = has(HARD_STATE).then(|| decode_hard_state(input)).transpose()?;
    let reset = has(RESET).then(|| decode_log_id(input, "reset")).transpose()?;
    let compact = has(COMPACT).then(|| decode_log_id(input, "compaction")).transpose()?;
    let start = changes.pieces.len();
    for _ in 0..runs {
        let offset = of - input.rest().len();
        let run = skip_run(input)?;
        let bytes = of - input.rest().len() - offset;
        let follows = changes.pieces[start..].last();
        if follows.is_some_and(|last| last.end() != run.first || last.term > run.term) {
            return Err(CodecError::invalid("start of a run", run.first));
        }
        changes.pieces.push(Piece {
            first: run.first,
            term: run.term,
            count: run.len,
            bytes: bytes as u32,
            segment: 0,
            offset: (RECORD_HEADER_BYTES + offset) as u32,
            record: RecordStart::default(),
        });
    }
    let pieces = start..changes.pieces.len();
    let (remove, carry) = (has(REMOVE), has(CARRY));
    changes.groups.push(GroupChange { region, hard_state, reset, compact, remove, carry, pieces });
    Ok(())
}

fn decode_hard_state(input: &mut Reader<'_>) -> Result<HardState, CodecError> {
    Ok(HardState {
        term: input.u64("term")?,
        vote: NodeId::new(input.u64("vote")?),
        commit: input.u64("commit")?,
    })
}
