//! The data directory of a run, which leaves nothing behind.

use std::fs::{self, DirEntry, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use super::{BenchError, environment};
use crate::options::comes_with_volume;

/// A run keeps this file locked. If it is there without a lock, its run was killed.
const MARK: &str = "raftkv-bench.lock";

/// Deleted when dropped.
pub(super) struct Data {
    path: PathBuf,
    _mark: File,
}

impl Data {
    /// Takes a directory that is empty, or that only has the files of a run that was killed.
    pub(super) fn create(path: &Path) -> Result<Data, BenchError> {
        let failed = |source| BenchError::File { path: path.to_owned(), source };
        fs::create_dir_all(path).map_err(failed)?;
        let is_marked = path.join(MARK).exists();
        if !entries(path).map_err(failed)?.iter().all(|entry| is_marked && is_ours(entry)) {
            return Err(BenchError::NotEmpty(path.to_owned()));
        }

        let mark = File::create(path.join(MARK)).map_err(failed)?;
        // Without locks, the stores will fail with a better explanation.
        if let Err(TryLockError::WouldBlock) = mark.try_lock() {
            return Err(failed(io::Error::other("another benchmark is using this directory")));
        }
        clear(path).map_err(failed)?;
        Ok(Data { path: path.to_owned(), _mark: mark })
    }

    fn remove(&self) -> io::Result<()> {
        clear(&self.path)?;
        fs::remove_file(self.path.join(MARK))?;
        match fs::remove_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed,
        }
    }
}

impl Drop for Data {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            log::warn!("{}: {error}", self.path.display());
        }
    }
}

/// Lists a directory, without the mark and what the volume came with.
fn entries(path: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| {
        entry.file_name() != MARK && !comes_with_volume(&entry.file_name().to_string_lossy())
    });
    Ok(entries)
}

fn is_ours(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy().into_owned();
    name == environment::NAME
        || name.strip_prefix("store").is_some_and(|id| id.parse::<u8>().is_ok())
}

fn clear(path: &Path) -> io::Result<()> {
    for entry in entries(path)? {
        let remove = if entry.file_type()?.is_dir() { fs::remove_dir_all } else { fs::remove_file };
        remove(entry.path())?;
    }
    Ok(())
}
