//! Checks entries against the checksum of their record, each time that they are read.
//!
//! A record may hold the entries of a hundred groups, which read it one after the other. Checking
//! all of it each time would take too long, and trusting an earlier check would miss new damage. So
//! the first such read notes the state of the checksum after each *chunk*. Later reads only check
//! the chunks that they use, from one of these states to another:
//!
//! ```text
//!  record  [ header | group 1 | group 2 | group 3 | padding ]
//!  states           0     1     2     3     4     5     6   7 = the record's checksum
//!                         └─── for group 2 ─┘
//! ```
//!
//! The states take less than 1 % of a large record's size, and are freed with its segment.
//!
//! Checked entries aren't copied, so damage goes unnoticed if another program overwrites the
//! segment just after the check.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::batch::Piece;
use super::format::{RECORD_HEADER_BYTES, Record, RecordStart, checksum};
use crate::disk::LogView;

const CHUNK_BYTES: usize = 512;
/// The kernel loads at least this much at a time.
const PAGE_BYTES: u64 = 4096;

/// The contents of a segment, and what earlier reads have found out about its checksums.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(super) view: Arc<dyn LogView>,
    /// By the offset of their record.
    chunks: RwLock<BTreeMap<u32, Chunks>>,
}

/// The states of an intact record's checksum, from the end of its header on.
#[derive(Debug)]
struct Chunks {
    record_bytes: usize,
    states: Vec<u32>,
}

impl SegmentFile {
    pub(super) fn new(view: Arc<dyn LogView>) -> SegmentFile {
        SegmentFile { view, chunks: RwLock::default() }
    }

    /// Like [`LogView::after`], unless touching the bytes could end the process.
    pub(super) fn after(&self, offset: u64) -> Option<Bytes> {
        self.view.after(offset).filter(|_| !self.view.is_unreadable())
    }

    /// Returns whether two parts of a record are as they were written. `bytes` begins with the
    /// record, and the parts are in order.
    pub(super) fn is_intact(
        &self,
        start: RecordStart,
        bytes: &[u8],
        [one, two]: [Range<usize>; 2],
    ) -> bool {
        if let Some(chunks) = self.chunks.read().get(&start.offset) {
            return match one.end == two.start {
                true => chunks.is_intact(bytes, one.start..two.end),
                false => chunks.is_intact(bytes, one) && chunks.is_intact(bytes, two),
            };
        }

        let Some(record) = Record::unchecked(bytes) else { return false };
        if is_read_in_parts(&record, one.len() + two.len()) {
            return self.check_in_chunks(start, &record, bytes);
        }
        checksum(start.chain, &bytes[..32], &bytes[RECORD_HEADER_BYTES..record.bytes])
            == record.chain
    }

    /// Checks a whole record, and keeps the states of its checksum if it is intact.
    fn check_in_chunks(&self, start: RecordStart, record: &Record, bytes: &[u8]) -> bool {
        let mut state = checksum(start.chain, &bytes[..32], &[]);
        let mut states = vec![state];
        states.extend(bytes[RECORD_HEADER_BYTES..record.bytes].chunks(CHUNK_BYTES).map(|chunk| {
            state = checksum(state, chunk, &[]);
            state
        }));

        let is_intact = state == record.chain;
        if is_intact {
            self.chunks.write().insert(start.offset, Chunks { record_bytes: record.bytes, states });
        }
        is_intact
    }

    /// Loads what it takes to read and check up to `bytes_max` of some [adjacent](is_adjacent) pieces.
    pub(super) fn read_ahead<'a>(
        &self,
        pieces: impl Iterator<Item = &'a Piece> + Clone,
        bytes_max: u64,
    ) {
        let span = pieces.clone().map(Piece::span).reduce(|all, next| all.start..next.end);
        let Range { start, end } = span.unwrap_or_default();
        let start = start.saturating_sub(CHUNK_BYTES as u64) / PAGE_BYTES * PAGE_BYTES;
        let end = (end + CHUNK_BYTES as u64).next_multiple_of(PAGE_BYTES).min(self.view.len());
        self.view.read_ahead(start..end);

        for piece in pieces.filter(|it| !self.chunks.read().contains_key(&it.record.offset)) {
            let offset = u64::from(piece.record.offset);
            // The header may be far before the piece.
            if offset < start {
                self.view.read_ahead(offset..offset + RECORD_HEADER_BYTES as u64);
            }
            let bytes = self.after(offset).unwrap_or_default();
            let Some(record) = Record::unchecked(&bytes) else { return };

            let whole = offset..offset + record.bytes as u64;
            if whole.start < start || whole.end > end {
                self.view.read_ahead(whole);
            }
            if self.view.is_unreadable() {
                return;
            }

            // The reader's thread then only has to check what it reads.
            if is_read_in_parts(&record, bytes_max.min(piece.bytes.into()) as usize) {
                self.check_in_chunks(piece.record, &record, &bytes);
            }
        }
    }
}

impl Chunks {
    fn is_intact(&self, record: &[u8], part: Range<usize>) -> bool {
        let body = record.get(RECORD_HEADER_BYTES..self.record_bytes);
        let Some(body) = body.filter(|_| part.end <= self.record_bytes) else { return false };

        let from = (part.start - RECORD_HEADER_BYTES) / CHUNK_BYTES;
        let to = (part.end - RECORD_HEADER_BYTES).div_ceil(CHUNK_BYTES);
        let chunks = &body[from * CHUNK_BYTES..body.len().min(to * CHUNK_BYTES)];
        checksum(self.states[from], chunks, &[]) == self.states[to]
    }
}

/// Returns whether `next` follows so closely that one system call can load both pieces.
pub(super) fn is_adjacent(piece: &Piece, next: &Piece) -> bool {
    let Range { start, end } = piece.span();
    piece.segment == next.segment && (start..end + PAGE_BYTES).contains(&next.span().start)
}

/// Returns whether a read of this size leaves most of the record to other reads.
fn is_read_in_parts(record: &Record, read_bytes: usize) -> bool {
    record.payload_bytes.saturating_sub(CHUNK_BYTES) / 2 > read_bytes
}
