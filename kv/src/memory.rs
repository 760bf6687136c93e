//! Tracks the memory usage of the process.
//!
//! As with `maxmemory` in Redis, the limit applies to everything on the heap. It defaults to three
//! quarters of the available memory, which leaves some for the allocator, for the write buffer of
//! the log (up to 8 MiB), and for writing checkpoints.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use raftstore::platform::machine_memory;
use rustix::process::{Resource, getrlimit};
use tikv_jemalloc_ctl::{epoch, stats};

/// It's expensive to find out, so readings are reused for this long.
const READING_MS: u64 = 10;

static READ_AT: AtomicU64 = AtomicU64::new(u64::MAX);
static USED: AtomicU64 = AtomicU64::new(0);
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
        let read = epoch::advance().and_then(|_| stats::allocated::read());
        USED.store(read.map_or(0, |bytes| bytes as u64), Ordering::Relaxed);
    }
    USED.load(Ordering::Relaxed)
}

/// Returns three quarters of the available memory, or `u64::MAX` if that's unknown.
#[must_use]
pub fn default_max() -> u64 {
    let limits = [Resource::Data, Resource::As].map(|resource| getrlimit(resource).current);
    let known = limits.into_iter().chain([machine_memory(), control_group()]).flatten();
    known.min().map_or(u64::MAX, |bytes| bytes / 4 * 3)
}

/// Returns the memory limit of our control group (its parents may have lower ones).
fn control_group() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let limits = groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or(""), fields.next().unwrap_or(""));
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return Vec::new(),
        };
        let group = Path::new(path.trim_start_matches('/'));
        let read = |group: &Path| fs::read_to_string(Path::new(root).join(group).join(file)).ok();
        group.ancestors().filter_map(|group| read(group)?.trim().parse().ok()).collect()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_less_than_the_machine_has() {
        let machine = machine_memory().expect("the system tells");
        assert!((1 << 20..machine).contains(&default_max()));
    }
}
