//! The system calls of macOS 11 and later. `linux.rs` says what each item is for.
#![allow(unsafe_code, reason = "rustix doesn't wrap these calls")]

use std::ffi::{CStr, c_int};
use std::fs::File;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;
use std::time::Duration;
use std::{io, ptr};

use memmap2::{Advice, MmapMut, MmapRaw};
use rustix::event::PollFlags;
use rustix::fs::{fcntl_rdadvise, fstatfs};
use rustix::net::{SendFlags, sockopt};
use rustix::process::{Resource, getrlimit};

use super::FileSystem;

/// From `netinet/tcp.h`: the seconds after which retransmissions end.
const TCP_RXT_CONNDROPTIME: c_int = 0x80;

/// With `MSG_DONTWAIT` alone, `send` still waits for space in the buffer. The kernel's
/// `sosendcheck` looks at this flag instead, which the public headers omit.
const MSG_NBIO: c_int = 0x2_0000;

pub(crate) const SEND_NOW: SendFlags =
    SendFlags::from_bits_retain((libc::MSG_DONTWAIT | MSG_NBIO | libc::MSG_NOSIGNAL) as u32);

/// Unlike Linux, macOS reports a hang-up as soon as the receiving direction has ended.
pub(crate) const CLOSED: PollFlags = PollFlags::HUP;

#[must_use]
pub fn machine_memory() -> Option<u64> {
    sysctl(c"hw.memsize")
}

/// macOS doesn't say who owns a TCP socket.
pub(crate) fn socket_owner(_: SocketAddr, _: Option<SocketAddr>) -> io::Result<Option<u32>> {
    Ok(None)
}

/// Only glibc needs this.
pub fn share_malloc_arena() {}

/// The hard limit is usually infinite, but the kernel has one of its own.
#[must_use]
pub fn open_files_max() -> Option<u64> {
    let limits = [getrlimit(Resource::Nofile).maximum, sysctl(c"kern.maxfilesperproc")];
    limits.into_iter().flatten().min()
}

/// Reads a number of up to 64 bits. All Macs are little-endian.
fn sysctl(name: &CStr) -> Option<u64> {
    let mut value = [0; 8];
    let mut len = value.len();
    let out = value.as_mut_ptr().cast();
    // SAFETY: `name` ends with a NUL, `out` has room for `len` bytes, and no new value is passed.
    let status =
        unsafe { libc::sysctlbyname(name.as_ptr(), out, &raw mut len, ptr::null_mut(), 0) };
    (status == 0).then_some(u64::from_le_bytes(value))
}

#[must_use]
pub fn is_ignored(signal: c_int) -> bool {
    let mut action = libc::sigaction { sa_sigaction: libc::SIG_DFL, sa_mask: 0, sa_flags: 0 };
    // SAFETY: without a new action, the call only writes the current one to `action`.
    let status = unsafe { libc::sigaction(signal, ptr::null(), &raw mut action) };
    status == 0 && action.sa_sigaction == libc::SIG_IGN
}

/// Unlike that of `Instant`, this clock also counts the time asleep.
pub(crate) fn boot_time() -> Duration {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes to `now`.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_RAW, &raw mut now) };
    assert_eq!(status, 0, "every supported macOS has this clock");
    Duration::new(now.tv_sec.cast_unsigned(), now.tv_nsec as u32)
}

pub(crate) fn give_up_after(socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    // The standard library only sets this on the sockets that it creates.
    sockopt::set_socket_nosigpipe(socket, true)?;
    // The timeout doesn't cover keepalives, which are a third of it apart.
    sockopt::set_tcp_keepcnt(socket, 2)?;

    let seconds = timeout.as_secs_f64().ceil() as c_int;
    let value = (&raw const seconds).cast();
    let len = size_of_val(&seconds) as libc::socklen_t;
    // SAFETY: the borrow keeps the socket open, and `value` points to `len` bytes.
    let status = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, TCP_RXT_CONNDROPTIME, value, len)
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// `F_NOCACHE` is no substitute: the direct route needs writes that are durable when they return.
pub(crate) fn open_direct(_: &Path, _: c_int) -> io::Result<File> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "macOS has no O_DIRECT"))
}

/// `msync` passes the pages to the drive, and `F_FULLFSYNC` flushes the drive's cache.
pub(crate) fn sync_mapped(file: &File, map: &MmapRaw, range: Range<usize>) -> io::Result<()> {
    if !range.is_empty() {
        map.flush_range(range.start, range.len())?;
    }
    file.sync_data()
}

/// macOS has no such call, so the sync does all of the writing.
pub(crate) fn start_writing(_: &File, _: Range<usize>) -> io::Result<()> {
    Ok(())
}

/// Only reads the pages. `F_FULLFSYNC` covers the whole file, so it would write any zeros too.
pub(crate) fn prepare(file: &File, _: &MmapRaw, range: Range<usize>) -> usize {
    let _ = fcntl_rdadvise(file, range.start as u64, range.len() as u64);
    range.end
}

pub(crate) fn populate(map: &MmapRaw, range: Range<usize>) -> bool {
    let _ = map.advise_range(Advice::WillNeed, range.start, range.len());
    true
}

/// The log only asks in order to evict the page.
pub(crate) fn is_cached(_: &MmapRaw, _: usize) -> bool {
    false
}

/// macOS has no transparent huge pages.
pub(crate) fn prefer_huge_pages(_: &MmapMut) {}

/// All cached pages have the same size, so the log gains nothing from evicting them.
pub(crate) fn evict(_: &File, _: Range<usize>) {}

/// Only copy-on-write file systems share blocks.
pub(crate) fn unshare(_: &File, _: u64) {}

impl FileSystem {
    pub(crate) fn of_file(file: &File) -> io::Result<FileSystem> {
        let status = fstatfs(file)?;
        let name = status.f_fstypename.map(i8::cast_unsigned);
        let name = CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy();

        Ok(match &*name {
            "apfs" | "zfs" => FileSystem::CopyOnWrite,
            "hfs" => FileSystem::InPlace,
            "tmpfs" => FileSystem::Memory,
            _ if name.contains("fuse") => FileSystem::Layered,
            _ if status.f_flags & libc::MNT_LOCAL as u32 == 0 => FileSystem::Remote,
            _ => FileSystem::Other,
        })
    }
}
