//! The checks of the stages in the shipped store, which run whole stores in the simulator.
//!
//! They wait for conditions rather than for fixed times, since the stores run on the student's Raft.

mod clients;
mod duplicates;
mod proposals;
mod snapshot;
mod tinykv;

use crate::verdict::Check;

pub(crate) const CHECKS: &[(&str, Check)] = &[
    ("own_results", proposals::own_results),
    ("replaced_proposals", proposals::replaced_proposals),
    ("committed_by_successor", proposals::committed_by_successor),
    ("leading_twice", proposals::leading_twice),
    ("older_entry_wins", proposals::older_entry_wins),
    ("overtaken_proposals", proposals::overtaken_proposals),
    ("end_of_snapshot", snapshot::end_of_snapshot),
    ("store_stops", proposals::store_stops),
    ("one_partition_2b", tinykv::one_partition_2b),
    ("generic_2b", tinykv::generic_2b),
    ("new_commands", duplicates::new_commands),
    ("retried_command", duplicates::retried_command),
    ("late_duplicate", duplicates::late_duplicate),
    ("large_response", duplicates::large_response),
    ("retry_elsewhere", duplicates::retry_elsewhere),
    ("sessions_survive", duplicates::sessions_survive),
    ("unknown_session", duplicates::unknown_session),
    ("full_table", duplicates::full_table),
    ("across_regions", duplicates::across_regions),
    ("random_retries", tinykv::random_retries),
];
