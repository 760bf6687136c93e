//! How a cluster of stores is measured, whatever its implementation. `benches/peers` includes
//! this folder, so all sides of a comparison have the same client, disks and warm-up.

pub(crate) mod client;
pub mod disks;
pub(crate) mod reading;

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use self::client::{Client, Load};
use self::disks::{Disks, Site};
use self::reading::{Reading, micros};
use crate::measure::delay::Followers;
use crate::measure::turn;

/// The default length of a run. It has compactions and new segments, even with one write in flight.
pub(crate) const SECS: f64 = 5.0;

/// A cell's name, and a function that measures one round of it.
pub(crate) type Trial = (String, Box<dyn FnMut() -> Vec<Reading>>);
pub(crate) type Start = Box<dyn Fn(&Site) -> Box<dyn Cluster>>;

/// Running stores.
pub(crate) trait Cluster {
    /// Sends the client's writes to the leader, and returns the client when all are answered.
    fn serve(&mut self, client: Client, payload: &[u8]) -> Client;

    /// Returns the best possible figures for this load. One side measures them for all.
    fn limits(&self, _load: Load, _payload_bytes: usize) -> Vec<Reading> {
        Vec::new()
    }

    /// Stops the stores. Panics unless each has applied every write.
    fn finish(self: Box<Self>);
}

/// An implementation with its settings.
pub(crate) struct Subject {
    pub(crate) name: &'static str,
    pub(crate) is_synced: bool,
    /// False if the log has no files, or only ever appends to new ones.
    pub(crate) reuses_files: bool,
    pub(crate) start: Start,
}

/// The axes of a measurement.
pub(crate) struct Plan {
    /// The directory on the shared disk.
    pub(crate) dir: PathBuf,
    pub(crate) disks: Vec<Disks>,
    pub(crate) followers: Vec<Followers>,
    pub(crate) payloads: Vec<usize>,
    pub(crate) loads: Vec<Load>,
    /// See [`Client::in_passes`].
    pub(crate) in_passes: bool,
    pub(crate) time: Duration,
    /// Returns the CPU time of this process so far.
    pub(crate) cpu_time: fn() -> Duration,
    /// Returns the bytes written to all devices so far.
    pub(crate) device_bytes: fn() -> u64,
}

/// A point on all axes but the load. Consecutive cells of a setup share their cluster.
struct Setup {
    subject: Rc<Subject>,
    disks: Disks,
    followers: Followers,
    payload: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq)]
enum Logs {
    New,
    Used,
}

/// Runs one cluster at a time, so that all of the CPU time is that cluster's.
struct Rig {
    plan: Plan,
    running: Option<Running>,
}

struct Running {
    setup: Rc<Setup>,
    cluster: Box<dyn Cluster>,
    site: Site,
    logs: Logs,
}

impl Plan {
    /// Returns a cell for each subject and each point on the axes, and one more on new logs for
    /// each setup. Dropping them stops the last cluster.
    pub(crate) fn trials(self, subjects: Vec<Subject>) -> Vec<Trial> {
        let usual = self.loads.iter().find(|load| **load == Load::InFlight(64));
        let new = usual.or(self.loads.first()).map(|&load| (load, Logs::New));
        let used = self.loads.iter().map(|&load| (load, Logs::Used));
        let rows: Vec<_> = new.into_iter().chain(used).collect();

        let setups: Vec<_> = subjects.into_iter().flat_map(|it| self.setups(it)).collect();
        let rig = Rc::new(RefCell::new(Rig { plan: self, running: None }));
        let mut trials: Vec<Trial> = Vec::new();
        for setup in setups {
            for &(load, logs) in &rows {
                let name = setup.name(load, rig.borrow().plan.in_passes, logs);
                let (rig, setup) = (Rc::clone(&rig), Rc::clone(&setup));
                trials.push((name, Box::new(move || rig.borrow_mut().measure(&setup, load, logs))));
            }
        }
        trials
    }

    fn setups(&self, subject: Subject) -> Vec<Rc<Setup>> {
        let subject = Rc::new(subject);
        let mut setups = Vec::new();
        for disks in self.disks.iter().filter(|it| subject.is_synced || **it == Disks::Shared) {
            for followers in &self.followers {
                for &bytes in &self.payloads {
                    let (subject, disks) = (Rc::clone(&subject), disks.clone());
                    let (followers, payload) = (followers.clone(), noise(bytes, 17));
                    setups.push(Rc::new(Setup { subject, disks, followers, payload }));
                }
            }
        }
        setups
    }
}

