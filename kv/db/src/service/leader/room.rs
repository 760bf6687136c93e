//! Decides what fits into the memory of this store and of the others.
//!
//! With several regions, each store says in its beats whether it is full. Before the first split, all
//! stores hold the same data, so a leader needn't wait for that news. It compares its own use with
//! the last limits that it has heard since its start, also of stores that lag or are down:
//!
//! | a store with a lower limit | when the data exceeds that |
//! |---|---|
//! | votes | Writes that may add data are refused. |
//! | is a learner | It gets no more of the data, until that fits with an eighth to spare. |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raftstore::machine::Room;
use raftstore::store::RegionStatus;
use raftstore::{RegionId, StoreId};

use super::Leader;
use crate::command::answer::Error;
use crate::heap::usage::Usage;
use crate::redis::reply::OOM_ADVICE;
use crate::service::health::table::HealthTable;

/// A leader's backlog may take this fraction of its free memory. Once applied, small keys take about
/// nine times their size in the log.
const BACKLOG: u64 = 16;

/// For that, this fraction of the limit always counts as free. Otherwise, a full store could commit
/// nothing while it applies.
const FREE_MIN: u64 = 16;

#[derive(Default)]
pub(super) struct Smaller {
    /// By how much the lowest of [`Leader::lower_limits`] is below this store's.
    gap: AtomicU64,
    /// See [`Room::small_stores`].
    outgrown: Mutex<Vec<StoreId>>,
    /// The size of this store's data at each store's last beat.
    data_at_beat: Mutex<BTreeMap<StoreId, u64>>,
}

impl Leader {
    /// Takes note of the limits after a beat. Writes only look at them once they may be near.
    pub(crate) fn review_limits(&self, from: StoreId) {
        let data = self.context.reader.memory().live_bytes;
        self.smaller.data_at_beat.lock().insert(from, data);

        let first = self.context.host.status(RegionId::FIRST);
        // The directory exists for a moment before the keys leave the first region.
        let has_all_keys = first.is_some_and(|it| it.region.end_key.is_empty());
        let lowest = self.lower_limits().into_iter().map(|(_, max)| max).min();
        let gap = lowest.filter(|_| has_all_keys).map_or(0, |it| self.admission.memory.max - it);
        self.smaller.gap.store(gap, Ordering::Relaxed);
    }

    /// Checks that all voters of a region have memory for a request.
    pub(super) fn check_memory(&self, status: &RegionStatus, request: &[u8]) -> Result<(), Error> {
        let context = &self.context;
        let is_other_full = if context.shared.has_directory() {
            let (health, now) = (context.health().lock(), context.now());
            let mut voters = status.region.voters();
            voters.any(|store| store != context.store() && health.is_full(store, now))
        } else {
            let votes = |store| status.region.voters().any(|voter| voter == store);
            self.smaller_stores()
                .into_iter()
                .any(|(store, max)| votes(store) && self.exceeds(store, max))
        };
        if is_other_full {
            self.admission.check_when_full(request)
        } else {
            self.admission.check(request)
        }
    }

    pub(crate) fn room(&self) -> Room {
        let (memory, smaller) = (&self.admission.memory, self.smaller_stores());
        let mut room = Room::default();
        let outgrown = &mut *self.smaller.outgrown.lock();
        let is_outgrown = |&&(store, max): &&(StoreId, u64)| {
            self.exceeds(store, if outgrown.contains(&store) { max / 8 * 7 } else { max })
        };
        room.small_stores = smaller.iter().filter(is_outgrown).map(|(store, _)| *store).collect();
        self.log_outgrown(room.small_stores.iter().filter(|store| !outgrown.contains(store)));
        outgrown.clone_from(&room.small_stores);

        // The stores that still get entries apply them even while this one doesn't.
        let following = smaller.iter().filter(|(store, _)| !outgrown.contains(store));
        let max = match outgrown.is_empty() {
            true => self.lowest_limit(),
            false => following.map(|(_, max)| *max).min().unwrap_or(memory.max),
        };
        room.backlog_bytes_max = max.saturating_sub((memory.used)()).max(max / FREE_MIN) / BACKLOG;
        room
    }

