//! A cluster for tests, with the same methods as TinyKV's test cluster. It can be
//! simulated or real:
//!
//! | | [`Cluster::sim`] | [`Cluster::threads`] |
//! |---|---|---|
//! | stores | simulated in a single thread | real nodes with their own threads |
//! | time | virtual, as fast as possible | real time |
//! | disk | simulated; loses unsynced writes in a crash | a directory |
//! | same seed, same run | yes | no |
//!
//! ```
//! use harness::cluster::Cluster;
//!
//! let mut cluster = Cluster::sim(3, 42);
//! cluster.must_put("k", "v");
//! let leader = cluster.wait_leader();
//! cluster.isolate(leader);
//! cluster.must_put("k", "w");
//! cluster.heal();
//! cluster.must_get("k", "w");
//! ```
//!
//! Requests go to any store, whose router takes them to the leader as in a server
//! ([`Cluster::route`]). To see the `NotLeader` of TinyKV's `CallCommand`, give a request to one
//! particular peer ([`Cluster::call_command`], [`Cluster::submit`]).
//!
//! Tests never sleep for a fixed time. They wait for a condition. If that takes too long, they
//! panic and print how to reproduce the run.
//!
//! A cluster records all requests and answers. When it is dropped, it panics unless they are
//! linearizable, see [`Cluster::check_history`].

mod by_region;
mod history;
pub mod members;
pub(crate) mod recording;
mod services;
pub mod sim;
pub mod threads;
mod witness;

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

pub use by_region::Snap;
use bytes::Bytes;
use crossbeam::channel::{Receiver, Sender, unbounded};
use kv_db::client::ClientLink;
use kv_db::service::KvService;
use kv_db::{Answer, Cf, Error, KvCallback, Op, OpResult, RegionSnapshot, Request, Response};
use raft::{Index, RoleKind};
use raftstore::disk::Disk;
use raftstore::identity::StoreFile;
use raftstore::node::metrics::LogSizes;
use raftstore::store::{Counters, RegionStatus};
use raftstore::wal::LogReader;
use raftstore::{Refusal, RegionId, StoreId, Unknown};
pub use sim::SimCluster;
pub use threads::ThreadCluster;

use self::history::Recorded;
use crate::filter::{MessageFilter, Partition};
pub use crate::sim::regions::{create_missing, key, regions};
use crate::sim::{SimOptions, Time, ms};

#[doc(hidden)]
pub use crate::compat::cluster::*;

/// How long a store looks for a leader, or waits for its reply. This allows for a few elections.
const ROUTE_TIMEOUT: Time = ms(500);

/// A request in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// A cluster and its clients. Methods refer to the first region, unless [`Cluster::turn_to`]
/// selects another one, or they take a single key. Those of [`ClusterBackend`] are available
/// as well.
pub struct Cluster {
    back: Box<Recorded>,
    region: RegionId,
    patience: Patience,
    sender: Sender<(Ticket, Answer)>,
    answers: Receiver<(Ticket, Answer)>,
    next_ticket: u64,
    hint: StoreId,
    random: fastrand::Rng,
}

impl Cluster {
    /// Creates a simulated cluster, where the same seed always results in the same run.
    pub fn sim(stores: u64, seed: u64) -> Cluster {
        Cluster::simulated(SimOptions::new(stores, seed))
    }

    pub fn simulated(options: SimOptions) -> Cluster {
        Cluster::started(SimCluster::new(options))
    }

    /// Creates a cluster of real nodes with temporary directories.
    pub fn threads(stores: u64) -> Cluster {
        Cluster::threaded(ThreadOptions::new(stores))
    }

    pub fn threaded(options: ThreadOptions) -> Cluster {
        Cluster::started(ThreadCluster::new(options))
    }

    fn started<E: fmt::Display>(back: Result<impl ClusterBackend + 'static, E>) -> Cluster {
        let back = back.unwrap_or_else(|why| panic!("the cluster does not start: {why}"));
        Cluster::over(Box::new(back))
    }

