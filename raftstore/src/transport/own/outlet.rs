//! Finds out what the transport takes for one store.
//!
//! As long as it refuses nothing, each frame leaves at once, in a message of its own.
//!
//! After `TooLarge`, messages are at most half as large as the refused one.
//!
//! After `Full`, the frames wait for a retry, and then share messages. That suits a queue that counts
//! messages. One that counts bytes may never have room for a large message, so a retry also offers
//! smaller ones.

use std::fmt;

use crate::transport::SendError;

/// No message is cut to less than this. A hello is larger, and has to fit anyway.
const MESSAGE_BYTES_MIN: usize = 128;

/// A retry offers twice as much as the transport has ever taken at once, and at least this.
const RETRY_BYTES_MIN: usize = 4 << 10;

/// A retry only offers more than this if a single frame is that large.
const SHARED_BYTES_MAX: usize = 256 << 10;

/// A transport that has taken nothing for this long is offered the smallest messages, once a tick.
const STALL_TICKS: u64 = 4;

/// A stall is reported after this long.
const REPORT_TICKS: u64 = 80;

/// A limit on size is forgotten this often, since it may have risen.
const FORGET_TICKS: u64 = 200;

#[derive(Default)]
pub(super) struct Outlet {
    /// Frames wait for a retry.
    pub(super) is_backed_up: bool,
    limit: Option<usize>,
    /// The size to offer next, if the last message has found the queue full.
    reduced: Option<usize>,
    largest_taken: usize,
    /// When the transport first said `Full` after its last message, and the bytes that it refused last.
    full: Option<(u64, usize)>,
    trouble: Option<Trouble>,
}

/// A message that the transport has refused.
#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub(super) bytes: usize,
    pub(super) shape: Shape,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Hello,
    Flexible,
}

/// What becomes of a refused message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Shrink,
    Wait,
    Lose,
}

/// Why a store may be stuck. Nothing else would show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    TooSmall { bytes: usize },
    Stalled { bytes: usize },
}

impl Outlet {
    /// Returns the most that the next message should have, given the size that its next frame needs.
    pub(super) fn message_bytes(&self, alone: usize) -> usize {
        let retry = (2 * self.largest_taken).clamp(RETRY_BYTES_MIN, SHARED_BYTES_MAX.max(alone));
        let offered = self.reduced.or(self.is_backed_up.then_some(retry));
        offered.into_iter().chain(self.limit).min().unwrap_or(usize::MAX)
    }

    /// Returns whether a retry is due before the next tick.
    pub(super) fn is_hurried(&self, now: u64) -> bool {
        self.is_backed_up && !self.is_stalled(now)
    }

    pub(super) fn on_taken(&mut self, bytes: usize, now: u64) {
        self.largest_taken =
            if self.is_stalled(now) { bytes } else { self.largest_taken.max(bytes) };
        (self.full, self.reduced) = (None, None);
    }

    /// Notes that nothing is left to send.
    pub(super) fn on_empty(&mut self) {
        (self.is_backed_up, self.full, self.reduced) = (false, None, None);
    }

    pub(super) fn on_refused(&mut self, offer: Offer, why: SendError, now: u64) -> Fate {
        self.reduced = None;
        match why {
            SendError::Full => self.on_full(offer, now),
            SendError::TooLarge => self.on_too_large(offer),
            _ => Fate::Lose,
        }
    }

    pub(super) fn tick(&mut self, now: u64) -> Option<Trouble> {
        self.limit.take_if(|_| now.is_multiple_of(FORGET_TICKS));
        let stall = self.full.filter(|(since, _)| since + REPORT_TICKS == now);
        stall.map(|(_, bytes)| Trouble::Stalled { bytes }).or(self.trouble.take())
    }

    fn on_full(&mut self, Offer { bytes, shape }: Offer, now: u64) -> Fate {
        self.full = Some((self.full.map_or(now, |(since, _)| since), bytes));

        // Waiting for more room is better than filling the queue with envelopes.
        let known_to_fit = if self.is_stalled(now) { 0 } else { self.largest_taken };
        let least = (known_to_fit / 4).clamp(MESSAGE_BYTES_MIN, SHARED_BYTES_MAX);
        if shape == Shape::Flexible && self.is_backed_up && bytes > least {
            self.reduced = Some((bytes / 2).max(least));
            return Fate::Shrink;
        }
        Fate::Wait
    }

    fn on_too_large(&mut self, Offer { bytes, shape }: Offer) -> Fate {
        if shape == Shape::Flexible && bytes > MESSAGE_BYTES_MIN {
            self.limit = Some((bytes / 2).max(MESSAGE_BYTES_MIN));
            return Fate::Shrink;
        }
        self.trouble = Some(Trouble::TooSmall { bytes });
        Fate::Lose
    }

    fn is_stalled(&self, now: u64) -> bool {
        self.full.is_some_and(|(since, _)| since + STALL_TICKS <= now)
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Trouble::TooSmall { bytes } => write!(
                f,
                "the transport refuses {bytes} bytes as too large, and that message can't be cut. \
                 Raise its limit to at least 1,400 bytes"
            ),
            Trouble::Stalled { bytes } => write!(
                f,
                "the transport has been full for seconds, and refuses {bytes} bytes. Check that its \
                 queue is emptied, and holds at least 1,400 bytes"
            ),
        }
    }
}
