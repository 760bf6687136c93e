//! `floor`: the lowest possible latency of three stores in one process with a single client. This
//! only uses files and threads, but no actual stores.
//!
//! ```text
//!  client ─┬─► writer: append 4 KiB, sync ─┐
//!          ├─► writer: append 4 KiB, sync ─┼─► client, when two of them are done
//!          └─► writer: append 4 KiB, sync ─┘   (the third continues and shares the disk)
//! ```
//!
//! An entry is committed once two out of three stores have it on disk. If the logs share a disk,
//! the second of three concurrent syncs may take longer than a single sync, whatever the
//! implementation. `second-of-three` shows what is possible then. The floor beside other figures,
//! [`commit`], has a single sync, which only stores with a disk each can approach.

use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Sender, bounded, unbounded};
use raft::NodeId;
use raft::quorum::Majority;
use raftstore::disk::{Disk, LogFile, WriteRoute, open_dir};

use crate::measure::cells::{self, Cell, Figure, Latencies};
use crate::measure::delay::{Followers, RoundTrip};
use crate::measure::options::FigureOptions;
use crate::measure::rig::client::Load;
use crate::measure::rig::disks::{Model, Site};
use crate::workloads::store::model::slowed;

const BLOCK: [u8; 4096] = [0x5a; 4096];

/// After this many syncs, the files are full.
const SYNCS_MAX: usize = 8192;

/// A log file that is written sequentially, like that of a store. It takes the direct route, which
/// is the fastest.
struct FloorLog {
    file: Box<dyn LogFile>,
    left: usize,
}

impl FloorLog {
    fn create(dir: &Path, syncs: usize, model: Option<&Arc<Model>>) -> FloorLog {
        let disk = slowed(disk_with_log(dir, syncs * BLOCK.len()), model);
        let file = disk.append_log("log").expect("the file was just created");
        FloorLog { file, left: syncs }
    }

    /// Appends and syncs a block. Returns false if the file is full.
    fn write(&mut self) -> bool {
        let Some(left) = self.left.checked_sub(1) else { return false };
        self.left = left;
        self.file.append(&BLOCK).expect("the file has space");
        self.file.sync().expect("a healthy disk syncs");
        true
    }
}

/// Empties `dir`, and creates the file `log` in it.
fn disk_with_log(dir: &Path, bytes: usize) -> Arc<dyn Disk> {
    let _ = std::fs::remove_dir_all(dir);
    let disk = open_dir(dir, WriteRoute::Direct).expect("the directory is writable");
    disk.create_log("log", bytes as u64, &|_| true).expect("the disk has space");
    disk
}

/// A thread that syncs on request. Requests that arrive during a sync share the next one.
struct FloorWriter {
    numbers: Sender<u64>,
    thread: JoinHandle<()>,
}

impl FloorWriter {
    fn start(mut log: FloorLog, done: Sender<u64>) -> FloorWriter {
        let (numbers, told) = unbounded::<u64>();
        let thread = thread::spawn(move || {
            while let Ok(first) = told.recv() {
                let number = told.try_iter().last().unwrap_or(first);
                if !log.write() || done.send(number).is_err() {
                    return;
                }
            }
        });
        FloorWriter { numbers, thread }
    }
}

/// Returns the floor of a synced commit: the round trip, and the median time of a direct sync in
/// `dir`, which it measures for at most 50 ms.
#[must_use]
pub fn commit(dir: &Path, round_trip: RoundTrip) -> Duration {
    round_trip.duration() + sync_time(dir, None)
}

/// What the disks and the network allow any implementation.
pub(super) struct Limits {
    /// The least time of a commit.
    pub(super) floor: Duration,
    /// For each store, while all of them write.
    bytes_per_s: f64,
}

