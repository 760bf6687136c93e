//! A cluster with real nodes and threads, on real files or on simulated disks.
//!
//! Since we can't kill threads, we cut off a store from all others and from its clients, and then
//! drop it. [`ClusterBackend::start`] only uses the files on disk. With real files, the page cache
//! survives this, so a power failure is only a kill. A simulated disk loses all that wasn't synced.

mod network;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_db::engine::{MemReader, Read as _};
use kv_db::node::{KvNode, KvStartError, NodeOptions, open_directory, take_over};
use kv_db::service::KvService;
use kv_db::{Cf, KvCallback, Query, RegionSnapshot, Request};
use raft::Index;
use raftstore::disk::sim::{Fate, Fault};
use raftstore::disk::{Disk, SimDisk};
use raftstore::identity::{ClusterId, Forgotten, IdentityError, StoreFile};
use raftstore::node::{NodeError, NodeStartError, Proposal};
use raftstore::start::StartError;
use raftstore::store::{Counters, RegionStatus};
use raftstore::{Callback as _, Epoch, Refusal, RegionId, StoreId, Unknown};
use tempfile::TempDir;

use self::network::FilteredNetwork;
use crate::cluster::create_missing;
use crate::cluster::{ClusterBackend, StopMode};
use crate::cluster::{LogSight, ROUTE_TIMEOUT, ThreadOptions, needs_stamp, route};
use crate::filter::{Isolation, MessageFilter};
use crate::sim::Time;

/// Short ticks, for fast elections.
const TICK: Duration = Duration::from_millis(10);

const EPOCH: Epoch = Epoch { version: 1, conf_ver: 1 };

/// A simulated disk, and the power supply of its store.
struct Drive {
    disk: SimDisk,
    is_cut: Arc<AtomicBool>,
}

impl Drive {
    fn new(store: StoreId) -> Drive {
        Drive { disk: SimDisk::new(store.0), is_cut: Arc::default() }
    }

    /// From now on, the store's threads can neither answer nor change the disk.
    fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
        self.disk.fail(0, Fault::PowerCut);
    }

    /// Drops what wasn't synced, once those threads have ended.
    fn reconnect(&mut self) {
        self.disk.heal();
        self.disk.lose_power(&mut |_| Fate::Lost);
        self.is_cut = Arc::default();
    }
}

/// Several nodes in this process.
pub struct ThreadCluster {
    dir: TempDir,
    /// Empty with real files.
    drives: BTreeMap<StoreId, Drive>,
    options: ThreadOptions,
    /// All members of the cluster, including stopped ones.
    stores: Vec<StoreId>,
    running: BTreeMap<StoreId, KvNode>,
    last_data: BTreeMap<StoreId, MemReader>,
    network: FilteredNetwork,
    began: Instant,
    failure: Option<String>,
}

impl ThreadCluster {
    pub fn new(options: ThreadOptions) -> Result<ThreadCluster, String> {
        ThreadCluster::with_drives(options, BTreeMap::new())
    }

    pub(super) fn on_sim_disks(options: ThreadOptions) -> Result<ThreadCluster, String> {
        let stores = (1..=options.stores).map(StoreId);
        ThreadCluster::with_drives(options, stores.map(|it| (it, Drive::new(it))).collect())
    }

    fn with_drives(
        options: ThreadOptions,
        drives: BTreeMap<StoreId, Drive>,
    ) -> Result<ThreadCluster, String> {
        let mut cluster = ThreadCluster {
            dir: TempDir::new().map_err(|error| error.to_string())?,
            drives,
            options,
            stores: (1..=options.stores).map(StoreId).collect(),
            running: BTreeMap::new(),
            last_data: BTreeMap::new(),
            network: FilteredNetwork::start().map_err(|error| error.to_string())?,
            began: Instant::now(),
            failure: None,
        };
        for store in cluster.stores.clone() {
            let running = cluster.open(store)?;
            cluster.running.extend(running.map(|running| (store, running)));
        }
        Ok(cluster)
    }

    fn path(&self, store: StoreId) -> PathBuf {
        self.dir.path().join(format!("store{store}"))
    }

    fn directory(&self, store: StoreId) -> Result<Arc<dyn Disk>, String> {
        match self.drives.get(&store) {
            Some(drive) => Ok(drive.disk.mount()),
            None => open_directory(&self.path(store)).map_err(|error| error.to_string()),
        }
    }

