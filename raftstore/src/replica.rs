//! Replicates a [`State`]. If you're new to this crate, start here.

mod builder;
mod founder;
mod members;
mod note;
mod repair;
mod salvage;
#[cfg(feature = "tcp")]
mod tcp;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use self::builder::LoneStart;
pub use self::builder::ReplicaBuilder;
use crate::disk::{ALLOW_MEMORY_FS, InMemory};
use crate::identity::IdentityError;
use crate::node::{ClusterWatch, NodeError, NodeHandle, NodeStartError, StoreStatus, Ticker};
use crate::region::{RegionId, StoreId};
use crate::state::{
    Caller, Freshness, ReplicaError, ReplicaFuture, State, StateMachine, StateService,
};
use crate::task::block_on;
use crate::transport::local::Network;
use crate::wal::WalError;

/// The pause between two checks whether the members have changed.
const PAUSE: Duration = Duration::from_millis(20);

/// A replica of the state `S`, as run by every store of the cluster.
///
/// [`Replica::open`] creates a cluster together with other stores, [`Replica::create`] creates one
/// alone, and [`Replica::join`] joins an existing one. All later starts call [`Replica::resume`].
/// These four need the default feature `tcp`. They are short forms of [`Replica::builder`].
///
/// All stores must be running to create a cluster, but from then on, a majority is enough. A
/// store that returns with an empty or outdated directory has lost acknowledged data. It therefore
/// stops, [`Replica::wait`] returns the reason, and you can replace it using [`Replica::admit`] and
/// [`Replica::join`]. See [`identity`](crate::identity) for details.
///
/// **Never start a store from an old copy of its directory.** That is only detected if it reaches a
/// store that has seen its newer data. Otherwise, it may form a majority that lacks acknowledged
/// commands. Replace the store, or restore all stores from a backup.
///
/// [The front page](crate) has an example.
pub struct Replica<S: State> {
    node: NodeHandle<StateMachine<S>>,
    service: Arc<StateService<S>>,
    timeout: Duration,
    election_timeout: Duration,
    /// Whether addresses are for TCP, rather than for a transport of the program.
    is_tcp: bool,
    _ticker: Ticker,
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaOpenError {
    /// The data directory, the state or the address can't be used.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Node(#[from] NodeStartError),
    #[error(
        "{} does not contain a store. If it had one, mount its disk. For a first start, create a cluster with \
         `open` or `create`, or join one with `join`", .0.display()
    )]
    NoStore(PathBuf),
    /// `open` has found no store, and would have had to create a cluster alone.
    #[error(
        "{} does not contain a store, and the list has no other store that could notice a loss. If this store has run \
         before, mount its disk, or replace it with `join`. To create a new cluster, call the builder's \
         `.create({store}, {address:?})` once, in place of `open`", dir.display()
    )]
    LoneFounder { dir: PathBuf, store: StoreId, address: String },
    /// `create` has found a store.
    #[error("{} already contains a store. Start it with `resume`, or use an empty directory", .0.display())]
    Exists(PathBuf),
    #[error(
        "{0}. If the data may be lost, call `.allow_memory_fs()` on `Replica::builder`, or set {ALLOW_MEMORY_FS}=1"
    )]
    InMemory(InMemory),
    #[error("store {0} has no address")]
    NoAddress(StoreId),
    /// An option or an argument makes no sense.
    #[error("{0}")]
    Invalid(String),
}

impl<S: State> Replica<S> {
    /// Returns the options for a store with its data in `dir`.
    pub fn builder(dir: impl AsRef<Path>) -> ReplicaBuilder<S> {
        ReplicaBuilder::new(dir.as_ref())
    }

    /// Starts a store that can only communicate within the process (for tests). Unlike `open`, this
    /// also creates a cluster of one store.
    pub fn open_near(
        dir: impl AsRef<Path>,
        id: u64,
        ids: &[u64],
        network: &Network,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let network = network.clone();
        let builder = Replica::builder(dir).transport(move |store| network.transport(store));
        builder.open_as(LoneStart::Either, id, ids.iter().map(|id| (*id, "")))
    }

    /// Replicates a command and returns its result, on any store. As long as the command
    /// certainly had no effect, this retries it for up to ten seconds. If the error is
    /// [`ReplicaError::Unknown`] (e.g. because the leader was lost, or this store still replays its
    /// log), it may or may not have been executed, and after any other error, it was not. The
    /// `once` example shows how to retry safely.
    pub fn propose(&self, command: impl AsRef<[u8]>) -> Result<S::Answer, ReplicaError> {
        block_on(self.service.start_command(Caller::Thread, command.as_ref()))
    }

