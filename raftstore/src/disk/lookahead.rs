//! Decides when the mapped log prepares pages for records that are still to come, and how many.

use std::ops::Range;

/// From this size on, single pages cost more than a system call that avoids them.
const SMALL_BYTES_MAX: usize = 12 << 10;
/// Pages are prepared after this many small records in a row.
const SMALL_RUN: u32 = 8;
/// Pages are prepared for this many writes at a time. More would make that one sync much slower.
const AHEAD_WRITES: usize = 8;
pub(super) const AHEAD_BYTES_MAX: usize = 256 << 10;

/// The sizes of a file's latest records.
#[derive(Debug)]
pub(super) struct Lookahead {
    /// Pages can be prepared up to this offset.
    limit: usize,
    /// The number of small records since the last large one.
    small_run: u32,
}

impl Lookahead {
    pub(super) fn new(limit: usize) -> Lookahead {
        Lookahead { limit, small_run: SMALL_RUN }
    }

    pub(super) fn note_record(&mut self, len: usize) {
        self.small_run = if len < SMALL_BYTES_MAX { self.small_run.saturating_add(1) } else { 0 };
    }

    /// Returns the pages to prepare, if those that are `ready` won't hold another `len` bytes.
    pub(super) fn wanted(&self, ready: Range<usize>, len: usize) -> Option<Range<usize>> {
        let is_due = self.small_run >= SMALL_RUN && ready.len() < len;
        let end = ready.start + (AHEAD_WRITES * len).min(AHEAD_BYTES_MAX);
        Some(ready.end..end.min(self.limit)).filter(|pages| is_due && !pages.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 4096;

    #[test]
    fn pages_are_prepared_when_the_next_write_would_not_fit() {
        let ahead = Lookahead::new(1000 * PAGE);
        assert_eq!(ahead.wanted(PAGE..2 * PAGE, PAGE), None);
        assert_eq!(ahead.wanted(PAGE..PAGE, PAGE), Some(PAGE..9 * PAGE));
        assert_eq!(ahead.wanted(PAGE..2 * PAGE, 2 * PAGE), Some(2 * PAGE..17 * PAGE));
        assert_eq!(ahead.wanted(PAGE..PAGE, 0), None);
    }

    #[test]
    fn prepared_pages_stay_within_the_maximum_and_the_limit() {
        let ahead = Lookahead::new(1000 * PAGE);
        assert_eq!(ahead.wanted(0..0, 9 * PAGE), Some(0..AHEAD_BYTES_MAX));
        assert_eq!(ahead.wanted(0..AHEAD_BYTES_MAX, 500 * PAGE), None);
        assert_eq!(ahead.wanted(998 * PAGE..998 * PAGE, PAGE), Some(998 * PAGE..1000 * PAGE));
        assert_eq!(ahead.wanted(999 * PAGE..1000 * PAGE, 2 * PAGE), None);
        assert_eq!(Lookahead::new(0).wanted(PAGE..PAGE, PAGE), None);
    }

    #[test]
    fn a_large_record_ends_the_preparing_until_eight_small_ones_have_followed() {
        let mut ahead = Lookahead::new(1000 * PAGE);
        ahead.note_record(SMALL_BYTES_MAX);
        for _ in 0..8 {
            assert_eq!(ahead.wanted(0..0, PAGE), None);
            ahead.note_record(SMALL_BYTES_MAX - PAGE);
        }
        assert!(ahead.wanted(0..0, PAGE).is_some());
    }
}
