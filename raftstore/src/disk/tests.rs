//! Real and simulated disks must both keep the documented promises.

#[cfg(target_os = "linux")]
mod calls;

use std::io;
use std::sync::Arc;

use super::sim::{Crash, Fate, Fault, Unsynced};
use super::*;
use crate::identity::{Claim, ClusterId, IdentityError};
use crate::region::StoreId;
use crate::testing::{durably, require};

/// Opens a directory, and reports it if the test gets another route than the one it is about.
fn open_dir(path: &std::path::Path, route: WriteRoute) -> DirDisk {
    let disk = DirDisk::open_with(path, route).expect("opens");
    require(
        disk.write_route() == Some(route),
        &format!("a temporary directory with {route} appends"),
    );
    disk
}

fn disks() -> Vec<(Option<tempfile::TempDir>, Arc<dyn Disk>)> {
    let direct = SimDisk::new(1);
    direct.set_direct(true);
    let mut disks: Vec<(_, Arc<dyn Disk>)> =
        vec![(None, SimDisk::new(1).mount()), (None, direct.mount())];
    for &route in WriteRoute::ALL {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = open_dir(&dir.path().join("a/b"), route);
        disks.push((Some(dir), Arc::new(disk)));
    }
    disks
}

#[test]
fn files_and_names_on_every_disk() {
    for (_, disk) in disks() {
        assert_eq!(read(disk.as_ref(), "x").expect("reads"), None);
        replace(disk.as_ref(), "x", b"one").expect("replaces");
        replace(disk.as_ref(), "x", b"three").expect("replaces");
        assert_eq!(read(disk.as_ref(), "x").expect("reads").as_deref(), Some(&b"three"[..]));
        let file = disk.create("y").expect("creates");
        file.write_at(3, b"abc").expect("writes");
        file.sync().expect("syncs");
        let file = disk.open("y").expect("opens");
        assert_eq!(file.len().expect("has a length"), 6);
        let mut buf = [9; 4];
        file.read_at(1, &mut buf).expect("reads");
        assert_eq!(&buf, b"\0\0ab");
        let beyond = file.read_at(4, &mut buf).expect_err("too far");
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
        disk.rename("y", "x").expect("renames");
        assert_eq!(disk.list().expect("lists"), ["x"]);
        assert_eq!(disk.create("x").expect("creates").len().expect("has a length"), 0);
        disk.remove("x").expect("removes");
        disk.sync_dir().expect("syncs");
        let gone = disk.open("x").expect_err("gone");
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
        assert!(disk.remove("x").is_err() && disk.rename("x", "z").is_err());
        assert_eq!(disk.list().expect("lists").len(), 0);
        assert_ne!(disk.random(), disk.random());
    }
}

#[test]
fn log_files_on_every_disk() {
    for (_, disk) in disks() {
        disk.create_log("log", 16_384, &|_| true).expect("creates");
        let mut log = disk.append_log("log").expect("opens");
        let view = log.view();
        assert_eq!((log.len(), view.len()), (16_384, 0));
        assert_eq!(view.bytes(0..1), None, "not written yet");
        log.append(&[1; 8192]).expect("appends");
        let lent = view.bytes(4000..5000).expect("written");
        log.append(&[2; 4096]).expect("appends");
        assert_eq!(view.bytes(8191..8193).expect("not durable yet"), [1, 2][..]);
        assert_eq!(view.after(8192).expect("not durable yet")[..], [2; 4096]);
        log.sync().expect("syncs");
        let error = log.append(&[3; 8192]).expect_err("does not fit");
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(lent, [1; 1000][..]);
        assert_eq!(view.bytes(8191..8193).expect("written"), [1, 2][..]);
        assert_eq!(view.bytes(12_287..12_289), None);
        drop(log);
        disk.rename("log", "old").expect("renames");
        let whole = disk.view_log("old").expect("opens");
        let ends = whole.bytes(0..16_384).map(|b| (b[8191], b[8192], b[16_383]));
        assert_eq!(ends, Some((1, 2, 0)));
        assert_eq!(whole.bytes(0..16_385), None);
        disk.remove("old").expect("removes");
        assert_eq!(lent, [1; 1000][..], "lent bytes outlive the file's name");
    }
}

