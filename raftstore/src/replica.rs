//! Replicates a [`State`]. If you're new to this crate, start here.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam::channel::bounded;
use parking_lot::Mutex;

use crate::cluster::{StoreChange, StoreChangeError};
use crate::codec::Reader;
use crate::command::BODY_BYTES_MAX;
use crate::disk::{DirDisk, Disk, WriteRoute};
use crate::identity::{Claim, ClusterId, IdentityError, StoreFile};
use crate::machine::{Callback, Refusal, Unknown, put_refusal};
use crate::node::{
    NodeConfig, NodeError, NodeHandle, NodeStartError, Proposal, Service, StoreStatus,
};
use crate::region::{RegionId, StoreId};
use crate::start::begin_after;
use crate::state::{
    Calls, Envelope, Given, Look, Proposer, ReplicaError, STATE_FILE, State, StateMachine,
    StateOptions, StateView,
};
use crate::store::StoreConfig;
use crate::transport::local::Network;
use crate::transport::tcp::{TcpConfig, TcpTransport};
use crate::transport::{SendError, Transport};
use crate::wal::{Wal, WalError, WalOptions};

/// How long to look for a leader, and how long to wait for a result.
const PATIENCE: Duration = Duration::from_secs(10);

/// The pause between retries.
const PAUSE: Duration = Duration::from_millis(20);

/// A replica of the state `S`, as run by every store of the cluster.
///
/// On startup, call [`Replica::resume`] if the directory already contains a store. If not,
/// [`Replica::open`] creates a cluster together with other stores, and [`Replica::join`] joins
/// an existing one.
///
/// All stores must be running to create a cluster, but from then on, a majority is enough. A
/// store that returns with an empty or outdated directory has lost acknowledged data. It therefore
/// stops, [`Replica::wait`] returns the reason, and you can replace it using [`Replica::admit`] and
/// [`Replica::join`]. See [`identity`](crate::identity) for details.
///
/// ```
/// use std::io::{self, Read, Write};
///
/// use raftstore::transport::local::Network;
/// use raftstore::{Replica, State};
///
/// #[derive(Clone, Default)]
/// struct Sum(u64);
///
/// impl State for Sum {
///     type Answer = u64;
///
///     fn apply(&mut self, command: &[u8]) -> u64 {
///         self.0 += command.len() as u64;
///         self.0
///     }
///     fn save(&self, out: &mut dyn Write) -> io::Result<()> {
///         out.write_all(&self.0.to_le_bytes())
///     }
///     fn load(saved: &mut dyn Read) -> io::Result<Sum> {
///         let mut sum = [0; 8];
///         saved.read_exact(&mut sum)?;
///         Ok(Sum(u64::from_le_bytes(sum)))
///     }
/// }
///
/// let (dir, network) = (tempfile::tempdir()?, Network::new());
/// let open = |id: u64| Replica::<Sum>::open_near(dir.path().join(id.to_string()), id, &[1, 2, 3], &network);
/// let stores = [open(1)?, open(2)?, open(3)?];
/// assert_eq!(stores[0].propose("four")?, 4);
/// assert_eq!(stores[1].propose("three")?, 9);
/// assert_eq!(stores[2].read(|sum| sum.0)?, 9);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Replica<S: State> {
    node: NodeHandle<StateMachine<S>>,
    calls: Arc<Calls<S::Answer>>,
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
    #[error("{} does not contain a store. Create a cluster with `open`, or join one with `join`", .0.display())]
    NoStore(PathBuf),
    #[error("store {0} has no address")]
    NoAddress(StoreId),
}

impl<S: State> Replica<S> {
    /// Opens a store of a new or existing cluster, given its `id` and the addresses of all stores
    /// including this one (`peers`). You only need this for the first start or if an address has
    /// changed; otherwise, use [`Replica::resume`].
    ///
    /// This fails if the address is in use, the data is damaged, or the directory belongs
    /// to another store.
    pub fn open<A: Into<String>>(
        dir: impl AsRef<Path>,
        id: u64,
        peers: impl IntoIterator<Item = (u64, A)>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let peers: BTreeMap<StoreId, String> =
            peers.into_iter().map(|(id, address)| (StoreId(id), address.into())).collect();
        let (disk, store): (Arc<dyn Disk>, _) = (open(dir.as_ref())?, StoreId(id));
        let founders: Vec<StoreId> = peers.keys().copied().collect();
        let claim = Claim::new(Arc::clone(&disk), store, ClusterId(0), &founders)?;
        Replica::start(disk, claim, &peers)
    }

