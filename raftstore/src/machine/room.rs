//! How a state machine tells its store what fits into memory.

use crate::region::StoreId;

/// See [`Machine::room`](super::Machine::room).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Room {
    /// While more than this many bytes of the store's own proposals are committed but not applied,
    /// further ones wait.
    pub backlog_bytes_max: u64,
    /// The stores that can't hold the data of the first region. As learners, they get none of it.
    pub small_stores: Vec<StoreId>,
}

impl Default for Room {
    fn default() -> Room {
        Room { backlog_bytes_max: u64::MAX, small_stores: Vec::new() }
    }
}