impl Limits {
    /// Returns the limits of the network alone. The core says how many followers a commit needs.
    pub(super) fn of(followers: &Followers) -> Limits {
        let voters: Majority = (1..=followers.stores() as u64).filter_map(NodeId::new).collect();
        let time =
            |id: NodeId| (id.get() as usize).checked_sub(2).map(|at| followers.round_trips()[at]);
        let mut times: Vec<_> = voters.voters().iter().map(|id| time(*id)).collect();
        times.sort_unstable();
        let floor =
            times.into_iter().find(|it| voters.committed(|id| (time(id) <= *it).into()) > 0);
        Limits { floor: floor.flatten().unwrap_or_default().duration(), bytes_per_s: f64::INFINITY }
    }

    pub(super) fn measure(site: &Site) -> Limits {
        let mut limits = Limits::of(&site.followers);
        // With three disks, a commit needs the faster of the two followers.
        let syncs = site.dirs[1..].iter().take(2).map(|dir| sync_time(dir, site.model.as_ref()));
        limits.floor += syncs.min().unwrap_or_default();
        if site.model.is_none() {
            limits.bytes_per_s = bare_writers(site);
        }
        limits
    }

    /// Returns the most writes per second under this load.
    pub(super) fn rate(&self, load: Load, payload_bytes: usize) -> f64 {
        let offered = match load {
            Load::InFlight(writes) => writes as f64 / self.floor.as_secs_f64(),
            Load::Rate(writes) => writes as f64,
        };
        offered.min(self.bytes_per_s / payload_bytes as f64)
    }
}

/// Returns the bytes per second that each store's writer gets, with a sync for each MiB. The
/// fastest of a few passes over their files counts.
fn bare_writers(site: &Site) -> f64 {
    const BYTES: usize = 8 << 20;

    let dirs: Vec<_> = site.dirs.iter().map(|dir| dir.join("floor")).collect();
    let disks: Vec<_> = dirs.iter().map(|dir| disk_with_log(dir, BYTES)).collect();
    let batch = cells::noise(1 << 20, 1);
    let fill = |log: &mut Box<dyn LogFile>| {
        for _ in 0..BYTES / batch.len() {
            log.append(&batch).and_then(|()| log.sync()).expect("a healthy disk syncs");
        }
    };
    let pass = |_| {
        let logs = disks.iter().map(|disk| disk.append_log("log").expect("the file exists"));
        let mut logs: Vec<_> = logs.collect();
        let start = Instant::now();
        thread::scope(|scope| logs.iter_mut().for_each(|log| _ = scope.spawn(move || fill(log))));
        BYTES as f64 / start.elapsed().as_secs_f64()
    };

    let fastest = (0..3).map(pass).fold(0.0, f64::max);
    dirs.iter().for_each(|dir| _ = std::fs::remove_dir_all(dir));
    fastest
}

/// Returns the median time of a direct sync in `dir`.
fn sync_time(dir: &Path, model: Option<&Arc<Model>>) -> Duration {
    let dir = dir.join("floor");
    let figures = one(FloorLog::create(&dir, 256, model), Duration::from_millis(50));
    let _ = std::fs::remove_dir_all(&dir);

    let median = figures.iter().find(|figure| figure.metric == "p50").expect("at least one sync");
    Duration::from_secs_f64(median.value / 1e6)
}

/// Measures one sync after the other on a single thread.
fn one(mut log: FloorLog, time: Duration) -> Vec<Figure> {
    let (begin, mut latencies) = (Instant::now(), Latencies::default());
    // At least one, even if it takes longer than `time`.
    loop {
        let start = Instant::now();
        if !log.write() {
            break;
        }
        latencies.push(start.elapsed());
        if begin.elapsed() >= time {
            break;
        }
    }
    latencies.figures()
}

