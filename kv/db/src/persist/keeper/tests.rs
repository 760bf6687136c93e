use std::sync::Arc;

use proptest::prelude::*;
use raft::LogId;
use raftstore::disk::sim::{Crash, Fate, Fault, Operation, Unsynced};
use raftstore::disk::{SimDisk, SteadyFile};
use raftstore::snapshot::SnapshotSource;
use raftstore::{Region, RegionId, StoreId};

use super::*;
use crate::command::Cf;
use crate::persist::blocks::{BlockWriter, Seed};
use crate::persist::checkpoint::tests::{small, written};

const ID: RegionId = RegionId::FIRST;
const INLINE: CheckpointOptions = CheckpointOptions {
    log_bytes_min: 1000,
    log_percent_of_state: 0,
    background: Background::Inline,
};

fn engine() -> MemEngine {
    let mut engine = MemEngine::new();
    let region = Arc::new(Region::first(&[StoreId(1)]));
    engine.set_region(RegionState { region, applied: LogId::ZERO, time: 0 });
    engine
}

/// Applies an entry that writes its own index, and a large value.
fn apply(engine: &mut MemEngine, index: Index) {
    engine.write(ID, LogId::new(1, index), |batch| {
        batch.put(Cf::Default, b"index", &index.to_be_bytes());
        batch.put(Cf::Default, b"long", &vec![index as u8; 1500]);
    });
}

/// Verifies the data, and returns the last applied entry.
fn index_of(engine: &MemEngine) -> Index {
    engine.read(|state| {
        let Some(region) = state.region(ID) else { return 0 };
        let index = region.applied.index;
        let expected = (index > 0).then(|| index.to_be_bytes().to_vec());
        assert_eq!(state.get(Cf::Default, b"index").map(|v| v.to_vec()), expected);
        index
    })
}

fn forgotten(index: Index) -> BTreeMap<RegionId, Index> {
    BTreeMap::from([(ID, index)])
}

fn open(disk: &SimDisk, log: Index) -> Result<(Keeper, MemEngine), OpenError> {
    Keeper::open(disk.mount(), INLINE, forgotten(log))
}

fn checkpoint(keeper: &mut Keeper, engine: &MemEngine) {
    keeper.maintain(u64::MAX, engine).expect("the disk is fine");
}

/// Writes a leader's data as a received snapshot, and returns the name of the file.
fn receive(disk: &SimDisk, leader: &MemEngine, last: LogId) -> String {
    let source = snapshot::RegionSnapshot::of(&leader.reader(), ID).expect("it is there");
    let received = FileName { region: ID, last, unique: 1 }.to_string();
    let mut file = SteadyFile::new(disk.mount().create(&received).expect("the disk is fine"));
    source.write(&mut |bytes| file.append(bytes)).expect("the disk is fine");
    file.sync().expect("the disk is fine");
    received
}

fn names(disk: &SimDisk) -> Vec<String> {
    disk.mount().list().expect("the disk is fine")
}

/// A disk after checkpoints at entries 10, 20 and 30, where the first one has
/// already been deleted.
fn three() -> SimDisk {
    let disk = SimDisk::new(1);
    let (mut keeper, _) = open(&disk, 0).expect("a new store");
    let mut engine = engine();
    for index in [10, 20, 30] {
        apply(&mut engine, index);
        checkpoint(&mut keeper, &engine);
        assert_eq!(keeper.durable(ID), index);
    }
    assert_eq!(names(&disk), [name(2), name(3)]);
    disk
}

fn damage(disk: &SimDisk, seq: u64) {
    disk.damage(&name(seq), |bytes| bytes[60] ^= 1);
}

#[test]
fn an_earlier_format_is_reported_as_such() {
    for magic in [b"raftkv checkpoint 2\n", b"raftkv checkpoint 4\n"] {
        let mounted = written(&small(), 1).mount();
        let mut file = SteadyFile::new(mounted.create(&name(2)).expect("the disk is fine"));
        let out = BlockWriter::new(Seed::new(magic, "", &[2]), |bytes: &[u8]| file.append(bytes));
        out.and_then(|mut out| out.regions(&[])).expect("the disk is fine");
        file.sync().expect("the disk is fine");

        let opened = Keeper::open(mounted, INLINE, BTreeMap::new());
        assert!(matches!(opened, Err(OpenError::OldFormat(file)) if file == name(2)));
    }
}

