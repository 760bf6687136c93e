use std::io::Write;
use std::sync::Arc;

use proptest::prelude::*;
use raft::LogId;
use raftstore::disk::SimDisk;
use raftstore::{Region, RegionId, StoreId};

use super::*;
use crate::command::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::directory::BOUND_BYTES_MAX;
use crate::engine::tests::{fill, pairs_of, region};
use crate::persist::blocks::{BLOCK_BYTES, HEAD_BYTES, kind, next_link};

/// Several blocks, with all kinds of values.
fn example() -> MemEngine {
    let mut engine = MemEngine::new();
    for id in [1, 7] {
        let mut region = Region::first(&[StoreId(1), StoreId(2)]);
        region.id = RegionId(id);
        let applied = LogId::new(id, 100 * id);
        engine.set_region(RegionState { region: Arc::new(region), applied, time: 0 });
    }
    engine.write(RegionId(1), LogId::new(3, 1000), |batch| {
        for i in 0..3000u32 {
            batch.put(Cf::Default, format!("key{i:05}").as_bytes(), &[i as u8; 60]);
        }
        batch.put(Cf::Lock, b"", b"");
        batch.put(Cf::Write, b"large", &vec![9; 200_000]);
        batch.put(Cf::Write, b"max", &vec![8; VALUE_BYTES_MAX]);
        batch.put(Cf::Write, &vec![255; KEY_BYTES_MAX], b"long key");
        batch.set_expiry(b"key00007", Some(70));
        batch.time = 60;
    });
    engine
}

pub(crate) fn small() -> MemEngine {
    let mut engine = MemEngine::new();
    let region = Arc::new(Region::first(&[StoreId(1)]));
    engine.set_region(RegionState { region, applied: LogId::ZERO, time: 0 });
    engine.write(RegionId(1), LogId::new(2, 5), |batch| {
        batch.put(Cf::Default, b"a", b"1");
        batch.put(Cf::Default, b"b", b"2");
        batch.put(Cf::Lock, b"a", b"3");
    });
    engine
}

pub(crate) fn written(engine: &MemEngine, seq: u64) -> SimDisk {
    let disk = SimDisk::new(1);
    write(&*disk.mount(), seq, engine.snapshot().into(), &Pacer::default())
        .expect("the disk is fine");
    disk
}

type Content = Vec<(RegionState, Vec<(Cf, Vec<u8>, Vec<u8>)>, Option<u64>)>;

/// Returns each region with its pairs and its next expiry.
fn content(engine: &MemEngine) -> Content {
    let state = engine.snapshot();
    let describe = |of: RegionState| {
        let id = of.region.id;
        (of, pairs_of(engine, id.0), state.content().data(id).next_expiry())
    };
    state.regions().into_iter().map(describe).collect()
}

/// Returns a checkpoint in which the regions share one sequence of keys, all with the value `v`.
fn shared(regions: &[RegionState], keys: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = BlockWriter::new(seed(1), |piece: &[u8]| bytes.write_all(piece)).expect("fine");
    out.regions(regions).expect("fine");
    out.pairs(Cf::Default, keys.iter().map(|key| (key.as_bytes(), &b"v"[..]))).expect("fine");
    out.trailer(1).expect("fine");
    bytes
}

fn load(bytes: Vec<u8>) -> Result<MemEngine, BlockError> {
    let disk = SimDisk::new(1);
    let mounted = disk.mount();
    let file = mounted.create(&name(1)).expect("the disk is fine");
    file.write_at(0, &bytes).expect("the disk is fine");
    read(&*mounted, 1)
}

fn assert_refused(bytes: Vec<u8>, what: &str) {
    assert!(matches!(load(bytes), Err(BlockError::Damaged { .. })), "{what}");
}

#[test]
fn a_checkpoint_round_trips() {
    for engine in [MemEngine::new(), small(), example()] {
        let disk = written(&engine, 0x1234);
        assert_eq!(disk.mount().list().expect("fine"), ["checkpoint-0000000000001234"]);
        let loaded = read(&*disk.mount(), 0x1234).expect("whole");
        assert_eq!(content(&loaded), content(&engine));
        assert_eq!(loaded.memory(), engine.memory());
    }
}

