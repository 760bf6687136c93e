//! Executes the operations of a request.
//!
//! All replicas execute the same operations and must end up with the same data, so this must not
//! depend on e.g. the clock. The keys must first be checked with [`first_outside`].

pub(crate) mod across;
pub(crate) mod expiry;
pub(crate) mod rules;

use std::io::Write as _;

use bytes::Bytes;
use raftstore::command::AdminCommand;
use raftstore::{Epoch, Refusal, Region, RegionId, StoreChange};

use self::expiry::{Deadline, delete_expired, expire, set_deadline};
use self::rules::{Space, pair_bytes};
use super::prefetch;
use crate::command::answer::{Answer, Error};
use crate::command::meaning::Meaning;
use crate::command::pattern;
use crate::command::step::{Lock, Skips};
use crate::command::{
    Cf, Condition, Op, OpError, OpResult, Request, Response, SHARED_BYTES_MIN, VALUE_BYTES_MAX,
};
use crate::engine::rows::ledger::{Claim, Facts};
use crate::engine::rows::watches;
use crate::engine::{Read, RegionData, RegionState, Value, WriteBatch};

/// Visiting a key counts as this many steps of [`pattern::matches`].
const KEY_STEPS: usize = 16;

/// Matching gets this many more steps for each byte of the keys, and for each step of visiting them.
const STEPS_PER_BYTE: usize = 16;

pub(crate) fn first_outside<'a>(op: &Op<&'a [u8]>, region: &Region) -> Option<&'a [u8]> {
    let outside = |key: &'a [u8]| (!region.contains(key)).then_some(key);
    match *op {
        Op::Scan { .. } if matches!(op.meaning(), Some(Meaning::Keys { .. })) => None,
        Op::Scan { start, end, .. } | Op::Count { start, end, .. } => {
            let is_end = end.is_empty() || end == region.end_key.as_slice();
            let start = if start.is_empty() { None } else { outside(start) };
            start.or_else(|| if is_end { None } else { outside(end) })
        }
        _ => op.key().and_then(|&key| outside(key)),
    }
}

/// Returns a region, or an error if its key range has changed since `asked`.
pub(crate) fn region_of(asked: Epoch, id: RegionId, state: &dyn Read) -> Answer<RegionState> {
    let known = state.region(id).ok_or(Refusal::RegionNotFound(id))?;
    if asked.version != known.region.epoch.version {
        let current = Box::new(Region::clone(&known.region));
        return Err(Refusal::EpochNotMatch { asked, current }.into());
    }
    Ok(known)
}

/// Returns true if a key has expired by now, but not yet according to the log.
pub(crate) fn finds_expired(
    request: &Request,
    region: RegionId,
    state: &dyn Read,
    now: u64,
) -> bool {
    let time = state.region(region).map_or(0, |region| region.time);
    let content = state.content().data(region);
    let mut ops = request
        .ops
        .iter()
        .filter(|op| op.cf() == Cf::Default || matches!(op.meaning(), Some(Meaning::Keys { .. })));
    ops.any(|op| match op.key() {
        Some(key) => content.expiry(key).is_some_and(|at| time < at && at <= now),
        None => content.count_expired(now) > content.count_expired(time),
    })
}

/// Returns the number of expired keys that were not deleted yet.
pub(crate) fn count_expired(region: RegionId, state: &dyn Read) -> u64 {
    state.region(region).map_or(0, |at| state.content().data(region).count_expired(at.time))
}

/// Executes a read-only request. `now` is only used for remaining lifetimes, because it's up to the
/// log whether a key has expired.
pub(crate) fn query(
    request: &Request,
    asked: Epoch,
    region: RegionId,
    from: &dyn Read,
    now: u64,
) -> Answer {
    let RegionState { region, time, .. } = region_of(asked, region, from)?;
    let region = &*region;
    if !request.is_read_only() {
        return Err(Error::NotReadOnly);
    }
    let ops = || request.ops.iter().map(Op::borrowed);
    if let Some(key) = ops().find_map(|op| first_outside(&op, region)) {
        return Err(Error::key_not_in(region, key));
    }
    let content = from.content();
    let from = content.data(region.id);
    if let Some(facts) = Facts::of(from) {
        check_locks(facts, ops(), region, from)?;
    }

    let mut reads = ReadBudget { now: now.max(time), ..ReadBudget::new(region, time) };
    let mut results = Vec::with_capacity(request.ops.len());
    for ops in request.ops.chunks(prefetch::KEYS) {
        // The lookups mostly wait for memory, so let those of a piece overlap.
        if ops.len() > 1 {
            content.prefetch(ops.iter().filter_map(|op| Some((region.id, &op.key()?[..]))));
        }
        results.extend(ops.iter().map(|op| reads.run(&op.borrowed(), from)));
    }
    Ok(Response { results })
}

/// Fails if the operations meet a lock, or if the region has retired.
pub(crate) fn check_locks<'a>(
    facts: Facts,
    ops: impl Iterator<Item = Op<&'a [u8]>>,
    region: &Region,
    data: &RegionData,
) -> Result<(), Error> {
    if facts.is_retired {
        return Err(Refusal::RegionNotFound(region.id).into());
    }
    if facts.locks > 0 && Claim::of(ops).obstacle(data).is_some() {
        return Err(Error::Locked);
    }
    Ok(())
}

