//! Our side of the model of slow disks: a directory whose syncs are all delayed.

use std::io;
use std::sync::Arc;

use raftstore::disk::{Disk, File, Lock, LockError, LogFile, LogView, WriteRoute};

use crate::measure::rig::disks::Model;

/// Returns the disk with the model's delay, or unchanged without a model.
pub(super) fn slowed(inner: Arc<dyn Disk>, model: Option<&Arc<Model>>) -> Arc<dyn Disk> {
    match model {
        Some(model) => Arc::new(Slow { inner, model: Arc::clone(model) }),
        None => inner,
    }
}

/// A directory, or one of its files.
#[derive(Debug)]
struct Slow<T> {
    inner: T,
    model: Arc<Model>,
}

impl<T> Slow<T> {
    fn wrap<F>(&self, inner: F) -> Box<Slow<F>> {
        Box::new(Slow { inner, model: Arc::clone(&self.model) })
    }
}

impl Disk for Slow<Arc<dyn Disk>> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        Ok(self.wrap(self.inner.create(name)?))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        Ok(self.wrap(self.inner.open(name)?))
    }

    fn create_log(&self, name: &str, len: u64, wanted: &dyn Fn(u64) -> bool) -> io::Result<bool> {
        self.inner.create_log(name, len, wanted).inspect(|_| self.model.delay())
    }

    fn allocate(&self, name: &str) -> io::Result<()> {
        self.inner.allocate(name).inspect(|_| self.model.delay())
    }

    fn append_log(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        Ok(self.wrap(self.inner.append_log(name)?))
    }

    fn view_log(&self, name: &str) -> io::Result<Arc<dyn LogView>> {
        self.inner.view_log(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn restore(&self) -> io::Result<()> {
        self.inner.restore()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.inner.sync_dir().inspect(|_| self.model.delay())
    }

    fn free_bytes(&self) -> u64 {
        self.inner.free_bytes()
    }

    fn block_bytes(&self) -> u64 {
        self.inner.block_bytes()
    }

    fn write_route(&self) -> Option<WriteRoute> {
        self.inner.write_route()
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }

    fn lock(&self, owner: &str) -> Result<Box<dyn Lock>, LockError> {
        self.inner.lock(owner)
    }

    fn lock_log(&self) -> Result<Box<dyn Lock>, LockError> {
        self.inner.lock_log()
    }
}

impl File for Slow<Box<dyn File>> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.inner.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_at(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync().inspect(|_| self.model.delay())
    }
}

impl LogFile for Slow<Box<dyn LogFile>> {
    fn len(&self) -> u64 {
        self.inner.len()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.inner.append(bytes)
    }

    fn append_with(
        &mut self,
        len: usize,
        buffer: &mut Vec<u8>,
        encode: &mut dyn FnMut(&mut [u8]),
    ) -> io::Result<()> {
        self.inner.append_with(len, buffer, encode)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.inner.sync().inspect(|_| self.model.delay())
    }

    fn view(&self) -> Arc<dyn LogView> {
        self.inner.view()
    }
}