#[test]
fn disjoint_regions_share_one_sequence_of_pairs() {
    let mut engine = MemEngine::new();
    fill(&mut engine, region(1, "m", "", 2), &["m", "z"], "v");
    fill(&mut engine, region(2, "", "c", 2), &["", "b"], "v");
    fill(&mut engine, region(3, "c", "m", 2), &["c"], "v");

    let bytes = written(&engine, 1).content(&name(1)).expect("written");
    assert_eq!(bytes, shared(&engine.snapshot().regions(), &["", "b", "c", "m", "z"]));
    assert_eq!(content(&load(bytes).expect("whole")), content(&engine));
}

#[test]
fn regions_get_their_own_pairs_back_whatever_their_ranges() {
    // Region 1 overlaps with region 2, or has keys beyond its range.
    for end in ["", "m"] {
        let mut engine = MemEngine::new();
        fill(&mut engine, region(1, "", end, 1), &["a", "n", "z"], "stale");
        fill(&mut engine, region(2, "m", "", 2), &["n", "o"], "new");
        engine.write(RegionId(2), LogId::new(1, 2), |batch| batch.set_expiry(b"n", Some(5)));

        let bytes = written(&engine, 1).content(&name(1)).expect("written");
        assert_eq!(content(&load(bytes).expect("whole")), content(&engine));
    }
}

#[test]
fn a_shared_pair_goes_to_each_region_that_contains_it() {
    let regions = [region(1, "", "x", 1), region(2, "m", "p", 1)];
    let loaded = load(shared(&regions, &["a", "n", "q", "z"])).expect("whole");

    let keys = |id| pairs_of(&loaded, id).into_iter().map(|(_, key, _)| key).collect::<Vec<_>>();
    assert_eq!(keys(1), [b"a", b"n", b"q", b"z"], "the first region also keeps the rest");
    assert_eq!(keys(2), [b"n"]);
}

#[test]
fn a_wrong_number_of_sections_is_refused() {
    for sections in 0..4 {
        let mut bytes = Vec::new();
        let mut out =
            BlockWriter::new(seed(1), |piece: &[u8]| bytes.write_all(piece)).expect("fine");
        out.regions(&[region(1, "", "", 1), region(2, "", "", 2)]).expect("fine");
        for _ in 0..sections {
            out.section().expect("fine");
            out.pairs(Cf::Default, [(&b"k"[..], &b"v"[..])].into_iter()).expect("fine");
        }
        out.trailer(1).expect("fine");

        assert_eq!(load(bytes).is_ok(), sections == 0 || sections == 2, "{sections} sections");
    }
}

/// S8: the end of the file is missing, or was replaced with zeros.
#[test]
fn s8_a_cut_file_is_refused() {
    let mut engine = example();
    engine.write(RegionId(1), LogId::new(3, 1001), |batch| {
        batch.delete(Cf::Write, b"max");
    });
    let whole = written(&engine, 1).content(&name(1)).expect("written");
    assert!(load(whole.clone()).is_ok());
    let around = |at: usize| [at.saturating_sub(1), at, at + 1];
    for cut in (0..whole.len()).step_by(16 << 10).flat_map(around).chain([whole.len() - 1]) {
        assert_refused(whole[..cut].to_vec(), "cut");
        let mut zeroed = whole.clone();
        zeroed[cut..].fill(0);
        // It may have been zero before.
        assert!(zeroed == whole || load(zeroed).is_err(), "zeroed from {cut}");
        let mut hole = whole.clone();
        let end = (cut + 4096).min(hole.len());
        hole[cut..end].fill(0);
        assert!(hole == whole || load(hole).is_err(), "4 KiB of zeros at {cut}");
    }
}

/// S8: flips every bit of a small file, and also appends to it.
#[test]
fn s8_every_flipped_bit_is_noticed() {
    let whole = written(&small(), 1).content(&name(1)).expect("written");
    for bit in 0..whole.len() * 8 {
        let mut flipped = whole.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_refused(flipped, &format!("bit {bit}"));
    }
    for len in 0..whole.len() {
        assert_refused(whole[..len].to_vec(), "cut");
    }
    assert_refused([&whole[..], &[0]].concat(), "more");
}

