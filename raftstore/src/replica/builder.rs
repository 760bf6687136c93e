//! The options of a [`Replica`], and the four ways to start one.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "tcp")]
use super::tcp::TcpOptions;
use super::{Replica, ReplicaOpenError, note};
use crate::disk::{self, Disk, WriteRoute};
use crate::identity::{Claim, ClusterId, IDENTITY_FILE, StoreFile};
use crate::node::{NodeConfig, NodeHandle};
use crate::region::{ADDRESS_BYTES_MAX, RegionId, StoreId};
use crate::start::{Directory, begin_after};
use crate::state::{STATE_FILE, State, StateMachine, StateOptions, StateService};
use crate::store::StoreConfig;
use crate::transport::address::{self, AddressError};
use crate::transport::{IntoPackets, PacketTransport};
use crate::wal::WalOptions;

type Connect = dyn FnOnce(StoreId) -> Arc<dyn PacketTransport> + Send;

/// What the caller expects of a store that is the only one in its list.
#[derive(Clone, Copy)]
pub(super) enum LoneStart {
    Create,
    Restart,
    Either,
}

/// The options of a [`Replica`], from [`Replica::builder`]. A store only remembers the addresses and
/// its choice about TLS, so set the others at every start.
#[must_use = "call `open`, `create`, `resume` or `join`"]
pub struct ReplicaBuilder<S> {
    pub(super) dir: PathBuf,
    pub(super) addresses: BTreeMap<StoreId, String>,
    pub(super) election_timeout: Duration,
    request_timeout: Option<Duration>,
    #[cfg(feature = "tcp")]
    pub(super) tcp: TcpOptions,
    transport: Option<Box<Connect>>,
    pub(super) is_tcp: bool,
    allow_memory_fs: bool,
    pub(super) state: Option<S>,
}

