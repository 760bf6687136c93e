//! The simulated disk as seen by a store.

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::drive::{ALL, Drive, Inode, NameChange, is_readable};
use super::{Operation, SimDisk};
use crate::disk::{Disk, File, Lock, LockError, LogFile, LogView, SECTOR_BYTES};

/// Works until the next crash.
#[derive(Clone, Debug)]
pub(super) struct Mounted {
    pub(super) disk: SimDisk,
    pub(super) epoch: u64,
}

impl Mounted {
    pub(super) fn new(disk: SimDisk) -> Mounted {
        let epoch = disk.state.lock().epoch;
        Mounted { disk, epoch }
    }

    fn is_direct(&self) -> bool {
        self.disk.state.lock().is_direct
    }

    fn handle(&self, inode: u64) -> Handle {
        Handle { mounted: self.clone(), inode }
    }
}

impl Disk for Mounted {
    fn free_bytes(&self) -> u64 {
        let state = self.disk.state.lock();
        let capacity = state.capacity.filter(|_| !state.is_quota);
        capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(state.used()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.disk.state.lock();
        state.check(self.epoch)?;
        Ok(state.names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        let mut state = self.disk.state.lock();
        state.begin_whole(self.epoch, Operation::Create, name)?;
        let inode = state.create(name, 0)?;
        drop(state);
        Ok(Box::new(self.handle(inode)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let state = self.disk.state.lock();
        state.check(self.epoch)?;
        let inode = state.find(name)?;
        drop(state);
        Ok(Box::new(self.handle(inode)))
    }

    fn create_log(
        &self,
        name: &str,
        len: u64,
        is_wanted: &dyn Fn(u64) -> bool,
    ) -> io::Result<bool> {
        // Asking once is enough, and halfway through is the most interesting.
        if !is_wanted(len / 2) {
            return Ok(false);
        }
        let mut state = self.disk.state.lock();
        state.begin_whole(self.epoch, Operation::Create, name)?;
        let inode = state.create(name, len)?;
        let synced = state.sync(self.epoch, inode, ALL);
        if synced.is_err() && !state.powerless {
            state.names.remove(name);
            state.pending.push(NameChange::Remove { name: name.to_owned() });
        }
        synced.map(|()| true)
    }

    fn append_log(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        let state = self.disk.state.lock();
        state.check(self.epoch)?;
        let inode = state.find(name)?;
        drop(state);
        let is_direct = self.is_direct();
        Ok(Box::new(SimLog { handle: self.handle(inode), is_direct, content: Arc::default() }))
    }

    fn view_log(&self, name: &str) -> io::Result<Arc<dyn LogView>> {
        let state = self.disk.state.lock();
        state.check(self.epoch)?;
        let inode = Arc::clone(&state.inodes[&state.find(name)?]);
        Ok(Arc::new(FileView(Arc::new(FrozenFile(inode)))))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.begin_whole(self.epoch, Operation::Rename, from)?;
        let inode = state.find(from)?;
        let change = NameChange::Move { from: from.to_owned(), to: to.to_owned(), inode };
        change.clone().apply(&mut state.names);
        state.pending.push(change);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.begin_whole(self.epoch, Operation::Remove, name)?;
        state.find(name)?;
        state.names.remove(name);
        state.pending.push(NameChange::Remove { name: name.to_owned() });
        Ok(())
    }

    /// Simulated files have no holes.
    fn allocate(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    /// No other program can touch them.
    fn restore(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.begin_whole(self.epoch, Operation::SyncDir, "")?;
        state.pending.clear();
        state.synced_names = state.names.clone();
        Ok(())
    }

    fn block_bytes(&self) -> u64 {
        if self.disk.state.lock().has_blocks {
            return crate::disk::BLOCK_BYTES as u64;
        }
        if self.is_direct() { SECTOR_BYTES as u64 } else { 1 }
    }

    fn random(&self) -> u64 {
        self.disk.state.lock().rng.u64(..)
    }

    fn lock(&self, owner: &str) -> Result<Box<dyn Lock>, LockError> {
        let mut state = self.disk.state.lock();
        state.check(self.epoch)?;
        if let Some(owner) = state.owner.clone() {
            return Err(LockError::Held { owner });
        }
        state.owner = Some(owner.to_owned());
        Ok(Box::new(SimLock(self.clone(), |drive| drive.owner = None)))
    }

    fn lock_log(&self) -> Result<Box<dyn Lock>, LockError> {
        let mut state = self.disk.state.lock();
        state.check(self.epoch)?;
        if std::mem::replace(&mut state.is_log_locked, true) {
            return Err(LockError::Held { owner: "another log".to_owned() });
        }
        Ok(Box::new(SimLock(self.clone(), |drive| drive.is_log_locked = false)))
    }
}

/// A lock, with the function that releases it.
#[derive(Debug)]
struct SimLock(Mounted, fn(&mut Drive));

impl Lock for SimLock {
    fn is_on_memory_fs(&self) -> bool {
        false
    }
}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.0.disk.state.lock();
        if state.epoch == self.0.epoch {
            self.1(&mut state);
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Handle {
    pub(super) mounted: Mounted,
    pub(super) inode: u64,
}

impl Handle {
    /// Returns a range of the file, or `None` if it extends past the end.
    pub(super) fn seen(&self, range: &Range<u64>) -> Option<Bytes> {
        let state = self.mounted.disk.state.lock();
        let inode = state.inodes.get(&self.inode)?;
        seen(&Arc::new(FrozenFile(Arc::clone(inode))), range)
    }
}

impl File for Handle {
    fn len(&self) -> io::Result<u64> {
        let state = self.mounted.disk.state.lock();
        state.check(self.mounted.epoch)?;
        Ok(state.inodes[&self.inode].cache.len() as u64)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let state = self.mounted.disk.state.lock();
        state.check(self.mounted.epoch)?;
        let inode = &state.inodes[&self.inode];
        let start = offset as usize;
        let part = start.checked_add(buf.len()).and_then(|end| inode.cache.get(start..end));
        if !is_readable(&inode.unreadable, &(offset..offset + buf.len() as u64)) {
            return Err(io::Error::other("unreadable sector"));
        }
        buf.copy_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.mounted.disk.state.lock();
        state.write(self.mounted.epoch, self.inode, offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.mounted.disk.state.lock().sync(self.mounted.epoch, self.inode, ALL)
    }
}

/// A log file, either for writing or for reading.
///
/// With the page cache, appends are written immediately and a flush syncs the entire file. Without
/// it, data is buffered until the next flush. Several flushes can then run at the same time,
/// because each only writes its own sectors.
#[derive(Clone, Debug)]
struct SimLog {
    handle: Handle,
    is_direct: bool,
    content: Arc<Mutex<LogContent>>,
}

#[derive(Debug, Default)]
struct LogContent {
    bytes: Vec<u8>,
    /// The number of bytes already written to the file.
    written: usize,
}

impl SimLog {
    fn file_bytes(&self) -> u64 {
        let state = self.handle.mounted.disk.state.lock();
        state.inodes.get(&self.handle.inode).map_or(0, |inode| inode.cache.len() as u64)
    }

    /// Writes all data appended since the last call, and returns the affected sectors.
    fn write_out(&self) -> (Range<usize>, io::Result<()>) {
        let mut content = self.content.lock();
        let range = content.written..content.bytes.len();
        content.written = range.end;
        let written = self.handle.write_at(range.start as u64, &content.bytes[range.clone()]);
        (range.start / SECTOR_BYTES..range.end / SECTOR_BYTES, written)
    }
}

impl LogFile for SimLog {
    fn len(&self) -> u64 {
        self.file_bytes()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let end = (self.content.lock().bytes.len() + bytes.len()) as u64;
        if end > self.file_bytes() {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if self.is_direct && !bytes.len().is_multiple_of(SECTOR_BYTES) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a whole block"));
        }
        self.content.lock().bytes.extend_from_slice(bytes);
        if self.is_direct { Ok(()) } else { self.write_out().1 }
    }

    fn sync(&mut self) -> io::Result<()> {
        let (sectors, written) = if self.is_direct { self.write_out() } else { (ALL, Ok(())) };
        written?;
        let Handle { mounted, inode } = &self.handle;
        mounted.disk.state.lock().sync(mounted.epoch, *inode, sectors)
    }

    fn view(&self) -> Arc<dyn LogView> {
        Arc::new(self.clone())
    }
}

impl LogView for SimLog {
    fn len(&self) -> u64 {
        self.content.lock().bytes.len() as u64
    }

    fn bytes(&self, range: Range<u64>) -> Option<Bytes> {
        let content = self.content.lock();
        if range.start > range.end || range.end > content.bytes.len() as u64 {
            return None;
        }
        // Read this from the file, since it may have been damaged in the meantime.
        let written = content.written as u64;
        if range.end <= written {
            return self.handle.seen(&range);
        }
        let from = range.start.max(written);
        let mut out = vec![0; (from - range.start) as usize];
        self.handle.read_at(range.start, &mut out).ok()?;
        out.extend_from_slice(&content.bytes[from as usize..range.end as usize]);
        Some(Bytes::from(out))
    }

    fn after(&self, offset: u64) -> Option<Bytes> {
        self.bytes(offset..LogView::len(self))
    }

    fn read_ahead(&self, _: Range<u64>) {}

    fn is_unreadable(&self) -> bool {
        false
    }

    fn release(&self) {}

    fn is_lent(&self) -> bool {
        false
    }
}

/// A file as it was at some point in time.
struct FrozenFile(Arc<Inode>);

/// Keeps the file in memory while its data is in use.
struct LentFile(Arc<FrozenFile>);

impl AsRef<[u8]> for LentFile {
    fn as_ref(&self) -> &[u8] {
        &self.0.0.cache
    }
}

/// Returns a range of the file, or `None` if it's unreadable or extends past the end.
fn seen(of: &Arc<FrozenFile>, range: &Range<u64>) -> Option<Bytes> {
    let (start, end) = (range.start as usize, range.end as usize);
    let is_there = start <= end && end <= of.0.cache.len() && is_readable(&of.0.unreadable, range);
    is_there.then(|| Bytes::from_owner(LentFile(Arc::clone(of))).slice(start..end))
}

/// A file as it was when it was opened.
struct FileView(Arc<FrozenFile>);

impl fmt::Debug for FileView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("View").field(&self.len()).finish()
    }
}

impl LogView for FileView {
    fn len(&self) -> u64 {
        self.0.0.cache.len() as u64
    }

    fn bytes(&self, range: Range<u64>) -> Option<Bytes> {
        seen(&self.0, &range)
    }

    fn after(&self, offset: u64) -> Option<Bytes> {
        self.bytes(offset..LogView::len(self))
    }

    fn read_ahead(&self, _: Range<u64>) {}

    fn is_unreadable(&self) -> bool {
        false
    }

    fn release(&self) {}

    fn is_lent(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}
