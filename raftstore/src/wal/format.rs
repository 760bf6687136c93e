//! The encoding of log files, see [`super`].
//!
//! Stores and `raftkv wal` share this code, so they always agree on which data is valid (W5).

use std::ops::Range;

use crate::disk::SECTOR_BYTES;
use crate::ids::{ClusterId, Identity, StoreId};

use super::Lsn;
use super::error::Damage;
use super::format1::{self, Kind};

/// The format of new segments. Format 1 can be read as well, and any other is rejected.
pub const FORMAT: u32 = 2;
/// An entire sector, so that a torn write can always be detected.
pub const HEADER_BYTES: usize = SECTOR_BYTES;
const PADDING_UNIT: usize = 8;
pub const RECORD_HEADER_BYTES: usize = 40;
/// A record without any changes.
pub(crate) const EMPTY_RECORD_BYTES: usize = RECORD_HEADER_BYTES + 8;

const SEGMENT_MAGIC: &[u8; 8] = b"rkvwal\r\n";
/// Differs from zero in many bits. If a few of them flip, this still doesn't look like the end
/// of the log.
const RECORD_MAGIC: u32 = 0xb5c7_2a6d;
const RECYCLED: u32 = 1;
const WHOLE_BLOCKS: u32 = 2;
/// Where the first record starts if records fill whole blocks.
const WHOLE_BLOCKS_START: usize = 4096;

/// The header of a segment. It doesn't change once the file has its final name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    pub store: StoreId,
    pub cluster: ClusterId,
    /// Numbers are consecutive.
    pub segment: u64,
    /// Random, and part of all checksums. This allows us to tell new data from whatever the
    /// file contained before.
    pub salt: u64,
    /// The number of the first record.
    pub first: Lsn,
    /// Everything up to this record was durable when the segment was created.
    pub watermark: Lsn,
    /// Where the previous segment ends, or 0 if there is none. Anything after that must be ignored.
    pub previous_end: u64,
    /// The checksum of the last record in the previous segment.
    pub previous_chain: u32,
    /// The file was used before, so there may be old data after the last record.
    pub recycled: bool,
    /// Records fill whole blocks, so that no block is written twice.
    pub whole_blocks: bool,
}

