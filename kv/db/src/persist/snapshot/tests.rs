use std::io::Write;
use std::sync::Arc;

use raftstore::StoreId;
use raftstore::disk::SimDisk;

use super::*;
use crate::command::{OpResult, Response, Session};
use crate::engine::MemEngine;

const ID: RegionId = RegionId::FIRST;
const LAST: LogId = LogId::new(3, 1000);
const NAME: &str = "snapshot-of-a-test";

fn region() -> Region {
    Region { start_key: b"b".to_vec(), end_key: b"y".to_vec(), ..Region::first(&[StoreId(1)]) }
}

const OTHER: RegionId = RegionId(2);

/// Some of this data belongs to another region, whose range overlaps.
fn engine(pairs: u32) -> MemEngine {
    let mut engine = MemEngine::new();
    let other = Arc::new(Region { id: OTHER, ..Region::first(&[StoreId(1)]) });
    engine.set_region(RegionState { region: other, applied: LogId::ZERO, time: 0 });
    engine.write(OTHER, LAST, |batch| {
        batch.put(Cf::Default, b"a", b"another's");
        batch.put(Cf::Default, b"c", b"another's");
        batch.set_expiry(b"c", Some(90));
    });

    engine.set_region(RegionState { region: Arc::new(region()), applied: LogId::ZERO, time: 0 });
    engine.write(ID, LAST, |batch| {
        for i in 0..pairs {
            batch.put(Cf::Default, format!("key{i:05}").as_bytes(), &[i as u8; 40]);
        }
        batch.put(Cf::Lock, b"b", b"");
        batch.put(Cf::Write, b"x", b"large");
        batch.put(Cf::Default, b"y", b"out of range");
        batch.set_expiry(b"x", Some(70));
        batch.set_expiry(b"y", Some(90));
        batch.time = 60;
    });
    engine
}

fn source(engine: &MemEngine) -> RegionSnapshot {
    let state = engine.snapshot();
    let of = state.region(ID).expect("it is there");
    RegionSnapshot::new(state, of)
}

fn bytes(of: &RegionSnapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    let written = of.write(&mut |piece| {
        bytes.extend_from_slice(piece);
        Ok(())
    });
    written.expect("everything was taken");
    bytes
}

fn meta() -> SnapshotMeta {
    SnapshotMeta { last: LAST, conf_state: region().conf }
}

fn verdict(bytes: &[u8], region: RegionId, meta: &SnapshotMeta) -> Result<(), String> {
    let disk = SimDisk::new(1).mount();
    let file = disk.create(NAME).expect("the disk is fine");
    file.write_at(0, bytes).expect("the disk is fine");
    verify(&*disk, NAME, region, meta)
}

#[test]
fn only_the_region_is_transferred() {
    let snapshot = source(&engine(3000));
    let bytes = bytes(&snapshot);
    assert!(bytes.len() > 2 * crate::persist::blocks::BLOCK_BYTES, "several blocks");
    assert_eq!(verdict(&bytes, ID, &meta()), Ok(()));
    let disk = SimDisk::new(1).mount();
    disk.create(NAME).expect("fine").write_at(0, &bytes).expect("fine");
    // Other regions must keep their data.
    let mut there = engine(0);
    there.write(ID, LogId::new(1, 3), |batch| {
        batch.put(Cf::Default, b"old", b"gone");
        batch.set_expiry(b"old", Some(5));
    });
    let before = there.snapshot();
    let loaded = there.replace_region(ID, |load| read(&*disk, NAME, ID, LAST, load));
    assert_eq!(loaded.expect("whole").applied, LAST);
    let now = there.snapshot();
    assert_eq!(source(&there).state_hash(), snapshot.state_hash());
    assert_eq!(now.region(ID).map(|state| state.applied), Some(LAST));
    assert_eq!(now.count(Cf::Default, b"", b""), 3002);
    assert_eq!(now.get(Cf::Default, b"old"), None);
    assert_eq!(now.content().data(ID).expired(100).collect::<Vec<_>>(), [b"x"]);
    assert_eq!(now.content().data(OTHER).expired(100).collect::<Vec<_>>(), [b"c"]);
    assert_eq!(source(&there).get(Cf::Default, b"c"), None);
    assert!(now.get(Cf::Default, b"a").is_some() && now.get(Cf::Default, b"c").is_some());
    assert!(before.get(Cf::Default, b"old").is_some(), "an older snapshot is unchanged");
}

/// Sessions are part of a snapshot, or commands could be executed twice.
#[test]
fn l1_sessions_travel_with_the_region() {
    let session = |machine: &mut MemEngine, index: u64, session: Session| {
        let of = region();
        machine.write(ID, LogId::new(3, index), |batch| {
            crate::machine::sessions::run(session, index, &of, batch, |batch| {
                batch.put(Cf::Default, b"n", &index.to_be_bytes());
                Response { results: vec![OpResult::Integer(index as i64)] }
            })
        })
    };
    let mut engine = engine(3);
    session(&mut engine, 998, Session::Open).expect("opened");
    let command = Session::Command { id: 998, sequence: 1 };
    let first = session(&mut engine, 1000, command);
    let bytes = bytes(&source(&engine));
    let disk = SimDisk::new(1).mount();
    disk.create(NAME).expect("fine").write_at(0, &bytes).expect("fine");
    let mut there = MemEngine::new();
    there.replace_region(ID, |load| read(&*disk, NAME, ID, LAST, load)).expect("whole");
    assert_eq!(source(&there).state_hash(), source(&engine).state_hash());
    assert_eq!(session(&mut there, 1001, command), first);
    let unchanged = there.snapshot().get(Cf::Default, b"n").map(std::borrow::Cow::into_owned);
    assert_eq!(unchanged, Some(1000_u64.to_be_bytes().to_vec()));
}

