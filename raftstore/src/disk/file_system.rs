//! What the log can rely on, by the kind of file system.

pub(super) use crate::platform::FileSystem;

impl FileSystem {
    /// Returns a warning if this file system isn't a good choice for the log.
    pub(crate) fn weakness(self) -> Option<&'static str> {
        match self {
            FileSystem::CopyOnWrite => Some(
                "this is a copy-on-write file system, so space cannot be reserved for the log. If \
                 the disk is full, the store will stop instead of rejecting writes",
            ),
            FileSystem::Remote => Some(
                "this is a network or cluster file system. Acknowledged writes may be lost if its \
                 server crashes, and a second store on another machine could use the same directory",
            ),
            FileSystem::Memory => Some(
                "this file system is in memory, so a sync keeps nothing. All of this store's data \
                 will be lost when the machine restarts",
            ),
            FileSystem::InPlace | FileSystem::Layered | FileSystem::Other | FileSystem::Unknown => {
                None
            }
        }
    }

    /// Returns why the log must not be written through a mapping here.
    pub(crate) fn mapping_hazard(self) -> Option<&'static str> {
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
            FileSystem::Unknown => {
                Some("on an unknown file system, a full disk or a failure could cause a bus error")
            }
            FileSystem::InPlace | FileSystem::Memory | FileSystem::Other => None,
        }
    }
}
