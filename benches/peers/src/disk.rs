//! Files for a minimal log, and how much reaches the disk.

use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// A shared, writable map of an entire file.
pub struct Map {
    at: *mut u8,
    pub len: usize,
}
// SAFETY: the map is plain memory, valid for as long as the value lives.
unsafe impl Send for Map {}

impl Map {
    pub fn new(f: &File, len: usize, populate: bool) -> Map {
        let flags = libc::MAP_SHARED | if populate { libc::MAP_POPULATE } else { 0 };
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a fresh map of an open file; the result is checked.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), len, access, flags, f.as_raw_fd(), 0) };
        assert_ne!(at, libc::MAP_FAILED);
        Map { at: at.cast(), len }
    }
    pub fn slice(&mut self) -> &mut [u8] {
        // SAFETY: `at` is a live map of `len` bytes, borrowed for as long as self is.
        unsafe { std::slice::from_raw_parts_mut(self.at, self.len) }
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: mapped by `new`, unmapped once.
        unsafe { libc::munmap(self.at.cast(), self.len) };
    }
}

/// How to fill a file with zeros. The page cache keeps it in pieces of that size.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Space {
    /// With calls of 1 MiB.
    Zeroed,
    /// With calls of 4 KiB.
    ZeroedSmall,
}

pub fn make_file(path: &Path, space: Space, len: usize, flags: i32) -> File {
    let _ = std::fs::remove_file(path);
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    let f = options.clone().create(true).open(path).unwrap();
    let step = if space == Space::Zeroed { 1 << 20 } else { 4 << 10 };
    let zeros = vec![0u8; step];
    for i in 0..len.div_ceil(step) {
        f.write_all_at(&zeros, (i * step) as u64).unwrap();
    }
    f.sync_all().unwrap();
    options.custom_flags(flags).open(path).unwrap()
}

pub fn fdatasync(f: &File) {
    // SAFETY: an open file.
    assert_eq!(unsafe { libc::fdatasync(f.as_raw_fd()) }, 0);
}

/// Writes all dirty pages of the file system that has `dir`, so that no measurement pays for them.
pub fn settle(dir: &Path) {
    let dir = File::open(dir).unwrap();
    // SAFETY: an open file.
    assert_eq!(unsafe { libc::syncfs(dir.as_raw_fd()) }, 0);
}

/// Returns the number of bytes written to all disks so far, not counting partitions.
pub fn device_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/diskstats").unwrap();
    let rows = text.lines().map(|l| l.split_whitespace().collect::<Vec<_>>());
    rows.filter(|r| Path::new("/sys/block").join(r[2]).exists() && !r[2].starts_with("zram"))
        .map(|r| r[9].parse::<u64>().unwrap() * 512)
        .sum()
}
