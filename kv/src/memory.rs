//! Tracks the memory usage of the process.
//!
//! As with `maxmemory` in Redis, the limit applies to everything on the heap. It defaults to three
//! quarters of the available memory, which leaves some for the allocator, for the write buffer of
//! the log (up to 8 MiB), and for writing checkpoints.
//!
//! `ulimit -v` and `-d` count what is reserved, whether or not it is in use, and an allocation
//! beyond them ends the process. They leave much less for the heap.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Instant;

use kv_db::heap::Heap;
use kv_db::node::script_stacks_bytes;
use raftstore::platform::machine_memory;
use rustix::process::{Resource, getrlimit};
use tikv_jemalloc_ctl::{epoch, stats};

/// It's expensive to find out, so readings are reused for this long.
const READING_MS: u64 = 10;

/// Freed pages are soon used again, so a process at its limit may keep this fraction of it in them.
const FREED_PAGES: u64 = 16;

/// The lowest limit. Even an empty store uses a few megabytes.
pub(crate) const MEMORY_LEAST: u64 = 16 << 20;

/// What a store reserves for its buffers, and for the stacks of threads that run no scripts.
const THREADS_BYTES: u64 = 64 << 20;

/// For the copies of large values that commands and scripts build before the memory limit can
/// refuse them. These don't shrink with the limit.
const WRITES_BYTES: u64 = 128 << 20;

/// What a store maps even with little data: the program, and a few segments of the log.
const FILES_BYTES: u64 = 160 << 20;

static READ_AT: AtomicU64 = AtomicU64::new(u64::MAX);
static USED: AtomicU64 = AtomicU64::new(0);
static GAPS: AtomicU64 = AtomicU64::new(0);
/// The bitwise or of all readings of the bytes in active pages.
static ACTIVE_BITS: AtomicUsize = AtomicUsize::new(0);
static MAX: AtomicU64 = AtomicU64::new(u64::MAX);
static PURGE: OnceLock<fn()> = OnceLock::new();
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the number of allocated bytes, which may be up to 10 ms old. We need jemalloc for this;
/// without it, the result is always 0, which disables the limit.
#[must_use]
pub fn used() -> u64 {
    let now = u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX);
    let last = READ_AT.load(Ordering::Relaxed);
    let is_stale = last == u64::MAX || now >= last + READING_MS;
    if is_stale && READ_AT.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    {
        refresh();
    }
    USED.load(Ordering::Relaxed)
}

/// Returns the free bytes in the allocator's partly used pages, as of the last reading.
pub(crate) fn gaps() -> u64 {
    GAPS.load(Ordering::Relaxed)
}

/// Returns the size of jemalloc's pages, which is 64 KiB on ARM Linux whatever the kernel's is. Reading
/// that setting takes unsafe code, but it is also the largest power of two that divides all readings.
fn page_bytes() -> usize {
    let bits = ACTIVE_BITS.load(Ordering::Relaxed);
    bits & bits.wrapping_neg()
}

/// Takes a new reading for [`used`] and [`gaps`].
pub(crate) fn refresh() {
    let read =
        epoch::advance().and_then(|_| Ok((stats::allocated::read()?, stats::active::read()?)));
    let (used, active) = read.unwrap_or_default();
    USED.store(used as u64, Ordering::Relaxed);
    GAPS.store(active.saturating_sub(used) as u64, Ordering::Relaxed);
    ACTIVE_BITS.fetch_or(active, Ordering::Relaxed);

    // jemalloc returns freed pages ten times per second. In that time, values that grow can leave
    // more of them behind than the extra third has room for.
    let (max, resident) = (MAX.load(Ordering::Relaxed), stats::resident::read().unwrap_or(0));
    let freed = resident.saturating_sub(active + stats::metadata::read().unwrap_or(0));
    if resident as u64 > max && freed as u64 > max / FREED_PAGES {
        PURGE.get().inspect(|purge| purge());
    }
}

/// Takes a function that returns all freed pages to the system. That needs unsafe code.
pub fn set_purge(purge: fn()) {
    PURGE.get_or_init(|| purge);
}

