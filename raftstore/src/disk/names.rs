//! Restores files that another program deletes, renames or replaces.
//!
//! Writes to such a file still succeed, so only the next start would miss it. While a directory is
//! locked, we therefore hold every file open that was used through it. If a name no longer leads
//! to its file, the file is *lost*, and we copy it back:
//!
//! 1. Create an empty *mark* `NAME.lost` for every lost file, and sync the directory.
//! 2. Copy each file into its mark, sync it, and rename it to `NAME`.
//!
//! The log doesn't open while a segment has a mark, so a crash can't leave a part of it that passes
//! for the whole. [`super::held`] explains how writes reach the copy.
//!
//! If the current segment was lost, records go to both files until it is full, which takes two
//! syncs.
//!
//! A file that has replaced one of ours is kept, with the ending `.foreign`.
//!
//! # Limits
//!
//! - The store checks four times a second, and when it stops. A crash before that loses the file.
//! - Bytes that are overwritten within a file go unnoticed.
//! - The store stops if a file was truncated, or its path leads to another file system.
//! - At most a quarter of `ulimit -n` files are held open. If another is deleted, the store stops.
//!
//! # The directory itself
//!
//! The next start will look at the same path, and no whole copy of the data may be spoiled.
//!
//! | the path, as it was given, leads to | the store |
//! |---|---|
//! | our directory, e.g. from a renamed working directory | goes on |
//! | nothing | writes all files there again. If ours was moved, it is [left behind](moved) |
//! | a directory that was swapped in | leaves that alone, and stops. If ours was deleted, it first writes all files to `PATH.displaced` |
//!
//! Since a missing directory is soon back, `mv copy PATH` puts the copy inside it. The store ignores
//! that copy, and warns.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::mem;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, openat, renameat, statat};

use super::dir::free_bytes;
use super::held::{FileId, Held, Mirror, MirroredFile};
use super::lock::{DirLock, Role};
use super::{LOST_SUFFIX, Lock, moved, owner};

/// For a file that has taken the place of one of ours.
const FOREIGN_SUFFIX: &str = ".foreign";
/// For our directory, if it was deleted and another one has taken its place.
const DISPLACED_SUFFIX: &str = ".displaced";
/// How often an operation restores a file that is lost again right away.
const ATTEMPTS_MAX: usize = 16;

/// The names in a directory. All changes of them go through this.
#[derive(Debug)]
pub(super) struct Names {
    given: PathBuf,
    path: PathBuf,
    kept: Arc<Mutex<Option<Kept>>>,
}

/// A locked directory, and what its names must lead to.
#[derive(Debug)]
struct Kept {
    /// The path that the next start will use, which may be relative.
    given: PathBuf,
    /// An absolute path, since the program may change its working directory.
    path: PathBuf,
    /// Another directory was swapped in, and `path` is beside it.
    is_displaced: bool,
    dir: DirLock,
    /// The directory that has lost its name, until the new one is complete.
    previous: Option<DirLock>,
    files: BTreeMap<String, KeptFile>,
    /// The files whose marks may be on disk.
    marked: BTreeSet<String>,
}

#[derive(Debug)]
struct KeptFile {
    id: FileId,
    /// A length that it has had. Files never shrink.
    len: u64,
    held: Option<Arc<Held>>,
}

/// Closes the files and unlocks the directory when dropped.
#[derive(Debug)]
struct Keeping(Arc<Mutex<Option<Kept>>>);

impl Lock for Keeping {
    fn is_on_memory_fs(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|kept| kept.dir.is_on_memory_fs())
    }
}

impl Drop for Keeping {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

impl Names {
    pub(super) fn new(path: &Path) -> io::Result<Names> {
        Ok(Names { given: path.to_owned(), path: std::path::absolute(path)?, kept: Arc::default() })
    }

    /// Returns where the directory is, whatever the working directory has become.
    pub(super) fn path(&self) -> PathBuf {
        // A restore can hold the lock for long.
        let kept = self.kept.try_lock().and_then(|kept| Some(kept.as_ref()?.path.clone()));
        kept.unwrap_or_else(|| self.path.clone())
    }

    /// Keeps all files that are used from now on, until the result is dropped.
    pub(super) fn keep(&self, dir: DirLock) -> Box<dyn Lock> {
        let (given, path) = (self.given.clone(), self.path.clone());
        let (is_displaced, previous, files, marked) = Default::default();
        *self.kept.lock() = Some(Kept { given, path, is_displaced, dir, previous, files, marked });
        Box::new(Keeping(Arc::clone(&self.kept)))
    }