#[test]
fn no_log_file_changes_lent_bytes() {
    for (dir, disk) in disks() {
        let lend = || disk.view_log("log").expect("opens").bytes(0..4).expect("reads");
        let is_busy =
            || disk.append_log("log").is_err_and(|it| it.kind() == io::ErrorKind::ResourceBusy);
        disk.create_log("log", 8192, &|_| true).expect("creates");
        let mut log = disk.append_log("log").expect("opens");
        assert_eq!(is_busy(), dir.is_some(), "a simulated disk lends copies");

        let before = lend();
        log.append(&[1; 4096]).and_then(|()| log.sync()).expect("appends");
        drop(log);
        let after = lend();
        assert_eq!(is_busy(), dir.is_some());

        disk.create_log("log", 8192, &|_| true).expect("replaces");
        drop(lend());
        let mut log = disk.append_log("log").expect("opens");
        log.append(&[2; 4096]).and_then(|()| log.sync()).expect("appends");
        assert_eq!([before, after].concat(), [0, 0, 0, 0, 1, 1, 1, 1]);
    }
}

/// The number of kilobytes of a file that are in memory.
#[cfg(target_os = "linux")]
fn resident(path: &std::path::Path) -> u64 {
    let maps = std::fs::read_to_string("/proc/self/smaps").expect("Linux has it");
    let path = path.to_str().expect("a plain name");
    let of_file = maps.lines().skip_while(|line| !line.ends_with(path));
    let size = of_file.skip(1).find_map(|line| line.strip_prefix("Rss:")).expect("mapped");
    size.trim().trim_end_matches(" kB").parse().expect("a number")
}

#[test]
#[cfg(target_os = "linux")]
fn a_released_log_file_takes_no_memory_until_it_is_read_again() {
    for &route in WriteRoute::ALL {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = open_dir(dir.path(), route);
        disk.create_log("log", 16_384, &|_| true).expect("creates");
        let mut log = disk.append_log("log").expect("opens");
        log.append(&[7; 16_384]).expect("appends");
        log.sync().expect("writes");
        drop(log);
        let view = disk.view_log("log").expect("opens");
        let content = view.bytes(0..view.len()).expect("all of it");
        assert!(content.iter().all(|byte| *byte == 7));
        assert_eq!(resident(&dir.path().join("log")), 16);
        view.release();
        assert_eq!(resident(&dir.path().join("log")), 0);
        assert!(content.iter().all(|byte| *byte == 7));

        view.release();
        view.read_ahead(4000..4200);
        assert!(resident(&dir.path().join("log")) >= 8);
    }
}

/// Cached pages ahead of the writer could share a folio, which every append would make dirty.
#[test]
#[cfg(target_os = "linux")]
fn reading_a_growing_log_file_caches_nothing_beyond_its_end() {
    const END: usize = 300 << 12;
    for &route in WriteRoute::ALL {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = open_dir(dir.path(), route);
        disk.create_log("log", 4 << 20, &|_| true).expect("creates");
        let mut log = disk.append_log("log").expect("opens");
        log.append(&vec![7; END]).expect("appends");
        log.sync().expect("syncs");

        let file = std::fs::File::open(dir.path().join("log")).expect("opens");
        let map = memmap2::MmapOptions::new().map_raw_read_only(&file).expect("maps");
        let is_cached = |at: &usize| crate::platform::is_cached(&map, *at);
        let cached_beyond = || (END..map.len()).step_by(4096).filter(is_cached).count();
        crate::platform::evict(&file, 0..map.len());
        let before = cached_beyond();

        let view = log.view();
        view.read_ahead(0..END as u64 / 2);
        assert!(view.after(0).expect("appended").iter().all(|byte| *byte == 7));
        assert!(cached_beyond() <= before, "{route}: {} pages", cached_beyond());
    }
}

#[test]
fn allocating_a_file_fills_its_holes_and_keeps_its_contents() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = DirDisk::open_with(dir.path(), WriteRoute::Written).expect("opens");
    replace_with(&disk, "log", &[(5000, b"first"), (1 << 20, b"second")]).expect("there is room");
    let file = std::fs::File::options().write(true).open(dir.path().join("log")).expect("opens");
    file.set_len((2 << 20) + 1).expect("grows");
    let content = read(&disk, "log").expect("reads");

    disk.allocate("log").expect("there is room");
    assert!(read(&disk, "log").expect("reads") == content);
    assert!(lacks_no_space(&file, dir.path()));
}

/// Returns false if the file has holes, on a file system that can reserve space.
fn lacks_no_space(file: &std::fs::File, dir: &std::path::Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    let metadata = file.metadata().expect("exists");
    let file_system = file_system::FileSystem::of(dir).expect("exists");
    let can_allocate = file_system != file_system::FileSystem::CopyOnWrite;
    !require(can_allocate, "a temporary directory without copy-on-write")
        || metadata.blocks() * 512 >= metadata.len()
}

