use std::collections::BTreeMap;

use proptest::prelude::*;
use raftstore::StoreId;

use super::*;

const REGION: RegionId = RegionId::FIRST;

fn engine() -> MemEngine {
    let mut engine = MemEngine::new();
    let region = Arc::new(Region::first(&[StoreId(1)]));
    engine.set_region(RegionState { region, applied: LogId::ZERO, time: 0 });
    engine
}

pub(crate) fn region(id: u64, start: &str, end: &str, version: u64) -> RegionState {
    let mut region = Region::first(&[StoreId(1)]);
    region.id = RegionId(id);
    region.start_key = start.into();
    region.end_key = end.into();
    region.epoch.version = version;
    RegionState { region: Arc::new(region), applied: LogId::ZERO, time: 0 }
}

/// Adds a region in which all keys have the same value.
pub(crate) fn fill(engine: &mut MemEngine, state: RegionState, keys: &[&str], value: &str) {
    let id = state.region.id;
    engine.set_region(state);
    engine.write(id, LogId::new(1, 1), |batch| {
        for key in keys {
            batch.put(Cf::Default, key.as_bytes(), value.as_bytes());
        }
    });
}

pub(crate) fn pairs_of(engine: &MemEngine, id: u64) -> Vec<(Cf, Vec<u8>, Vec<u8>)> {
    let state = engine.snapshot();
    let data = state.content().data(RegionId(id));
    let pairs =
        |cf| data.pairs(cf, b"", b"").map(move |(key, value)| (cf, key.to_vec(), value.to_vec()));
    Cf::ALL.into_iter().flat_map(pairs).collect()
}

/// A naive implementation that copies all data.
#[derive(Clone, Default, PartialEq, Debug)]
struct Model {
    families: [BTreeMap<Vec<u8>, Vec<u8>>; Cf::ALL.len()],
    applied: LogId,
}

fn content(of: &impl Read) -> Model {
    let mut model =
        Model { applied: of.region(REGION).expect("created").applied, ..Model::default() };
    for cf in Cf::ALL {
        of.scan(cf, b"", b"", false, &mut |key, value| {
            model.families[cf as usize].insert(key.to_vec(), value.to_vec());
            true
        });
        assert_eq!(of.count(cf, b"", b""), model.families[cf as usize].len() as u64);
    }
    model
}

#[derive(Clone, Debug)]
enum Step {
    /// Several writes and deletes at once.
    Batch(Vec<(u8, u8, Option<u8>)>),
    Snapshot,
    Drop(prop::sample::Index),
}

fn step() -> impl Strategy<Value = Step> {
    let change = (0..3u8, 0..60u8, prop::option::weighted(0.7, any::<u8>()));
    prop_oneof![
        8 => prop::collection::vec(change, 0..8).prop_map(Step::Batch),
        1 => Just(Step::Snapshot),
        1 => any::<prop::sample::Index>().prop_map(Step::Drop),
    ]
}

proptest! {
    /// Tests that batches are visible atomically, that snapshots never change, and that dropping
    /// them frees their memory.
    #[test]
    fn equals_a_model_that_copies_everything(
        steps in prop::collection::vec(step(), 0..120),
        from in 0..60u8,
        to in 0..60u8,
    ) {
        let (mut engine, mut model) = (engine(), Model::default());
        let mut held: Vec<(MemSnapshot, Model)> = Vec::new();
        for step in steps {
            match step {
                Step::Batch(changes) => {
                    model.applied = LogId::new(1, model.applied.index + 1);
                    let change = |batch: &mut WriteBatch<'_>| {
                        for (cf, key, value) in changes {
                            let (family, cf) =
                                (&mut model.families[cf as usize], Cf::ALL[cf as usize]);
                            let existed = match value {
                                Some(value) => {
                                    let existed = batch.put(cf, &[key], &[value]);
                                    assert_eq!(batch.get(cf, &[key]).as_deref(), Some(&[value][..]));
                                    (existed, family.insert(vec![key], vec![value]))
                                }
                                None => {
                                    let existed = batch.delete(cf, &[key]);
                                    assert_eq!(batch.get(cf, &[key]), None);
                                    (existed, family.remove(&vec![key]))
                                }
                            };
                            assert_eq!(existed.0, existed.1.is_some());
                        }
                    };
                    if model.applied.index % 2 == 0 {
                        engine.write_apart(REGION, model.applied, change);
                    } else {
                        engine.write(REGION, model.applied, change);
                    }
                }
                Step::Snapshot => held.push((engine.snapshot(), model.clone())),
                Step::Drop(which) if !held.is_empty() => {
                    let (snapshot, model) = held.swap_remove(which.index(held.len()));
                    prop_assert_eq!(content(&snapshot), model);
                }
                Step::Drop(_) => {}
            }
            let memory = engine.memory();
            prop_assert_eq!(memory.snapshots, held.len());
            prop_assert!(!held.is_empty() || memory.superseded_bytes == 0);
        }
        held.push((engine.snapshot(), model));
        for (snapshot, model) in &held {
            prop_assert_eq!(&content(snapshot), model);
            let keys: Vec<_> = model.families[0]
                .keys()
                .filter(|k| k[0] >= from && k[0] < to)
                .cloned()
                .collect();
            let mut seen = Vec::new();
            snapshot.scan(Cf::Default, &[from], &[to], true, &mut |key, _| {
                seen.push(key.to_vec());
                true
            });
            seen.reverse();
            prop_assert_eq!(seen, keys.clone());
            prop_assert_eq!(snapshot.count(Cf::Default, &[from], &[to]), keys.len() as u64);
        }
    }
}

