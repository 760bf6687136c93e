//! Measures the entries that each store holds, but has yet to apply. They count as its memory.
//!
//! This only looks at what a store writes and applies, so it doesn't rely on the store's own count.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use raft::Index;
use raftstore::store::Batch;
use raftstore::{RegionId, StoreId};

/// The last index and the size of each write.
type Writes = BTreeMap<RegionId, VecDeque<(Index, u64)>>;

/// Clones share their numbers, so that services can read them during an event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlogs(Arc<Mutex<BTreeMap<StoreId, Writes>>>);

impl Backlogs {
    pub(crate) fn bytes(&self, store: StoreId) -> u64 {
        let all = self.0.lock();
        all.get(&store).into_iter().flat_map(Writes::values).flatten().map(|(_, it)| it).sum()
    }

    /// After a start, the entries are only on the disk.
    pub(super) fn on_start(&self, store: StoreId) {
        self.0.lock().remove(&store);
    }

    pub(super) fn on_batch(&self, store: StoreId, batch: &Batch) {
        let mut all = self.0.lock();
        for record in batch.records() {
            let writes = all.entry(store).or_default().entry(record.region).or_default();
            if record.remove || record.reset.is_some() {
                writes.clear();
            }
            if let Some((first, last)) = record.entries.first().zip(record.entries.last()) {
                writes.retain(|(end, _)| *end < first);
                writes.push_back((last.index, record.entries.size()));
            }
        }
    }

    pub(super) fn on_applied(&self, store: StoreId, region: RegionId, applied: Index) {
        if let Some(writes) = self.0.lock().get_mut(&store).and_then(|it| it.get_mut(&region)) {
            writes.retain(|(end, _)| *end > applied);
        }
    }
}
