//! Reads keys from several replicas of one store.

use raftstore::RegionId;

use super::rules::Space;
use super::{ReadBudget, check_locks};
use crate::command::{Op, OpResult};
use crate::engine::rows::ledger::Facts;
use crate::engine::{Content, RegionData, RegionState};
use crate::machine::query::ReadTime;

/// The read of a key, with its region and the time there.
pub(crate) type KeyRead<'a> = (&'a Op, RegionId, ReadTime);

/// What a look at the replicas has found.
pub(crate) struct Found {
    pub(crate) results: Vec<OpResult>,
    /// When each key expires, unless it never does or already has.
    deadlines: Vec<Option<u64>>,
}

impl Found {
    /// Returns `None` if a key is locked, isn't in its region, or may have expired since the last entry.
    pub(crate) fn of(reads: &[KeyRead<'_>], from: &Content) -> Option<Found> {
        from.prefetch(reads.iter().filter_map(|(op, id, _)| Some((*id, &op.key()?[..]))));

        let (mut results, mut deadlines) =
            (Vec::with_capacity(reads.len()), Vec::with_capacity(reads.len()));
        // Before its first split, the first region has neither facts nor locks. Beside another region,
        // such a replica is outdated.
        let needs_facts = reads.iter().any(|(_, id, _)| *id != RegionId::FIRST);
        let mut space = Space::new();
        for read @ &(op, id, ReadTime { now, .. }) in reads {
            let (state @ &RegionState { ref region, time, .. }, data) = from.find(id)?;
            let deadline = data.expiry(op.key()?).filter(|at| time < *at);
            is_readable(read, deadline, state, data, needs_facts).then_some(())?;

            let mut budget =
                ReadBudget { now: now.max(time), space, ..ReadBudget::new(region, time) };
            results.push(budget.run(&op.borrowed(), data));
            deadlines.push(deadline);
            space = budget.space;
        }
        Some(Found { results, deadlines })
    }

    /// Returns whether another look would find the same, provided that no key was written.
    pub(crate) fn still_holds(&self, reads: &[KeyRead<'_>], from: &Content) -> bool {
        reads.iter().zip(&self.deadlines).all(|(read, deadline)| {
            from.find(read.1).is_some_and(|(state, data)| {
                is_readable(read, *deadline, state, data, /* needs_facts */ true)
            })
        })
    }
}

fn is_readable(
    (op, _, time): &KeyRead<'_>,
    deadline: Option<u64>,
    state: &RegionState,
    data: &RegionData,
    needs_facts: bool,
) -> bool {
    let is_free =
        |facts| check_locks(facts, [op.borrowed()].into_iter(), &state.region, data).is_ok();
    op.key().is_some_and(|key| state.region.contains(key))
        && deadline.is_none_or(|at| at > state.time.max(time.expired_by.unwrap_or(0)))
        && Facts::of(data).map_or(!needs_facts, is_free)
}