impl SegmentHeader {
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        let flags = flag(self.recycled, RECYCLED) | flag(self.whole_blocks, WHOLE_BLOCKS);
        out[0..8].copy_from_slice(SEGMENT_MAGIC);
        out[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        out[12..16].copy_from_slice(&flags.to_le_bytes());
        out[16..24].copy_from_slice(&self.store.0.to_le_bytes());
        out[24..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.segment.to_le_bytes());
        out[40..48].copy_from_slice(&self.salt.to_le_bytes());
        out[48..56].copy_from_slice(&self.first.0.to_le_bytes());
        out[56..64].copy_from_slice(&self.watermark.0.to_le_bytes());
        out[64..72].copy_from_slice(&self.previous_end.to_le_bytes());
        out[72..76].copy_from_slice(&self.previous_chain.to_le_bytes());
        let crc = crc32fast::hash(&out[..HEADER_BYTES - 4]);
        out[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header, no matter which store has written it.
    pub fn decode(bytes: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let sector = bytes.get(..HEADER_BYTES).ok_or(HeaderError::Damaged(Damage::Short))?;
        if &sector[..8] != SEGMENT_MAGIC
            || crc32fast::hash(&sector[..HEADER_BYTES - 4]) != u32_at(sector, HEADER_BYTES - 4)
        {
            return Err(HeaderError::Damaged(Damage::Header));
        }
        let (version, flags) = (u32_at(sector, 8), u32_at(sector, 12));
        if ![FORMAT, format1::FORMAT].contains(&version) || flags & !(RECYCLED | WHOLE_BLOCKS) != 0
        {
            return Err(HeaderError::Version(version));
        }
        Ok(SegmentHeader {
            store: StoreId(u64_at(sector, 16)),
            cluster: ClusterId(u64_at(sector, 24)),
            segment: u64_at(sector, 32),
            salt: u64_at(sector, 40),
            first: Lsn(u64_at(sector, 48)),
            watermark: Lsn(u64_at(sector, 56)),
            previous_end: u64_at(sector, 64),
            previous_chain: u32_at(sector, 72),
            recycled: flags & RECYCLED != 0,
            whole_blocks: flags & WHOLE_BLOCKS != 0,
        })
    }

    #[must_use]
    pub fn first_offset(&self) -> usize {
        if self.whole_blocks { WHOLE_BLOCKS_START } else { HEADER_BYTES }
    }

    #[must_use]
    pub fn is_of(&self, identity: &Identity) -> bool {
        self.store == identity.store && self.cluster == identity.cluster
    }

    /// Returns the seed for all checksums in the segment, derived from the entire header in the
    /// current format.
    #[must_use]
    pub fn seed(&self) -> u32 {
        u32_at(&self.encode(), HEADER_BYTES - 4)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// Written by a newer version, or with unknown features.
    Version(u32),
    Damaged(Damage),
}

/// The header of a record, and where the record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub lsn: Lsn,
    /// Everything up to this record was durable when this one was written.
    pub watermark: Lsn,
    pub offset: usize,
    /// The data only, without padding.
    pub payload_bytes: usize,
    /// With header and padding.
    pub bytes: usize,
    /// Covers this and all preceding records.
    pub chain: u32,
}

impl Record {
    #[must_use]
    pub fn payload(&self) -> Range<usize> {
        let start = self.offset + RECORD_HEADER_BYTES;
        start..start + self.payload_bytes
    }

    #[must_use]
    pub fn end(&self) -> usize {
        self.offset + self.bytes
    }

    /// Decodes a record header. If it's valid, the record was certainly written at this position of
    /// this segment, even if preceding records are damaged.
    fn decode(segment: &[u8], offset: usize, seed: u32) -> Result<Record, Damage> {
        let head = segment.get(offset..).and_then(|rest| rest.get(..RECORD_HEADER_BYTES));
        let head = head.ok_or(Damage::Short)?;
        if u32_at(head, 0) != RECORD_MAGIC {
            return Err(Damage::NoRecord);
        }
        let is_valid =
            checksum(seed, &(offset as u64).to_le_bytes(), &head[8..32]) == u32_at(head, 4);
        let has_kind = Kind::at(segment, offset).is_some();
        if !is_valid || !has_kind || head[13] != 0 || head[36..40] != [0; 4] {
            return Err(Damage::RecordHeader);
        }
        Ok(Record::of_header(head, offset))
    }

    /// Returns the record at the start of `bytes` if it fits into them, without any further check.
    pub(super) fn unchecked(bytes: &[u8]) -> Option<Record> {
        let record = Record::of_header(bytes.get(..RECORD_HEADER_BYTES)?, 0);
        (record.bytes <= bytes.len()).then_some(record)
    }

    fn of_header(head: &[u8], offset: usize) -> Record {
        let payload_bytes = u32_at(head, 8) as usize;
        let padding = usize::from(u16::from_le_bytes([head[14], head[15]])) * PADDING_UNIT;
        Record {
            lsn: Lsn(u64_at(head, 16)),
            watermark: Lsn(u64_at(head, 24)),
            offset,
            payload_bytes,
            bytes: RECORD_HEADER_BYTES + payload_bytes.next_multiple_of(8) + padding,
            chain: u32_at(head, 32),
        }
    }
}

/// What it takes to check a record without reading those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordStart {
    pub(crate) offset: u32,
    /// The checksum of the previous record, or the seed.
    pub(crate) chain: u32,
}

/// The end of the current segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentEnd {
    /// Where the next record starts.
    pub(crate) at: usize,
    /// The length of each record is a multiple of this.
    pub(crate) block: usize,
    /// The checksum of the last record.
    pub(crate) chain: u32,
    seed: u32,
}