/// Sets the limit beyond which freed pages go back to the system at the next reading.
pub fn keep_within(max: u64) {
    MAX.store(max, Ordering::Relaxed);
}

/// Returns the heap that all stores of this process share.
pub(crate) fn heap() -> Arc<Heap> {
    static HEAP: LazyLock<Arc<Heap>> = LazyLock::new(|| Arc::new(Heap::new(gaps, page_bytes)));
    Arc::clone(&HEAP)
}

/// Returns three quarters of the available memory, or `u64::MAX` if that's unknown. Under
/// `ulimit -v` or `-d`, it is at most what they leave for one store.
#[must_use]
pub fn default_max() -> u64 {
    let known = [machine_memory(), control_group()].into_iter().flatten();
    let allowed = ProcessLimit::tightest(1).map(|limit| limit.heap_bytes().max(MEMORY_LEAST));
    known.map(|bytes| bytes / 4 * 3).chain(allowed).min().unwrap_or(u64::MAX)
}

/// A limit on the address space that the process may reserve.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProcessLimit {
    /// The command that sets it.
    pub(crate) name: &'static str,
    pub(crate) bytes: u64,
    /// What the stores need regardless of their data.
    fixed_bytes: u64,
    /// How many bytes they may reserve for each byte of the memory limit.
    factor: u64,
}

impl ProcessLimit {
    /// Returns the limit that leaves the least heap to this many stores in one process.
    pub(crate) fn tightest(stores: usize) -> Option<ProcessLimit> {
        // The heap exceeds its limit at times, has gaps, and grows in large steps. The mapped log
        // can take twice the size of the data on top.
        let kinds =
            [(Resource::Data, "ulimit -d", 0, 2), (Resource::As, "ulimit -v", FILES_BYTES, 4)];
        let limits = kinds.into_iter().filter_map(|(resource, name, files_bytes, factor)| {
            let fixed_bytes = stores as u64
                * (script_stacks_bytes() + THREADS_BYTES + WRITES_BYTES + files_bytes);
            Some(ProcessLimit { name, bytes: getrlimit(resource).current?, fixed_bytes, factor })
        });
        limits.min_by_key(ProcessLimit::heap_bytes)
    }

    /// Returns the highest memory limit that fits.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.fixed_bytes) / self.factor
    }

    /// Returns how high this limit must be for the stores to start.
    pub(crate) fn bytes_min(&self) -> u64 {
        self.fixed_bytes + MEMORY_LEAST * self.factor
    }
}

/// Returns the memory limit of our control group (its parents may have lower ones).
fn control_group() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_limit(&groups, Path::new("/sys/fs/cgroup"))
}

/// Above `memory.high`, the kernel doesn't end a process, but all but stops it.
fn lowest_limit(groups: &str, mount: &Path) -> Option<u64> {
    let limits = groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or(""), fields.next().unwrap_or(""));
        let (root, files): (_, &[_]) = match controllers {
            "" => (mount.to_owned(), &["memory.max", "memory.high"]),
            "memory" => (mount.join("memory"), &["memory.limit_in_bytes"]),
            _ => return Vec::new(),
        };
        let group = Path::new(path.trim_start_matches('/'));
        let paths = group.ancestors().flat_map(|group| files.iter().map(|file| group.join(file)));
        paths
            .filter_map(|path| fs::read_to_string(root.join(path)).ok()?.trim().parse().ok())
            .collect()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_counts() {
        let mount = tempfile::tempdir().unwrap();
        fs::create_dir_all(mount.path().join("a/b")).unwrap();
        for (file, content, lowest) in [
            ("a/b/memory.high", "max\n", None),
            ("a/b/memory.max", "900\n", Some(900)),
            ("a/b/memory.high", "800\n", Some(800)),
            ("a/memory.high", "700\n", Some(700)),
            ("memory.max", "600\n", Some(600)),
        ] {
            fs::write(mount.path().join(file), content).unwrap();
            assert_eq!(lowest_limit("0::/a/b\n", mount.path()), lowest, "{file}");
        }
    }

    #[test]
    fn the_default_is_less_than_the_machine_has() {
        let machine = machine_memory().expect("the system tells");
        assert!((1 << 20..machine).contains(&default_max()));
    }
}