    /// Returns the remedy for [`Error::OutOfMemory`] and its cause, as this store knows it.
    pub(crate) fn why_full(&self) -> Option<String> {
        let (context, first) = (&self.context, self.context.host.status(RegionId::FIRST)?);
        let (health, now) = (context.health().lock(), context.now());
        let max = |store| health.report(store).map_or(u64::MAX, |it| it.memory_max);

        let stores = first.region.peers.iter().map(|peer| peer.store);
        let store = match context.shared.has_directory() {
            true => stores.max_by_key(|it| (health.is_full(*it, now), load(&health, *it))),
            false => first.region.voters().min_by_key(|it| (max(*it), Some(*it) != first.leader)),
        };
        let store = store?;
        // The limit of a voter only outlasts it before the first split.
        let memory = &self.admission.memory;
        let has_room = memory.footprint() <= memory.max / 8 * 7;
        if !context.shared.has_directory()
            && store != context.store()
            && has_room
            && health.is_silent(store, now)
        {
            return Some(format!(
                "Store {store} is down, and has the lowest --max-memory. Start it with a larger one, or run \
                 `raftkv ctl remove {store}`"
            ));
        }
        Some(format!("{OOM_ADVICE}. Store {store} is full"))
    }

    fn log_outgrown<'a>(&self, stores: impl Iterator<Item = &'a StoreId>) {
        for store in stores {
            let first = self.context.host.status(RegionId::FIRST);
            if first.is_some_and(|it| {
                it.leader == Some(self.context.store()) && it.region.voters().all(|id| id != *store)
            }) {
                log::warn!(
                    "the data exceeds the --max-memory of store {store}, so that learner gets no more of it, and no vote. Raise its limit, or remove it"
                );
            }
        }
    }

    /// Returns the stores whose limits the data may exceed, each with its limit.
    fn smaller_stores(&self) -> Vec<(StoreId, u64)> {
        let memory = &self.admission.memory;
        let lowest = self.lowest_limit();
        let is_near = lowest < memory.max && memory.footprint() > lowest / 8 * 7;
        if is_near { self.lower_limits() } else { Vec::new() }
    }

    fn lowest_limit(&self) -> u64 {
        self.admission.memory.max - self.smaller.gap.load(Ordering::Relaxed)
    }

    /// Returns the last known limits that are below this store's.
    fn lower_limits(&self) -> Vec<(StoreId, u64)> {
        let health = self.context.health().lock();
        let limits = health.stores.iter().map(|(store, (_, report))| (*store, report.memory_max));
        limits.filter(|(_, max)| *max < self.admission.memory.max).collect()
    }

    /// Returns whether this store's data would fill one with this limit. The clients' buffers and any
    /// other stores of the process only count as far as they might be the overhead of keys, and not at all
    /// if that store [has room](Leader::has_spare).
    fn exceeds(&self, store: StoreId, max: u64) -> bool {
        let data = self.context.reader.memory().live_bytes;
        Usage::with_overhead(data).min(self.admission.memory.footprint()) > max
            && (data > max
                || (self.admission.usage().lasting() > max && !self.has_spare(store, max, data)))
    }

    /// Returns whether a store's last beat leaves an eighth of this limit free, after what has been
    /// added since. One that used less than the size of the data didn't have all of it yet.
    fn has_spare(&self, store: StoreId, max: u64, data: u64) -> bool {
        let used = self.context.health().lock().report(store).map(|it| it.vitals.memory_used);
        let before = self.smaller.data_at_beat.lock().get(&store).copied();
        used.zip(before).is_some_and(|(used, before)| {
            let added = Usage::with_overhead(data.saturating_sub(before));
            (before..=(max / 8 * 7).saturating_sub(added)).contains(&used)
        })
    }
}

/// Returns how much of its memory a store uses, in thousandths.
fn load(health: &HealthTable, store: StoreId) -> Option<u64> {
    health.report(store).map(|it| it.vitals.memory_used.saturating_mul(1000) / it.memory_max.max(1))
}
