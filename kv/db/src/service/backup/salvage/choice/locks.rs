//! Completes the transactions that have committed, and reports those whose outcome is lost.

use std::collections::{BTreeMap, BTreeSet};

use raft::Index;
use raftstore::RegionId;

use super::{Candidates, History, Replica, Risk, Warning};
use crate::command::Op;
use crate::command::step::{Lock, Scope, Skips, Ticket};
use crate::directory::Directory;
use crate::engine::rows::ledger::{self, Facts, SavedLock};
use crate::engine::{MemEngine, RegionData, RegionState};
use crate::machine::execute;

/// What the home of a lock says about its transaction.
pub(super) enum Outcome {
    Committed(Skips),
    Aborted,
    Unknown,
}

impl Candidates {
    pub(super) fn locks(
        &self,
        replica: &Replica,
        directory: &Directory,
    ) -> impl Iterator<Item = (SavedLock, Outcome)> {
        ledger::locks(&replica.data).into_iter().filter_map(|index| {
            let saved = SavedLock::of(&replica.data, index)?;
            let outcome = self.outcome(replica, index, &saved.lock(), directory);
            Some((saved, outcome))
        })
    }

    fn outcome(
        &self,
        of: &Replica,
        index: Index,
        lock: &Lock<'_>,
        directory: &Directory,
    ) -> Outcome {
        let ticket = Ticket { region: of.state.region.id, index };
        let home_id = lock.home.region().unwrap_or(ticket.region);
        let mut home = self.newest.get(&home_id);

        // If a repair has continued the home but not this region, nobody has resolved the lock since.
        // Its transaction may have committed in the history that the home has left.
        let era = |it: &Replica| self.voters.era(it.store, &it.state.region);
        let is_left_out = era(of) == 0 || home.is_some_and(|home| era(of) < era(home));
        let former = self.abandoned_by(home_id).next().filter(|_| is_left_out);

        // A repair only undoes a merge for a neighbor that goes on too. Any other may have its latest
        // writes in the history that the home has left.
        let is_repaired = |(home, id): (&Replica, Ticket)| id.index < ledger::offset(&home.data);
        if lock.scope == Scope::Merge
            && home.zip(lock.home.ticket()).is_some_and(is_repaired)
            && is_left_out
        {
            home = former;
        }
        let former = former.filter(|_| lock.scope != Scope::Merge);
        let earlier = self.earlier_histories(home_id).filter(|_| is_left_out);
        let mut homes = home.into_iter().chain(former).chain(earlier);
        if let Some(skips) = homes.find_map(|home| ledger::verdict(&home.data, ticket)) {
            return Outcome::Committed(skips);
        }

        // A repair may have continued a home that the stores which were given up have merged away.
        let is_final = |store| !self.voters.is_given_up(store) || self.voters.has_all_stores();
        let is_retired = |home: &Replica| Facts::of(&home.data).is_some_and(|it| it.is_retired);
        let record = |(home, id): (&Replica, Ticket)| ledger::record(&home.data, id.index);
        // A region is only merged while it has no records. It keeps a record until the lock is
        // finished, even if that is on a lost store, unless the lock's region is gone too, or has
        // gone on without the lock.
        let is_awaited = !directory.is_gone(ticket.region) && !self.is_abandoned(of);
        let is_merged = directory.is_gone(home_id) && is_awaited;
        let is_aborted = self.is_gone(home_id, of.store, directory) && is_final(of.store)
            || (is_merged || self.was_gone(home_id)) && self.voters.has_all_stores()
            || home.is_some_and(|home| is_retired(home) && is_final(home.store))
            || home.zip(lock.home.ticket()).is_some_and(|it| !record(it).is_empty())
            || home.is_some_and(|home| self.loss(home, directory).is_none());
        if is_aborted { Outcome::Aborted } else { Outcome::Unknown }
    }

    /// Returns the newest replica of each history that is neither a region's newest, nor the last that it
    /// has abandoned.
    fn earlier_histories(&self, id: RegionId) -> impl Iterator<Item = &Replica> {
        let mut spares = Vec::from_iter(self.spares.iter().filter(|it| it.state.region.id == id));
        spares.extend(self.abandoned_by(id));
        spares.sort_by_key(|it| it.state.applied);

        let mut histories: BTreeMap<History, &Replica> =
            spares.into_iter().map(|it| (ledger::offset(&it.data), it)).collect();
        for later in self.newest.get(&id).into_iter().chain(self.abandoned_by(id).next()) {
            histories.remove(&ledger::offset(&later.data));
        }
        histories.into_values()
    }

    /// Returns a replica's data after the transactions that have committed. Those that may have
    /// add to its `loss`, or to the `warnings`.
    pub(super) fn settle(
        &self,
        replica: &Replica,
        directory: &Directory,
        loss: &mut Option<Risk>,
        warnings: &mut Vec<Warning>,
    ) -> RegionData {
        let RegionState { region, applied, .. } = &replica.state;
        let mut engine = MemEngine::new();
        engine.add_region(replica.state.clone(), replica.data.clone());

        for (saved, outcome) in self.locks(replica, directory) {
            let lock = saved.lock();
            match outcome {
                Outcome::Committed(skips) => engine.write(region.id, *applied, |to| {
                    execute::locked_writes(&lock, &skips, region, to);
                }),
                Outcome::Aborted => {}
                Outcome::Unknown if lock.scope == Scope::Merge => {
                    loss.get_or_insert(Risk::Merging);
                }
                Outcome::Unknown => {
                    warnings.extend(written_keys(&lock).map(|keys| Warning::Lock(region.id, keys)));
                }
            }
        }
        engine.read(|state| state.content().data(region.id).clone())
    }

    /// Returns the transactions that `home` has committed, and some region's survivors know nothing about.
    pub(super) fn lost_shares(&self, home: &Replica, directory: &Directory) -> Vec<Warning> {
        // A region is only merged once it has finished its locks.
        let is_lost = |ticket: &Ticket| match self.newest.get(&ticket.region) {
            _ if directory.is_gone(ticket.region) || self.was_gone(ticket.region) => false,
            Some(replica) if self.is_retired(replica, directory) => false,
            Some(replica) => {
                replica.state.applied.index + ledger::offset(&replica.data) < ticket.index
            }
            None => true,
        };

        let (data, home) = (&home.data, home.state.region.id);
        let verdicts = ledger::records(data).into_iter().flat_map(|id| ledger::record(data, id));
        let lost = verdicts.map(|(ticket, _)| ticket).filter(is_lost);
        lost.map(|Ticket { region, .. }| Warning::Share { home, region }).collect()
    }
}

/// Returns the keys for a [`Warning::Lock`], or `None` if the lock only reads.
fn written_keys(lock: &Lock<'_>) -> Option<Vec<Vec<u8>>> {
    let writes = lock.ops().filter(|op| !op.is_read_only() && !matches!(op, Op::Check { .. }));
    let keys: BTreeSet<_> = writes.map(|op| op.key().map(|key| key.to_vec())).collect();
    (!keys.is_empty()).then(|| keys.into_iter().collect::<Option<_>>().unwrap_or_default())
}
