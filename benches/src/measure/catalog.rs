//! Checks the filters of `cargo compare` before the build, which takes minutes.
//!
//! Only the built benchmarks know their ids, so `benches/ids.txt` records them, after Git's hash of
//! each source file. If a file has changed since, as for a new benchmark, the check waits for the build.

use std::fs;

use regex::Regex;

use crate::measure::checkout::Checkout;
use crate::measure::options::CLUSTER_VARIABLES;
use crate::measure::routine;

/// Fails if a filter is known to match no benchmark of the working tree.
pub(super) fn check(checkout: &Checkout, filters: &[String]) -> Result<(), String> {
    let Some(list) = current_list(checkout) else { return Ok(()) };
    let ids = routine::ids_in(&list);
    let misses =
        |filter: &&String| Regex::new(filter).is_ok_and(|it| !ids.iter().any(|id| it.is_match(id)));
    filters.iter().find(misses).map_or(Ok(()), |filter| Err(no_match(filter)))
}

pub(super) fn no_match(filter: &str) -> String {
    format!("no benchmark matches {filter:?}; `cargo bench -p benches -- --list` has all ids")
}

/// Returns the recorded list, unless the working tree may have further benchmarks.
fn current_list(checkout: &Checkout) -> Option<String> {
    let dir = checkout.root().join("benches");
    let list = fs::read_to_string(dir.join("ids.txt")).ok()?;
    let files = fs::read_dir(dir.join("benches")).ok()?.flatten().map(|file| file.path());
    let hashes =
        checkout.hashes(files.filter(|path| path.extension().is_some_and(|it| it == "rs"))).ok()?;

    let has_variable = CLUSTER_VARIABLES.iter().any(|(name, _)| std::env::var_os(name).is_some());
    (!has_variable && hashes.lines().all(|hash| list.contains(hash))).then_some(list)
}
