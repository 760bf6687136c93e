//! Tells whether this store is much slower than the others. Handing over only helps if they are
//! faster, so no time is slow by itself.
//!
//! It compares the usual sync, from 20 ms on, and the pauses of the loop, from three of 150 ms
//! within 20 s on.

use std::time::Duration;

use raftstore::StoreId;
use raftstore::store::DiskStatus;

use crate::service::context::beat::Vitals;
use crate::service::context::census::Census;

/// A slow store takes this many times as long as half of the others do.
const FACTOR: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Slowness {
    since: Option<Duration>,
}

impl Slowness {
    /// Returns whether this store has been the slower one at every beat for a whole timeout.
    pub(super) fn judge(
        &mut self,
        me: StoreId,
        mine: DiskStatus,
        census: &Census,
        now: Duration,
    ) -> bool {
        let exceeds = |mine: u64, floor: Duration, delay: fn(&Vitals) -> Option<u64>| {
            let others =
                census.stores.iter().filter(|(id, _)| **id != me && census.can_serve(**id, now));
            let others: Vec<u64> = others.filter_map(|(_, (_, it))| delay(&it.vitals)).collect();
            let faster = others.iter().filter(|other| **other < mine / FACTOR).count();
            Duration::from_micros(mine) >= floor && faster > 0 && 2 * faster >= others.len()
        };

        // Large writes are an excuse for this store, but don't make the others look faster.
        let timing = &census.timing;
        let is_slower = exceeds(mine.bare_sync_micros, timing.slow_sync, |it| it.sync_micros)
            || exceeds(mine.pause_micros, timing.slow_pause, |it| Some(it.pause_micros));
        self.since = is_slower.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| since + timing.timeout <= now)
    }
}
