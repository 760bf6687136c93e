//! Executes the operations of a request, in [`read`] and [`mod@write`]. This file has what both need.
//!
//! All replicas execute the same operations and must end up with the same data, so this must not
//! depend on e.g. the clock. The keys must first be checked with [`first_outside`].

pub(crate) mod across;
pub(crate) mod expiry;
mod read;
pub(crate) mod rules;
mod write;

use bytes::Bytes;
use raftstore::{Epoch, Refusal, Region, RegionId};

pub(crate) use self::read::{ReadBudget, count_expired, finds_expired, query};
pub(crate) use self::write::{change_stores, locked_writes, run, written_key};
use crate::command::answer::{Answer, Error};
use crate::command::{Op, SHARED_BYTES_MIN};
use crate::engine::rows::ledger::{Claim, Facts};
use crate::engine::{Read, RegionData, RegionState, Value};

pub(crate) fn first_outside<'a>(op: &Op<&'a [u8]>, region: &Region) -> Option<&'a [u8]> {
    let outside = |key: &'a [u8]| (!region.contains(key)).then_some(key);
    match *op {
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

fn is_expired(from: &RegionData, key: &[u8], time: u64) -> bool {
    from.expiry(key).is_some_and(|at| at <= time)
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
    use crate::command::{
        Cf, Condition, Expiry, OpError, OpResult, Request, Response, VALUE_BYTES_MAX,
    };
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
    fn a_patch_overwrites_and_extends_a_value_but_never_pads_it() {
        let mut store = Fixture::new();
        let patch = |offset, bytes: &[u8]| Op::Patch {
            key: "k".into(),
            offset,
            bytes: bytes.to_vec().into(),
        };
        let beyond = OpResult::Failed(OpError::BeyondEnd);
        assert_eq!(store.one(patch(0, b"x")), beyond);

        store.one(Op::put("k", "abc"));
        let before = store.engine.snapshot();
        let results =
            store.run(vec![patch(1, b"X"), patch(2, b"YZ"), patch(4, b"!"), patch(5, b"")]);
        assert_eq!(results, [3, 4, 5, 5].map(OpResult::Length));
        for offset in [6, u32::MAX] {
            assert_eq!(store.one(patch(offset, b"x")), beyond);
        }
        assert_eq!(
            store.one(patch(1, &vec![0; VALUE_BYTES_MAX])),
            OpResult::Failed(OpError::ValueTooLarge)
        );
        assert_eq!(store.one(Op::get("k")), value("aXYZ!"));
        assert_eq!(before.get(Cf::Default, b"k").as_deref(), Some(&b"abc"[..]));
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

        let keys = |pattern: &'static str| Op::Keys { pattern: Bytes::from(pattern) };
        let found = OpResult::Pairs { pairs: vec![("a:x".into(), Bytes::new())], more: false };
        assert_eq!(store.read(vec![keys("*:x")]).results, std::slice::from_ref(&found));
        assert_eq!(store.one(keys("*:x")), found, "the same in the log");
        assert_eq!(store.one(keys("k*")), OpResult::Failed(OpError::ResponseTooLarge));
    }

    #[test]
    fn a_request_has_steps_for_one_pass_over_the_keys_and_a_fixed_number_more() {
        let mut store = Fixture::new();
        store.run((0..100).map(|number| Op::put(format!("{number}"), "")).collect());

        let op = Op::Keys { pattern: &b"*x"[..] };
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
