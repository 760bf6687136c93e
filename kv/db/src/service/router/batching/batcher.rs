//! Decides which requests share a transaction, and when, as a step function.
//!
//! The batcher works in *rounds*. Each takes the requests that have waited, oldest first, and
//! usually makes one batch of them. A request starts a further batch if it could otherwise suffer
//! from trouble that isn't its own:
//!
//! - None of its regions is on the same stores as the batch's home. A lost home would block it.
//! - The batch has other keys in *suspect* regions, where a lock has just taken too long.
//! - An earlier batch has failed, see [`super::sharing`].
//!
//! No two batches have a key in common, so such a request may have to wait for the next round. That
//! begins once the locks are released, or earlier if all clients of this round are back. It waits
//! neither for a batch that has met a lock or needs a suspect region, nor for longer than its patience.
//!
//! Each [lane](super::speeds) has its own rounds. A request whose key is taken in another lane waits
//! in that one, since the key may never be free when a round of its own begins. If it has to
//! move again, it reserves its keys, or two lanes could take them in turns for ever.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftstore::RegionId;

use super::sharing::{Party, Sharing};
use super::speeds::LANES;
use crate::directory::Row;
use crate::service::timing::Timing;

/// A round ends with the request that takes it beyond one of these.
const KEYS_MAX: usize = 4096;
const BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct BatchId(u64);

pub(super) struct Member<T> {
    pub(super) request: T,
    /// The hash and the region of each operation's key. There is at least one.
    pub(super) keys: Vec<(u32, Arc<Row>)>,
    pub(super) bytes: usize,
    pub(super) deadline: Duration,
    pub(super) is_alone: bool,
    pub(super) sharing: Sharing,
    pub(super) lane: usize,
}

pub(super) struct Batch<T> {
    pub(super) id: BatchId,
    pub(super) requests: Vec<T>,
    home: Arc<Row>,
    lane: usize,
    pub(super) has_same_keys: bool,
    /// `None` if no other request may join.
    company: Option<Company>,
}

/// What the requests of a batch have in common.
#[derive(PartialEq, Eq)]
struct Company {
    party: Party,
    /// Those in suspect regions, or all.
    keys: Vec<u32>,
}

struct Lane<T> {
    /// In the order of their deadlines.
    queue: VecDeque<Member<T>>,
    /// Those whose keys are taken. No round looks at them again until some may be free.
    blocked: Vec<Member<T>>,
    /// The requests that were answered in this round, less those that have arrived since.
    expected: usize,
}

impl<T> Lane<T> {
    fn add(&mut self, member: Member<T>) {
        let at = self.queue.partition_point(|other| other.deadline <= member.deadline);
        self.queue.insert(at, member);
    }

    fn unblock(&mut self) {
        if !self.blocked.is_empty() {
            self.blocked.extend(self.queue.drain(..));
            self.blocked.sort_by_key(|member| member.deadline);
            self.queue.extend(self.blocked.drain(..));
        }
    }
}

struct Running {
    lane: usize,
    began: Duration,
    until: Duration,
    requests: usize,
    /// The next round doesn't wait for it.
    is_aside: bool,
    is_answered: bool,
    /// Another request needs one of its keys.
    is_awaited: bool,
}

pub(super) struct Batcher<T> {
    timing: Timing,
    lanes: [Lane<T>; LANES],
    running: BTreeMap<BatchId, Running>,
    /// The keys of the batches that were unanswered when the last round began, and its own.
    taken: HashMap<u32, BatchId>,
    /// Keys that no request with a later deadline than this may take.
    reserved: HashMap<u32, Duration>,
    /// Each until a time.
    suspects: BTreeMap<RegionId, Duration>,
    next_id: u64,
}

impl<T> Batcher<T> {
    pub(super) fn new(timing: Timing) -> Batcher<T> {
        Batcher {
            timing,
            lanes: std::array::from_fn(|_| Lane {
                queue: VecDeque::new(),
                blocked: Vec::new(),
                expected: 0,
            }),
            running: BTreeMap::new(),
            taken: HashMap::new(),
            reserved: HashMap::new(),
            suspects: BTreeMap::new(),
            next_id: 0,
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.queue.is_empty() || !lane.blocked.is_empty())
    }