impl SegmentEnd {
    /// Starts after the header.
    pub(crate) fn new(header: &SegmentHeader, block: u64) -> SegmentEnd {
        let seed = header.seed();
        SegmentEnd { at: header.first_offset(), block: block as usize, chain: seed, seed }
    }

    /// Completes a record, which consists of an empty header and the payload, by filling in the
    /// header and adding the padding.
    pub(crate) fn seal(&mut self, record: &mut Vec<u8>, lsn: Lsn, watermark: Lsn) {
        let len = record.len();
        record.resize(self.padded(len), 0);
        self.seal_in_place(record, len, lsn, watermark);
    }

    /// Returns the space that a record of `len` bytes takes.
    pub(crate) fn padded(&self, len: usize) -> usize {
        len.next_multiple_of(8).next_multiple_of(self.block)
    }

    /// Like [`SegmentEnd::seal`], if `record` already has room for the padding after `len` bytes.
    pub(crate) fn seal_in_place(
        &mut self,
        record: &mut [u8],
        len: usize,
        lsn: Lsn,
        watermark: Lsn,
    ) {
        let payload_bytes = len - RECORD_HEADER_BYTES;
        let bare = len.next_multiple_of(8);
        record[len..].fill(0);
        let padding = ((record.len() - bare) / PADDING_UNIT) as u16;
        record[..RECORD_HEADER_BYTES].fill(0);
        record[0..4].copy_from_slice(&RECORD_MAGIC.to_le_bytes());
        record[8..12].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
        record[14..16].copy_from_slice(&padding.to_le_bytes());
        record[16..24].copy_from_slice(&lsn.0.to_le_bytes());
        record[24..32].copy_from_slice(&watermark.0.to_le_bytes());
        let check = checksum(self.seed, &(self.at as u64).to_le_bytes(), &record[8..32]);
        record[4..8].copy_from_slice(&check.to_le_bytes());
        self.chain = checksum(self.chain, &record[..32], &record[RECORD_HEADER_BYTES..]);
        record[32..36].copy_from_slice(&self.chain.to_le_bytes());
        self.at += record.len();
    }
}

/// Computes the CRC-32 of two slices, continuing from `before`.
pub(super) fn checksum(before: u32, one: &[u8], two: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(before);
    hasher.update(one);
    hasher.update(two);
    hasher.finalize()
}

/// Iterates over the valid records of a segment.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    segment: &'a [u8],
    seed: u32,
    chain: u32,
    offset: usize,
    next: Lsn,
    /// The highest watermark so far.
    claimed: Lsn,
    /// According to the header, everything up to this record must have been on disk.
    durable: Lsn,
}

