//! Executes the operations that only read. A `GET` finds its value in [`ReadBudget::run`], whether it
//! comes from a query, a log entry or a script.

use bytes::Bytes;
use raftstore::{Epoch, Region, RegionId};

use super::expiry::Deadline;
use super::rules::{Space, pair_bytes};
use super::{check_locks, first_outside, is_expired, own, region_of, share};
use crate::command::answer::{Answer, Error};
use crate::command::{Cf, Op, OpError, OpResult, Request, Response, pattern};
use crate::engine::rows::ledger::Facts;
use crate::engine::{Read, RegionData, RegionState, Value};
use crate::machine::prefetch;

/// Visiting a key counts as this many steps of [`pattern::matches`].
const KEY_STEPS: usize = 16;

/// Matching gets this many more steps for each byte of the keys, and for each step of visiting them.
const STEPS_PER_BYTE: usize = 16;

/// Returns true if a key has expired by now, but not yet according to the log.
pub(crate) fn finds_expired(
    request: &Request,
    region: RegionId,
    state: &dyn Read,
    now: u64,
) -> bool {
    let time = state.region(region).map_or(0, |region| region.time);
    let content = state.content().data(region);
    let mut ops = request.ops.iter().filter(|op| op.cf() == Cf::Default);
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

/// Reads that share a response.
pub(crate) struct ReadBudget<'r> {
    pub(super) region: &'r Region,
    /// Keys that expire at this time, or earlier, no longer exist.
    pub(super) time: u64,
    /// For remaining lifetimes.
    pub(super) now: u64,
    pub(super) space: Space,
    /// For matching patterns.
    pub(super) steps_left: usize,
    pub(super) keys_matched: u64,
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
    pub(super) fn run(&mut self, op: &Op<&[u8]>, from: &RegionData) -> OpResult {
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
                let (start, end) = self.clip(start, end);
                self.scan(from, cf, (start, end), limit, reverse, keys_only)
            }
            Op::Keys { pattern } => self.matching(from, pattern).unwrap_or_else(OpResult::Failed),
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
            Op::Put { .. }
            | Op::Delete { .. }
            | Op::Add { .. }
            | Op::Append { .. }
            | Op::Patch { .. }
            | Op::CompareAndSet { .. }
            | Op::PutExpiring { .. }
            | Op::Expire { .. }
            | Op::DeleteExpired { .. }
            | Op::Check { .. }
            | Op::Differs { .. }
            | Op::Watch { .. }
            | Op::Unwritten { .. }
            | Op::DeleteAll
            | Op::ChangeStores { .. } => unreachable!("only reads are carried out as reads"),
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
