//! Tells tools and checks what a log entry is about.

use std::fmt;

use bytes::Bytes;
use raft::Index;
use raftstore::RegionId;

use super::admin::Admin;
use super::body::Mark;
use super::results::Locked;
use super::step::{Commit, Step};
use super::{Request, Response};
use crate::directory::Change;

/// A step of a transaction across regions, or of a split, a move or a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepSummary {
    /// Locks a region's share of a request. A transaction is named after the region and the index
    /// of its first lock, which itself has no `transaction`. If all locks are taken at once, the
    /// others only know that region, and give 0 as the index.
    Lock { transaction: Option<(RegionId, Index)>, share: Request },
    /// Commits the transaction whose first lock is at this index of the same log.
    Commit { lock: Index },
    /// Any other step, in a few words.
    Other(String),
}

impl StepSummary {
    /// Returns `None` unless the body of a command is a valid step.
    #[must_use]
    pub fn of(body: &[u8]) -> Option<StepSummary> {
        let text = match Step::decode(body).ok()?? {
            Step::Lock(lock) => {
                let index = lock.home.ticket().map_or(0, |home| home.index);
                let transaction = lock.home.region().map(|region| (region, index));
                let share = Request::decode(&Bytes::copy_from_slice(lock.share)).ok()?;
                return Some(StepSummary::Lock { transaction, share });
            }
            Step::Commit(Commit { lock, .. }) => return Some(StepSummary::Commit { lock }),
            Step::Try { lock, .. } => format!("try lock {lock} again"),
            Step::Finish { lock, verdict: Some(_) } => format!("finish lock {lock}"),
            Step::Finish { lock, verdict: None } => format!("discard lock {lock}"),
            Step::Resolve { lock, .. } => format!("resolve lock {lock}"),
            Step::ResolveGeneration { asker, .. } => {
                format!("resolve lock {} of region {}", asker.index, asker.region)
            }
            Step::Forget(_) => "forget transactions".to_owned(),
            Step::Split { at, .. } => format!("split at {}", at.escape_ascii()),
            Step::SetPeers { plan, .. } => format!("take plan {plan}"),
            Step::Repaired(_) => "continue after a repair".to_owned(),
            Step::Directory(change) => describe(&change),
        };
        Some(StepSummary::Other(text))
    }
}

fn describe(change: &Change) -> String {
    match change {
        Change::Begin => "begin the directory".to_owned(),
        Change::SplitFirst => "split off all keys".to_owned(),
        Change::Reserve { at, .. } => format!("reserve a region at {}", at.escape_ascii()),
        Change::Report { region, .. } => format!("update region {}", region.id),
        Change::Place { region, .. } => format!("move region {region}"),
        Change::Remove(region) => format!("remove region {region}"),
        Change::AutoRegionBytes => "choose the size of regions".to_owned(),
        Change::SetRegionBytes(bytes) | Change::FitRegionBytes(bytes) => {
            format!("split above {bytes} bytes")
        }
        Change::KeepStart(region) => format!("never merge region {region}"),
        Change::SetZone { store, .. } => format!("set the zone of store {store}"),
        Change::SetLeaderZone(_) => "set the zone for leaders".to_owned(),
    }
}

impl fmt::Display for StepSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StepSummary::Lock { .. } => f.write_str("lock"),
            StepSummary::Commit { lock } => write!(f, "commit lock {lock}"),
            StepSummary::Other(text) => f.write_str(text),
        }
    }
}

/// Returns true if a body is a valid change of the stores or of the clock.
#[must_use]
pub fn is_admin(body: &[u8]) -> bool {
    matches!(Admin::decode(body), Ok(Some(_)))
}

/// Returns the version of the region that a lock is for, if the body is one.
#[must_use]
pub fn lock_version(body: &[u8]) -> Option<u64> {
    match Step::decode(body).ok()?? {
        Step::Lock(lock) => Some(lock.version),
        _ => None,
    }
}

/// Returns the locks in other regions whose shares a commit executes.
#[must_use]
pub fn committed_locks(body: &[u8]) -> Vec<(RegionId, Index)> {
    let Ok(Some(Step::Commit(commit))) = Step::decode(body) else { return Vec::new() };
    commit.others.iter().map(|(lock, _)| (lock.region, lock.index)).collect()
}

/// Returns the ticket in the response to a lock.
#[must_use]
pub fn ticket_in(response: &Response) -> Option<Index> {
    if let Locked::Held(index, _) = Locked::of(response.clone())? { Some(index) } else { None }
}

/// Returns whether a request is refused in an entry of this term.
#[must_use]
pub fn is_stale_in(term: raft::Term, body: &[u8]) -> bool {
    Mark::of(body).is_some_and(|mark| mark.term != term)
}

/// Returns the command with which a store measures a disk that seems slow.
#[must_use]
pub fn disk_probe() -> Bytes {
    Step::Forget(Vec::new()).encode()
}
