//! Makes the reads of any storage fail for a while.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::{Entries, Index, InitialState, Snapshot, Storage, StorageError};

/// The errors that reads return instead of their results. By default, all reads work.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadFaults {
    pub entries: Option<fn() -> StorageError>,
    pub snapshot: Option<fn() -> StorageError>,
}

/// A storage whose reads can fail. Clones have the same faults.
#[derive(Clone, Debug)]
pub struct FaultyStorage<S> {
    pub inner: S,
    faults: Arc<Mutex<ReadFaults>>,
}

impl<S> FaultyStorage<S> {
    pub fn new(inner: S) -> Self {
        FaultyStorage { inner, faults: Arc::default() }
    }

    pub fn set_faults(&self, faults: ReadFaults) {
        *self.faults.lock() = faults;
    }
}

impl<S: Storage> Storage for FaultyStorage<S> {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        self.inner.initial_state()
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Result<Entries, StorageError> {
        let fault = self.faults.lock().entries;
        fault.map_or_else(|| self.inner.entries(range, bytes_max), |error| Err(error()))
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        let fault = self.faults.lock().snapshot;
        fault.map_or_else(|| self.inner.snapshot(), |error| Err(error()))
    }

    fn members_index(&self) -> Option<Index> {
        self.inner.members_index()
    }
}
