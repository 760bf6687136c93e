//! Tells whether this store is much slower than the others. Handing over only helps if they are
//! faster, so no time is slow by itself.
//!
//! | it compares | from | but excuses |
//! |---|---|---|
//! | the usual sync | 20 ms | the time for the data |
//! | the pauses of the loop | three of 150 ms within 20 s | |
//! | the round trip to a majority | 40 ms | the distance between zones, and heavy writing |
//! | that to the first region's leader, with the way through another store | 40 ms | the same |
//!
//! An excuse only counts for this store, and doesn't make the others look faster.
//!
//! A store is slow once a delay has exceeded those of the others for a whole timeout, 3 s by
//! default. Two slow writes are enough to start that, however far apart they are: the store then
//! keeps measuring its disk with an entry at each beat.
//!
//! Only writes to the log count as heavy writing, so a snapshot or a backup that fills a store's
//! links can make it slow. Two faults go unnoticed: a link between zones that has been slow since
//! the store's start, which looks like distance, and a single slow link between two followers of
//! the first region.

use std::time::Duration;

use raftstore::store::DiskStatus;
use raftstore::{RegionId, StoreId};

use super::round_trips::RoundTrips;
use crate::directory::Zones;
use crate::service::health::beat::Vitals;
use crate::service::health::table::HealthTable;

/// A slow store takes this many times as long as most of the others do, or as one of two.
const FACTOR: u64 = 8;

/// From 4 MB/s on, beats may queue behind entries, as they would on any other leader.
const BUSY_BYTES_PER_MICRO: u128 = 4;

#[derive(Debug, Default)]
pub(super) struct Slowness {
    since: Option<Duration>,
    /// The time of the last beat, and the bytes that the log had taken by then.
    written: (Duration, u64),
}

/// This store's delays, next to those that the others have reported.
pub(super) struct Comparison<'a> {
    pub(super) me: StoreId,
    pub(super) disk: DiskStatus,
    pub(super) trips: &'a RoundTrips,
    pub(super) zones: &'a Zones,
    pub(super) health: &'a HealthTable,
    pub(super) now: Duration,
}

impl Slowness {
    /// Returns whether this store has been the slower one at every beat for a whole timeout.
    pub(super) fn judge(&mut self, store: &Comparison<'_>) -> bool {
        let Comparison { me, disk, health, now, .. } = *store;
        let (then, before) = std::mem::replace(&mut self.written, (now, disk.written_bytes));
        let bytes = u128::from(disk.written_bytes.saturating_sub(before));
        let is_busy = bytes > BUSY_BYTES_PER_MICRO * now.saturating_sub(then).as_micros();

        // Writes get heavier once a slow store has handed over, which must not clear it.
        let is_excused = is_busy && !health.is_slow(me);
        let is_slower = store.has_slower_disk()
            || store.has_longer_pauses()
            || (store.has_slower_links() && !is_excused);
        self.since = is_slower.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| since + health.timing.timeout <= now)
    }
}

impl Comparison<'_> {
    pub(super) fn has_slower_disk(&self) -> bool {
        let floor = self.health.timing.slow_sync;
        self.exceeds(self.disk.bare_sync_micros, floor, |_, it| it.sync_micros)
    }

    fn has_longer_pauses(&self) -> bool {
        let floor = self.health.timing.slow_pause;
        self.exceeds(self.disk.pause_micros, floor, |_, it| Some(it.pause_micros))
    }

    fn has_slower_links(&self) -> bool {
        let to_majority = self.trips.to_majority(|store| self.bare_trip(store));
        let leader = self.health.leader(RegionId::FIRST, self.now);
        let to_leader = leader.and_then(|store| self.bare_trip(store));
        let through =
            |store, it: &Vitals| self.trips.to(store)?.checked_add(it.leader_trip_micros?);

        let floor = self.health.timing.slow_trip;
        self.exceeds(to_majority.unwrap_or(0), floor, |_, it| it.majority_trip_micros)
            || self.exceeds(to_leader.unwrap_or(0), floor, through)
    }

    /// Returns the part of a round trip that distance doesn't explain. The operator has chosen where
    /// the zones are, so a link between two of them may take twice as long as at its best.
    fn bare_trip(&self, store: StoreId) -> Option<u64> {
        let is_far = self.zones.of(store) != self.zones.of(self.me);
        let distance = if is_far { self.trips.best(store)?.saturating_mul(2) } else { 0 };
        Some(self.trips.to(store)?.saturating_sub(distance))
    }

    fn exceeds(
        &self,
        mine: u64,
        floor: Duration,
        delay: impl Fn(StoreId, &Vitals) -> Option<u64>,
    ) -> bool {
        let Comparison { me, health, now, .. } = *self;
        let others =
            health.stores.iter().filter(|(id, _)| **id != me && health.can_serve(**id, now));
        let others: Vec<u64> = others.filter_map(|(id, (_, it))| delay(*id, &it.vitals)).collect();

        let faster = others.iter().filter(|other| **other < mine / FACTOR).count();
        // Beyond three stores, half won't do: two idle ones would make the three busy ones slow.
        let needed = if others.len() <= 2 { 1 } else { others.len() / 2 + 1 };
        Duration::from_micros(mine) >= floor && faster >= needed
    }
}
