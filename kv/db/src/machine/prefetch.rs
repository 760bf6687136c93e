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

            let ops = Ops::read(share.unwrap_or(body)).into_iter().flatten().map_while(Result::ok);
            let ops = ops.take(keys.remaining_capacity()).filter(|op| op.cf() == Cf::Default);
            keys.extend(ops.filter_map(|op| Some((region, *op.key()?))));
            if keys.len() >= wanted {
                break;
            }
        }
        state.content().prefetch(keys.iter().copied());
    });
}