/// Repeated transfers must send the same bytes.
#[test]
fn a_snapshot_is_always_written_alike() {
    let mut engine = engine(500);
    let snapshot = source(&engine);
    let first = bytes(&snapshot);
    engine.write(ID, LogId::new(3, 1001), |batch| batch.delete(Cf::Default, b"key00001"));
    assert_eq!(bytes(&snapshot), first);
}

/// S8: a byte has changed, or the end is missing.
#[test]
fn s8_a_damaged_snapshot_is_refused() {
    let good = bytes(&source(&engine(20)));
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        assert!(verdict(&bad, ID, &meta()).is_err(), "byte {at}");
        assert!(verdict(&good[..at], ID, &meta()).is_err(), "{at} bytes");
        let mut zeroed = good.clone();
        zeroed[at..].fill(0);
        let is_refused = verdict(&zeroed, ID, &meta()).is_err();
        assert!(is_refused || zeroed == good, "zero from {at} on");
    }
    let mut longer = good.clone();
    longer.push(0);
    assert!(verdict(&longer, ID, &meta()).is_err());
}

#[test]
fn every_flipped_bit_of_a_snapshot_or_backup_is_damage() {
    let source = source(&engine(2));
    for seed in [seed(ID, LAST), backup_seed()] {
        let load = |bytes: &[u8]| {
            let disk = SimDisk::new(1).mount();
            disk.create(NAME).expect("fine").write_at(0, bytes).expect("fine");
            let input = BlockReader::open(&*disk, NAME.to_owned(), &seed)?;
            read_blocks(input, |_| true, &mut |_, _, _| {})
        };
        let mut good = Vec::new();
        source
            .single_use(MemoryHolder::Snapshot)
            .write_blocks(seed, &mut |piece| good.write_all(piece))
            .expect("fine");
        assert!(load(&good).is_ok());

        for bit in 0..8 * good.len() {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(load(&bad), Err(BlockError::Damaged { .. })), "bit {bit}");
        }
    }
}

/// The file is valid, but belongs to another snapshot.
#[test]
fn a_snapshot_of_something_else_is_refused() {
    let good = bytes(&source(&engine(20)));
    assert!(verdict(&good, RegionId(2), &meta()).is_err(), "another region");
    for last in [LogId::new(3, 1001), LogId::new(2, 1000)] {
        let meta = SnapshotMeta { last, ..meta() };
        assert!(verdict(&good, ID, &meta).is_err(), "another position");
    }
    let others = Region::first(&[StoreId(1), StoreId(2)]).conf;
    let meta = SnapshotMeta { conf_state: others, ..meta() };
    let why = verdict(&good, ID, &meta).expect_err("another membership");
    assert!(why.contains("membership"), "{why}");
}

/// Loading it would overwrite another region's data.
#[test]
fn keys_of_another_region_are_refused() {
    let state = RegionState { region: Arc::new(region()), applied: LAST, time: 0 };
    let mut bytes = Vec::new();
    let mut blocks = BlockWriter::new(seed(ID, LAST), |piece: &[u8]| {
        bytes.extend_from_slice(piece);
        Ok::<(), io::Error>(())
    })
    .expect("taken");
    blocks.regions(&[state]).expect("taken");
    blocks.pairs(Cf::Default, [(&b"z"[..], &b""[..])].into_iter()).expect("taken");
    blocks.trailer(LAST.index).expect("taken");
    let why = verdict(&bytes, ID, &meta()).expect_err("a stray");
    assert!(why.contains("another region"), "{why}");
}

/// Tests that a failure to load the data leaves an empty region, rather than a mixture of old
/// and new data.
#[test]
fn a_failed_load_leaves_no_region() {
    let mounted = SimDisk::new(1).mount();
    let mut bytes = bytes(&source(&engine(3000)));
    let end = bytes.len() - 1;
    bytes[end] ^= 1;
    mounted.create(NAME).expect("fine").write_at(0, &bytes).expect("fine");
    let mut there = engine(7);
    let loaded = there.replace_region(ID, |load| read(&*mounted, NAME, ID, LAST, load));
    assert!(matches!(loaded, Err(BlockError::Damaged { .. })));
    let after = there.snapshot();
    assert_eq!(after.region(ID), None);
    assert_eq!(after.count(Cf::Default, b"", b""), 2, "other regions keep their data");
}

fn restored(bytes: &[u8]) -> Result<(MemEngine, RegionState), BlockError> {
    let file = SimDisk::new(1).mount().create(NAME).expect("the disk is fine");
    file.write_at(0, bytes).expect("the disk is fine");
    let mut engine = MemEngine::new();
    let state = engine.replace_region(ID, |load| read_backup(file, NAME.to_owned(), load))?;
    Ok((engine, state))
}

#[test]
fn a_backup_is_read_completely_or_not_at_all() {
    let snapshot = source(&engine(300));
    let mut backup = Vec::new();
    let written = snapshot.clone().write_backup(&mut |piece| {
        backup.extend_from_slice(piece);
        Ok(())
    });
    written.expect("everything was taken");
    let (engine, state) = restored(&backup).expect("whole");
    assert_eq!(state, snapshot.region_state());
    assert_eq!(source(&engine).state_hash(), snapshot.state_hash());

    assert!(restored(&bytes(&snapshot)).is_err(), "a snapshot is not a backup");
    for at in (0..backup.len()).step_by(7) {
        assert!(restored(&backup[..at]).is_err(), "cut to {at} bytes");
        let mut damaged = backup.clone();
        damaged[at] ^= 0x10;
        assert!(restored(&damaged).is_err(), "byte {at}");
    }
}
