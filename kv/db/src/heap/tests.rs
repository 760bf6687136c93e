//! Tests the rules on a real engine, with an allocator whose figures the test sets.

mod histories;

use std::cell::Cell;
use std::time::{Duration, Instant};

use raft::LogId;
use raftstore::snapshot::SnapshotSource;
use raftstore::{Region, RegionId, StoreId};

use super::guard::Guard;
use super::*;
use crate::command::Cf;
use crate::command::answer::Error;
use crate::command::answer::MemoryHolder::{Backup, Checkpoint, Fragmentation};
use crate::engine::{MemEngine, Read, RegionState, Value};
use crate::persist::snapshot::RegionSnapshot;

const ID: RegionId = RegionId::FIRST;
const MIB: u64 = 1 << 20;
const KEYS: u32 = 12_000;

thread_local! {
    /// The used memory and the gaps, in MiB. The limit is 100.
    static ALLOCATOR: Cell<(u64, u64)> = const { Cell::new((90, 0)) };
    /// What each refresh takes off the gaps, in MiB.
    static CLOSED: Cell<u64> = const { Cell::new(0) };
}

fn gauge(heap: &Arc<Heap>) -> Gauge {
    let used = Box::new(|| ALLOCATOR.get().0 * MIB);
    let refresh = || {
        let (used, gaps) = ALLOCATOR.get();
        ALLOCATOR.set((used, gaps.saturating_sub(CLOSED.get())));
    };
    Gauge { max: 100 * MIB, used, refresh, heap: Arc::clone(heap) }
}

/// Returns an engine with 12 MiB of data, and its guard after the first tick.
fn store(heap: &Arc<Heap>) -> (MemEngine, Guard) {
    let mut engine = MemEngine::new();
    let region = Region::first(&[StoreId(1)]).into();
    engine.set_region(RegionState { region, applied: LogId::ZERO, time: 0 });
    put(&mut engine, 0..KEYS);

    ALLOCATOR.set((90, 0));
    let mut guard = Guard::new(gauge(heap), &engine, 9 * MIB);
    guard.tick(&mut engine, &|| panic!("there is no hurry"));
    (engine, guard)
}

fn heap() -> Arc<Heap> {
    Arc::new(Heap::new(|| ALLOCATOR.get().1 * MIB, || 4096))
}

fn put(engine: &mut MemEngine, keys: std::ops::Range<u32>) {
    engine.write(ID, LogId::new(1, 1), |batch| {
        keys.for_each(|key| _ = batch.put(Cf::Default, &key.to_be_bytes(), &[key as u8; 1000]));
    });
}

fn value(engine: &MemEngine, key: u32) -> Value {
    engine.snapshot().content().data(ID).value(Cf::Default, &key.to_be_bytes()).unwrap().clone()
}

#[test]
fn only_the_data_makes_a_store_full() {
    let held = |holder| Some(Error::MemoryHeld(holder));
    for (has_view, added_keys, allocator, shortage) in [
        (false, 0, (101, 0), Some(Error::OutOfMemory)),
        (true, 0, (110, 0), None),
        (true, 0, (111, 0), held(Backup)),
        (true, 4000, (105, 0), None),
        (true, 8000, (105, 0), held(Backup)),
        (true, 11_000, (105, 0), Some(Error::OutOfMemory)),
        (false, 0, (60, 56), None),
        (false, 0, (60, 57), held(Fragmentation)),
        (true, 0, (95, 25), None),
        (true, 0, (95, 26), held(Backup)),
    ] {
        // The view belongs to another store of the same process.
        let heap = heap();
        let [(mut engine, _guard), (other, _other_guard)] = [store(&heap), store(&heap)];
        let _view = has_view.then(|| other.snapshot().draining(ID, Backup));
        put(&mut engine, KEYS..KEYS + added_keys);

        ALLOCATOR.set(allocator);
        assert_eq!(gauge(&heap).usage().shortage(), shortage, "{added_keys}, {allocator:?}");
    }
}