#[test]
fn a_claim_fills_the_holes_of_the_identity_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let claim = || {
        let disk = DirDisk::open_with(dir.path(), WriteRoute::Written).expect("opens");
        Claim::new(Arc::new(disk), StoreId(3), ClusterId(9), &[StoreId(3)]).expect("free")
    };
    drop(claim());
    // At its usual size, the file only has holes where blocks are smaller than 4 KiB.
    let file = std::fs::File::options().write(true).open(dir.path().join("store")).expect("opens");
    file.set_len(64 << 10).expect("grows");

    drop(claim());
    assert!(lacks_no_space(&file, dir.path()));
}

/// The caller can abort the creation of a log file.
#[test]
fn a_log_file_is_filled_as_long_as_it_is_wanted() {
    for &route in WriteRoute::ALL {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = open_dir(dir.path(), route);
        let told = std::cell::RefCell::new(Vec::new());
        let tell = |written, until| {
            told.borrow_mut().push(written);
            written < until
        };
        assert!(disk.create_log("log", 3 << 20, &|at| tell(at, u64::MAX)).expect("room"));
        let told = told.take();
        assert!(told.len() >= 3 && told.is_sorted(), "{route:?}: {told:?}");
        assert_eq!(told.last(), Some(&(3 << 20)), "{route:?}");
        let is_there = disk.create_log("other", 3 << 20, &|at| tell(at, 2 << 20)).expect("room");
        assert_eq!((is_there, disk.list().expect("lists")), (false, vec!["log".to_owned()]));
    }
}

/// Tests that data still reaches the disk unchanged if it's read before it's written.
#[test]
fn bytes_read_before_they_are_written_are_written_correctly() {
    for (_, disk) in disks().into_iter().filter(|(_, disk)| disk.block_bytes() > 1) {
        disk.create_log("log", 4 << 20, &|_| true).expect("creates");
        let mut log = disk.append_log("log").expect("opens");
        let view = log.view();
        let content: Vec<u8> = (0..3u32 << 20).map(|at| (at / 512 % 251) as u8).collect();
        let mut end = 0;
        let block = disk.block_bytes() as usize;
        for bytes in [block, 4096, 200 << 10, block, 1 << 20] {
            let from = end;
            for _ in 0..2 {
                log.append(&content[end..end + bytes]).expect("appends");
                end += bytes;
                assert_eq!(
                    view.after(end as u64 - 512).expect("there")[..512],
                    content[end - 512..end]
                );
                assert_eq!(
                    view.bytes(from as u64..end as u64).expect("there")[..],
                    content[from..end]
                );
            }
            log.append(&content[end..end + block]).expect("appends");
            end += block;
            log.sync().expect("writes");
            assert_eq!(view.bytes(0..end as u64).expect("there")[..], content[..end]);
        }
        drop((log, view));
        let view = disk.view_log("log").expect("there");
        assert_eq!(view.bytes(0..end as u64).expect("there")[..], content[..end]);
    }
}

/// The appends fill the write buffer exactly, overflow it, and exceed it several times.
#[test]
fn direct_appends_of_any_size_can_be_read_before_and_after_a_sync() {
    const FULL: usize = direct::APPENDED_BYTES_MAX as usize;
    let sizes = [4096, FULL - 4096, 4096, 8192, 2 * FULL, 4096, 8192];
    let mut content = vec![0; sizes.iter().sum()];
    fastrand::Rng::with_seed(1).fill(&mut content);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = open_dir(dir.path(), WriteRoute::Direct);
    disk.create_log("log", content.len() as u64, &|_| true).expect("there is room");
    let mut file = disk.append_log("log").expect("opens");
    let (view, mut end) = (file.view(), 0);
    for size in sizes {
        let (start, appended) = (end as u64, &content[end..][..size]);
        file.append(appended).expect("fits");
        end += size;
        assert!(view.after(start).expect("appended") == appended, "{size} bytes at {start}");
        assert!(view.bytes(1..end as u64).expect("appended") == content[1..end]);
        assert!(view.bytes(start..end as u64 + 1).is_none());
    }
    file.append(&[0; 4096]).expect_err("the file is full");
    file.sync().expect("syncs");
    drop(file);
    assert!(view.after(0).expect("synced") == content);
    assert!(read(&disk, "log").expect("reads") == Some(content));
}

