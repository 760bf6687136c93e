//! A log of 5934fe6 with a batch that spans four segments of 4 KiB.
//!
//! The first batch has entries 1 and 2 of term 1. The split one has entries 2 to 12 of term 2, and
//! is followed by the mark of a clean shutdown. Each entry is its index, repeated 1000 times.

use raft::{Entries, Index, NodeId, Term};
use raftstore::disk::sim::SimDisk;
use raftstore::identity::{Claim, ClusterId, StoreFile};
use raftstore::wal::{GroupRecord, Inspection, Recovered, Wal, WalError, WalOptions, segment_name};
use raftstore::{RegionId, StoreId};

use crate::{crash_everywhere, last_segment, simulated};

const FIXTURE: &str = "5934fe6/split";

fn open(disk: &SimDisk, segment_bytes: u64) -> Result<(Wal, Recovered), WalError> {
    let claim = Claim::new(disk.mount(), StoreId(1), ClusterId(7), &[StoreId(1)]).unwrap();
    Wal::open(disk.mount(), claim.identity(), WalOptions { segment_bytes })
}

fn old_name(segment: u64) -> String {
    segment_name(segment).replace(".seg", ".log")
}

fn inspect(disk: &SimDisk) -> Recovered {
    let identity = StoreFile::read(&*disk.mount()).unwrap().unwrap().identity();
    Inspection::open(&*disk.mount(), &identity).unwrap().verdict().unwrap().recovered
}

/// Opens the log, and checks that it ends with the given entry.
fn open_with(disk: &SimDisk, segment_bytes: u64, term: Term, last: Index) -> Wal {
    let inspected = inspect(disk);
    let (wal, recovered) = open(disk, segment_bytes).unwrap();
    assert_eq!(inspected.groups, recovered.groups);

    let log = &recovered.groups[&RegionId::FIRST];
    assert_eq!(
        (log.hard_state.term, log.hard_state.vote, log.last),
        (term, NodeId::new(term), last)
    );
    let entries = wal.reader().entries(RegionId::FIRST, 1..last + 1, u64::MAX).unwrap();
    for index in 1..=last {
        let entry = entries.get(index).unwrap();
        assert_eq!(entry.id.term, if index == 1 { 1 } else { term });
        assert_eq!(entry.entry.data, vec![index as u8; 1000]);
    }
    wal
}

fn survives_crashes(disk: &SimDisk, term: Term, last: Index) {
    // Recovery keeps the last segment at the first size, and replaces it at the second.
    for segment_bytes in [4 << 10, 32 << 10] {
        crash_everywhere(&disk.fork(), |disk| drop(open_with(disk, segment_bytes, term, last)));
    }
}

#[test]
fn a_complete_batch_is_recovered() {
    let disk = simulated(FIXTURE);
    survives_crashes(&disk, 2, 12);

    // Without the mark, nothing proves that the last part is durable, so it has to be moved.
    let (name, records) = last_segment(&disk);
    disk.damage(&name, |bytes| bytes[records[0].end()..].fill(0));
    assert_eq!(inspect(&disk).torn, None);
    survives_crashes(&disk, 2, 12);
}

#[test]
fn a_batch_with_a_torn_or_missing_part_has_no_effect() {
    let disk = simulated(FIXTURE);
    let (name, records) = last_segment(&disk);
    disk.damage(&name, |bytes| bytes[records[0].offset + 512..].fill(0));

    for segment in (2..=5).rev().map(old_name) {
        assert_eq!(inspect(&disk).torn.unwrap().file, segment);
        survives_crashes(&disk, 1, 2);
        disk.mount().remove(&segment).unwrap();
        disk.mount().sync_dir().unwrap();
    }
}

#[test]
fn damage_to_any_durable_part_is_reported() {
    for segment in (2..=5).map(old_name) {
        let disk = simulated(FIXTURE);
        disk.damage(&segment, |bytes| bytes[1000] ^= 1);
        let error = open(&disk, 32 << 10).unwrap_err();
        assert!(matches!(&error, WalError::Corrupt { file, .. } if *file == segment), "{error}");
    }
}

#[test]
fn the_parts_are_collected_one_by_one() {
    let disk = simulated(FIXTURE);
    let mut wal = open_with(&disk, 4 << 10, 2, 12);

    for _ in 0..1000 {
        wal.append(&[GroupRecord::new(RegionId::FIRST, &Entries::new())]).unwrap();
        while wal.collect().unwrap() {
            open_with(&disk.image(&[], 1), 4 << 10, 2, 12);
        }
    }
    assert!(disk.content(&segment_name(5)).is_none());
}

#[test]
fn recycled_segments_are_deleted() {
    let disk = simulated(FIXTURE);
    let names = ["wal-recycled.log", "wal-recycled-8.log"];
    for name in names {
        raftstore::disk::replace(&*disk.mount(), name, &disk.content(&old_name(1)).unwrap())
            .unwrap();
    }

    open_with(&disk, 4 << 10, 2, 12);
    assert_eq!(names.map(|name| disk.content(name)), [None, None]);
}
