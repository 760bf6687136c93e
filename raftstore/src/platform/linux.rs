//! The system calls of Linux.
#![allow(unsafe_code, reason = "rustix doesn't wrap all of these calls")]

#[cfg(feature = "tcp")]
mod sockets;

use std::ffi::c_int;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use memmap2::{MmapMut, MmapRaw};
use rustix::event::PollFlags;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, fstatfs};
use rustix::net::{SendFlags, sockopt};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

#[cfg(feature = "tcp")]
pub(crate) use self::sockets::socket_owner;
use super::FileSystem;

/// Sends without waiting, even on a blocking socket, and without `SIGPIPE`.
pub(crate) const SEND_NOW: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);

/// The event of a connection that either side has closed, even if there is unread data.
pub(crate) const CLOSED: PollFlags = PollFlags::RDHUP;

/// Returns the size of the machine's memory in bytes.
#[must_use]
pub fn machine_memory() -> Option<u64> {
    let info = fs::read_to_string("/proc/meminfo").ok()?;
    let line = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Makes all threads share one arena of the C library. Otherwise, glibc reserves 64 MiB of address
/// space for each, even in a program with another allocator. Call this before starting threads.
pub fn share_malloc_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointers, and only sets a number under the allocator's lock.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Returns how far this process can raise its limit on open files.
#[must_use]
pub fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).maximum
}

/// Returns whether this process ignores a signal, e.g. because of `nohup`.
#[must_use]
pub fn is_ignored(signal: c_int) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

/// Returns the time since boot, including any suspension of the machine.
pub(crate) fn boot_time() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec.cast_unsigned(), now.tv_nsec as u32)
}

/// Makes a connection fail, without a signal, if the peer acknowledges nothing for `timeout`.
pub(crate) fn give_up_after(socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    Ok(sockopt::set_tcp_user_timeout(socket, timeout.as_millis().min(i32::MAX as u128) as u32)?)
}

/// Opens a file past the page cache, with further flags of `open(2)`.
pub(crate) fn open_direct(path: &Path, flags: c_int) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT | flags).open(path)
}

/// Makes what was written to a range of the file's mapping durable. This is `fdatasync` for only
/// that range: it flushes the drive's cache, and reports the file's write errors.
pub(crate) fn sync_mapped(_: &File, map: &MmapRaw, range: Range<usize>) -> io::Result<()> {
    map.flush_range(range.start, range.len())
}

/// Passes a range of a file to the device without waiting. This makes nothing durable.
pub(crate) fn start_writing(file: &File, range: Range<usize>) -> io::Result<()> {
    let (start, len) = (range.start as i64, range.len() as i64);
    // With a flag that waits, this call would consume a write error that the sync must report.
    let flags = libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: the borrow keeps the file open, and the call takes no pointers.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), start, len, flags) } == 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    // Some sandboxes lack the call. It has done nothing then, and the sync writes the range.
    let is_missing = matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM));
    if is_missing { Ok(()) } else { Err(error) }
}

/// Gets a range of the file's mapping ready to be overwritten, and returns up to which offset that
/// has worked. The range may lose its contents.
pub(crate) fn prepare(file: &File, map: &MmapRaw, range: Range<usize>) -> usize {
    // A single call for several pages would put them into one folio.
    static PAGE: [u8; 4096] = [0; 4096];
    let mut pages = range.clone().step_by(PAGE.len());
    let end = pages.find(|&at| file.write_all_at(&PAGE, at as u64).is_err()).unwrap_or(range.end);

    // If this fails, as it does before Linux 5.14, each page takes a fault when it is first used.
    let _ = map.advise_range(memmap2::Advice::PopulateWrite, range.start, end - range.start);
    end
}

/// Reads a range of a mapping into memory, and returns false if an access would raise SIGBUS. Before
/// Linux 5.14, this does nothing.
pub(crate) fn populate(map: &MmapRaw, range: Range<usize>) -> bool {
    let read = map.advise_range(memmap2::Advice::PopulateRead, range.start, range.len());
    !read.is_err_and(|error| error.raw_os_error() == Some(libc::EFAULT))
}

/// Returns whether a page starts at this offset of a file's mapping, and is in the page cache.
pub(crate) fn is_cached(map: &MmapRaw, offset: usize) -> bool {
    let page = map.as_mut_ptr().wrapping_add(offset).cast();
    let mut state = 0;
    // SAFETY: the call checks the address, and writes one byte for the one page to `state`.
    let status = unsafe { libc::mincore(page, 1, &raw mut state) };
    status == 0 && state & 1 == 1
}

/// Asks for huge pages. If they are unavailable, the memory gets ordinary ones.
pub(crate) fn prefer_huge_pages(map: &MmapMut) {
    let _ = map.advise(memmap2::Advice::HugePage);
}

