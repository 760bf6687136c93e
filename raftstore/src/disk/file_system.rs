//! What the log can rely on, by the kind of file system.

use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::fstatfs;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileSystem {
    /// Overwriting a block never needs space.
    InPlace,
    /// Overwriting a block needs space.
    CopyOnWrite,
    Remote,
    /// A layer over another file system, which could be of any kind.
    Layered,
    /// Overwriting a block may need space, e.g. on XFS if a copy of the file shares it.
    Other,
}

impl FileSystem {
    pub(super) fn of(path: &Path) -> io::Result<FileSystem> {
        Ok(FileSystem::by_number(fstatfs(fs::File::open(path)?)?.f_type as u32))
    }

    /// See `statfs(2)` for the numbers.
    fn by_number(number: u32) -> FileSystem {
        match number {
            // ext2 to ext4, and tmpfs.
            0xef53 | 0x0102_1994 => FileSystem::InPlace,
            // Btrfs, ZFS, Bcachefs and NILFS.
            0x9123_683e | 0x2fc1_2fc1 | 0xca45_1a4e | 0x3434 => FileSystem::CopyOnWrite,
            // NFS and three versions of SMB.
            0x6969 | 0x517b | 0xff53_4d42 | 0xfe53_4d42 => FileSystem::Remote,
            // Ceph, 9P and AFS.
            0x00c3_6400 | 0x0102_1997 | 0x5346_414f => FileSystem::Remote,
            // overlayfs, FUSE and eCryptfs.
            0x794c_7630 | 0x6573_5546 | 0xf15f => FileSystem::Layered,
            _ => FileSystem::Other,
        }
    }

    /// Returns a warning if this file system isn't a good choice for the log.
    pub(super) fn weakness(self) -> Option<&'static str> {
        match self {
            FileSystem::CopyOnWrite => Some(
                "this is a copy-on-write file system, so space cannot be reserved for the log. If \
                 the disk is full, the store will stop instead of rejecting writes",
            ),
            FileSystem::Remote => Some(
                "this is a network file system. Acknowledged writes may be lost if its server \
                 crashes, and a second store on another machine could use the same directory",
            ),
            FileSystem::InPlace | FileSystem::Layered | FileSystem::Other => None,
        }
    }

    /// Returns why the log must not be written through a mapping here.
    pub(super) fn mapping_hazard(self) -> Option<&'static str> {
        match self {
            FileSystem::CopyOnWrite => {
                Some("on a copy-on-write file system, a full disk would cause a bus error")
            }
            FileSystem::Remote => {
                Some("on a network file system, a failure of its server would cause a bus error")
            }
            FileSystem::Layered => {
                Some("on an overlay or FUSE file system, a full disk could cause a bus error")
            }
            FileSystem::InPlace | FileSystem::Other => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_file_systems_are_recognized() {
        // ext4, XFS, Btrfs, NFS and overlayfs.
        let kinds =
            [0xef53, 0x5846_5342, 0x9123_683e, 0x6969, 0x794c_7630].map(FileSystem::by_number);
        assert_eq!(kinds.map(|kind| kind.weakness().is_some()), [false, false, true, true, false]);
        let is_mapped = kinds.map(|kind| kind.mapping_hazard().is_none());
        assert_eq!(is_mapped, [true, true, false, false, false]);
    }

    #[test]
    fn statfs_returns_the_number_of_tmpfs() {
        let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
        if mounts.lines().any(|line| line.contains(" /dev/shm tmpfs ")) {
            let found = FileSystem::of(Path::new("/dev/shm")).expect("it is mounted");
            assert_eq!(found, FileSystem::InPlace);
        }
    }
}