    /// Starts a store that was created with [`Replica::open`] or [`Replica::join`]. If there is
    /// none in this directory, returns [`ReplicaOpenError::NoStore`].
    pub fn resume(dir: impl AsRef<Path>) -> Result<Replica<S>, ReplicaOpenError> {
        let disk: Arc<dyn Disk> = open(dir.as_ref())?;
        let record = StoreFile::read(&*disk)?
            .ok_or_else(|| ReplicaOpenError::NoStore(dir.as_ref().to_owned()))?;
        let (cluster, founders) = (record.standing.cluster, record.founders());
        let claim = Claim::new(Arc::clone(&disk), record.store, cluster, &founders)?;
        Replica::start(disk, claim, &record.addresses)
    }

    /// Starts a store that can only communicate within the process (for tests).
    pub fn open_near(
        dir: impl AsRef<Path>,
        id: u64,
        ids: &[u64],
        network: &Network,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let (disk, store): (Arc<dyn Disk>, _) = (open(dir.as_ref())?, StoreId(id));
        let founders: Vec<StoreId> = ids.iter().copied().map(StoreId).collect();
        let claim = Claim::new(Arc::clone(&disk), store, ClusterId(0), &founders)?;
        Replica::run(disk, claim, StoreConfig::new(store), network.transport(store))
    }

    fn start(
        disk: Arc<dyn Disk>,
        claim: Claim,
        peers: &BTreeMap<StoreId, String>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let store = claim.identity().store;
        let own = peers.get(&store).ok_or(ReplicaOpenError::NoAddress(store))?;
        let transport =
            TcpTransport::new(TcpConfig::new(store, peers.clone()), TcpListener::bind(own)?)?;
        Replica::run(disk, claim, StoreConfig::new(store), Arc::new(transport))
    }

    fn run(
        disk: Arc<dyn Disk>,
        claim: Claim,
        mut config: StoreConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let (wal, found) = Wal::open(Arc::clone(&disk), claim.identity(), WalOptions::default())?;
        let log = found.groups.get(&RegionId::FIRST);
        let machine = StateMachine::open(Arc::clone(&disk), log, StateOptions::default())?;
        let calls = Arc::clone(&machine.calls);
        config.seed = disk.random();
        let config = NodeConfig::new(config);
        let node = NodeHandle::start(config, machine, claim, wal, &found.groups, transport)?;
        node.set_service(Arc::new(Desk { node: node.clone(), calls: Arc::clone(&calls) }));
        Ok(Replica { node, calls })
    }

    /// Replicates a command and returns its result, on any store. As long as the command
    /// certainly had no effect, this retries it for up to ten seconds. If the error is
    /// [`ReplicaError::Unknown`] (e.g. because the leader was lost), it may or may not have
    /// been executed, and after any other error, it was not. The `once` example shows how
    /// to retry safely.
    pub fn propose(&self, command: impl AsRef<[u8]>) -> Result<S::Answer, ReplicaError> {
        match self.submit(false, command.as_ref())? {
            Given::Answer(answer) => Ok(answer),
            Given::Changed(_) => Err(ReplicaError::Unknown(Unknown::LeaderLost)),
        }
    }

    /// Reads the state, on any store. This is linearizable, i.e. you see all commands that
    /// completed before the call. Commands have to wait while `look` runs, so clone the state for
    /// lengthy computations. Returns an error if there's no leader for ten seconds, or if this
    /// store has stopped.
    pub fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, ReplicaError> {
        self.view(move |view| look(&view.state))
    }

