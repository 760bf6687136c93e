//! The rule that spreads background work over time, so that it leaves the disk and the CPU to clients.
//!
//! Work rests while it is ahead of both the log and the clock. Each kind has its own [`Pace`]:
//!
//! | work | is complete | does without rests |
//! |---|---|---|
//! | [saving a state](crate::snapshot::schedule) | well before the next save is due | if memory or disk is short, something waits for it, or the writes stop |
//! | filling a log segment with zeros | before the log needs it | if the log waits for it, or the writes stop |
//! | hashing a state for a check | at a fixed rate | if memory is short, replicas change, or the store stops |

/// Work does `bytes` while the log grows by `log_bytes`, or within `millis`, whichever comes first.
/// The default never rests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    pub(crate) bytes: u64,
    pub(crate) log_bytes: u64,
    pub(crate) millis: u64,
}

impl Pace {
    /// Returns whether work should rest after `done` bytes, given the log's growth and the time since it began.
    pub(crate) fn is_ahead(self, done: u64, log_bytes: u64, millis: u128) -> bool {
        // The product of two sizes may exceed 64 bits.
        let exceeds =
            |now: u128, end: u64| u128::from(done) * u128::from(end) > now * u128::from(self.bytes);
        exceeds(log_bytes.into(), self.log_bytes) && exceeds(millis, self.millis)
    }
}
