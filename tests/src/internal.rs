//! For the programs and tests of this package. Anything here may change with any release.

use course::stages::Stage;
#[cfg(feature = "sim")]
use raftstore::StoreId;

#[cfg(feature = "sim")]
pub use crate::chaos::loss::REPAIR_SEEDS;
#[cfg(feature = "sim")]
pub use crate::chaos::loss::aimed::AIMED_SEEDS;
#[cfg(feature = "sim")]
pub use crate::chaos::shrink::shrink;
#[cfg(feature = "sim")]
pub use crate::lab::live::continued::ContinuedRun;
use crate::mutants::Mutant;
use crate::mutants::grader::{PlantedGrader, Rejection};
pub use crate::read_faults::{FaultyStorage, ReadFaults};

/// Returns the message without its numbers and data, so that failures can be grouped.
#[cfg(feature = "sim")]
pub fn failure_kind(failure: &crate::chaos::FailedSeed) -> String {
    failure.kind()
}

/// From now on, all that one store sends to another takes this much longer, except for snapshots.
#[cfg(feature = "sim")]
pub fn slow_link(
    sim: &mut crate::cluster::SimCluster,
    from: StoreId,
    to: StoreId,
    delay: crate::time::Time,
) {
    sim.world_mut().slow_link(from, to, delay);
}

/// Founds a simulated cluster on a small backup, as `raftkv restore` does.
#[cfg(feature = "sim")]
pub fn restore(
    options: crate::sim::SimOptions,
    backup: kv_db::RegionSnapshot,
) -> Result<crate::cluster::SimCluster, crate::sim::SimFailure> {
    crate::cluster::SimCluster::restored(options, backup)
}

/// Like [`PlantedGrader::grade`], but only runs this check.
pub fn grade_check(
    grader: &PlantedGrader,
    stages: &[Stage],
    check: &str,
    mutant: &Mutant,
) -> Result<Option<Rejection>, String> {
    grader.grade_check(stages, Some(check), mutant)
}

/// Splits typed input into lines, by the same rule as a script.
#[cfg(feature = "sim")]
#[must_use]
pub fn script_lines(text: &str) -> Vec<String> {
    crate::script::split_lines(text)
}
