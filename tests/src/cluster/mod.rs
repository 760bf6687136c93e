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

mod backends;
mod by_region;
mod control;
mod history;
mod keys;
pub mod members;
pub(crate) mod recording;
mod requests;
mod services;
pub mod sim;
pub mod threads;
mod witness;

use std::fmt;
use std::ops::{Deref, DerefMut};

pub use backends::{ClusterBackend, LogSight, StopMode};
pub use by_region::Snap;
pub use control::Patience;
use crossbeam::channel::{Receiver, Sender, unbounded};
use kv_db::service::KvService;
use kv_db::{Answer, KvCallback, Op, Request};
use raftstore::{RegionId, StoreId};
pub use requests::{ClusterLink, Ticket};
pub use sim::SimCluster;
pub use threads::ThreadCluster;

use self::history::Recorded;
pub use crate::sim::regions::{create_missing, key, regions};
use crate::sim::{SimOptions, Time, ms};

#[doc(hidden)]
pub use crate::compat::cluster::*;

/// How long a store looks for a leader, or waits for its reply. This allows for a few elections.
const ROUTE_TIMEOUT: Time = ms(500);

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
