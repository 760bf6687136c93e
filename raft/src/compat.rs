//! The names of release 5934fe6, so that its programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.
//!
//! # Porting from early 0.1.0
//!
//! Programs that use these items have to change:
//!
//! | old | write instead |
//! |---|---|
//! | `Config::lazy_commit`, `skip_commit_broadcast` | `Config::lazy_commits` |
//! | `RawNode::set_check_quorum`, `set_inflight_max` | set `Config::check_quorum` and `inflight_max` when creating the node |
//! | `RawNode::set_priorities` | transfer the leadership to the preferred server |
//! | `RawNode::set_commit_groups`, `GroupId` | no replacement: a majority commits |
//! | `request_snapshot`, `Storage::snapshot_reaching`, `SnapshotRequestError`, `SnapshotWanted`, `Flow::Requested` | no replacement: the leader decides when to send a snapshot |
//! | the field `paused` of `Flow` | `Progress::paused` |
//! | `ProgressMap::len`, `is_empty`, `iter_mut` | `iter` |

pub(crate) mod root {
    pub mod conf_change {
        pub use crate::{ConfChange, ConfChangeKind, ConfChangeSingle, Transition};
    }

    pub mod status {
        pub use crate::Status;
    }
}
