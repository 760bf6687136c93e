//! Holds back writes to the keys of scripts that have met a conflict. A steady stream of plain
//! writes would otherwise always get between a script's read and its commit.
//!
//! Requests that begin with a check pass, as the commits of scripts do, so fences never wait for
//! each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::RegionId;

use super::lanes::LaneId;
use crate::callback::KvCallback;
use crate::command::conditions::Test;
use crate::command::encoding::Ops;
use crate::ledger;

/// A request that waits for a fence.
pub(super) type Held = (RegionId, Bytes, KvCallback);

#[derive(Default)]
struct Fence {
    keys: BTreeSet<u32>,
    held: Vec<Held>,
}

#[derive(Default)]
pub(crate) struct Fences {
    by_lane: Mutex<BTreeMap<LaneId, Fence>>,
    /// Saves all other writes the lock.
    has_any: AtomicBool,
}

impl Fences {
    /// Sets the keys of a lane's fence.
    pub(super) fn raise(&self, lane: LaneId, keys: impl Iterator<Item = u32>) {
        let mut fences = self.by_lane.lock();
        fences.entry(lane).or_default().keys = keys.collect();
        self.has_any.store(true, Ordering::Relaxed);
    }

    /// Removes the fence of a lane, if it has one, and returns the requests that have waited.
    pub(super) fn lower(&self, lane: LaneId) -> Vec<Held> {
        let mut fences = self.by_lane.lock();
        let fence = fences.remove(&lane).unwrap_or_default();
        self.has_any.store(!fences.is_empty(), Ordering::Relaxed);
        fence.held
    }

    /// Keeps a request that writes to a fenced key, and otherwise returns its callback.
    #[inline]
    pub(super) fn pass(
        &self,
        region: RegionId,
        request: &[u8],
        callback: KvCallback,
    ) -> Option<KvCallback> {
        match self.has_any.load(Ordering::Relaxed) {
            true => self.look(region, request, callback),
            false => Some(callback),
        }
    }

    #[cold]
    fn look(&self, region: RegionId, request: &[u8], callback: KvCallback) -> Option<KvCallback> {
        let mut ops = Ops::read(request).into_iter().flatten().flatten().peekable();
        if ops.peek().is_some_and(|op| op.test() == Some(Test::Same)) {
            return Some(callback);
        }
        let writes = ops.filter(|op| !op.is_read_only() && !op.is_watch());
        let keys: Vec<u32> = writes.filter_map(|op| Some(ledger::hash(op.key()?))).collect();

        let mut fences = self.by_lane.lock();
        match fences.values_mut().find(|fence| keys.iter().any(|key| fence.keys.contains(key))) {
            Some(fence) => {
                fence.held.push((region, Bytes::copy_from_slice(request), callback));
                None
            }
            None => Some(callback),
        }
    }
}
