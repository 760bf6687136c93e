//! What differs between Linux and macOS. Both files have the same items.
//!
//! | | Linux | macOS |
//! |---|---|---|
//! | `File::sync_data`, `sync_all` | `fdatasync`, `fsync` | `F_FULLFSYNC`, which flushes the drive's cache |
//! | syncing a mapping | `msync` | `msync`, then `F_FULLFSYNC` |
//! | preparing pages of a mapping | zeros, then `MADV_POPULATE_WRITE` | `F_RDADVISE` |
//! | direct writes | `O_DIRECT` | none, so the log uses the written route |
//! | a clock that counts sleep | `CLOCK_BOOTTIME` | `CLOCK_MONOTONIC_RAW` |
//! | giving up on a peer | `TCP_USER_TIMEOUT` | `TCP_RXT_CONNDROPTIME` |
//! | the owner of a socket | `sock_diag` | none |
//!
//! Always sync through the standard library: on macOS, `fsync` and `O_DSYNC` leave the data in the
//! drive's cache. The public items only exist for `kv`.
//!
//! WebAssembly only runs simulated stores, for the lab's page. It has no real disks.
#![cfg_attr(not(feature = "tcp"), allow(dead_code, reason = "some items are for sockets"))]

#[cfg(not(any(target_os = "linux", target_os = "macos", target_os = "wasi")))]
compile_error!(
    "raftkv needs Linux or macOS. On Windows, build it inside WSL 2 (`wsl --install`). \
     Only the crate `raft` builds everywhere: `cargo test -p raft`."
);

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(test)]
mod tests;
#[cfg(target_os = "wasi")]
mod wasi;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;
#[cfg(target_os = "wasi")]
pub use wasi::*;

/// A longer timeout is cut to this, so that its deadline can't overflow.
pub const FOREVER: std::time::Duration = std::time::Duration::from_hours(365 * 24);

/// Returns the CPU time that the calling thread has used.
#[cfg(unix)]
#[must_use]
pub fn thread_time() -> std::time::Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    std::time::Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec as u32)
}

/// The kinds of file systems that the log tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    /// Overwriting a block never needs space.
    InPlace,
    /// Overwriting a block needs space.
    CopyOnWrite,
    /// A network or cluster file system.
    Remote,
    /// Nothing survives a restart of the machine.
    Memory,
    /// A layer over another file system, which could be of any kind.
    Layered,
    /// A local one where overwriting a block may need space, e.g. XFS if a copy shares the block.
    Other,
    #[cfg_attr(target_os = "macos", allow(dead_code, reason = "macOS says which ones are local"))]
    Unknown,
}

#[cfg(unix)]
impl FileSystem {
    pub(crate) fn of(path: &std::path::Path) -> std::io::Result<FileSystem> {
        FileSystem::of_file(&std::fs::File::open(path)?)
    }
}
