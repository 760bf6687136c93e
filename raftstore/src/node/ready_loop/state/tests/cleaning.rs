//! How many log files a pass retires.

use raft::{Entries, Entry, Index, Run};

use super::*;
use crate::wal::{GroupRecord, LogRoom};

const OTHER: RegionId = RegionId(9);

fn entry(index: Index, bytes: usize) -> Entries {
    Run::new(1, index, [Entry::normal(vec![0; bytes].into())]).unwrap().into()
}

impl Scene {
    /// Returns an idle store whose log has just got 40 obsolete segments.
    fn littered() -> Scene {
        let mut scene = Scene::new(ReadMode::default());
        for index in 1..=40 {
            let entries = entry(index, 10_000);
            scene.wal.append(&[GroupRecord::new(OTHER, &entries)]).unwrap();
        }
        let none = Entries::new();
        scene
            .wal
            .append(&[GroupRecord { remove: true, ..GroupRecord::new(OTHER, &none) }])
            .unwrap();
        scene.state.request_cleanup();
        scene
    }

    /// Runs a pass if there is work, and returns the number of segments that it has retired.
    fn pass(&mut self) -> Option<u64> {
        let mut work = self.begin()?;
        let before = self.wal.stats().segments_dropped;
        if work.cleans_up {
            work.clean_up(&mut self.wal).unwrap();
        }
        self.end(work);
        Some(self.wal.stats().segments_dropped - before)
    }

    /// Returns what each pass retires during this many ticks without input.
    fn idle(&mut self, ticks: u32) -> Vec<u64> {
        let mut retired = Vec::new();
        for _ in 0..ticks {
            self.now = self.state.next_tick;
            self.state.tick(&mut self.store, self.now, false);
            retired.extend(std::iter::from_fn(|| self.pass()).take(10));
        }
        retired
    }
}

#[test]
fn an_idle_store_retires_one_segment_at_a_time_until_none_is_left() {
    let mut scene = Scene::littered();
    assert_eq!(scene.idle(50).into_iter().max(), Some(1));
    assert_eq!(scene.wal.stats().segments, 1);
    assert_eq!(scene.idle(5), []);
}

#[test]
fn cleaning_outruns_passes_that_fill_several_segments() {
    let mut scene = Scene::littered();
    let before = scene.wal.stats();
    for _ in 0..4 {
        for _ in 0..40 {
            scene.now += 3 * SYNC;
            scene.propose(10);
            scene.round();
        }
        assert!(scene.pass().unwrap() < 10);
    }

    let after = scene.wal.stats();
    assert!(after.segments_started >= before.segments_started + 10);
    assert!(after.segments < before.segments);
    scene.finish();
}

#[test]
fn with_little_space_one_pass_retires_everything() {
    let mut scene = Scene::littered();
    scene.store.set_log_room(LogRoom { bytes: 100 << 20, reserved: 1 << 20 });
    scene.store.set_free_bytes(100 << 20);
    scene.pass();
    assert_eq!(scene.wal.stats().segments, 1);
}

#[test]
fn without_space_to_copy_live_entries_the_loop_rests() {
    let mut scene = Scene::littered();
    let entries = entry(1, 15_000);
    scene.wal.append(&[GroupRecord::new(OTHER, &entries)]).unwrap();
    scene.disk.set_capacity(Some(scene.disk.used()));

    assert_eq!(scene.idle(5).into_iter().max(), Some(0));
    assert_eq!(scene.idle(5), []);
}
