//! Sorts requests into *lanes* by how long the locks of their regions have lately taken.
//!
//! A batch is as slow as its slowest region, so each lane has batches and rounds of its own. To
//! keep noise from splitting them, a region only leaves the first lane if even its best lock takes
//! twice as long as the worst of another region. Each further lane is four times slower.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::RegionId;

use crate::service::context::timing::Timing;

pub(super) const LANES: usize = 4;

/// The locks that count for each region.
const LOCKS: usize = 4;

pub(super) struct Speeds {
    timing: Timing,
    /// When each region was last locked, and how long its last locks took.
    regions: BTreeMap<RegionId, (Duration, [Duration; LOCKS])>,
    /// The worst lock of the fastest region, in this period of one timeout and in the one before.
    fastest: [Duration; 2],
    period_end: Duration,
}

impl Speeds {
    pub(super) fn new(timing: Timing) -> Speeds {
        Speeds {
            timing,
            regions: BTreeMap::new(),
            fastest: [Duration::MAX; 2],
            period_end: Duration::ZERO,
        }
    }

    pub(super) fn note(&mut self, region: RegionId, time: Duration, now: Duration) {
        if self.period_end <= now {
            self.fastest = [Duration::MAX, self.fastest[0]];
            self.period_end = now + self.timing.timeout;
            self.regions.retain(|_, (at, _)| now < *at + self.timing.distrust);
        }

        let (at, times) = self.regions.entry(region).or_insert((now, [time; LOCKS]));
        times.rotate_right(1);
        (*at, times[0]) = (now, time);
        let worst = times.iter().copied().fold(self.timing.fast_lock, Duration::max);
        self.fastest[0] = self.fastest[0].min(worst);
    }

    pub(super) fn lane(&self, regions: &[RegionId]) -> usize {
        let best = |id| self.regions.get(id)?.1.into_iter().min();
        let time = regions.iter().filter_map(best).max().unwrap_or_default();
        let fastest = self.fastest[0].min(self.fastest[1]);
        (0..LANES - 1).filter(|lane| time / (2 << (2 * lane)) >= fastest).count()
    }
}
