//! Queues jobs that use the same keys, so that they run together rather than undo each other.
//!
//! A *lane* runs one batch at a time, and claims its keys. A job that needs one of them waits in
//! that lane, and all jobs that have waited form the next batch. Lanes can come to share keys. Jobs
//! then move to the older lane, so none goes back and forth.
//!
//! This only avoids conflicts. Nothing relies on it for correctness.

use std::collections::{BTreeMap, VecDeque};

/// A batch takes no further job once it has this many jobs, or this many keys.
const JOBS_MAX: usize = 256;
const KEYS_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LaneId(u64);

pub(super) trait Queued {
    /// Returns the [hash](crate::engine::rows::ledger::hash) of each key.
    fn keys(&self) -> impl Iterator<Item = u32>;

    /// Returns whether the job needs a batch of its own.
    fn is_alone(&self) -> bool;
}

struct Lane<J> {
    claimed: Vec<u32>,
    waiting: VecDeque<J>,
}

pub(super) struct Lanes<J> {
    lanes: BTreeMap<LaneId, Lane<J>>,
    /// The oldest lane that has claimed each key.
    claims: BTreeMap<u32, LaneId>,
    opened: u64,
}

impl<J> Default for Lanes<J> {
    fn default() -> Lanes<J> {
        Lanes { lanes: BTreeMap::new(), claims: BTreeMap::new(), opened: 0 }
    }
}

impl<J: Queued> Lanes<J> {
    /// Queues a job, or returns it as the first batch of a new lane.
    pub(super) fn add(&mut self, job: J) -> Option<(LaneId, Vec<J>)> {
        self.opened += 1;
        let id = LaneId(self.opened);
        let job = self.divert(id, job)?;
        Some((id, self.open(id, vec![job], VecDeque::new())))
    }

    /// Ends the batch of a lane, of which the jobs in `again` must run once more. Returns the next
    /// batch. If that is empty, the lane is closed.
    pub(super) fn next(&mut self, id: LaneId, again: Vec<J>) -> Vec<J> {
        let Lane { claimed, mut waiting } = self.lanes.remove(&id).expect("the lane has a batch");
        for key in claimed {
            if self.claims.get(&key) == Some(&id) {
                self.claims.remove(&key);
            }
        }
        again.into_iter().rev().for_each(|job| waiting.push_front(job));

        let mut batch: Vec<J> = Vec::new();
        let mut keys = 0;
        while batch.len() < JOBS_MAX && keys < KEYS_MAX && !batch.first().is_some_and(J::is_alone) {
            let Some(job) = waiting.pop_front_if(|job| batch.is_empty() || !job.is_alone()) else {
                break;
            };
            if let Some(job) = self.divert(id, job) {
                keys += job.keys().count();
                batch.push(job);
            }
        }
        if batch.is_empty() { batch } else { self.open(id, batch, waiting) }
    }

    /// Claims further keys for the batch of a lane. Returns false if an older lane has one of them.
    pub(super) fn claim(&mut self, id: LaneId, batch: &[J]) -> bool {
        let keys: Vec<u32> = batch.iter().flat_map(J::keys).collect();
        if keys.iter().any(|key| self.claims.get(key).is_some_and(|lane| *lane < id)) {
            return false;
        }

        let lane = self.lanes.get_mut(&id).expect("the lane has a batch");
        lane.claimed
            .extend(keys.into_iter().filter(|key| self.claims.insert(*key, id) != Some(id)));
        true
    }

    /// Moves a job to a lane that is older than `id` and has one of its keys, or else returns it.
    fn divert(&mut self, id: LaneId, job: J) -> Option<J> {
        let oldest = job.keys().filter_map(|key| self.claims.get(&key)).min();
        let older = oldest.filter(|oldest| **oldest < id);
        match older.and_then(|older| self.lanes.get_mut(older)) {
            Some(lane) => {
                lane.waiting.push_back(job);
                None
            }
            None => Some(job),
        }
    }

    fn open(&mut self, id: LaneId, batch: Vec<J>, waiting: VecDeque<J>) -> Vec<J> {
        self.lanes.insert(id, Lane { claimed: Vec::new(), waiting });
        self.claim(id, &batch);
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its name, and a key for each of its letters. Capitals must be alone.
    impl Queued for &'static str {
        fn keys(&self) -> impl Iterator<Item = u32> {
            self.bytes().filter(u8::is_ascii_alphabetic).map(|it| it.to_ascii_lowercase().into())
        }

        fn is_alone(&self) -> bool {
            self.starts_with(char::is_uppercase)
        }
    }

    #[test]
    fn jobs_that_have_waited_for_a_key_run_together_and_in_order() {
        let mut lanes = Lanes::default();
        let (lane, _) = lanes.add("a1").unwrap();
        for job in ["a2", "ab3", "A4", "a5"] {
            assert_eq!(lanes.add(job), None);
        }
        assert!(lanes.add("c").is_some());

        assert_eq!(lanes.next(lane, vec!["a1"]), ["a1", "a2", "ab3"]);
        assert_eq!(lanes.next(lane, Vec::new()), ["A4"]);
        assert_eq!(lanes.next(lane, Vec::new()), ["a5"]);
        assert_eq!(lanes.next(lane, Vec::new()), [""; 0]);
        assert_eq!((lanes.lanes.len(), lanes.claims.len()), (1, 1));
    }

    #[test]
    fn lanes_that_share_a_key_become_the_older_one() {
        let mut lanes = Lanes::default();
        let (old, _) = lanes.add("a").unwrap();
        let (new, _) = lanes.add("b").unwrap();

        // Both have found out that they need `x`.
        assert!(lanes.claim(new, &["bx"]));
        assert!(lanes.claim(old, &["ax"]));
        assert!(!lanes.claim(new, &["bx"]));
        assert_eq!(lanes.next(new, vec!["bx"]), [""; 0]);
        assert_eq!(lanes.next(old, Vec::new()), ["bx"]);
    }

    #[test]
    fn a_batch_has_a_limit() {
        let mut lanes = Lanes::default();
        let (lane, _) = lanes.add("a").unwrap();
        (0..JOBS_MAX + 1).for_each(|_| assert_eq!(lanes.add("a"), None));
        assert_eq!([(); 3].map(|()| lanes.next(lane, Vec::new()).len()), [JOBS_MAX, 1, 0]);
    }
}
