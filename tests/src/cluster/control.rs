//! The faults and waits that a [`Cluster`] and a [`Scenario`] have in common.

use std::sync::Arc;

use raft::RoleKind;
use raftstore::store::RegionStatus;
use raftstore::{RegionId, StoreId};

use super::report::Failure;
use super::{Cluster, ClusterBackend, Scenario, StopMode, TestedState};
use crate::filter::{Affected, Counted, Isolation, MessageFilter, Partition, name_stores};
use crate::time::{Time, ms};

/// Timeouts for tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    pub request: Time,
    /// For anything that should happen eventually.
    pub must: Time,
    /// The interval at which to check a condition. A simulation also checks it after each event,
    /// unless the last check has sent a request.
    pub poll: Time,
}

impl Default for Patience {
    /// One second per request (an election takes about 0.2 s), and 20 seconds for everything else.
    fn default() -> Patience {
        Patience { request: ms(1000), must: ms(20_000), poll: ms(2) }
    }
}

/// Gives the same methods to both types. With a trait, each test would have to import it, and
/// the methods of `Cluster` would move away from where programs expect them.
macro_rules! impl_for_both {
    ($(#[$subject:meta])* impl { $($methods:tt)* }) => {
        $(#[$subject])*
        impl Cluster { $($methods)* }

        $(#[$subject])*
        impl<S: TestedState> Scenario<S> { $($methods)* }
    };
}

impl_for_both! {
/// # Faults
impl {
    /// Kills a store's process.
    #[doc(alias = "StopServer")]
    #[track_caller]
    pub fn stop_server(&mut self, store: StoreId) {
        self.check_store(store);
        self.back.stop(store, StopMode::Kill);
    }

    /// Cuts a store's power, so unsynced data may be lost, even if it was killed before. On real
    /// files, this is only a kill.
    #[track_caller]
    pub fn crash_server(&mut self, store: StoreId) {
        self.check_store(store);
        self.back.stop(store, StopMode::PowerLoss);
    }

    /// Starts a store from its disk, unless it is running.
    #[doc(alias = "StartServer")]
    #[track_caller]
    pub fn start_server(&mut self, store: StoreId) {
        self.check_store(store);
        let started = self.back.start(store);
        self.check();
        // The cluster may no longer have this store.
        assert!(started || !self.stores().contains(&store), "store {store} does not start");
    }

    /// Cuts the connections between two groups of stores, in addition to earlier faults. A store
    /// that is in neither group, e.g. because it joins later, reaches both.
    ///
    /// No store may be in both groups. One may only be empty if the other has all stores, as can
    /// happen when a test divides them at random.
    #[track_caller]
    pub fn partition(&mut self, one: &[StoreId], other: &[StoreId]) {
        self.add_filter(Partition { one: one.to_vec(), other: other.to_vec() });

        if let Some(store) = one.iter().find(|store| other.contains(store)) {
            panic!("store {store} is on both sides of the partition");
        }
        let is_named = |store: &StoreId| one.contains(store) || other.contains(store);
        let cuts_nothing = one.is_empty() || other.is_empty();
        assert!(
            !cuts_nothing || self.stores().iter().all(is_named),
            "one side of the partition is empty. To cut a store off from all others, use `isolate`"
        );
    }

    /// Cuts `store` off from all others, including those that join later.
    #[track_caller]
    pub fn isolate(&mut self, store: StoreId) {
        let others: Vec<StoreId> = self.stores().into_iter().filter(|&id| id != store).collect();
        self.add_filter(Isolation { store, others });
    }

    /// Adds a [filter](crate::filter) for the messages between stores.
    #[doc(alias = "AddFilter")]
    #[track_caller]
    pub fn add_filter(&mut self, filter: impl MessageFilter + 'static) {
        self.check_filter(&filter);
        self.back.add_filter(Arc::new(filter));
    }

    /// Like [`Self::add_filter`], and returns a count of the messages that the filter affects.
    #[must_use = "without a look at the count, use `add_filter`"]
    #[track_caller]
    pub fn add_counted_filter(&mut self, filter: impl MessageFilter + 'static) -> Affected {
        let counted = Counted::new(filter);
        let affected = counted.affected.clone();
        self.add_filter(counted);
        affected
    }

    /// Removes all partitions and other filters. Stores that are down stay down, and delayed
    /// messages keep their delay.
    #[doc(alias = "ClearFilters")]
    pub fn heal(&mut self) {
        self.back.clear_filters();
    }
}
}

/// # Slow disks
impl Cluster {
    /// From now on, each sync of a store takes this much longer. A `delay` of 0 ends that, but
    /// [`Self::heal`] doesn't. Only for a simulation.
    #[track_caller]
    pub fn slow_disk(&mut self, store: StoreId, delay: Time) {
        self.check_store(store);
        assert!(self.back.is_simulated(), "only a simulated disk can be slowed down");
        self.back.slow_disk(store, delay);
    }
}

impl_for_both! {
/// # Stores and leaders
impl {
    /// Returns all stores but one, whether they are running or not.
    #[track_caller]
    pub fn others(&self, store: StoreId) -> Vec<StoreId> {
        assert!(self.stores().contains(&store), "there is no store {store}");
        self.stores().into_iter().filter(|&id| id != store).collect()
    }

    /// Returns a store's role, term and indexes, or `None` if it is down or doesn't exist.
    pub fn status(&self, store: StoreId) -> Option<RegionStatus> {
        self.back.status(store, self.region())
    }

    /// Waits until a majority of the voters agrees on a leader. Right after a partition, that is
    /// still the old one, so use [`Self::wait_leader_among`] to wait for its successor.
    #[track_caller]
    pub fn wait_leader(&mut self) -> StoreId {
        self.wait_for("a leader", |cluster| cluster.agreed_leader(cluster.region()))
    }

    fn agreed_leader(&self, region: RegionId) -> Option<StoreId> {
        let leader = self.latest_leader(region)?;
        let led = self.back.status(leader, region)?;
        let statuses = led.region.voters().filter_map(|id| self.back.status(id, region));
        let follow = statuses.filter(|s| s.term == led.term && s.leader == Some(leader)).count();
        (follow * 2 > led.region.voters().count()).then_some(leader)
    }

    /// Waits until one of these stores is the leader.
    #[track_caller]
    pub fn wait_leader_among(&mut self, stores: &[StoreId]) -> StoreId {
        for store in stores {
            self.check_store(*store);
        }
        self.wait_for(&format!("a leader among {}", name_stores(stores)), |cluster| {
            cluster.latest_leader(cluster.region()).filter(|leader| stores.contains(leader))
        })
    }

    /// Transfers leadership to `to`, and waits until it leads. [`ClusterBackend::transfer`] only asks.
    #[doc(alias = "TransferLeader")]
    #[track_caller]
    pub fn transfer_leader(&mut self, to: StoreId) {
        self.check_store(to);
        let (region, mut asked) = (self.region(), None);
        self.wait_for(&format!("store {to} to lead"), |cluster| {
            if cluster.latest_leader(region) == Some(to) {
                return Some(());
            }
            // A transfer can fail, so try again.
            if asked.is_none_or(|at| cluster.now() >= at + ms(300)) {
                asked = Some(cluster.now());
                cluster.back.transfer(region, to);
            }
            None
        });
    }

    /// Waits until a store has applied everything that is committed now. That covers all of its
    /// regions, unless the test has selected one.
    #[track_caller]
    pub fn barrier_on(&mut self, store: StoreId) {
        self.check_store(store);
        let mut covered = Vec::new();
        loop {
            // A split that was applied meanwhile brings new regions.
            let all = self.wait_for("a store that knows the regions", |it| it.regions_on(store));
            let Some(region) = all.into_iter().find(|id| !covered.contains(id)) else { return };
            covered.push(region);

            // Meanwhile, the region may merge or move away.
            let is_gone = |it: &mut Self| it.regions_on(store).is_some_and(|all| !all.contains(&region));
            let leader = self.wait_for(&format!("a leader of region {region}"), |it| {
                let leader = it.agreed_leader(region);
                (leader.is_some() || is_gone(it)).then_some(leader)
            });
            let Some(leader) = leader else { continue };

            // A new leader only knows what is committed once an entry of its own is.
            let last = self.back.status(leader, region).map_or(0, |status| status.last);
            let knows = |it: &mut Self| it.back.status(leader, region).filter(|s| s.commit >= last);
            self.wait_at_most(self.patience.request, knows);

            let commit = self.commit_index(leader, region);
            self.wait_for(&format!("store {store} to apply entry {commit} of region {region}"), |it| {
                let has_it = it.back.status(store, region).is_some_and(|s| s.applied >= commit);
                (has_it || is_gone(it)).then_some(())
            });
        }
    }

    /// Of the stores that believe they lead, returns the one with the highest term.
    pub(super) fn latest_leader(&self, region: RegionId) -> Option<StoreId> {
        let led = |id: StoreId| {
            let status = self.back.status(id, region)?;
            (status.role == RoleKind::Leader).then_some((status.term, id))
        };
        self.stores().into_iter().filter_map(led).max().map(|(_, id)| id)
    }
}
}

impl_for_both! {
/// # Time
///
/// Times are in microseconds, so write `ms(100)`. Simulated time only passes in calls that wait.
impl {
    /// Lets time pass.
    #[doc(alias = "SleepMS")]
    #[track_caller]
    pub fn run_for(&mut self, time: Time) {
        self.run_until(self.now().saturating_add(time));
    }

    /// Waits until `look` returns a value, but panics if that takes too long. `what` completes the
    /// words "waiting for" in the report.
    #[track_caller]
    pub fn wait_for<T>(&mut self, what: &str, look: impl FnMut(&mut Self) -> Option<T>) -> T {
        let since = self.now();
        match self.wait_at_most(self.patience.must, look) {
            Some(found) => found,
            None => self.give_up(what, since, ""),
        }
    }

    /// Waits until `look` returns a value, or returns `None` if that takes too long.
    #[track_caller]
    pub fn wait_at_most<T>(
        &mut self,
        time: Time,
        mut look: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<T> {
        let deadline = self.now().saturating_add(time);
        loop {
            let requests = self.back.requests();
            if let Some(found) = look(self) {
                return Some(found);
            }
            if self.now() >= deadline {
                return None;
            }

            // A `look` that retries a refused request would otherwise do so after every event.
            let next = self.back.next_event_at().filter(|_| self.back.requests() == requests);
            let (now, next) = (self.now(), next.unwrap_or(Time::MAX));
            let latest = deadline.min(now + self.patience.poll.max(1));
            // Time must pass even if `look` causes events.
            self.run_until(next.max(now + 1).min(latest));
            // Several events may be due at that time.
            while let Some(due) = self.back.next_event_at().filter(|due| *due <= self.now()) {
                self.back.advance(due);
                self.check();
            }
        }
    }

    /// Changes how long the methods wait before they fail.
    pub fn set_patience(&mut self, patience: Patience) {
        self.patience = patience;
    }

    #[track_caller]
    fn run_until(&mut self, until: Time) {
        while self.now() < until {
            self.back.advance(until);
            self.check();
        }
    }
}
}

impl_for_both! {
impl {
    /// Fails the test if the stores have violated an invariant.
    #[track_caller]
    pub(super) fn check(&mut self) {
        if let Some(what) = self.back.failure() {
            self.fail(Failure::new(&what));
        }
    }

    /// Fails the test if it names a store that the cluster has never had.
    #[track_caller]
    pub(super) fn check_store(&mut self, store: StoreId) {
        if !self.back.known_stores().contains(&store) {
            let stores = name_stores(&self.stores());
            self.fail(Failure::new(&format!("there is no store {store}; the cluster has {stores}")));
        }
    }

    /// Fails the test after a wait that began at `since`. `why` is empty or starts with a stop.
    #[track_caller]
    pub(super) fn give_up(&mut self, awaited: &str, since: Time, why: &str) -> ! {
        self.give_up_in(self.region(), awaited, since, why)
    }

    /// Like [`Self::give_up`], with the peers of this region in the report.
    #[track_caller]
    pub(super) fn give_up_in(&mut self, region: RegionId, awaited: &str, since: Time, why: &str) -> ! {
        let what = format!("waiting for {awaited}: not within {} ms{why}", self.patience.must / 1000);
        self.fail_in(region, Failure { what: &what, waited_since: Some(since) })
    }

    #[track_caller]
    pub(super) fn fail(&mut self, failure: Failure<'_>) -> ! {
        self.fail_in(self.region(), failure)
    }

    #[track_caller]
    fn fail_in(&mut self, region: RegionId, failure: Failure<'_>) -> ! {
        self.is_explained = true;
        let (report, _page) = self.back.explain(failure, region);
        panic!("{report}")
    }

    /// Explains a panic of the test itself, or else fails it with the result of `judge`.
    pub(super) fn end(&mut self, judge: impl FnOnce(&mut Self) -> Result<(), String>) {
        if std::thread::panicking() {
            if !self.is_explained {
                let (report, _page) = self.back.explain(Failure::new(""), self.region());
                eprintln!("{report}");
            }
        } else if let Err(why) = judge(self) {
            let what = format!("at the end of the test at {}: {why}", self.created_at);
            self.fail(Failure::new(&what));
        }
    }
}
}
