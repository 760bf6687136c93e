//! Log files that are written through their mapping.
//!
//! ```text
//!  file  [ synced | appended | prepared | not in the page cache, or in unknown folios ]
//!                            end        cached
//! ```
//!
//! A record is encoded straight into the mapping, and `msync` makes it durable. The rest of this
//! module decides which pages the record finds there.
//!
//! The kernel caches files in *folios* of 4 KiB to 2 MiB, and a store through a mapping makes an
//! entire folio dirty. If the folio is larger than the record, the sync writes all of it, including
//! acknowledged records. If it is much smaller, there are many page faults, and the device gets many
//! small pieces of memory, which takes twice as long. So folios must fit the record:
//!
//! - Whatever the cache holds ahead of the writer is evicted, since its folios have unknown sizes.
//!   This happens right before the pages are used, because any program may read the file.
//! - Zeros are written where the record will be. The kernel builds the largest folios that fit a
//!   write, and reads nothing for it. The record replaces the zeros before the sync.
//! - While records are small, single pages are *prepared* for several of them at once: they are
//!   filled with zeros and made writable, so that an append needs neither a system call nor a page
//!   fault. A sync does this while it waits for the device. It leaves the prepared pages dirty, and
//!   if the kernel writes them early, that only costs a fault.
//!
//! A page fault can only report a full disk with a bus error (W16), but writing the zeros returns
//! an error. So unless the file's blocks are certain to be its own, no pages are prepared.
//!
//! Preparing starts after eight records in a row under 12 KiB, and covers the next eight syncs, up to
//! 256 KiB. It saves the page faults since Linux 5.14. It applies on ext4, but not on XFS, where a
//! copy of the file could share its blocks.
//!
//! Another program's folios are evicted within eight syncs after it is done. The store's own reads
//! never go past the last record.

use std::fs;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::io::{pwritev, retry_on_intr};

use super::file_system::FileSystem;
use super::lookahead::Lookahead;
use super::mapping::AppendMap;
use super::{LogFile, LogView, check_whole_blocks};
use crate::platform;

/// From this size on, it pays to release the pages of a sync.
const RELEASE_BYTES: usize = 16 << 10;
/// A folio is only evicted if all of it is in the range.
const FOLIO_BYTES_MAX: usize = 2 << 20;

static ZEROS: [u8; 16 << 10] = [0; 16 << 10];

/// A log file that is written through its mapping.
#[derive(Debug)]
pub(super) struct MappedLog {
    file: fs::File,
    map: AppendMap,
    file_system: FileSystem,
    lookahead: Lookahead,
    /// The pages from the end of the records up to this offset are ready for more.
    cached: usize,
    /// The pages before this offset have left the writer's page table.
    released: usize,
}

impl MappedLog {
    /// The file must already have its final size.
    pub(super) fn new(file: fs::File, file_system: FileSystem) -> io::Result<MappedLog> {
        // Tools that copy a directory may turn the zeros of a spare file into holes.
        let metadata = file.metadata()?;
        let has_holes = metadata.blocks() * 512 < metadata.len();
        let is_in_place = matches!(file_system, FileSystem::InPlace | FileSystem::Memory);
        let is_allocated = is_in_place && !has_holes;

        Ok(MappedLog {
            map: AppendMap::new(&file)?,
            file,
            file_system,
            lookahead: Lookahead::new(if is_allocated { metadata.len() as usize } else { 0 }),
            cached: 0,
            released: 0,
        })
    }

    /// Provides the pages for the next `len` bytes.
    fn populate(&mut self, len: usize) -> io::Result<()> {
        self.lookahead.note_record(len);
        if let Some(pages) = self.lookahead.wanted(self.map.end()..self.cached, len) {
            self.evict(pages.end);
            self.prepare(pages);
        }

        let end = self.map.end() + len;
        if self.cached < end {
            self.evict(end);
            self.write_zeros(self.cached..end)?;
            self.cached = end;
        }
        Ok(())
    }

    /// Stops at the first error. The append that needs that page tries again, and reports it.
    fn prepare(&mut self, pages: Range<usize>) {
        self.cached = self.map.prepare(&self.file, pages);
    }

    /// Evicts the folios from `cached` up to `end`.
    fn evict(&mut self, end: usize) {
        if self.file_system == FileSystem::Memory {
            return;
        }
        let horizon = end.next_multiple_of(FOLIO_BYTES_MAX);
        platform::evict(&self.file, self.cached..horizon);

        // A folio that is left begins among the records, and can only go if it isn't mapped.
        if self.map.is_cached(self.cached) {
            self.release();
            self.map.readable().release();
            platform::evict(&self.file, self.cached - self.cached % FOLIO_BYTES_MAX..horizon);
        }
    }

    /// Takes the records' pages out of the writer's page table.
    fn release(&mut self) {
        self.map.release(self.released..self.map.end());
        self.released = self.map.end();
    }

