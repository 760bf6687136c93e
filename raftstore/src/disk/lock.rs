//! Locks a directory itself, because a lock file could be deleted.
//!
//! A store and its log each keep all other processes out, and either may come first or exist alone.
//! The kernel has only one lock for a directory, so within a process, the two share it.

use std::fs::{File, TryLockError};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use parking_lot::Mutex;

use super::Lock;
use super::file_system::FileSystem;
use super::held::FileId;

/// One for each [`DirLock`] in this process.
static HOLDERS: Mutex<Vec<Holder>> = Mutex::new(Vec::new());

/// A directory has one store and one log, or else any number of readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Store,
    Log,
    Reader,
}

/// An open directory, which is locked until this is dropped.
#[derive(Debug)]
pub(super) struct DirLock(pub(super) File);

struct Holder {
    /// Identifies the [`DirLock`].
    descriptor: RawFd,
    role: Role,
    lock: Arc<KernelLock>,
}

struct KernelLock {
    dir: File,
    id: FileId,
}

impl DirLock {
    pub(super) fn new(dir: File, role: Role) -> Result<DirLock, TryLockError> {
        let id = FileId::of(&dir.metadata().map_err(TryLockError::Error)?);
        let mut holders = HOLDERS.lock();
        let find = |role| holders.iter().find(|it| it.lock.id == id && it.role == role);

        let lock = match (role, find(Role::Store), find(Role::Log)) {
            (Role::Store, None, Some(other)) | (Role::Log, Some(other), None) => {
                Arc::clone(&other.lock)
            }
            _ => {
                let dir = dir.try_clone().map_err(TryLockError::Error)?;
                if role == Role::Reader { dir.try_lock_shared() } else { dir.try_lock() }?;
                Arc::new(KernelLock { dir, id })
            }
        };
        holders.push(Holder { descriptor: dir.as_raw_fd(), role, lock });
        Ok(DirLock(dir))
    }

    /// Lets the log's lock follow its store to the directory that replaces this one.
    pub(super) fn move_log_to(&self, next: &DirLock) {
        let mut holders = HOLDERS.lock();
        let [from, to] = [self, next].map(|dir| {
            let holder = holders.iter().find(|it| it.descriptor == dir.0.as_raw_fd());
            Arc::clone(&holder.expect("each lock has a holder").lock)
        });
        let log = holders.iter_mut().find(|it| it.lock.id == from.id && it.role == Role::Log);
        if let Some(log) = log {
            log.lock = to;
        }
    }
}

impl Lock for DirLock {
    fn is_on_memory_fs(&self) -> bool {
        FileSystem::of_file(&self.0).is_ok_and(|it| it == FileSystem::Memory)
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        HOLDERS.lock().retain(|holder| holder.descriptor != self.0.as_raw_fd());
    }
}

impl Drop for KernelLock {
    fn drop(&mut self) {
        // It's not enough to close the file, because a child process that is just being spawned may
        // hold a copy of the descriptor. We can't do anything about errors here.
        let _ = self.dir.unlock();
    }
}