#[test]
fn a_view_holds_what_writes_replace_until_it_is_read() {
    let (mut engine, at) = (engine(), LogId::new(1, 1));
    let reader = engine.reader();
    let put = |batch: &mut WriteBatch<'_>, keys: std::ops::Range<u32>| {
        keys.for_each(|key| _ = batch.put(Cf::Default, &key.to_be_bytes(), &[0; 10_000]));
    };
    // In values, of which a leaf takes a tenth.
    let held = || reader.held_bytes() / 10_000;
    engine.write(REGION, at, |batch| put(batch, 0..1000));
    let view = engine.snapshot().draining(REGION, crate::command::answer::MemoryHolder::Backup);
    assert_eq!(held(), 0);

    // Only the first write to a key counts, however it is made.
    engine.write(REGION, at, |batch| put(batch, 0..60));
    engine.write(REGION, at, |batch| put(batch, 0..60));
    assert_eq!(held(), 60);
    engine.write_apart(REGION, at, |batch| put(batch, 0..100));
    engine.write(REGION, at, |batch| {
        assert!((0..1000).all(|_| !batch.delete(Cf::Default, b"missing")));
        let before = batch.savepoint();
        put(batch, 0..200);
        batch.roll_back(before);
        let before = batch.savepoint();
        put(batch, 0..100);
        batch.keep(before);
    });
    assert_eq!(held(), 100);

    view.release(Cf::Default, Some(&70_u32.to_be_bytes())).unwrap();
    assert_eq!(held(), 30);
    engine.write(REGION, at, |batch| _ = batch.delete_all());
    assert!(held() >= 930);
    let (before, later) = (held(), engine.snapshot());
    drop(view);
    assert!(before - held() >= 930);
    drop(later);
    assert_eq!(held(), 0);
}

#[test]
fn memory_use_counts_live_and_superseded_bytes() {
    let mut engine = engine();
    let put = |engine: &mut MemEngine, index, len: usize| {
        engine.write(REGION, LogId::new(1, index), |b| b.put(Cf::Default, b"key", &vec![0; len]));
    };
    put(&mut engine, 1, 100);
    let expected = Memory { keys: 1, live_bytes: 167, superseded_bytes: 0, snapshots: 0 };
    assert_eq!(engine.memory(), expected);
    let snapshot = engine.snapshot();
    put(&mut engine, 2, 200);
    let expected = Memory { keys: 1, live_bytes: 267, superseded_bytes: 167, snapshots: 1 };
    assert_eq!(engine.memory(), expected);
    drop(snapshot);
    assert_eq!(engine.memory(), Memory { superseded_bytes: 0, snapshots: 0, ..expected });
    put(&mut engine, 3, 100_000);
    put(&mut engine, 4, 0);
    engine.write(REGION, LogId::new(1, 5), |b| b.delete(Cf::Default, b"key"));
    assert_eq!(engine.memory(), Memory::default());
}