    pub(super) fn add(&mut self, mut member: Member<T>) {
        // With others, it could exceed the limits of a request.
        if member.keys.len() > KEYS_MAX || member.bytes > BYTES_MAX {
            member.sharing.party = Party::Apart;
        }
        let lane = &mut self.lanes[member.lane];
        lane.expected = lane.expected.saturating_sub(1);
        lane.add(member);
    }

    pub(super) fn suspect(&mut self, region: RegionId, now: Duration) {
        self.suspects.insert(region, now + self.timing.suspect);
    }

    /// Notes that a batch has its outcome, and has begun to release its locks.
    pub(super) fn on_answered(&mut self, id: BatchId) {
        if let Some(batch) = self.running.get_mut(&id) {
            batch.is_answered = true;
            self.lanes[batch.lane].expected += batch.requests;
        }
    }

    pub(super) fn set_aside(&mut self, id: BatchId) {
        self.running.entry(id).and_modify(|batch| batch.is_aside = true);
    }

    /// Keeps the keys of a batch that needs one try after another. Returns false if it has had its
    /// turn, and another request waits for them.
    pub(super) fn prolong(&mut self, id: BatchId, now: Duration) -> bool {
        let Some(batch) = self.running.get_mut(&id) else { return true };
        batch.until = now + self.timing.lock;
        !batch.is_awaited || now < batch.began + self.timing.lock
    }

    pub(super) fn on_released(&mut self, id: BatchId) {
        self.running.remove(&id);
        self.lanes.iter_mut().for_each(Lane::unblock);
    }