    /// Uses any backend. If it already has data, call [`Cluster::ignore_history`].
    pub fn over(back: Box<dyn ClusterBackend>) -> Cluster {
        let back = Box::new(Recorded::new(back));
        let (sender, answers) = unbounded();
        let hint = back.stores().first().copied().unwrap_or(StoreId(1));
        let (region, patience) = (RegionId::FIRST, Patience::default());
        let random = fastrand::Rng::with_seed(0);
        Cluster { back, region, patience, sender, answers, next_ticket: 0, hint, random }
    }

    /// Selects the region for all further calls.
    pub fn turn_to(&mut self, region: RegionId) {
        self.region = region;
    }

    pub fn set_patience(&mut self, patience: Patience) {
        self.patience = patience;
    }

    // ---- History ----

    /// Checks that all answers so far are linearizable. A history that the checker can't decide is
    /// an error too.
    ///
    /// Retries in a session count as one request. Keys with an expiry may disappear at any time,
    /// and the results of changes to the stores aren't judged.
    pub fn check_history(&mut self) -> Result<(), String> {
        self.back.check()
    }

    /// Stops recording and judging, for tests that lose data on purpose or judge it themselves.
    pub fn ignore_history(&mut self) {
        self.back.ignore_history();
    }

    /// Returns the writes that the region has executed, if this is a simulation. After a split,
    /// those of all regions.
    pub(crate) fn executed(&mut self) -> Option<Vec<Request>> {
        self.back.executed(self.region)
    }

    // ---- Time ----

    pub fn run_for(&mut self, time: Time) {
        let until = self.now() + time;
        while self.now() < until {
            self.back.advance(until);
            self.check();
        }
    }

    /// Waits until `look` returns a value, but panics if that takes too long.
    pub fn wait_for<T>(&mut self, what: &str, look: impl FnMut(&mut Self) -> Option<T>) -> T {
        let within = self.patience.must;
        let found = self.wait_at_most(within, look);
        found.unwrap_or_else(|| panic!("{what}: not within {} ms", within / 1000))
    }