/// Executes the writes of a committed transaction in one region, at the time of its lock.
pub(crate) fn locked_writes(
    lock: &Lock<'_>,
    skips: &Skips,
    region: &Region,
    to: &mut WriteBatch<'_>,
) {
    let now = std::mem::replace(&mut to.time, lock.time);
    // The coordinator has already skipped whatever didn't fit into the response.
    let mut reads = ReadBudget { counts_old: false, ..ReadBudget::new(region, lock.time) };
    for (op, _) in lock.ops().zip(0..).filter(|(_, at)| !skips.contains(*at)) {
        run(&op, to, &mut reads, /* wanted */ false);
    }
    to.time = now;
}

/// Reads that share a response.
pub(crate) struct ReadBudget<'r> {
    region: &'r Region,
    /// Keys that expire at this time, or earlier, no longer exist.
    time: u64,
    /// For remaining lifetimes.
    now: u64,
    space: Space,
    /// For matching patterns.
    steps_left: usize,
    keys_matched: u64,
    /// Whether the old values that writes return count, see [`crate::persist::format1::is_format_of`].
    pub(crate) counts_old: bool,
}

impl<'r> ReadBudget<'r> {
    pub(crate) fn new(region: &'r Region, time: u64) -> ReadBudget<'r> {
        ReadBudget {
            region,
            time,
            now: time,
            space: Space::new(),
            steps_left: pattern::STEPS_MAX,
            keys_matched: 0,
            counts_old: true,
        }
    }

    fn get<'a>(&self, from: &'a RegionData, cf: Cf, key: &[u8]) -> Option<&'a Value> {
        if cf == Cf::Default && is_expired(from, key, self.time) {
            return None;
        }
        from.value(cf, key)
    }

    /// Executes an operation. Panics unless it is [read-only](Op::is_read_only).
    fn run(&mut self, op: &Op<&[u8]>, from: &RegionData) -> OpResult {
        match *op {
            Op::Get { cf, key } => match self.get(from, cf, key) {
                None => OpResult::Value(None),
                Some(value) if self.space.takes(value.len()) => OpResult::Value(Some(share(value))),
                Some(_) => OpResult::Failed(OpError::ResponseTooLarge),
            },
            Op::Exists { cf, key } => OpResult::Exists(self.get(from, cf, key).is_some()),
            Op::Length { cf, key } => {
                OpResult::Length(self.get(from, cf, key).map_or(0, |value| value.len() as u64))
            }
            Op::Scan { cf, start, end, limit, reverse, keys_only } => {
                if let Some(Meaning::Keys { pattern }) = op.meaning() {
                    return self.matching(from, pattern).unwrap_or_else(OpResult::Failed);
                }
                let (start, end) = self.clip(start, end);
                self.scan(from, cf, (start, end), limit, reverse, keys_only)
            }
            Op::Count { cf, start, end } => {
                let (start, end) = self.clip(start, end);
                OpResult::Count(
                    from.count(cf, start, end) - self.count_expired(from, cf, start, end),
                )
            }
            Op::ExpiresAt { key, remaining } => {
                let time = |deadline: Deadline| match remaining {
                    true => deadline.time.saturating_sub(self.now),
                    false => deadline.wall(from, self.region),
                };
                OpResult::Integer(
                    match (self.get(from, Cf::Default, key), Deadline::of(from, key)) {
                        (None, _) => -2,
                        (Some(_), None) => -1,
                        (Some(_), Some(deadline)) => {
                            i64::try_from(time(deadline)).unwrap_or(i64::MAX)
                        }
                    },
                )
            }
            _ => unreachable!("only reads are carried out as reads"),
        }
    }

    /// Counts the keys that have expired, but still exist.
    fn count_expired(&self, from: &RegionData, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        match (cf, start, end) {
            (Cf::Default, b"", b"") => from.count_expired(self.time),
            (Cf::Default, ..) => {
                let within = |key: &&[u8]| *key >= start && (end.is_empty() || *key < end);
                from.expired(self.time).filter(within).count() as u64
            }
            _ => 0,
        }
    }

    /// Restricts a range to the region.
    fn clip<'a>(&self, start: &'a [u8], end: &'a [u8]) -> (&'a [u8], &'a [u8])
    where
        'r: 'a,
    {
        let region = self.region;
        let start = if start.is_empty() { &region.start_key } else { start };
        (start, if end.is_empty() { &region.end_key } else { end })
    }

    fn scan(
        &mut self,
        from: &RegionData,
        cf: Cf,
        (start, end): (&[u8], &[u8]),
        limit: u32,
        reverse: bool,
        keys_only: bool,
    ) -> OpResult {
        let mut pairs = Vec::new();
        let mut more = false;
        let has_expired = cf == Cf::Default && from.count_expired(self.time) > 0;
        from.scan(cf, start, end, reverse, &mut |key, value| {
            if has_expired && is_expired(from, key, self.time) {
                return true;
            }
            let value = if keys_only { &[] } else { value };
            more = pairs.len() >= limit as usize || !self.space.takes(pair_bytes(key, value));
            if !more {
                pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            }
            !more
        });
        if more && pairs.is_empty() && limit > 0 {
            // Without a single key, the caller couldn't tell where to continue.
            return OpResult::Failed(OpError::ResponseTooLarge);
        }
        OpResult::Pairs { pairs, more }
    }

    /// Returns all keys that match a pattern.
    ///
    /// The steps that are allowed grow with the first pass over the keys. An ordinary pattern thus
    /// works for any number of them, but a request can't go through them again and again.
    fn matching(&mut self, from: &RegionData, pattern: &[u8]) -> Result<OpResult, OpError> {
        let (start, end) = pattern::bounds(pattern);
        let (start, end) = self.clip(&start, &end);
        let all = from.count(Cf::Default, b"", b"");

        let mut pairs = Vec::new();
        for key in from.keys(Cf::Default, start, end) {
            if self.keys_matched < all {
                self.keys_matched += 1;
                self.steps_left =
                    self.steps_left.saturating_add(STEPS_PER_BYTE * (KEY_STEPS + key.len()));
            }
            self.steps_left =
                self.steps_left.checked_sub(KEY_STEPS).ok_or(OpError::PatternTooSlow)?;

            let Some(is_match) = pattern::matches(pattern, key, &mut self.steps_left) else {
                self.steps_left = 0;
                return Err(OpError::PatternTooSlow);
            };
            if is_match && !is_expired(from, key, self.time) {
                if !self.space.takes(pair_bytes(key, b"")) {
                    return Err(OpError::ResponseTooLarge);
                }
                pairs.push((own(key), Bytes::new()));
            }
        }
        Ok(OpResult::Pairs { pairs, more: false })
    }
}