    /// Removes the requests whose time is up, each with whether it needs a suspect region.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<(T, bool)> {
        let mut expired = Vec::new();
        for lane in 0..LANES {
            self.lanes[lane].unblock();
            while let Some(member) = self.lanes[lane].queue.pop_front_if(|it| it.deadline <= now) {
                let is_suspect = member.keys.iter().any(|(_, row)| self.is_suspect(row));
                expired.push((member.request, is_suspect));
            }
        }
        expired
    }

    /// Begins the rounds that are due, and returns their batches.
    pub(super) fn next_round(&mut self, now: Duration) -> Vec<Batch<T>> {
        (0..LANES).flat_map(|lane| self.round_in(lane, now)).collect()
    }

    fn round_in(&mut self, lane: usize, now: Duration) -> Vec<Batch<T>> {
        let Lane { queue, expected, .. } = &self.lanes[lane];
        let is_over = |batch: &Running| {
            batch.is_aside || batch.until <= now || (batch.is_answered && *expected == 0)
        };
        if queue.is_empty() || !self.running.values().filter(|it| it.lane == lane).all(is_over) {
            return Vec::new();
        }

        let before = self.running.len();
        self.running.retain(|_, it| !(it.is_answered && it.lane == lane) && now < it.until);
        if self.running.len() < before {
            self.lanes.iter_mut().for_each(Lane::unblock);
        }
        self.taken.retain(|_, id| self.running.contains_key(id));
        self.suspects.retain(|_, until| now < *until);
        self.reserved.retain(|_, deadline| now < *deadline);
        self.lanes[lane].expected = 0;

        let first_new = BatchId(self.next_id);
        let (mut batches, mut keys, mut bytes) = (Vec::new(), 0, 0);
        for member in std::mem::take(&mut self.lanes[lane].queue) {
            let is_reserved = |(key, _): &(u32, _)| {
                self.reserved.get(key).is_some_and(|it| *it < member.deadline)
            };
            if keys >= KEYS_MAX || bytes >= BYTES_MAX {
                self.lanes[lane].add(member);
                continue;
            }
            if member.keys.iter().any(is_reserved) {
                self.lanes[lane].blocked.push(member);
                continue;
            }
            if !self.reserved.is_empty() {
                member.keys.iter().for_each(|(key, _)| _ = self.reserved.remove(key));
            }
            let Some(at) = self.place(&member, &mut batches, now) else {
                self.wait_for_keys(member, lane, first_new);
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

    /// Queues a request whose keys are taken during a round of this lane, which has begun at `first_new`.
    fn wait_for_keys(&mut self, member: Member<T>, lane: usize, first_new: BatchId) {
        let (mut next, mut is_elsewhere, mut may_take_long) = (0, false, false);
        for id in member.keys.iter().filter_map(|(key, _)| self.taken.get(key)) {
            let holder = self.running.get_mut(id).expect("only running batches have keys");
            holder.is_awaited = true;
            next = next.max(holder.lane);
            is_elsewhere |= *id < first_new;
            may_take_long |= holder.is_aside;
        }

        if lane != member.lane && is_elsewhere && !may_take_long {
            self.reserved.extend(member.keys.iter().map(|(key, _)| (*key, member.deadline)));
        }
        self.lanes[next].blocked.push(member);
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

        let Member { lane, sharing: sharing @ Sharing { party, .. }, .. } = *member;
        let (has_same_keys, is_apart) = (sharing.needs_same_keys(), party == Party::Apart);
        let keys = member.keys_in(|row| has_same_keys || self.is_suspect(row));
        let company = (!member.is_alone && !is_apart).then_some(Company { party, keys });
        let rows = || member.keys.iter().map(|(_, row)| row);
        let fits = |batch: &Batch<T>| {
            // It would have to wait for a slower batch with one of its keys anyway.
            holder.map_or(lane == batch.lane, |id| id == batch.id && lane <= batch.lane)
                && company.is_some()
                && (&company, has_same_keys) == (&batch.company, batch.has_same_keys)
                && rows().any(|row| has_same_stores(row, &batch.home))
        };
        let found = batches.iter().position(fits);
        if found.is_some() || holder.is_some() {
            return found;
        }

        let (id, until) = (BatchId(self.next_id), now + self.timing.lock);
        let home = Arc::clone(rows().min_by_key(|row| &row.region.start_key)?);
        let is_aside = is_apart || rows().any(|row| self.is_suspect(row));
        self.next_id += 1;
        self.running.insert(
            id,
            Running {
                lane,
                began: now,
                until,
                requests: 0,
                is_aside,
                is_answered: false,
                is_awaited: false,
            },
        );
        batches.push(Batch { id, requests: Vec::new(), home, lane, has_same_keys, company });
        Some(batches.len() - 1)
    }

    fn is_suspect(&self, row: &Row) -> bool {
        self.suspects.contains_key(&row.region.id)
    }
}

impl<T> Member<T> {
    fn keys_in(&self, counts: impl Fn(&Row) -> bool) -> Vec<u32> {
        let counted = self.keys.iter().filter(|(_, row)| counts(row));
        let mut keys: Vec<u32> = counted.map(|(key, _)| *key).collect();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::Book;

    #[test]
    fn a_request_gets_its_turn_at_keys_that_two_lanes_take_in_turns() {
        let mut book = Book::new(3);
        book.split(b"m");
        let row = Arc::new(book.row(book.owner(b"a")));
        let mut batcher = Batcher::new(Timing::of(Duration::from_secs(3)));
        let mut deadline = Duration::from_secs(3);
        let mut member = |keys: &'static [u32], lane| {
            deadline += Duration::from_millis(1);
            let (request, keys) = (keys, keys.iter().map(|key| (*key, Arc::clone(&row))).collect());
            Member {
                request,
                keys,
                bytes: 0,
                deadline,
                is_alone: false,
                sharing: Sharing::default(),
                lane,
            }
        };

        batcher.add(member(&[0], 0));
        batcher.add(member(&[1], 1));
        let mut running = VecDeque::from(batcher.next_round(Duration::ZERO));
        batcher.add(member(&[0, 1], 1));
        let has_turn = (0..10).any(|_| {
            let Batch { id, requests, .. } = running.pop_front().expect("some batch runs");
            batcher.add(member(requests[0], requests[0][0] as usize));
            batcher.on_released(id);
            running.extend(batcher.next_round(Duration::ZERO));
            requests[0] == [0, 1]
        });
        assert!(has_turn);
    }
}