    /// Waits until `look` returns a value, or returns `None` if that takes too long.
    pub fn wait_at_most<T>(
        &mut self,
        time: Time,
        mut look: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<T> {
        let deadline = self.now() + time;
        loop {
            if let Some(found) = look(self) {
                return Some(found);
            }
            if self.now() >= deadline {
                return None;
            }
            let next = deadline.min(self.now() + self.patience.poll);
            while self.now() < next {
                self.back.advance(next);
                self.check();
            }
        }
    }

    fn check(&self) {
        if let Some(failure) = self.back.failure() {
            panic!("{failure}");
        }
    }

    // ---- Requests ----

    /// Sends a request to any store without waiting, see [`Cluster::poll`] for the response. The
    /// store forwards a write to the leader, and retries it while it certainly wasn't executed.
    pub fn route(&mut self, to: StoreId, request: Request) -> Ticket {
        let (ticket, callback) = self.ticket();
        self.back.route(to, self.region, request, callback);
        ticket
    }

    /// Like [`Cluster::route`], but the request goes straight to the store's own peer.
    pub fn submit(&mut self, to: StoreId, request: Request) -> Ticket {
        let (ticket, callback) = self.ticket();
        self.back.submit(to, self.region, request, callback);
        ticket
    }

    fn ticket(&mut self) -> (Ticket, KvCallback) {
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        let sender = self.sender.clone();
        // The receiver always exists, so this can't fail.
        (ticket, KvCallback::new(move |answer| drop(sender.send((ticket, answer)))))
    }

    pub fn poll(&mut self) -> Option<(Ticket, Answer)> {
        self.answers.try_recv().ok()
    }

    /// Like [`Cluster::route`], but waits for the response.
    pub fn route_within(&mut self, to: StoreId, request: Request, within: Time) -> Answer {
        let ticket = self.route(to, request);
        self.answer_within(ticket, within)
    }

    /// Gives a request to a store's own peer and waits for the response, without any retries.
    pub fn call_command(&mut self, to: StoreId, request: Request) -> Answer {
        self.call_within(to, request, self.patience.request)
    }

    /// Like [`Cluster::call_command`], with a timeout.
    pub fn call_within(&mut self, to: StoreId, request: Request, within: Time) -> Answer {
        let ticket = self.submit(to, request);
        self.answer_within(ticket, within)
    }

    fn answer_within(&mut self, ticket: Ticket, within: Time) -> Answer {
        let answer = self.wait_at_most(within, |cluster| {
            std::iter::from_fn(|| cluster.poll()).find(|(of, _)| *of == ticket)
        });
        answer.map_or(Err(Unknown::Deadline.into()), |(_, answer)| answer)
    }

    /// Sends a request to the leader, and only retries it if it certainly wasn't executed.
    pub fn call_command_on_leader(&mut self, request: Request) -> Answer {
        let deadline = self.now() + self.patience.must;
        loop {
            let answer = self.call_command(self.hint, request.clone());
            match &answer {
                Err(why @ Error::Refused(_)) if self.now() < deadline => self.look_elsewhere(why),
                Err(Error::StaleCommand) if self.now() < deadline => {}
                _ => return answer,
            }
        }
    }

    fn look_elsewhere(&mut self, why: &Error) {
        let named = match why {
            Error::Refused(Refusal::NotLeader { leader }) => *leader,
            _ => None,
        };
        match named.filter(|&id| id != self.hint && self.back.is_running(id)) {
            Some(leader) => self.hint = leader,
            None => {
                let stores = self.back.stores();
                let next = stores.iter().position(|&id| id == self.hint).map_or(0, |at| at + 1);
                self.hint = stores[next % stores.len()];
                // There is no leader yet.
                self.run_for(self.patience.poll);
            }
        }
    }

    /// Retries a request on one store after another until it succeeds. Obviously, it needs to be idempotent.
    pub fn request(&mut self, request: impl Into<Request>) -> Response {
        let request = request.into();
        let deadline = self.now() + self.patience.must;
        loop {
            // Giving up before the store does would let this attempt overtake a later request.
            let within = self.patience.request.max(2 * ROUTE_TIMEOUT);
            let why = match self.route_within(self.hint, request.clone(), within) {
                Ok(response) => return response,
                Err(why) => why,
            };

            assert!(self.now() < deadline, "{request:?} is not answered: {why}");
            self.look_elsewhere(&why);
        }
    }

    /// Returns a client that executes each request exactly once.
    pub fn client(&mut self) -> kv_db::Client<ClusterLink<'_>> {
        kv_db::Client::new(ClusterLink::new(self))
    }

    fn one(&mut self, op: Op) -> OpResult {
        let region = self.region_for(&op);
        let mut results = self.in_region(region, |cluster| cluster.request(op)).results;
        assert_eq!(results.len(), 1, "one operation, one result");
        results.remove(0)
    }

