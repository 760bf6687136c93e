//! Requests that have met a lock. They wait on the store that has refused them, in order of arrival,
//! until an entry there releases a lock or their time is up.
//!
//! While a request waits to have a region to itself, no new lock is granted there. A steady stream
//! of transactions can thus not keep a split or a backup waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftstore::RegionId;

use crate::command::encoding::Ops;
use crate::command::step::{OnConflict, Step};
use crate::directory::Change;
use crate::engine::RegionData;
use crate::engine::rows::ledger::{Claim, Obstacle};

/// What a request waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Need {
    claim: Claim,
    /// It keeps others out, like a lock or a split.
    is_exclusive: bool,
    on_conflict: OnConflict,
}

impl Need {
    pub(crate) const WHOLE_REGION: Need =
        Need { claim: Claim::WHOLE, is_exclusive: true, on_conflict: OnConflict::Wait };

    pub(crate) fn of_request(claim: Claim) -> Need {
        Need { claim, is_exclusive: false, on_conflict: OnConflict::Wait }
    }

    /// Returns what a command needs, or `None` if locks don't concern it.
    pub(crate) fn of(body: &[u8]) -> Option<Need> {
        match Step::decode(body).ok()? {
            Some(Step::Lock(lock)) => {
                let claim = Claim::of_lock(&lock);
                Some(Need { claim, is_exclusive: true, on_conflict: lock.on_conflict })
            }
            Some(Step::Split { .. } | Step::Directory(Change::SplitFirst)) => {
                Some(Need::WHOLE_REGION)
            }
            Some(_) => None,
            None => Some(Need::of_request(Claim::of(Ops::read(body).ok()?.flatten()))),
        }
    }

    fn is_barrier(&self) -> bool {
        self.is_exclusive && self.claim.is_whole
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Go,
    GiveUp,
}

/// A waiting request. `R` resumes it.
#[derive(Debug)]
pub(crate) struct Waiter<R> {
    pub(crate) need: Need,
    pub(crate) until: Duration,
    pub(crate) resume: R,
}

/// What the requests before one in the queue mean for it.
#[derive(Default)]
struct Ahead {
    has_barrier: bool,
    /// Keys that have just been given to a lock.
    taken: BTreeSet<u32>,
}

impl<R> Waiter<R> {
    fn verdict(&self, ahead: &Ahead, data: &RegionData, now: Duration) -> Option<Verdict> {
        let Need { claim, is_exclusive, on_conflict } = &self.need;
        let is_behind = (*is_exclusive && ahead.has_barrier)
            || (claim.is_whole && !ahead.taken.is_empty())
            || claim.keys.iter().any(|key| ahead.taken.contains(key));

        match (claim.obstacle(data).or(is_behind.then_some(Obstacle::Keys)), on_conflict) {
            _ if self.until <= now => Some(Verdict::GiveUp),
            (None, _) => Some(Verdict::Go),
            (_, OnConflict::Fail) | (Some(Obstacle::Region), OnConflict::WaitForKeys) => {
                Some(Verdict::GiveUp)
            }
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Waiting<R> {
    queues: BTreeMap<RegionId, Vec<Waiter<R>>>,
}

impl<R> Default for Waiting<R> {
    fn default() -> Waiting<R> {
        Waiting { queues: BTreeMap::new() }
    }
}

impl<R> Waiting<R> {
    pub(crate) fn has_any_in(&self, region: RegionId) -> bool {
        self.queues.contains_key(&region)
    }

    pub(crate) fn regions(&self) -> Vec<RegionId> {
        self.queues.keys().copied().collect()
    }

    /// Adds a request to the queue, or returns it if it needn't or mustn't wait.
    pub(crate) fn add(
        &mut self,
        region: RegionId,
        waiter: Waiter<R>,
        data: &RegionData,
        now: Duration,
    ) -> Option<(R, Verdict)> {
        let has_barrier =
            self.queues.get(&region).into_iter().flatten().any(|it| it.need.is_barrier());
        let Some(verdict) = waiter.verdict(&Ahead { has_barrier, ..Ahead::default() }, data, now)
        else {
            self.queues.entry(region).or_default().push(waiter);
            return None;
        };
        Some((waiter.resume, verdict))
    }

    /// Returns the requests of a region that no longer wait.
    pub(crate) fn review(
        &mut self,
        region: RegionId,
        data: &RegionData,
        now: Duration,
    ) -> Vec<(R, Verdict)> {
        let mut ahead = Ahead::default();
        let mut decided = Vec::new();
        for waiter in self.queues.remove(&region).unwrap_or_default() {
            let verdict = waiter.verdict(&ahead, data, now);
            ahead.has_barrier |= waiter.need.is_barrier() && verdict != Some(Verdict::GiveUp);
            if verdict == Some(Verdict::Go) && waiter.need.is_exclusive {
                ahead.taken.extend(&waiter.need.claim.keys);
            }

            match verdict {
                Some(verdict) => decided.push((waiter.resume, verdict)),
                None => self.queues.entry(region).or_default().push(waiter),
            }
        }
        decided
    }
}

#[cfg(test)]
mod tests;