/// The same for other threads: they should never see half a batch.
#[test]
fn readers_on_other_threads_see_whole_batches() {
    const BATCHES: u64 = 3_000;
    let mut engine = engine();
    let reader = engine.reader();
    let watch = move || {
        let mut last = 0;
        while last < BATCHES {
            let snapshot = reader.snapshot();
            let index = snapshot.region(REGION).expect("created").applied.index;
            assert!(index >= last, "the applied position never goes back");
            last = index;
            for key in 0..5u8 {
                let value = snapshot.get(Cf::Default, &[key]).map(Cow::into_owned);
                let expected = (index > 0).then(|| index.to_be_bytes().to_vec());
                assert_eq!(value, expected, "data and applied position move together");
            }
        }
    };
    std::thread::scope(|threads| {
        let watchers: Vec<_> = (0..2).map(|_| threads.spawn(watch.clone())).collect();
        for index in 1..=BATCHES {
            engine.write(REGION, LogId::new(1, index), |batch| {
                for key in 0..5u8 {
                    batch.put(Cf::Default, &[key], &index.to_be_bytes());
                }
            });
        }
        for watcher in watchers {
            watcher.join().expect("no assertion failed");
        }
    });
}

#[test]
fn readers_do_not_wait_for_a_long_batch() {
    let mut engine = engine();
    let reader = engine.reader();
    engine.write_apart(REGION, LogId::new(1, 1), |batch| {
        batch.put(Cf::Default, b"k", b"v");
        assert_eq!(reader.snapshot().get(Cf::Default, b"k"), None);
    });
    assert!(reader.snapshot().get(Cf::Default, b"k").is_some());
}

/// Tests that a batch interrupted by a panic doesn't end up in a checkpoint.
#[test]
fn half_a_batch_is_never_seen() {
    let mut engine = engine();
    let mut torn = || {
        engine.write(REGION, LogId::new(1, 1), |batch| {
            batch.put(Cf::Default, b"k", b"half");
            panic!("in the middle");
        })
    };
    let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(&mut torn));
    assert!(caught.is_err());
    let seen = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| engine.snapshot()));
    assert!(seen.is_err(), "no snapshot of half a batch");
}

const STALE: RegionId = RegionId(9);
const NEW: RegionId = RegionId(2);
const NEXT: LogId = LogId::new(1, 2);

/// A stale region with all keys, and a newer one for the right half. In both, `n` expires.
fn overlapping() -> MemEngine {
    let mut engine = MemEngine::new();
    fill(&mut engine, region(NEW.0, "m", "", 2), &["n", "o"], "new");
    fill(&mut engine, region(STALE.0, "", "", 1), &["a", "n", "z"], "stale");
    engine.write(NEW, NEXT, |batch| batch.set_expiry(b"n", Some(20)));
    engine.write(STALE, NEXT, |batch| batch.set_expiry(b"n", Some(10)));
    engine
}

