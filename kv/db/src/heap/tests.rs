//! Tests the rules on a real engine, with an allocator whose figures the test sets.

use std::cell::Cell;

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
const KEYS: u32 = 6000;

thread_local! {
    /// The used memory and the gaps, in MiB. The limit is 100.
    static ALLOCATOR: Cell<(u64, u64)> = const { Cell::new((90, 0)) };
}

fn gauge(heap: &Arc<Heap>) -> Gauge {
    let used = Box::new(|| ALLOCATOR.get().0 * MIB);
    Gauge { max: 100 * MIB, used, refresh: || {}, heap: Arc::clone(heap) }
}

/// Returns an engine with 6 MiB of data, and its guard after the first tick.
fn store(heap: &Arc<Heap>) -> (MemEngine, Guard) {
    let mut engine = MemEngine::new();
    let region = Region::first(&[StoreId(1)]).into();
    engine.set_region(RegionState { region, applied: LogId::ZERO, time: 0 });
    put(&mut engine, 0..KEYS);

    ALLOCATOR.set((90, 0));
    let mut guard = Guard::new(gauge(heap), &engine);
    guard.tick(&mut engine, &|| panic!("there is no hurry"));
    (engine, guard)
}

fn heap() -> Arc<Heap> {
    Arc::new(Heap::new(|| ALLOCATOR.get().1 * MIB))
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
        (true, 0, (95, 25), held(Fragmentation)),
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
fn entries_wait_for_a_checkpoint_and_only_a_follower_revokes_another_view() {
    for (holder, is_follower, used, looks, is_revoked) in [
        (Checkpoint, false, 112, 1, false),
        (Checkpoint, false, 113, 10, false),
        (Checkpoint, true, 104, 10, false),
        (Checkpoint, true, 130, 10, false),
        (Backup, false, 130, 4, false),
        (Backup, true, 114, 4, false),
        (Backup, true, 115, 2, true),
    ] {
        let (mut engine, mut guard) = store(&heap());
        let view = engine.snapshot().draining(ID, holder);
        guard.pauses_left = 3;
        ALLOCATOR.set((used, 0));

        // At the tenth look, the view has released enough.
        let looked = Cell::new(0);
        guard.check(&mut engine, (ID, is_follower), &|| {
            if looked.replace(looked.get() + 1) == 8 {
                ALLOCATOR.set((102, 0));
            }
        });
        assert_eq!((looked.get(), view.next_piece(Cf::Default).is_err()), (looks, is_revoked));
    }
}

#[test]
fn values_are_copied_a_part_at_a_time_and_only_while_that_may_help() {
    let heap = heap();
    let (mut engine, mut guard) = store(&heap);
    let hash = |engine: &MemEngine| RegionSnapshot::of(&engine.reader(), ID).unwrap().state_hash();
    let before = hash(&engine);

    let mut moved = |engine: &mut MemEngine, allocator| {
        let places = |engine: &MemEngine| [0, KEYS - 1].map(|key| value(engine, key).as_ptr());
        let old = places(engine);
        ALLOCATOR.set(allocator);
        guard.tick(engine, &|| {});
        [0, 1].map(|at| places(engine)[at] != old[at])
    };
    assert_eq!(moved(&mut engine, (40, 60)), [false, false], "the gaps do no harm yet");
    assert_eq!(moved(&mut engine, (50, 60)), [true, false]);
    assert_eq!(moved(&mut engine, (50, 60)), [false, true]);
    assert_eq!(moved(&mut engine, (50, 60)), [false, false], "the pass hasn't helped");
    ALLOCATOR.set((99, 60));
    assert_eq!(gauge(&heap).usage().shortage(), None, "so no write waits for another");

    let shared = engine.snapshot();
    assert_eq!(moved(&mut engine, (99, 65)), [false, false], "a copy would free nothing");
    drop(shared);
    assert_eq!(moved(&mut engine, (99, 65)), [false, true]);
    assert_eq!(moved(&mut engine, (99, 65)), [true, false], "the last pass has skipped this");
    assert_eq!(hash(&engine), before);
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
            assert_eq!(snapshot.for_single_use().unwrap().try_hash(), Some(snapshot.hash()));
            let once = snapshot.for_single_use().unwrap();
            drop(snapshot);
            once.write(&mut out).unwrap();
            assert!(once.write(&mut out).is_err());
        }
        assert!((1..400_000).contains(&held_for), "{held_for} bytes");
    }
}