/// Measures concurrent syncs on three threads, where a round ends when the second one is complete
/// (i.e. a majority).
fn second_of_three(dir: &Path, time: Duration) -> Vec<Figure> {
    let (done, reports) = unbounded();
    let writer = |n: usize| {
        FloorWriter::start(
            FloorLog::create(&dir.join(n.to_string()), SYNCS_MAX, None),
            done.clone(),
        )
    };
    let writers: Vec<FloorWriter> = (0..3).map(writer).collect();
    // Once all writers have stopped, receiving must fail.
    drop(done);
    let (begin, mut latencies) = (Instant::now(), Latencies::default());
    // Each file is written at most once per round, so it can't fill up.
    for number in 0..SYNCS_MAX as u64 {
        let start = Instant::now();
        let told = writers.iter().all(|writer| writer.numbers.send(number).is_ok());
        if !told || !two_reach(number, &reports) {
            break;
        }
        latencies.push(start.elapsed());
        if begin.elapsed() >= time {
            break;
        }
    }
    for FloorWriter { numbers, thread } in writers {
        drop(numbers);
        thread.join().expect("no panic");
    }
    latencies.figures()
}

/// Waits until two writers have reported `number`, ignoring old reports of the slowest one.
fn two_reach(number: u64, reports: &Receiver<u64>) -> bool {
    let is_it = |reported: &u64| *reported == number;
    reports.iter().filter(is_it).take(2).count() == 2
}

/// Measures half of a round trip to another thread.
fn hand_over(time: Duration) -> Vec<Figure> {
    let ((there, asked), (back, answered)) = (bounded::<()>(1), bounded::<()>(1));
    let other = thread::spawn(move || while asked.recv().is_ok() && back.send(()).is_ok() {});
    let (begin, mut latencies) = (Instant::now(), Latencies::default());
    loop {
        let start = Instant::now();
        if there.send(()).is_err() || answered.recv().is_err() {
            break;
        }
        latencies.push(start.elapsed() / 2);
        if begin.elapsed() >= time {
            break;
        }
    }
    drop(there);
    other.join().expect("no panic");
    latencies.figures()
}

/// Measures all cells.
pub fn run(options: &FigureOptions) -> Result<(), String> {
    let time = options.time(0.7);
    let dir = options.dir.join("floor");
    let (one_dir, three_dir) = (dir.clone(), dir.clone());
    let cells = vec![
        Cell::new("floor/raftkv/sync", move || {
            one(FloorLog::create(&one_dir, SYNCS_MAX, None), time)
        }),
        Cell::new("floor/raftkv/second-of-three", move || second_of_three(&three_dir, time)),
        Cell::new("floor/raftkv/hand-over", move || hand_over(time)),
    ];
    let measured = cells::run(cells, options.rounds(5), options);
    let _ = std::fs::remove_dir_all(&dir);
    measured
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lagging_writer_does_not_delay_the_second_of_three() {
        let (done, reports) = unbounded();
        [7, 6, 6, 7].into_iter().for_each(|number| done.send(number).unwrap());
        assert!(two_reach(7, &reports));
        drop(done);
        assert!(!two_reach(8, &reports), "all writers are gone");
    }

    #[test]
    fn the_floor_has_the_round_trip_that_completes_a_majority() {
        let floor = |text: &str| Limits::of(&text.parse().unwrap()).floor.as_millis();
        assert_eq!(["5", "9:2", "20:1:30:40", "1:1:20:20"].map(floor), [5, 2, 20, 1]);
    }

    #[test]
    fn the_lower_of_both_limits_counts() {
        let limits = Limits { floor: Duration::from_millis(500), bytes_per_s: 1000.0 };
        let loads = [Load::InFlight(8), Load::InFlight(64), Load::Rate(5), Load::Rate(500)];
        assert_eq!(loads.map(|load| limits.rate(load, 10)), [16.0, 100.0, 5.0, 100.0]);
    }

    #[test]
    fn every_cell_has_figures() {
        let dir = tempfile::tempdir().unwrap();
        let time = Duration::from_millis(20);
        for figures in [
            one(FloorLog::create(dir.path(), 9, None), time),
            second_of_three(dir.path(), time),
            hand_over(time),
        ] {
            assert!(figures.iter().all(|figure| figure.value > 0.0) && figures.len() == 2);
        }
    }
}
