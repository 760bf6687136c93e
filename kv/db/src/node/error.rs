//! Why a store doesn't start.

use std::io;
use std::path::PathBuf;

use raftstore::StoreId;
use raftstore::disk::{ALLOW_MEMORY_FS, InMemory};
use raftstore::identity::IdentityError;
use raftstore::node::NodeStartError;
use raftstore::start;
use raftstore::wal::WalError;

use crate::machine::OpenError;

/// Why a store hasn't started. Its data is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KvStartError {
    #[error("{}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Identity { path: PathBuf, source: IdentityError },
    #[error("{}: {source}", path.display())]
    Log { path: PathBuf, source: WalError },
    #[error("{}: {source}", path.display())]
    Checkpoint { path: PathBuf, source: OpenError },
    #[error("{}: the recovery was interrupted. Run `raftkv recover` again", .path.display())]
    HalfRecovered { path: PathBuf },
    #[error("store {store}: {source}")]
    Node { store: StoreId, source: NodeStartError },
    #[error("store {store}: {source}")]
    Server { store: StoreId, source: io::Error },
    #[error(
        "{}: the file `store` and the data belong to different clusters, as happens if a file from before \
         `raftkv recover` is put back. A recovery can't be undone", .path.display()
    )]
    OtherFounders { path: PathBuf },
    #[error(
        "{0}. If the data may be lost, set `node.allow_memory_fs` in `NodeOptions`, or {ALLOW_MEMORY_FS}=1"
    )]
    InMemory(InMemory),
    #[error(
        "{} does not contain a store, and there is no other founder that could notice a loss. If this store has run \
         before, mount its disk. To create a new, empty cluster, set `NodeOptions::founds_alone` for one start",
        .path.display()
    )]
    LoneFounder { path: PathBuf },
}

impl KvStartError {
    /// Returns true if data is missing or damaged, so restarting the store won't help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            KvStartError::Directory { .. }
            | KvStartError::HalfRecovered { .. }
            | KvStartError::InMemory(_)
            | KvStartError::LoneFounder { .. }
            | KvStartError::Server { .. } => false,
            KvStartError::OtherFounders { .. } => true,
            KvStartError::Identity { source, .. } => {
                use IdentityError::{Damaged, Diverged, GivenUp, Wiped};
                matches!(source, Damaged(_) | Diverged(_) | GivenUp(_) | Wiped(_))
            }
            KvStartError::Log { source, .. } => {
                matches!(
                    source,
                    WalError::Corrupt { .. } | WalError::Gap { .. } | WalError::Lost { .. }
                )
            }
            KvStartError::Checkpoint { source, .. } => {
                matches!(source, OpenError::Damaged { .. } | OpenError::Gap { .. })
            }
            KvStartError::Node { source, .. } => match source {
                NodeStartError::Store(source) => !matches!(
                    source,
                    start::StartError::NotAMember(_) | start::StartError::TooOld { .. }
                ),
                _ => false,
            },
        }
    }
}
