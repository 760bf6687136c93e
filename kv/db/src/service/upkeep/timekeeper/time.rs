//! What the clocks of a majority say.
//!
//! The leader reads the clocks of all voters. A minority of them may be wrong or silent, so it only
//! knows a range: from the value that a majority has reached, to the one that a majority hasn't
//! passed. A right clock lies at or beyond each end, and the ranges decide two things:
//!
//! 1. **A new leader's time** is the lower end of what the voters make of the time of the log. A
//!    voter continues the time of the previous leader. Only if it has restarted since, it uses its
//!    wall clock, which thus accounts for the time during which the cluster was down.
//! 2. **The offset** changes when the cluster's time of day leaves the range of the wall clocks by
//!    more than [`TOLERANCE`].
//!
//! If the wall clocks disagree when a leader starts, its time may lag without the offset showing
//! it. A later leader that trusted the wall clocks would skip ahead, and cut short the locks that
//! were granted meanwhile. The offset is therefore marked as unconfirmed until they agree again.

use std::collections::BTreeMap;

use raftstore::{Region, StoreId};

use super::notice::Reading;
use crate::command::admin::WallOffset;
use crate::machine::clock::{AppliedTime, Micros, from_ms};

/// Wall clocks that differ by no more than this count as equal.
pub(crate) const TOLERANCE: Micros = 250_000;

/// Bounds for a clock minus the leader's monotonic clock. Unlike the clock, this doesn't change as
/// time passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) low: Micros,
    pub(super) high: Micros,
}

impl Span {
    pub(super) fn is_narrow(self) -> bool {
        self.high.saturating_sub(self.low) <= TOLERANCE
    }
}

/// A reading that was taken at some point between two times on the leader's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) reading: Reading,
    pub(super) sent: Micros,
    pub(super) received: Micros,
}

impl Sample {
    fn span(&self, time: Micros) -> Span {
        Span { low: time.saturating_sub(self.received), high: time.saturating_sub(self.sent) }
    }

    pub(super) fn wall(&self) -> Span {
        self.span(self.reading.wall)
    }

    /// Returns what this store makes of the time of the log.
    pub(super) fn time(&self, applied: &AppliedTime, offset: WallOffset) -> Span {
        self.span(match self.reading.track {
            // A later leader may have granted locks by a time that lags behind an older track.
            Some((term, time)) if term >= applied.stamped_term => time,
            _ if offset.is_confirmed => {
                self.reading.wall.saturating_add(offset.ms.saturating_mul(1000))
            }
            _ => from_ms(applied.time),
        })
    }
}

/// Returns the range of a clock, or `None` without the samples of a majority. During a change of
/// the voters, this takes a majority of both the old and the new ones.
pub(super) fn majority(
    region: &Region,
    samples: &BTreeMap<StoreId, Sample>,
    clock: impl Fn(&Sample) -> Span,
) -> Option<Span> {
    let mut whole: Option<Span> = None;
    for voters in [&region.conf.voters, &region.conf.voters_outgoing] {
        if voters.is_empty() {
            continue;
        }

        let sample = |id| samples.get(&region.peer(id)?.store);
        let spans = voters.iter().copied().filter_map(sample).map(&clock);
        let (mut lows, mut highs): (Vec<_>, Vec<_>) = spans.map(|it| (it.low, it.high)).unzip();
        lows.sort_unstable();
        highs.sort_unstable();

        let minority = voters.len() / 2;
        let low = *lows.iter().nth_back(minority)?;
        let high = *highs.get(minority)?;
        let other = whole.unwrap_or(Span { low, high });
        whole = Some(Span { low: low.min(other.low), high: high.max(other.high) });
    }
    whole
}

/// Returns the offset that fits the wall clocks, where `base` is that of the leader's
/// [`Track`](crate::machine::clock::Track). `is_new` tells whether the leader has only just set its time.
pub(super) fn fit(offset: WallOffset, base: Micros, walls: Span, is_new: bool) -> WallOffset {
    let shown = base.saturating_sub(offset.ms.saturating_mul(1000));
    let nearest = shown.max(walls.low).min(walls.high);
    let is_step = shown.abs_diff(nearest) > TOLERANCE.cast_unsigned();

    let (ms, shown) = match is_step {
        true => (base.saturating_sub(nearest) / 1000, nearest),
        false => (offset.ms, shown),
    };
    let is_seen = walls.high.saturating_sub(shown) <= TOLERANCE;
    let is_kept = offset.is_confirmed && !is_new && !is_step;
    WallOffset { ms, is_confirmed: is_seen || is_kept }
}