fn is_expired(from: &RegionData, key: &[u8], time: u64) -> bool {
    from.expiry(key).is_some_and(|at| at <= time)
}

/// Executes an operation. If the response is not needed, values are left out and reads are skipped.
pub(crate) fn run(
    op: &Op<&[u8]>,
    to: &mut WriteBatch<'_>,
    reads: &mut ReadBudget<'_>,
    wanted: bool,
) -> OpResult {
    if let (Cf::Default, Some(key)) = (op.cf(), op.key())
        && is_expired(to.data(), key, to.time)
    {
        to.delete(Cf::Default, key);
    }
    if reads.counts_old && !reads.space.takes(old_bytes(op, to)) {
        return OpResult::Failed(OpError::ResponseTooLarge);
    }

    let result = dispatch(op, to, reads, wanted);
    if to.data().has_private_rows()
        && let Some(key) = written_key(op, &result)
    {
        watches::on_write(to, key);
    }
    result
}

/// Returns the key of the default column family that an operation has written, if only with the
/// value that it had.
pub(crate) fn written_key<'a>(op: &Op<&'a [u8]>, result: &OpResult) -> Option<&'a [u8]> {
    let has_written = match (op, result) {
        (Op::Add { .. }, OpResult::Integer(_)) | (Op::Append { .. }, OpResult::Length(_)) => true,
        (Op::CompareAndSet { expected: None, new: None, .. }, _) => false,
        (Op::Expire { .. }, OpResult::Exists(yes))
        | (
            _,
            OpResult::Put { written: yes, .. }
            | OpResult::Deleted { existed: yes, .. }
            | OpResult::Swapped { swapped: yes, .. },
        ) => *yes,
        _ => false,
    };
    op.key().copied().filter(|_| has_written && op.cf() == Cf::Default)
}

#[inline]
fn dispatch(
    op: &Op<&[u8]>,
    to: &mut WriteBatch<'_>,
    reads: &mut ReadBudget<'_>,
    wanted: bool,
) -> OpResult {
    match *op {
        Op::Put { cf, key, value, condition, return_old } => {
            put(to, cf, key, value, condition, return_old && wanted)
        }
        Op::PutExpiring { key, value, condition, expected, expiry, return_old } => {
            let return_old = return_old && wanted;
            let current = to.get(Cf::Default, key);
            if expected.is_some_and(|expected| current.as_deref() != Some(expected)) {
                let old = current.as_deref().filter(|_| return_old).map(own);
                return OpResult::Put { written: false, old };
            }
            let before = Deadline::of(to.data(), key);
            let result = put(to, Cf::Default, key, value, condition, return_old);
            if matches!(result, OpResult::Put { written: true, .. }) {
                set_deadline(to, key, Deadline::after(expiry, before, to, reads.region));
            }
            result
        }
        Op::Expire { key, expiry, condition, order } => {
            OpResult::Exists(expire(to, reads.region, key, expiry, condition, order))
        }
        Op::DeleteExpired { limit } => {
            OpResult::Count(delete_expired(to, reads.region, limit as usize))
        }
        Op::DeleteAll => OpResult::Count(to.delete_all()),
        Op::Check { key, value, expires, .. } => {
            OpResult::Exists(check(op, to.data(), reads, (key, value), expires))
        }
        Op::ChangeStores { change } => match StoreChange::decode(change) {
            Ok(change) => change_stores(to, reads.region, change),
            // Already validated, so this can't happen.
            Err(_) => OpResult::Count(0),
        },
        Op::Delete { cf, key, return_old } => {
            let old = if return_old && wanted { owned(to, cf, key) } else { None };
            OpResult::Deleted { existed: to.delete(cf, key), old }
        }
        Op::Add { cf, key, delta } => match op.meaning() {
            Some(Meaning::Watch { key, token }) => {
                OpResult::Integer(watches::watch(to, reads.region, key, token))
            }
            _ => add(to, cf, key, delta).map_or_else(OpResult::Failed, OpResult::Integer),
        },
        Op::Append { cf, key, value } => append(to, cf, key, value),
        Op::CompareAndSet { cf, key, expected, new } => {
            compare_and_set(to, (cf, key), expected, new, wanted)
        }
        _ if !wanted => OpResult::Value(None),
        ref read => reads.run(read, to.data()),
    }
}

