//! Watches the memory and the directories of the stores from the outside.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use harness::processes::{LONG, ProcessCluster, wait_for};
use parking_lot::Mutex;

/// The most that any store has used, in bytes.
#[derive(Default)]
pub(super) struct Peaks {
    pub(super) memory: u64,
    pub(super) disk: u64,
}

/// The ids of the processes, and what a thread has seen of them. That ends when this is dropped.
pub(super) struct Watcher(Arc<Mutex<([u64; 3], Peaks)>>);

impl Watcher {
    pub(super) fn start(stores: &ProcessCluster) -> Watcher {
        let watcher = Watcher(Arc::default());
        let (shared, dirs) =
            (Arc::downgrade(&watcher.0), [0, 1, 2].map(|store| stores.data(store)));
        thread::spawn(move || {
            while let Some(shared) = shared.upgrade() {
                thread::sleep(Duration::from_millis(10));
                let (processes, peaks) = &mut *shared.lock();
                for (process, dir) in processes.iter().zip(&dirs) {
                    let blocks = files(dir).filter_map(|file| Some(file.metadata().ok()?.blocks()));
                    peaks.disk = peaks.disk.max(512 * blocks.sum::<u64>());
                    peaks.memory = peaks.memory.max(anonymous_bytes(*process).unwrap_or(0));
                }
            }
        });
        watcher
    }

    pub(super) fn watch(&self, store: usize, process: u64) {
        self.0.lock().0[store] = process;
    }

    pub(super) fn take_peaks(&self) -> Peaks {
        let take =
            || Some(std::mem::take(&mut self.0.lock().1)).filter(|it| it.memory > 0 && it.disk > 0);
        wait_for("a reading", LONG, take).unwrap()
    }
}

/// Returns the memory of a process that the kernel can't reclaim.
fn anonymous_bytes(process: u64) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    Some(field(&status, "RssAnon")? << 10)
}

/// Returns a number from `INFO`, as soon as the store answers.
pub(super) fn info(stores: &ProcessCluster, store: usize, name: &str) -> u64 {
    wait_for(name, LONG, || field(&stores.ask(store, &["INFO"])?.text(), name)).unwrap()
}

pub(super) fn field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.split_whitespace().next()?.parse().ok()
}

pub(super) fn is_saving(dir: &Path) -> bool {
    files(dir).any(|file| file.path().extension().is_some_and(|ending| ending == "tmp"))
}

fn files(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

pub(super) fn random_seed() -> u64 {
    RandomState::new().hash_one(()) >> 32
}
