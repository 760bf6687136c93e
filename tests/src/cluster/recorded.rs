//! Notes all that a test does to a backend: the requests for its history, and every input for its
//! journal.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::sync::Arc;

use bytes::Bytes;
use kv_db::engine::MemReader;
use kv_db::service::KvService;
use kv_db::{Cf, KvCallback, Op, RegionSnapshot, Request};
use raft::Index;
use raftstore::disk::Disk;
use raftstore::identity::StoreFile;
use raftstore::store::{Counters, RegionStatus};
use raftstore::{Refusal, RegionId, StoreId};

use super::forward::forward;
use super::history::AttemptHistory;
use super::journal::{self, Journal, PendingPage, Simulation};
use super::report::{Failure, StoreSight, report};
use super::{ClusterBackend, LogSight, SeedFailure, SimCluster, StopMode};
use crate::filter::MessageFilter;
use crate::sim::oracle::broken_region;
use crate::time::{Time, span};

/// A backend that records the calls to another one.
pub(super) struct Recorded {
    back: Box<dyn ClusterBackend>,
    /// `None` if the history isn't judged.
    history: Option<AttemptHistory>,
    /// The test may have sent requests straight to the simulation.
    may_be_bypassed: bool,
    /// Only if `back` is a [`SimCluster`] that nothing else has used.
    journal: Option<Journal<SimCluster>>,
    /// Includes the stores that have left.
    known: BTreeSet<StoreId>,
    /// A store knew of a split when one was stopped. Those that are left may not.
    had_split: bool,
    /// A filter may delay forwarded requests.
    pub(super) delays_packets: bool,
    /// A seed of [`crate::chaos`] is running, which measures no waits and writes its own report.
    pub(super) is_in_seed: bool,
    requests: u64,
    /// The test has been told of a failure of the stores.
    is_failure_seen: Cell<bool>,
    /// The stores as they were before the final check stopped them.
    last_sights: Option<Vec<StoreSight>>,
    /// When each key was last in a request.
    used_keys: BTreeMap<Bytes, Time>,
}

impl Recorded {
    pub(super) fn new(mut back: Box<dyn ClusterBackend>) -> Recorded {
        let has_proposed = |store| back.counters(store).is_some_and(|count| count.proposals > 0);
        let is_used = back.stores().into_iter().any(has_proposed);
        let has_run = back.sim_mut().map(|sim| sim.now() > 0);

        // Only a simulation can tell what was written earlier.
        let is_known = has_run.is_some() || !is_used;
        if !is_known {
            eprintln!("the history is not judged, because the cluster was used before");
        }
        let may_be_bypassed = is_used || has_run == Some(true);
        let history = is_known.then(AttemptHistory::default);
        let known = back.stores().into_iter().collect();
        Recorded {
            back,
            history,
            may_be_bypassed,
            journal: None,
            known,
            had_split: false,
            delays_packets: false,
            is_in_seed: false,
            requests: 0,
            is_failure_seen: Cell::new(false),
            last_sights: None,
            used_keys: BTreeMap::new(),
        }
    }

    pub(super) fn keep_journal(&mut self) {
        self.journal = Some(Journal::new(SimCluster::new));
    }

    pub(super) fn ignore_history(&mut self) {
        self.history = None;
    }

    /// Returns false if there is no history, or if the test has damaged a state on purpose.
    pub(super) fn is_judged(&mut self) -> bool {
        let is_damaged = self.back.sim_mut().is_some_and(|sim| sim.world().is_any_state_damaged());
        self.history.is_some() && !is_damaged
    }

    pub(super) fn check(&mut self) -> Result<(), String> {
        let history = self.history.clone().ok_or("the history is not recorded")?;
        let has_split = self.had_split || self.has_split();
        history.check(has_split, self.may_be_bypassed, |region| self.executed(region))
    }

    /// Fails if a store has failed, and the test hasn't noticed. Call this last.
    pub(super) fn check_stores(&mut self, region: RegionId) -> Result<(), String> {
        if !self.is_simulated() {
            self.last_sights = Some(self.sights(region));
            // A store on threads may be about to fail, and only its end tells.
            self.back.stop_all(StopMode::Kill);
        } else if self.back.sim_mut().is_some_and(|sim| sim.is_failure_seen()) {
            // The test may have asked the simulation itself.
            return Ok(());
        }
        self.back.failure().filter(|_| !self.is_failure_seen.get()).map_or(Ok(()), Err)
    }

    pub(super) fn executed(&mut self, region: RegionId) -> Option<Vec<Request>> {
        self.back.sim_mut().map(|sim| sim.executed(region))
    }

    /// Unlike a call of `sim_mut`, this doesn't make the check of the history more lenient.
    pub(super) fn is_simulated(&mut self) -> bool {
        self.back.sim_mut().is_some()
    }

