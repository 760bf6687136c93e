//! For the benchmarks and programs of this package. Anything here may change with any release.

use std::time::Duration;

use crate::headline::Row;
#[cfg(feature = "store")]
pub use crate::store::commit::{Disks, WarmStores, routes_on};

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

/// Returns a row of the headline, with the cost of a benchmark of stores.
#[must_use]
pub fn row(id: String, entries: u64, nanos: [f64; 3], cost: Option<Cost>) -> Row {
    Row { id, entries, nanos, floor: cost.map(|cost| cost.floor), cost }
}

/// Runs `figures e2e`.
#[cfg(feature = "store")]
pub fn e2e(options: &crate::options::FigureOptions) -> Result<(), String> {
    crate::store::e2e::try_run(options)
}