    fn view<T: Send + 'static>(
        &self,
        look: impl FnOnce(&StateView<S>) -> T + Send + 'static,
    ) -> Result<T, ReplicaError> {
        // Retries share the closure, so it runs at most once.
        let look = Arc::new(Mutex::new(Some(look)));
        self.retry(|deadline| {
            let (told, answer) = bounded(1);
            let look = Arc::clone(&look);
            let seen = move |view: Result<&StateView<S>, ReplicaError>| {
                let seen = view.map(|view| look.lock().take().map(|look| look(view)));
                // It's fine if this fails, because the caller may have given up.
                let _ = told.send(seen);
            };
            self.node.read(RegionId::FIRST, Look::new(seen));
            let seen = answer.recv_deadline(deadline).unwrap_or(Ok(None))?;
            seen.ok_or(ReplicaError::Refused(Refusal::Timeout))
        })
    }

    /// Removes a store, transfers leadership, or changes the number of voters. Returns
    /// [`ReplicaError::Stores`] if that's impossible.
    pub fn change_stores(&self, change: &StoreChange) -> Result<u64, ReplicaError> {
        if matches!(change, StoreChange::Version(_)) {
            // Happens automatically.
            return Ok(0);
        }
        match self.submit(true, &change.encode())? {
            Given::Changed(id) => Ok(id),
            Given::Answer(_) => Err(ReplicaError::Unknown(Unknown::LeaderLost)),
        }
    }

    /// Lets a new store join the cluster. It will listen at `address`, and needs the returned
    /// ticket for [`Replica::join`] (keep it secret, because anyone who has it can join). If
    /// `replaces` is set, that store is removed. If another store already has this address, you get
    /// [`ReplicaError::AddressInUse`]; to take it over, stop that store and pass it as `replaces`.
    pub fn admit(&self, address: &str, replaces: Option<u64>) -> Result<Vec<u8>, ReplicaError> {
        let (mut known, replaces) = (self.stores(), replaces.map(StoreId));
        known.retain(|store| !store.is_leaving);
        if let Some(store) = replaces.filter(|id| known.iter().all(|store| store.id != *id)) {
            return Err(ReplicaError::Stores(StoreChangeError::Unknown(store.0)));
        }
        let (start, address) = (fastrand::u64(1..), address.to_owned());
        if let Some(old) = known.iter().find(|store| store.address == address)
            && (replaces != Some(old.id) || old.is_connected == Some(true))
        {
            return Err(ReplicaError::AddressInUse { store: old.id, address });
        }
        let change = StoreChange::Join { start, address: address.clone(), replaces };
        let store = StoreId(self.change_stores(&change)?);
        let deadline = Instant::now() + PATIENCE;
        loop {
            // The store is already part of the cluster, so it's too late for an error.
            let view =
                self.view(Clone::clone).map_err(|_| ReplicaError::Unknown(Unknown::Deadline))?;
            let invited = self.node.invite(store, start);
            if let Some(record) = invited.filter(|_| view.region.has_member_on(store)) {
                if view.region.replicas == 1 {
                    log::warn!(
                        "the cluster has a single voter, and stops if that store fails. Once there are three stores, \
                         pass `StoreChange::Replicas(3)` to `change_stores`"
                    );
                }
                let record = record.to_copy();
                let mut ticket = (record.len() as u32).to_le_bytes().to_vec();
                ticket.extend(record);
                // Writing to memory always works.
                return match view.write(&mut ticket) {
                    Ok(()) => Ok(ticket),
                    Err(_) => Err(ReplicaError::Unknown(Unknown::Deadline)),
                };
            }
            if Instant::now() >= deadline {
                return Err(ReplicaError::Unknown(Unknown::Deadline));
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Joins an existing cluster, using an empty directory and a ticket from [`Replica::admit`].
    /// Later starts can use [`Replica::resume`].
    pub fn join(dir: impl AsRef<Path>, ticket: &[u8]) -> Result<Replica<S>, ReplicaOpenError> {
        let cut = || io::Error::new(io::ErrorKind::InvalidData, "not what `admit` gave");
        let (len, rest) = ticket.split_first_chunk().ok_or_else(cut)?;
        let (record, state) =
            rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(cut)?;
        let record = StoreFile::of_copy(record)?;
        let disk: Arc<dyn Disk> = open(dir.as_ref())?;
        if StoreFile::read(&*disk)?.is_some() {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                "the directory has a store already",
            )
            .into());
        }
        crate::disk::replace(&*disk, STATE_FILE, state)?;
        let last =
            StateMachine::<S>::open(Arc::clone(&disk), None, StateOptions::default())?.view().last;
        begin_after(&disk, &record, RegionId::FIRST, last)?;
        Replica::resume(dir)
    }

    #[must_use]
    pub fn id(&self) -> u64 {
        self.node.store().0
    }

    /// Returns the current leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.node.status(RegionId::FIRST)?.leader.map(|store| store.0)
    }

    #[must_use]
    pub fn stores(&self) -> Vec<StoreStatus> {
        self.node.stores(RegionId::FIRST)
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
    /// has stopped it earlier, returns that.
    pub fn stop(&self) -> Result<(), NodeError> {
        self.node.shutdown()
    }

    /// Retries until the deadline, as long as nothing was executed.
    fn retry<T>(
        &self,
        mut attempt: impl FnMut(Instant) -> Result<T, ReplicaError>,
    ) -> Result<T, ReplicaError> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if self.node.is_ended() {
                return Err(ReplicaError::Stopped(match self.wait() {
                    Ok(()) => "the store was stopped".to_owned(),
                    Err(why) => format!("the store has stopped: {why}"),
                }));
            }
            let outcome = attempt(deadline);
            let may_help = match &outcome {
                Err(ReplicaError::Refused(why)) => !matches!(why, Refusal::TooLarge { .. }),
                Err(ReplicaError::Lost) => true,
                _ => false,
            };
            if !may_help || Instant::now() + PAUSE >= deadline {
                return outcome;
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn submit(&self, is_change: bool, body: &[u8]) -> Result<Given<S::Answer>, ReplicaError> {
        self.retry(|deadline| {
            let (told, answer) = bounded(1);
            // It's fine if this fails, because the caller may have given up.
            let waiter = Proposer::new(move |outcome| drop(told.send(outcome)));
            let leader = self.node.status(RegionId::FIRST).and_then(|status| status.leader);
            let call = match leader {
                Some(leader) if leader == self.node.store() => {
                    use_new_version(&self.node);
                    propose(
                        &self.node,
                        Envelope { is_change, origin: (0, 0), body }.encode(),
                        waiter,
                    );
                    None
                }
                Some(leader) => {
                    let id = self.calls.add(leader, waiter);
                    let origin = (self.calls.number, id);
                    let content = Envelope { is_change, origin, body }.encode();
                    let bytes = content.len();
                    if let Err(error) = self.node.request(leader, id, content.into()) {
                        let why = match error {
                            SendError::TooLarge => Refusal::TooLarge { bytes, max: BODY_BYTES_MAX },
                            SendError::Full => Refusal::Busy,
                            _ => Refusal::NotLeader { leader: None },
                        };
                        refuse(&self.calls, id, why);
                    }
                    Some(id)
                }
                None => {
                    waiter.refuse(Refusal::NotLeader { leader: None });
                    None
                }
            };
            answer.recv_deadline(deadline).unwrap_or_else(|_| {
                call.map(|id| self.calls.take(id));
                Err(ReplicaError::Unknown(Unknown::Deadline))
            })
        })
    }
}

impl<S: State> Drop for Replica<S> {
    fn drop(&mut self) {
        // Errors were already logged.
        let _ = self.node.shutdown();
    }
}

/// Switches to a new version once all stores support it.
fn use_new_version<S: State>(node: &NodeHandle<StateMachine<S>>) {
    if let Some(version) = node.next_version() {
        let change = StoreChange::Version(version).encode();
        let body = Envelope { is_change: true, origin: (0, 0), body: &change }.encode();
        // If this gets lost, the next command will repeat it.
        propose(node, body, Proposer::new(|_| {}));
    }
}

fn propose<S: State>(
    node: &NodeHandle<StateMachine<S>>,
    body: Vec<u8>,
    callback: Proposer<S::Answer>,
) {
    let epoch = node.status(RegionId::FIRST).map(|status| status.region.epoch).unwrap_or_default();
    node.propose(Proposal { region: RegionId::FIRST, epoch, body, callback });
}

fn refuse<A: 'static>(calls: &Calls<A>, id: u64, why: Refusal) {
    if let Some(waiter) = calls.take(id) {
        waiter.refuse(why);
    }
}

