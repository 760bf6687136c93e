//! Measures the round trip to each other store with the beats. Times are in microseconds.
//!
//! A beat carries its sender's clock. The receiver lets that reading run on, and returns it in its
//! own beats. It comes back late by one round trip, so the two clocks needn't agree.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftstore::StoreId;

/// The shortest of this many round trips counts. A busy machine delays some, and a slow link all.
const SAMPLES: usize = 4;

#[derive(Debug, Default)]
pub(super) struct RoundTrips(BTreeMap<StoreId, Link>);

#[derive(Debug, Default)]
struct Link {
    /// The other store's clock in its last beat, and when that arrived.
    reading: Option<(u64, Duration)>,
    /// The latest first.
    samples: VecDeque<u64>,
    best: Option<u64>,
}

impl RoundTrips {
    /// Takes the clocks in a beat that has come directly.
    pub(super) fn hear(
        &mut self,
        me: StoreId,
        from: StoreId,
        clocks: &[(StoreId, u64)],
        now: Duration,
    ) {
        let clock = |store| clocks.iter().find(|it| it.0 == store).map(|it| it.1);
        let link = self.0.entry(from).or_default();
        link.reading = clock(from).map(|time| (time, now));

        // A reading from before our restart may lie in the future.
        if let Some(trip) = clock(me).and_then(|time| (now.as_micros() as u64).checked_sub(time)) {
            link.samples.push_front(trip);
            link.samples.truncate(SAMPLES);
            link.best = Some(link.best.map_or(trip, |best| best.min(trip)));
        } else {
            link.samples.clear();
        }
    }

    /// Returns the clocks for the next beat. A link that has fallen silent has no round trip from now on.
    pub(super) fn report(
        &mut self,
        me: StoreId,
        silence: Duration,
        now: Duration,
    ) -> Vec<(StoreId, u64)> {
        let mut clocks = vec![(me, now.as_micros() as u64)];
        for (store, link) in &mut self.0 {
            match link.reading.map(|(time, at)| (time, now.saturating_sub(at))) {
                Some((time, age)) if age < silence => {
                    clocks.push((*store, time.saturating_add(age.as_micros() as u64)));
                }
                _ => link.samples.clear(),
            }
        }
        clocks
    }

    pub(super) fn to(&self, store: StoreId) -> Option<u64> {
        self.0.get(&store)?.samples.iter().copied().min()
    }

    /// Returns the shortest round trip to a store since this one has started.
    pub(super) fn best(&self, store: StoreId) -> Option<u64> {
        self.0.get(&store)?.best
    }

    /// Returns how long a majority of the stores in reach takes to answer, if each takes `time`.
    pub(super) fn to_majority(&self, time: impl Fn(StoreId) -> Option<u64>) -> Option<u64> {
        let mut times: Vec<u64> = self.0.keys().copied().filter_map(time).collect();
        times.sort_unstable();
        times.get(times.len().saturating_sub(1) / 2).copied()
    }
}
