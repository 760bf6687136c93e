//! Log files that bypass the page cache.
//!
//! ```text
//!  file  [ durable: read through the map    | appended: read from memory |···········]
//! ```
//!
//! Only whole blocks are written, and never the same block twice, so a crash can't damage existing
//! data. With `O_DSYNC`, data is durable when the write returns.
//!
//! # Is it safe to use `mmap`?
//!
//! Data is only read from the map once it is durable, and from memory until then. The kernel
//! invalidates the cached pages of a direct write both before and after it. This can't fail,
//! because nothing else modifies these pages. A stale page that is read in between is therefore
//! gone when the write returns, which is when the map is extended. A page may contain written as
//! well as unwritten blocks, but the written ones never change again.

use std::fs;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use memmap2::MmapMut;
use parking_lot::RwLock;

use super::mapping::{FileMap, Growing};
use super::{BLOCK_BYTES, LogFile, LogView};
use crate::platform;

/// If there is more data than this, we write it without waiting for the next sync.
pub(super) const APPENDED_BYTES_MAX: u64 = 8 << 20;
const HUGE_PAGE_BYTES: usize = 2 << 20;

pub(super) fn open(path: &Path) -> io::Result<fs::File> {
    platform::open_direct(path, libc::O_DSYNC)
}

/// Checks that the file system supports direct writes.
pub(super) fn probe(path: &Path) -> io::Result<()> {
    fs::write(path, [0; BLOCK_BYTES])?;
    let probed = open(path).and_then(|file| file.write_all_at(&WriteBuffer::new(BLOCK_BYTES)?, 0));
    fs::remove_file(path)?;
    probed
}

/// Aligned memory for direct writes, initially zeros.
///
/// The device reads straight from this memory, and needs a descriptor for each piece that is
/// physically contiguous. Large buffers therefore use huge pages. On a virtual disk, that halved
/// the time for writing a megabyte.
#[derive(Debug)]
pub(super) struct WriteBuffer {
    map: MmapMut,
    aligned: Range<usize>,
}

impl WriteBuffer {
    pub(super) fn new(len: usize) -> io::Result<WriteBuffer> {
        if len < HUGE_PAGE_BYTES {
            return Ok(WriteBuffer { map: MmapMut::map_anon(len)?, aligned: 0..len });
        }
        let map = MmapMut::map_anon(len + HUGE_PAGE_BYTES)?;
        platform::prefer_huge_pages(&map);
        let start = map.as_ptr().align_offset(HUGE_PAGE_BYTES);
        Ok(WriteBuffer { map, aligned: start..start + len })
    }

    /// Returns a huge page of zeros.
    pub(super) fn zeros() -> io::Result<WriteBuffer> {
        WriteBuffer::new(HUGE_PAGE_BYTES)
    }
}

impl Deref for WriteBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.map[self.aligned.clone()]
    }
}

impl DerefMut for WriteBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.map[self.aligned.clone()]
    }
}

/// A log file that bypasses the page cache.
#[derive(Debug)]
pub(super) struct DirectLog {
    file: fs::File,
    content: Arc<DirectContent>,
    _growing: Growing,
    /// The size of the tail's buffer.
    capacity: usize,
}

#[derive(Debug)]
struct DirectContent {
    /// Everything that is durable.
    map: FileMap,
    tail: RwLock<DirectTail>,
}

/// What was appended since the last sync. It follows the end of the map.
#[derive(Debug)]
struct DirectTail {
    /// Freed when the file is closed after a sync, since its views can live much longer.
    buffer: Option<WriteBuffer>,
    len: usize,
}

impl DirectTail {
    fn bytes(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], |buffer| &buffer[..self.len])
    }

    /// Appends `bytes`, which must fit into the buffer.
    fn push(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    /// Adds `len` bytes, which must fit into the buffer, and returns them to be filled.
    fn grow(&mut self, len: usize) -> &mut [u8] {
        let buffer = self.buffer.as_mut().expect("an open file has a buffer");
        self.len += len;
        &mut buffer[self.len - len..self.len]
    }
}

