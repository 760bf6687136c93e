//! Code that all subjects share.

use crate::delay::RoundTrip;
use crate::rig::client::Load;
pub use crate::rig::noise;
use crate::rig::{Plan, Subject};
pub use crate::rounds::{during as for_time, figure as fig, Cell, Figure, Latencies as Lat};
use crate::rounds::{print_median, take_rounds};
use crate::text::print;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Options after the subcommand, as `--key value`, `--key=value` or just `--key`.
pub struct Opts {
    given: BTreeMap<String, String>,
    used: RefCell<BTreeSet<String>>,
}

impl Opts {
    pub fn parse(args: &[String]) -> Opts {
        let mut map: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let mut i = 0;
        while i < args.len() {
            let Some(key) = args[i].strip_prefix("--") else {
                panic!("expected --option, found {}", args[i]);
            };
            if let Some((key, value)) = key.split_once('=') {
                map.entry(key).or_default().push(value);
                i += 1;
                continue;
            }
            let value = args.get(i + 1).filter(|v| !v.starts_with("--"));
            i += if value.is_some() { 2 } else { 1 };
            map.entry(key).or_default().push(value.map_or("1", String::as_str));
        }
        // A repeated option adds to its list, as in `figures`.
        let given = map.into_iter().map(|(key, values)| (key.into(), values.join(","))).collect();
        Opts { given, used: RefCell::default() }
    }
    fn get(&self, key: &str) -> Option<&String> {
        self.used.borrow_mut().insert(key.to_string());
        self.given.get(key)
    }
    pub fn warn_of_unused(&self) {
        for key in self.given.keys().filter(|key| !self.used.borrow().contains(*key)) {
            eprintln!("warning: --{key} has had no effect");
        }
    }
    pub fn text(&self, key: &str, default: &str) -> String {
        self.get(key).cloned().unwrap_or_else(|| default.into())
    }
    pub fn num(&self, key: &str, default: u64) -> u64 {
        self.get(key).map_or(default, |v| v.parse().expect("a whole number"))
    }
    pub fn float(&self, key: &str, default: f64) -> f64 {
        self.get(key).map_or(default, |v| v.parse().expect("a number"))
    }
    pub fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }
    /// Parses a comma-separated list of integers.
    pub fn list(&self, key: &str, default: &[usize]) -> Vec<usize> {
        self.get(key).map_or_else(
            || default.to_vec(),
            |v| v.split(',').map(|x| x.trim().parse().expect("a whole number")).collect(),
        )
    }
    pub fn rounds(&self, default: u64) -> usize {
        self.num("rounds", default) as usize
    }
    pub fn secs(&self, default: f64) -> Duration {
        Duration::from_secs_f64(self.float("secs", default))
    }
    pub fn round_trips(&self) -> Vec<RoundTrip> {
        self.text("round-trip", "0").split(',').map(|ms| ms.parse().unwrap()).collect()
    }
    pub fn dir(&self) -> PathBuf {
        PathBuf::from(self.text("dir", "peers-data"))
    }
}

/// A cluster compacts its logs once per this many entries. raftkv does so more often.
pub const COMPACT_ENTRIES: u64 = 16_384;

/// How long the followers may take to apply the last write of a run.
pub const CATCH_UP_TIME: Duration = Duration::from_secs(20);

pub fn cell(name: impl Into<String>, run: impl FnMut() -> Vec<Figure> + 'static) -> Cell {
    Cell::new(name, run)
}

/// Measures the cells that `--filter` selects, and prints their medians, or with `--each-round`,
/// the values of all rounds.
pub fn interleave(mut cells: Vec<Cell>, rounds: usize, opts: &Opts) {
    let only = opts.text("filter", "");
    cells.retain(|c| only.is_empty() || only.split(',').any(|o| c.name.contains(o)));
    for (name, figure, values) in take_rounds(cells, rounds) {
        if opts.has("each-round") {
            values.iter().for_each(|value| print(&name, figure.metric, *value, figure.unit));
        } else {
            print_median(&name, figure, values, !opts.has("no-range"));
        }
    }
}

/// Measures whole clusters, as `figures e2e` does.
pub fn run_e2e(subjects: Vec<Subject>, opts: &Opts) {
    let plan = Plan {
        dir: opts.dir(),
        disks: opts.text("disk", "shared").split(',').map(|it| it.parse().unwrap()).collect(),
        followers: opts.round_trips().into_iter().map(Into::into).collect(),
        payloads: opts.list("payload", &[256]),
        loads: Load::list(&opts.list("clients", &[]), &opts.list("rate", &[])),
        in_passes: opts.has("pass"),
        time: opts.secs(crate::rig::SECS),
        cpu_time,
        device_bytes: crate::disk::device_bytes,
    };
    let cells = plan.trials(subjects).into_iter().map(|(name, mut measure)| {
        let convert = |(metric, value, unit)| fig(metric, value, unit);
        cell(name, move || measure().into_iter().map(convert).collect())
    });
    interleave(cells.collect(), opts.rounds(5), opts);
}

/// Returns the CPU time of all threads of this process so far.
fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` outlives the call.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) }, 0);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns the number of bytes allocated using the C allocator (including its own overhead).
pub fn heap_in_use() -> u64 {
    // SAFETY: mallinfo2 only reads the allocator's own counters.
    let m = unsafe { libc::mallinfo2() };
    (m.uordblks + m.hblkhd) as u64
}

pub fn rss() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: u64 = text.split_whitespace().nth(1).unwrap().parse().unwrap();
    pages * 4096
}

/// Creates an empty directory in `base`.
pub fn fresh_dir(base: &Path, name: &str) -> PathBuf {
    let p = base.join(name);
    let _ = std::fs::remove_dir_all(&p);
    std::fs::create_dir_all(&p).unwrap();
    p
}

#[cfg(feature = "count-allocs")]
pub mod counted {
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    pub static CALLS: AtomicU64 = AtomicU64::new(0);
    pub static BYTES: AtomicU64 = AtomicU64::new(0);
    pub struct Counting;
    // SAFETY: every call is passed on to the system allocator unchanged.
    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, l: Layout) -> *mut u8 {
            CALLS.fetch_add(1, Relaxed);
            BYTES.fetch_add(l.size() as u64, Relaxed);
            System.alloc(l)
        }
        unsafe fn dealloc(&self, p: *mut u8, l: Layout) {
            System.dealloc(p, l)
        }
        unsafe fn realloc(&self, p: *mut u8, l: Layout, n: usize) -> *mut u8 {
            CALLS.fetch_add(1, Relaxed);
            BYTES.fetch_add(n as u64, Relaxed);
            System.realloc(p, l, n)
        }
    }
}

/// Returns the number of allocations and their size so far, or zeros without
/// the feature `count-allocs`.
pub fn allocs() -> (u64, u64) {
    #[cfg(feature = "count-allocs")]
    {
        use std::sync::atomic::Ordering::Relaxed;
        (counted::CALLS.load(Relaxed), counted::BYTES.load(Relaxed))
    }
    #[cfg(not(feature = "count-allocs"))]
    (0, 0)
}

/// Payloads that don't repeat within the window of any compressor.
pub struct Pool {
    bytes: Vec<u8>,
    at: usize,
    len: usize,
}

impl Pool {
    pub fn new(len: usize) -> Pool {
        Pool { bytes: noise((1 << 20) + len, 11), at: 0, len }
    }
    pub fn next(&mut self) -> &[u8] {
        self.at = (self.at + self.len) & ((1 << 20) - 1);
        &self.bytes[self.at..self.at + self.len]
    }
}