    /// Returns the time of the next simulated event, if a wait should check its condition then.
    pub(super) fn next_event_at(&mut self) -> Option<Time> {
        self.back.sim_mut().filter(|_| !self.is_in_seed)?.world().next_event_at()
    }

    /// Returns how many requests have been sent.
    pub(super) fn requests(&self) -> u64 {
        self.requests
    }

    pub(super) fn has_split(&self) -> bool {
        let statuses = self.stores().into_iter().filter_map(|id| self.status(id, RegionId::FIRST));
        statuses.into_iter().any(|status| status.region.epoch.version > 1)
    }

    /// Returns the stores that the cluster has, or has had.
    pub(super) fn known_stores(&mut self) -> &BTreeSet<StoreId> {
        // Stores may have joined and left through `sim_mut`.
        match self.back.sim_mut() {
            Some(sim) => self.known.extend(sim.world().stores_ever()),
            None => self.known.extend(self.back.stores()),
        }
        &self.known
    }

    /// Like [`ClusterBackend::with_service`], for a command that the journal can repeat.
    pub(super) fn command(
        &mut self,
        store: StoreId,
        command: impl Fn(&KvService, KvCallback) + 'static,
        callback: KvCallback,
    ) {
        let mut callback = Some(callback);
        self.back.with_service(store, &mut |service| {
            callback.take().into_iter().for_each(|callback| command(service, callback));
        });
        callback.into_iter().for_each(|it| it.answer(Err(Refusal::ShuttingDown.into())));

        self.remember(move |sim| {
            sim.with_service(store, &mut |service| command(service, KvCallback::new(drop)));
        });
    }

    /// Returns the report of a failed test, and its page. In a seed, unwinds to [`super::run_seed`] instead.
    pub(super) fn explain(
        &mut self,
        failure: Failure<'_>,
        region: RegionId,
    ) -> (String, PendingPage<'_>) {
        if self.is_in_seed {
            // Unlike a panic, this prints nothing.
            resume_unwind(Box::new(SeedFailure(failure.what.to_owned())));
        }

        let region = broken_region(failure.what).unwrap_or(region);
        let stores = self.last_sights.take().unwrap_or_else(|| self.sights(region));
        let obstacles = self.obstacles();
        let (run, page) = match self.journal.as_ref().zip(self.back.sim_mut()) {
            Some((journal, sim)) => journal.conclude(sim.world(), failure),
            None => {
                let run = self.back.describe().lines().last().unwrap_or_default().to_owned();
                (run, PendingPage::default())
            }
        };
        (report(failure, &stores, obstacles, &run), page)
    }

    pub(super) fn slow_disk(&mut self, store: StoreId, delay: Time) {
        self.act(move |sim| {
            let world = sim.world_mut();
            world.slow_disk(store, delay);
            match delay {
                0 => world.note(format!("The disk of n{store} is no longer slow")),
                _ => world.note_fault(format!("Each sync of n{store} takes {} more", span(delay))),
            }
        });
    }

    /// Returns all stores in the `selected` region, and then the peers of the other used regions.
    fn sights(&self, selected: RegionId) -> Vec<StoreSight> {
        let sights_in = |region| {
            let sight = move |id| (id, self.is_running(id), self.status(id, region));
            self.stores().into_iter().map(sight)
        };
        let others = self.used_regions().into_iter().filter(|region| *region != selected);
        let peers = others.flat_map(sights_in).filter(|(.., status)| status.is_some());
        sights_in(selected).chain(peers).collect()
    }

    /// Returns the regions that have the keys of requests, the most recently used first. Any others
    /// follow if the test has created them by splits.
    fn used_regions(&self) -> Vec<RegionId> {
        // Asking the directory would be an event of the simulation, and may need a leader.
        let data = self.stores().into_iter().filter_map(|store| self.last_data(store));
        let mut last_uses = BTreeMap::<RegionId, Option<Time>>::new();
        for state in data.flat_map(|data| data.read(|data| data.regions())) {
            let uses = self.used_keys.iter().filter(|(key, _)| state.region.contains(key));
            let last = last_uses.entry(state.region.id).or_default();
            *last = uses.map(|(_, at)| *at).max().max(*last);
        }

        let has_split = self.had_split || self.has_split();
        let mut regions = Vec::from_iter(last_uses.keys().copied());
        regions.retain(|region| has_split || last_uses[region].is_some());
        regions.sort_by_key(|region| Reverse(last_uses[region]));
        regions
    }

    /// Adds a step that has just been taken to the journal.
    fn remember(&mut self, step: impl Fn(&mut SimCluster) + 'static) {
        if let Some((journal, sim)) = self.journal.as_mut().zip(self.back.sim_mut()) {
            journal.push(sim.run_hash(), step);
        }
    }

    /// Takes a step in the simulation, if there is a journal.
    fn act(&mut self, step: impl Fn(&mut SimCluster) + 'static) {
        self.back.sim_mut().into_iter().for_each(&step);
        self.remember(step);
    }

