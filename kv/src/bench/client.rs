//! Clients that generate load and verify the results.
//!
//! Every client has its own keys, and never more than one write in flight for each. That way, it
//! knows which values a key may have: the last one that was acknowledged, or any later one whose
//! write had an unknown outcome.

use std::time::Instant;

use bytes::Bytes;
use fastrand::Rng;

use super::{PAYLOAD_MIN, Workload, spread_key};

/// More keys are used if many requests are in flight.
const SLOTS_MIN: usize = 64;
const SLOTS_PER_REQUEST: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    Put,
    Get,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LoadJob {
    pub(super) kind: CallKind,
    pub(super) slot: u32,
    /// The value that is being written, or 0 for reads.
    pub(super) number: u64,
    /// When the request was due. Latencies are measured from here, even if it was sent late.
    pub(super) intended: Instant,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum JobResult {
    Done,
    Found(Option<Bytes>),
    /// The value may have been written anyway.
    Failed(String),
}

/// The possible values of a key.
#[derive(Clone, Debug, Default)]
struct LoadSlot {
    acknowledged: Option<u64>,
    /// Later values whose writes had an unknown outcome.
    open: Vec<u64>,
    writing: bool,
    reading: u32,
}

#[derive(Clone, Debug)]
pub(super) struct BenchClient {
    prefix: String,
    /// If set, the keys are spread over all regions, and this is where the first one is.
    spread: Option<u16>,
    slots: Vec<LoadSlot>,
    turn: usize,
    /// Once all keys are written, writes choose among them at random instead of in turn.
    is_random: bool,
    next: u64,
    rng: Rng,
    payload: Bytes,
    pub(super) in_flight: usize,
    pub(super) acknowledged: u64,
}

impl BenchClient {
    /// `run` is part of the client's keys, to tell them apart from those of previous runs.
    pub(super) fn new(run: u64, number: usize, batch: usize, payload: usize) -> BenchClient {
        let mut rng = Rng::with_seed(number as u64);
        let mut noise = vec![0; payload];
        rng.fill(&mut noise);
        let slots = SLOTS_MIN.max(batch * SLOTS_PER_REQUEST);
        BenchClient {
            prefix: format!("bench:{run:x}:{number}"),
            spread: None,
            slots: vec![LoadSlot::default(); slots],
            turn: 0,
            is_random: false,
            next: 1,
            rng,
            payload: noise.into(),
            in_flight: 0,
            acknowledged: 0,
        }
    }

    /// Makes the client use keys in all regions.
    pub(super) fn spread(&mut self) {
        self.spread = Some(self.rng.u16(..));
    }

    /// Gives the client this many keys, at least one for each request in flight.
    pub(super) fn use_keys(&mut self, count: usize) {
        (self.slots, self.is_random) = (vec![LoadSlot::default(); count], true);
    }

    /// Returns the keys that may exist, even if no write of them was acknowledged.
    pub(super) fn touched(&self) -> impl Iterator<Item = Bytes> + '_ {
        let may_exist =
            |slot: &LoadSlot| slot.acknowledged.is_some() || slot.writing || !slot.open.is_empty();
        (0..).zip(&self.slots).filter(move |(_, slot)| may_exist(slot)).map(|(n, _)| self.key(n))
    }

    /// Returns the keys that must exist, and which values they can have.
    pub(super) fn written(&self) -> impl Iterator<Item = Expected> + '_ {
        let written = (0..).zip(&self.slots).filter(|(_, slot)| slot.acknowledged.is_some());
        written.map(|(n, slot)| Expected {
            key: self.key(n),
            acknowledged: slot.acknowledged.unwrap_or_default(),
            open: slot.open.clone(),
        })
    }

    pub(super) fn key(&self, slot: u32) -> Bytes {
        /// 2^16 divided by the golden ratio, so that any series of slots is spread evenly.
        const STRIDE: u16 = 40_503;

        let name = format_args!("{}:{slot}", self.prefix);
        match self.spread {
            Some(first) => spread_key(first.wrapping_add(STRIDE.wrapping_mul(slot as u16)), name),
            None => name.to_string().into(),
        }
    }

    /// Returns a value that can't be compressed, with the number in hexadecimal at its start.
    pub(super) fn value(&self, number: u64) -> Bytes {
        let mut value = Vec::with_capacity(self.payload.len());
        value.extend_from_slice(format!("{number:016x}").as_bytes());
        value.extend_from_slice(&self.payload[PAYLOAD_MIN..]);
        value.into()
    }

    pub(super) fn is_filled(&self) -> bool {
        self.next > self.slots.len() as u64
    }

    pub(super) fn next(&mut self, workload: Workload, intended: Instant) -> LoadJob {
        self.in_flight += 1;
        match workload {
            Workload::Commit | Workload::Put => self.put(intended),
            Workload::Get => self.get(intended),
            Workload::Mixed if self.rng.bool() => self.put(intended),
            Workload::Mixed => self.get(intended),
        }
    }

    fn put(&mut self, intended: Instant) -> LoadJob {
        if self.is_random && self.is_filled() {
            self.turn = self.rng.usize(..self.slots.len());
        }
        let free = self.free(self.turn, |slot| !slot.writing && slot.reading == 0);
        self.turn = (free + 1) % self.slots.len();
        self.slots[free].writing = true;
        let number = self.next;
        self.next += 1;
        LoadJob { kind: CallKind::Put, slot: free as u32, number, intended }
    }

    fn get(&mut self, intended: Instant) -> LoadJob {
        let any = self.rng.usize(..self.slots.len());
        let free = self.free(any, |slot| !slot.writing);
        self.slots[free].reading += 1;
        LoadJob { kind: CallKind::Get, slot: free as u32, number: 0, intended }
    }

    /// Returns an unused key. There is a key for each request, so this always succeeds.
    fn free(&self, from: usize, is_free: impl Fn(&LoadSlot) -> bool) -> usize {
        let count = self.slots.len();
        let mut all = (from..from + count).map(|n| n % count);
        all.find(|&n| is_free(&self.slots[n])).unwrap_or(from)
    }

    /// Processes a result, and checks that reads don't return an impossible value.
    pub(super) fn answered(&mut self, job: LoadJob, outcome: &JobResult) -> Result<(), Wrong> {
        self.in_flight -= 1;
        let key = self.key(job.slot);
        let slot = &mut self.slots[job.slot as usize];
        match job.kind {
            CallKind::Get => slot.reading -= 1,
            CallKind::Put => slot.writing = false,
        }
        match (job.kind, outcome) {
            (CallKind::Put, JobResult::Failed(_)) => slot.open.push(job.number),
            (CallKind::Put, _) => {
                slot.acknowledged = Some(job.number);
                self.acknowledged += 1;
            }
            (CallKind::Get, JobResult::Found(value)) => {
                if let Some(acknowledged) = slot.acknowledged {
                    let open = slot.open.clone();
                    return Expected { key, acknowledged, open }.check(value.as_deref());
                }
            }
            (CallKind::Get, _) => {}
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Expected {
    pub(super) key: Bytes,
    pub(super) acknowledged: u64,
    pub(super) open: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} has {}, after value {acknowledged} was acknowledged", key.escape_ascii(),
    found.map_or("no value of this run".to_owned(), |found| format!("value {found}"))
)]
pub struct Wrong {
    key: Bytes,
    acknowledged: u64,
    found: Option<u64>,
}

