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
use rustix::fs::{Mode, OFlags, openat, renameat};

use super::dir::{DirLock, free_bytes};
use super::held::{FileId, Held, Mirror, MirroredFile};
use super::{LOST_SUFFIX, Lock, owner};

/// For the files of a directory that has taken the place of ours.
const FOREIGN_SUFFIX: &str = ".foreign";
/// How often an operation restores a file that is lost again right away.
const ATTEMPTS_MAX: usize = 16;

/// The names in a directory. All changes of them go through this.
#[derive(Debug)]
pub(super) struct Names {
    path: PathBuf,
    kept: Arc<Mutex<Option<Kept>>>,
}

/// A locked directory, and what its names must lead to.
#[derive(Debug)]
struct Kept {
    path: PathBuf,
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

impl Lock for Keeping {}

impl Drop for Keeping {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

impl Names {
    pub(super) fn new(path: &Path) -> io::Result<Names> {
        Ok(Names { path: std::path::absolute(path)?, kept: Arc::default() })
    }

    /// Keeps all files that are used from now on, until the result is dropped.
    pub(super) fn keep(&self, dir: DirLock) -> Box<dyn Lock> {
        let (previous, files, marked) = Default::default();
        *self.kept.lock() = Some(Kept { path: self.path.clone(), dir, previous, files, marked });
        Box::new(Keeping(Arc::clone(&self.kept)))
    }

    /// See [`super::Disk::restore`].
    pub(super) fn restore(&self) -> io::Result<()> {
        self.kept.lock().as_mut().map_or(Ok(()), Kept::restore_all)
    }

    pub(super) fn create(&self, name: &str) -> io::Result<MirroredFile> {
        if_present(self.remove(name))?;
        self.with(name, |path, kept| {
            let file = owner::create_file(path, &self.path)?;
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
        self.with("", |_, _| fs::File::open(&self.path))
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let replaced = self.with(from, |path, kept| {
            let rename = || fs::rename(path, self.path.join(to));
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
        let file = self.kept.lock().as_mut().and_then(|kept| kept.files.remove(name));
        let removed = self.with(name, |path, _| fs::remove_file(path));
        if file.is_some() { if_present(removed).map(drop) } else { removed }
    }

    /// Runs an operation on the path of a file, after restoring the file if it is lost.
    fn with<T>(
        &self,
        name: &str,
        operation: impl Fn(&Path, Option<&mut Kept>) -> io::Result<T>,
    ) -> io::Result<T> {
        debug_assert!(!name.contains('/'), "names are plain file names");
        let path = self.path.join(name);
        let mut kept = self.kept.lock();
        let Some(kept) = kept.as_mut() else { return operation(&path, None) };

        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            let result = kept.restore(name).and_then(|()| operation(&path, Some(kept)));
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

        // A renamed directory is stale from now on. A deleted one takes no marks, and needs none.
        if let Some(previous) = self.previous.take() {
            let _ = create_marks(&previous, &self.marked);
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
        let found = if_present(fs::metadata(&self.path))?;
        Ok(found.as_ref().map(FileId::of) != Some(FileId::of(&self.dir.0.metadata()?)))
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

        let new: Vec<&str> = lost.difference(&self.marked).map(String::as_str).collect();
        if !new.is_empty() {
            log::warn!(
                "{}: another program has deleted, renamed or replaced {}. The store needs its files, and writes \
                 them again. Keep cleanup jobs out of this directory",
                self.path.display(),
                new.join(", ")
            );
        }
        self.marked.extend(lost.iter().cloned());

        if self.is_dir_lost()? {
            let dir = self.lock_new_dir()?;
            create_marks(&dir, &lost)?;
            self.set_aside(&lost)?;
            self.previous = Some(mem::replace(&mut self.dir, dir));
        } else if !lost.is_empty() {
            create_marks(&self.dir, &lost)?;
        }
        Ok(lost)
    }

    fn lock_new_dir(&self) -> io::Result<DirLock> {
        // The next mount would hide whatever we wrote there.
        let nearest = self.path.ancestors().find_map(|dir| fs::metadata(dir).ok());
        let device = FileId::of(&self.dir.0.metadata()?).device;
        if nearest.is_some_and(|nearest| FileId::of(&nearest).device != device) {
            return Err(io::Error::other("its path now leads to another file system"));
        }

        owner::create_dir(&self.path)?;
        let dir = fs::File::open(&self.path)?;
        dir.try_lock().map_err(|_| io::Error::other("another process has taken its place"))?;
        Ok(DirLock(dir))
    }

    /// Renames the files that a new directory came with, which a start would mix with ours.
    fn set_aside(&self, lost: &BTreeSet<String>) -> io::Result<()> {
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_ours = match name.strip_suffix(LOST_SUFFIX) {
                Some(name) => lost.contains(name),
                None => self.files.contains_key(&name) && !lost.contains(&name),
            };
            if !is_ours && !name.ends_with(FOREIGN_SUFFIX) && entry.file_type()?.is_file() {
                fs::rename(entry.path(), self.path.join(name + FOREIGN_SUFFIX))?;
            }
        }
        Ok(())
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
        let rename = || Ok(renameat(&self.dir.0, mark_of(name), &self.dir.0, name)?);
        file.id = held.move_to(copy, rename)?;
        Ok(())
    }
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
