//! The disks of a cluster: a shared one, three real ones, or a model of one for each store.
//!
//! The model keeps its files in a tmpfs, and sleeps after each sync. No store waits for another's
//! sync, and a large sync takes as long as a small one. A sleep ends a little late, so `figures`
//! reports how many each side had and how long they took. A run fails if a side had none, or if a
//! write was faster than a sync and a round trip. The manual calls this *simulated disks*.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, fmt, fs, mem, process, thread};

use super::client::Client;
use super::reading::{Reading, micros};
use crate::measure::delay::{Followers, RoundTrip};

/// Where the stores keep their logs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Disks {
    /// All on this machine's disk. Written as `shared`.
    Shared,
    /// A model of a disk each, whose sync takes this time. Written in milliseconds.
    Model(Duration),
    /// Each in a directory of its own. Written as `A:B:C`.
    Own([PathBuf; 3]),
}

impl Disks {
    /// Returns the end of a cell's name, such as `/model1`. It is empty for the shared disk.
    #[must_use]
    pub fn suffix(&self) -> String {
        match self {
            Disks::Shared => String::new(),
            Disks::Model(_) => format!("/model{self}"),
            Disks::Own(_) => "/own".to_owned(),
        }
    }

    /// Returns the directory in which each store gets its own. The shared disk is that of `dir`.
    pub(crate) fn parents(&self, dir: &Path) -> Vec<PathBuf> {
        match self {
            Disks::Shared => vec![dir.to_owned(); 3],
            Disks::Model(_) => {
                vec![env::var_os("BENCH_TMPFS").unwrap_or("/dev/shm".into()).into(); 3]
            }
            Disks::Own(dirs) => dirs.to_vec(),
        }
    }
}

impl FromStr for Disks {
    type Err = String;

    fn from_str(text: &str) -> Result<Disks, String> {
        if let [a, b, c] = text.split(':').collect::<Vec<_>>()[..] {
            return match [a, b, c].iter().find(|dir| !Path::new(dir).is_dir()) {
                Some(missing) => Err(format!("there is no directory {missing:?}")),
                None => Ok(Disks::Own([a, b, c].map(PathBuf::from))),
            };
        }
        match text.parse::<f64>() {
            // A sleep can't be much shorter, and longer syncs come close to the election timeouts.
            Ok(millis) if (0.05..=100.0).contains(&millis) => {
                Ok(Disks::Model(Duration::from_micros((millis * 1e3).round() as u64)))
            }
            _ if text == "shared" => Ok(Disks::Shared),
            _ => {
                Err("expected `shared`, a simulated sync time of 0.05 to 100 milliseconds without \
                      a unit, or three directories as A:B:C"
                    .to_owned())
            }
        }
    }
}

impl fmt::Display for Disks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Disks::Shared => f.write_str("shared"),
            Disks::Model(sync) => (sync.as_micros() as f64 / 1e3).fmt(f),
            Disks::Own([a, b, c]) => write!(f, "{}:{}:{}", a.display(), b.display(), c.display()),
        }
    }
}

/// The delay of a cluster's syncs.
#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) sync: Duration,
    /// How long each sleep since the last audit really took.
    pub(crate) slept: Mutex<Vec<Duration>>,
}

impl Model {
    /// Sleeps for the time of a sync. Each side calls this after every real one.
    pub(crate) fn delay(&self) {
        let start = Instant::now();
        thread::sleep(self.sync);
        let slept = start.elapsed();
        self.slept.lock().expect("no holder panics").push(slept);
    }
}

/// Begins the name of a temporary directory. The id of its process and a number follow.
pub(crate) const SCRATCH_PREFIX: &str = "raftkv-e2e-";

/// Returns a new name for a temporary directory.
pub(crate) fn scratch_name() -> String {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    format!("{SCRATCH_PREFIX}{}-{}", process::id(), CREATED.fetch_add(1, Relaxed))
}

/// The disks and the network of one cluster. Dropping it deletes the directories.
pub(crate) struct Site {
    /// A new one for each store.
    pub(crate) dirs: Vec<PathBuf>,
    pub(crate) model: Option<Arc<Model>>,
    pub(crate) followers: Followers,
    /// That of the nearest follower.
    pub(crate) round_trip: RoundTrip,
}