#[test]
fn every_flipped_bit_leads_to_the_previous_checkpoint() {
    let disk = written(&small(), 1);
    write(&*disk.mount(), 2, small().snapshot().into(), &Pacer::default())
        .expect("the disk is fine");

    for bit in 0..8 * disk.content(&name(2)).expect("written").len() {
        let disk = disk.fork();
        disk.damage(&name(2), |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        let (keeper, _) = Keeper::open(disk.mount(), INLINE, BTreeMap::new()).expect("a fallback");
        assert_eq!(keeper.kept, [1], "bit {bit}");
    }
}

#[test]
fn it_is_due_by_bytes_of_the_log_or_of_entries() {
    let disk = SimDisk::new(1);
    let (mut keeper, _) = open(&disk, 0).expect("a new store");
    let mut engine = engine();
    apply(&mut engine, 1);
    keeper.maintain(999, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 0, "not yet");
    keeper.put_off();
    keeper.maintain(1000, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 0, "it is put off once");
    keeper.maintain(1000, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 1);
    keeper.maintain(5000, &engine).expect("fine");
    assert_eq!(names(&disk).len(), 1, "nothing new to write");

    apply(&mut engine, 2);
    keeper.grew(1000);
    keeper.maintain(0, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 2);
    apply(&mut engine, 3);
    keeper.maintain(0, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 2, "counted once");

    keeper.schedule = SaveSchedule::new(1000, 100);
    keeper.maintain(1500, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 2, "the state is larger than the growth");
    keeper.maintain(2000, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 3);
}

#[test]
fn by_default_the_log_between_checkpoints_follows_the_size_of_the_data() {
    let options = CheckpointOptions { background: Background::Inline, ..Default::default() };
    let opened = Keeper::open(SimDisk::new(1).mount(), options, forgotten(0));
    let (mut keeper, _) = opened.expect("a new store");
    let mut engine = engine();
    // Growing data counts with its size at the last checkpoint.
    for (index, data, enough) in [(1, 5, 8), (2, 40, 10), (3, 70, 64), (4, 0, 70)] {
        apply(&mut engine, index);
        engine.write(ID, LogId::new(1, index), |batch| {
            (0..data).for_each(|key| _ = batch.put(Cf::Default, &[key], &vec![0; 1 << 20]));
        });
        let enough: u64 = enough << 20;
        assert_eq!(keeper.spare_log_bytes(&engine) >> 20, (enough >> 20) - 8);

        keeper.maintain(enough - 1, &engine).expect("fine");
        assert_eq!(keeper.written(), index - 1, "not yet");
        keeper.maintain(enough + (1 << 20), &engine).expect("fine");
        assert_eq!(keeper.written(), index);
    }
}

#[test]
fn after_a_restart_the_loaded_data_counts_and_not_the_size_of_its_file() {
    let mut engine = engine();
    let import = |engine: &mut MemEngine, index: u8| {
        engine.write(ID, LogId::new(1, index.into()), |batch| {
            (0..200).for_each(|key| _ = batch.put(Cf::Default, &[index, key], b""));
        });
    };
    import(&mut engine, 1);
    let loaded = engine.memory().live_bytes;

    let options = CheckpointOptions { log_percent_of_state: 100, ..INLINE };
    let opened = Keeper::open(written(&engine, 1).mount(), options, forgotten(1));
    let (mut keeper, mut engine) = opened.expect("whole");
    import(&mut engine, 2);
    for (log_bytes, durable) in [(loaded - 100, 1), (loaded, 2)] {
        keeper.maintain(log_bytes, &engine).expect("fine");
        assert_eq!(keeper.durable(ID), durable);
    }
}

/// S8: the older checkpoint can only be used if the log has all entries since then.
#[test]
fn s8_an_older_one_will_do_only_if_the_log_covers_the_gap() {
    let disk = three();
    damage(&disk, 3);
    let (mut keeper, mut engine) = open(&disk, 20).expect("the log has 21 and all after it");
    assert_eq!(index_of(&engine), 20);
    let refused = open(&disk, 21).expect_err("entry 21 is lost");
    let OpenError::Damaged { file, fallback: true, .. } = &refused else { panic!("{refused}") };
    assert_eq!(*file, name(3), "it names the damaged file");

    // Checks that the next checkpoint deletes the damaged one, but doesn't reuse its number.
    apply(&mut engine, 40);
    checkpoint(&mut keeper, &engine);
    assert_eq!(names(&disk), [name(2), name(4)]);
}

#[test]
fn damage_without_an_alternative_is_refused() {
    let disk = three();
    damage(&disk, 3);
    damage(&disk, 2);
    let refused = open(&disk, 0).expect_err("both are damaged");
    assert!(
        matches!(&refused, OpenError::Damaged { file, fallback: false, .. } if *file == name(3))
    );
    assert_eq!(names(&disk).len(), 2, "the damaged files are kept");
}

#[test]
fn a_log_that_starts_too_late_is_refused() {
    let refused = open(&three(), 31).expect_err("entry 31 is nowhere");
    assert!(matches!(refused, OpenError::Gap { applied: 30, log: 31, .. }));
    let refused = open(&SimDisk::new(1), 5).expect_err("the first five are nowhere");
    assert!(matches!(refused, OpenError::Gap { applied: 0, log: 5, .. }));
}

/// P13: an earlier process may have failed to sync its last checkpoint, so the log must not be
/// truncated before this process has written its own.
#[test]
fn p13_the_log_waits_for_a_checkpoint_of_this_process() {
    let disk = three();
    let (mut keeper, mut engine) = open(&disk, 20).expect("whole");
    assert_eq!((index_of(&engine), keeper.durable(ID)), (30, 20));
    apply(&mut engine, 31);
    checkpoint(&mut keeper, &engine);
    assert_eq!(keeper.durable(ID), 31);
}

#[test]
fn checkpoints_are_retried_on_a_full_disk_without_loss() {
    let disk = three();
    let (mut keeper, mut engine) = open(&disk, 20).expect("whole");
    apply(&mut engine, 40);
    disk.set_capacity(Some(disk.used() + 700));
    checkpoint(&mut keeper, &engine);
    assert_eq!(keeper.durable(ID), 20);
    assert_eq!(names(&disk), [name(2), name(3)], "unfinished files are removed");
    assert!(keeper.schedule.lacks_space());
    let tried = keeper.next;
    (0..64).for_each(|_| keeper.maintain(5000, &engine).expect("fine"));
    assert_eq!((keeper.next, keeper.durable(ID)), (tried + 1, 20), "there is no more room");
    disk.set_capacity(None);
    // The log's size is no reason for this retry.
    keeper.maintain(0, &engine).expect("fine");
    assert_eq!(keeper.durable(ID), 40, "immediately once there is room");
    assert!(!keeper.schedule.lacks_space());
}

/// On a full disk, the older checkpoint can go, but only if this process has written
/// the latest one.
#[test]
fn a_full_disk_takes_checkpoints_of_a_state_that_does_not_grow() {
    let disk = three();
    let (mut keeper, mut engine) = open(&disk, 20).expect("whole");
    apply(&mut engine, 40);
    checkpoint(&mut keeper, &engine);
    disk.set_capacity(Some(disk.used()));
    for index in 41..50 {
        apply(&mut engine, index);
        while keeper.durable(ID) < index {
            checkpoint(&mut keeper, &engine);
        }
    }
    assert!(!keeper.schedule.lacks_space());
}

#[test]
fn the_older_checkpoint_makes_room_while_the_next_is_being_written() {
    let disk = three();
    let (mut keeper, mut engine) = open(&disk, 20).expect("whole");
    apply(&mut engine, 40);
    checkpoint(&mut keeper, &engine);
    let (unfinished, end) = std::sync::mpsc::channel::<()>();
    let job = WriteJob::Thread(thread::spawn(move || end.recv().or(Err(WriteError::Stopped))));
    keeper.running = Some(RunningCheckpoint { covers: BTreeMap::new(), job, keeps_log: false });
    keeper.next += 1;

    for (capacity, kept) in [(None, vec![name(3), name(4)]), (Some(disk.used()), vec![name(4)])] {
        disk.set_capacity(capacity);
        keeper.maintain(0, &engine).expect("fine");
        assert_eq!(names(&disk), kept);
    }

    drop(unfinished);
    keeper.break_off().expect("fine");
    assert_eq!(index_of(&open(&disk, 40).expect("the last one is enough").1), 40);
}

/// W10: after a failed sync, nothing may be reported as durable.
#[test]
fn a_failed_sync_is_the_end() {
    let recorded = three();
    recorded.record();
    let (mut keeper, mut engine) = open(&recorded, 20).expect("whole");
    apply(&mut engine, 40);
    checkpoint(&mut keeper, &engine);
    let moments = recorded.recorded();
    let syncs = |m: &raftstore::disk::sim::Moment| {
        matches!(m.operation, Operation::Sync | Operation::SyncDir)
    };
    assert_eq!(moments.iter().filter(|m| syncs(m)).count(), 3, "body, trailer, directory");
    for at in (0..moments.len()).filter(|&at| syncs(&moments[at])) {
        let disk = three();
        let (mut keeper, mut engine) = open(&disk, 20).expect("whole");
        apply(&mut engine, 40);
        disk.fail(at as u64, Fault::Error);
        let failed = keeper.maintain(u64::MAX, &engine);
        assert!(matches!(failed, Err(WriteError::SyncFailed { .. })), "operation {at}");
        assert_eq!(keeper.durable(ID), 20);
    }
}

/// S8, S13, P5: cuts the power at every possible point, and tries all resulting disk images. The
/// store must always be able to start, without a gap between the checkpoint and the log.
#[test]
fn any_crash_leaves_a_usable_checkpoint() {
    let disk = SimDisk::new(7);
    disk.record();
    let (mut keeper, _) = open(&disk, 0).expect("a new store");
    let mut engine = engine();
    let mut told = vec![(disk.operations(), 0)];
    for index in 1..=6 {
        apply(&mut engine, index);
        checkpoint(&mut keeper, &engine);
        told.push((disk.operations(), keeper.durable(ID)));
    }
    let first = told[0].0;
    let moments = disk.recorded();
    let mut seen = std::collections::BTreeSet::new();
    for (operation, moment) in (first..).zip(&moments) {
        let durable = told.iter().rfind(|(at, _)| *at <= operation).map_or(0, |told| told.1);
        let check = |disk: SimDisk, how: &str| {
            let (_, engine) = open(&disk, durable)
                .unwrap_or_else(|error| panic!("{how} at {operation} of {moment:?}: {error}"));
            let index = index_of(&engine);
            assert!(index >= durable, "the log has dropped entries that the state lacks");
            index - durable
        };
        for seed in 0..20 {
            let disk = moment.disk.fork();
            disk.reseed(seed);
            disk.crash(Crash::Power);
            seen.insert(check(disk, "power failure"));
        }
        for (how, kept) in [("all lost", false), ("all kept", true)] {
            let disk = moment.disk.fork();
            let fate = if kept { Fate::Kept(usize::MAX) } else { Fate::Lost };
            disk.lose_power(&mut |_: &Unsynced<'_>| fate);
            seen.insert(check(disk, how));
        }
        let disk = moment.disk.fork();
        disk.crash(Crash::Process);
        seen.insert(check(disk, "kill"));
    }
    assert_eq!(seen, [0, 1].into(), "both the old and the new one were found");
}

/// Entries applied while a checkpoint is being written are not part of it.
#[test]
fn a_thread_writes_while_entries_are_applied() {
    let disk = SimDisk::new(1);
    let options = CheckpointOptions { background: Background::Thread, ..INLINE };
    let (mut keeper, _) = Keeper::open(disk.mount(), options, BTreeMap::new()).expect("new");
    let mut engine = engine();
    apply(&mut engine, 1);
    keeper.maintain(u64::MAX, &engine).expect("fine");
    for index in 2..200 {
        apply(&mut engine, index);
    }
    keeper.settle(true).expect("fine");
    assert_eq!(keeper.durable(ID), 1);
    let (_, loaded) = open(&disk, 1).expect("whole");
    assert_eq!(index_of(&loaded), 1);
}

#[test]
fn the_log_that_a_checkpoint_covers_does_not_cause_another() {
    let options = CheckpointOptions { background: Background::Thread, ..INLINE };
    let opened = Keeper::open(SimDisk::new(1).mount(), options, BTreeMap::new());
    let (mut keeper, _) = opened.expect("new");
    let mut engine = engine();
    apply(&mut engine, 1);
    // As if the previous tick had started it.
    keeper.begin(&engine);
    apply(&mut engine, 2);

    // The caller only resets its count once it has seen the durable index change.
    while keeper.durable(ID) == 0 {
        keeper.maintain(5000, &engine).expect("fine");
    }
    assert_eq!(keeper.next, 2, "a second checkpoint has begun");
}

/// S10: no further entry arrives to make it due again.
#[test]
fn s10_a_checkpoint_that_becomes_due_during_another_follows_it() {
    let (mut keeper, _) = open(&SimDisk::new(1), 0).expect("a new store");
    let mut engine = engine();
    apply(&mut engine, 1);
    keeper.begin(&engine);
    apply(&mut engine, 2);
    keeper.grew(INLINE.log_bytes_min);

    for durable in [1, 2] {
        keeper.maintain(0, &engine).expect("fine");
        assert_eq!(keeper.durable(ID), durable);
    }
}

/// S14: the checkpoint has the state from before the snapshot, and ends after its installation.
#[test]
fn s14_a_snapshot_survives_the_checkpoint_that_it_overtakes() {
    let disk = SimDisk::new(1);
    let options = CheckpointOptions { background: Background::Thread, ..INLINE };
    let (mut keeper, _) = Keeper::open(disk.mount(), options, BTreeMap::new()).expect("new");

    let (mut leader, last) = (engine(), LogId::new(1, 50));
    apply(&mut leader, last.index);
    let received = receive(&disk, &leader, last);

    let mut engine = engine();
    apply(&mut engine, 1);
    keeper.begin(&engine);
    keeper.install(&mut engine, ID, last, &received).expect("whole");
    keeper.settle(true).expect("fine");

    assert_eq!((keeper.written(), keeper.durable(ID), index_of(&engine)), (1, 50, 50));
    assert_eq!(index_of(&open(&disk, 50).expect("whole").1), 50);

    // Only a checkpoint that includes the snapshot replaces its file.
    apply(&mut engine, 51);
    keeper.begin(&engine);
    keeper.settle(true).expect("fine");
    assert_eq!(names(&disk), [name(1), name(2)]);
}

#[test]
fn a_snapshot_from_after_a_repair_replaces_a_checkpoint_with_a_higher_index() {
    let disk = three();
    let (mut leader, last) = (engine(), LogId::new(1 << 20, 25));
    leader.write(ID, last, |batch| batch.put(Cf::Default, b"index", &last.index.to_be_bytes()));
    receive(&disk, &leader, last);

    assert_eq!(index_of(&open(&disk, 25).expect("whole").1), 25);
}

#[test]
fn after_a_restart_a_quota_removes_the_older_checkpoint_if_the_log_has_left_it_behind() {
    for (log, is_short, left) in [(21, true, 1), (21, false, 2), (20, true, 2)] {
        let disk = three();
        let (mut keeper, engine) = open(&disk, log).expect("whole");
        if is_short {
            keeper.ran_out_of_space();
        }
        keeper.maintain(0, &engine).expect("fine");

        assert_eq!(names(&disk).len(), left, "{log}, {is_short}");
        assert_eq!(index_of(&open(&disk, log).expect("whole").1), 30);
    }
}

/// Shutting down shouldn't have to wait for a large checkpoint.
#[test]
fn stopping_cancels_a_checkpoint() {
    let disk = SimDisk::new(1);
    let options = CheckpointOptions { background: Background::Thread, ..INLINE };
    let (mut keeper, _) = Keeper::open(disk.mount(), options, BTreeMap::new()).expect("new");
    let mut engine = engine();
    engine.write(ID, LogId::new(1, 1), |batch| {
        for i in 0..20_000u32 {
            batch.put(Cf::Default, &i.to_be_bytes(), &[7; 100]);
        }
    });
    keeper.maintain(u64::MAX, &engine).expect("fine");
    keeper.stop();
    assert!(keeper.running.is_none());
    let left = names(&disk);
    assert!(left.is_empty() || left == [name(1)], "a complete file or none: {left:?}");
}

proptest! {
    /// Even with random failures, we must never remove a log entry that isn't covered by a
    /// checkpoint, or keep more than two checkpoints.
    #[test]
    fn never_behind_the_log(
        steps in prop::collection::vec((0..5u8, any::<u64>()), 1..40),
    ) {
        let disk = SimDisk::new(3);
        let mut log = 0;
        let (mut keeper, mut engine) = open(&disk, log).expect("a new store");
        let region = Arc::new(Region::first(&[StoreId(1)]));
        let create = |engine: &mut MemEngine| {
            if index_of(engine) == 0 {
                let region = Arc::clone(&region);
                engine.set_region(RegionState { region, applied: LogId::ZERO, time: 0 });
            }
        };
        create(&mut engine);
        let mut alive = true;
        for (step, seed) in steps {
            match step {
                0 | 1 => {
                    let next = index_of(&engine) + 1;
                    apply(&mut engine, next);
                }
                2 if alive => {
                    alive = keeper.maintain(u64::MAX, &engine).is_ok();
                    log = log.max(keeper.durable(ID));
                }
                3 => disk.fail(seed % 8, [Fault::Error, Fault::Full][seed as usize / 8 % 2]),
                _ => {
                    disk.heal();
                    disk.reseed(seed);
                    disk.crash(if seed % 2 == 0 { Crash::Power } else { Crash::Process });
                    (keeper, engine) = open(&disk, log).expect("always startable");
                    prop_assert!(index_of(&engine) >= log);
                    create(&mut engine);
                    alive = true;
                }
            }
        }
        // Tests that we delete files later if they couldn't be deleted the first time, or were
        // brought back by a crash.
        disk.heal();
        disk.crash(Crash::Process);
        (keeper, engine) = open(&disk, log).expect("always startable");
        create(&mut engine);
        let next = index_of(&engine) + 1;
        apply(&mut engine, next);
        checkpoint(&mut keeper, &engine);
        prop_assert_eq!(keeper.durable(ID), next);
        prop_assert!(names(&disk).len() <= KEPT);
    }
}

#[test]
fn no_space_is_reserved_again_for_a_checkpoint_that_has_just_been_renamed() {
    let disk = SimDisk::new(1);
    let (mut keeper, _) = open(&disk, 0).expect("it is empty");
    let mut engine = engine();
    apply(&mut engine, 1);
    let needed = keeper.bytes_needed(&engine);

    keeper.begin(&engine);

    let written = disk.mount().open(&name(1)).and_then(|file| file.len()).expect("it is renamed");
    assert_eq!(keeper.bytes_needed(&engine), needed - written);
}

#[test]
fn a_checkpoint_hurries_once_the_store_waits_for_one() {
    let ((mut keeper, _), engine) = (open(&SimDisk::new(1), 0).expect("a new store"), engine());
    let pacer = keeper.schedule.begin(&keeper.sizes(&engine), true);
    for (awaited, pauses) in [(0, true), (1, false)] {
        keeper.await_checkpoint(awaited);
        keeper.maintain(0, &engine).expect("fine");
        assert_eq!(pacer.pause_millis(4096, 0).is_some(), pauses);
    }
}

#[test]
fn a_short_log_is_kept_back_to_the_older_checkpoint_even_across_a_restart() {
    const MIB: u64 = 1 << 20;
    let disk = SimDisk::new(1);
    let options = CheckpointOptions { background: Background::Inline, ..<_>::default() };
    let open = |log| Keeper::open(disk.mount(), options, forgotten(log)).expect("whole").0;
    let (mut keeper, mut engine) = (open(0), engine());
    let mut save = |keeper: &mut Keeper, index, log_bytes| {
        apply(&mut engine, index);
        keeper.maintain(log_bytes, &engine).expect("fine");
        keeper.durable(ID)
    };

    assert_eq!([10, 20].map(|index| save(&mut keeper, index, 8 * MIB)), [0, 10]);
    assert_eq!(save(&mut keeper, 30, 17 * MIB), 30);
    assert_eq!(save(&mut keeper, 40, 16 * MIB), 30);

    drop(keeper);
    let mut keeper = open(30);
    assert_eq!(save(&mut keeper, 50, 8 * MIB), 40);

    let number = keeper.durable_number();
    disk.set_capacity(Some(disk.used() + 10 * MIB));
    assert_eq!(save(&mut keeper, 55, 0), 50);
    assert_ne!(keeper.durable_number(), number);
    assert_eq!(save(&mut keeper, 60, 8 * MIB), 60);
}
