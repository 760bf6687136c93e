//! Sorts requests into *lanes* by how long the locks of their regions have lately taken.
//!
//! A batch is as slow as its slowest region, so each lane has batches and rounds of its own. To
//! keep noise from splitting them, a region only leaves the first lane if even its best lock takes
//! three times as long as the worst of another region. Each further lane is four times slower.
//! A single outlier doesn't count as the worst, or each late packet would join the lanes again.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::RegionId;

use crate::service::timing::Timing;

pub(super) const LANES: usize = 4;

/// The locks that count for each region.
const LOCKS: usize = 4;

pub(super) struct Speeds {
    timing: Timing,
    /// When each region was last locked, and how long its last locks took.
    regions: BTreeMap<RegionId, (Duration, [Duration; LOCKS])>,
    /// The region in use whose worst lock is the fastest, and that lock's time.
    fastest: (RegionId, Duration),
}

impl Speeds {
    pub(super) fn new(timing: Timing) -> Speeds {
        Speeds { timing, regions: BTreeMap::new(), fastest: (RegionId::FIRST, Duration::MAX) }
    }

    pub(super) fn note(&mut self, region: RegionId, time: Duration, now: Duration) {
        let (at, times) = self.regions.entry(region).or_insert((now, [time; LOCKS]));
        times.rotate_right(1);
        (*at, times[0]) = (now, time);
        let mut sorted = *times;
        sorted.sort_unstable();
        let [.., worst, _outlier] = sorted.map(|time| time.max(self.timing.fast_lock));

        let (fastest, record) = self.fastest;
        let is_unused =
            self.regions.get(&fastest).is_none_or(|(at, _)| *at + self.timing.timeout <= now);
        if is_unused {
            self.regions.retain(|_, (at, _)| now < *at + self.timing.distrust);
        }
        if is_unused || region == fastest || worst < record {
            self.fastest = (region, worst);
        }
    }

    pub(super) fn lane(&self, regions: &[RegionId]) -> usize {
        let best = |id| self.regions.get(id)?.1.into_iter().min();
        let time = regions.iter().filter_map(best).max().unwrap_or_default();
        let (_, fastest) = self.fastest;
        (0..LANES - 1).filter(|lane| time / (3 << (2 * lane)) >= fastest).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_late_lock_of_a_fast_region_keeps_the_slow_one_in_its_lane() {
        let (fast, slow, now) = (RegionId(2), RegionId(3), Duration::ZERO);
        let mut speeds = Speeds::new(Timing::of(Duration::from_secs(3)));
        speeds.note(slow, Duration::from_millis(250), now);
        for (millis, lane) in [(30, 1), (200, 1), (200, 0)] {
            speeds.note(fast, Duration::from_millis(millis), now);
            assert_eq!((speeds.lane(&[fast]), speeds.lane(&[slow])), (0, lane));
        }
    }
}