    #[doc(alias = "MustPut")]
    pub fn must_put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.must_put_cf(Cf::Default, key, value);
    }

    pub fn must_put_cf(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        let condition = kv_db::Condition::None;
        let result = self.one(Op::Put { cf, key, value, condition, return_old: false });
        assert!(matches!(result, OpResult::Put { written: true, .. }), "put gives {result:?}");
    }

    pub fn must_delete(&mut self, key: impl Into<Bytes>) {
        self.must_delete_cf(Cf::Default, key);
    }

    pub fn must_delete_cf(&mut self, cf: Cf, key: impl Into<Bytes>) {
        let result = self.one(Op::Delete { cf, key: key.into(), return_old: false });
        assert!(matches!(result, OpResult::Deleted { .. }), "delete gives {result:?}");
    }

    pub fn get(&mut self, key: impl Into<Bytes>) -> Option<Bytes> {
        self.get_cf(Cf::Default, key)
    }

    /// The key must have this value.
    pub fn must_get(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        assert_eq!(self.get(key.clone()), Some(value.into()), "the value of {key:?}");
    }

    /// The key must not exist, according to a linearizable read.
    pub fn must_get_none(&mut self, key: impl Into<Bytes>) {
        let key = key.into();
        assert_eq!(self.get(key.clone()), None, "the value of {key:?}");
    }

    /// Returns all pairs in a range. An empty `end` means no limit.
    pub fn scan(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Vec<(Bytes, Bytes)> {
        match self.one(Op::scan(start, end, u32::MAX)) {
            OpResult::Pairs { pairs, more: false } => pairs,
            other => panic!("scan gives {other:?}"),
        }
    }

    // ---- One store's own state ----

    /// Waits until a store has applied this value.
    pub fn must_get_on(&mut self, store: StoreId, key: &str, value: &str) {
        self.wait_for(&format!("{key} = {value} on {store:?}"), |cluster| {
            let found = cluster.back.peek(store, Cf::Default, key.as_bytes());
            (found.as_deref() == Some(value.as_bytes())).then_some(())
        });
    }

    /// The key must not exist on this store. After a delete, call [`Cluster::barrier_on`] first,
    /// since the store may not have applied it yet.
    pub fn must_get_none_on(&mut self, store: StoreId, key: &str) {
        let found = self.back.peek(store, Cf::Default, key.as_bytes());
        assert_eq!(found, None, "the value of {key} on {store:?}");
    }

    /// Waits until a store has applied everything that is committed now.
    pub fn barrier_on(&mut self, store: StoreId) {
        let leader = self.wait_leader();
        let commit = self.status(leader).map_or(0, |status| status.commit);
        self.wait_for(&format!("{store:?} to apply {commit}"), |cluster| {
            cluster.status(store).filter(|status| status.applied >= commit).map(drop)
        });
    }

    /// Returns the status of the region, or `None` if the store is down.
    pub fn status(&self, store: StoreId) -> Option<RegionStatus> {
        self.back.status(store, self.region)
    }

    /// Waits until no log exceeds twice this limit.
    pub fn logs_are_bounded(&mut self, limit: u64) {
        self.wait_for("all logs to be compacted", |cluster| {
            let statuses = cluster.stores().into_iter().filter_map(|id| cluster.status(id));
            let mut lengths = statuses.map(|status| status.applied - status.compacted);
            lengths.all(|length| length <= 2 * limit).then_some(())
        });
    }

    /// Waits until all stores have applied the same entries, and compares their data.
    pub fn must_agree(&mut self) {
        let states = self.wait_for("all stores to be level", |cluster| {
            let stores = cluster.stores();
            let statuses: Vec<_> = stores.iter().filter_map(|&id| cluster.status(id)).collect();
            let first = statuses.first()?;
            let is_level = |s: &RegionStatus| s.last == first.last && s.applied == first.last;
            let one_leads = statuses.iter().filter(|s| s.role == RoleKind::Leader).count() == 1;
            if !one_leads || !statuses.iter().all(is_level) {
                return None;
            }
            // Each status is as of the last tick, so some stores may have applied more since.
            let running = stores.into_iter().filter(|&id| cluster.back.is_running(id));
            let states = running.map(|id| Some((id, cluster.back.state(id, cluster.region)?)));
            let states: Vec<_> = states.collect::<Option<_>>()?;
            states.windows(2).all(|two| two[0].1.0 == two[1].1.0).then_some(states)
        });
        assert!(states.windows(2).all(|two| two[0].1 == two[1].1), "states differ: {states:x?}");
    }

    // ---- Leaders ----

    pub fn leader_of(&self, region: RegionId) -> Option<StoreId> {
        let led = |id: StoreId| {
            let status = self.back.status(id, region)?;
            (status.role == RoleKind::Leader).then_some((status.term, id))
        };
        self.stores().into_iter().filter_map(led).max().map(|(_, id)| id)
    }

    /// Waits until a majority agrees on a leader.
    pub fn wait_leader(&mut self) -> StoreId {
        self.wait_for("a leader", |cluster| {
            let leader = cluster.leader_of(cluster.region)?;
            let term = cluster.status(leader)?.term;
            let stores = cluster.stores();
            let statuses = stores.iter().filter_map(|&id| cluster.status(id));
            let follow = statuses.filter(|s| s.term == term && s.leader == Some(leader)).count();
            (follow * 2 > stores.len()).then_some(leader)
        })
    }

    /// Waits until one of these stores is the leader.
    pub fn wait_leader_among(&mut self, stores: &[StoreId]) -> StoreId {
        self.wait_for("a leader among some", |cluster| {
            cluster.leader_of(cluster.region).filter(|leader| stores.contains(leader))
        })
    }

    /// Transfers leadership to `to`.
    pub fn transfer_leader(&mut self, to: StoreId) {
        let mut asked = None;
        self.wait_for(&format!("{to:?} to lead"), |cluster| {
            if cluster.leader_of(cluster.region) == Some(to) {
                return Some(());
            }
            // A transfer can fail, so try again.
            if asked.is_none_or(|at| cluster.now() >= at + ms(300)) {
                asked = Some(cluster.now());
                cluster.back.transfer(cluster.region, to);
            }
            None
        });
    }
}

