//! Snapshot transfers to followers that need entries already gone from the leader's log (§7).
//!
//! ```text
//!  leader's store                                                     follower's store
//!  core ─ wants one ─► Slot ─► Task::Snapshot ─► applier: a view, O(1)
//!  core ─ InstallSnapshot ─► SendSnapshot ═══ pieces, own connection ═══► Incoming: temporary file
//!                                 ▲                                         │ whole? right? synced?
//!       report_snapshot ◄── sent ─┴──────────────── verdict ◄───────────────┤ rename, sync directory
//!                                                                           ▼
//!                                      core takes it ─► one log record: reset + hard state
//!                                                         │ synced
//!                                                         ▼
//!                                      Task::Install ─► applier: state, applied index, region
//! ```
//!
//! **The leader writes no file.** Snapshots are cheap copy-on-write views, which are encoded while
//! they are being sent. They cost memory, as data that is overwritten in the meantime must be kept
//! until it has been sent.
//!
//! **Snapshots are reused** (`outgoing`). Other followers use the same snapshot for as long as
//! possible, unless a transfer releases it while sending. The log entries that follow it are
//! retained. After a failure, the transfer is retried with exponential backoff.
//!
//! # What happens on the follower
//!
//! | step | state after a crash | recovery |
//! |---|---|---|
//! | 1 write a temporary file | an unused file | delete it |
//! | 2 verify, sync and rename it | the old log and data, and an unused file | delete it |
//! | 3 append a log record that replaces the previous log | as after step 2 or 4 | |
//! | 4 sync the log | the new log, an old checkpoint and the file | load the file |
//! | 5 acknowledge it and replace the data | as after step 4 | |
//! | 6 write a checkpoint | the new log and data, and an unused file | delete it |
//!
//! The log record is the commit point. Before it is durable, nothing needs the file. Afterwards,
//! the file is known to be complete, and must be kept until a checkpoint includes its data (S4, S7,
//! S9, S12). Raft is notified before the data is replaced. That's safe because no further entries
//! or reads are executed in between (S5), and if the replacement fails, the store stops.
//!
//! | file | contents |
//! |---|---|
//! | this one | transfers and file names |
//! | `outgoing` | sending snapshots |
//! | [`incoming`] | receiving snapshots |
//! | [`schedule`] | when a state machine saves its own state |

pub mod incoming;
mod outgoing;
pub mod schedule;

use std::fmt;
use std::sync::Arc;

use raft::{Index, LogId, NodeId, Term};

use crate::codec::message::PeerMessage;
use crate::region::{RegionId, StoreId};

pub use crate::machine::SnapshotSource;
pub use incoming::{Incoming, ReceiveError, Received};
pub(crate) use outgoing::SnapshotSender;

/// A snapshot to send. Call [`Store::snapshot_sent`](crate::store::Store::snapshot_sent) when this
/// has succeeded or failed. Until then, that store gets no other snapshot, and the log entries
/// after this one are retained.
#[derive(Clone, Debug)]
#[must_use = "the leader waits for its end"]
pub struct SendSnapshot {
    pub to: StoreId,
    /// Sent first, without the data.
    pub message: PeerMessage,
    pub source: Arc<dyn SnapshotSource>,
}

impl SendSnapshot {
    #[must_use]
    pub fn id(&self) -> SnapshotId {
        let (region, peer) = (self.message.region, self.message.message.to);
        SnapshotId { region, peer, last: self.source.last().index }
    }
}

/// A state to be hashed on any thread, and then
/// passed to
/// [`Store::hashed`](crate::store::Store::hashed).
#[derive(Debug)]
#[must_use = "the next check waits for the hash"]
pub struct HashState {
    pub region: RegionId,
    pub state: Arc<dyn SnapshotSource>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotId {
    pub region: RegionId,
    pub peer: NodeId,
    pub last: Index,
}

/// The name of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileName {
    pub region: RegionId,
    pub last: LogId,
    /// Distinguishes several files for the same log entry.
    pub unique: u64,
}

/// Added to incomplete files.
const UNFINISHED: &str = ".tmp";

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FileName { region, last, unique } = self;
        write!(f, "snapshot-{:016x}-{:016x}-{:016x}-{unique:016x}", region.0, last.index, last.term)
    }
}

impl FileName {
    /// Parses the name of a snapshot file (`None` for any other file).
    #[must_use]
    pub fn parse(name: &str) -> Option<FileName> {
        let mut numbers = name.strip_prefix("snapshot-")?.split('-').map(|digits| {
            let digits = Some(digits).filter(|digits| digits.len() == 16)?;
            u64::from_str_radix(digits, 16).ok()
        });
        let mut next = || numbers.next().flatten();
        let (region, index, term): (_, Index, Term) = (RegionId(next()?), next()?, next()?);
        let unique = next()?;
        let parsed = FileName { region, last: LogId::new(term, index), unique };
        numbers.next().is_none().then_some(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip() {
        let name =
            FileName { region: RegionId(7), last: LogId::new(3, 0x1_0000), unique: u64::MAX };
        let text = "snapshot-0000000000000007-0000000000010000-0000000000000003-ffffffffffffffff";
        assert_eq!(name.to_string(), text);
        assert_eq!(FileName::parse(text), Some(name));
        for other in ["snapshot-7-1-3-9", "checkpoint-0000000000000007", "snapshot-", ""] {
            assert_eq!(FileName::parse(other), None, "{other}");
        }
        assert_eq!(FileName::parse(&format!("{text}{UNFINISHED}")), None);
        assert_eq!(FileName::parse(&format!("{text}-0000000000000001")), None);
    }
}
