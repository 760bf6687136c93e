//! The cost of a write, and its limits.

use std::time::Duration;

/// What a benchmark of stores shows beside its time.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Cost {
    /// Of the three stores, the network and the client.
    pub cpu_per_write: Duration,
    /// A round trip and a sync.
    pub floor: Duration,
    /// The writes per second that the floor and the disks' bandwidth allow.
    pub limit: f64,
}
