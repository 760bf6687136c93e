//! A minimal log, and how much reaches the disk.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The lower bound of a log: a single file that is only written, with records of a 24-byte header
/// (checksum, length, group, index) and the payload. There's no index and no rotation.
pub struct Floor {
    file: File,
    buf: Vec<u8>,
    at: usize,
    len: usize,
    index: u64,
}

impl Floor {
    pub fn create(path: &Path, len: usize) -> Floor {
        let _ = std::fs::remove_file(path);
        let file = File::create(path).unwrap();
        // The page cache keeps the file in pieces of this size.
        let zeros = [0u8; 4 << 10];
        for at in (0..len).step_by(zeros.len()) {
            file.write_all_at(&zeros, at as u64).unwrap();
        }
        file.sync_all().unwrap();
        Floor { file, buf: Vec::new(), at: 0, len, index: 0 }
    }

    pub fn stage(&mut self, group: u64, payload: &[u8]) {
        self.index += 1;
        let start = self.buf.len();
        self.buf.extend_from_slice(&[0; 4]);
        self.buf.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        self.buf.extend_from_slice(&group.to_le_bytes());
        self.buf.extend_from_slice(&self.index.to_le_bytes());
        self.buf.extend_from_slice(payload);
        let sum = crc32c::crc32c(&self.buf[start + 4..]);
        self.buf[start..start + 4].copy_from_slice(&sum.to_le_bytes());
    }

    pub fn sync(&mut self) {
        if self.at + self.buf.len() > self.len {
            self.at = 0;
        }
        self.file.write_all_at(&self.buf, self.at as u64).unwrap();
        self.file.sync_data().unwrap();
        self.at += self.buf.len();
        self.buf.clear();
    }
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
