//! Simulated stores that replicate a [`State`](raftstore::State), for scenarios and trials.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::state::{StateService, StateView};
use raftstore::store::RegionStatus;
use raftstore::{RegionId, StoreId};

use super::TestedState;
use super::answers::{StateEvent, judge, last};
use super::clients::{StateClients, StateRequest};
use super::compared::Compared;
use super::ordered::{NOTICES, Notice, Ordered};
use crate::cluster::journal::{self, Journal, PendingPage, Simulation};
use crate::cluster::report::{Failure, LAST_EVENTS, report};
use crate::cluster::{StopMode, Ticket};
use crate::filter::MessageFilter;
use crate::record::Recorder;
use crate::sim::{SimFailure, SimOptions, SimWorld, Time};

/// For the linearizability checker.
const STEPS_MAX: u64 = 200_000;

pub(crate) type StateWorld<S> = SimWorld<Compared<Ordered<S>>>;

type Services<S> = Arc<Mutex<BTreeMap<StoreId, Weak<StateService<S>>>>>;

/// Its methods are named after those of [`ClusterBackend`](crate::cluster::ClusterBackend).
pub(crate) struct StateStores<S: TestedState> {
    world: StateWorld<S>,
    compared: Compared<Ordered<S>>,
    services: Services<Ordered<S>>,
    pub(super) clients: StateClients<S>,
    journal: Journal<StateStores<S>>,
    failure: Option<String>,
    /// Whether each save is loaded at once, rather than only by a restart or a snapshot.
    pub(crate) loads_saves: bool,
}

impl<S: TestedState> StateStores<S> {
    /// Starts stores that retry a request for at most `timeout`.
    pub(crate) fn new(options: SimOptions, timeout: Duration) -> Result<Self, SimFailure> {
        // A run that has panicked may have left some.
        NOTICES.take();
        let (compared, services) = (Compared::new(), Services::default());
        let clients = StateClients::new(options.recorder.clone());
        let mut world = SimWorld::new(options, compared.clone())?;

        let running = Arc::clone(&services);
        world.serve_with(move |host, machine, _| {
            let store = host.store();
            let service = StateService::new(host, &machine.origin(), timeout);
            running.lock().insert(store, Arc::downgrade(&service));
            service
        });

        let journal = Journal::new(move |options| StateStores::new(options, timeout));
        Ok(StateStores {
            world,
            compared,
            services,
            clients,
            journal,
            failure: None,
            loads_saves: false,
        })
    }

    // ---- Looking ----

    pub(crate) fn world(&self) -> &StateWorld<S> {
        &self.world
    }

    pub(crate) fn known_stores(&self) -> BTreeSet<StoreId> {
        self.world.stores().into_iter().collect()
    }

    pub(crate) fn status(&self, store: StoreId, region: RegionId) -> Option<RegionStatus> {
        self.world.status(store, region)
    }

    pub(crate) fn view(&self, store: StoreId) -> Option<&StateView<Ordered<S>>> {
        Some(self.world.machine(store)?.view())
    }

    /// Returns how many futures haven't resolved.
    pub(crate) fn pending(&self) -> usize {
        self.clients.pending()
    }

    pub(crate) fn requests(&self) -> u64 {
        self.clients.requests()
    }

    pub(crate) fn next_event_at(&self) -> Option<Time> {
        self.world.next_event_at()
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.clone()
    }

    /// Checks that all answers are linearizable, and returns how many there are.
    pub(crate) fn check_history(&self) -> Result<u64, String> {
        let history = &self.clients.history;
        judge::<S>(history, &self.compared.latest().order, STEPS_MAX)?;

        let notes = history.calls().iter().filter(|call| matches!(call.op, StateEvent::Fault(_)));
        Ok(history.tally().answered - notes.count() as u64)
    }

    /// Returns a check that applies all commands again, and expects the same state and answers.
    pub(crate) fn replay(&self) -> impl Fn() -> bool + use<S> {
        let (history, latest) = (self.clients.history.clone(), self.compared.latest());
        move || super::ordered::replay::<S>(&history, &latest.order).as_ref() == Some(&latest.state)
    }

    /// Returns the last commands and notes, one per line.
    pub(crate) fn last_events(&self) -> String {
        format!("{LAST_EVENTS}\n{}", last(&self.clients.history))
    }

    /// Returns the report of a failed test, and its page.
    pub(crate) fn explain(
        &self,
        failure: Failure<'_>,
        region: RegionId,
    ) -> (String, PendingPage<'_>) {
        let sight = |id| (id, self.world.is_running(id), self.status(id, region));
        let stores: Vec<_> = self.world.stores().into_iter().map(sight).collect();
        let (run, page) = self.journal.conclude(&self.world, failure);
        (report(failure, &stores, self.world.obstacles(), &run), page)
    }