impl Deref for Cluster {
    type Target = dyn ClusterBackend;

    fn deref(&self) -> &Self::Target {
        &*self.back
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut *self.back
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.back.describe());
        } else if self.back.is_judged()
            && let Err(why) = self.check_history()
        {
            panic!("{}\n{why}", self.back.describe());
        }
    }
}

/// How a store ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Kills the process, but the page cache survives.
    Kill,
    /// Cuts the power, so unsynced data may be lost. We can't do this to real nodes, which treat
    /// it like [`StopMode::Kill`].
    PowerLoss,
}

/// The stores and the network of a cluster.
pub trait ClusterBackend {
    fn stores(&self) -> Vec<StoreId>;

    /// In microseconds since the start.
    fn now(&self) -> Time;

    /// Waits for the next event, but no longer than `until`.
    fn advance(&mut self, until: Time);

    /// Gives a request to a store's own peer, which refuses a write unless it leads. The callback
    /// should always be called exactly once.
    fn submit(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback);

    /// Like [`ClusterBackend::submit`], but the store takes a write to the leader.
    fn route(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback) {
        self.submit(to, region, request, callback);
    }

    /// Calls the service of a store, e.g. to split a region. Returns false if it has none.
    fn with_service(&mut self, store: StoreId, call: &mut dyn FnMut(&KvService)) -> bool {
        let _ = (store, call);
        false
    }

    fn is_running(&self, store: StoreId) -> bool;

    fn stop(&mut self, store: StoreId, how: StopMode);

    /// Starts a store, and returns whether it's running.
    fn start(&mut self, store: StoreId) -> bool;

    /// Returns the initial record for a new store, see [`raftstore::identity::Claim::invite`].
    fn invite(&self, store: StoreId, new: StoreId, start: u64) -> Option<StoreFile>;

    fn region_state(&self, store: StoreId) -> Option<RegionSnapshot>;

    /// Starts a new store from a snapshot, and returns whether it's running.
    fn add_store(&mut self, record: &StoreFile, state: &RegionSnapshot) -> bool;

    /// Returns the status of a region, or `None` if the store is down.
    fn status(&self, store: StoreId, region: RegionId) -> Option<RegionStatus>;

    fn counters(&self, store: StoreId) -> Option<Counters>;

    fn log(&self, store: StoreId) -> Option<LogSight>;

    /// The store must be stopped.
    fn disk(&self, store: StoreId) -> Result<Arc<dyn Disk>, String>;

    /// Reads a value directly from a store, so it may be outdated.
    fn peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Option<Bytes>;

    /// Returns the last applied index, and a hash of all data in the region.
    fn state(&self, store: StoreId, region: RegionId) -> Option<(Index, u64)>;

    fn transfer(&mut self, region: RegionId, to: StoreId);

    /// Adds a filter for messages between stores.
    fn add_filter(&mut self, filter: Arc<dyn MessageFilter>);

    fn clear_filters(&mut self);

    /// Only for simulations.
    fn sim_mut(&mut self) -> Option<&mut SimCluster> {
        None
    }

    fn failure(&self) -> Option<String>;

    /// Describes the latest events, and how to reproduce them.
    fn describe(&self) -> String;
}

impl Cluster {
    /// Kills a store's process.
    pub fn stop_server(&mut self, store: StoreId) {
        self.back.stop(store, StopMode::Kill);
    }

    /// Cuts a store's power, so unsynced data may be lost.
    pub fn crash_server(&mut self, store: StoreId) {
        self.back.stop(store, StopMode::PowerLoss);
    }