fn check(
    op: &Op<&[u8]>,
    from: &RegionData,
    reads: &mut ReadBudget<'_>,
    (key, value): (&[u8], Option<&[u8]>),
    expires: i64,
) -> bool {
    let is_same = || from.get(Cf::Default, key).as_deref() == value;
    match op.meaning() {
        Some(Meaning::Differs { .. }) => !is_same(),
        Some(Meaning::Unwritten { token, .. }) => {
            watches::token(from, key).is_some_and(|it| token.is_some_and(|token| *token == it))
        }
        _ => {
            let expiry = Op::ExpiresAt { key, remaining: false };
            is_same() && reads.run(&expiry, from) == OpResult::Integer(expires)
        }
    }
}

fn compare_and_set(
    to: &mut WriteBatch<'_>,
    (cf, key): (Cf, &[u8]),
    expected: Option<&[u8]>,
    new: Option<&[u8]>,
    wanted: bool,
) -> OpResult {
    let current = to.get(cf, key);
    if current.as_deref() != expected {
        let current = current.as_deref().filter(|_| wanted).map(own);
        return OpResult::Swapped { swapped: false, current };
    }
    match new {
        Some(value) => drop(put(to, cf, key, value, Condition::None, false)),
        None => drop(to.delete(cf, key)),
    }
    OpResult::Swapped { swapped: true, current: None }
}

/// Matches writes that return the old value. These have no effect if the value doesn't fit
/// into the response.
pub fn returns_old<B>(op: &Op<B>) -> bool {
    matches!(
        op,
        Op::Put { return_old: true, .. }
            | Op::PutExpiring { return_old: true, .. }
            | Op::Delete { return_old: true, .. }
            | Op::CompareAndSet { .. }
    )
}

/// Returns the size of the old value, for operations that return it.
fn old_bytes(op: &Op<&[u8]>, from: &WriteBatch<'_>) -> usize {
    let key = op.key().filter(|_| returns_old(op));
    key.and_then(|key| from.data().value(op.cf(), key)).map_or(0, |value| value.len())
}

pub(crate) fn change_stores(
    to: &mut WriteBatch<'_>,
    region: &Region,
    change: StoreChange,
) -> OpResult {
    let outcome = AdminCommand::ChangeStores(change).apply(to.region.as_ref().unwrap_or(region));
    to.region = outcome.region.or(to.region.take());
    to.lead = outcome.lead.or(to.lead);
    match outcome.result {
        Ok(0) => OpResult::Count(1),
        Ok(joined) => OpResult::Integer(joined.cast_signed()),
        Err(why) => OpResult::Failed(why.into()),
    }
}

/// Writes a value that doesn't expire, provided that the condition is met.
fn put(
    to: &mut WriteBatch<'_>,
    cf: Cf,
    key: &[u8],
    value: &[u8],
    condition: Condition,
    return_old: bool,
) -> OpResult {
    let old = if return_old { owned(to, cf, key) } else { None };
    let written = match condition {
        Condition::None => true,
        Condition::IfAbsent => to.get(cf, key).is_none(),
        Condition::IfPresent => to.get(cf, key).is_some(),
    };
    if written {
        to.put(cf, key, value);
    }
    if written && cf == Cf::Default {
        to.set_expiry(key, None);
    }
    OpResult::Put { written, old }
}

fn add(to: &mut WriteBatch<'_>, cf: Cf, key: &[u8], delta: i64) -> Result<i64, OpError> {
    let number = match to.get(cf, key) {
        None => 0,
        Some(text) => parse(&text).ok_or(OpError::NotAnInteger)?,
    };
    let sum = number.checked_add(delta).ok_or(OpError::Overflow)?;
    // Large enough for any 64-bit integer.
    let mut text = [0; 20];
    let mut rest = &mut text[..];
    write!(rest, "{sum}").map_err(|_| OpError::Overflow)?;
    let len = 20 - rest.len();
    to.put(cf, key, &text[..len]);
    Ok(sum)
}