    /// Starts a store as `raftkv` does, or returns `None` if it was removed from the cluster.
    fn open(&self, store: StoreId) -> Result<Option<KvNode>, String> {
        let founders: Vec<StoreId> = (1..=self.options.stores).map(StoreId).collect();
        let mut options = NodeOptions::new(store, ClusterId(1), founders.clone(), self.path(store));
        options.wal.segment_bytes = self.options.segment_bytes;
        options.checkpoints.log_bytes_min = self.options.checkpoint_bytes;
        // As in the simulator. Otherwise, an idle store may keep a log as large as its data.
        options.checkpoints.log_percent_of_state = 0;
        options.leader_timeout = Duration::from_micros(ROUTE_TIMEOUT);
        options.node.tick = TICK;
        // A killed store doesn't wait for a successor.
        options.node.stop_timeout = Duration::ZERO;
        options.node.store.log_gc_count_limit = self.options.log_gc_count_limit;

        let transport = self.network.transport(store);
        let started = KvNode::start_on(self.directory(store)?, options, transport, |machine| {
            create_missing(machine, &founders, self.options.regions);
        });
        match started {
            Ok(node) => Ok(Some(node)),
            Err(
                KvStartError::Identity {
                    source: IdentityError::HasLeft(_) | IdentityError::GivenUp(_),
                    ..
                }
                | KvStartError::Node {
                    source: NodeStartError::Store(StartError::NotAMember(_)), ..
                },
            ) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns a callback whose client hears nothing from a store without power.
    fn while_powered(&self, store: StoreId, callback: KvCallback) -> KvCallback {
        let Some(drive) = self.drives.get(&store) else { return callback };
        let is_cut = Arc::clone(&drive.is_cut);
        KvCallback::new(move |answer| match is_cut.load(Ordering::SeqCst) {
            true => callback.unknown(Unknown::LeaderLost),
            false => callback.answer(answer),
        })
    }

    /// Stops stores so that none of them notices the end of another.
    fn stop_together(&mut self, stores: &[StoreId], how: StopMode) {
        let isolate = |&store: &StoreId| -> Arc<dyn MessageFilter> {
            Arc::new(Isolation { store, others: Vec::new() })
        };
        let earlier_filters = self.network.filters().read().len();
        self.network.filters().write().extend(stores.iter().map(isolate));

        // The cut excuses the errors that follow it, but no earlier ones.
        self.collect_ended();

        let loses_power = |store: &StoreId| how == StopMode::PowerLoss && stores.contains(store);
        self.drives.iter().filter(|(id, _)| loses_power(id)).for_each(|(_, it)| it.cut());
        stores.iter().for_each(|store| self.end(*store));
        self.drives.iter_mut().filter(|(id, _)| loses_power(id)).for_each(|(_, it)| it.reconnect());
        self.network.filters().write().truncate(earlier_filters);
    }

    /// Notices the stores that have ended by themselves, because they have left or failed.
    fn collect_ended(&mut self) {
        for store in self.stores() {
            if self.running.get(&store).is_some_and(|it| it.node().is_ended()) {
                self.end(store);
            }
        }
    }

    /// Stops a store, and remembers the first error.
    fn end(&mut self, store: StoreId) {
        let Some(running) = self.running.remove(&store) else { return };
        let outcome = running.stop();
        self.last_data.insert(store, running.reader().clone());

        let is_powerless = self.drives.get(&store).is_some_and(|it| it.disk.is_powerless());
        match outcome {
            Ok(()) => {}
            Err(NodeError::Forgotten(Forgotten::HasLeft | Forgotten::GivenUp)) => {
                self.stores.retain(|of| *of != store);
            }
            Err(why) if is_powerless && !matches!(why, NodeError::Panicked(_)) => {}
            Err(why) => _ = self.failure.get_or_insert(format!("store {store} failed: {why}")),
        }
    }
}

impl ClusterBackend for ThreadCluster {
    fn stores(&self) -> Vec<StoreId> {
        self.stores.clone()
    }

    fn now(&self) -> Time {
        self.began.elapsed().as_micros() as Time
    }

    fn advance(&mut self, until: Time) {
        self.collect_ended();
        // Other threads do all the work, so just wait.
        let left = Duration::from_micros(until.saturating_sub(self.now()));
        std::thread::sleep(left.min(Duration::from_millis(1)));
    }

    fn route(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback) {
        match self.running.get(&to) {
            Some(running) => {
                let callback = self.while_powered(to, callback);
                route(running.service(), self.options.regions > 1, region, request, callback);
            }
            None => callback.refuse(Refusal::ShuttingDown),
        }
    }

    fn with_service(&mut self, store: StoreId, call: &mut dyn FnMut(&KvService)) -> bool {
        self.running.get(&store).map(|running| call(running.service())).is_some()
    }

    fn submit(
        &mut self,
        to: StoreId,
        region: RegionId,
        mut request: Request,
        callback: KvCallback,
    ) {
        let Some(running) = self.running.get(&to) else {
            return callback.refuse(Refusal::ShuttingDown);
        };
        let callback = self.while_powered(to, callback);
        let status = running.node().status(region);
        let epoch =
            status.map_or(EPOCH, |status| Epoch { version: status.region.epoch.version, ..EPOCH });
        if request.is_read_only() {
            let query = Query::new(epoch, request, callback).with_reader(running.reader().clone());
            return running.node().read(region, query);
        }
        if needs_stamp(&request) {
            request.time = running.service().stamp(region).unwrap_or(0);
        }
        match request.encode() {
            Ok(body) => {
                running.node().propose(Proposal { region, epoch, body, callback });
            }
            Err(why) => callback.answer(Err(why.into())),
        }
    }

    fn is_running(&self, store: StoreId) -> bool {
        self.running.contains_key(&store)
    }

    fn stop(&mut self, store: StoreId, how: StopMode) {
        self.stop_together(&[store], how);
    }

    fn stop_all(&mut self, how: StopMode) {
        self.stop_together(&self.stores(), how);
    }

    fn start(&mut self, store: StoreId) -> bool {
        if self.is_running(store) {
            return true;
        }
        match self.open(store) {
            Ok(Some(running)) => {
                self.running.insert(store, running);
                true
            }
            Ok(None) => {
                self.stores.retain(|of| *of != store);
                false
            }
            Err(why) => {
                self.failure.get_or_insert(format!("store {store} does not start: {why}"));
                false
            }
        }
    }

    fn invite(&self, store: StoreId, new: StoreId, start: u64) -> Option<StoreFile> {
        self.running.get(&store)?.node().invite(new, start)
    }

    fn region_state(&self, store: StoreId) -> Option<RegionSnapshot> {
        RegionSnapshot::of(self.running.get(&store)?.reader(), RegionId::FIRST)
    }

    fn add_store(&mut self, record: &StoreFile, state: &RegionSnapshot) -> bool {
        let store = record.store;
        if !self.drives.is_empty() {
            self.drives.insert(store, Drive::new(store));
        }
        let taken = self
            .directory(store)
            .and_then(|disk| take_over(&disk, record, state).map_err(|error| error.to_string()));
        if let Err(why) = taken {
            self.failure.get_or_insert(format!("store {store} does not join: {why}"));
            return false;
        }
        self.stores.push(store);
        self.start(store)
    }

    fn status(&self, store: StoreId, region: RegionId) -> Option<RegionStatus> {
        self.running.get(&store)?.node().status(region)
    }

    fn counters(&self, store: StoreId) -> Option<Counters> {
        Some(self.running.get(&store)?.node().counters().store)
    }

    fn log(&self, store: StoreId) -> Option<LogSight> {
        let running = self.running.get(&store)?;
        // The sizes aren't updated atomically, so read them until they're stable.
        let sizes = || running.node().metrics().log;
        let mut last = sizes();
        let settled = std::iter::repeat_with(|| std::mem::replace(&mut last, sizes()) == last);
        let _ = settled.take(1000).any(|same| same);
        Some(LogSight { reader: running.log().clone(), sizes: last })
    }

    fn disk(&self, store: StoreId) -> Result<Arc<dyn Disk>, String> {
        match self.is_running(store) {
            true => Err(format!("{store:?} runs")),
            false => self.directory(store),
        }
    }

    fn peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Option<Bytes> {
        let snapshot = self.running.get(&store)?.reader().snapshot();
        snapshot.get(cf, key).map(|value| Bytes::copy_from_slice(&value))
    }

    fn last_data(&self, store: StoreId) -> Option<MemReader> {
        self.last_data.get(&store).cloned()
    }

    fn state(&self, store: StoreId, region: RegionId) -> Option<(Index, u64)> {
        let state = RegionSnapshot::of(self.running.get(&store)?.reader(), region)?;
        Some((state.applied().index, state.state_hash()))
    }

    fn transfer(&mut self, region: RegionId, to: StoreId) {
        self.running.values().for_each(|running| running.node().transfer_leader(region, Some(to)));
    }

    fn add_filter(&mut self, filter: Arc<dyn MessageFilter>) {
        self.network.filters().write().push(filter);
    }

    fn clear_filters(&mut self) {
        self.network.filters().write().clear();
    }

    fn failure(&self) -> Option<String> {
        self.failure.clone().or_else(|| self.network.failure())
    }

    fn obstacles(&self) -> Vec<String> {
        self.network.filters().read().iter().map(|filter| filter.describe()).collect()
    }

    fn describe(&self) -> String {
        let statuses = self.running.values().filter_map(|r| r.node().status(RegionId::FIRST));
        let lines: Vec<String> = statuses.map(|status| format!("{status:?}")).collect();
        format!("{}\nreal threads, {} ms after the start", lines.join("\n"), self.now() / 1000)
    }
}

impl Drop for ThreadCluster {
    fn drop(&mut self) {
        for store in std::mem::take(&mut self.stores) {
            self.end(store);
        }
    }
}