    /// Starts a stopped store from its disk.
    pub fn start_server(&mut self, store: StoreId) {
        let started = self.back.start(store);
        self.check();
        // The cluster may no longer have this store.
        assert!(started || !self.stores().contains(&store), "{store:?} does not start");
    }

    /// Cuts the connections between two groups of stores.
    pub fn partition(&mut self, one: &[StoreId], other: &[StoreId]) {
        self.add_filter(Partition { one: one.to_vec(), other: other.to_vec() });
    }

    /// Cuts `store` off from all others.
    pub fn isolate(&mut self, store: StoreId) {
        let others: Vec<_> = self.stores().into_iter().filter(|&id| id != store).collect();
        self.partition(&[store], &others);
    }

    /// Removes all partitions and other filters.
    pub fn heal(&mut self) {
        self.back.clear_filters();
    }

    pub fn add_filter(&mut self, filter: impl MessageFilter + 'static) {
        self.back.add_filter(Arc::new(filter));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadOptions {
    pub stores: u64,
    /// See [`regions`].
    pub regions: u64,
    pub segment_bytes: u64,
    /// The number of log entries to retain for a stopped store.
    pub log_gc_count_limit: u64,
    /// The amount of log written between checkpoints.
    pub checkpoint_bytes: u64,
}

impl ThreadOptions {
    /// With the default limits of a store.
    pub fn new(stores: u64) -> ThreadOptions {
        ThreadOptions {
            stores,
            regions: 1,
            // Use small segments, so that we get several of them.
            segment_bytes: 1 << 20,
            log_gc_count_limit: 128_000,
            checkpoint_bytes: 64 << 20,
        }
    }
}

/// The log of a running store, at one point in time.
#[derive(Clone)]
pub struct LogSight {
    pub reader: LogReader,
    /// As of the last cleanup.
    pub sizes: LogSizes,
}

impl fmt::Debug for LogSight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sizes.fmt(f)
    }
}

/// Allows a [`kv_db::Client`] to use the cluster.
pub struct ClusterLink<'a> {
    cluster: &'a mut Cluster,
}

impl<'a> ClusterLink<'a> {
    pub(super) fn new(cluster: &'a mut Cluster) -> ClusterLink<'a> {
        ClusterLink { cluster }
    }

    /// Returns the cluster (e.g. to inject faults between requests).
    pub fn cluster(&mut self) -> &mut Cluster {
        self.cluster
    }
}

/// Returns whether a request for a single peer must get the leader's time, since it sets a deadline.
/// All others enter the log exactly as the test has encoded them.
fn needs_stamp(request: &Request) -> bool {
    let sets_deadline = |op: &Op| matches!(op, Op::PutExpiring { .. } | Op::Expire { .. });
    request.time == 0 && request.ops.iter().any(sets_deadline)
}

/// Gives a request to a service. With the first region, it finds the regions of its keys itself,
/// unless the cluster has fixed [`regions`].
fn route(
    service: &KvService,
    is_fixed: bool,
    region: RegionId,
    request: Request,
    callback: KvCallback,
) {
    match region {
        RegionId::FIRST if !is_fixed => service.execute([(request, callback)]),
        _ => service.submit(region, [(request, callback)]),
    }
}

fn time(duration: Duration) -> Time {
    Time::try_from(duration.as_micros()).unwrap_or(Time::MAX)
}

impl ClientLink for ClusterLink<'_> {
    fn stores(&self) -> Vec<StoreId> {
        self.cluster.stores()
    }

    fn ask(&mut self, store: StoreId, request: &Request, within: Duration) -> Answer {
        self.cluster.route_within(store, request.clone(), time(within))
    }

    fn pause(&mut self, pause: Duration) {
        self.cluster.run_for(time(pause));
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.cluster.now())
    }
}

/// Timeouts for tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    pub request: Time,
    /// For anything that should happen eventually.
    pub must: Time,
    /// The interval at which to check a condition.
    pub poll: Time,
}

impl Default for Patience {
    /// One second per request (an election takes about 0.2 s), and 20 seconds for everything else.
    fn default() -> Patience {
        Patience { request: ms(1000), must: ms(20_000), poll: ms(2) }
    }
}