    /// See [`super::Disk::restore`].
    pub(super) fn restore(&self) -> io::Result<()> {
        let mut kept = self.kept.lock();
        let Some(kept) = kept.as_mut() else { return Ok(()) };
        kept.restore_all()?;

        if kept.is_displaced {
            return Err(kept.swapped(&format!("is saved in {}", kept.path.display())));
        }
        Ok(())
    }

    pub(super) fn create(&self, name: &str) -> io::Result<MirroredFile> {
        if_present(self.remove(name))?;
        self.with(name, |path, kept| {
            let file = owner::create_file(path, &path.with_file_name(""))?;
            let Some(kept) = kept else {
                return Ok(MirroredFile { file, mirror: Mirror::default() });
            };
            kept.add(name, file.try_clone()?)?;
            kept.files[name].handle(file)
        })
    }

    pub(super) fn open(
        &self,
        name: &str,
        open: impl Fn(&Path) -> io::Result<fs::File>,
    ) -> io::Result<MirroredFile> {
        self.with(name, |path, kept| {
            let file = open(path)?;
            let Some(kept) = kept else {
                return Ok(MirroredFile { file, mirror: Mirror::default() });
            };
            kept.include(name)?;
            kept.files[name].handle(file)
        })
    }

    pub(super) fn open_dir(&self) -> io::Result<fs::File> {
        self.with("", |path, _| fs::File::open(path))
    }

    pub(super) fn read_dir(&self) -> io::Result<fs::ReadDir> {
        self.with("", |path, _| fs::read_dir(path))
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let replaced = self.with(from, |path, kept| {
            let rename = || fs::rename(path, path.with_file_name(to));
            let Some(kept) = kept else { return rename().map(|()| None) };
            kept.include(from)?;
            let len = fs::metadata(path)?.len();
            rename()?;

            let file = kept.files.remove(from).expect("it was just included");
            Ok(kept.files.insert(to.to_owned(), KeptFile { len, ..file }))
        });
        // Closing a large file frees its space, which takes too long to do under the lock.
        replaced.map(drop)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        // With the lock released in between, another thread could open the file, and so keep it again.
        let mut kept = self.kept.lock();
        let file = kept.as_mut().and_then(|kept| kept.files.remove(name));
        let removed = self.with_locked(&mut kept, name, |path, _| fs::remove_file(path));
        drop(kept);

        if file.is_some() { if_present(removed).map(drop) } else { removed }
    }

    /// Runs an operation on the path of a file, after restoring the file if it is lost.
    fn with<T>(
        &self,
        name: &str,
        operation: impl Fn(&Path, Option<&mut Kept>) -> io::Result<T>,
    ) -> io::Result<T> {
        self.with_locked(&mut self.kept.lock(), name, operation)
    }

    fn with_locked<T>(
        &self,
        kept: &mut Option<Kept>,
        name: &str,
        operation: impl Fn(&Path, Option<&mut Kept>) -> io::Result<T>,
    ) -> io::Result<T> {
        debug_assert!(!name.contains('/'), "names are plain file names");
        let Some(kept) = kept.as_mut() else { return operation(&self.path.join(name), None) };

        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            let result =
                kept.restore(name).and_then(|()| operation(&kept.path.join(name), Some(kept)));
            let is_missing = result.as_ref().is_err_and(|it| it.kind() == ErrorKind::NotFound);
            if !is_missing || kept.is_in_place(name)? || attempts.next().is_none() {
                return result;
            }
        }
    }
}

impl KeptFile {
    /// Fails if the name has led to another file.
    fn handle(&self, file: fs::File) -> io::Result<MirroredFile> {
        if FileId::of(&file.metadata()?) != self.id {
            return Err(ErrorKind::NotFound.into());
        }
        Ok(MirroredFile { file, mirror: Mirror::new(self.held.clone(), self.id) })
    }
}

impl Kept {
    fn include(&mut self, name: &str) -> io::Result<()> {
        if self.files.contains_key(name) {
            return Ok(());
        }
        self.add(name, fs::File::open(self.path.join(name))?)
    }

    fn add(&mut self, name: &str, file: fs::File) -> io::Result<()> {
        let metadata = file.metadata()?;
        let id = FileId::of(&metadata);
        let file = KeptFile { id, len: metadata.len(), held: Held::new(file, id) };
        self.files.insert(name.to_owned(), file);
        Ok(())
    }