/// The next append would have to rewrite the last block.
#[test]
fn appending_a_partial_block_is_refused() {
    for (_, disk) in disks().into_iter().filter(|(_, disk)| disk.block_bytes() > 1) {
        disk.create_log("log", 8192, &|_| true).expect("creates");
        let mut log = disk.append_log("log").expect("opens");
        let error = log.append(&[1; 100]).expect_err("refused");
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}

/// If there isn't enough space, no file may be left behind (W16). This only uses the simulation,
/// because filling up a real disk requires root.
#[test]
fn w16_a_full_disk_refuses_a_log_file() {
    let drive = SimDisk::new(1);
    let disk = drive.mount();
    drive.set_capacity(Some(10_000));
    let error = disk.create_log("log", 12_288, &|_| true).expect_err("no room");
    assert!(is_full(&error));
    assert_eq!((drive.used(), disk.list().expect("lists").len()), (0, 0));
    disk.create_log("log", 8_192, &|_| true).expect("there is room");
    let small = disk.create("small").expect("creates");
    assert!(is_full(&small.write_at(0, &[1; 2_000]).expect_err("no room")));
    assert_eq!(drive.used(), 8_192);
}

/// There cannot be two stores in the same directory (W18, K11).
#[test]
fn w18_a_directory_has_one_user() {
    for (_, disk) in disks() {
        let claim =
            Claim::new(Arc::clone(&disk), StoreId(3), ClusterId(9), &[StoreId(3)]).expect("free");
        let error = Claim::new(Arc::clone(&disk), StoreId(3), ClusterId(9), &[StoreId(3)])
            .expect_err("taken");
        let text = format!("process {} (store 3)", std::process::id());
        assert!(matches!(&error, IdentityError::InUse { owner } if *owner == text), "{error}");
        let identity = *claim.identity();
        drop(claim);
        let again = Claim::new(Arc::clone(&disk), StoreId(3), ClusterId(9), &[StoreId(3)])
            .expect("free again");
        assert_eq!(*again.identity(), identity, "the same generation");
        drop(again);
        let other = Claim::new(Arc::clone(&disk), StoreId(4), ClusterId(9), &[StoreId(3)])
            .expect_err("not its own");
        assert!(matches!(other, IdentityError::OtherStore { owner: StoreId(3), .. }), "{other}");
        let other = Claim::new(Arc::clone(&disk), StoreId(3), ClusterId(8), &[StoreId(3)])
            .expect_err("not its own");
        assert!(
            matches!(other, IdentityError::OtherCluster { owner: ClusterId(9), .. }),
            "{other}"
        );
        assert!(other.to_string().contains("cluster 9 (store 3), not to cluster 8"), "{other}");
    }
}

/// Tries all disk images that could result from a power failure during `run`, and
/// returns their number.
fn each_image(drive: &SimDisk, run: impl Fn(Arc<dyn Disk>), check: impl Fn(&SimDisk)) -> u64 {
    drive.record();
    run(drive.mount());
    let end = drive.fork();
    let moments = drive.recorded();
    let mut count = 0;
    for moment in moments.iter().map(|moment| &moment.disk).chain([&end]) {
        let mut things = 0;
        moment.fork().lose_power(&mut |_| {
            things += 1;
            Fate::Lost
        });
        for set in 0..1u32 << things {
            let image = moment.fork();
            let mut bits = (0..things).map(|i| set >> i & 1 == 1);
            image.lose_power(&mut |_| match bits.next() {
                Some(true) => Fate::Kept(0),
                _ => Fate::Lost,
            });
            check(&image);
            count += 1;
        }
    }
    count
}

/// A crash leaves either the old or the new contents (P5).
#[test]
fn p5_a_replaced_file_is_old_or_new_after_a_crash() {
    let drive = SimDisk::new(1);
    replace(drive.mount().as_ref(), "f", b"old").expect("replaces");
    let run = |disk: Arc<dyn Disk>| replace(disk.as_ref(), "f", b"newer").expect("replaces");
    let images = each_image(&drive, run, |image| {
        let content = image.content("f").expect("the file exists");
        assert!(content == b"old" || content == b"newer", "{content:?}");
    });
    assert!(images > 15, "{images}");
    drive.lose_power(&mut |_| Fate::Lost);
    assert_eq!(drive.content("f").as_deref(), Some(&b"newer"[..]), "durable on return");
}

/// An interrupted first start can be repeated (W25).
#[test]
fn w25_a_store_starts_after_a_crash_of_its_first_start() {
    let drive = SimDisk::new(1);
    let run = |disk: Arc<dyn Disk>| {
        drop(Claim::new(disk, StoreId(3), ClusterId(9), &[StoreId(3)]).expect("free"));
    };
    let images = each_image(&drive, run, |image| {
        let claim = Claim::new(image.mount(), StoreId(3), ClusterId(9), &[StoreId(3)]);
        let identity = *claim.expect("free").identity();
        image.lose_power(&mut |_| Fate::Lost);
        let again = Claim::new(image.mount(), StoreId(3), ClusterId(9), &[StoreId(3)]);
        assert_eq!(*again.expect("free").identity(), identity, "durable once claimed");
    });
    assert!(images > 15, "{images}");
}

#[test]
fn a_claim_syncs_the_names_that_a_killed_process_has_left() {
    let drive = SimDisk::new(1);
    let claim = || Claim::new(drive.mount(), StoreId(3), ClusterId(9), &[StoreId(3)]);
    drop(claim().expect("free"));

    drive.mount().create("file").expect("creates");
    drive.crash(Crash::Process);
    durably(&drive, claim).expect("free");
}

#[test]
fn a_power_failure_can_leave_any_unsynced_content_of_a_sector() {
    for kept in 0..4 {
        let drive = SimDisk::new(1);
        let disk = drive.mount();
        let file = disk.create("f").expect("creates");
        file.write_at(0, &[1; 600]).expect("writes");
        file.sync().expect("syncs");
        disk.sync_dir().expect("syncs");
        for byte in [2, 3, 4] {
            file.write_at(0, &[byte; 100]).expect("writes");
        }
        let mut asked = Vec::new();
        drive.lose_power(&mut |thing| {
            asked.push(format!("{thing:?}"));
            if kept == 0 { Fate::Lost } else { Fate::Kept(kept - 1) }
        });
        assert_eq!(asked, [r#"Sector { file: "f", sector: 0, versions: 3 }"#]);
        let content = drive.content("f").expect("durable");
        assert_eq!((content[0], content[100], content.len()), (1 + kept as u8, 1, 600));
    }
}

/// In a torn sector, all bytes before the first modified one are intact.
#[test]
fn a_torn_sector_is_intact_before_the_first_changed_byte() {
    let mut garbage = 0;
    for seed in 0..200 {
        let drive = SimDisk::new(seed);
        let disk = drive.mount();
        let file = disk.create("f").expect("creates");
        file.write_at(0, &[1; 1024]).expect("writes");
        file.sync().expect("syncs");
        disk.sync_dir().expect("syncs");
        file.write_at(200, &[2; 100]).expect("writes");
        drive.lose_power(&mut |_| Fate::Torn);
        let content = drive.content("f").expect("durable");
        assert!(content[..200].iter().chain(&content[512..]).all(|byte| *byte == 1));
        garbage += usize::from(content[200..512].iter().any(|byte| *byte > 2));
    }
    assert!(garbage > 50, "{garbage}");
}

#[test]
fn directory_operations_are_lost_independently() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let drive = SimDisk::new(seed);
        let disk = drive.mount();
        for name in ["a", "b"] {
            disk.create(name).expect("creates");
        }
        disk.sync_dir().expect("syncs");
        disk.remove("a").expect("removes");
        disk.rename("b", "c").expect("renames");
        drive.crash(Crash::Power);
        seen.insert(drive.mount().list().expect("lists").join(""));
    }
    let all: Vec<_> = seen.iter().map(String::as_str).collect();
    assert_eq!(all, ["ab", "ac", "b", "c"]);
}

/// A file was created and deleted without a sync. After a process crash followed by a power
/// failure, it may be back.
#[test]
fn a_removed_file_may_reappear() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let drive = SimDisk::new(seed);
        let disk = drive.mount();
        disk.create("a").expect("creates").write_at(0, b"x").expect("writes");
        disk.remove("a").expect("removes");
        drive.crash(Crash::Process);
        drive.crash(Crash::Power);
        seen.insert(drive.content("a").is_some());
        assert!(drive.used() < 2);
    }
    assert_eq!(seen.len(), 2);
}

