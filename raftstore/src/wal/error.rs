use std::io;

use raft::{Index, LogId, StorageError};

use crate::codec::CodecError;
use crate::ids::{ClusterId, Identity, RegionId, StoreId};

use super::Lsn;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// Durable data was modified. The store must not start, because it might break the promises it
    /// has made to its peers (W4).
    #[error("{file}: damaged at offset {offset}: {reason}")]
    Corrupt { file: String, offset: u64, reason: Damage },
    /// A file is missing, along with its entries.
    #[error("the log of region {region} is missing entries, starting at {from}")]
    Gap {
        region: RegionId,
        /// The first missing entry.
        from: Index,
    },
    /// The end of the log is missing (or even all of it).
    #[error(
        "the end of the log is missing: it must contain record {reached}. Restore the missing wal-* files"
    )]
    Lost {
        /// The log has certainly contained this record.
        reached: Lsn,
    },
    #[error(
        "{file}: the log has format {found}, but this program only supports format {known}. \
         Use the version that created it, or an empty directory"
    )]
    Version { file: String, found: u32, known: u32 },
    #[error("{file} belongs to store {store} of cluster {cluster}")]
    Foreign { file: String, store: StoreId, cluster: ClusterId },
    /// Another [`Wal`](super::Wal) is open there, or another process has locked the directory.
    #[error("the log's directory is in use by {owner}")]
    #[non_exhaustive]
    InUse { owner: String },
    /// After an error in [`Wal::append`](super::Wal::append) or [`Wal::sync`](super::Wal::sync),
    /// nothing more can be written to the log.
    #[error("{}: {doing}: {source}", if file.is_empty() { "the data directory" } else { file })]
    Io {
        /// Empty for the directory itself.
        file: String,
        doing: &'static str,
        source: io::Error,
    },
    /// Nothing was written, and it's fine to try again.
    #[error("the disk is full: no space for a log segment of {bytes} bytes")]
    Full { bytes: u64 },
    /// An earlier error has left the log in an unknown state, so the store must be restarted.
    #[error("the log cannot be written due to an earlier error")]
    Poisoned,
    /// Nothing was written.
    #[error("{what} has {bytes} bytes, but the limit of the log is {max}")]
    TooLarge {
        /// Either an entry or the entire batch.
        what: &'static str,
        bytes: u64,
        max: u64,
    },
    #[error("entries of the log cannot be read: {0}")]
    Read(#[from] LogReadError),
    /// The batch is invalid or would leave a gap in the log, so nothing was written.
    #[error("region {region}: {problem} (at {at})")]
    Refused { region: RegionId, problem: &'static str, at: LogId },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    #[error("the file is truncated")]
    Short,
    #[error("invalid segment header")]
    Header,
    /// The header belongs to another segment.
    #[error("unexpected header of segment {found}")]
    Misplaced { found: u64 },
    /// The previous segment ends differently.
    #[error("does not continue the previous segment")]
    Chain,
    #[error("segment {missing} is missing")]
    Missing { missing: u64 },
    #[error("not a record")]
    NoRecord,
    #[error("wrong checksum of a record header")]
    RecordHeader,
    /// The record has the wrong number.
    #[error("record out of order")]
    Order,
    #[error("wrong checksum of a record")]
    Checksum,
    /// The checksums match, but the payload makes no sense.
    #[error("invalid record: {0}")]
    Undecodable(CodecError),
    /// Only format 1 splits batches into parts.
    #[error("the parts of a batch do not fit together")]
    Batch,
    /// The segment still has the mark of [`Disk::restore`](crate::disk::Disk::restore).
    #[error("this stands for a segment that was deleted, moved or replaced while the store ran")]
    NotRestored,
    #[error(
        "this segment also exists with the ending .log, so two copies of the directory were mixed"
    )]
    Duplicate,
    #[error("the disk cannot read this part of the file")]
    Unreadable,
}

impl WalError {
    pub(crate) fn io(doing: &'static str, file: &str, source: io::Error) -> WalError {
        WalError::Io { file: file.to_owned(), doing, source }
    }

    /// Checks that the end of the log isn't missing.
    pub(super) fn check_end(identity: &Identity, last: Option<Lsn>) -> Result<(), WalError> {
        match identity.reached {
            Some(reached) if last.is_none_or(|last| last < reached) => {
                Err(WalError::Lost { reached })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn corrupt(file: &str, offset: u64, reason: Damage) -> WalError {
        WalError::Corrupt { file: file.to_owned(), offset, reason }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LogReadError {
    #[error("the log starts after {compacted}")]
    Compacted {
        /// The log was truncated up to here.
        compacted: LogId,
    },
    #[error("the log ends at {last}")]
    Unavailable { last: Index },
    #[error("no log of region {0}")]
    Unknown(RegionId),
    /// The disk or another program has changed the record at this offset.
    #[error("segment wal-{segment:010}.*, offset {offset}: {reason}")]
    Damaged { segment: u64, offset: u64, reason: CodecError },
}

/// For a [`raft::Storage`] that reads from the log.
impl From<LogReadError> for StorageError {
    fn from(error: LogReadError) -> StorageError {
        match error {
            LogReadError::Compacted { .. } => StorageError::Compacted,
            // A group is unknown until its first record, and thus has an empty log.
            LogReadError::Unavailable { .. } | LogReadError::Unknown(_) => {
                StorageError::Unavailable
            }
            LogReadError::Damaged { .. } => StorageError::Other(Box::new(error)),
        }
    }
}
