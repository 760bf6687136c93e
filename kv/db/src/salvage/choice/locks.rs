//! Completes the transactions that have committed, and reports those whose outcome is lost.
//!
//! A lock is executed if the home that the backup uses has its verdict. It is dropped in silence only
//! if its own layer proves the abort. Otherwise, a warning names its keys.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::RegionId;

use super::{Candidates, Replica, Risk, Warning};
use crate::command::step::{Lock, Scope, Ticket};
use crate::engine::rows::ledger::{self, Facts, SavedLock};
use crate::engine::{MemEngine, RegionData, RegionState};
use crate::machine::execute;

/// The replica of each region that the backup uses: that of the newest layer which has keys left for it.
pub(super) type Homes<'a> = BTreeMap<RegionId, &'a Replica>;

impl Candidates {
    /// Returns a replica's data after the transactions that have committed. Those that may have
    /// add to its `loss`, or to the `warnings`.
    pub(super) fn settle(
        &self,
        replica: &Replica,
        homes: &Homes<'_>,
        loss: &mut Option<Risk>,
        warnings: &mut Vec<Warning>,
    ) -> RegionData {
        let RegionState { region, applied, .. } = &replica.state;
        let mut engine = MemEngine::new();
        engine.add_region(replica.state.clone(), replica.data.clone());

        for (ticket, home, saved) in locks(replica) {
            let lock = saved.lock();
            match homes.get(&home).and_then(|home| ledger::verdict(&home.data, ticket)) {
                Some(skips) => engine.write(region.id, *applied, |to| {
                    execute::locked_writes(&lock, &skips, region, to);
                }),
                None if self.is_aborted(ticket, home, &lock) => {}
                None if lock.scope == Scope::Merge => {
                    loss.get_or_insert(Risk::Merging);
                }
                None => {
                    warnings.extend(written_keys(&lock).map(|keys| Warning::Lock(region.id, keys)));
                }
            }
        }
        engine.read(|state| state.content().data(region.id).clone())
    }

    /// Returns whether a region has handed its keys to its neighbor.
    pub(super) fn is_absorbed(&self, replica: &Replica) -> bool {
        locks(replica).any(|(ticket, home, saved)| {
            saved.lock().scope == Scope::Merge && self.is_committed(ticket, home)
        })
    }

    /// Returns the neighbors that may have absorbed a region.
    pub(super) fn open_merges(&self, replica: &Replica) -> impl Iterator<Item = RegionId> {
        locks(replica).filter_map(|(ticket, home, saved)| {
            let lock = saved.lock();
            (lock.scope == Scope::Merge && !self.is_aborted(ticket, home, &lock)).then_some(home)
        })
    }

    fn is_committed(&self, ticket: Ticket, home: RegionId) -> bool {
        self.newest.get(&home).is_some_and(|home| ledger::verdict(&home.data, ticket).is_some())
    }

    fn is_aborted(&self, ticket: Ticket, home: RegionId, lock: &Lock<'_>) -> bool {
        // A region is only merged while it has no records, and it keeps each until its locks are finished.
        let is_final = |home: &Replica| {
            Facts::of(&home.data).is_some_and(|it| it.is_retired)
                || lock
                    .home
                    .ticket()
                    .is_some_and(|id| !ledger::record(&home.data, id.index).is_empty())
                || self.loss(home).is_none()
        };
        let is_decided =
            self.directory.is_gone(home) || self.newest.get(&home).is_some_and(is_final);
        is_decided && !self.is_committed(ticket, home)
    }
}

/// Returns the transactions that `home` has committed, and some region's survivors know nothing about.
pub(super) fn lost_shares(home: &Replica, layers: &[Candidates]) -> Vec<Warning> {
    // A region is only merged once it has finished its locks.
    let has_received = |layer: &Candidates, ticket: &Ticket| {
        let has_it = |it: &Replica| {
            layer.is_retired(it)
                || it.state.applied.index + ledger::offset(&it.data) >= ticket.index
        };
        layer.directory.is_gone(ticket.region)
            || layer.newest.get(&ticket.region).is_some_and(has_it)
    };

    let (data, home) = (&home.data, home.id());
    let verdicts = ledger::records(data).into_iter().flat_map(|id| ledger::record(data, id));
    let lost = verdicts.filter(|(ticket, _)| !layers.iter().any(|it| has_received(it, ticket)));
    lost.map(|(Ticket { region, .. }, _)| Warning::Share { home, region }).collect()
}

pub(super) fn is_merging(replica: &Replica) -> bool {
    locks(replica).any(|(.., saved)| saved.lock().scope == Scope::Merge)
}

/// Returns the locks of a replica, each with its ticket and its home.
fn locks(replica: &Replica) -> impl Iterator<Item = (Ticket, RegionId, SavedLock)> {
    ledger::locks(&replica.data).into_iter().filter_map(|index| {
        let saved = SavedLock::of(&replica.data, index)?;
        let home = saved.lock().home.region().unwrap_or(replica.id());
        Some((Ticket { region: replica.id(), index }, home, saved))
    })
}

/// Returns the keys for a [`Warning::Lock`], or `None` if the lock only reads.
fn written_keys(lock: &Lock<'_>) -> Option<Vec<Vec<u8>>> {
    let writes = lock.ops().filter(|op| !op.is_read_only() && !op.is_check());
    let keys: BTreeSet<_> = writes.map(|op| op.key().map(|key| key.to_vec())).collect();
    (!keys.is_empty()).then(|| keys.into_iter().collect::<Option<_>>().unwrap_or_default())
}
