//! Tells memory from a disk. In a tmpfs, a sync does nothing, so its figures say nothing of a disk.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;

use crate::measure::rig::disks::Disks;

/// What a table or a chart says in place of a disk.
pub(crate) const IN_MEMORY: &str = "files in memory, NOT SYNCED to a disk";

/// Returns whether any of these disks should be a real one, but is memory. The shared disk is that
/// of `dir`.
#[must_use]
pub fn are_in_memory(disks: &Disks, dir: &Path) -> bool {
    !matches!(disks, Disks::Model(_)) && disks.parents(dir).iter().any(|dir| is_in_memory(dir))
}

/// Returns whether an existing directory is in a tmpfs, a ramfs or a hugetlbfs of Linux.
pub(crate) fn is_in_memory(dir: &Path) -> bool {
    let numbers: [u32; 3] = [0x0102_1994, 0x8584_58f6, 0x9584_58f6];
    #[allow(clippy::unnecessary_cast, reason = "the type depends on the system")]
    rustix::fs::statfs(dir).is_ok_and(|stat| numbers.contains(&(stat.f_type as u32)))
}

/// Warns if a directory that stands for a disk is in memory, once for each file system.
pub(crate) fn warn_if_in_memory(dir: &Path) {
    static WARNED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
    if is_in_memory(dir)
        && let Ok(metadata) = dir.metadata()
        && WARNED.lock().expect("no holder panics").insert(metadata.dev())
    {
        eprintln!(
            "warning: {} is in memory (a tmpfs or the like), where a sync does nothing. These are \
             not the figures of a disk",
            dir.display()
        );
    }
}
