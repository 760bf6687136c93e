//! Reads and writes log files through `mmap`.
//!
//! Safety relies on each file having a single owner, which writes it sequentially. Everything
//! before `fixed` is complete and will never change again, and we only hand out bytes from that
//! part. [`MAPPED`] extends this to the whole process: a file that is mapped gets no new writer, and
//! a file that has a writer gets no further mapping.
//!
//! Nothing here can prevent a raw write to the file, whether through [`super::File`], `std::fs` or
//! another process. The lock on the directory keeps other stores out, but only while it is held.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::held::FileId;
use super::{BLOCK_BYTES, LogView};
use crate::platform;

/// The kernel may ignore the part of a request to read ahead that exceeds this.
const REQUEST_BYTES: usize = 128 << 10;
/// Asking for this little in advance costs more than it saves.
const SMALL_BYTES_MAX: usize = 2 * BLOCK_BYTES;

/// The files that this process has mapped. A mapping keeps its file's id from being reused.
static MAPPED: Mutex<BTreeMap<FileId, Users>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Users {
    mappings: usize,
    has_writer: bool,
}

/// A memory-mapped file, shared between all clones.
#[derive(Clone, Debug)]
pub(super) struct FileMap(Arc<Mapping>);

#[derive(Debug)]
struct Mapping {
    id: FileId,
    map: MmapRaw,
    /// The data before this position won't change anymore.
    fixed: AtomicUsize,
    /// See [`Growing`].
    is_growing: AtomicBool,
    is_unreadable: AtomicBool,
}

impl Drop for Mapping {
    fn drop(&mut self) {
        let mut mapped = MAPPED.lock();
        let users = mapped.get_mut(&self.id).expect("each mapping is counted");
        users.mappings -= 1;
        if users.mappings == 0 {
            mapped.remove(&self.id);
        }
    }
}

/// Borrowed bytes. These keep the file mapped.
struct LentBytes {
    mapping: Arc<Mapping>,
    range: Range<usize>,
}

impl AsRef<[u8]> for LentBytes {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `FileMap::bytes` checked that the range is within the map.
        let start = unsafe { self.mapping.map.as_ptr().add(self.range.start) };
        // SAFETY: the range is before `fixed`, so its writer is done with it, and `MAPPED` admits no
        // other. Raw writes to the file are up to the program and its operator (see the module).
        // `mapping` keeps the bytes mapped for as long as `self` lives.
        unsafe { std::slice::from_raw_parts(start, self.range.len()) }
    }
}

impl FileMap {
    /// Maps a file for its writer, unless it is already mapped. It must have its final size.
    pub(super) fn new(file: &File) -> io::Result<FileMap> {
        let why = "the file still has a writer, a view or borrowed bytes";
        FileMap::admit(file, true)?.ok_or_else(|| io::Error::new(io::ErrorKind::ResourceBusy, why))
    }

    /// Maps a file for reading all of it, or returns `None` if it has a writer.
    pub(super) fn whole(file: &File) -> io::Result<Option<FileMap>> {
        Ok(FileMap::admit(file, false)?.inspect(|map| map.fix(u64::MAX)))
    }

    fn admit(file: &File, is_writer: bool) -> io::Result<Option<FileMap>> {
        let map = MmapOptions::new().map_raw_read_only(file).map_err(explain)?;
        let id = FileId::of(&file.metadata()?);

        let mut mapped = MAPPED.lock();
        let users = mapped.entry(id).or_default();
        if users.has_writer || (is_writer && users.mappings > 0) {
            return Ok(None);
        }
        *users = Users { mappings: users.mappings + 1, has_writer: is_writer };

        let (fixed, is_growing, is_unreadable) = Default::default();
        Ok(Some(FileMap(Arc::new(Mapping { id, map, fixed, is_growing, is_unreadable }))))
    }

    /// Marks the file as being appended to, until the result is dropped.
    pub(super) fn grow(&self) -> io::Result<Growing> {
        self.0.map.advise(Advice::Random)?;
        self.0.is_growing.store(true, Ordering::Relaxed);
        Ok(Growing(self.clone()))
    }

    /// Returns the size of the file, including what isn't readable yet.
    pub(super) fn file_bytes(&self) -> u64 {
        self.0.map.len() as u64
    }