#[test]
fn entries_only_wait_for_a_view_that_holds_much() {
    for (holder, is_follower, overwritten, allocator, looks, is_revoked) in [
        (Checkpoint, false, KEYS, (112, 0), 1, false),
        (Checkpoint, false, KEYS, (113, 0), 10, false),
        (Checkpoint, true, KEYS, (104, 0), 10, false),
        (Checkpoint, true, KEYS, (130, 0), 10, false),
        (Backup, false, KEYS, (130, 0), 4, false),
        (Backup, true, KEYS, (114, 0), 4, false),
        (Backup, true, KEYS, (115, 0), 1, true),
        // The memory has gone to clients' buffers.
        (Checkpoint, true, 1000, (130, 0), 1, false),
        (Backup, true, 1000, (130, 0), 1, false),
        // It has gone to gaps.
        (Checkpoint, true, KEYS, (102, 18), 1, false),
        (Backup, false, KEYS, (105, 16), 4, false),
        (Checkpoint, true, 0, (90, 31), 1, true),
        (Checkpoint, false, 0, (90, 31), 1, true),
        (Backup, true, 0, (90, 31), 1, true),
        (Backup, false, 0, (90, 31), 1, false),
    ] {
        let (mut engine, mut guard) = store(&heap());
        let view = engine.snapshot().draining(ID, holder);
        put(&mut engine, 0..overwritten);
        guard.patience = 3;
        ALLOCATOR.set(allocator);

        // At the tenth look, the view has released enough.
        let looked = Cell::new(0);
        guard.await_views(Some((ID, is_follower)), 0, &|| {
            if looked.replace(looked.get() + 1) == 8 {
                ALLOCATOR.set((102, 0));
            }
        });
        let seen = (looked.get(), view.next_piece(Cf::Default).is_err());
        assert_eq!(seen, (looks, is_revoked), "{holder}, {is_follower}, {allocator:?}");
    }
}

#[test]
fn no_two_checkpoints_in_a_row_are_abandoned() {
    let (engine, mut guard) = store(&heap());
    ALLOCATOR.set((90, 31));
    let abandoned = [0, 0, 1, 1].map(|complete| {
        guard.saved(complete);
        let view = engine.snapshot().draining(ID, Checkpoint);
        let usage = guard.await_views(None, 0, &|| {});
        assert!(usage.shortage().is_some(), "writes wait");
        view.next_piece(Cf::Default).is_err()
    });
    assert_eq!(abandoned, [true, false, true, false]);
}

#[test]
fn a_follower_goes_on_once_its_checkpoint_has_released_enough_despite_its_backlog() {
    let (mut engine, mut guard) = store(&heap());
    let view = engine.snapshot().draining(ID, Checkpoint);
    put(&mut engine, 0..KEYS);
    ALLOCATOR.set((113, 0));

    guard.await_views(Some((ID, true)), 0, &|| {
        assert!(view.next_piece(Cf::Default).unwrap().is_some());
    });
    assert!((9 * MIB..=10 * MIB).contains(&engine.reader().held_bytes()));
}

/// Ticks without rests for as long as a pass runs. Returns whether the first and the last value moved.
fn run_pass(engine: &mut MemEngine, guard: &mut Guard, allocator: (u64, u64)) -> [bool; 2] {
    let places = |engine: &MemEngine| [0, KEYS - 1].map(|key| value(engine, key).as_ptr());
    let old = places(engine);
    ALLOCATOR.set(allocator);
    guard.rests_until = Instant::now();
    while guard.tick(engine, &|| {}) {
        guard.rests_until = Instant::now();
    }
    [0, 1].map(|at| places(engine)[at] != old[at])
}

#[test]
fn values_are_only_copied_while_that_may_help() {
    let heap = heap();
    let (mut engine, mut guard) = store(&heap);
    let hash = |engine: &MemEngine| RegionSnapshot::of(&engine.reader(), ID).unwrap().state_hash();
    let before = hash(&engine);

    let mut moved = |engine: &mut MemEngine, allocator| run_pass(engine, &mut guard, allocator);
    assert_eq!(moved(&mut engine, (40, 60)), [false, false], "the gaps do no harm yet");
    assert_eq!(moved(&mut engine, (50, 60)), [true, true]);
    assert_eq!(moved(&mut engine, (50, 60)), [false, false], "the pass hasn't helped");
    ALLOCATOR.set((99, 60));
    assert_eq!(gauge(&heap).usage().shortage(), None, "so no write waits for another");

    let view = engine.snapshot().draining(ID, Backup);
    engine.write(ID, LogId::new(1, 1), |batch| {
        // This copies all leaves, so that the view only shares the values.
        for key in (0..KEYS).map(|key| [&key.to_be_bytes()[..], b"+"].concat()) {
            assert!(!batch.put(Cf::Default, &key, b"") && batch.delete(Cf::Default, &key));
        }
    });
    assert_eq!(moved(&mut engine, (99, 65)), [false, false], "a copy would free nothing");
    drop(view);
    assert_eq!(moved(&mut engine, (99, 65)), [true, true]);
    assert_eq!(moved(&mut engine, (99, 65)), [true, true], "the view has spoilt the last verdict");
    assert_eq!(moved(&mut engine, (99, 65)), [false, false]);
    assert_eq!(hash(&engine), before);
}