    fn restore_all(&mut self) -> io::Result<()> {
        // The identity and the log come before the checkpoints, and one failure stops no other copy.
        let mut lost = Vec::from_iter(self.mark()?);
        lost.sort_by_key(|name| (name.contains("spare"), name.starts_with("checkpoint")));
        let copied: Vec<_> = lost.iter().map(|name| self.copy_back(name)).collect();
        copied.into_iter().collect::<io::Result<()>>()?;

        self.files.keys().try_for_each(|name| self.is_lost(name).map(drop))?;
        if self.marked.is_empty() {
            return Ok(());
        }

        // A file may have been put back, or become obsolete.
        for name in &self.marked {
            if_present(fs::remove_file(self.path.join(mark_of(name))))?;
        }
        sync(&self.dir.0)?;

        if let Some(previous) = self.previous.take() {
            self.leave(&previous);
        }
        self.marked.clear();
        log::info!("{}: all files are in place again", self.path.display());
        Ok(())
    }

    /// Restores the directory and one file, and leaves the rest to [`Kept::restore_all`].
    fn restore(&mut self, name: &str) -> io::Result<()> {
        if !self.is_in_place(name)? && self.mark()?.contains(name) {
            self.copy_back(name)?;
        }
        Ok(())
    }

    fn is_in_place(&self, name: &str) -> io::Result<bool> {
        Ok(!self.is_dir_lost()? && !self.is_lost(name)?)
    }

    fn is_dir_lost(&self) -> io::Result<bool> {
        Ok(!self.is_dir_at(&self.path)?)
    }

    fn is_dir_at(&self, path: &Path) -> io::Result<bool> {
        let found = if_present(fs::metadata(path))?;
        Ok(found.as_ref().map(FileId::of) == Some(FileId::of(&self.dir.0.metadata()?)))
    }

    fn is_lost(&self, name: &str) -> io::Result<bool> {
        let Some(file) = self.files.get(name) else { return Ok(false) };
        let is_same = |found: &Metadata| FileId::of(found) == file.id;
        match if_present(fs::symlink_metadata(self.path.join(name)))?.filter(is_same) {
            Some(found) if found.len() < file.len => {
                Err(io::Error::other(format!("another program has cut {name} short")))
            }
            found => Ok(found.is_none()),
        }
    }

    /// Restores the directory, marks all lost files and returns their names.
    fn mark(&mut self) -> io::Result<BTreeSet<String>> {
        let mut lost = BTreeSet::new();
        for name in self.files.keys() {
            lost.extend(self.is_lost(name).unwrap_or(false).then(|| name.clone()));
        }

        // This comes second, since all files look lost if the path changes in between.
        let is_dir_lost = self.is_dir_lost()?;
        if is_dir_lost {
            if let Ok(path) = std::path::absolute(&self.given)
                && self.is_dir_at(&path)?
            {
                log::info!("{} is now {}", self.path.display(), path.display());
                self.path = path;
                return self.mark();
            }
            if self.path.exists() && self.is_whole() {
                return Err(self.swapped("is intact in the directory that was there before"));
            }
            lost.extend(self.files.keys().cloned());
        }

        let new: Vec<&str> = lost.difference(&self.marked).map(String::as_str).collect();
        if !new.is_empty() {
            log::warn!(
                "{}: another program has deleted, renamed or replaced {}. The store needs its files, and writes \
                 them again. Keep cleanup jobs out of this directory, and stop the store before you move or replace it",
                self.path.display(),
                new.join(", ")
            );
        }
        self.marked.extend(lost.iter().cloned());

        if is_dir_lost {
            let path = vacant_path(&self.path)?;
            let dir = self.lock_new_dir(&path)?;
            create_marks(&dir, &lost)?;
            self.is_displaced |= path != self.path;
            self.path = path;
            self.dir.move_log_to(&dir);
            self.previous = Some(mem::replace(&mut self.dir, dir));
        } else if !lost.is_empty() {
            create_marks(&self.dir, &lost)?;
        }
        Ok(lost)
    }

    /// Returns whether our directory still has all files, wherever it is.
    fn is_whole(&self) -> bool {
        self.files.keys().all(|name| statat(&self.dir.0, name, AtFlags::empty()).is_ok())
    }

    fn swapped(&self, fate: &str) -> io::Error {
        io::Error::other(format!(
            "{} was replaced by another directory, which is untouched and which the next start will \
             use. The store's latest data {fate}",
            self.given.display()
        ))
    }