impl Site {
    /// Creates the directories, on the shared disk within `dir`.
    pub(crate) fn create(
        dir: &Path,
        disks: &Disks,
        followers: impl Into<Followers>,
    ) -> Result<Site, String> {
        let failed = |dir: &Path, error| format!("can't write to {}: {error}", dir.display());

        let followers = followers.into();
        let round_trip = followers.round_trips().iter().min().copied().unwrap_or_default();
        let stores = followers.stores();
        let mut site = Site { dirs: Vec::new(), model: None, followers, round_trip };
        match disks {
            Disks::Shared => fs::create_dir_all(dir).map_err(|error| failed(dir, error))?,
            &Disks::Model(sync) => {
                site.model = Some(Arc::new(Model { sync, slept: Mutex::default() }));
            }
            Disks::Own(_) if stores == 3 => {}
            Disks::Own(_) => {
                return Err(format!("{disks} are the disks of 3 stores, not {stores}"));
            }
        }
        for parent in disks.parents(dir).iter().cycle().take(stores) {
            let own = parent.join(scratch_name());
            fs::create_dir(&own).map_err(|error| failed(parent, error))?;
            site.dirs.push(own);
        }
        Ok(site)
    }

    /// Returns the size of the log files of the store that has the most.
    pub(crate) fn largest_log_bytes(&self) -> u64 {
        let bytes = |dir| {
            let files = fs::read_dir(dir).expect("the directory exists").flatten();
            let logs =
                files.filter(|file| !file.file_name().to_string_lossy().contains("checkpoint"));
            logs.flat_map(|file| file.metadata()).map(|file| file.len()).sum()
        };
        self.dirs.iter().map(bytes).max().unwrap_or(0)
    }

    /// Returns the number and the median time of the model's syncs since the last call. Panics if
    /// the clients' writes have bypassed the model.
    pub(crate) fn audit(&self, runs: &[Client]) -> Vec<Reading> {
        let Some(model) = &self.model else { return Vec::new() };
        let mut slept = mem::take(&mut *model.slept.lock().expect("no holder panics"));
        slept.sort_unstable();

        let latencies = || runs.iter().flat_map(|run| &run.latencies);
        let least = model.sync + self.round_trip.duration();
        assert!(!slept.is_empty(), "the simulated disks have delayed no sync");
        assert!(
            latencies().all(|latency| *latency >= least),
            "a write was faster than a round trip and a simulated sync"
        );
        vec![
            ("syncs_per_write", slept.len() as f64 / latencies().count() as f64, "ratio"),
            ("sync", micros(slept[slept.len() / 2]), "us"),
        ]
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.dirs.iter().for_each(|dir| _ = fs::remove_dir_all(dir));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_read_and_named() {
        for (text, suffix) in [("shared", ""), ("0.5", "/model0.5"), (".:..:/", "/own")] {
            let disks: Disks = text.parse().unwrap();
            assert_eq!([disks.to_string(), disks.suffix()], [text, suffix]);
        }
        for text in ["", "0", "-1", "1ms", "NaN", "101", ".:.", ".:.:", ".:.:missing"] {
            assert!(text.parse::<Disks>().is_err(), "{text}");
        }
    }

    /// Audits one write in a model with syncs of 2 ms.
    fn audit(syncs: usize, latency_millis: u64) -> Vec<Reading> {
        let model = Model { sync: Duration::from_millis(2), slept: Mutex::default() };
        (0..syncs).for_each(|_| model.delay());
        let mut client = Client::counted(1, 1);
        client.latencies.push(Duration::from_millis(latency_millis));
        let model = Some(Arc::new(model));
        let round_trip = RoundTrip::ZERO;
        Site { dirs: Vec::new(), model, followers: round_trip.into(), round_trip }.audit(&[client])
    }

    #[test]
    fn a_side_that_bypasses_the_model_fails() {
        assert_eq!(audit(3, 2)[0], ("syncs_per_write", 3.0, "ratio"));
        std::panic::catch_unwind(|| audit(0, 2)).expect_err("it never syncs");
        std::panic::catch_unwind(|| audit(3, 1)).expect_err("it answers before the sync");
    }
}