/// A lost write reveals the previous contents, and an unreadable sector remains so
/// until it is overwritten.
#[test]
fn sectors_at_rest_can_revert_or_become_unreadable() {
    for is_direct in [false, true] {
        let drive = SimDisk::new(1);
        drive.set_direct(is_direct);
        let disk = drive.mount();
        disk.create_log("f", 1536, &|_| true).expect("creates");
        disk.sync_dir().expect("syncs");
        let mut log = disk.append_log("f").expect("opens");
        log.append(&[1; 1024]).expect("appends");
        log.sync().expect("syncs");
        assert_eq!(drive.before("f", 1), Some([0; 512]), "what was there before the append");
        drive.make_unreadable("f", 1);
        let view = disk.view_log("f").expect("the file is there");
        assert_eq!(view.bytes(0..512).as_deref(), Some(&[1; 512][..]));
        assert_eq!((view.bytes(0..513), view.bytes(1000..1100)), (None, None));
        assert_eq!(view.bytes(1024..1536).as_deref(), Some(&[0; 512][..]));
        let file = disk.open("f").expect("opens");
        assert!(file.read_at(511, &mut [0; 2]).is_err());
        file.write_at(512, &[2; 512]).expect("the drive takes another sector");
        let mut back = [0; 512];
        file.read_at(512, &mut back).expect("it can be read again");
        assert_eq!(back, [2; 512]);
    }
}

