//! Tells checks which locks of transactions a replica holds.

use raftstore::RegionId;

use super::MemReader;
use super::rows::ledger::{self, SavedLock};
use crate::command::step::Scope;

impl MemReader {
    /// Returns the home of each lock that a replica holds.
    #[must_use]
    pub fn lock_homes(&self, region: RegionId) -> Vec<RegionId> {
        self.read(|state| ledger::homes(state.content().data(region), region))
    }

    /// Returns the encoded shares that a replica has locked for transactions of `home`.
    #[must_use]
    pub fn locked_shares(&self, region: RegionId, home: RegionId) -> Vec<Vec<u8>> {
        self.read(|state| {
            let data = state.content().data(region);
            let locks =
                ledger::locks(data).into_iter().filter_map(|index| SavedLock::of(data, index));
            locks
                .filter(|it| it.lock().home.region() == Some(home))
                .map(|it| it.lock().share.to_vec())
                .collect()
        })
    }

    /// Returns whether a replica is locked in order to be merged into `home`.
    #[must_use]
    pub fn awaits_merge(&self, region: RegionId, home: RegionId) -> bool {
        self.read(|state| {
            let data = state.content().data(region);
            let mut locks =
                ledger::locks(data).into_iter().filter_map(|index| SavedLock::of(data, index));
            locks.any(|it| it.lock().scope == Scope::Merge && it.lock().home.region() == Some(home))
        })
    }
}
