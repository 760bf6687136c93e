//! What has arrived from one start of a store: it takes each number once, and joins pieces.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::envelope::{Envelope, Piece};

/// For the frames that lack pieces. Beyond it, a new frame's pieces get no receipt, so they are repeated.
const PARTIAL_BYTES_MAX: usize = 128 << 20;

/// For the receipts that the transport hasn't taken.
const RECEIPTS_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Intake {
    /// The numbers below `floor` are refused, and so are those in `taken`.
    floor: u64,
    taken: BTreeSet<u64>,
    partials: BTreeMap<u64, Partial>,
    /// The numbers that have arrived since the last tick.
    receipts: Vec<u64>,
    due_receipts: Vec<u64>,
}

/// A frame that lacks pieces. They may overlap, since a repetition may be cut differently.
struct Partial {
    frame: Vec<u8>,
    /// Everything before this offset has arrived.
    filled: usize,
    /// The start and the end of each later piece.
    ahead: BTreeSet<(usize, usize)>,
}

impl Intake {
    /// Returns whether a frame arrives for the first time.
    pub(super) fn take_frame(&mut self, envelope: &Envelope) -> bool {
        self.raise_floor(envelope.floor);
        envelope.number == 0 || self.take(envelope.number)
    }

    /// Returns the frame that a piece completes, unless it has arrived before.
    pub(super) fn take_piece(&mut self, envelope: &Envelope, piece: &Piece) -> Option<Bytes> {
        self.raise_floor(envelope.floor);
        let number = piece.frame_number;
        if number < self.floor || self.taken.contains(&number) {
            self.confirm(envelope.number);
            return None;
        }
        if !self.partials.contains_key(&number) && self.partial_bytes() >= PARTIAL_BYTES_MAX {
            return None;
        }

        self.confirm(envelope.number);
        let partial =
            self.partials.entry(number).or_insert_with(|| Partial::new(piece.frame_bytes));
        let frame = partial.add(piece)?;
        self.take(number).then_some(frame)
    }

    /// Makes the receipts due. They wait for a tick, so that many share a message.
    pub(super) fn tick(&mut self) {
        self.due_receipts.append(&mut self.receipts);
    }

    /// Removes at most `count` of the receipts that are due.
    pub(super) fn take_receipts(&mut self, count: usize) -> Vec<u64> {
        self.due_receipts.drain(..count.min(self.due_receipts.len())).collect()
    }

    pub(super) fn put_back(&mut self, receipts: Vec<u64>) {
        self.due_receipts.splice(..0, receipts);
    }

    pub(super) fn drop_pieces(&mut self) {
        self.partials.clear();
    }

    fn partial_bytes(&self) -> usize {
        self.partials.values().map(|partial| partial.frame.len()).sum()
    }

    fn raise_floor(&mut self, floor: u64) {
        if self.floor < floor {
            self.floor = floor;
            self.taken = self.taken.split_off(&floor);
            self.partials = self.partials.split_off(&floor);
        }
    }

    /// A number gets a receipt each time, since an earlier one may have been lost.
    fn take(&mut self, number: u64) -> bool {
        self.confirm(number);
        self.partials.remove(&number);
        number >= self.floor && self.taken.insert(number)
    }

    fn confirm(&mut self, number: u64) {
        if self.receipts.len() + self.due_receipts.len() < RECEIPTS_MAX {
            self.receipts.push(number);
        }
    }
}

impl Partial {
    fn new(bytes: usize) -> Partial {
        Partial { frame: vec![0; bytes], filled: 0, ahead: BTreeSet::new() }
    }

    /// Returns the frame if it is whole.
    fn add(&mut self, piece: &Piece) -> Option<Bytes> {
        let end = piece.offset + piece.bytes.len();
        self.frame.get_mut(piece.offset..end)?.copy_from_slice(&piece.bytes);
        self.ahead.insert((piece.offset, end));
        while let Some(&(start, end)) = self.ahead.first()
            && start <= self.filled
        {
            self.filled = self.filled.max(end);
            self.ahead.pop_first();
        }
        (self.filled == self.frame.len()).then(|| std::mem::take(&mut self.frame).into())
    }
}