/// After a failed sync, the data can still be read but may not be on disk (W10).
#[test]
fn w10_a_failed_sync_leaves_clean_pages() {
    let mut lost = 0;
    for seed in 0..50 {
        let drive = SimDisk::new(seed);
        let disk = drive.mount();
        let file = disk.create("f").expect("creates");
        file.write_at(0, &[1; 512]).expect("writes");
        file.sync().expect("syncs");
        disk.sync_dir().expect("syncs");
        file.write_at(0, &[2; 512]).expect("writes");
        drive.fail(0, Fault::Error);
        assert!(file.sync().is_err());
        file.sync().expect("the second one succeeds");
        assert_eq!(drive.content("f").expect("there")[0], 2);
        drive.lose_power(&mut |_: &Unsynced<'_>| Fate::Kept(0));
        lost += usize::from(drive.content("f").expect("there")[0] == 1);
    }
    assert!((5..45).contains(&lost), "{lost}");
}

#[test]
fn a_crash_invalidates_every_handle() {
    for crash in [Crash::Process, Crash::Power] {
        let drive = SimDisk::new(1);
        let disk = drive.mount();
        let lock = disk.lock("me").expect("free");
        let file = disk.create("f").expect("creates");
        file.sync().expect("syncs");
        disk.sync_dir().expect("syncs");
        drive.fail(1, Fault::PowerCut);
        file.write_at(0, b"x").expect("before the cut");
        assert!(file.sync().is_err() && disk.list().is_err());
        drive.crash(crash);
        assert!(file.write_at(0, b"y").is_err() && disk.list().is_err());
        let next = drive.mount();
        let mine = next.lock("other").expect("the crash released the lock");
        drop(lock);
        assert!(next.lock("third").is_err(), "dropping the old lock does not release the new one");
        drop(mine);
        assert_eq!(next.list().expect("lists"), ["f"]);
    }
}

#[test]
fn the_same_seed_gives_the_same_disk() {
    let run = |seed| {
        let drive = SimDisk::new(seed);
        let disk = drive.mount();
        for name in ["a", "b", "c"] {
            disk.create_log(name, 4096, &|_| true).expect("creates");
            let mut log = disk.append_log(name).expect("opens");
            log.append(&[7; 3000]).expect("appends");
            disk.sync_dir().expect("syncs");
            log.append(&disk.random().to_le_bytes()).expect("appends");
        }
        drive.crash(Crash::Power);
        ["a", "b", "c"].map(|name| drive.content(name))
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

/// A power failure while writing a large file only loses a small part of it.
#[test]
fn a_steady_file_loses_at_most_one_step() {
    let disk = SimDisk::new(1);
    let mounted = disk.mount();
    let mut file = SteadyFile::new(mounted.create("file").expect("room"));
    mounted.sync_dir().expect("a good disk");
    for _ in 0..50 {
        file.append(&[7; 100_000]).expect("room");
        if file.is_due() {
            file.sync().expect("a good disk");
        }
    }
    assert_eq!(file.bytes(), 5_000_000);
    disk.fail(0, Fault::Error);
    assert!(file.sync().is_err());
    disk.lose_power(&mut |_| Fate::Lost);
    let left = disk.content("file").map_or(0, |content| content.len());
    assert!(left >= 5_000_000 - (1 << 20) - 100_000, "{left}");
}