impl DirectLog {
    /// The file must already have its final size.
    pub(super) fn new(file: fs::File) -> io::Result<DirectLog> {
        let map = FileMap::new(&file)?;
        let capacity = map.file_bytes().min(APPENDED_BYTES_MAX) as usize;
        let tail = RwLock::new(DirectTail { buffer: Some(WriteBuffer::new(capacity)?), len: 0 });
        let content = Arc::new(DirectContent { map, tail });
        Ok(DirectLog { file, _growing: content.map.grow()?, content, capacity })
    }

    /// Checks an append of `len` bytes, and returns the size of the tail after it.
    fn unsynced_after(&self, len: usize) -> io::Result<usize> {
        let unsynced = self.content.tail.read().len + len;
        if self.content.map.len() + unsynced as u64 > self.len() {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        super::check_whole_blocks(len)?;
        Ok(unsynced)
    }
}

impl Drop for DirectLog {
    fn drop(&mut self) {
        let mut tail = self.content.tail.write();
        if tail.len == 0 {
            tail.buffer = None;
        }
    }
}

impl LogFile for DirectLog {
    fn len(&self) -> u64 {
        self.content.map.file_bytes()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let unsynced = self.unsynced_after(bytes.len())?;
        if unsynced <= self.capacity {
            self.content.tail.write().push(bytes);
            return Ok(());
        }
        // Write all of it, so that no append is split between the map and the tail.
        let (first, rest) = bytes.split_at(bytes.len() - (unsynced - self.capacity));
        for part in [first].into_iter().chain(rest.chunks(self.capacity)) {
            self.content.tail.write().push(part);
            self.sync()?;
        }
        Ok(())
    }

    fn append_with(
        &mut self,
        len: usize,
        buffer: &mut Vec<u8>,
        encode: &mut dyn FnMut(&mut [u8]),
    ) -> io::Result<()> {
        if self.unsynced_after(len)? > self.capacity {
            return self.append(super::encode_in(buffer, len, encode));
        }
        encode(self.content.tail.write().grow(len));
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let DirectContent { map, tail } = &*self.content;
        // A shared lock, so that readers don't wait for the disk.
        self.file.write_all_at(tail.read().bytes(), map.len())?;
        // Readers will find the data in one place or the other, since we hold the lock.
        let mut tail = tail.write();
        map.fix(map.len() + tail.len as u64);
        tail.len = 0;
        Ok(())
    }

    fn view(&self) -> Arc<dyn LogView> {
        Arc::new(DirectView(Arc::clone(&self.content)))
    }
}

/// Reads durable data from the map, and the rest from memory.
#[derive(Debug)]
struct DirectView(Arc<DirectContent>);

impl LogView for DirectView {
    fn len(&self) -> u64 {
        let tail = self.0.tail.read();
        self.0.map.len() + tail.len as u64
    }

    fn bytes(&self, range: Range<u64>) -> Option<Bytes> {
        let DirectContent { map, tail } = &*self.0;
        let tail = tail.read();
        let fixed = map.len();
        if range.end <= fixed {
            return map.bytes(range);
        }
        // Raft keeps its own copy of unsynced entries, so they are rarely read here.
        let durable = map.bytes(range.start.min(fixed)..fixed)?;
        let rest = range.start.saturating_sub(fixed) as usize..(range.end - fixed) as usize;
        Some([&durable, tail.bytes().get(rest)?].concat().into())
    }

    fn after(&self, offset: u64) -> Option<Bytes> {
        let end = [self.0.map.len(), self.len()].into_iter().find(|end| offset < *end)?;
        self.bytes(offset..end)
    }

    fn read_ahead(&self, range: Range<u64>) {
        self.0.map.read_ahead(range);
    }

    fn is_unreadable(&self) -> bool {
        self.0.map.is_unreadable()
    }

    fn release(&self) {
        self.0.map.release();
    }

    fn is_lent(&self) -> bool {
        // We may still be writing to the file.
        Arc::strong_count(&self.0) > 1 || self.0.map.is_lent()
    }
}
