//! Different kinds of clients: a shared counter, shared lists, private keys and shared keys.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use kv_db::{Answer, Cf, Condition, Op, OpResult, Request, Response};
use raftstore::StoreId;

use crate::clients::{LateAnswer, TestClient};
use crate::linearizability::CallId;
use crate::linearizability::lists::{AppendOutcome, Lists, OpId};
use crate::linearizability::store::RequestHistory;
use crate::time::Time;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CounterTally {
    pub added: i64,
    pub unknown: i64,
}

impl CounterTally {
    pub fn check(&self, sum: i64) -> Result<(), String> {
        let range = self.added..=self.added + self.unknown;
        range.contains(&sum).then_some(()).ok_or_else(|| {
            format!("the sum is {sum}, with {} added and {} unknown", self.added, self.unknown)
        })
    }
}

/// Increments a counter again and again.
pub struct CounterClient {
    counter: Rc<RefCell<CounterTally>>,
    key: Bytes,
    /// The result of the last increment.
    last: i64,
}

impl CounterClient {
    pub fn new(counter: Rc<RefCell<CounterTally>>, key: Bytes) -> CounterClient {
        CounterClient { counter, key, last: 0 }
    }
}

impl TestClient for CounterClient {
    fn next(&mut self) -> Option<Request> {
        Some(Op::add(self.key.clone(), 1).into())
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let mut counter = self.counter.borrow_mut();
        match answer {
            Ok(response) => match response.results.as_slice() {
                [OpResult::Integer(sum)] if *sum > self.last => {
                    counter.added += 1;
                    self.last = *sum;
                    Ok(())
                }
                other => Err(format!("after {}, adding 1 gives {other:?}", self.last)),
            },
            Err(why) => {
                counter.unknown += i64::from(why.is_unknown());
                Ok(())
            }
        }
    }
    fn late(&mut self) -> Option<LateAnswer> {
        let counter = Rc::clone(&self.counter);
        Some(Box::new(move |answer| {
            let mut counter = counter.borrow_mut();
            if answer.as_ref().err().is_none_or(|why| !why.is_unknown()) {
                counter.unknown -= 1;
                counter.added += i64::from(answer.is_ok());
            }
        }))
    }
}

/// Appends to shared lists and reads them. The results are checked using [`Lists`].
pub struct ListClient {
    lists: Rc<RefCell<Lists>>,
    keys: Vec<Bytes>,
    reads_percent: u8,
    rng: fastrand::Rng,
    append: Option<OpId>,
    read: Option<OpId>,
}

impl ListClient {
    /// Records all operations in `lists`.
    pub fn new(lists: Rc<RefCell<Lists>>, keys: Vec<Bytes>, reads_percent: u8, seed: u64) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        ListClient { lists, keys, reads_percent, rng, append: None, read: None }
    }
}

impl TestClient for ListClient {
    fn next(&mut self) -> Option<Request> {
        let key = self.keys[self.rng.usize(..self.keys.len())].clone();
        let mut lists = self.lists.borrow_mut();
        if self.rng.u8(..100) < self.reads_percent {
            self.read = Some(lists.read(&key));
            return Some(Op::get(key).into());
        }
        let (op, token) = lists.append(&key);
        self.append = Some(op);
        let append = Op::Append { cf: Cf::Default, key: key.clone(), value: token };
        if self.rng.u8(..10) > 0 {
            return Some(append.into());
        }
        // Both are in the same request, so the read must see exactly this append.
        self.read = Some(lists.read(&key));
        Some(Request::new(vec![append, Op::get(key)]))
    }

    fn sent(&mut self, to: StoreId, now: Time) {
        for op in self.append.into_iter().chain(self.read) {
            self.lists.borrow_mut().sent(op, to, now);
        }
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let mut lists = self.lists.borrow_mut();
        let (append, read) = (self.append.take(), self.read.take());
        match answer {
            Ok(response) => {
                let mut results = response.results.iter();
                if let Some(op) = append {
                    match results.next() {
                        Some(OpResult::Length(length)) => {
                            lists.appended(op, AppendOutcome::Length(*length));
                        }
                        other => return Err(format!("an append gives {other:?}")),
                    }
                }
                if let Some(op) = read {
                    match results.next() {
                        Some(OpResult::Value(value)) => lists.was_read(op, value.clone()),
                        other => return Err(format!("a read gives {other:?}")),
                    }
                }
                results.next().map_or(Ok(()), |more| Err(format!("unexpected result {more:?}")))
            }
            Err(why) => {
                if let Some(op) = append {
                    let outcome = if why.is_unknown() {
                        AppendOutcome::Unknown
                    } else {
                        AppendOutcome::Refused
                    };
                    lists.appended(op, outcome);
                }
                if let Some(op) = read {
                    lists.read_failed(op);
                }
                Ok(())
            }
        }
    }
    fn late(&mut self) -> Option<LateAnswer> {
        let (lists, op) = (Rc::clone(&self.lists), self.append?);
        Some(Box::new(move |answer| {
            let outcome = match answer {
                Ok(response) => match response.results.first() {
                    Some(OpResult::Length(length)) => AppendOutcome::Length(*length),
                    _ => AppendOutcome::Unknown,
                },
                Err(why) if why.is_unknown() => AppendOutcome::Unknown,
                Err(_) => AppendOutcome::Refused,
            };
            lists.borrow_mut().appended(op, outcome);
        }))
    }
}