/// Asks the kernel to drop a range of a file from the page cache.
pub(crate) fn evict(file: &File, range: Range<usize>) {
    let len = NonZeroU64::new(range.len() as u64);
    let _ = fadvise(file, range.start as u64, len, Advice::DontNeed);
}

/// Gives a file blocks of its own if it shares them with a copy. A failure says nothing: most file
/// systems never share blocks, and on a full disk, XFS also refuses this for a file that shares none.
pub(crate) fn unshare(file: &File, len: u64) {
    let _ = fallocate(file, FallocateFlags::UNSHARE_RANGE, 0, len);
}

impl FileSystem {
    pub(crate) fn of_file(file: &File) -> io::Result<FileSystem> {
        Ok(FileSystem::by_number(fstatfs(file)?.f_type as u32))
    }

    /// The numbers are those of `statfs(2)`, or of the file system's own sources.
    fn by_number(number: u32) -> FileSystem {
        match number {
            // ext2 to ext4.
            0xef53 => FileSystem::InPlace,
            // XFS, F2FS, JFS, FAT and exFAT.
            0x5846_5342 | 0xf2f5_2010 | 0x3153_464a | 0x4d44 | 0x2011_bab0 => FileSystem::Other,
            // tmpfs, ramfs and hugetlbfs.
            0x0102_1994 | 0x8584_58f6 | 0x9584_58f6 => FileSystem::Memory,
            // Btrfs, ZFS, Bcachefs and NILFS.
            0x9123_683e | 0x2fc1_2fc1 | 0xca45_1a4e | 0x3434 => FileSystem::CopyOnWrite,
            // NFS, three versions of SMB, and NCP.
            0x6969 | 0x517b | 0xff53_4d42 | 0xfe53_4d42 | 0x564c => FileSystem::Remote,
            // Ceph, 9P, two clients of AFS, and Coda.
            0x00c3_6400 | 0x0102_1997 | 0x5346_414f | 0x6b41_4653 | 0x7375_7245 => {
                FileSystem::Remote
            }
            // Lustre, GPFS, BeeGFS and PanFS.
            0x0bd0_0bd0 | 0x4750_4653 | 0x1983_0326 | 0xaad7_aaea => FileSystem::Remote,
            // OrangeFS, WekaFS, IBRIX and StorNext.
            0x2003_0528 | 0x1803_1977 | 0x0131_11a8 | 0xbeef_dead => FileSystem::Remote,
            // GFS2, OCFS2, ACFS and VxFS.
            0x0116_1970 | 0x7461_636f | 0x6163_6673 | 0xa501_fcf5 => FileSystem::Remote,
            // The shared folders of VirtualBox, VMware and Parallels.
            0x786f_4256 | 0xbacb_acbc | 0x7c7c_6673 => FileSystem::Remote,
            // overlayfs, aufs, FUSE (which includes virtiofs) and eCryptfs.
            0x794c_7630 | 0x6175_6673 | 0x6573_5546 | 0xf15f => FileSystem::Layered,
            _ => FileSystem::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_file_systems_are_recognized() {
        for (name, number, is_weak, is_mapped) in [
            ("ext4", libc::EXT4_SUPER_MAGIC as u32, false, true),
            ("XFS", u32::from_be_bytes(*b"XFSB"), false, true),
            ("tmpfs", libc::TMPFS_MAGIC as u32, true, true),
            ("ramfs", 0x8584_58f6, true, true),
            ("Btrfs", libc::BTRFS_SUPER_MAGIC as u32, true, false),
            ("NFS", libc::NFS_SUPER_MAGIC as u32, true, false),
            ("OCFS2", libc::OCFS2_SUPER_MAGIC as u32, true, false),
            ("Lustre", 0x0bd0_0bd0, true, false),
            ("GPFS", u32::from_be_bytes(*b"GPFS"), true, false),
            ("overlayfs", libc::OVERLAYFS_SUPER_MAGIC as u32, false, false),
            ("FUSE", libc::FUSE_SUPER_MAGIC as u32, false, false),
            ("an unknown one", 1, false, false),
        ] {
            let kind = FileSystem::by_number(number);
            assert_eq!(kind.weakness().is_some(), is_weak, "{name}");
            assert_eq!(kind.mapping_hazard().is_none(), is_mapped, "{name}");
        }
    }

    #[test]
    fn statfs_returns_the_number_of_tmpfs() {
        let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
        if crate::testing::require(mounts.contains(" /dev/shm tmpfs "), "a tmpfs at /dev/shm") {
            let found = FileSystem::of(Path::new("/dev/shm")).expect("it is mounted");
            assert_eq!(found, FileSystem::Memory);
        }
    }
}
