//! Log files that are written through their mapping.
//!
//! ```text
//!  file  [ appended        | in the page cache | not in it     | as the last use left it ]
//!                          end                 cached          evicted
//! ```
//!
//! A record is encoded straight into the mapping, and `fdatasync` makes it durable. The rest of
//! this module decides which pages the record finds there.
//!
//! The kernel caches files in *folios* of 4 KiB to 2 MiB, and a store through a mapping makes an
//! entire folio dirty. If the folio is larger than the record, the sync writes all of it, including
//! acknowledged records. If it is much smaller, there are many page faults, and the device gets many
//! small pieces of memory, which takes twice as long. So folios must fit the record:
//!
//! - Whatever the cache holds ahead of the writer is evicted, since its folios have unknown sizes.
//! - While records are small, single pages are read ahead, and an append needs no system call.
//! - Otherwise, zeros are written where the record will be. The kernel builds the largest folios
//!   that fit a write, and reads nothing for it. The record replaces the zeros before the sync.
//!
//! A page fault can only report a full disk with a bus error (W16), but writing the zeros returns
//! an error. So unless the file's blocks are certain to be its own, small records get zeros too.

use std::fs;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use rustix::io::{pwritev, retry_on_intr};

use super::file_system::FileSystem;
use super::mapping::AppendMap;
use super::{LogFile, LogView, check_whole_blocks};
use crate::platform;

/// From this size on, single pages cost more than a system call that avoids them.
const LARGE_BYTES: usize = 16 << 10;
/// Pages are read ahead after this many small records in a row.
const SMALL_RUN: u32 = 8;
/// A longer read delays the sync that follows it.
const READ_AHEAD_BYTES: usize = 32 << 10;
/// A folio is only evicted if all of it is in the range.
const FOLIO_BYTES_MAX: usize = 2 << 20;

static ZEROS: [u8; 16 << 10] = [0; 16 << 10];

/// A log file that is written through its mapping.
#[derive(Debug)]
pub(super) struct MappedLog {
    file: fs::File,
    map: AppendMap,
    /// Overwriting the file needs no space.
    is_allocated: bool,
    /// The number of small records since the last large one.
    small_run: u32,
    /// Offsets, see the module.
    cached: usize,
    evicted: usize,
    /// The pages before this offset have left the writer's page table.
    released: usize,
}

impl MappedLog {
    /// The file must already have its final size.
    pub(super) fn new(file: fs::File, file_system: FileSystem) -> io::Result<MappedLog> {
        // Tools that copy a directory may turn the zeros of a spare file into holes.
        let metadata = file.metadata()?;
        let has_holes = metadata.blocks() * 512 < metadata.len();

        Ok(MappedLog {
            map: AppendMap::new(&file)?,
            file,
            is_allocated: file_system == FileSystem::InPlace && !has_holes,
            small_run: SMALL_RUN,
            cached: 0,
            evicted: 0,
            released: 0,
        })
    }

    /// Provides the pages for the next `len` bytes.
    fn populate(&mut self, len: usize) -> io::Result<()> {
        let end = self.map.end() + len;

        let horizon = (end + 2 * READ_AHEAD_BYTES).next_multiple_of(FOLIO_BYTES_MAX);
        if self.evicted < horizon {
            platform::evict(&self.file, self.evicted..horizon);
            self.evicted = horizon;
        }

        if self.cached < end {
            self.write_zeros(self.cached..end)?;
            self.cached = end;
        }

        self.small_run = if len < LARGE_BYTES { self.small_run.saturating_add(1) } else { 0 };
        let is_running_out = self.cached < end + 2 * LARGE_BYTES;
        if self.is_allocated && self.small_run >= SMALL_RUN && is_running_out {
            platform::prefetch(&self.file, self.cached..self.cached + READ_AHEAD_BYTES);
            self.cached += READ_AHEAD_BYTES;
        }
        Ok(())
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
        // Writeback protects each mapped page, and interrupts the other cores every time.
        // Releasing the pages first interrupts them once.
        let end = self.map.end();
        if end - self.released >= LARGE_BYTES {
            self.map.release(self.released..end);
            self.released = end;
        }

        self.map.sync(&self.file)
    }

    fn view(&self) -> Arc<dyn LogView> {
        Arc::new(self.map.readable().clone())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::disk::{DirDisk, Disk, WriteRoute};

    const FILE_BYTES: usize = 8 << 20;

    /// Returns one of this thread's counters, unless the kernel has none.
    fn counter(name: &str) -> Option<usize> {
        let text = fs::read_to_string("/proc/thread-self/io").ok()?;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok())
    }

    /// Returns a directory with a log file that is cached in the largest folios.
    fn used_log() -> (tempfile::TempDir, DirDisk) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = DirDisk::open_with(dir.path(), WriteRoute::Mapped).expect("opens");
        crate::disk::replace(&disk, "log", &vec![9; FILE_BYTES]).expect("there is room");
        (dir, disk)
    }

    #[test]
    fn appends_of_changing_sizes_send_each_byte_to_the_device_once() {
        let (_dir, disk) = used_log();
        let mut log = disk.append_log("log").expect("opens");
        let mut rng = fastrand::Rng::with_seed(1);
        let mut content = Vec::new();

        for (blocks, times) in [(1, 40), (300, 1), (1, 3), (5, 9), (2, 40), (600, 1), (1, 20)] {
            for _ in 0..times {
                let mut record = vec![0; blocks * 4096];
                rng.fill(&mut record);
                let before = counter("write_bytes");
                log.append(&record).expect("fits");
                log.sync().expect("syncs");

                let is_mapped = disk.write_route() == Some(WriteRoute::Mapped);
                if let (true, Some(before), Some(now)) = (is_mapped, before, counter("write_bytes"))
                {
                    // Another process that syncs the disk can flush the zeros. The inode counts too.
                    let most = 2 * record.len() + 2 * 4096;
                    assert!(now - before <= most, "{} for {blocks} blocks", now - before);
                }
                content.extend(record);
            }
        }

        assert!(log.view().after(0).expect("appended") == content);
        content.resize(FILE_BYTES, 9);
        assert!(crate::disk::read(&disk, "log").expect("reads") == Some(content));
    }

    /// Only a write call can report a full disk (W16).
    #[test]
    fn small_appends_make_no_write_calls_unless_they_may_need_space() {
        let write_calls = |file_system, has_holes| {
            let (dir, _) = used_log();
            let file = fs::File::options().read(true).write(true).open(dir.path().join("log"));
            let file = file.expect("opens");
            if has_holes {
                file.set_len(2 * FILE_BYTES as u64).expect("grows");
            }
            let mut log = MappedLog::new(file, file_system).expect("maps");
            log.append(&[1; 4096]).expect("fits");

            let before = counter("syscw")?;
            (0..100).for_each(|_| log.append(&[2; 4096]).expect("fits"));
            Some(counter("syscw")? - before)
        };
        let is_counted = counter("syscw").is_some();
        assert_eq!(write_calls(FileSystem::InPlace, false), is_counted.then_some(0));
        assert_eq!(write_calls(FileSystem::InPlace, true), is_counted.then_some(100));
        assert_eq!(write_calls(FileSystem::Other, false), is_counted.then_some(100));
    }
}
