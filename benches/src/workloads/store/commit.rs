//! Our stores on a choice of disks, with their limits: for `figures e2e` and for `store/commit`.

use std::path::Path;
use std::time::Duration;

use kv_db::node::directory_opener;
use raftstore::disk::WriteRoute;
use rustix::time::{ClockId, clock_gettime};

use crate::measure::delay::RoundTrip;
use crate::measure::rig::client::{Client, Load};
use crate::measure::rig::disks::{Disks, Site};
use crate::measure::rig::reading::{Reading, micros};
use crate::measure::rig::{Cluster, warm_up};
use crate::report::cost::Cost;
use crate::workloads::store::floor::Limits;
use crate::workloads::store::replicated_log::{OpenDisk, Stores};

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