/// Executes commands that other stores have forwarded. They learn the result when they apply the
/// command themselves, so only failures need a reply.
///
/// A reply consists of [`Calls::number`] and an optional [`Refusal`]. Stores of version 0.1.0 ignore
/// those with a refusal, so one without it always follows.
struct Desk<S: State> {
    node: NodeHandle<StateMachine<S>>,
    calls: Arc<Calls<S::Answer>>,
}

impl<S: State> Service for Desk<S> {
    fn on_request(&self, from: StoreId, id: u64, body: Bytes) {
        let number = match Envelope::decode(&body) {
            Ok(envelope) => envelope.origin.0,
            Err(why) => return log::warn!("rejected a command from store {from}: {why}"),
        };
        let node = self.node.clone();
        let waiter = Proposer::new(move |outcome| {
            if let Err(ReplicaError::Refused(why)) = &outcome {
                let mut reply = number.to_le_bytes().to_vec();
                put_refusal(&mut reply, why);
                let _ = node.reply(from, id, reply.into());
            }
            if let Err(ReplicaError::Refused(_) | ReplicaError::Lost) = outcome {
                // Without this, they'd run into a timeout.
                let _ = node.reply(from, id, Bytes::copy_from_slice(&number.to_le_bytes()));
            }
        });
        use_new_version(&self.node);
        propose(&self.node, body.to_vec(), waiter);
    }

