//! Code that all subjects share.

use crate::delay::RoundTrip;
use crate::rig::client::Load;
pub use crate::rig::noise;
use crate::rig::{Plan, Subject};
pub use crate::rounds::{during as for_time, figure as fig, Cell, Figure, Latencies as Lat};
use crate::rounds::{print_median, take_rounds};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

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

/// Measures the cells that `--filter` selects, and prints their medians.
pub fn interleave(mut cells: Vec<Cell>, rounds: usize, opts: &Opts) {
    let only = opts.text("filter", "");
    cells.retain(|c| only.is_empty() || only.split(',').any(|o| c.name.contains(o)));
    for (name, figure, values) in take_rounds(cells, rounds) {
        print_median(&name, figure, values, !opts.has("no-range"));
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