    fn lock_new_dir(&self, path: &Path) -> io::Result<DirLock> {
        // The next mount would hide whatever we wrote there.
        let nearest = path.ancestors().find_map(|dir| fs::metadata(dir).ok());
        let device = FileId::of(&self.dir.0.metadata()?).device;
        if nearest.is_some_and(|nearest| FileId::of(&nearest).device != device) {
            return Err(io::Error::other("its path now leads to another file system"));
        }

        owner::create_dir(path)?;
        let dir = fs::File::open(path)?;
        DirLock::new(dir, Role::Store)
            .map_err(|_| io::Error::other("another process has taken its place"))
    }

    fn leave(&self, previous: &DirLock) {
        // Each handle has a reference.
        let open_files = self.files.iter().filter_map(|(name, file)| {
            let held = file.held.as_ref().filter(|held| Arc::strong_count(held) > 1)?;
            Some((name.as_str(), &**held))
        });

        // A deleted directory takes no files, and needs none.
        let path = self.path.display();
        if let Err(error) = if_present(moved::leave(&previous.0, &self.path, open_files)) {
            log::error!("{path}: don't rely on the directory that was moved away: {error}");
        }

        if !self.is_displaced {
            log::warn!(
                "{path} exists again. A directory that you now move or copy to this path lands inside it, \
                 and is ignored. To swap one in, stop the store first"
            );
        }
    }

    fn copy_back(&mut self, name: &str) -> io::Result<()> {
        let file = self.files.get_mut(name).expect("only kept files are lost");
        let Some(held) = &file.held else {
            return Err(io::Error::other(format!("`ulimit -n` was too low to keep {name} open")));
        };
        if free_bytes(&self.path) < file.len {
            return Err(ErrorKind::StorageFull.into());
        }

        // If the mark is gone, others may be too, so this must not create it.
        let copy = open_mark(&self.dir, name, OFlags::empty())?;
        owner::inherit(&copy, &self.path);
        let rename = || {
            set_aside(&self.path.join(name))?;
            Ok(renameat(&self.dir.0, mark_of(name), &self.dir.0, name)?)
        };
        file.id = held.move_to(copy, rename)?;
        Ok(())
    }
}

/// Returns `path`, or a path beside it if it has files that a start would mix with ours.
fn vacant_path(path: &Path) -> io::Result<PathBuf> {
    for entry in if_present(fs::read_dir(path))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_file() && !name.starts_with('.') && !name.ends_with(LOST_SUFFIX) {
            return Ok(unused_path(path, DISPLACED_SUFFIX));
        }
    }
    Ok(path.to_owned())
}

/// Renames a file that has taken the place of ours, since it may belong to another copy of the data.
fn set_aside(path: &Path) -> io::Result<()> {
    if if_present(fs::symlink_metadata(path))?
        .is_some_and(|found| found.is_file() && found.len() > 0)
    {
        let aside = unused_path(path, FOREIGN_SUFFIX);
        fs::rename(path, &aside)?;
        log::warn!("the file that had replaced {} is now {}", path.display(), aside.display());
    }
    Ok(())
}

/// Returns `path` with this suffix, and with a number after it if that name is taken.
fn unused_path(path: &Path, suffix: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut unused = path.with_file_name(format!("{name}{suffix}"));
    let mut number = 1;
    while unused.exists() {
        number += 1;
        unused.set_file_name(format!("{name}{suffix}-{number}"));
    }
    unused
}

fn create_marks(dir: &DirLock, names: &BTreeSet<String>) -> io::Result<()> {
    names.iter().try_for_each(|name| open_mark(dir, name, OFlags::CREATE).map(drop))?;
    sync(&dir.0)
}

fn open_mark(dir: &DirLock, name: &str, flags: OFlags) -> io::Result<fs::File> {
    let flags = flags | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = fs::File::from(openat(&dir.0, mark_of(name), flags, Mode::RUSR | Mode::WUSR)?);
    if file.metadata()?.nlink() > 1 {
        return Err(io::Error::other(format!("{} is a link to another file", mark_of(name))));
    }
    file.set_len(0)?;
    Ok(file)
}

fn mark_of(name: &str) -> String {
    format!("{name}{LOST_SUFFIX}")
}

/// Syncs a directory. Its error is one that callers don't retry (W10).
fn sync(dir: &fs::File) -> io::Result<()> {
    dir.sync_all().map_err(io::Error::other)
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
