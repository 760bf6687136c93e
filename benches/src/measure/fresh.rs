//! What `cargo headline` checks, so that its table only shows what the user has just asked for.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Fails if a variable asks for other clusters than those of the table.
pub fn check_variables(is_set: impl Fn(&str) -> bool) -> Result<(), String> {
    match ["BENCH_STORES", "BENCH_ROUND_TRIPS"].into_iter().find(|name| is_set(name)) {
        Some(name) => Err(format!(
            "`cargo headline` always measures three stores with fixed round trips. Unset {name}, or \
             run `cargo bench log/commit`"
        )),
        None => Ok(()),
    }
}

/// The files in which criterion saves its results, with the times of their last changes.
#[derive(Debug)]
pub struct ResultFiles(Vec<(PathBuf, Option<SystemTime>)>);

impl ResultFiles {
    /// Notes the files before a run. They needn't exist.
    pub fn before_run(files: impl IntoIterator<Item = PathBuf>) -> ResultFiles {
        ResultFiles(files.into_iter().map(|file| (file.clone(), modified(&file))).collect())
    }

    /// Returns true if the run has saved all files, and false if it has saved none, as with `--test`
    /// or `--profile-time`. Otherwise, it fails, since a table would mix two runs.
    pub fn are_saved(&self) -> Result<bool, String> {
        let old: Vec<_> = self.0.iter().filter(|(file, time)| modified(file) == *time).collect();
        match old.first() {
            None => Ok(true),
            Some(_) if old.len() == self.0.len() => Ok(false),
            Some((file, _)) => Err(format!("criterion has not saved {}", file.display())),
        }
    }
}

fn modified(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|it| it.modified()).ok()
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn earlier_results_stay_but_do_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        File::create(&old).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();

        let files = ResultFiles::before_run([old.clone(), new.clone()]);
        assert_eq!((files.are_saved(), old.exists()), (Ok(false), true));
        fs::write(&new, "1").unwrap();
        assert!(files.are_saved().unwrap_err().ends_with("old"));
        fs::write(&old, "1").unwrap();
        assert_eq!(files.are_saved(), Ok(true));
    }

    #[test]
    fn only_the_variables_that_would_be_ignored_are_refused() {
        for name in ["BENCH_STORES", "BENCH_ROUND_TRIPS"] {
            assert!(check_variables(|it| it == name).unwrap_err().contains(name));
        }
        assert_eq!(check_variables(|it| it == "BENCH_DISKS"), Ok(()));
    }
}