/// Chained checksums must detect blocks in the wrong order.
#[test]
fn misplaced_blocks_are_refused() {
    let whole = written(&example(), 1).content(&name(1)).expect("written");
    let mut blocks = Vec::new();
    let mut at = MAGIC.len();
    while at < whole.len() {
        let len = u32::from_le_bytes(whole[at..at + 4].try_into().expect("four bytes"));
        let end = at + HEAD_BYTES + len as usize;
        blocks.push(&whole[at..end]);
        at = end;
    }
    assert!(blocks.len() > 5, "several blocks of pairs");
    let join = |blocks: Vec<&[u8]>| [MAGIC].into_iter().chain(blocks).collect::<Vec<_>>().concat();
    assert!(load(join(blocks.clone())).is_ok());
    for at in 0..blocks.len() {
        let mut without = blocks.clone();
        without.remove(at);
        assert_refused(join(without), "a block is missing");
        let mut doubled = blocks.clone();
        doubled.insert(at, blocks[at]);
        assert_refused(join(doubled), "a block is there twice");
        if at > 0 {
            let mut exchanged = blocks.clone();
            exchanged.swap(at - 1, at);
            assert_refused(join(exchanged), "blocks are exchanged");
        }
    }
    let other = written(&small(), 2);
    let renamed = other.content(&name(2)).expect("written");
    assert_refused(renamed, "the number of another checkpoint");
}

/// The checksums are correct but the contents aren't. Only a bug could cause this.
#[test]
fn wellformed_nonsense_is_refused() {
    let seal = |blocks: &[&[u8]]| {
        let (mut bytes, mut chain) = (MAGIC.to_vec(), seed(1).link);
        for block in blocks {
            chain = next_link(chain, block.len() as u32, block);
            bytes.extend((block.len() as u32).to_le_bytes());
            bytes.extend(chain.to_le_bytes());
            bytes.extend_from_slice(block);
        }
        bytes
    };
    let pairs = &[kind::PAIRS, 0, 1, b'a', 0, 1, b'b', 0][..];
    let good = [&[kind::REGIONS, 0][..], pairs, &[kind::TRAILER, 1, 2, 2, 0, 0, 0, 0]];
    assert!(load(seal(&good)).is_ok());
    let bad: [(usize, &[u8]); 10] = [
        (0, &[kind::REGIONS, 1]),
        (0, &[kind::PAIRS, 0]),
        (1, &[kind::PAIRS, 5, 1, b'a', 0, 1, b'b', 0]),
        (1, &[kind::PAIRS, 0, 1, b'b', 0, 1, b'a', 0]),
        (1, &[kind::PAIRS, 0, 1, b'a', 0, 1, b'a', 0]),
        (1, &[kind::PAIRS, 0, 1, b'a', 0, 9, b'b', 0]),
        (1, &[9, 0, 1, b'a', 0, 1, b'b', 0]),
        (2, &[kind::TRAILER, 2, 2, 2, 0, 0, 0, 0]),
        (2, &[kind::TRAILER, 1, 3, 2, 0, 0, 0, 0]),
        (2, &[kind::TRAILER, 1, 2, 1, 1, 0, 0, 0]),
    ];
    for (at, block) in bad {
        let mut blocks = good;
        blocks[at] = block;
        assert_refused(seal(&blocks), &format!("{block:?}"));
    }
    assert_refused(seal(&good[..2]), "no trailer");
    let huge = [MAGIC, &u32::MAX.to_le_bytes(), &[0; 100]].concat();
    assert_refused(huge, "a length beyond everything");
}

#[test]
fn a_stop_takes_effect_within_a_block() {
    let disk = SimDisk::new(1);
    let stop = Pacer::default();
    stop.stop();
    let stopped = write(&*disk.mount(), 1, example().snapshot().into(), &stop);
    assert!(matches!(stopped, Err(WriteError::Stopped)));
    assert!(disk.content(&name(1)).is_none(), "no file has the final name");
    assert!(disk.used() < 3 * BLOCK_BYTES as u64);
}

proptest! {
    #[test]
    fn garbage_is_refused(garbage in prop::collection::vec(any::<u8>(), 0..200)) {
        assert_refused([MAGIC, &garbage[..]].concat(), "garbage");
        assert_refused(garbage, "garbage");
    }
}

/// With the longest bounds, 600 regions are too large for one block.
#[test]
fn a_checkpoint_with_several_blocks_of_regions_round_trips() {
    for (count, key_bytes) in [(256, 3), (257, 3), (512, 3), (600, BOUND_BYTES_MAX)] {
        let key = |id: u64| format!("{id:0key_bytes$}");
        let mut engine = MemEngine::new();
        for id in 1..=count {
            fill(&mut engine, region(id, &key(id), &key(id + 1), id), &[&key(id)], "v");
        }

        let loaded = read(&*written(&engine, 1).mount(), 1).expect("it is complete");
        assert!(content(&loaded) == content(&engine), "{count} regions");
    }
}