    /// Everything before `to` is now complete, and will not change anymore.
    pub(super) fn fix(&self, to: u64) {
        self.0.fixed.fetch_max(to.min(self.file_bytes()) as usize, Ordering::Release);
    }
}

impl LogView for FileMap {
    fn len(&self) -> u64 {
        self.0.fixed.load(Ordering::Acquire) as u64
    }

    fn bytes(&self, range: Range<u64>) -> Option<Bytes> {
        if range.start > range.end || range.end > self.len() {
            return None;
        }
        let range = range.start as usize..range.end as usize;
        Some(Bytes::from_owner(LentBytes { mapping: Arc::clone(&self.0), range }))
    }

    fn after(&self, offset: u64) -> Option<Bytes> {
        self.bytes(offset..self.len())
    }

    fn read_ahead(&self, range: Range<u64>) {
        let range = range.start as usize..(range.end as usize).min(self.0.map.len());
        if range.len() > SMALL_BYTES_MAX && self.0.is_growing.load(Ordering::Relaxed) {
            // Each fault would read a single page. If this fails, it does.
            for at in range.clone().step_by(REQUEST_BYTES) {
                let len = REQUEST_BYTES.min(range.end - at);
                let _ = self.0.map.advise_range(Advice::WillNeed, at, len);
            }
        }
        if !platform::populate(&self.0.map, range) {
            self.0.is_unreadable.store(true, Ordering::Relaxed);
        }
    }

    fn is_unreadable(&self) -> bool {
        self.0.is_unreadable.load(Ordering::Relaxed)
    }

    fn release(&self) {
        // SAFETY: the map is a shared one of a file, so its bytes are read from there again.
        let released = unsafe { self.0.map.unchecked_advise(UncheckedAdvice::DontNeed) };
        // If this fails, the kernel will reclaim the memory when it needs it.
        drop(released);
    }

    fn is_lent(&self) -> bool {
        Arc::strong_count(&self.0) > 1 || MAPPED.lock()[&self.0.id].mappings > 1
    }
}

/// Keeps the kernel from reading more of a file than its readers ask for. It would go past the last
/// record and use large folios there, which each later append would make dirty as a whole.
#[derive(Debug)]
pub(super) struct Growing(FileMap);

impl Drop for Growing {
    fn drop(&mut self) {
        let FileMap(mapping) = &self.0;
        MAPPED.lock().entry(mapping.id).and_modify(|users| users.has_writer = false);
        // If this fails, reading only takes longer.
        if mapping.map.advise(Advice::Normal).is_ok() {
            mapping.is_growing.store(false, Ordering::Relaxed);
        }
    }
}

/// The writer's own mapping of a file.
///
/// Readers use a second one that is read-only. So a full segment has no writable mapping left for a
/// stray pointer to hit, and readers don't share the lock that a hanging write fault holds.
#[derive(Debug)]
pub(super) struct AppendMap {
    writable: MmapRaw,
    readable: FileMap,
    _growing: Growing,
    /// The bytes before this offset are durable.
    synced: usize,
}

impl AppendMap {
    /// The file must already have its final size.
    pub(super) fn new(file: &File) -> io::Result<AppendMap> {
        let writable = MmapOptions::new().map_raw(file).map_err(explain)?;
        // A fault must not read ahead, because the kernel would use large folios for that.
        writable.advise(Advice::Random)?;
        let readable = FileMap::new(file)?;
        Ok(AppendMap { writable, _growing: readable.grow()?, readable, synced: 0 })
    }

    pub(super) fn readable(&self) -> &FileMap {
        &self.readable
    }

    /// Returns the number of bytes that were appended.
    pub(super) fn end(&self) -> usize {
        self.readable.len() as usize
    }

    /// Lets `encode` write the next `len` bytes, and then shows them to readers.
    pub(super) fn append(&mut self, len: usize, encode: &mut dyn FnMut(&mut [u8])) {
        let end = self.end();
        assert!(end.saturating_add(len) <= self.writable.len(), "the append fits into the file");

        // SAFETY: the assertion keeps `end` within the map.
        let start = unsafe { self.writable.as_mut_ptr().add(end) };
        // SAFETY: the range is within the map, and `&mut self` excludes other writers. It starts at
        // `fixed`, and `MAPPED` admits no other mapping, so no reader has any of these bytes.
        encode(unsafe { std::slice::from_raw_parts_mut(start, len) });
        self.readable.fix((end + len) as u64);
    }

