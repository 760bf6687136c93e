//! The names of release 5934fe6, so that its programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.
//!
//! # Porting from early 0.1.0
//!
//! Programs that use these items have to change:
//!
//! | old | write instead |
//! |---|---|
//! | `e2e::Stores::start(log, sync)` | `Stores::start(dir, open_disk)` |
//! | `What::Wal`, `Recovery`, `E2e`, `Floor`, `Catchup` | `What::Store` with a `StoreWorkload` |
//! | `Options::subject` as a string | `cluster::Propose` |

#[cfg(feature = "store")]
pub(crate) mod root {
    pub use crate::workloads::store::{catchup, device, e2e, floor, recovery, wal};
}

pub(crate) mod cluster {
    pub use crate::workloads::cluster::{CoreCluster as Cluster, WorkCounts as Work};
}

pub(crate) mod options {
    pub use crate::measure::options::{FigureOptions as Options, FiguresCli as Cli};
}

#[cfg(feature = "store")]
pub(crate) mod store_wal {
    pub use crate::workloads::store::wal::BenchLog as Log;
}