/// Parses a 64-bit integer as strictly as Redis, e.g. without leading zeros.
fn parse(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let shortest = match digits {
        [b'0'] => text.len() == 1,
        [b'1'..=b'9', ..] => true,
        _ => false,
    };
    if !shortest {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn append(to: &mut WriteBatch<'_>, cf: Cf, key: &[u8], value: &[u8]) -> OpResult {
    let Some(len) = to.get(cf, key).map(|old| old.len()) else {
        to.put(cf, key, value);
        return OpResult::Length(value.len() as u64);
    };
    if len + value.len() > VALUE_BYTES_MAX {
        return OpResult::Failed(OpError::ValueTooLarge);
    }

    to.append(cf, key, len, value);
    OpResult::Length((len + value.len()) as u64)
}

fn own(value: &[u8]) -> Bytes {
    Bytes::copy_from_slice(value)
}

/// Converts a value for the response. Large ones are shared rather than copied, or many concurrent
/// requests could exhaust the memory.
fn share(value: &Value) -> Bytes {
    if value.len() < SHARED_BYTES_MIN {
        return own(value);
    }
    Bytes::from_owner(value.clone())
}

fn owned(from: &WriteBatch<'_>, cf: Cf, key: &[u8]) -> Option<Bytes> {
    from.data().value(cf, key).map(share)
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use proptest::prelude::*;
    use raft::LogId;
    use raftstore::{RegionId, StoreId};

    use super::*;
    use crate::command::RESPONSE_BYTES_MAX;
    use crate::command::encoding::Ops;
    use crate::command::{Expiry, Request};
    use crate::engine::{MemEngine, RegionState};

    struct Fixture {
        engine: MemEngine,
        region: Region,
        index: u64,
        now: u64,
    }

    impl Fixture {
        fn new() -> Fixture {
            let region = Region::first(&[StoreId(1)]);
            let mut engine = MemEngine::new();
            engine.set_region(RegionState {
                region: Arc::new(region.clone()),
                applied: LogId::ZERO,
                time: 0,
            });
            Fixture { engine, region, index: 0, now: 0 }
        }

        fn run(&mut self, ops: Vec<Op>) -> Vec<OpResult> {
            self.index += 1;
            let bytes = Request::new(ops).encode().expect("within the limits");
            let (region, now) = (&self.region, self.now);
            self.engine.write(RegionId::FIRST, LogId::new(1, self.index), |batch| {
                batch.time = batch.time.max(now);
                let mut reads = ReadBudget::new(region, batch.time);
                let ops = Ops::read(&bytes).expect("just encoded").flatten();
                ops.map(|op| run(&op, batch, &mut reads, true)).collect()
            })
        }

        fn one(&mut self, op: Op) -> OpResult {
            self.run(vec![op]).remove(0)
        }

        fn read(&self, ops: Vec<Op>) -> Response {
            let (asked, region, now) = (self.region.epoch, self.region.id, self.now);
            let answer = self
                .engine
                .read(|state| super::query(&Request::new(ops), asked, region, state, now));
            answer.expect("reads of this region")
        }
    }

    fn value(text: &'static str) -> OpResult {
        OpResult::Value(Some(text.into()))
    }

    #[test]
    fn add_takes_numbers_as_redis_does() {
        let mut store = Fixture::new();
        assert_eq!(store.one(Op::add("n", 5)), OpResult::Integer(5));
        assert_eq!(store.one(Op::add("n", -7)), OpResult::Integer(-2));
        assert_eq!(store.one(Op::get("n")), value("-2"));
        for good in ["0", "-1", "10", "9223372036854775807", "-9223372036854775808"] {
            store.one(Op::put("n", good));
            assert_eq!(
                store.one(Op::add("n", 0)),
                OpResult::Integer(good.parse().expect("a number"))
            );
            assert_eq!(store.one(Op::get("n")), value(good));
        }
        let bad =
            ["", " 1", "1 ", "+1", "01", "-0", "00", "-", "1.0", "1e3", "x", "9223372036854775808"];
        for bad in bad {
            store.one(Op::put("n", bad));
            assert_eq!(
                store.one(Op::add("n", 1)),
                OpResult::Failed(OpError::NotAnInteger),
                "{bad:?}"
            );
            assert_eq!(store.one(Op::get("n")), value(bad), "unchanged");
        }
        store.one(Op::put("n", "9223372036854775807"));
        assert_eq!(store.one(Op::add("n", 1)), OpResult::Failed(OpError::Overflow));
        store.one(Op::put("n", "-9223372036854775808"));
        assert_eq!(store.one(Op::add("n", -1)), OpResult::Failed(OpError::Overflow));
    }

    #[test]
    fn append_grows_a_value_up_to_the_limit() {
        let mut store = Fixture::new();
        let append = |value: Bytes| Op::Append { cf: Cf::Default, key: "k".into(), value };
        assert_eq!(store.one(append("ab".into())), OpResult::Length(2));
        assert_eq!(store.one(append("c".into())), OpResult::Length(3));
        assert_eq!(store.one(Op::get("k")), value("abc"));
        let rest = VALUE_BYTES_MAX - 3;
        assert_eq!(
            store.one(append(vec![0; rest + 1].into())),
            OpResult::Failed(OpError::ValueTooLarge)
        );
        let length = Op::Length { cf: Cf::Default, key: "k".into() };
        assert_eq!(store.one(length), OpResult::Length(3));
        assert_eq!(
            store.one(append(vec![0; rest].into())),
            OpResult::Length(VALUE_BYTES_MAX as u64)
        );
    }

    #[test]
    fn append_copies_a_value_only_while_it_is_shared() {
        let mut store = Fixture::new();
        let append = || Op::Append { cf: Cf::Default, key: "k".into(), value: "more".into() };
        let address = |store: &Fixture| {
            store.engine.read(|state| state.get(Cf::Default, b"k").map(|value| value.as_ptr()))
        };
        store.run(vec![Op::put("k", vec![7; SHARED_BYTES_MIN]), append()]);

        let before = address(&store);
        for _ in 0..100 {
            store.one(append());
            assert_eq!(address(&store), before);
        }

        let expected = [vec![7; SHARED_BYTES_MIN], b"more".repeat(101)].concat();
        let results = store.run(vec![Op::get("k"), append()]);
        assert_eq!(results[0], OpResult::Value(Some(expected.into())), "a response never changes");
    }

    /// The rest of the request is still executed, and each operation sees the effects of
    /// those before it.
    #[test]
    fn a_failed_operation_leaves_the_others_their_effect() {
        let mut store = Fixture::new();
        let results = store.run(vec![
            Op::put("a", "1"),
            Op::put("text", "x"),
            Op::add("text", 1),
            Op::add("a", 1),
            Op::get("a"),
            Op::count(),
        ]);
        assert_eq!(results[2], OpResult::Failed(OpError::NotAnInteger));
        assert_eq!(results[3], OpResult::Integer(2));
        assert_eq!(results[4..], [value("2"), OpResult::Count(2)]);
    }

    #[test]
    fn column_families_are_separate() {
        let mut store = Fixture::new();
        for (cf, value) in [(Cf::Lock, "lock"), (Cf::Write, "write")] {
            let (key, value) = ("k".into(), value.into());
            store.one(Op::Put { cf, key, value, condition: Condition::None, return_old: false });
        }
        assert_eq!(store.one(Op::get("k")), OpResult::Value(None));
        assert_eq!(store.one(Op::Get { cf: Cf::Lock, key: "k".into() }), value("lock"));
        assert_eq!(store.one(Op::Get { cf: Cf::Write, key: "k".into() }), value("write"));
        assert_eq!(store.one(Op::count()), OpResult::Count(0));
    }

    #[test]
    fn scans_stop_at_their_limits_and_report_it() {
        let mut store = Fixture::new();
        store.run(["a", "b", "c", "d"].map(|key| Op::put(key, key)).to_vec());
        let scan = |start: &'static str, end: &'static str, limit, reverse, keys_only| {
            let (cf, start, end) = (Cf::Default, start.into(), end.into());
            let op = Op::Scan { cf, start, end, limit, reverse, keys_only };
            let OpResult::Pairs { pairs, more } = store.read(vec![op]).results.remove(0) else {
                panic!("a scan gives pairs");
            };
            assert!(pairs.iter().all(|(k, v)| if keys_only { v.is_empty() } else { k == v }));
            (pairs.into_iter().map(|(k, _)| k).collect::<Vec<_>>(), more)
        };
        let keys = |keys: &[&'static str]| keys.iter().map(|&k| Bytes::from(k)).collect::<Vec<_>>();
        assert_eq!(scan("", "", 10, false, false), (keys(&["a", "b", "c", "d"]), false));
        assert_eq!(scan("b", "d", 10, false, false), (keys(&["b", "c"]), false));
        assert_eq!(scan("b", "d", 2, true, true), (keys(&["c", "b"]), false));
        assert_eq!(scan("", "", 3, true, false), (keys(&["d", "c", "b"]), true));
        assert_eq!(scan("", "", 0, false, false), (keys(&[]), true));
        assert_eq!(scan("d", "b", 10, false, false), (keys(&[]), false));
    }

    #[test]
    fn a_response_has_a_size_limit() {
        let mut store = Fixture::new();
        let large = Bytes::from(vec![7; VALUE_BYTES_MAX]);
        for key in ["a", "b", "c", "d", "e"] {
            store.one(Op::put(key, large.clone()));
        }
        let results = store.read(["a", "b", "c", "d", "e", "none"].map(Op::get).to_vec()).results;
        let fit = RESPONSE_BYTES_MAX / VALUE_BYTES_MAX;
        assert!(results[..fit].iter().all(|r| *r == OpResult::Value(Some(large.clone()))));
        assert_eq!(results[fit], OpResult::Failed(OpError::ResponseTooLarge));
        assert_eq!(results[5], OpResult::Value(None));
        let results = store.read(vec![Op::scan("", "", 10)]).results;
        let OpResult::Pairs { pairs, more: true } = &results[0] else {
            panic!("cut: there is more")
        };
        assert_eq!(pairs.len(), fit - 1, "keys and overhead count as well");
        let ops = ["a", "b", "c", "d"].map(Op::get).into_iter().chain([Op::scan("", "", 10)]);
        let results = store.read(ops.collect()).results;
        assert_eq!(results[fit], OpResult::Failed(OpError::ResponseTooLarge));
    }

    #[test]
    fn only_matching_keys_count_towards_the_response() {
        let mut store = Fixture::new();
        for number in 0..300 {
            store.one(Op::put(format!("{}{number}", "k".repeat(60_000)), ""));
        }
        let expiry = Expiry::At(10);
        let expire =
            Op::Expire { key: "b:x".into(), expiry, condition: Condition::None, order: None };
        store.run(vec![Op::put("a:x", "v"), Op::put("b:x", "v"), expire]);
        store.now = 10;
        store.one(Op::DeleteExpired { limit: 0 });

        let keys = |pattern: &'static str| Meaning::Keys { pattern: Bytes::from(pattern) }.wrap();
        let found = OpResult::Pairs { pairs: vec![("a:x".into(), Bytes::new())], more: false };
        assert_eq!(store.read(vec![keys("*:x")]).results, std::slice::from_ref(&found));
        assert_eq!(store.one(keys("*:x")), found, "the same in the log");
        assert_eq!(store.one(keys("k*")), OpResult::Failed(OpError::ResponseTooLarge));
    }

    #[test]
    fn a_request_has_steps_for_one_pass_over_the_keys_and_a_fixed_number_more() {
        let mut store = Fixture::new();
        store.run((0..100).map(|number| Op::put(format!("{number}"), "")).collect());

        let op = Meaning::Keys { pattern: &b"*x"[..] }.wrap();
        let results = store.engine.read(|state| {
            let mut reads = ReadBudget { steps_left: 0, ..ReadBudget::new(&store.region, 0) };
            [(); 30].map(|()| reads.run(&op, state.content().data(RegionId::FIRST)))
        });
        assert_eq!(results[0], OpResult::Pairs { pairs: Vec::new(), more: false });
        assert_eq!(results[29], OpResult::Failed(OpError::PatternTooSlow));
    }

    #[test]
    fn large_values_in_responses_share_memory_with_the_state() {
        let mut store = Fixture::new();
        store.one(Op::put("large", vec![7; SHARED_BYTES_MIN]));
        let address = || match store.read(vec![Op::get("large")]).results.remove(0) {
            OpResult::Value(Some(value)) => (value.as_ptr(), value),
            other => panic!("{other:?}"),
        };
        let (first, second) = (address(), address());
        assert_eq!(first, second);
        store.one(Op::put("large", "small"));
        assert_eq!(first.1, vec![7; SHARED_BYTES_MIN], "a response never changes");
    }

    #[test]
    fn keys_and_bounds_outside_the_region_are_found() {
        let mut region = Region::first(&[StoreId(1)]);
        (region.start_key, region.end_key) = (b"f".to_vec(), b"m".to_vec());
        let outside = |op: Op| first_outside(&op.borrowed(), &region).map(<[u8]>::to_vec);
        assert_eq!(outside(Op::get("f")), None);
        assert_eq!(outside(Op::put("lz", "")), None);
        assert_eq!(outside(Op::add("m", 1)), Some(b"m".to_vec()));
        assert_eq!(outside(Op::delete("e")), Some(b"e".to_vec()));
        assert_eq!(outside(Op::scan("", "", 1)), None, "empty bounds are the region's");
        assert_eq!(outside(Op::scan("f", "m", 1)), None);
        assert_eq!(outside(Op::scan("g", "h", 1)), None);
        assert_eq!(outside(Op::scan("e", "h", 1)), Some(b"e".to_vec()));
        assert_eq!(outside(Op::scan("g", "n", 1)), Some(b"n".to_vec()));
        assert_eq!(outside(Op::scan("m", "", 1)), Some(b"m".to_vec()));
    }

    /// The value of each key, and when it expires.
    type Expiring = BTreeMap<u8, (u64, Option<u64>)>;

    fn set(model: &mut Expiring, time: u64, key: u8, value: u64, expiry: Option<u64>) {
        if expiry.is_some_and(|expiry| expiry <= time) {
            model.remove(&key);
        } else {
            model.insert(key, (value, expiry));
        }
    }

    /// Generates an operation on a value, and its expected result.
    fn value_step(
        model: &mut Expiring,
        time: u64,
        what: u8,
        key: u8,
        number: u64,
    ) -> (Op, OpResult) {
        let name = Bytes::from(vec![key]);
        let old = model.get(&key).copied();
        let text = |number: u64| Bytes::from(number.to_string());
        let current = old.map(|(value, _)| text(value));
        let expiring = |expiry, condition| Op::PutExpiring {
            key: name.clone(),
            value: text(number),
            condition,
            expected: None,
            expiry,
            return_old: false,
        };
        let written = |written| OpResult::Put { written, old: None };
        match what {
            0 => {
                let (condition, written) = match number % 3 {
                    0 => (Condition::None, true),
                    1 => (Condition::IfAbsent, old.is_none()),
                    _ => (Condition::IfPresent, old.is_some()),
                };
                if written {
                    set(model, time, key, number, None);
                }
                let (cf, value, return_old) = (Cf::Default, text(number), true);
                let put = Op::Put { cf, key: name, value, condition, return_old };
                (put, OpResult::Put { written, old: current })
            }
            1 | 2 => {
                set(model, time, key, number, Some(time + number));
                (expiring(Expiry::After(number), Condition::None), written(true))
            }
            3 => {
                if old.is_none() {
                    set(model, time, key, number, Some(time + 10));
                }
                (expiring(Expiry::After(10), Condition::IfAbsent), written(old.is_none()))
            }
            4 => {
                set(model, time, key, number, old.and_then(|(_, expiry)| expiry));
                (expiring(Expiry::Keep, Condition::None), written(true))
            }
            5 => {
                let (value, expiry) = old.unwrap_or_default();
                set(model, time, key, value + 1, expiry);
                (Op::add(name, 1), OpResult::Integer(value as i64 + 1))
            }
            6 => {
                model.remove(&key);
                let delete = Op::Delete { cf: Cf::Default, key: name, return_old: true };
                (delete, OpResult::Deleted { existed: old.is_some(), old: current })
            }
            7 => swap_step(model, time, key, number),
            _ => (Op::get(name), OpResult::Value(current)),
        }
    }

    /// Compares a value with the right or a wrong one, in order to replace or delete it.
    fn swap_step(model: &mut Expiring, time: u64, key: u8, number: u64) -> (Op, OpResult) {
        let text = |number: u64| Bytes::from(number.to_string());
        let current = model.get(&key).map(|(value, _)| text(*value));
        let expected = if number.is_multiple_of(2) { current.clone() } else { Some(text(number)) };
        let new = (number % 4 < 2).then(|| text(number));
        let swapped = expected == current;
        match new {
            _ if !swapped => {}
            Some(_) => set(model, time, key, number, None),
            None => _ = model.remove(&key),
        }
        let current = current.filter(|_| !swapped);
        let swap = Op::compare_and_set(vec![key], expected, new);
        (swap, OpResult::Swapped { swapped, current })
    }

    /// Generates an operation about expiry, and its expected result.
    fn expiry_step(
        model: &mut Expiring,
        time: u64,
        what: u8,
        key: u8,
        number: u64,
    ) -> (Op, OpResult) {
        let name = Bytes::from(vec![key]);
        let old = model.get(&key).copied();
        let (expiry, order, after, changes) = match what {
            0 | 1 => (Expiry::At(2 * number), None, Some(2 * number), old.is_some()),
            2 => {
                let is_later =
                    old.is_some_and(|(_, old)| old.is_some_and(|old| time + number > old));
                let order = Some(Ordering::Greater);
                (Expiry::After(number), order, Some(time + number), is_later)
            }
            3 => (Expiry::Never, None, None, old.is_some_and(|(_, old)| old.is_some())),
            _ => {
                let left = old.map_or(-2, |(_, expiry)| expiry.map_or(-1, |at| (at - time) as i64));
                let op = Op::ExpiresAt { key: name, remaining: true };
                return (op, OpResult::Integer(left));
            }
        };
        if let Some((value, _)) = old.filter(|_| changes) {
            set(model, time, key, value, after);
        }
        let op = Op::Expire { key: name, expiry, condition: Condition::None, order };
        (op, OpResult::Exists(changes))
    }

    #[test]
    fn expired_keys_are_deleted_the_earliest_first() {
        let mut store = Fixture::new();
        let put = |key: &'static str, time| Op::PutExpiring {
            key: key.into(),
            value: "v".into(),
            condition: Condition::None,
            expected: None,
            expiry: Expiry::At(time),
            return_old: false,
        };
        store.run(vec![put("a", 30), put("b", 10), put("c", 20), put("d", 99), Op::put("e", "v")]);
        store.now = 50;
        assert_eq!(store.one(Op::DeleteExpired { limit: 2 }), OpResult::Count(2));
        let keys = |store: &Fixture| store.engine.snapshot().count(Cf::Default, b"", b"");
        assert_eq!(keys(&store), 3, "a, d and e are left");
        assert_eq!(store.read(vec![Op::count()]).results, [OpResult::Count(2)], "a is not seen");
        assert_eq!(store.one(Op::DeleteExpired { limit: 2 }), OpResult::Count(1));
        assert_eq!(store.engine.snapshot().count(Cf::Expiry, b"", b""), 1);
        assert_eq!(store.one(Op::delete("d")), OpResult::Deleted { existed: true, old: None });
        assert_eq!(store.engine.snapshot().count(Cf::Expiry, b"", b""), 0);
        assert_eq!(keys(&store), 1);
    }

    #[test]
    fn all_keys_are_deleted_with_their_expiries() {
        let mut store = Fixture::new();
        assert_eq!(store.one(Op::DeleteAll), OpResult::Count(0));
        let mut ops: Vec<Op> = (0..20_000).map(|n| Op::put(format!("{n}"), "v")).collect();
        ops.push(Op::Expire {
            key: "7".into(),
            expiry: Expiry::At(10),
            condition: Condition::None,
            order: None,
        });
        ops.push(Op::Put {
            cf: Cf::Lock,
            key: "7".into(),
            value: "held".into(),
            condition: Condition::None,
            return_old: false,
        });
        store.run(ops);
        assert_eq!(store.one(Op::DeleteAll), OpResult::Count(20_000));
        let left = store.engine.snapshot();
        assert_eq!(Cf::ALL.map(|cf| left.count(cf, b"", b"")), [0, 1, 0, 0, 0]);
        assert_eq!(left.content().data(RegionId::FIRST).next_expiry(), None);
    }

    proptest! {
        /// Expired keys must be invisible, even before they are deleted. The leader's clock may go
        /// backwards, but the time in the log can't.
        #[test]
        fn keys_expire_as_in_a_model(
            steps in prop::collection::vec((0..14u8, 0..4u8, 0..60u64, -20..30i64), 1..80),
        ) {
            let mut store = Fixture::new();
            let mut model = Expiring::new();
            let mut time = 0;
            for (what, key, number, passed) in steps {
                store.now = store.now.saturating_add_signed(passed);
                time = time.max(store.now);
                // The expired keys are all still there, just invisible.
                prop_assert_eq!(store.one(Op::DeleteExpired { limit: 0 }), OpResult::Count(0));
                model.retain(|_, (_, expiry)| expiry.is_none_or(|expiry| expiry > time));
                let (op, expected) = match what {
                    9.. => expiry_step(&mut model, time, what - 9, key, number),
                    _ => value_step(&mut model, time, what, key, number),
                };
                let result = if op.is_read_only() {
                    store.read(vec![op.clone()]).results.remove(0)
                } else {
                    store.one(op.clone())
                };
                prop_assert_eq!(result, expected, "{:?} at {}", op, time);
                let left = store.read(vec![Op::count(), Op::scan("", "", 9)]).results;
                let pair = |(key, (value, _)): (&u8, &(u64, _))| {
                    (Bytes::from(vec![*key]), Bytes::from(value.to_string()))
                };
                let pairs = model.iter().map(pair).collect();
                let all = [OpResult::Count(model.len() as u64), OpResult::Pairs { pairs, more: false }];
                prop_assert_eq!(&left[..], all);
            }
        }
    }
}