    fn write_zeros(&self, mut range: Range<usize>) -> io::Result<()> {
        assert!(range.start >= self.map.end(), "records are never overwritten");
        while !range.is_empty() {
            let len = range.len().min(FOLIO_BYTES_MAX);
            let piece = |at| IoSlice::new(&ZEROS[..ZEROS.len().min(len - at)]);
            let pieces: Vec<_> = (0..len).step_by(ZEROS.len()).map(piece).collect();
            match retry_on_intr(|| pwritev(&self.file, &pieces, range.start as u64))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => range.start += written,
            }
        }
        Ok(())
    }
}

impl LogFile for MappedLog {
    fn len(&self) -> u64 {
        self.map.readable().file_bytes()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.append_with(bytes.len(), &mut Vec::new(), &mut |out| out.copy_from_slice(bytes))
    }

    fn append_with(
        &mut self,
        len: usize,
        _: &mut Vec<u8>,
        encode: &mut dyn FnMut(&mut [u8]),
    ) -> io::Result<()> {
        if len > self.len() as usize - self.map.end() {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        check_whole_blocks(len)?;

        self.populate(len)?;
        self.map.append(len, encode);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let unsynced = self.map.unsynced();

        // Writeback protects each mapped page, and interrupts the other cores every time.
        // Releasing the pages first interrupts them once.
        if unsynced.len() >= RELEASE_BYTES {
            self.release();
        }

        if let Some(pages) = self.lookahead.wanted(unsynced.end..self.cached, unsynced.len()) {
            platform::start_writing(&self.file, unsynced)?;
            self.release();
            self.evict(pages.end);

            // A folio that also has the record stays while it's written. The next append evicts it.
            if self.file_system == FileSystem::Memory || !self.map.is_cached(self.cached) {
                self.prepare(pages);
            }
        }

        self.map.sync(&self.file)
    }

    fn view(&self) -> Arc<dyn LogView> {
        Arc::new(self.map.readable().clone())
    }
}

/// A record on a prepared page doesn't change the file's time, and a tool that copies only changed
/// files would miss it.
impl Drop for MappedLog {
    fn drop(&mut self) {
        // The log itself never looks at the time.
        let _ = self.file.set_modified(SystemTime::now());
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::lookahead::AHEAD_BYTES_MAX;
    use crate::disk::{DirDisk, WriteRoute};
    use crate::testing::require;

    const FILE_BYTES: usize = 8 << 20;

    /// Returns one of this thread's counters, unless the kernel has none.
    fn counter(name: &str) -> Option<usize> {
        let text = fs::read_to_string("/proc/thread-self/io").ok()?;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok())
    }

    /// Returns whether the kernel has counted the writes of [`used_log`]. It doesn't on a tmpfs.
    fn require_counted_writes() -> bool {
        let are_counted = counter("write_bytes").is_some_and(|bytes| bytes >= FILE_BYTES);
        require(are_counted, "a temporary directory on a disk whose writes are counted")
    }

    /// Returns a directory with a log file that is cached in the largest folios.
    fn used_log() -> (tempfile::TempDir, DirDisk) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = DirDisk::open_with(dir.path(), WriteRoute::Mapped).expect("opens");
        crate::disk::replace(&disk, "log", &vec![9; FILE_BYTES]).expect("there is room");
        (dir, disk)
    }

    /// Opens the file of [`used_log`] as if it were on this kind of file system.
    fn open(dir: &tempfile::TempDir, file_system: FileSystem) -> MappedLog {
        let file = fs::File::options().read(true).write(true).open(dir.path().join("log"));
        MappedLog::new(file.expect("opens"), file_system).expect("maps")
    }

    /// Appends and syncs a record several times, and checks how much that sends to the device.
    fn assert_written_once(log: &mut MappedLog, record: &[u8], times: usize) {
        let before = counter("write_bytes");
        for _ in 0..times {
            log.append(record).expect("fits");
            log.sync().expect("syncs");
        }

        if let (Some(before), Some(now)) = (before, counter("write_bytes")) {
            // Another process that syncs the disk can flush the zeros. The inode counts too, and so
            // do pages that were prepared for later records.
            let most = times * (2 * record.len() + 2 * 4096) + AHEAD_BYTES_MAX;
            assert!(now - before <= most, "{} for {times} of {}", now - before, record.len());
        }
    }

    /// Returns the kind of file system, unless the log isn't mapped there.
    fn mapped_file_system(dir: &tempfile::TempDir) -> Option<FileSystem> {
        let found = FileSystem::of(dir.path()).expect("it is there");
        require(found.mapping_hazard().is_none(), "a temporary directory with mapped appends")
            .then_some(found)
    }

    #[test]
    fn appends_of_changing_sizes_send_each_byte_to_the_device_once() {
        let (dir, disk) = used_log();
        let Some(file_system) = mapped_file_system(&dir) else { return };
        require_counted_writes();
        let mut log = open(&dir, file_system);
        let mut rng = fastrand::Rng::with_seed(1);
        let mut content = Vec::new();

        for (blocks, times) in [(1, 40), (300, 1), (1, 3), (5, 9), (2, 40), (600, 1), (1, 20)] {
            let mut record = vec![0; blocks * 4096];
            rng.fill(&mut record);
            assert_written_once(&mut log, &record, times);
            content.extend(record.repeat(times));
        }

        assert!(log.view().after(0).expect("appended") == content);
        content.resize(log.cached, 0);
        content.resize(FILE_BYTES, 9);
        assert!(crate::disk::read(&disk, "log").expect("reads") == Some(content));
    }

