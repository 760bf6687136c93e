//! Finds the keys that entries are about to use, so that their cache misses can overlap.

use arrayvec::ArrayVec;
use raft::EntryRef;
use raftstore::RegionId;
use raftstore::command::HEADER_BYTES;

use super::request::COST_SHORT;
use crate::command::Cf;
use crate::command::encoding::Ops;
use crate::command::step::Step;
use crate::engine::MemEngine;
use crate::engine::rows::ledger;

/// The entries of a region are prefetched together until they have this many keys.
pub(super) const KEYS: usize = 32;

/// Takes entries until they have `wanted` keys, and prefetches those. A wrong key does no harm here,
/// so the header and the checksum are left to `KvRegion::apply`.
pub(super) fn some<'a>(
    engine: &MemEngine,
    entries: impl Iterator<Item = (RegionId, EntryRef<'a>)>,
    wanted: usize,
) {
    engine.read(|state| {
        // Readers wait during a prefetch, so it has the same limit as a write.
        let mut keys = ArrayVec::<(RegionId, &[u8]), COST_SHORT>::new();
        for (region, EntryRef { entry, .. }) in entries {
            let body = entry.data.get(HEADER_BYTES..).unwrap_or_default();
            let finished = Step::finished_lock(body);
            let share =
                finished.and_then(|lock| ledger::short_share(state.content().data(region), lock));

            let Ok(mut ops) = Ops::read(share.unwrap_or(body)) else { continue };
            for _ in 0..keys.remaining_capacity() {
                let Some(Ok(op)) = &ops.next() else { break };
                keys.extend(op.key().filter(|_| op.cf() == Cf::Default).map(|key| (region, *key)));
            }
            if keys.len() >= wanted {
                break;
            }
        }
        state.content().prefetch(keys.iter().copied());
    });
}