    /// Gets pages ready for appends, and returns up to which offset that has worked.
    pub(super) fn prepare(&mut self, file: &File, pages: Range<usize>) -> usize {
        assert!(self.end() <= pages.start, "records are never overwritten");
        assert!(pages.end <= self.writable.len(), "the pages are within the file");
        platform::prepare(file, &self.writable, pages)
    }

    /// Returns whether the page at this offset is known to be in the page cache.
    pub(super) fn is_cached(&self, offset: usize) -> bool {
        platform::is_cached(&self.writable, offset)
    }

    pub(super) fn unsynced(&self) -> Range<usize> {
        self.synced..self.end()
    }

    /// Makes all appends durable. `file` must be the descriptor behind the mapping, because errors
    /// may not be reported on any other.
    pub(super) fn sync(&mut self, file: &File) -> io::Result<()> {
        platform::sync_mapped(file, &self.writable, self.unsynced())?;
        self.synced = self.end();
        Ok(())
    }

    /// Removes pages from the writer's page table. They stay in the page cache, and stay dirty.
    pub(super) fn release(&mut self, range: Range<usize>) {
        assert!(range.end <= self.writable.len(), "the range is within the file");
        let (map, advice) = (&self.writable, UncheckedAdvice::DontNeed);
        // SAFETY: the map is a shared one of a file, so its bytes are read from there again.
        let released = unsafe { map.unchecked_advise_range(advice, range.start, range.len()) };
        // If this fails, the next sync only takes longer.
        drop(released);
    }
}

const BUS_ERROR: &str = "bus error: the disk under the log failed, or a log file was cut short. \
                         Look for disk errors in the kernel's log (dmesg) before the next start.\n";

/// Prints an explanation if the process is killed by a bus error. That happens when a log file is
/// truncated while in use, or when the disk can't read it (W18), and there's no way to recover.
/// Call this once on startup, unless the program has its own handler for SIGBUS.
pub fn explain_bus_errors() -> io::Result<()> {
    extern "C" fn explain(_: c_int) {
        let mut stderr = libc::pollfd { fd: 2, events: libc::POLLOUT, revents: 0 };
        // SAFETY: `poll` is allowed in a signal handler, and is given one descriptor.
        let is_read = unsafe { libc::poll(&raw mut stderr, 1, 0) } == 1;
        if is_read {
            // SAFETY: `write` is allowed in a signal handler, and the text is static.
            let _ = unsafe { libc::write(2, BUS_ERROR.as_ptr().cast(), BUS_ERROR.len()) };
        }
        std::process::abort();
    }
    let handler: extern "C" fn(c_int) = explain;
    // SAFETY: the handler has the type that `signal` asks for, and calls only what a handler may call.
    match unsafe { libc::signal(libc::SIGBUS, handler as libc::sighandler_t) } {
        libc::SIG_ERR => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Names the cause of a failed mapping. File systems without mappings don't agree on an error code.
fn explain(error: io::Error) -> io::Error {
    let is_shortage_or_damage = matches!(
        Errno::from_io_error(&error),
        Some(Errno::NOMEM | Errno::AGAIN | Errno::NFILE | Errno::NOSPC | Errno::DQUOT | Errno::IO)
    );
    if is_shortage_or_damage {
        return error;
    }

    let text = format!(
        "the file system refuses to map the file into memory (mmap: {error}), as shared folders \
         may. Put the data directory on a local file system, such as ext4 or XFS"
    );
    io::Error::new(io::ErrorKind::Unsupported, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_mapping_is_explained_unless_memory_is_short() {
        let file = File::options().read(true).write(true).open("/dev/null").expect("it exists");
        for error in [FileMap::new(&file).err(), AppendMap::new(&file).err()] {
            let text = error.expect("this device has no mappings").to_string();
            assert!(text.contains("on a local file system"), "{text}");
        }
        assert_eq!(explain(Errno::INVAL.into()).kind(), io::ErrorKind::Unsupported);
        assert_eq!(explain(Errno::NOMEM.into()).kind(), io::ErrorKind::OutOfMemory);
    }
}
