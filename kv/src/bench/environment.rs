//! Describes the machine and measures its limits, to put the results into perspective.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use crossbeam::channel::bounded;
use raftstore::disk::Disk;

use crate::store::open_directory;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Environment {
    pub(super) cpu: String,
    pub(super) cores: usize,
    pub(super) kernel: String,
    pub(super) file_system: String,
    /// The load average before the benchmark.
    pub(super) load: String,
    pub(super) revision: String,
}

impl Environment {
    /// Describes the machine and the file system with `path`.
    pub(super) fn read(path: &Path) -> Environment {
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let unknown = || "unknown".to_owned();
        let cpu = text("/proc/cpuinfo");
        let model = cpu.lines().find(|line| line.starts_with("model name"));
        let model = model.and_then(|line| line.split_once(':')).map(|(_, name)| name.trim());
        let or_unknown = |text: &str| if text.is_empty() { unknown() } else { text.to_owned() };
        Environment {
            cpu: or_unknown(model.unwrap_or_default()),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            kernel: or_unknown(text("/proc/sys/kernel/osrelease").trim()),
            file_system: file_system(path, &text("/proc/self/mountinfo")).unwrap_or_else(unknown),
            load: or_unknown(text("/proc/loadavg").split(' ').next().unwrap_or_default()),
            revision: revision(),
        }
    }

    pub(super) fn rows(&self) -> [(&'static str, String); 5] {
        [
            ("CPU", format!("{} × {}", self.cores, self.cpu)),
            ("kernel", self.kernel.clone()),
            ("file system", self.file_system.clone()),
            ("load before", self.load.clone()),
            ("revision", self.revision.clone()),
        ]
    }
}

fn revision() -> String {
    let build = if cfg!(debug_assertions) { ", DEBUG BUILD" } else { "" };
    let commit = option_env!("RAFTKV_REVISION").unwrap_or("unknown commit");
    format!("raftkv {} ({commit}{build})", env!("CARGO_PKG_VERSION"))
}

/// Returns the type of the file system with `path` (i.e. the one with the longest mount
/// point that matches).
fn file_system(path: &Path, mounts: &str) -> Option<String> {
    let path = existing(&std::path::absolute(path).ok()?)?;
    let found = mounts.lines().filter_map(|line| {
        let (mount, rest) = line.split_once(" - ")?;
        let point = mount.split(' ').nth(4)?;
        let kind = rest.split(' ').next()?;
        path.starts_with(point).then_some((point.len(), kind))
    });
    // If several file systems are mounted at the same path, the last one hides the others.
    found.max_by_key(|(len, _)| *len).map(|(_, kind)| kind.to_owned())
}

/// Returns the closest parent directory that exists.
fn existing(path: &Path) -> Option<std::path::PathBuf> {
    path.ancestors().find_map(|path| path.canonicalize().ok())
}

pub(super) const NAME: &str = "floor.log";
const BLOCK: [u8; 4096] = [0x5a; 4096];
/// Measure at most this many syncs.
const SYNCS: usize = 256;
const FILE_BYTES: u64 = (SYNCS * BLOCK.len()) as u64;
const TIME_MAX: Duration = Duration::from_secs(2);
const HAND_OVERS: usize = 2000;

/// Lower bounds for the latency of a request, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Floor {
    /// The median time to append 4 KiB to a file and sync it.
    pub(super) sync: u64,
    /// The 99th percentile of the same.
    pub(super) sync_p99: u64,
    /// The median time to pass a message to another thread.
    pub(super) hand_over: u64,
}

impl Floor {
    /// `path` must be an empty directory.
    pub(super) fn measure(path: &Path) -> io::Result<Floor> {
        let disk = open_directory(path)?;
        let syncs = syncs(&*disk);
        disk.remove(NAME)?;
        let syncs = syncs?;
        Ok(Floor { sync: at(&syncs, 50), sync_p99: at(&syncs, 99), hand_over: hand_over()? })
    }
}

fn syncs(disk: &dyn Disk) -> io::Result<Vec<u64>> {
    disk.create_log(NAME, FILE_BYTES, &|_| true)?;
    let mut file = disk.append_log(NAME)?;
    let (mut times, begin) = (Vec::new(), Instant::now());
    while times.len() < SYNCS && begin.elapsed() < TIME_MAX {
        let start = Instant::now();
        file.append(&BLOCK)?;
        file.sync()?;
        times.push(nanos(start.elapsed()));
    }
    times.sort_unstable();
    Ok(times)
}

/// Returns half a round trip between two threads.
fn hand_over() -> io::Result<u64> {
    let (there, asked) = bounded::<()>(1);
    let (back, answered) = bounded::<()>(1);
    let other = std::thread::Builder::new().name("bench-echo".into()).spawn(move || {
        // Ends when the main thread drops its channels.
        while asked.recv().is_ok() && back.send(()).is_ok() {}
    })?;
    let (mut times, begin) = (Vec::with_capacity(HAND_OVERS), Instant::now());
    // On a busy machine, each may take many time slices.
    while times.len() < HAND_OVERS && begin.elapsed() < TIME_MAX {
        let start = Instant::now();
        if there.send(()).is_err() || answered.recv().is_err() {
            break;
        }
        times.push(nanos(start.elapsed()) / 2);
    }
    drop(there);
    // The measurements are done, so a panic doesn't matter.
    let _ = other.join();
    times.sort_unstable();
    Ok(at(&times, 50))
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

fn at(sorted: &[u64], percent: usize) -> u64 {
    let last = sorted.len().saturating_sub(1);
    sorted.get(last * percent / 100).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_system_is_that_of_the_longest_mount_point() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let mounts = format!(
            "21 1 254:0 / / rw shared:1 - ext4 /dev/vda rw\n\
         22 21 0:5 / {} rw - tmpfs tmpfs rw\n\
         23 21 0:6 / /elsewhere rw - xfs x rw\n",
            path.display()
        );
        let missing = path.join("not/there/yet");
        assert_eq!(file_system(&missing, &mounts).as_deref(), Some("tmpfs"));
        assert_eq!(file_system(Path::new("/"), &mounts).as_deref(), Some("ext4"));
        assert_eq!(file_system(Path::new("/"), ""), None);
    }

    #[test]
    fn every_row_has_a_value() {
        let environment = Environment::read(Path::new("."));
        assert!(environment.cores > 0 && environment.revision.starts_with("raftkv "));
        assert!(environment.rows().iter().all(|(_, value)| !value.is_empty()), "{environment:?}");
    }

    #[test]
    fn measuring_the_floor_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let floor = Floor::measure(dir.path()).unwrap();
        assert!(floor.sync > 0 && floor.sync_p99 >= floor.sync && floor.hand_over > 0, "{floor:?}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