    /// Like [`Replica::propose`], but returns at once. The command is submitted by this call, and
    /// dropping the future doesn't cancel it. The future completes after about eleven seconds at
    /// the latest.
    ///
    /// Commands that are in flight together may be applied in any order, because each is retried on
    /// its own. Await a command before you submit a command or a read that depends on it.
    ///
    /// If this replica has [`IN_FLIGHT_MAX`](crate::state::IN_FLIGHT_MAX) commands and reads or
    /// [`IN_FLIGHT_BYTES_MAX`](crate::state::IN_FLIGHT_BYTES_MAX) bytes in flight, the future fails
    /// at once with [`Refusal::Busy`](crate::Refusal::Busy).
    pub fn propose_async(&self, command: impl AsRef<[u8]>) -> ReplicaFuture<S::Answer> {
        self.service.propose_async(command.as_ref())
    }

    /// Reads the state, on any store. This is linearizable, i.e. you see all commands that
    /// completed before the call. Commands have to wait while `look` runs, so clone the state for
    /// lengthy computations. Returns an error if there's no leader for ten seconds, or if this
    /// store has stopped. If `look` panics, so does this call, and the store keeps running.
    ///
    /// Inside `look`, a blocking call to this replica fails at once with [`ReplicaError::Invalid`].
    pub fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, ReplicaError> {
        block_on(self.service.start_read(Caller::Thread, Freshness::Linearizable, look))
    }

    /// Like [`Replica::read`], but asks no other store, so it works without a majority. **The state
    /// may be stale**: it has only committed commands, but may lack any number of the latest. After
    /// a restart, it may even be older than before.
    pub fn read_stale<T: Send + 'static>(
        &self,
        look: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, ReplicaError> {
        block_on(self.service.start_read(Caller::Thread, Freshness::MayBeStale, look))
    }

    /// Like [`Replica::read`], but returns at once. `look` runs on one of the store's threads. The
    /// limits of [`Replica::propose_async`] apply.
    pub fn read_async<T: Send + 'static>(
        &self,
        look: impl FnOnce(&S) -> T + Send + 'static,
    ) -> ReplicaFuture<T> {
        self.service.read_async(look)
    }

    #[must_use]
    pub fn id(&self) -> u64 {
        self.node.store().0
    }

    /// Returns the [`State::VERSION`] that all stores have reached, so that its commands are safe to
    /// propose. This is never too high, but may lag by a few seconds after an upgrade or a start.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.service.version()
    }

    /// Returns the current leader, if known. A store that has ended knows none.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.node.status(RegionId::FIRST)?.leader.map(|store| store.0)
    }

    #[must_use]
    pub fn stores(&self) -> Vec<StoreStatus> {
        self.node.stores(RegionId::FIRST)
    }

    /// Returns a listener that is told when the leader or the members change.
    #[must_use]
    pub fn watch(&self) -> ClusterWatch {
        self.node.watch()
    }

    /// Returns the underlying node (e.g. for its metrics).
    #[must_use]
    pub fn node(&self) -> &NodeHandle<StateMachine<S>> {
        &self.node
    }

    /// Blocks until the store has stopped. Returns an error unless that was deliberate, e.g. if the
    /// store was removed from the cluster, has lost data, or its disk has failed.
    pub fn wait(&self) -> Result<(), NodeError> {
        self.node.wait()
    }

    /// Hands over leadership and stops the store, just like dropping the replica. If an error
    /// has stopped it earlier, returns that. Await your commands first, since those that haven't
    /// reached the leader yet are refused.
    ///
    /// This saves a state in memory if the next start would otherwise replay commands for a second
    /// or more, and for at least twice as long as the last save took.
    ///
    /// On a store's own thread, e.g. in a waker or in the closure of a read, both only begin the stop.
    pub fn stop(&self) -> Result<(), NodeError> {
        self.node.shutdown()
    }
}

impl<S: State> std::fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl<S: State> Drop for Replica<S> {
    fn drop(&mut self) {
        // Errors were already logged.
        let _ = self.node.shutdown();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read, Write};
    use std::pin::Pin;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::cluster::StoreChange;
    use crate::command::BODY_BYTES_MAX;
    use crate::disk::{SimDisk, WriteRoute, open_dir};
    use crate::identity::{Claim, ClusterId, Forgotten};
    use crate::machine::{Refusal, Unknown};
    use crate::node::ClusterView;
    use crate::store::StoreConfig;
    use crate::testing::CountedTask;