    fn on_reply(&self, _: StoreId, id: u64, body: Bytes) {
        // The reply may be from before a restart, in which case the id could belong to another
        // command by now.
        if let Some(reason) = body.strip_prefix(&self.calls.number.to_le_bytes()) {
            let mut reason = Reader::new(reason);
            let why = reason.u8("refusal").and_then(|tag| reason.refusal(tag));
            refuse(&self.calls, id, why.unwrap_or(Refusal::NotLeader { leader: None }));
        }
    }

    fn on_lost(&self, store: StoreId) {
        self.calls.end(|to| to == store, Unknown::LeaderLost);
    }
}

fn open(dir: &Path) -> io::Result<Arc<dyn Disk>> {
    Ok(Arc::new(DirDisk::open_with(dir, WriteRoute::default())?))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read, Write};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::disk::SimDisk;
    use crate::identity::Forgotten;
    use crate::transport::Packet;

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
            let claim = Claim::new(Arc::clone(&disk), id, ClusterId(0), &ids).expect("free");
            let config = StoreConfig {
                heartbeat_ticks: 200_000,
                election_ticks: 1_000_000,
                ..StoreConfig::new(id)
            };
            Replica::run(disk, claim, config, network.transport(id)).expect("it opens")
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

    /// Version 0.1.0 neither sends nor reads any replies but those of eight bytes.
    #[test]
    fn a_refusal_also_arrives_without_its_reason() {
        let network = Network::new();
        network.add_filter(Arc::new(
            |_, _, packet| !matches!(packet, Packet::Reply { body, .. } if body.len() != 8),
        ));
        let stores = without_heartbeats(&network);
        let Replica { node, calls } = &stores[1];

        let (told, outcome) = bounded(1);
        let id = calls.add(StoreId(3), Proposer::new(move |given| drop(told.send(given))));
        let command = Envelope { is_change: false, origin: (calls.number, id), body: b"" }.encode();
        node.request(StoreId(3), id, command.into()).expect("connected");
        let refused = ReplicaError::Refused(Refusal::NotLeader { leader: None });
        assert_eq!(outcome.recv_timeout(6 * PATIENCE), Ok(Err(refused)));
    }

    /// The caller must not wait for its timeout if the leader fails.
    #[test]
    fn a_lost_leader_ends_the_commands_sent_to_it() {
        let (dir, network) = (tempfile::tempdir().expect("a directory"), Network::new());
        let store = Replica::<Count>::open_near(dir.path(), 1, &[1, 2, 3], &network);
        let Replica { node, calls } = &store.expect("it opens");
        let [lost, other] = [2, 3].map(|to| {
            let (told, outcome) = bounded(1);
            calls.add(StoreId(to), Proposer::new(move |given| drop(told.send(given))));
            outcome
        });
        Desk { node: node.clone(), calls: Arc::clone(calls) }.on_lost(StoreId(2));
        assert_eq!(lost.try_recv(), Ok(Err(ReplicaError::Unknown(Unknown::LeaderLost))));
        assert!(other.try_recv().is_err());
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
            let disk = super::open(&dir.path().join(id.to_string())).expect("a directory");
            let claim = Claim::new(Arc::clone(&disk), id, ClusterId(0), &ids)?;
            let config = StoreConfig { state_check_ticks: 1, ..StoreConfig::new(id) };
            Replica::<Slip>::run(disk, claim, config, network.transport(id))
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