/// Writes one key after another, and checks that none of them get lost.
pub struct OwnKeys {
    number: usize,
    rng: fastrand::Rng,
    /// The number of keys that must exist.
    count: usize,
    /// The last write has timed out, so it will be repeated.
    unsure: bool,
    scanning: bool,
}

impl OwnKeys {
    pub fn new(number: usize, seed: u64) -> OwnKeys {
        let rng = fastrand::Rng::with_seed(seed);
        OwnKeys { number, rng, count: 0, unsure: false, scanning: false }
    }

    fn key(&self, at: usize) -> Bytes {
        format!("{} {at:08}", self.number).into()
    }

    fn value(&self, at: usize) -> Bytes {
        format!("x {} {at} y", self.number).into()
    }

    pub fn range(&self) -> (Bytes, Bytes) {
        (self.key(0), self.key(self.count + 1))
    }

    pub fn check(&self, pairs: &[(Bytes, Bytes)]) -> Result<(), String> {
        let count = pairs.len();
        let expected = self.count..=self.count + usize::from(self.unsure);
        if !expected.contains(&count) {
            return Err(format!("client {} has put {expected:?} keys, finds {count}", self.number));
        }
        let wrong = |(at, (key, value)): &(usize, &(Bytes, Bytes))| {
            *key != self.key(*at) || *value != self.value(*at)
        };
        match pairs.iter().enumerate().find(wrong) {
            Some((at, pair)) => Err(format!("client {} finds {pair:?} at {at}", self.number)),
            None => Ok(()),
        }
    }
}

impl TestClient for OwnKeys {
    fn next(&mut self) -> Option<Request> {
        self.scanning = !self.unsure && self.rng.bool();
        if self.scanning {
            let (start, end) = self.range();
            return Some(Op::scan(start, end, u32::MAX).into());
        }
        self.unsure = true;
        Some(Op::put(self.key(self.count), self.value(self.count)).into())
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let Ok(response) = answer else { return Ok(()) };
        match response.results.as_slice() {
            [OpResult::Pairs { pairs, more: false }] if self.scanning => self.check(pairs),
            [OpResult::Put { written: true, .. }] if !self.scanning => {
                (self.count, self.unsure) = (self.count + 1, false);
                Ok(())
            }
            other => Err(format!("client {} is told {other:?}", self.number)),
        }
    }
}

/// How frequent each kind of request is compared to the others, or 0 for never.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mix {
    pub get: u32,
    /// Some of them conditional.
    pub put: u32,
    pub delete: u32,
    pub add: u32,
    pub append: u32,
    /// Compares with the last value that the client has seen.
    pub compare_and_set: u32,
    /// Scans and counts. Since these involve all keys, checking them is expensive.
    pub scan: u32,
    /// Several operations on two different keys.
    pub multi: u32,
}

impl Default for Mix {
    /// Everything that involves a single key.
    fn default() -> Mix {
        Mix { get: 6, put: 3, delete: 1, add: 2, append: 1, compare_and_set: 2, scan: 0, multi: 0 }
    }
}

/// All shared keys start with this.
pub const PREFIX: &str = "shared ";

/// Generates random requests for shared keys.
#[derive(Debug)]
pub struct RequestGenerator {
    prefix: String,
    number: usize,
    keys: Vec<Bytes>,
    mix: Mix,
    rng: fastrand::Rng,
    /// Makes the client's values unique.
    serial: u64,
    seen: BTreeMap<Bytes, Option<Bytes>>,
}

impl RequestGenerator {
    pub fn new(prefix: &str, number: usize, keys: usize, mix: Mix, seed: u64) -> RequestGenerator {
        let keys = RequestGenerator::keys(prefix, keys);
        let (prefix, rng) = (prefix.to_owned(), fastrand::Rng::with_seed(seed));
        RequestGenerator { prefix, number, keys, mix, rng, serial: 0, seen: BTreeMap::new() }
    }

    pub fn keys(prefix: &str, count: usize) -> Vec<Bytes> {
        (0..count.max(1)).map(|n| format!("{prefix}{n}").into()).collect()
    }

    fn key(&mut self) -> Bytes {
        self.keys[self.rng.usize(..self.keys.len())].clone()
    }

