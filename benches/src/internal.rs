//! For the benchmarks and programs of this package. Anything here may change with any release.

pub use crate::measure::compare::{CompareOptions, compare};
pub use crate::measure::medium::are_in_memory;
pub use crate::measure::rig::disks::Disks;
pub use crate::measure::routine::{self_timed, timed};
pub use crate::measure::scratch::Scratch;
pub use crate::measure::sides::begin_side;
pub use crate::report::cost::Cost;
use crate::report::headline::Row;
pub use crate::report::ladder::ladder;
pub use crate::workloads::effects::used_options;
pub use crate::workloads::limits::check_limits;
#[cfg(feature = "store")]
pub use crate::workloads::store::{
    commit::{Rung, WarmStores},
    overload::overload,
    routes::routes_on,
    stages::stages,
};

/// Returns a row of the headline, with the cost of a benchmark of stores.
#[must_use]
pub fn row(id: String, entries: u64, nanos: [f64; 3], cost: Option<Cost>) -> Row {
    Row { id, entries, nanos, floor: cost.map(|cost| cost.floor), cost }
}

/// Runs `figures e2e`.
#[cfg(feature = "store")]
pub fn e2e(options: &crate::measure::options::FigureOptions) -> Result<(), String> {
    crate::workloads::store::e2e::try_run(options)
}
