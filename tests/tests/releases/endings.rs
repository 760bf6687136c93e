//! The files of a log change from `.log` to `.seg`, once all stores are newer than 0.4.0.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;

use harness::processes::{LONG, Ports, wait_for};
use raft::{Entries, Entry, Index, LogId, Run};
use raftstore::disk::sim::Crash;
use raftstore::disk::{SimDisk, replace};
use raftstore::identity::{Claim, ClusterId, Settings, StoreFile};
use raftstore::start::Directory;
use raftstore::wal::{Damage, GroupRecord, Wal, WalError, WalOptions, segment_id, segment_name};
use raftstore::{Region, RegionId, StoreId, VERSION};

use crate::crash_everywhere;
use crate::recovered::start_alone;
use crate::stores::{self, ask, raftkv, unpack};

const STORES: [StoreId; 2] = [StoreId(1), StoreId(2)];
const WAL: WalOptions = WalOptions { segment_bytes: 4 << 10 };
const ENTRIES: Index = 7;

fn claim(disk: &SimDisk, store: StoreId) -> Claim {
    Claim::new(disk.mount(), store, ClusterId(1), &STORES).unwrap()
}

/// Returns a store with three segments, a spare file and a reserve.
fn filled(disk: &SimDisk) -> (Claim, Wal) {
    let claim = claim(disk, STORES[0]);
    let mut wal = Wal::open(disk.mount(), claim.identity(), WAL).unwrap().0;
    (1..=ENTRIES).for_each(|index| append(&mut wal, index));
    wal.preparer().prepare().unwrap();

    claim.begin(wal.durable()).unwrap();
    claim.set_region(&Arc::new(Region::first(&STORES)));
    (claim, wal)
}

fn append(wal: &mut Wal, index: Index) {
    let entries = Run::new(1, index, [Entry::normal(vec![7; 900].into())]).unwrap().into();
    wal.append(&[GroupRecord::new(RegionId::FIRST, &entries)]).unwrap();
    wal.sync().unwrap();
}

/// Lets the store meet the other one, which supports the version `newest`.
fn meet(own: &Claim, wal: &mut Wal, newest: u32) {
    let other = claim(&SimDisk::new(2), STORES[1]);
    other.begin(wal.durable()).unwrap();
    other.set_settings(Settings { newest, ..Settings::default() });
    other.meet(&own.hello(STORES[1])).unwrap();
    own.meet(&other.hello(STORES[0])).unwrap();
    own.rename_log(wal).unwrap();
}

fn count(disk: &SimDisk, ending: &str) -> usize {
    disk.mount().list().unwrap().iter().filter(|name| name.ends_with(ending)).count()
}

/// Returns the formats of both copies in `store`. 0.4.0 starts if either is below 6.
fn formats(disk: &SimDisk) -> [u8; 2] {
    [8, 4096 + 8].map(|at| disk.content("store").unwrap()[at])
}

#[test]
fn names_stay_while_another_store_has_the_old_version() {
    let disk = SimDisk::new(1);
    let (own, mut wal) = filled(&disk);
    meet(&own, &mut wal, 10);
    (ENTRIES + 1..2 * ENTRIES).for_each(|index| append(&mut wal, index));
    drop((own, wal));

    Directory::open(claim(&disk, STORES[0]), WAL).unwrap();
    assert_eq!((count(&disk, ".seg"), formats(&disk)), (0, [5, 5]));
    assert!(disk.content(&segment_name(4)).is_some());
}

#[test]
fn no_crash_during_the_rename_or_the_next_start_loses_an_entry_or_admits_an_old_program() {
    let disk = SimDisk::new(1);
    let (own, mut wal) = filled(&disk);
    disk.record();
    meet(&own, &mut wal, VERSION);
    let moments = disk.recorded();
    assert_eq!((count(&disk, ".log"), count(&disk, ".seg")), (0, 5));

    let start = |disk: &SimDisk| {
        assert!(count(disk, ".seg") == 0 || formats(disk) == [6, 6]);
        let directory = Directory::open(claim(disk, STORES[0]), WAL).unwrap();
        assert_eq!(directory.recovered().groups[&RegionId::FIRST].last, ENTRIES);
        assert_eq!(count(disk, if formats(disk) == [6, 6] { ".log" } else { ".seg" }), 0);
    };

    let mut seen = BTreeSet::new();
    for moment in moments.iter().map(|moment| &moment.disk).chain([&disk]) {
        for seed in 0..200 {
            let image = moment.fork();
            image.reseed(seed);
            image.crash(if seed == 0 { Crash::Process } else { Crash::Power });
            if seen.insert(image.mount().list().unwrap()) || seed == 0 {
                crash_everywhere(&image, start);
            } else {
                start(&image);
            }
        }
    }
    assert_eq!(seen.len(), 1 << 5, "each subset of the renames has survived");
}

