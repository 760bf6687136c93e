//! Our stores on a choice of disks, with their limits: for `figures e2e` and for `store/commit`.

use std::path::Path;
use std::time::Duration;

use kv_db::node::directory_opener;
use raftstore::disk::WriteRoute;
use rustix::time::{ClockId, clock_gettime};

use crate::delay::RoundTrip;
use crate::internal::Cost;
use crate::rig::client::{Client, Load};
pub use crate::rig::disks::Disks;
use crate::rig::disks::Site;
use crate::rig::{Cluster, Reading, micros, warm_up};
use crate::store::e2e::{OpenDisk, Stores};
use crate::store::floor::Limits;
use crate::store::routes_in;

/// Returns the routes that work on each of `choices`, where the shared disk is that of `dir`. Fails
/// if one of them can't be used, or if two would have the same name.
pub fn routes_on(dir: &Path, choices: &[Disks]) -> Result<Vec<Vec<WriteRoute>>, String> {
    let check = |disks: &Disks| {
        if choices.iter().filter(|other| other.suffix() == disks.suffix()).count() > 1 {
            return Err("name each disk once, and at most one set of directories".to_owned());
        }

        let site = Site::create(dir, disks, RoundTrip::ZERO);
        let has_room = site.as_ref().is_ok_and(|site| is_large_tmpfs(&site.dirs[0]));
        if matches!(disks, Disks::Model(_)) && !has_room {
            return Err("the model needs a writable tmpfs with 1 GiB free. Set BENCH_TMPFS to \
                        one; the default is /dev/shm"
                .to_owned());
        }

        let distinct = if matches!(disks, Disks::Own(_)) { 3 } else { 1 };
        let working: Vec<_> = site?.dirs[..distinct].iter().map(|dir| routes_in(dir)).collect();
        let works = |route: &WriteRoute| working.iter().all(|routes| routes.contains(route));
        Ok(WriteRoute::ALL.iter().copied().filter(works).collect())
    };
    choices.iter().map(check).collect()
}

fn is_large_tmpfs(dir: &Path) -> bool {
    // Linux's TMPFS_MAGIC.
    let is_tmpfs = rustix::fs::statfs(dir).is_ok_and(|stat| stat.f_type == 0x0102_1994);
    is_tmpfs && rustix::fs::statvfs(dir).is_ok_and(|stat| stat.f_bavail * stat.f_frsize >= 1 << 30)
}

/// Returns the CPU time of all threads of this process so far.
pub(super) fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Running stores, and the limits that were measured just before they started.
pub(super) struct Contender {
    stores: Stores,
    limits: Limits,
}

impl Contender {
    pub(super) fn start(site: &Site, open: OpenDisk, is_synced: bool) -> Contender {
        let limits = if is_synced { Limits::measure(site) } else { Limits::of(site.round_trip) };
        let stores = Stores::start_in(&site.dirs, open, site.round_trip, site.model.as_ref());
        Contender { stores, limits }
    }
}

impl Cluster for Contender {
    fn serve(&mut self, client: Client, payload: &[u8]) -> Client {
        client.run(&mut self.stores, payload)
    }

    fn limits(&self, load: Load, payload_bytes: usize) -> Vec<Reading> {
        let limit = self.limits.rate(load, payload_bytes);
        let mut readings = vec![("floor", micros(self.limits.floor), "us")];
        readings.extend(limit.is_finite().then_some(("limit", limit, "1/s")));
        readings
    }

    fn finish(self: Box<Self>) {
        self.stores.assert_all_apply();
        self.stores.stop();
    }
}

/// Three stores that reuse their logs, for criterion.
pub struct WarmStores {
    contender: Contender,
    site: Site,
    payload: Vec<u8>,
    /// The CPU time and the writes since the last [`WarmStores::take_cost`].
    spent: (Duration, u64),
}

impl WarmStores {
    /// Starts the stores and warms them up. Panics if [`routes_on`] would fail.
    #[must_use]
    pub fn start(
        dir: &Path,
        disks: &Disks,
        route: WriteRoute,
        round_trip: RoundTrip,
        payload: Vec<u8>,
    ) -> WarmStores {
        let site = Site::create(dir, disks, round_trip).expect("the directories are writable");
        let mut contender = Contender::start(&site, directory_opener(route), true);
        warm_up(&mut contender, Some(&site), payload.len());
        WarmStores { contender, site, payload, spent: Default::default() }
    }

    /// Does `writes` writes with at most `window` in flight, and returns how long that took.
    pub fn commit(&mut self, window: usize, writes: u64) -> Duration {
        let before = cpu_time();
        let client = self.contender.serve(Client::counted(window, writes), &self.payload);
        self.spent.0 += cpu_time() - before;
        self.spent.1 += writes;
        self.site.audit(&client);
        client.elapsed()
    }

    /// Returns the cost of the writes since the last call, if there were any.
    pub fn take_cost(&mut self, window: usize) -> Option<Cost> {
        let (cpu, writes) = std::mem::take(&mut self.spent);
        let limits = &self.contender.limits;
        (writes > 0).then(|| Cost {
            cpu_per_write: cpu.div_f64(writes as f64),
            floor: limits.floor,
            limit: limits.rate(Load::InFlight(window), self.payload.len()),
        })
    }

    /// Stops the stores, and deletes their logs.
    pub fn stop(self) {
        Box::new(self.contender).finish();
    }
}
