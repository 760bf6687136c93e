//! Everything that a store decides outside of Raft and the state machine: where a request goes,
//! whether it is admitted, what time it is, and when to delete expired keys or raise the version.
//!
//! ```text
//! clients ──► router ──► admission, time stamp ──► Host: log, other stores, clocks
//!               ▲                                    │ ▲
//!               └── requests, replies, ticks ────────┤ │ entries, polls
//!                                                    ▼ │
//!                                                 coordinator
//! ```
//!
//! None of it has a thread, a clock or a socket. A [`RunningStore`](crate::store::RunningStore)
//! runs it on a real [`Host`], and the test harness on a simulated one.

mod admin;
pub(crate) mod backup;
pub(crate) mod coordinator;
mod passes;
mod reads;
mod regions;
pub(crate) mod router;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::Term;
use raftstore::forward::{Host, NOTICE_ID, Proposal, Service, TickedService};
use raftstore::store::RegionStatus;
use raftstore::{RegionId, StoreId, Unknown};

pub use self::admin::RegionInfo;
pub use self::reads::Reads;
use self::regions::RegionWork;
use crate::command::Request;
use crate::engine::MemReader;
use crate::machine::KvMachine;
use crate::machine::admission::Admission;
use crate::machine::callback::KvCallback;
use crate::machine::clock::{Clocks, Micros, micros};
use crate::machine::execute::expiry::wall_offset;
use crate::machine::shared::Shared;
use crate::persist::snapshot::RegionSnapshot;
use crate::redis::script::{Interpreter, Program};
use crate::service::coordinator::notice::{Notice, NoticeBody, Reading};
use crate::service::coordinator::{Action, Coordinator, Input, Sight, Task};
use crate::service::router::Router;
pub use crate::service::router::backup::Backup;
use crate::service::router::census::Beat;
use crate::service::router::fences::Fences;
use crate::service::router::leader::{Leader, ListStores};

/// A store warns if its wall clock differs from the cluster's time of day by more than this.
const CLOCK_ERROR_MAX: Micros = 5_000_000;

/// The settings of a [`KvService`], and its access to the state machine.
pub struct ServiceOptions {
    pub reads: Reads,
    /// How long a write waits for a leader, or for its reply.
    pub timeout: Duration,
    /// Writes that add data are refused while `memory_used` returns more than this.
    pub memory_max: u64,
    /// By default, this returns the size of the data.
    pub memory_used: Box<dyn Fn() -> u64 + Send + Sync>,
    /// A store that is silent for this long loses its regions to others.
    pub dead_after: Duration,
    /// By default, all scripts fail. See [`Interpreter::lua`].
    pub interpreter: Interpreter,
    pub(crate) list_stores: ListStores,
    seed: u64,
    reader: MemReader,
    clocks: Arc<Clocks>,
    pub(crate) shared: Arc<Shared>,
}

impl ServiceOptions {
    /// Prepares a state machine for a service. `seed` must be different on each start of the store.
    pub fn new(machine: &mut KvMachine, seed: u64) -> ServiceOptions {
        let data = machine.reader();
        let list_stores = |status: &RegionStatus| {
            status.region.peers.iter().map(|peer| format!("id={}\n", peer.store)).collect()
        };
        ServiceOptions {
            reads: Reads::default(),
            timeout: Duration::from_secs(3),
            memory_max: u64::MAX,
            memory_used: Box::new(move || data.memory().live_bytes),
            dead_after: Duration::from_secs(600),
            interpreter: Interpreter::default(),
            list_stores: Arc::new(list_stores),
            seed,
            reader: machine.reader(),
            clocks: machine.clocks(),
            shared: machine.shared(),
        }
    }
}

impl fmt::Debug for ServiceOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceOptions").field("reads", &self.reads).finish_non_exhaustive()
    }
}

/// The router of a store, and the coordinators of the regions that it leads.
pub struct KvService {
    router: Arc<Router>,
    /// Never locked while proposing or sending, since that may call back.
    coordinators: Mutex<BTreeMap<RegionId, Coordinator>>,
    /// The same goes for this.
    work: Mutex<RegionWork>,
    dead_after: Duration,
    seed: u64,
    is_clock_wrong: AtomicBool,
    this: Weak<KvService>,
}

impl fmt::Debug for KvService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KvService({})", self.host().store())
    }
}