impl<'a> Records<'a> {
    #[must_use]
    pub fn new(segment: &'a [u8], header: &SegmentHeader) -> Records<'a> {
        let seed = format1::seed(segment).unwrap_or_else(|| header.seed());
        let (next, claimed) = (header.first, header.first.previous());
        let (offset, durable) = (header.first_offset(), header.watermark);
        Records { segment, seed, chain: seed, offset, next, claimed, durable }
    }

    /// Returns the next record, or the reason why there is none. Since every log ends somewhere,
    /// this needn't be a problem.
    pub fn next_record(&mut self) -> Result<Record, Damage> {
        let record = Record::decode(self.segment, self.offset, self.seed)?;
        let bytes = self.segment.get(self.offset..record.end()).ok_or(Damage::Short)?;
        if record.lsn != self.next || !(self.claimed..record.lsn).contains(&record.watermark) {
            return Err(Damage::Order);
        }
        if checksum(self.chain, &bytes[..32], &bytes[RECORD_HEADER_BYTES..]) != record.chain {
            return Err(Damage::Checksum);
        }
        self.offset = record.end();
        self.chain = record.chain;
        self.next = record.lsn.next();
        self.claimed = record.watermark;
        Ok(record)
    }

    #[must_use]
    pub fn offset(&self) -> usize {
        self.offset
    }

    #[must_use]
    pub fn next_lsn(&self) -> Lsn {
        self.next
    }

    #[must_use]
    pub fn chain(&self) -> u32 {
        self.chain
    }

    /// Returns the last record that is known to have been durable.
    #[must_use]
    pub fn watermark(&self) -> Lsn {
        self.claimed.max(self.durable)
    }

    /// Examines what follows the last valid record, to tell an incomplete write from damage.
    #[must_use]
    pub fn rest(&self, recycled: bool) -> Rest {
        let mut rest = Rest { end: self.offset, damaged: self.watermark() >= self.next };
        if let Ok(record) = Record::decode(self.segment, self.offset, self.seed) {
            rest.end = record.end().min(self.segment.len());
        }
        let mut at = self.offset;
        while let Some(found) = find_magic(self.segment, at) {
            at = found + 8;
            let Ok(record) = Record::decode(self.segment, found, self.seed) else { continue };
            rest.end = rest.end.max(record.end().min(self.segment.len()));
            // If the missing record was durable when this one was written, no crash has torn it.
            rest.damaged |= record.watermark >= self.next;
        }
        if !recycled {
            let unread = self.segment.get(self.offset..).unwrap_or_default();
            let written = written_len(unread);
            rest.end = rest.end.max(if written > 0 { self.offset + written } else { 0 });
        }
        rest
    }
}

/// Everything after the last valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rest {
    /// An estimate of where the data ends (it may have ended with zeros).
    pub end: usize,
    /// Durable data is missing.
    pub damaged: bool,
}

/// Finds where the next record could start. Segments are mostly empty, so this needs to be quick
/// to skip zeros.
fn find_magic(segment: &[u8], from: usize) -> Option<usize> {
    let (words, _) = segment.get(from..)?.as_chunks::<8>();
    let is_magic = |word: &[u8; 8]| u64::from_le_bytes(*word) as u32 == RECORD_MAGIC;
    let (blocks, _) = words.as_chunks::<32>();
    let has_magic = |block: &[[u8; 8]; 32]| block.iter().fold(false, |has, w| has | is_magic(w));
    let skipped = 32 * blocks.iter().take_while(|block| !has_magic(block)).count();
    let found = words[skipped..].iter().position(is_magic)?;
    Some(from + 8 * (skipped + found))
}

/// Returns the length without trailing zeros.
fn written_len(bytes: &[u8]) -> usize {
    let (_, blocks) = bytes.as_rchunks::<256>();
    let zeros = 256 * blocks.iter().rev().take_while(|block| **block == [0; 256]).count();
    let written = &bytes[..bytes.len() - zeros];
    written.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..at + 4].iter().rev().fold(0, |n, &byte| n << 8 | u32::from(byte))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..at + 8].iter().rev().fold(0, |n, &byte| n << 8 | u64::from(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_by_blocks_find_what_scans_by_bytes_find() {
        let mut rng = fastrand::Rng::with_seed(1);
        for len in (0..1200).step_by(7) {
            let mut bytes = vec![0; len];
            for _ in 0..rng.usize(..3) {
                let Some(at) = (len / 8).checked_sub(1).map(|last| 8 * rng.usize(..=last)) else {
                    continue;
                };
                bytes[at..at + 4].copy_from_slice(&RECORD_MAGIC.to_le_bytes());
            }
            let from = 8 * rng.usize(..10);
            let slowly = (from..len).step_by(8).find(|at| {
                bytes.get(*at..at + 8).is_some_and(|word| u32_at(word, 0) == RECORD_MAGIC)
            });
            assert_eq!(find_magic(&bytes, from), slowly, "{len} bytes from {from} on");
            let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            assert_eq!(written_len(&bytes), written, "{len} bytes");
        }
    }
}