    /// A unique value. It should be a number, so that it can be incremented.
    fn value(&mut self) -> Bytes {
        self.serial += 1;
        (self.number as u64 * 1_000_000 + self.serial).to_string().into()
    }

    fn put(&mut self) -> Op {
        let (key, value) = (self.key(), self.value());
        let condition = match self.rng.u8(..6) {
            0 => Condition::IfAbsent,
            1 => Condition::IfPresent,
            _ => Condition::None,
        };
        Op::Put { cf: Cf::Default, key, value, condition, return_old: self.rng.bool() }
    }

    fn compare_and_set(&mut self) -> Op {
        let key = self.key();
        let expected = self.seen.get(&key).cloned().flatten();
        let new = (self.rng.u8(..4) > 0).then(|| self.value());
        Op::compare_and_set(key, expected, new)
    }

    fn scan(&mut self) -> Op {
        let start = Bytes::copy_from_slice(self.prefix.as_bytes());
        // The prefix with its last byte incremented, which is the end of the range.
        let mut end = start.to_vec();
        end.last_mut().into_iter().for_each(|last| *last += 1);
        let (end, cf) = (Bytes::from(end), Cf::Default);
        if self.rng.u8(..3) == 0 {
            return Op::Count { cf, start, end };
        }
        let (reverse, keys_only) = (self.rng.bool(), self.rng.u8(..4) == 0);
        Op::Scan { cf, start, end, limit: self.rng.u32(1..10), reverse, keys_only }
    }

    pub fn draw(&mut self) -> Request {
        let Mix { get, put, delete, add, append, compare_and_set, scan, multi } = self.mix;
        let weights = [get, put, delete, add, append, compare_and_set, scan, multi];
        let mut at = self.rng.u32(..weights.iter().sum::<u32>().max(1));
        let kind = weights.iter().position(|&weight| match at.checked_sub(weight) {
            Some(rest) => {
                at = rest;
                false
            }
            None => true,
        });
        let key = self.key();
        match kind {
            Some(1) => self.put().into(),
            Some(2) => Op::Delete { cf: Cf::Default, key, return_old: self.rng.bool() }.into(),
            Some(3) => Op::add(key, self.rng.i64(-3..10)).into(),
            Some(4) => Op::Append { cf: Cf::Default, key, value: self.value() }.into(),
            Some(5) => self.compare_and_set().into(),
            Some(6) => self.scan().into(),
            Some(7) => Request::new(vec![self.put(), Op::get(key), Op::add(self.key(), 1)]),
            _ => Op::get(key).into(),
        }
    }

    /// Remembers the latest value of each key, for compare-and-set.
    pub fn saw(&mut self, request: &Request, response: &Response) {
        if let ([Op::Get { key, .. }], [OpResult::Value(value)]) =
            (&request.ops[..], &response.results[..])
        {
            self.seen.insert(key.clone(), value.clone());
        }
    }
}

/// Uses the same keys as other clients, so we have to check their common history.
pub struct SharedClient {
    history: Rc<RefCell<RequestHistory>>,
    number: usize,
    wishes: RequestGenerator,
    waits: Option<(CallId, Request)>,
}

impl SharedClient {
    /// Records all operations in `history`.
    pub fn new(
        history: Rc<RefCell<RequestHistory>>,
        number: usize,
        keys: usize,
        mix: Mix,
        seed: u64,
    ) -> SharedClient {
        let wishes = RequestGenerator::new(PREFIX, number, keys, mix, seed);
        SharedClient { history, number, wishes, waits: None }
    }

    pub fn keys(count: usize) -> Vec<Bytes> {
        RequestGenerator::keys(PREFIX, count)
    }
}

impl TestClient for SharedClient {
    fn next(&mut self) -> Option<Request> {
        let request = self.wishes.draw();
        let call = self.history.borrow_mut().invoke(self.number, request.clone());
        self.waits = Some((call, request.clone()));
        Some(request)
    }

    fn sent(&mut self, to: StoreId, now: Time) {
        if let Some((call, _)) = self.waits {
            self.history.borrow_mut().sent(call, to.0, now);
        }
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let Some((call, request)) = self.waits.take() else {
            return Err("reply without a request".to_owned());
        };
        let mut history = self.history.borrow_mut();
        match answer {
            Ok(response) => {
                self.wishes.saw(&request, response);
                history.answer(call, response.clone());
            }
            // We don't know the outcome, so we can't record anything.
            Err(why) if why.is_unknown() => {}
            Err(_) => history.refuse(call),
        }
        Ok(())
    }
    fn late(&mut self) -> Option<LateAnswer> {
        let (call, _) = self.waits.as_ref()?;
        let (history, call) = (Rc::clone(&self.history), *call);
        Some(Box::new(move |answer| match answer {
            Ok(response) => history.borrow_mut().answer(call, response.clone()),
            Err(why) if why.is_unknown() => {}
            Err(_) => history.borrow_mut().refuse(call),
        }))
    }
}
