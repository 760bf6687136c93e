//! Decides which requests share a transaction, and when, as a step function.
//!
//! The batcher works in *rounds*. Each takes the requests that have waited, oldest first, and
//! usually makes one batch of them. A request starts a further batch if it could otherwise suffer
//! from trouble that isn't its own:
//!
//! - None of its regions is on the same stores as the batch's home. A lost home would block it.
//! - The batch has other keys in *suspect* regions, where a lock has just taken too long.
//!
//! No two batches have a key in common, so such a request may have to wait for the next round. That
//! begins once the locks are released, or earlier if all clients of this round are back. It waits
//! neither for a batch that has met a lock or needs a suspect region, nor for longer than its patience.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftstore::RegionId;

use crate::directory::Row;
use crate::service::context::timing::Timing;

/// A round ends with the request that takes it beyond one of these.
const KEYS_MAX: usize = 4096;
const BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BatchId(u64);

pub(super) struct Member<T> {
    pub(super) request: T,
    /// The hash and the region of each operation's key. There is at least one.
    pub(super) keys: Vec<(u32, Arc<Row>)>,
    pub(super) bytes: usize,
    pub(super) deadline: Duration,
    pub(super) is_alone: bool,
}

pub(super) struct Batch<T> {
    pub(super) id: BatchId,
    pub(super) requests: Vec<T>,
    home: Arc<Row>,
    /// The keys that each request has in suspect regions, or `None` if no other may join.
    company: Option<Vec<u32>>,
}

struct Running {
    until: Duration,
    requests: usize,
    /// The next round doesn't wait for it.
    is_aside: bool,
    is_answered: bool,
}

pub(super) struct Batcher<T> {
    timing: Timing,
    /// In the order of their deadlines.
    queue: VecDeque<Member<T>>,
    running: BTreeMap<BatchId, Running>,
    /// The keys of the batches that were unanswered when the last round began, and its own.
    taken: HashMap<u32, BatchId>,
    /// Each until a time.
    suspects: BTreeMap<RegionId, Duration>,
    /// The requests that were answered in this round, less those that have arrived since.
    expected: usize,
    next_id: u64,
}

impl<T> Batcher<T> {
    pub(super) fn new(timing: Timing) -> Batcher<T> {
        Batcher {
            timing,
            queue: VecDeque::new(),
            running: BTreeMap::new(),
            taken: HashMap::new(),
            suspects: BTreeMap::new(),
            expected: 0,
            next_id: 0,
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn add(&mut self, mut member: Member<T>) {
        // With others, it could exceed the limits of a request.
        member.is_alone |= member.keys.len() > KEYS_MAX || member.bytes > BYTES_MAX;
        let at = self.queue.partition_point(|other| other.deadline <= member.deadline);
        self.queue.insert(at, member);
        self.expected = self.expected.saturating_sub(1);
    }

    pub(super) fn suspect(&mut self, region: RegionId, now: Duration) {
        self.suspects.insert(region, now + self.timing.suspect);
    }

    /// Notes that a batch has its outcome, and has begun to release its locks.
    pub(super) fn on_answered(&mut self, id: BatchId) {
        if let Some(batch) = self.running.get_mut(&id) {
            batch.is_answered = true;
            self.expected += batch.requests;
        }
    }

    pub(super) fn set_aside(&mut self, id: BatchId) {
        self.running.entry(id).and_modify(|batch| batch.is_aside = true);
    }

    pub(super) fn on_released(&mut self, id: BatchId) {
        self.running.remove(&id);
    }

    /// Removes the requests whose time is up, each with whether it needs a suspect region.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<(T, bool)> {
        let mut expired = Vec::new();
        while let Some(member) = self.queue.pop_front_if(|member| member.deadline <= now) {
            let is_suspect = !self.suspect_keys(&member).is_empty();
            expired.push((member.request, is_suspect));
        }
        expired
    }

    /// Begins the next round if it is due, and returns its batches.
    pub(super) fn next_round(&mut self, now: Duration) -> Vec<Batch<T>> {
        let is_over = |batch: &Running| {
            batch.is_aside || batch.until <= now || (batch.is_answered && self.expected == 0)
        };
        if self.queue.is_empty() || !self.running.values().all(is_over) {
            return Vec::new();
        }

        self.running.retain(|_, batch| !batch.is_answered && now < batch.until);
        self.taken.retain(|_, id| self.running.contains_key(id));
        self.suspects.retain(|_, until| now < *until);
        self.expected = 0;

        let (mut batches, mut keys, mut bytes) = (Vec::new(), 0, 0);
        for member in std::mem::take(&mut self.queue) {
            let has_room = keys < KEYS_MAX && bytes < BYTES_MAX;
            let Some(at) = has_room.then(|| self.place(&member, &mut batches, now)).flatten()
            else {
                self.queue.push_back(member);
                continue;
            };

            let Batch { id, requests, .. } = &mut batches[at];
            (keys, bytes) = (keys + member.keys.len(), bytes + member.bytes);
            self.taken.extend(member.keys.iter().map(|(key, _)| (*key, *id)));
            self.running.entry(*id).and_modify(|batch| batch.requests += 1);
            requests.push(member.request);
        }
        batches
    }

    /// Returns the position of a batch that a request can join, and adds one if necessary.
    fn place(
        &mut self,
        member: &Member<T>,
        batches: &mut Vec<Batch<T>>,
        now: Duration,
    ) -> Option<usize> {
        let mut holders = member.keys.iter().filter_map(|(key, _)| self.taken.get(key).copied());
        let holder = holders.next();
        if holders.any(|other| Some(other) != holder) {
            return None;
        }

        let suspect_keys = self.suspect_keys(member);
        let is_aside = !suspect_keys.is_empty();
        let company = (!member.is_alone).then_some(suspect_keys);
        let rows = || member.keys.iter().map(|(_, row)| row);
        let fits = |batch: &Batch<T>| {
            holder.is_none_or(|id| id == batch.id)
                && company.is_some()
                && company == batch.company
                && rows().any(|row| has_same_stores(row, &batch.home))
        };
        let found = batches.iter().position(fits);
        if found.is_some() || holder.is_some() {
            return found;
        }

        let (id, until) = (BatchId(self.next_id), now + self.timing.lock);
        let home = Arc::clone(rows().min_by_key(|row| &row.region.start_key)?);
        self.next_id += 1;
        self.running.insert(id, Running { until, requests: 0, is_aside, is_answered: false });
        batches.push(Batch { id, requests: Vec::new(), home, company });
        Some(batches.len() - 1)
    }

    fn suspect_keys(&self, member: &Member<T>) -> Vec<u32> {
        let suspect =
            member.keys.iter().filter(|(_, it)| self.suspects.contains_key(&it.region.id));
        let mut keys: Vec<u32> = suspect.map(|(key, _)| *key).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }
}

/// Returns whether two regions would lose their majorities together, also after any move under way.
fn has_same_stores(one: &Row, other: &Row) -> bool {
    let is_within = |a: &Row, b: &Row| {
        a.region.voters().all(|store| b.region.voters().any(|it| it == store))
            && a.peers.iter().all(|peer| {
                b.peers.iter().any(|it| (it.store, it.is_leaving) == (peer.store, peer.is_leaving))
            })
    };
    is_within(one, other) && is_within(other, one)
}
