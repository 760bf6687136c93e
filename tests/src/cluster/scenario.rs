//! Puts a program's own [`State`] through a script of commands, faults and waits.

mod answers;
mod clients;
mod compared;
mod ordered;
mod stores;
#[cfg(test)]
pub(crate) mod sum;

use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use raft::Index;
use raftstore::{RegionId, ReplicaError, State, StoreId};

pub(crate) use self::clients::StateRequest;
use self::clients::{Outcome, Reply};
pub(crate) use self::stores::{StateStores, StateWorld};
use super::recording::text;
use super::report::Failure;
use super::{Patience, Ticket, check_count};
use crate::filter::MessageFilter;
use crate::sim::{SimOptions, Time};

/// How long a store retries a request, like a [`Replica`](raftstore::Replica).
const TIMEOUT: Duration = Duration::from_secs(10);

const ONE_REGION: &str = "a `State` has only the first region";

/// Why states or answers probably differ.
const HINT: &str = "`apply` may depend on the order of a hash map, a clock or a random number";

/// A [`State`] that can be compared and printed, as can its answers. Deriving the traits is enough.
pub trait TestedState: State<Answer: Clone + PartialEq + Debug> + PartialEq + Debug {}

impl<S: State<Answer: Clone + PartialEq + Debug> + PartialEq + Debug> TestedState for S {}

/// A simulated cluster that replicates your own [`State`], with the [faults](#faults) and
/// [waits](#time) of a [`Cluster`](super::Cluster). See the
/// [manual](crate#testing-a-state) for a whole test.
///
/// Whatever the test asserts, it fails as soon as two stores have different states after the same
/// entry, or a read is stale. When the scenario is dropped, its answers must be linearizable.
///
/// A copy of the state after every entry is kept, so this is for hundreds of commands, not millions.
pub struct Scenario<S: TestedState> {
    pub(super) back: StateStores<S>,
    pub(super) patience: Patience,
    pub(super) created_at: &'static Location<'static>,
    /// The message of a panic has had the report.
    pub(super) is_explained: bool,
}

/// # Starting
impl<S: TestedState> Scenario<S> {
    /// Starts 1 to 7 stores, with the ids 1, 2, 3 and so on. The same seed always results in the
    /// same run.
    #[track_caller]
    pub fn new(stores: u64, seed: u64) -> Scenario<S> {
        Scenario::with_options(Scenario::<S>::options(stores, seed))
    }

    /// Returns the options of [`Scenario::new`]. The log keeps about ten entries, so that restarts
    /// and lagging stores soon depend on `save` and `load`.
    pub fn options(stores: u64, seed: u64) -> SimOptions {
        let options = SimOptions::new(stores, seed);
        SimOptions { state_every: 1, compact_entries: 10, log_gc_count_limit: 10, ..options }
    }

    /// Like [`Scenario::new`], with other timeouts, log limits, disks or networks.
    #[track_caller]
    pub fn with_options(options: SimOptions) -> Scenario<S> {
        check_count(options.stores);
        assert_eq!(options.regions, 1, "{ONE_REGION}");

        let (patience, created_at) = (Patience::default(), Location::caller());
        match StateStores::new(options, TIMEOUT) {
            Ok(back) => Scenario { back, patience, created_at, is_explained: false },
            Err(why) => panic!("the cluster does not start: {why}"),
        }
    }

    /// Returns all stores, whether they are running or not.
    pub fn stores(&self) -> Vec<StoreId> {
        self.back.world().stores()
    }

    /// Returns the simulated time since the start.
    pub fn now(&self) -> Time {
        self.back.world().now()
    }

    pub(super) fn region(&self) -> RegionId {
        RegionId::FIRST
    }

    pub(super) fn regions_on(&self, _: StoreId) -> Option<Vec<RegionId>> {
        Some(vec![RegionId::FIRST])
    }

    pub(super) fn commit_index(&self, leader: StoreId, _: RegionId) -> Index {
        self.status(leader).map_or(0, |status| status.commit)
    }

    #[track_caller]
    pub(super) fn check_filter(&mut self, filter: &dyn MessageFilter) {
        for store in filter.named_stores() {
            self.check_store(store);
        }
        assert_eq!(
            filter.named_region().unwrap_or(RegionId::FIRST),
            RegionId::FIRST,
            "{ONE_REGION}"
        );
    }
}

/// # Commands and reads
impl<S: TestedState> Scenario<S> {
    /// Waits for a leader that has a majority, and executes a command there. If its outcome is
    /// unknown, the test fails, because a retry could execute it twice.
    #[track_caller]
    pub fn must_propose(&mut self, command: impl AsRef<[u8]>) -> S::Answer {
        let what = format!("`{}`", text(command.as_ref()));
        let (leader, _) =
            self.read_on_leader(&format!("a leader with a majority, to propose {what}"));
        match self.propose(leader, command) {
            Ok(answer) => answer,
            Err(why) => {
                self.fail(Failure::new(&format!("{what} has failed on store {leader}: {why}")))
            }
        }
    }