impl<S> std::fmt::Debug for ReplicaBuilder<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicaBuilder").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl<S: State> ReplicaBuilder<S> {
    pub(super) fn new(dir: &Path) -> Self {
        ReplicaBuilder {
            dir: dir.to_owned(),
            addresses: BTreeMap::new(),
            election_timeout: Duration::from_millis(500),
            request_timeout: None,
            #[cfg(feature = "tcp")]
            tcp: TcpOptions::default(),
            transport: None,
            is_tcp: cfg!(feature = "tcp"),
            allow_memory_fs: false,
            state: None,
        }
    }

    /// Replaces the known address of this store or of another. A store that has moved tells the
    /// others, provided that it can reach them.
    pub fn address(mut self, id: u64, address: impl Into<String>) -> Self {
        self.addresses.insert(StoreId(id), address.into());
        self
    }

    /// Sets the time without a leader until an election: 100 ms to 60 s, and 500 ms by default. Use
    /// the same on all stores, and several times as much as a round trip and a sync take.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = timeout;
        self
    }

    /// Sets how long commands and reads are retried and awaited: 1 ms to a day. The default is ten
    /// seconds, or six election timeouts if that is more.
    ///
    /// A refusal is retried until then, but `Refusal::Busy` only in the first half of that time, since a
    /// busy leader may need the other half. On the leader, an unknown outcome takes 10 % longer.
    ///
    /// So that a replica refuses no load that your state could serve, allow ten times each of these:
    ///
    /// - The time of a lone command, divided by the share of the capacity that is spare. A command of
    ///   160 ms at a load of 75 % needs 6.4 s.
    /// - The state's time for one command of each waiting caller. Count every store as if it had as many
    ///   callers as the busiest. With commands of 10 ms, 100 callers on one of three stores need 30 s.
    ///
    /// Under overload, a replica only takes what it can serve in about a third of the timeout, and refuses
    /// the rest at once. It keeps serving at least two thirds of its capacity, and recovers within seven
    /// timeouts after the overload. Commands may still get an unknown outcome if they suddenly become much
    /// more costly, or if the state does its work in `end_batch`.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = Some(timeout);
        self
    }

    /// Replaces TCP with the transport that `connect` returns for this store's id: your own
    /// [`Transport`](crate::transport::Transport) in an `Arc`, or that of a
    /// [`Network`](crate::transport::local::Network).
    pub fn transport<T: IntoPackets>(
        mut self,
        connect: impl FnOnce(StoreId) -> T + Send + 'static,
    ) -> Self {
        self.transport = Some(Box::new(|store| connect(store).into_packets()));
        self.is_tcp = false;
        self
    }

    /// Allows a new store on a file system in memory, such as tmpfs, where a restart of the machine loses
    /// all data. The variable `RAFTKV_ALLOW_MEMORY_FS=1` does the same. A store that exists needs
    /// neither, nor does one on a [`Network`](crate::transport::local::Network).
    pub fn allow_memory_fs(mut self) -> Self {
        self.allow_memory_fs = true;
        self
    }

    /// Starts with this state rather than with `S::default()`: one that has opened its own storage
    /// (see [`State::durable_index`]), or the data with which a cluster is founded.
    ///
    /// A founder saves the state at its first start, which fails if the save does. From then on, the
    /// saved state replaces the given one, unless that has a durable index which is as recent. Several
    /// founders only create a cluster if their states save the same bytes.
    pub fn state(mut self, state: S) -> Self {
        self.state = Some(state);
        self
    }

    /// Like [`Replica::open`], with these options.
    pub fn open<A: Into<String>>(
        self,
        id: u64,
        peers: impl IntoIterator<Item = (u64, A)>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        self.open_as(LoneStart::Restart, id, peers)
    }

    /// Like [`Replica::create`], with these options.
    pub fn create(
        self,
        id: u64,
        address: impl Into<String>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        self.open_as(LoneStart::Create, id, [(id, address)])
    }

    pub(super) fn open_as<A: Into<String>>(
        mut self,
        lone_start: LoneStart,
        id: u64,
        peers: impl IntoIterator<Item = (u64, A)>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let peers = peers.into_iter().map(|(id, address)| (StoreId(id), address.into()));
        let peers = address::collect(peers, self.is_tcp)?;
        let (store, listed) = (StoreId(id), Vec::from_iter(peers.keys().copied()));
        if !listed.contains(&store) {
            return Err(ReplicaOpenError::NoAddress(store));
        }
        self.add_addresses(peers);

        let record = self.find_store()?;
        match (lone_start, record.as_ref().is_some_and(has_started)) {
            (LoneStart::Restart, false) if listed.len() == 1 => {
                let address = self.addresses.remove(&store).unwrap_or_default();
                return Err(ReplicaOpenError::LoneFounder { dir: self.dir, store, address });
            }
            (LoneStart::Create, true) => return Err(ReplicaOpenError::Exists(self.dir)),
            _ => {}
        }

        let cluster = match &record {
            Some(record) if has_started(record) => record.standing.cluster,
            _ if listed.len() > 1 => self.new_cluster(record.as_ref())?,
            _ => ClusterId::default(),
        };
        let grown = record.as_ref().filter(|record| are_later_members(record, &listed));
        let founders = grown.map_or(listed, StoreFile::founders);
        self.add_addresses(grown.map(|record| record.addresses.clone()).unwrap_or_default());
        self.start(record, (store, cluster), &founders)
    }

    /// Like [`Replica::resume`], with these options.
    pub fn resume(mut self) -> Result<Replica<S>, ReplicaOpenError> {
        // A founder whose first start has failed may lack the state that it was to bring.
        let record = self.find_store()?.filter(has_started);
        let record = record.ok_or_else(|| ReplicaOpenError::NoStore(self.dir.clone()))?;

        self.add_addresses(record.addresses.clone());
        let (identity, founders) = ((record.store, record.standing.cluster), record.founders());
        self.start(Some(record), identity, &founders)
    }

    /// Like [`Replica::join`], with these options.
    pub fn join(mut self, ticket: &[u8]) -> Result<Replica<S>, ReplicaOpenError> {
        let cut = || io::Error::new(io::ErrorKind::InvalidData, "not what `admit` gave");
        let (len, rest) = ticket.split_first_chunk().ok_or_else(cut)?;
        let (record, state) =
            rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(cut)?;
        let mut record = StoreFile::of_copy(record)?;

        if self.find_store()?.is_some() {
            let why = "the directory has a store already";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why).into());
        }
        self.check_lasting(record.store)?;
        let is_empty = self.state.get_or_insert_default().durable_index() == 0;
        require(is_empty, "the storage of a state that joins must be empty")?;

        // Until the store exists, the call can be repeated with other options.
        self.add_addresses(record.addresses.clone());
        self.choose_tls(record.store, &mut record.note)?;
        let transport = self.connect(record.store)?;
        let disk = self.open_dir()?;
        disk::replace(&*disk, STATE_FILE, state)?;
        begin_after(&disk, &record, RegionId::FIRST, StateMachine::<S>::check_file(&*disk)?)?;

        let claim = Claim::new(disk, record.store, record.standing.cluster, &record.founders())?;
        self.run(claim, StoreConfig::new(record.store), transport)
    }

    /// Adds the addresses that no option replaces.
    fn add_addresses(&mut self, mut known: BTreeMap<StoreId, String>) {
        known.append(&mut self.addresses);
        self.addresses = known;
    }

    /// Checks the options, and returns the record of the store in the directory. It creates nothing,
    /// since the directory may belong on a disk that isn't mounted yet.
    pub(super) fn find_store(&self) -> Result<Option<StoreFile>, ReplicaOpenError> {
        let millis = self.election_timeout.as_millis();
        require((100..=60_000).contains(&millis), "the election timeout must be 100 ms to 60 s")?;
        let millis = self.timeout().as_millis();
        require((1..=86_400_000).contains(&millis), "the request timeout must be 1 ms to a day")?;
        for (store, address) in &self.addresses {
            require(store.0 != 0, "the ids of stores begin at 1")?;
            require(address.len() <= ADDRESS_BYTES_MAX, "an address is too long")?;
            self.is_tcp.then(|| address::check(address)).transpose()?;
        }
        #[cfg(feature = "tcp")]
        require(
            self.is_tcp || self.tcp == TcpOptions::default(),
            "`tls`, `no_tls` and `listen` can't be combined with `transport`",
        )?;

        if !self.dir.join(IDENTITY_FILE).try_exists()? {
            return Ok(None);
        }
        Ok(StoreFile::read(&*disk::open_dir(&self.dir, WriteRoute::Written)?)?)
    }

    /// Checks that a new store may have its data in this directory.
    fn check_lasting(&mut self, store: StoreId) -> Result<(), ReplicaOpenError> {
        let Err(refusal) = disk::check_lasting(&self.dir, self.allow_memory_fs) else {
            return Ok(());
        };
        let transport = self.transport.take().map(|connect| connect(store));
        let transport = transport.filter(|it| it.is_in_process());
        let transport = transport.ok_or(ReplicaOpenError::InMemory(refusal))?;
        self.transport = Some(Box::new(|_| transport));
        Ok(())
    }

    pub(super) fn open_dir(&self) -> io::Result<Arc<dyn Disk>> {
        disk::open_dir(&self.dir, WriteRoute::default())
    }

    fn timeout(&self) -> Duration {
        self.request_timeout.unwrap_or(Duration::from_secs(10).max(6 * self.election_timeout))
    }

    fn connect(&mut self, store: StoreId) -> Result<Arc<dyn PacketTransport>, ReplicaOpenError> {
        match self.transport.take() {
            Some(connect) => Ok(connect(store)),
            #[cfg(feature = "tcp")]
            None => self.bind(store),
            #[cfg(not(feature = "tcp"))]
            None => Err(ReplicaOpenError::Invalid("set `transport`, or the feature `tcp`".into())),
        }
    }

    #[cfg(not(feature = "tcp"))]
    #[allow(clippy::ptr_arg, reason = "with the feature, it changes the note")]
    fn choose_tls(&self, _: StoreId, _: &mut String) -> Result<(), ReplicaOpenError> {
        Ok(())
    }

    /// Starts a founder, or a store that has run before. `record` is what its directory has.
    fn start(
        mut self,
        record: Option<StoreFile>,
        (store, cluster): (StoreId, ClusterId),
        founders: &[StoreId],
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let is_first = !record.as_ref().is_some_and(has_started);
        if is_first {
            self.check_lasting(store)?;
        }
        let mut note = record.map(|record| record.note).unwrap_or_default();
        self.choose_tls(store, &mut note)?;
        if is_first {
            note::set(&mut note, note::NO_STATE, self.state.is_none().then_some(""));
        }
        let disk = self.open_dir()?;
        self.check_later_state(&*disk, &note)?;

        let claim = Claim::new(disk, store, cluster, founders)?;
        let transport = self.connect(store)?;
        claim.set_note(&note)?;
        self.run(claim, StoreConfig::new(store), transport)
    }

    pub(super) fn run(
        self,
        claim: Claim,
        config: StoreConfig,
        transport: Arc<dyn PacketTransport>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let timeout = self.timeout();
        let tick = self.election_timeout / StoreConfig::new(config.store).election_ticks;
        // `check_lasting` has decided that before anything was written.
        let config = NodeConfig { tick, allow_memory_fs: true, ..NodeConfig::new(config) };

        let directory = Directory::open(claim, WalOptions::default())?;
        let log = directory.recovered().groups.get(&RegionId::FIRST);
        let brings_state = self.state.is_some() && log.is_none_or(|log| log.last == 0);
        let state = self.state.unwrap_or_default();
        let mut machine =
            StateMachine::open_with(directory.disk(), log, StateOptions::default(), state)?;
        if brings_state {
            machine.save_initial_state(config.store.store)?;
        }

        let origin = machine.origin();
        let node = NodeHandle::open(config, machine, directory, transport)?;

        let served = node.serve(|host| StateService::new(host, &origin, timeout));
        let (service, _ticker) = served.inspect_err(|_| drop(node.shutdown()))?;
        let (election_timeout, is_tcp) = (self.election_timeout, self.is_tcp);
        Ok(Replica { node, service, timeout, election_timeout, is_tcp, _ticker })
    }
}

impl From<AddressError> for ReplicaOpenError {
    fn from(error: AddressError) -> ReplicaOpenError {
        ReplicaOpenError::Invalid(error.to_string())
    }
}

fn has_started(record: &StoreFile) -> bool {
    !record.standing.starts.is_empty()
}

/// Returns whether a list differs from the founders because it has stores that are known to have joined.
fn are_later_members(record: &StoreFile, listed: &[StoreId]) -> bool {
    let mut later =
        listed.iter().filter(|id| !record.standing.founders.contains_key(id)).peekable();
    later.peek().is_some() && later.all(|id| *id == record.store || record.peers.contains_key(id))
}

fn require(holds: bool, rule: &str) -> Result<(), ReplicaOpenError> {
    if holds { Ok(()) } else { Err(ReplicaOpenError::Invalid(rule.to_owned())) }
}
