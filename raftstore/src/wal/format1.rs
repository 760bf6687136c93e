//! Reads segments of format 1. They stay in place until garbage collection deletes them.
//!
//! Format 1 splits a batch that is larger than a segment into several records, and byte 12 of each
//! record is its [`Kind`]. Every part is encoded like a batch, but counts only if the last part
//! was written too. Everything else is as in the current format, which is the only one we write.

use std::collections::BTreeMap;
use std::vec::Drain;

use bytes::Bytes;

use super::Lsn;
use super::error::{Damage, WalError};
use super::format::{HEADER_BYTES, Record, Records};
use super::recovery::FoundSegment;

pub(super) const FORMAT: u32 = 1;

/// The payload of a batch without groups.
const EMPTY_BATCH: &[u8] = &[0; 4];

/// The part of its batch that a record holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Whole,
    First,
    Middle,
    Last,
    /// A record without a payload, written when the log is closed.
    Mark,
}

impl Kind {
    /// Returns the kind of the record at `offset`, or `None` if the segment's format has no such
    /// kind. All records of the current format are whole.
    pub(super) fn at(segment: &[u8], offset: usize) -> Option<Kind> {
        match (is_format_of(segment), segment.get(offset + 12)?) {
            (false, 0) | (true, 1) => Some(Kind::Whole),
            (true, 2) => Some(Kind::First),
            (true, 3) => Some(Kind::Middle),
            (true, 4) => Some(Kind::Last),
            (true, 5) => Some(Kind::Mark),
            _ => None,
        }
    }

    pub(super) fn of(segment: &[u8], record: &Record) -> Kind {
        Kind::at(segment, record.offset).expect("a valid record has a kind")
    }
}

/// Holds back the parts of a batch until it is complete.
pub(super) struct Parts<T> {
    parts: Vec<T>,
    is_open: bool,
}

impl<T> Default for Parts<T> {
    fn default() -> Parts<T> {
        // A log starts within a batch if the segment with its first part was collected.
        Parts { parts: Vec::new(), is_open: true }
    }
}

impl<T> Parts<T> {
    /// Adds the next record, and returns all parts of the batch that it completes, if any.
    pub(super) fn add(&mut self, kind: Kind, part: T) -> Result<Drain<'_, T>, Damage> {
        match kind {
            // Any parts that are left belong to a batch that a crash has cut short.
            Kind::Whole | Kind::First | Kind::Mark => self.parts.clear(),
            Kind::Middle | Kind::Last if self.is_open => {}
            Kind::Middle | Kind::Last => return Err(Damage::Batch),
        }
        self.parts.push(part);
        self.is_open = matches!(kind, Kind::First | Kind::Middle);

        let complete = if self.is_open { 0 } else { self.parts.len() };
        Ok(self.parts.drain(..complete))
    }
}

fn is_format_of(segment: &[u8]) -> bool {
    segment.get(8..12) == Some(&FORMAT.to_le_bytes())
}

/// Returns the seed of the checksums if the segment has format 1. The seed covers the number of the
/// format, which a decoded header lacks.
pub(super) fn seed(segment: &[u8]) -> Option<u32> {
    let checksum = segment.get(..HEADER_BYTES)?.last_chunk()?;
    is_format_of(segment).then_some(u32::from_le_bytes(*checksum))
}

/// Matches the names under which format 1 kept obsolete segments for reuse.
pub(super) fn is_recycled(name: &str) -> bool {
    name.starts_with("wal-recycled") && name.ends_with(".log")
}

/// Returns the payload of a record of either format. A mark becomes an empty batch.
pub(super) fn payload<'a>(segment: &'a [u8], record: &Record) -> &'a [u8] {
    match Kind::of(segment, record) {
        Kind::Mark => EMPTY_BATCH,
        _ => &segment[record.payload()],
    }
}

/// Returns where the batch at the end of `records` starts, if its last part is missing.
pub(super) fn unfinished(segment: &[u8], records: &[Record]) -> Option<usize> {
    let is_open =
        |record: &&Record| matches!(Kind::of(segment, record), Kind::First | Kind::Middle);
    records.iter().rev().take_while(is_open).last().map(|record| record.offset)
}

/// Converts the records that recovery moves out of the last segment to the current format.
///
/// The last part of a batch takes over the groups of all parts, and the others become empty. Parts
/// that stay in older segments then lack their end, so the replay skips them.
pub(super) fn convert(
    segments: &[FoundSegment],
    moved: &mut [(Record, Bytes)],
) -> Result<(), WalError> {
    let Some(last) = segments.last() else { return Ok(()) };
    let kind = |record: &Record| Kind::of(&last.content, record);

    let mut batches = match moved.iter().rfind(|(record, _)| kind(record) == Kind::Last) {
        Some((record, _)) => split_batches(segments, record.end())?,
        None => BTreeMap::new(),
    };
    for (record, payload) in moved.iter_mut().filter(|(record, _)| kind(record) != Kind::Whole) {
        let parts = batches.remove(&record.lsn).unwrap_or_default();
        let corrupt = || WalError::corrupt(&last.name, record.offset as u64, Damage::Batch);
        *payload = join(&parts).ok_or_else(corrupt)?;
    }
    Ok(())
}

/// Returns the payloads of each split batch by its last record, up to `end` in the last segment.
fn split_batches(
    segments: &[FoundSegment],
    end: usize,
) -> Result<BTreeMap<Lsn, Vec<&[u8]>>, WalError> {
    let mut batches = BTreeMap::new();
    let mut parts = Parts::default();
    let ends = segments.iter().skip(1).map(|next| next.header.previous_end).chain([end as u64]);

    for (FoundSegment { header, name, content, .. }, end) in segments.iter().zip(ends) {
        let mut records = Records::new(content, header);
        while (records.offset() as u64) < end {
            let at = records.offset() as u64;
            let corrupt = |reason| WalError::corrupt(name, at, reason);
            let record = records.next_record().map_err(corrupt)?;

            let kind = Kind::of(content, &record);
            let batch = parts.add(kind, payload(content, &record)).map_err(corrupt)?;
            if kind == Kind::Last {
                batches.insert(record.lsn, batch.collect());
            }
        }
    }
    Ok(batches)
}

/// Returns one payload with the groups of all parts, or `None` if a part is malformed.
fn join(parts: &[&[u8]]) -> Option<Bytes> {
    let mut joined = EMPTY_BATCH.to_vec();
    let mut total: u32 = 0;
    for part in parts {
        let (count, groups) = part.split_first_chunk()?;
        total = total.checked_add(u32::from_le_bytes(*count))?;
        joined.extend_from_slice(groups);
    }
    joined[..EMPTY_BATCH.len()].copy_from_slice(&total.to_le_bytes());
    Some(joined.into())
}
