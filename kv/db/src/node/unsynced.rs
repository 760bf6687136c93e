//! A data directory whose log is never synced, for measurements.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raftstore::disk::{Disk, File, Lock, LockError, LogFile, LogView, WriteRoute, open_dir};

/// A directory where syncing does nothing.
#[derive(Debug)]
struct UnsyncedDisk(Arc<dyn Disk>);

/// Opens a directory whose log is never synced. A power failure can lose acknowledged writes.
pub fn open_unsynced(path: &Path) -> io::Result<Arc<dyn Disk>> {
    // With this route, data is written to the page cache, so we only need to skip the sync.
    Ok(Arc::new(UnsyncedDisk(open_dir(path, WriteRoute::Written)?)))
}

impl Disk for UnsyncedDisk {
    fn free_bytes(&self) -> u64 {
        self.0.free_bytes()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.0.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.0.open(name)
    }

    fn create_log(
        &self,
        name: &str,
        len: u64,
        is_wanted: &dyn Fn(u64) -> bool,
    ) -> io::Result<bool> {
        self.0.create_log(name, len, is_wanted)
    }

    /// Does nothing, since allocating would sync each segment before it is used again.
    fn allocate(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn append_log(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        Ok(Box::new(UnsyncedLog(self.0.append_log(name)?)))
    }

    fn view_log(&self, name: &str) -> io::Result<Arc<dyn LogView>> {
        self.0.view_log(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn restore(&self) -> io::Result<()> {
        self.0.restore()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }

    fn block_bytes(&self) -> u64 {
        self.0.block_bytes()
    }

    fn write_route(&self) -> Option<WriteRoute> {
        self.0.write_route()
    }

    fn random(&self) -> u64 {
        self.0.random()
    }

    fn lock(&self, owner: &str) -> Result<Box<dyn Lock>, LockError> {
        self.0.lock(owner)
    }

    fn lock_log(&self) -> Result<Box<dyn Lock>, LockError> {
        self.0.lock_log()
    }
}

#[derive(Debug)]
struct UnsyncedLog(Box<dyn LogFile>);

impl LogFile for UnsyncedLog {
    fn len(&self) -> u64 {
        self.0.len()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.append(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn view(&self) -> Arc<dyn LogView> {
        self.0.view()
    }
}
