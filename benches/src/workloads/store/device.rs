//! Disk statistics.

use std::path::Path;
use std::time::Duration;

/// Returns the number of bytes written to all disks since boot, or 0 if the kernel
/// doesn't report it.
#[must_use]
pub fn bytes_written() -> u64 {
    const SECTOR: u64 = 512;
    let text = std::fs::read_to_string("/proc/diskstats").unwrap_or_default();
    let rows = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let is_disk =
        |name: &str| Path::new("/sys/block").join(name).exists() && !name.starts_with("zram");
    let disks = rows.filter(|row| row.len() > 9 && is_disk(row[2]));
    disks.filter_map(|row| row[9].parse::<u64>().ok()).sum::<u64>() * SECTOR
}

/// Waits until nothing is written to a disk for a moment, but at most for two seconds.
pub(super) fn wait_until_idle() {
    for _ in 0..40 {
        let before = bytes_written();
        std::thread::sleep(Duration::from_millis(50));
        if bytes_written() == before {
            return;
        }
    }
}