fn scanned(from: &dyn Read, start: &str, reverse: bool) -> String {
    let mut pairs = Vec::new();
    from.scan(Cf::Default, start.as_bytes(), b"", reverse, &mut |key, value| {
        pairs.push(format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        true
    });
    assert_eq!(from.count(Cf::Default, start.as_bytes(), b""), pairs.len() as u64);
    pairs.join(" ")
}

#[test]
fn a_read_without_a_region_goes_to_the_newest_one_with_the_key() {
    let state = overlapping().snapshot();
    assert_eq!(state.get(Cf::Default, b"n").as_deref(), Some(&b"new"[..]));
    assert_eq!(state.get(Cf::Default, b"a").as_deref(), Some(&b"stale"[..]));
    assert_eq!(scanned(&state, "", false), "a=stale n=new o=new z=stale");
    assert_eq!(scanned(&state, "b", true), "z=stale o=new n=new");

    let ids: Vec<_> = state.regions().iter().map(|state| state.region.id).collect();
    assert_eq!(ids, [NEW, STALE]);
}

#[test]
fn a_batch_reads_and_writes_only_its_own_region() {
    let mut engine = overlapping();
    let before = engine.snapshot();
    let untouched = pairs_of(&engine, NEW.0);

    engine.write_apart(STALE, NEXT, |batch| {
        assert_eq!(scanned(batch, "", false), "a=stale n=stale z=stale");
        assert_eq!(batch.get(Cf::Default, b"o"), None);
        assert!(!batch.put(Cf::Default, b"o", b"late"));
        assert!(batch.delete(Cf::Default, b"n"));
    });
    engine.write(STALE, NEXT, |batch| assert_eq!(batch.delete_all(), 3));

    assert_eq!(pairs_of(&engine, STALE.0), []);
    assert_eq!(pairs_of(&engine, NEW.0), untouched);
    assert_eq!(scanned(&before, "", false), "a=stale n=new o=new z=stale");
}

#[test]
fn each_region_has_its_own_expiries() {
    let mut engine = overlapping();
    let expiries = |engine: &MemEngine, id| {
        let state = engine.snapshot();
        let data = state.content().data(id);
        (data.expiry(b"n"), data.next_expiry(), data.count_expired(15))
    };
    assert_eq!(expiries(&engine, STALE), (Some(10), Some(10), 1));
    assert_eq!(expiries(&engine, NEW), (Some(20), Some(20), 0));

    engine.write(STALE, NEXT, |batch| assert_eq!(batch.delete_all(), 3));
    assert_eq!(expiries(&engine, STALE), (None, None, 0));
    assert_eq!(expiries(&engine, NEW), (Some(20), Some(20), 0));
}

#[test]
fn replacing_a_region_leaves_the_others_alone() {
    let mut engine = overlapping();
    let untouched = pairs_of(&engine, NEW.0);

    let replaced = engine.replace_region(STALE, |load| {
        load(Cf::Default, b"b", b"left");
        Ok::<_, ()>(region(STALE.0, "", "m", 2))
    });
    assert!(replaced.is_ok());
    assert_eq!(pairs_of(&engine, NEW.0), untouched);
    assert_eq!(scanned(&engine.snapshot(), "", false), "b=left n=new o=new");
    assert_eq!(engine.memory().keys, 4, "three values and an expiry");

    for id in [NEW, STALE] {
        assert!(engine.replace_region(id, |_| Err(())).is_err());
    }
    assert_eq!(engine.memory(), Memory::default());
}

#[test]
fn only_the_first_eight_bytes_of_an_expiry_are_indexed() {
    let value = |deadline: u64, rest: &[u8]| [&deadline.to_be_bytes(), rest].concat();
    let expired = |engine: &MemEngine, time| {
        let state = engine.snapshot();
        state.content().data(REGION).expired(time).map(<[u8]>::to_vec).collect::<Vec<_>>()
    };

    let mut engine = engine();
    for (deadline, rest) in [(7, &b"long"[..]), (7, b"other"), (9, b""), (5, b"long")] {
        engine.write(REGION, NEXT, |batch| {
            batch.put(Cf::Expiry, b"k", &value(deadline, rest));
            assert_eq!(batch.data().expiry(b"k"), Some(deadline));
        });
        assert!(expired(&engine, deadline - 1).is_empty());
        assert_eq!(expired(&engine, deadline), [b"k"]);
        assert_eq!(expired(&engine, 100), [b"k"], "the earlier deadline is gone");
    }

    let loaded = engine.replace_region(REGION, |load| {
        load(Cf::Expiry, b"k", &value(3, b"loaded"));
        Ok::<_, ()>(region(REGION.0, "", "", 1))
    });
    assert!(loaded.is_ok());
    assert_eq!(expired(&engine, 3), [b"k"]);

    engine.write(REGION, NEXT, |batch| batch.delete(Cf::Default, b"k"));
    assert_eq!(engine.memory(), Memory::default());
}

#[test]
fn each_half_of_a_split_equals_a_region_that_only_got_its_keys() {
    let describe = |data: &RegionData| {
        let pairs = Cf::ALL.map(|cf| data.pairs(cf, b"", b"").collect::<Vec<_>>());
        let expired = [0, 10, 99].map(|time| data.expired(time).collect::<Vec<_>>());
        format!("{pairs:?} {expired:?} {:?} {:?}", data.next_expiry(), data.stats())
    };

    for seed in 0..30 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let at = [rng.u8(..)];
        let [mut whole, mut left, mut right]: [RegionData; 3] = Default::default();
        for _ in 0..rng.usize(..600) {
            let (cf, key) = (rng.choice(Cf::ALL).unwrap(), [rng.u8(..)]);
            let value = rng.u64(..20).to_be_bytes();
            whole.insert(cf, &key, &value);
            let half = if key < at || cf == Cf::Session { &mut left } else { &mut right };
            half.insert(cf, &key, &value);
        }

        assert_eq!(describe(&whole.split_off(&at)), describe(&right), "seed {seed}");
        assert_eq!(describe(&whole), describe(&left), "seed {seed}");
    }
}

#[test]
fn the_middle_key_halves_the_largest_family_and_leaves_no_half_empty() {
    let mut data = RegionData::default();
    data.insert(Cf::Write, b"a", &[0; 1000]);
    assert_eq!(data.middle_key(), None);
    data.insert(Cf::Write, b"b", b"");
    assert_eq!(data.middle_key(), Some(&b"b"[..]));

    data.insert(Cf::Session, b"", &[0; 9000]);
    (0..10).for_each(|key| _ = data.insert(Cf::Default, &[key], &[0; 200]));
    assert_eq!(data.middle_key(), Some(&[5][..]));
}
