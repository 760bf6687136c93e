//! Waits, faults and leaders.

use raft::RoleKind;
use raftstore::{RegionId, StoreId};

use super::{Cluster, ClusterBackend, StopMode};
use crate::filter::{MessageFilter, Partition};
use crate::time::{Time, ms};
use std::sync::Arc;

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

impl Cluster {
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

    pub(super) fn check(&self) {
        if let Some(failure) = self.back.failure() {
            panic!("{failure}");
        }
    }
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

impl Cluster {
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