impl Setup {
    fn name(&self, load: Load, in_passes: bool, logs: Logs) -> String {
        let place = self.followers.suffix() + &self.disks.suffix();
        let client = if in_passes { "/pass" } else { "" };
        let age = if logs == Logs::New { "/new" } else { "" };
        let (name, stores) = (self.subject.name, self.followers.stores());
        format!("e2e/{name}/n{stores}/p{}/{load}{place}{client}{age}", self.payload.len())
    }
}

impl Rig {
    fn measure(&mut self, setup: &Rc<Setup>, load: Load, logs: Logs) -> Vec<Reading> {
        let is_running = self.running.as_ref().is_some_and(|it| Rc::ptr_eq(&it.setup, setup));
        if !is_running || logs == Logs::New {
            self.stop();
        }

        let Rig { plan, running } = self;
        let running = running.get_or_insert_with(|| {
            let site = Site::create(&plan.dir, &setup.disks, setup.followers.clone());
            let site = site.expect("the directories are writable");
            // A side may measure the limits of the disk as it starts.
            let cluster = turn::alone(|| (setup.subject.start)(&site));
            Running { setup: Rc::clone(setup), cluster, site, logs: Logs::New }
        });
        if running.logs != logs {
            let reused = setup.subject.reuses_files.then_some(&running.site);
            warm_up(&mut *running.cluster, reused, setup.payload.len());
            running.logs = logs;
        }
        running.measure(plan, load)
    }

    fn stop(&mut self) {
        if let Some(running) = self.running.take() {
            running.cluster.finish();
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.stop();
        }
    }
}

impl Running {
    fn measure(&mut self, plan: &Plan, load: Load) -> Vec<Reading> {
        let Running { setup, cluster, site, logs, .. } = self;
        let payload = &setup.payload;
        let client = |time| Client::timed(load, time).in_passes(plan.in_passes);
        let settling = match logs {
            // Their first writes are what this row is about.
            Logs::New => cluster.serve(Client::counted(1, 1), payload),
            Logs::Used => cluster.serve(client(plan.time / 10), payload),
        };
        site.audit(&[settling]);

        let (mut runs, mut device) = (Vec::new(), 0);
        let (mut cpu_before, mut cpu) = (None, Duration::ZERO);
        turn::take(plan.time, turn_length(load, site, payload.len()), |time| {
            // What other threads do after a turn counts for the next one.
            let cpu_before = *cpu_before.get_or_insert_with(plan.cpu_time);
            let device_before = (plan.device_bytes)();
            runs.push(cluster.serve(client(time), payload));
            device += (plan.device_bytes)() - device_before;
            cpu = (plan.cpu_time)() - cpu_before;
        });
        let syncs = site.audit(&runs);

        let writes = runs.iter().map(|run| run.latencies.len()).sum::<usize>() as f64;
        let mut readings = Client::readings(&runs);
        readings.push(("cpu_per_write", micros(cpu) / writes, "us"));
        readings.extend(cluster.limits(load, payload.len()));
        readings.extend(syncs);
        if site.model.is_none() {
            let per_byte = device as f64 / (writes * payload.len() as f64);
            readings.push(("device_bytes_per_byte", per_byte, "ratio"));
        }
        readings
    }
}

/// Returns how long a side runs a load before the next one does. It is the same for all sides.
fn turn_length(load: Load, site: &Site, payload_bytes: usize) -> Duration {
    // A backlog would drain between two turns.
    let Load::InFlight(writes) = load else { return Duration::MAX };

    // Filling and draining the window must be a small part of a turn.
    let work = Duration::from_nanos((writes * (1000 + 4 * payload_bytes)) as u64);
    let sync = site.model.as_ref().map_or(Duration::ZERO, |model| model.sync);
    (20 * (site.round_trip.duration() + sync + work)).max(Duration::from_millis(50))
}

/// Writes 32 MiB, and goes on until each log of `reused` has taken more bytes than its files have.
/// It must then have used some of that space twice.
pub(crate) fn warm_up(cluster: &mut dyn Cluster, reused: Option<&Site>, payload_bytes: usize) {
    const STEP_MIB: u64 = 16;

    let payload = noise(payload_bytes.clamp(256, 4096), 1);
    let per_mib = (1_usize << 20).div_ceil(payload.len());
    let mut mib = 0;
    while mib < 32 || reused.is_some_and(|site| mib << 20 <= site.largest_log_bytes()) {
        assert!(mib < 2048, "a log has not reused its files after {mib} MiB");
        cluster.serve(Client::counted(per_mib, STEP_MIB * per_mib as u64), &payload);
        mib += STEP_MIB;
    }
}

/// Returns random (i.e. incompressible) bytes.
#[must_use]
pub fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}