#[test]
fn a_renamed_log_keeps_its_ending_for_new_and_reused_files() {
    let disk = SimDisk::new(1);
    let (own, mut wal) = filled(&disk);
    meet(&own, &mut wal, VERSION);

    let none = Entries::new();
    for index in ENTRIES + 1..40 {
        append(&mut wal, index);
        let compact = Some(LogId::new(1, index));
        wal.append(&[GroupRecord { compact, ..GroupRecord::new(RegionId::FIRST, &none) }]).unwrap();
        while wal.collect().unwrap() {}
        wal.preparer().prepare().unwrap();
        assert_eq!(count(&disk, ".log"), 0);
    }
    assert!(wal.stats().segments_dropped > 5);

    // As `raftkv recover` does.
    StoreFile::new(STORES[0], ClusterId(1), 1, &STORES[..1]).create(&*disk.mount()).unwrap();
    assert_eq!(formats(&disk), [6, 6]);
}

#[test]
fn a_segment_with_both_names_is_refused_and_keeps_them() {
    let disk = SimDisk::new(1);
    let (own, _) = filled(&disk);
    let twin = "wal-0000000003.seg";
    assert_eq!(segment_id(twin), Some(3));
    replace(&*disk.mount(), twin, &disk.content(&segment_name(3)).unwrap()).unwrap();

    let error = Directory::open(own, WAL).unwrap_err();
    assert!(matches!(error, WalError::Corrupt { reason: Damage::Duplicate, .. }), "{error}");
    assert_eq!((count(&disk, ".log"), count(&disk, ".seg")), (5, 1));
}

#[test]
fn the_advice_for_a_copy_over_an_older_one_brings_back_the_newer_data() {
    let (old, new) = (unpack("182da50"), unpack("182da50"));
    let running = stores::start(new.path(), &stores::STORES);
    let data = new.path().join("store3");
    let files = |dir: &std::path::Path, ending: &str| {
        let names = fs::read_dir(dir).unwrap().map(|it| it.unwrap().file_name());
        Vec::from_iter(names.filter(|name| name.to_str().unwrap().ends_with(ending)))
    };
    assert_eq!(ask(&running[2], "SET upgraded yes"), "OK");
    assert_eq!(ask(&running[2], "GET upgraded"), "yes");
    wait_for("the new names", LONG, || files(&data, ".log").is_empty().then_some(())).unwrap();
    running.iter().for_each(|store| store.stop().unwrap());

    let old = old.path().join("store3");
    for name in files(&old, ".log") {
        fs::copy(old.join(&name), data.join(name)).unwrap();
    }
    let ports = Ports::reserve().unwrap();
    let [a, b, c, clients] = [0, 1, 2, 3].map(|at| format!("127.0.0.1:{}", ports.at(at)));
    let server = format!("server --data . --id 3 --peers 1={a},2={b},3={c} --listen {clients}");
    for line in [&server, "wal verify .", "recover . --yes"] {
        let output = raftkv(&data, line);
        let says = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(says.contains("move wal-*.log out") && !says.contains("--accept-loss"), "{says}");
        assert_eq!(output.status.code(), Some(3));
    }
    let says = raftkv(&data, "recover . --backup ../saved").stdout;
    assert!(String::from_utf8_lossy(&says).contains("move wal-*.log out"));

    for name in files(&data, ".log") {
        fs::rename(data.join(&name), old.join(name)).unwrap();
    }
    let running = stores::start(new.path(), &stores::STORES);
    assert_eq!(ask(&running[2], "GET upgraded"), "yes");
    running.iter().for_each(|store| store.stop().unwrap());
}

#[test]
fn an_older_segment_without_a_twin_keeps_the_name_that_the_advice_relies_on() {
    let dir = unpack("182da50");
    let path = |id| dir.path().join("store3").join(segment_name(id));
    (2..=4).for_each(|id| fs::rename(path(id), path(id).with_extension("seg")).unwrap());

    // The older copy was made before the first segment had any records.
    let mut content = fs::read(path(1)).unwrap();
    content[raftstore::wal::HEADER_BYTES..].fill(0);
    fs::write(path(1), content).unwrap();

    assert!(start_alone(&dir.path().join("store3")).is_err_and(|error| error.is_damage()));
    assert!(path(1).exists());
}
