//! The cost of a write, and its limits.

use std::time::Duration;

/// What a benchmark of stores shows beside its time.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Cost {
    /// Of the three stores, the network and the client.
    pub cpu_per_write: Duration,
    /// A round trip and a direct sync of 4 KiB, measured before the stores start.
    pub floor: Duration,
    /// The writes per second that the floor and the disks' bandwidth allow. The bandwidth is what the
    /// slowest of three bare writers gets from the real disks, with a sync for each MiB of payloads.
    pub limit: f64,
}