    #[derive(Clone, Default)]
    struct Count(u64);

    impl State for Count {
        type Answer = u64;

        fn apply(&mut self, _: &[u8]) -> u64 {
            self.0 += 1;
            self.0
        }

        fn save(&self, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&self.0.to_le_bytes())
        }

        fn load(saved: &mut dyn Read) -> io::Result<Count> {
            let mut count = [0; 8];
            saved.read_exact(&mut count)?;
            Ok(Count(u64::from_le_bytes(count)))
        }
    }

    #[test]
    fn a_stopped_store_says_why() {
        let (dir, network) = (tempfile::tempdir().expect("a directory"), Network::new());
        let path = |id: u64| dir.path().join(id.to_string());
        let open =
            |id| Replica::<Count>::open_near(path(id), id, &[1, 2, 3], &network).expect("it opens");
        let stores = [1, 2, 3].map(open);
        assert_eq!(stores[0].propose("").expect("a majority"), 1);
        let errors = |store: &Replica<Count>| {
            let calls = [
                store.propose("").map(drop),
                store.read(|_| ()),
                store.change_stores(&StoreChange::Replicas(3)).map(drop),
            ];
            calls.map(|outcome| outcome.expect_err("it has stopped").to_string())
        };
        stores[0].stop().expect("a healthy store");
        stores[0].wait().expect("it was told to stop");
        assert_eq!(errors(&stores[0]), ["the store was stopped; nothing was done"; 3]);

        fs::remove_dir_all(path(1)).expect("it is not in use");
        let empty = open(1);
        let why = empty.wait().expect_err("it has lost its data").to_string();
        assert!(why.contains("a different data directory"), "{why}");
        let all = errors(&empty);
        assert_eq!(
            all,
            [(); 3].map(|()| format!("the store has stopped: {why}; nothing was done"))
        );
    }

    /// Starts three stores that go for hours without a heartbeat. The first one leads.
    fn without_heartbeats(network: &Network) -> [Replica<Count>; 3] {
        let ids = [1, 2, 3].map(StoreId);
        let stores = ids.map(|id| {
            let disk = SimDisk::new(id.0).mount();
            let claim = Claim::new(disk, id, ClusterId(0), &ids).expect("free");
            let config = StoreConfig {
                heartbeat_ticks: 200_000,
                election_ticks: 1_000_000,
                ..StoreConfig::new(id)
            };
            Replica::builder("").run(claim, config, network.transport(id)).expect("it opens")
        });
        stores[0].node.campaign(RegionId::FIRST);
        stores
    }

    #[test]
    fn a_command_on_a_follower_does_not_wait_for_a_heartbeat() {
        let stores = without_heartbeats(&Network::new());
        for (count, store) in (1..=30).zip(stores.iter().cycle()) {
            assert_eq!(store.propose(""), Ok(count));
        }
    }

    #[test]
    fn a_follower_reports_why_the_leader_has_refused() {
        let stores = without_heartbeats(&Network::new());
        let command = vec![0; BODY_BYTES_MAX];
        let refused = stores[0].propose(&command);
        assert!(matches!(refused, Err(ReplicaError::Refused(Refusal::TooLarge { .. }))));
        assert_eq!(stores[1].propose(&command), refused);
    }

    #[test]
    fn thousands_of_futures_are_in_flight_on_the_leader_and_on_a_follower() {
        const EACH: u64 = 5000;
        let stores = without_heartbeats(&Network::new());
        let submit =
            |store: &Replica<Count>| (0..EACH).map(|_| store.propose_async("")).collect::<Vec<_>>();
        let writes = [submit(&stores[0]), submit(&stores[1])];
        let mut counts: Vec<u64> =
            writes.into_iter().flatten().map(|write| block_on(write).expect("a leader")).collect();
        counts.sort_unstable();
        assert!(counts.into_iter().eq(1..=2 * EACH));

        let readers = stores.iter().cycle().take(EACH as usize);
        let reads: Vec<_> = readers.map(|store| store.read_async(|count| count.0)).collect();
        assert!(reads.into_iter().all(|read| block_on(read) == Ok(2 * EACH)));
    }

    #[test]
    fn futures_and_listeners_outlive_their_replica_on_another_thread() {
        let network = Network::new();
        let [leader, _second, _third] = without_heartbeats(&network);
        leader.propose("").expect("a majority");
        network.add_filter(Arc::new(|_, _, _| false));
        let (write, read) = (leader.propose_async(""), leader.read_async(|_| ()));
        let mut watch = leader.watch();
        assert_eq!(watch.next().and_then(|view| view.leader), Some(1));

        let task = async move {
            let mut leaders = Vec::new();
            while let Some(view) = watch.next_async().await {
                leaders.push(view.leader);
            }
            (write.await, read.await, leaders)
        };
        let thread = std::thread::spawn(move || block_on(task));
        drop(leader);

        let (write, read, leaders) = thread.join().expect("no panic");
        assert_eq!(write, Err(ReplicaError::Unknown(Unknown::ShuttingDown)));
        assert_eq!(read, Err(ReplicaError::Stopped("the store was stopped".to_owned())));
        assert_eq!(leaders, [None]);
    }

    #[test]
    fn submitting_and_polling_do_not_wait_for_a_state_machine_that_is_stuck() {
        let stores = without_heartbeats(&Network::new());
        let barrier = Arc::new(Barrier::new(2));
        let stuck = Arc::clone(&barrier);
        let mut read = stores[0].read_async(move |_| [stuck.wait(), stuck.wait()].len());
        barrier.wait();

        let (task, mut write) = (CountedTask::new(), stores[0].propose_async(""));
        assert!(task.poll(Pin::new(&mut read)).is_pending());
        assert!(task.poll(Pin::new(&mut write)).is_pending());
        assert_eq!(stores[0].watch().next().and_then(|view| view.leader), Some(1));

        barrier.wait();
        assert_eq!((block_on(read), block_on(write)), (Ok(2), Ok(1)));
    }

    #[test]
    fn a_store_survives_a_read_that_panics() {
        let stores = without_heartbeats(&Network::new());
        let read = || stores[0].read::<()>(|_| panic!("no such key"));
        assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(read)).is_err());
        assert_eq!(stores[0].propose(""), Ok(1));
    }

    #[test]
    fn a_transfer_only_succeeds_once_the_target_leads() {
        let mut stores = without_heartbeats(&Network::new());
        assert_eq!(stores[0].change_stores(&StoreChange::Lead(StoreId(2))), Ok(0));
        assert_eq!(stores[0].leader(), Some(2));

        stores[2].stop().expect("a healthy store");
        stores[0].timeout = 5 * PAUSE;
        let outcome = stores[0].change_stores(&StoreChange::Lead(StoreId(3)));
        assert_eq!(outcome, Err(ReplicaError::Unknown(Unknown::Deadline)));
    }

    #[test]
    fn users_can_derive_debug_without_bounds() {
        type Proposal = crate::node::Proposal<Count, Count>;
        fn is_debug<T: std::fmt::Debug>() {}
        is_debug::<(raft::RawNode, Replica<Count>, NodeHandle<StateMachine<Count>>, Proposal)>();
        assert!(format!("{:?}", Replica::<Count>::builder("here")).contains("here"));
    }

    /// Blocks until each listener gets such a view.
    fn all_see(watches: &mut [ClusterWatch], is_expected: impl Fn(&ClusterView) -> bool) {
        for watch in watches {
            watch.find(&is_expected).expect("the store is running");
        }
    }

    #[test]
    fn listeners_learn_of_each_leader_and_a_slow_one_holds_nothing_up() {
        let stores = without_heartbeats(&Network::new());
        let mut watches = stores.each_ref().map(Replica::watch);
        let mut slow = stores[0].watch();
        all_see(&mut watches, |view| view.leader == Some(1));
        assert_eq!(slow.next().and_then(|view| view.leader), Some(1));

        for leader in [2, 3] {
            stores[0].change_stores(&StoreChange::Lead(StoreId(leader))).expect("a voter");
            all_see(&mut watches, |view| view.leader == Some(leader));
        }
        assert_eq!(slow.next().and_then(|view| view.leader), Some(3));
    }

    /// Starts three stores with the default timeouts.
    fn with_heartbeats(network: &Network) -> [Replica<Count>; 3] {
        let ids = [1, 2, 3].map(StoreId);
        ids.map(|id| {
            let claim = Claim::new(SimDisk::new(id.0).mount(), id, ClusterId(0), &ids);
            Replica::builder("")
                .run(claim.expect("free"), StoreConfig::new(id), network.transport(id))
                .expect("it opens")
        })
    }

    #[test]
    fn listeners_learn_that_the_leader_is_lost() {
        let network = Network::new();
        let stores = with_heartbeats(&network);
        let mut watches = stores.each_ref().map(Replica::watch);
        all_see(&mut watches, |view| view.leader.is_some());

        network.add_filter(Arc::new(|_, _, _| false));
        all_see(&mut watches, |view| view.leader.is_none());
        network.clear_filters();
        all_see(&mut watches, |view| view.leader.is_some());
    }

    #[test]
    fn listeners_learn_of_members_that_join_leave_or_change_their_role() {
        let stores = with_heartbeats(&Network::new());
        let mut watches = stores.each_ref().map(Replica::watch);
        // Repeating these changes does no harm.
        let change = |change| loop {
            match block_on(stores[0].service.start_change(&change)) {
                Err(ReplicaError::Unknown(_)) => {}
                outcome => break outcome.expect("it is possible"),
            }
        };

        change(StoreChange::Join { start: 7, address: "four".to_owned(), replaces: None });
        all_see(&mut watches, |view| view.voters == [1, 2, 3] && view.learners == [4]);
        change(StoreChange::Leave(StoreId(4)));
        all_see(&mut watches, |view| view.voters == [1, 2, 3] && view.learners.is_empty());
        change(StoreChange::Replicas(1));
        all_see(&mut watches, |view| view.voters.len() == 1 && view.learners.len() == 2);
        change(StoreChange::Replicas(3));
        all_see(&mut watches, |view| view.voters == [1, 2, 3] && view.learners.is_empty());

        change(StoreChange::Replicas(2));
        change(StoreChange::Leave(StoreId(3)));
        let [remaining @ .., removed] = &mut watches;
        all_see(remaining, |view| view.voters == [1, 2] && view.learners.is_empty());
        removed.for_each(drop);
        assert!(matches!(stores[2].wait(), Err(NodeError::Forgotten(Forgotten::HasLeft))));
    }

    /// A counter with a bug: the first store to apply `slip` gets it wrong.
    #[derive(Clone, Default)]
    struct Slip(Count);

    static HAS_SLIPPED: AtomicBool = AtomicBool::new(false);

    impl State for Slip {
        const IS_COMPARABLE: bool = true;

        type Answer = u64;

        fn apply(&mut self, command: &[u8]) -> u64 {
            if command == b"slip" && !HAS_SLIPPED.swap(true, Ordering::Relaxed) {
                self.0.apply(command);
            }
            self.0.apply(command)
        }

        fn save(&self, out: &mut dyn Write) -> io::Result<()> {
            self.0.save(out)
        }

        fn load(saved: &mut dyn Read) -> io::Result<Slip> {
            Count::load(saved).map(Slip)
        }
    }

    #[test]
    fn k12_a_store_with_another_state_than_the_majority_stops_for_good() {
        let (dir, network) = (tempfile::tempdir().expect("a directory"), Network::new());
        let ids = [1, 2, 3].map(StoreId);
        let open = |id: StoreId| {
            let disk = open_dir(&dir.path().join(id.to_string()), WriteRoute::default())
                .expect("a directory");
            let claim = Claim::new(disk, id, ClusterId(0), &ids)?;
            let config = StoreConfig { state_check_ticks: 1, ..StoreConfig::new(id) };
            Replica::<Slip>::builder("").run(claim, config, network.transport(id))
        };
        let stores = ids.map(|id| open(id).expect("it opens"));
        stores[0].propose("slip").expect("a majority");
        let wrong = loop {
            if let Some(at) = stores.iter().position(|store| store.node.is_ended()) {
                break at;
            }
            // One of the stores is about to stop.
            stores.iter().for_each(|store| drop(store.propose("")));
        };
        let why = stores[wrong].wait().expect_err("it has stopped by itself");
        assert!(matches!(why, NodeError::Forgotten(Forgotten::Diverged { .. })), "{why}");
        stores[(wrong + 1) % 3].propose("").expect("the others go on");
        let again = open(ids[wrong]).map(|store| store.id());
        let Err(ReplicaOpenError::Identity(IdentityError::Diverged(_))) = again else {
            panic!("{again:?}")
        };
    }
}
