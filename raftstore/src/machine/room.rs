//! How a state machine tells its store what fits into memory.

/// See [`Machine::room`](super::Machine::room).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Room {
    /// While more than this many bytes of the store's own proposals are committed but not applied,
    /// further ones wait.
    pub backlog_bytes_max: u64,
}

impl Default for Room {
    fn default() -> Room {
        Room { backlog_bytes_max: u64::MAX }
    }
}