impl KvService {
    #[must_use]
    pub fn new(host: Arc<dyn Host<KvMachine>>, options: ServiceOptions) -> Arc<KvService> {
        let ServiceOptions { reads, timeout, memory_max, memory_used, reader, .. } = options;
        let ServiceOptions { list_stores, seed, clocks, shared, dead_after, interpreter, .. } =
            options;
        let admission = Admission { reader, memory_max, memory_used };
        shared.marks.lock().seed = seed;

        let router = Arc::new_cyclic(|router: &Weak<Router>| {
            let leader = Leader {
                host,
                clocks,
                admission,
                list_stores,
                shared,
                timeout,
                census: Mutex::default(),
                urgent: Mutex::default(),
                proposed: Arc::default(),
                fences: Fences::default(),
                guesses: 0.into(),
                router: router.clone(),
            };
            Router::new(leader, seed, reads, timeout, interpreter)
        });
        router.leader().shared.listen(Arc::downgrade(&router) as Weak<_>);

        Arc::new_cyclic(|this| KvService {
            router,
            coordinators: Mutex::default(),
            work: Mutex::default(),
            dead_after,
            seed,
            is_clock_wrong: AtomicBool::new(false),
            this: this.clone(),
        })
    }

    /// Executes requests in whichever regions have their keys, without blocking. Each is atomic, even
    /// if it spans regions.
    pub fn execute(&self, batch: impl IntoIterator<Item = (Request, KvCallback)>) {
        self.router.execute(batch.into_iter());
    }

    /// Executes scripts atomically, without blocking.
    pub fn run_program(&self, program: Program, callback: KvCallback) {
        self.router.run_program(program, callback);
    }

    /// Executes requests on this store or on the region's leader, without blocking. The store must
    /// have a replica of the region.
    pub fn submit(&self, region: RegionId, batch: impl IntoIterator<Item = (Request, KvCallback)>) {
        let adapt = |(request, callback)| self.router.adapt(Some(region), request, callback);
        self.router.submit(Some(region), batch.into_iter().filter_map(adapt));
    }

    /// Creates a snapshot that includes all writes acknowledged before the call.
    pub fn snapshot(&self, region: RegionId, callback: KvCallback<RegionSnapshot>) {
        self.router.snapshot(region, callback);
    }

    /// Takes a backup: the data of all regions at one moment during the call. If there are several,
    /// they are all locked for that moment, so each needs a leader.
    pub fn backup(&self, callback: KvCallback<Backup>) {
        self.router.backup(callback);
    }

    /// Returns the [time](Request::time) that a write would get now, if this store is the region's
    /// leader and has set its clock.
    #[must_use]
    pub fn stamp(&self, region: RegionId) -> Option<u64> {
        self.router.leader().stamp(&self.host().status(region)?)
    }

    fn host(&self) -> &dyn Host<KvMachine> {
        &*self.router.leader().host
    }

    /// Steps the coordinator of a region, if this store leads it (in `term`, if that is given).
    /// Returns whether it needs the next tick soon.
    fn coordinate(&self, region: RegionId, term: Option<Term>, input: Input) -> bool {
        let mut coordinators = self.coordinators.lock();
        let status = self.host().status(region);
        let Some(status) = status.filter(|status| status.leader == Some(self.host().store()))
        else {
            coordinators.remove(&region);
            return false;
        };
        if term.is_some_and(|term| term != status.term) {
            return false;
        }

        let coordinator = coordinators.entry(region).or_insert(Coordinator::new(status.term));
        if coordinator.term() != status.term {
            *coordinator = Coordinator::new(status.term);
        }

        let Some(sight) = self.sight(region) else { return true };
        let (actions, is_busy) = self.router.leader().clocks.with(region, |clock| {
            (coordinator.step(input, &sight, clock), coordinator.is_busy(clock))
        });
        drop(coordinators);

        actions.into_iter().for_each(|action| self.carry_out(&status, action));
        is_busy
    }

    fn sight(&self, id: RegionId) -> Option<Sight> {
        let Leader { host, clocks, admission, .. } = self.router.leader();

        // The clock is updated after the data, so the data that is read next is at least as new.
        let applied_term = clocks.with(id, |clock| clock.applied.term);
        let (region, offset) = admission.reader.read(|state| {
            let region = state.region(id)?.region;
            let offset = wall_offset(state.content().data(id), &region);
            Some((region, offset))
        })?;
        // The first region has the table of stores, and with it the version of the cluster.
        let next_version = match id {
            RegionId::FIRST => host.next_version(),
            _ => self.cluster_version().filter(|version| *version > region.version),
        };

        let before = micros(host.now());
        let wall = micros(host.wall_time());
        let now = micros(host.now());
        Some(Sight {
            me: host.store(),
            applied_term,
            region,
            offset,
            next_version,
            before,
            now,
            wall,
        })
    }