    // ---- Doing ----

    pub(crate) fn advance(&mut self, until: Time) {
        self.next_event(until);
        self.journal.push_event(self.run_hash(), until);
    }

    pub(crate) fn ask(&mut self, to: StoreId, request: StateRequest) -> Ticket {
        self.act(move |stores| {
            let service = stores.services.lock().get(&to).and_then(Weak::upgrade);
            let service = service.filter(|_| stores.world.is_running(to));
            let mut ticket = Ticket(0);
            stores.world.record_answers();
            let asked = stores
                .world
                .call(to, || ticket = stores.clients.ask(to, service.as_deref(), &request));
            stores.keep(asked);
            ticket
        })
    }

    pub(crate) fn stop(&mut self, store: StoreId, how: StopMode) {
        self.act(move |stores| stores.world.crash_host(store, how.crash()));
    }

    /// Starts a store on a disk that works, and returns whether it's running.
    pub(crate) fn start(&mut self, store: StoreId) -> bool {
        self.act(move |stores| {
            stores.world.heal_disk(store);
            let started = stores.world.start(store);
            stores.keep(started).unwrap_or(false)
        })
    }

    pub(crate) fn transfer(&mut self, region: RegionId, to: StoreId) {
        self.act(move |stores| {
            let transferred = stores.world.transfer(region, to);
            stores.keep(transferred);
        });
    }

    pub(crate) fn add_filter(&mut self, filter: Arc<dyn MessageFilter>) {
        self.act(journal::add_filter(filter));
    }

    pub(crate) fn clear_filters(&mut self) {
        self.act(journal::clear_filters);
    }

    /// Injects any other fault, and notes it.
    pub(crate) fn inject(&mut self, what: String, fault: impl Fn(&mut StateWorld<S>) + 'static) {
        self.note(what.clone());
        self.act(move |stores| {
            fault(&mut stores.world);
            stores.world.record_network(&what);
            stores.world.mark_fault();
        });
    }

    /// Adds a line to [`StateStores::last_events`].
    pub(crate) fn note(&mut self, what: String) {
        // This moves the positions of later commands, which are part of their bytes.
        self.act(move |stores| {
            let call = stores.clients.history.invoke(0, StateEvent::Fault(what.clone()));
            stores.clients.history.answer(call, None);
        });
    }

    /// Takes a step, and adds it to the journal.
    fn act<T>(&mut self, step: impl Fn(&mut Self) -> T + 'static) -> T {
        let step = move |stores: &mut Self| {
            let result = step(stores);
            stores.poll();
            result
        };
        let result = step(self);
        self.journal.push(self.run_hash(), move |stores| _ = step(stores));
        result
    }

    fn poll(&mut self) {
        for notice in NOTICES.take() {
            match notice {
                // This is the cause of whatever else has failed in this step.
                Notice::Failed(why) => self.failure = Some(why),
                Notice::Saved { commands, bytes } if self.loads_saves && self.failure.is_none() => {
                    self.failure = self.compared.check_save(commands, &bytes).err();
                }
                Notice::Saved { .. } => {}
            }
        }

        if let Err(why) = self.clients.poll() {
            self.failure.get_or_insert(why);
        }
        self.world.record_answers();
    }

    fn keep<T>(&mut self, result: Result<T, SimFailure>) -> Option<T> {
        if let Err(why) = &result {
            let what = match (self.compared.difference(), why.store) {
                (Some(difference), Some(store)) => {
                    format!("{difference}\n(found on store {store})")
                }
                (difference, _) => difference.unwrap_or_else(|| why.to_string()),
            };
            self.failure.get_or_insert(what);
        }
        result.ok()
    }
}

impl<S: TestedState> Simulation for StateStores<S> {
    type Subject = Compared<Ordered<S>>;

    fn simulated_world(&mut self) -> &mut StateWorld<S> {
        &mut self.world
    }

    fn next_event(&mut self, until: Time) {
        if self.failure.is_none() {
            let advanced = self.world.advance(until);
            self.keep(advanced);
            self.poll();
        }
    }

    fn record_from_now(&mut self, recorder: &Recorder) {
        self.clients.recorder = Some(recorder.clone());
        self.world.record_from_now(recorder);
    }

    /// The trace lacks the answers, and those of a faulty state may differ in each run.
    fn run_hash(&self) -> u64 {
        self.world.trace().hash() ^ self.clients.answers.finish()
    }
}