    /// Waits for a leader that has a majority, and reads its state linearizably.
    #[track_caller]
    pub fn must_read<T>(&mut self, look: impl FnOnce(&S) -> T) -> T {
        look(&self.read_on_leader("a leader with a majority, to read").1)
    }

    /// Like [`Replica::propose`](raftstore::Replica::propose) on this store: it forwards the
    /// command, and retries it for ten seconds as long as it certainly had no effect.
    #[track_caller]
    pub fn propose(
        &mut self,
        store: StoreId,
        command: impl AsRef<[u8]>,
    ) -> Result<S::Answer, ReplicaError> {
        let what = format!("the result of `{}` on store {store}", text(command.as_ref()));
        let ticket = self.submit(store, command);
        self.wait_for(&what, |scenario| scenario.result(ticket))
    }

    /// Like [`Replica::read`](raftstore::Replica::read) on this store.
    #[track_caller]
    pub fn read<T>(
        &mut self,
        store: StoreId,
        look: impl FnOnce(&S) -> T,
    ) -> Result<T, ReplicaError> {
        self.check_store(store);
        let ticket = self.back.ask(store, StateRequest::Read);
        let state = self.wait_for(&format!("a read on store {store}"), |it| it.state_read(ticket));
        state.map(|state| look(&state))
    }

    /// Like [`Scenario::propose`], but doesn't wait, so that a fault can hit the command in flight.
    #[track_caller]
    pub fn submit(&mut self, store: StoreId, command: impl AsRef<[u8]>) -> Ticket {
        self.check_store(store);
        let ticket = self.back.ask(store, StateRequest::Command(command.as_ref().to_vec()));
        self.check();
        ticket
    }

    /// Returns the result of [`Scenario::submit`], or `None` if there is none yet.
    pub fn result(&self, ticket: Ticket) -> Option<Result<S::Answer, ReplicaError>> {
        match self.outcome(ticket)? {
            Ok(Reply::Answer(answer)) => Some(Ok(answer.clone())),
            Ok(Reply::State(_)) => None,
            Err(why) => Some(Err(why.clone())),
        }
    }

    fn state_read(&self, ticket: Ticket) -> Option<Result<S, ReplicaError>> {
        match self.outcome(ticket)? {
            Ok(Reply::State(seen)) => Some(Ok(seen.state.clone())),
            Ok(Reply::Answer(_)) => None,
            Err(why) => Some(Err(why.clone())),
        }
    }

    fn outcome(&self, ticket: Ticket) -> Option<&Outcome<S>> {
        self.back.clients.outcomes.get(&ticket)
    }

    /// Waits until a leader has answered a read, which proves that it has a majority.
    #[track_caller]
    fn read_on_leader(&mut self, what: &str) -> (StoreId, S) {
        let mut asked: Option<(StoreId, Ticket)> = None;
        self.wait_for(what, |scenario| {
            let leader = scenario.latest_leader(RegionId::FIRST)?;
            let own = asked.filter(|(store, _)| *store == leader);
            match own.map(|(_, ticket)| scenario.state_read(ticket)) {
                Some(Some(Ok(state))) => return Some((leader, state)),
                Some(None) => {}
                _ => asked = Some((leader, scenario.back.ask(leader, StateRequest::Read))),
            }
            None
        })
    }
}

/// # The states of single stores
impl<S: TestedState> Scenario<S> {
    /// Returns what a store has applied so far, which may be outdated. It must be running.
    #[track_caller]
    pub fn state_on(&self, store: StoreId) -> &S {
        match self.back.view(store) {
            Some(view) => &view.state.state,
            None if self.stores().contains(&store) => {
                panic!("store {store} is down, so it has no state")
            }
            None => panic!("there is no store {store}"),
        }
    }

    /// Waits until all running stores have applied the leader's whole log, and thus have the same
    /// state.
    #[track_caller]
    pub fn must_agree(&mut self) {
        self.wait_for("all running stores to apply the same entries", |scenario| {
            let last = scenario.status(scenario.latest_leader(RegionId::FIRST)?)?.last;
            let mut views = scenario.stores().into_iter().filter_map(|id| scenario.back.view(id));
            views.all(|view| view.last.index == last).then_some(())
        });
    }
}

impl<S: TestedState> Drop for Scenario<S> {
    fn drop(&mut self) {
        self.end(|scenario| match scenario.back.failure() {
            Some(what) => Err(what),
            None => scenario.back.check_history().map(drop),
        });
    }
}