    /// Returns the version that regions other than the first should have.
    fn cluster_version(&self) -> Option<u32> {
        let has_directory = self.router.leader().shared.has_directory();
        has_directory.then(|| Some(self.host().status(RegionId::FIRST)?.region.version)).flatten()
    }

    fn carry_out(&self, status: &RegionStatus, action: Action) {
        match action {
            Action::Send(to, notice) => self.host().reply(to, NOTICE_ID, notice.encode()),
            Action::Propose(task, body) => {
                let (region, term) = (status.region.id, status.term);
                let service = self.this.clone();
                let callback = KvCallback::new(move |answer| {
                    if let Some(service) = service.upgrade() {
                        service.coordinate(region, Some(term), Input::Done(task, answer));
                    }
                });
                let proposal = Proposal { region, epoch: status.region.epoch, body, callback };
                match task {
                    Task::Offset => self.router.propose_unlocked(proposal),
                    _ => self.host().propose(proposal),
                }
            }
        }
    }

    fn on_notice(&self, from: StoreId, notice: Notice) {
        let Notice { region, term, sent, body } = notice;
        let host = self.host();
        match body {
            NoticeBody::Reading(reading) => {
                self.coordinate(region, Some(term), Input::Reading { from, sent, reading });
            }
            NoticeBody::Poll(_) if host.status(region).is_none() => {}
            NoticeBody::Poll(time) => {
                let (now, wall) = (micros(host.now()), micros(host.wall_time()));
                let reading = self.router.leader().clocks.with(region, |clock| {
                    time.into_iter().for_each(|time| clock.follow(term, time, now));
                    Reading::of(clock, now, wall)
                });
                let reply = Notice { body: NoticeBody::Reading(reading), ..notice };
                host.reply(from, NOTICE_ID, reply.encode());
            }
        }
    }

    /// Logs when this store's wall clock leaves the time of the cluster, and when it's back.
    fn watch_clock(&self) {
        let Some(Sight { me, offset, now, wall, .. }) = self.sight(RegionId::FIRST) else { return };
        let time = self.router.leader().clocks.with(RegionId::FIRST, |clock| clock.time(now));
        let Some(time) = time else { return };

        let error = wall.saturating_sub(time).saturating_add(offset.ms.saturating_mul(1000));
        let is_wrong = error.saturating_abs() > CLOCK_ERROR_MAX;
        match (self.is_clock_wrong.swap(is_wrong, Ordering::Relaxed), is_wrong) {
            (false, true) => log::warn!(
                "the clock of store {me} is {} s {} the cluster's time of day, which follows a majority of the \
                 voters. Check the time service of this machine",
                error.saturating_abs() / 1_000_000,
                if error > 0 { "ahead of" } else { "behind" }
            ),
            (true, false) => log::info!("the clock of store {me} agrees with the cluster again"),
            _ => {}
        }
    }
}

impl Service for KvService {
    fn on_request(&self, from: StoreId, id: u64, body: Bytes) {
        self.router.on_request(from, id, &body);
    }

    fn on_reply(&self, from: StoreId, id: u64, body: Bytes) {
        if id != NOTICE_ID {
            return self.router.on_reply(from, id, &body);
        }
        let heard = match Beat::is_beat(&body) {
            true => Beat::decode(&body).map(|beat| self.on_beat(from, beat)),
            false => Notice::decode(&body).map(|notice| self.on_notice(from, notice)),
        };
        if let Err(why) = heard {
            log::debug!("ignored a notice from store {from}: {why}");
        }
    }

    fn on_lost(&self, store: StoreId) {
        self.router.forwarder.give_up(Unknown::LeaderLost, |to| to == store);
    }
}

impl TickedService for KvService {
    fn tick(&self) -> bool {
        let mut is_busy = false;
        if self.router.leader().shared.has_directory() {
            is_busy = self.tick_regions();
        } else {
            for region in self.host().regions() {
                is_busy |= self.coordinate(region, None, Input::Tick);
            }
            if self.region_bytes() > 0
                && self.stamp(RegionId::FIRST).is_some()
                && self.is_pass_due(self.router.now())
            {
                self.keep_up(RegionId::FIRST);
            }
        }
        self.watch_clock();

        self.router.tick() || is_busy
    }

    fn stop(&self) {
        self.router.stop();
    }
}

#[cfg(test)]
mod tests;