    fn record(
        &mut self,
        to: StoreId,
        region: RegionId,
        request: &Request,
        callback: KvCallback,
    ) -> KvCallback {
        self.requests += 1;
        let now = self.now();
        self.used_keys.extend(request.ops.iter().filter_map(Op::key).map(|key| (key.clone(), now)));
        match &self.history {
            Some(history) => history.record(to, region, request, callback),
            None => callback,
        }
    }
}

impl ClusterBackend for Recorded {
    fn submit(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback) {
        let callback = self.record(to, region, &request, callback);
        self.back.submit(to, region, request.clone(), callback);
        self.remember(move |sim| sim.submit(to, region, request.clone(), KvCallback::new(drop)));
    }

    fn route(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback) {
        let callback = self.record(to, region, &request, callback);
        self.back.route(to, region, request.clone(), callback);
        self.remember(move |sim| sim.route(to, region, request.clone(), KvCallback::new(drop)));
    }

    fn with_service(&mut self, store: StoreId, call: &mut dyn FnMut(&KvService)) -> bool {
        let has_service = self.back.with_service(store, call);
        // `call` can't be kept. If it has only looked, this has the same effect.
        self.remember(move |sim| _ = sim.with_service(store, &mut |_| ()));
        has_service
    }

    fn sim_mut(&mut self) -> Option<&mut SimCluster> {
        self.may_be_bypassed = true;
        self.back.sim_mut()
    }

    fn advance(&mut self, until: Time) {
        self.back.advance(until);
        if let Some((journal, sim)) = self.journal.as_mut().zip(self.back.sim_mut()) {
            journal.push_event(sim.run_hash(), until);
        }
    }

    fn stop(&mut self, store: StoreId, how: StopMode) {
        assert!(self.known_stores().contains(&store), "there is no store {store} to stop");
        self.had_split |= self.has_split();
        self.back.stop(store, how);
        self.remember(move |sim| sim.stop(store, how));
    }

    fn stop_all(&mut self, how: StopMode) {
        self.had_split |= self.has_split();
        self.back.stop_all(how);
        self.remember(move |sim| sim.stop_all(how));
    }

    fn start(&mut self, store: StoreId) -> bool {
        assert!(self.known_stores().contains(&store), "there is no store {store} to start");
        let is_running = self.back.start(store);
        self.remember(move |sim| _ = sim.start(store));
        is_running
    }

    fn add_store(&mut self, record: &StoreFile, state: &RegionSnapshot) -> bool {
        self.known.insert(record.store);
        let is_running = self.back.add_store(record, state);
        let (record, state) = (record.clone(), state.clone());
        self.remember(move |sim| _ = sim.add_store(&record, &state));
        is_running
    }

    fn transfer(&mut self, region: RegionId, to: StoreId) {
        self.back.transfer(region, to);
        self.remember(move |sim| sim.transfer(region, to));
    }

    fn add_filter(&mut self, filter: Arc<dyn MessageFilter>) {
        self.delays_packets |= filter.delays_packets();
        match self.journal {
            Some(_) => self.act(journal::add_filter(filter)),
            None => {
                self.back.add_filter(Arc::clone(&filter));
                self.back
                    .sim_mut()
                    .inspect(|sim| journal::record_filter(sim.world(), &filter.describe()));
            }
        }
    }

    fn clear_filters(&mut self) {
        self.delays_packets = false;
        match self.journal {
            Some(_) => self.act(journal::clear_filters),
            None => {
                self.back.clear_filters();
                self.back.sim_mut().inspect(|sim| journal::record_no_filters(sim.world()));
            }
        }
    }

    fn failure(&self) -> Option<String> {
        self.back.failure().inspect(|_| self.is_failure_seen.set(true))
    }

    forward!(fn stores(&self) -> Vec<StoreId>);
    forward!(fn now(&self) -> Time);
    forward!(fn is_running(&self, store: StoreId) -> bool);
    forward!(fn invite(&self, store: StoreId, new: StoreId, start: u64) -> Option<StoreFile>);
    forward!(fn region_state(&self, store: StoreId) -> Option<RegionSnapshot>);
    forward!(fn status(&self, store: StoreId, region: RegionId) -> Option<RegionStatus>);
    forward!(fn counters(&self, store: StoreId) -> Option<Counters>);
    forward!(fn log(&self, store: StoreId) -> Option<LogSight>);
    forward!(fn disk(&self, store: StoreId) -> Result<Arc<dyn Disk>, String>);
    forward!(fn peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Option<Bytes>);
    forward!(fn state(&self, store: StoreId, region: RegionId) -> Option<(Index, u64)>);
    forward!(fn last_data(&self, store: StoreId) -> Option<MemReader>);
    forward!(fn obstacles(&self) -> Vec<String>);
    forward!(fn describe(&self) -> String);
}
