//! Keeps new stores off file systems in memory.
//!
//! A sync keeps nothing there. If all machines restart, all founders are empty and create their
//! cluster again, so no store is left that could notice the loss.

use std::env;
use std::path::{Path, PathBuf};

/// The environment variable that allows new stores in memory, if it is `1`, `true`, `yes` or `on`.
pub const ALLOW_MEMORY_FS: &str = "RAFTKV_ALLOW_MEMORY_FS";

/// The directory of a new store that was refused. Callers add how their users can allow it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} is on a file system in memory, such as tmpfs, so a restart of the machine would lose all data. Use a \
     directory on a disk", .0.display()
)]
pub struct InMemory(pub PathBuf);

/// Checks that a store may be created in `dir`, which needn't exist yet. This writes nothing.
pub fn check_lasting(dir: &Path, allow_memory_fs: bool) -> Result<(), InMemory> {
    let is_refused = is_in_memory(dir) && !allows_memory_fs(allow_memory_fs);
    if is_refused { Err(InMemory(dir.to_owned())) } else { Ok(()) }
}

/// Returns whether the caller's option or the environment allows it.
pub(crate) fn allows_memory_fs(option: bool) -> bool {
    option || env::var(ALLOW_MEMORY_FS).is_ok_and(|value| is_true(&value))
}

/// Accepts the same words as the command line of `raftkv`.
fn is_true(value: &str) -> bool {
    ["1", "true", "t", "yes", "y", "on"].contains(&value.trim().to_ascii_lowercase().as_str())
}

/// Looks at the nearest directory that exists. If that fails, so will the creation of the store.
#[cfg(unix)]
fn is_in_memory(dir: &Path) -> bool {
    use crate::platform::FileSystem;

    let Ok(dir) = std::path::absolute(dir) else { return false };
    let nearest = dir.ancestors().find(|dir| dir.is_dir());
    nearest.is_some_and(|dir| FileSystem::of(dir).is_ok_and(|it| it == FileSystem::Memory))
}

#[cfg(not(unix))]
fn is_in_memory(_: &Path) -> bool {
    false
}