#[test]
fn a_pass_only_trims_leaves_before_the_last_resort_and_is_then_repeated_once() {
    for (gaps, is_repeated) in [(30, true), (31, false)] {
        let (mut engine, mut guard) = store(&heap());
        let mut moved = |gaps, closed| {
            // Each long key leaves its room behind.
            engine.write(ID, LogId::new(1, 1), |batch| {
                for key in (0..KEYS).step_by(8) {
                    let key = [&key.to_be_bytes()[..], &[0; 20_000]].concat();
                    assert!(!batch.put(Cf::Default, &key, b"") && batch.delete(Cf::Default, &key));
                }
            });
            CLOSED.set(closed);
            run_pass(&mut engine, &mut guard, (90, gaps)) == [true, true]
        };
        assert!(moved(30, 4), "a pass that helps needs no excuse");
        assert_eq!([0; 3].map(|closed| moved(gaps, closed)), [true, is_repeated, false], "{gaps}");
    }
}

#[test]
fn ticks_that_have_piled_up_find_the_pass_at_rest() {
    let (mut engine, mut guard) = store(&heap());
    ALLOCATOR.set((50, 60));
    guard.rests_until = Instant::now();
    let began = Instant::now();
    guard.tick(&mut engine, &|| {});
    assert!(guard.rests_until >= began + Duration::from_millis(15));

    // These gaps need another pass, if the first has already ended.
    ALLOCATOR.set((99, 80));
    guard.rests_until += Duration::from_secs(3600);
    let places =
        |engine: &MemEngine| Vec::from_iter((0..KEYS).map(|it| value(engine, it).as_ptr()));
    let old = places(&engine);
    assert!((0..100).all(|_| guard.tick(&mut engine, &|| {})) && places(&engine) == old);
}

#[test]
fn only_a_follower_near_the_last_resort_waits_for_a_whole_pass() {
    for (is_follower, gaps, has_waited) in [(true, 27, true), (true, 26, false), (false, 31, false)]
    {
        let (mut engine, mut guard) = store(&heap());
        let last = value(&engine, KEYS - 1).as_ptr();
        guard.rests_until += Duration::from_secs(3600);
        ALLOCATOR.set((90, gaps));

        // The guard only looks once per millisecond.
        std::thread::sleep(Duration::from_millis(1));
        guard.check(&mut engine, (ID, is_follower), &|| {});
        assert_eq!(value(&engine, KEYS - 1).as_ptr() != last, has_waited, "{is_follower}, {gaps}");
    }

    // A large store has more room, and its pass would hold up the entries for much longer.
    let large = |gaps| Usage { max: 1000 * MIB, used: 900 * MIB, gaps, ..Usage::default() };
    assert!(large(300 * MIB).waits_for_gaps() && !large(300 * MIB).outruns_pass());
    assert!(large(302 * MIB).outruns_pass());
}

#[test]
fn a_value_is_copied_if_it_shares_the_allocators_pages() {
    let sizes: [(fn() -> usize, _); 2] = [(|| 4 << 10, false), (|| 64 << 10, true)];
    for (page_bytes, is_copied) in sizes {
        let (mut engine, mut guard) =
            store(&Arc::new(Heap::new(|| ALLOCATOR.get().1 * MIB, page_bytes)));
        engine.write(ID, LogId::new(1, 2), |to| to.put(Cf::Default, &[0; 4], &[0; 200_000]));
        assert_eq!(run_pass(&mut engine, &mut guard, (50, 60)), [is_copied, true]);
    }
}

#[test]
fn transfers_and_backups_release_the_old_values_that_they_have_written() {
    for is_backup in [false, true] {
        let (mut engine, _guard) = store(&heap());
        let Value::Exact(first) = value(&engine, 0) else { panic!("it was never appended to") };
        let snapshot = RegionSnapshot::of(&engine.reader(), ID).unwrap();
        put(&mut engine, 0..KEYS);

        let mut held_for = 0;
        let mut out = |bytes: &[u8]| {
            held_for += (Arc::strong_count(&first) - 1) * bytes.len();
            Ok(())
        };
        if is_backup {
            snapshot.write_backup(&mut out).unwrap();
        } else {
            assert_eq!(
                snapshot.for_single_use().unwrap().hash(&mut |_| ()),
                snapshot.hash(&mut |_| ())
            );
            let once = snapshot.for_single_use().unwrap();
            drop(snapshot);
            once.write(&mut out).unwrap();
            assert!(once.write(&mut out).is_err());
        }
        assert!((1..400_000).contains(&held_for), "{held_for} bytes");
    }
}

#[test]
fn checkpoints_and_checks_rest_until_views_hold_half_of_the_room() {
    // The view holds about 12 MiB.
    for (used, is_hurried) in [(86, false), (89, true)] {
        let (mut engine, mut guard) = store(&heap());
        let check = RegionSnapshot::of(&engine.reader(), ID).unwrap().for_single_use().unwrap();
        put(&mut engine, 0..KEYS);

        ALLOCATOR.set((used, 0));
        let has_hurried = Cell::new(false);
        guard.tick(&mut engine, &|| has_hurried.set(true));
        let mut rested_after = 0;
        check.hash(&mut |done| rested_after = done).unwrap();
        assert_eq!((has_hurried.get(), rested_after < 11 * MIB), (is_hurried, is_hurried));
    }
}