impl Expected {
    pub(super) fn check(&self, value: Option<&[u8]>) -> Result<(), Wrong> {
        let found = value.and_then(number_of);
        match found {
            Some(found) if found == self.acknowledged || self.open.contains(&found) => Ok(()),
            _ => Err(Wrong { key: self.key.clone(), acknowledged: self.acknowledged, found }),
        }
    }
}

fn number_of(value: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(value.get(..PAYLOAD_MIN)?).ok()?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> BenchClient {
        BenchClient::new(7, 1, 1, 32)
    }

    #[test]
    fn a_key_has_one_write_in_flight() {
        let mut client = client();
        let now = Instant::now();
        let slots: Vec<u32> = (0..64).map(|_| client.next(Workload::Put, now).slot).collect();
        assert_eq!(slots, (0..64).collect::<Vec<_>>());
        assert!(client.is_filled());
    }

    #[test]
    fn a_given_number_of_keys_is_filled_in_turn_and_then_written_at_random() {
        let mut client = client();
        client.use_keys(1000);
        let mut write = |_| {
            let job = client.next(Workload::Put, Instant::now());
            assert_eq!(client.answered(job, &JobResult::Done), Ok(()));
            job.slot
        };
        assert!((0..1000).map(&mut write).eq(0..1000));
        let later: Vec<u32> = (0..50).map(write).collect();
        assert!(!later.is_sorted() && later.iter().max() > Some(&900), "{later:?}");
    }

    #[test]
    fn a_key_holds_its_last_acknowledged_value_or_an_open_one() {
        let mut client = client();
        let now = Instant::now();
        let jobs: Vec<LoadJob> = (0..65)
            .map(|_| {
                let job = client.next(Workload::Put, now);
                assert_eq!(client.answered(job, &JobResult::Done), Ok(()));
                job
            })
            .collect();
        assert_eq!((jobs[0].slot, jobs[64].slot), (0, 0));
        let expected = client.written().next().unwrap();
        let (first, last) = (client.value(jobs[0].number), client.value(jobs[64].number));
        assert_eq!((first.len(), expected.acknowledged), (32, 65));
        assert_eq!(expected.check(Some(&last)), Ok(()));
        // From a store that has lost acknowledged writes.
        for (value, found) in [(Some(&first[..]), Some(1)), (None, None), (Some(b"x"), None)] {
            let wrong = expected.check(value).unwrap_err();
            assert_eq!((wrong.found, wrong.acknowledged), (found, 65));
        }

        // It's unknown whether this value was written, so both must be accepted.
        for _ in 0..63 {
            let job = client.next(Workload::Put, now);
            assert_eq!(client.answered(job, &JobResult::Done), Ok(()));
        }
        let job = client.next(Workload::Put, now);
        assert_eq!(client.answered(job, &JobResult::Failed("gone".into())), Ok(()));
        let expected = client.written().next().unwrap();
        assert_eq!(expected.check(Some(&last)), Ok(()));
        assert_eq!(expected.check(Some(&client.value(job.number))), Ok(()));
        assert!(expected.check(Some(&first)).is_err());
    }

    #[test]
    fn a_stale_read_is_an_error() {
        let mut client = client();
        let now = Instant::now();
        for _ in 0..64 {
            let job = client.next(Workload::Put, now);
            assert_eq!(client.answered(job, &JobResult::Done), Ok(()));
        }
        let job = client.next(Workload::Get, now);
        let value = client.value(u64::from(job.slot) + 1);
        assert_eq!(client.answered(job, &JobResult::Found(Some(value))), Ok(()));
        let job = client.next(Workload::Get, now);
        assert!(client.answered(job, &JobResult::Found(None)).is_err());
    }
}
