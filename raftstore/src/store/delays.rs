//! Measures how long this store keeps its clients waiting. Only a comparison with other stores can
//! tell whether that is slow. Times are in microseconds.

use std::collections::VecDeque;

use super::Store;
use crate::machine::Machine;

/// The usual sync is the median of the last few, once there are enough. That many never expire, so
/// a disk with few writes is measured too, and a slow one stays slow until a write shows otherwise.
const SYNCS_MIN: usize = 3;
const SYNCS_MAX: usize = 9;

/// Any disk may take this long for the data itself, or a busy store would look slow: 50 MB/s.
const BYTES_PER_MICRO: u64 = 50;

/// A tick that is less late has only waited for a processor.
const PAUSE_MICROS_MIN: u64 = 10_000;
const PAUSES_MIN: usize = 3;

/// In election timeouts: how long any further sync counts, and how long a pause does.
const SYNC_MEMORY: u64 = 3;
const PAUSE_MEMORY: u64 = 40;

#[derive(Debug, Default)]
pub(super) struct Delays {
    /// The latest first.
    syncs: VecDeque<TimedSync>,
    /// Each with its tick.
    pauses: VecDeque<(u64, u64)>,
    /// As of the last tick, see [`DiskStatus`](super::DiskStatus).
    pub(super) sync: Option<u64>,
    pub(super) bare_sync: u64,
    pub(super) pause: u64,
    pub(super) written_bytes: u64,
}

#[derive(Debug)]
struct TimedSync {
    tick: u64,
    time: u64,
    bytes: u64,
}

impl Delays {
    /// Adds entries of this size to the last sync.
    pub(super) fn written(&mut self, bytes: u64) {
        self.syncs.front_mut().into_iter().for_each(|sync| sync.bytes += bytes);
        self.written_bytes += bytes;
    }
}

impl<M: Machine> Store<M> {
    /// Notes how long a write with a sync has taken. Call this before [`Store::persisted`].
    pub fn time_sync(&mut self, time: u64) {
        self.delays.syncs.push_front(TimedSync { tick: self.now, time, bytes: 0 });
        self.delays.syncs.truncate(SYNCS_MAX);
    }

    /// Notes how late the next [`Store::tick`] is.
    pub fn time_tick(&mut self, late: u64) {
        let (now, election) = (self.now, u64::from(self.config.election_ticks));
        let Delays { syncs, pauses, sync, bare_sync, pause, .. } = &mut self.delays;

        let recent = syncs.partition_point(|it| now < it.tick + SYNC_MEMORY * election);
        syncs.truncate(recent.max(SYNCS_MIN));
        let median = longest(syncs.iter().map(|it| it.time), syncs.len() / 2);
        *sync = median.filter(|_| syncs.len() >= SYNCS_MIN);
        let bare = syncs.iter().map(|it| it.time.saturating_sub(it.bytes / BYTES_PER_MICRO));
        *bare_sync = sync.and(longest(bare, syncs.len() / 2)).unwrap_or(0);

        pauses.extend((late >= PAUSE_MICROS_MIN).then_some((now, late)));
        pauses.retain(|(at, _)| now < at + PAUSE_MEMORY * election);
        *pause = longest(pauses.iter().map(|(_, late)| *late), PAUSES_MIN - 1).unwrap_or(0);
    }
}

/// Returns the longest time after leaving out this many longer ones.
fn longest(times: impl Iterator<Item = u64>, left_out: usize) -> Option<u64> {
    let mut times: Vec<u64> = times.collect();
    times.sort_unstable();
    times.into_iter().nth_back(left_out)
}
