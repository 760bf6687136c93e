//! Temporary directories. An interrupted run can't delete its own, so the next run does.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::measure::medium::warn_if_in_memory;
use crate::measure::rig::disks::{SCRATCH_PREFIX, scratch_name};

/// A new directory, which is deleted when this is dropped.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates a directory in `parent`, which should be on a disk. Panics if that is not writable.
    pub fn create(parent: impl AsRef<Path>) -> Scratch {
        sweep(parent.as_ref());
        let path = parent.as_ref().join(scratch_name());
        fs::create_dir_all(&path).expect("the directory is writable");
        warn_if_in_memory(parent.as_ref());
        Scratch(path)
    }

    /// Returns the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Deletes the temporary directories in `parent` whose processes have ended.
pub(crate) fn sweep(parent: &Path) {
    let owner = |name: &str| {
        let (id, number) = name.strip_prefix(SCRATCH_PREFIX)?.split_once('-')?;
        number.parse::<u64>().ok()?;
        Pid::from_raw(id.parse().ok()?)
    };
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let owner = entry.file_name().to_str().and_then(owner);
        if owner.is_some_and(|id| test_kill_process(id) == Err(Errno::SRCH)) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directories_of_ended_processes_are_swept() {
        let parent = tempfile::tempdir().unwrap();
        let running = Scratch::create(&parent);
        // No system has such a large process id.
        let dirs = ["raftkv-e2e-2147483647-0", "raftkv-e2e-2147483647-mine", "2147483647-0"];
        let dirs = dirs.map(|name| parent.path().join(name));
        dirs.iter().for_each(|dir| fs::create_dir_all(dir.join("log")).unwrap());

        drop(Scratch::create(&parent));
        assert_eq!(dirs.map(|dir| dir.exists()), [false, true, true]);
        assert!(running.path().exists());
        assert_eq!(fs::read_dir(&parent).unwrap().count(), 3);
    }
}