    #[test]
    fn records_are_written_once_after_another_program_has_read_the_file() {
        // Without prepared pages, a folio can hold both the last record and the next ones.
        for kind in [FileSystem::InPlace, FileSystem::Other] {
            let (dir, _) = used_log();
            if mapped_file_system(&dir).is_none() {
                return;
            }
            require_counted_writes();
            let mut log = open(&dir, kind);
            for _ in 0..3 {
                assert_written_once(&mut log, &[1; 4096], 350);

                log.release();
                platform::evict(&log.file, 0..FILE_BYTES);
                // Only a series of reads makes the kernel use larger and larger folios.
                let mut file = fs::File::open(dir.path().join("log")).expect("opens");
                while io::Read::read(&mut file, &mut [0; 4096]).expect("reads") > 0 {}
                let records = log.view().after(0).expect("appended");
                assert!(records.iter().all(|byte| *byte == 1));
            }
        }
    }

    /// Returns how much of the writer's mapping is dirty.
    fn dirty_bytes(dir: &tempfile::TempDir) -> usize {
        let maps = fs::read_to_string("/proc/self/smaps").expect("Linux has it");
        let name = dir.path().file_name().and_then(|name| name.to_str()).expect("a plain name");
        let lines = maps.lines().skip_while(|line| !line.contains(name) || !line.contains("rw-s"));
        let sizes = lines.filter_map(|line| line.split_once("_Dirty:")?.1.strip_suffix(" kB"));
        // Shared and private pages.
        sizes.take(2).map(|size| size.trim().parse::<usize>().expect("a number") << 10).sum()
    }

    #[test]
    fn a_sync_leaves_no_record_dirty() {
        let (dir, _) = used_log();
        let is_on_disk = require_counted_writes();
        let Some(file_system) = mapped_file_system(&dir).filter(|_| is_on_disk) else { return };
        let mut log = open(&dir, file_system);

        for round in 0..60 {
            (0..=round % 3).for_each(|_| log.append(&[1; 4096]).expect("fits"));
            log.sync().expect("syncs");
            assert!(dirty_bytes(&dir) <= log.cached - log.map.end(), "round {round}");
        }
    }

    #[test]
    fn a_file_counts_as_changed_after_records_on_prepared_pages() {
        let (dir, _) = used_log();
        let mut log = open(&dir, FileSystem::InPlace);
        log.append(&[1; 4096]).expect("fits");
        log.file.set_modified(SystemTime::UNIX_EPOCH).expect("it is ours");
        log.append(&[2; 4096]).expect("fits");
        drop(log);

        let modified = fs::metadata(dir.path().join("log")).and_then(|file| file.modified());
        assert!(modified.expect("exists") > SystemTime::UNIX_EPOCH);
    }

    #[test]
    fn small_appends_between_syncs_make_no_write_calls() {
        let (dir, _) = used_log();
        let Some(file_system) = mapped_file_system(&dir) else { return };
        require(counter("syscw").is_some(), "a kernel that counts write calls");
        let is_in_memory = file_system == FileSystem::Memory;
        let mut log = open(&dir, if is_in_memory { file_system } else { FileSystem::InPlace });
        log.append(&[1; 4096]).expect("fits");

        for _ in 0..100 {
            log.sync().expect("syncs");
            let before = counter("syscw");
            log.append(&[2; 4096]).expect("fits");
            assert_eq!(counter("syscw"), before);
        }
    }

    /// Only a write call can report a full disk (W16).
    #[test]
    fn no_pages_are_prepared_if_they_may_need_space() {
        let prepares = |file_system, has_holes| {
            let (dir, _) = used_log();
            if has_holes {
                let file = fs::File::options().write(true).open(dir.path().join("log"));
                file.expect("opens").set_len(2 * FILE_BYTES as u64).expect("grows");
            }
            let mut log = open(&dir, file_system);
            log.append(&[1; 4096]).expect("fits");
            let by_append = log.cached > 4096;
            log.sync().expect("syncs");
            (by_append, log.cached > 4096)
        };
        assert_eq!(prepares(FileSystem::InPlace, false), (true, true));
        assert_eq!(prepares(FileSystem::InPlace, true), (false, false));
        assert_eq!(prepares(FileSystem::Other, false), (false, false));
    }

    #[test]
    fn the_append_that_needs_a_page_reports_why_it_could_not_be_prepared() {
        let (dir, _) = used_log();
        let mut log = open(&dir, FileSystem::InPlace);
        log.append(&[1; 4096]).expect("fits");
        let prepared = log.cached;
        // Write calls fail from here on.
        log.file = fs::File::open(dir.path().join("log")).expect("opens");

        while log.map.end() < prepared {
            log.append(&[2; 4096]).expect("has its page");
            log.sync().expect("syncs");
        }
        log.append(&[3; 4096]).expect_err("has no page");
        assert_eq!(log.map.end(), prepared);
    }
}
