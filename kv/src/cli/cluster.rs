//! `raftkv cluster` runs all stores of a cluster in one process.
//!
//! At a stop, leadership is only handed over if stores in other processes can keep the cluster
//! running.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::panic::resume_unwind;
use std::sync::Arc;

use raftstore::StoreId;
use raftstore::identity::{ClusterId, Phase, StoreFile};
use raftstore::transport::PacketTransport;
use raftstore::transport::local::Network;
use raftstore::transport::mixed::MixedTransport;
use raftstore::transport::tcp::{TcpConfig, TcpTransport};
use raftstore::transport::tls::Tls;

use super::args::{CliCommand, ClusterArgs, Invocation};
use super::directory::{check_cluster, check_store, choose_for_cluster};
use super::error::RunError;
use super::output::announce;
use super::saved::SavedSettings;
use super::serve::{Probes, greeting, listen, record, refuse_given_up, remember};
use super::supervise::{is_majority, stop, until_stopped, watch_signals};
use super::system;
use crate::store::{KvStartError, RunningStore, StoreOptions, directory_opener};

const STORES_DEFAULT: u16 = 3;

/// For one process.
pub(super) const STORES_MAX: u16 = 15;

pub(super) fn run(args: &ClusterArgs, invocation: Invocation) -> Result<(), RunError> {
    let data = &choose_for_cluster(args.data.as_deref(), args.allow_memory_fs)?;
    check_cluster(data)?;
    // Ask all stores, in case some have lost their data. A removed one has outdated options.
    let records =
        (1..=STORES_MAX).filter_map(|n| record(&data.join(format!("store{n}"))).transpose());
    let has_left = |record: &StoreFile| record.standing.phase == Phase::HasLeft;
    let known = records.min_by_key(|record| record.as_ref().is_ok_and(has_left)).transpose()?;

    let mut note = SavedSettings::parse(known.as_ref().map_or("", |record| &record.note));
    let command = note.resume(invocation)?.command;
    let CliCommand::Cluster(args) = &command else { unreachable!("`resume` keeps the command") };
    let serve = &args.serve;

    let asked = args.stores.map(|n| (1..=u64::from(n)).map(StoreId).collect());
    let default = || (1..=u64::from(STORES_DEFAULT)).map(StoreId).collect();
    let stores: Vec<_> =
        asked.or_else(|| known.as_ref().map(StoreFile::founders)).unwrap_or_else(default);
    let mut server = serve.options(stores.len())?;
    serve.access.check_accounts()?;
    // The standard library doesn't have random numbers, but `RandomState` is seeded with some.
    let new = || ClusterId(RandomState::new().hash_one(0));
    let has_grown = known.iter().flat_map(|it| it.addresses.keys()).any(|id| !stores.contains(id));
    let cluster = known.map_or_else(new, |record| record.standing.cluster);
    let listeners: Vec<TcpListener> =
        (0..).zip(&stores).map(|(k, _)| listen_from(args.port, k)).collect::<Result<_, _>>()?;
    let mut doors = match listen_for_stores(args.port, &stores, server.tls.clone()) {
        // The stores in this process need no ports to reach each other.
        Err(error) if !has_grown => {
            log::warn!("other stores cannot join this cluster: {error}");
            Doors::default()
        }
        doors => doors?,
    };
    // From here on, Ctrl-C causes an orderly shutdown.
    let (events, ended) = watch_signals(serve, &server)?;
    let mut watched = Probes::start(serve, stores.len(), &ended)?;
    server.clients_max = system::clients_for(server.clients_max, stores.len());

    let network = Network::new();
    let mut starts = Vec::new();
    let mut notes = BTreeMap::new();
    let mut is_restart = true;
    let mut given_up = None;
    for (&store, listener) in stores.iter().zip(listeners) {
        let data = data.join(format!("store{store}"));
        check_store(&data)?;
        let record = record(&data)?;
        is_restart &= record.is_some();
        let own = SavedSettings::parse(record.as_ref().map_or("", |record| &record.note));
        notes.insert(store, own.with_options_of(&note));
        if let Some(Err(error)) = record.as_ref().map(|record| refuse_given_up(&data, record)) {
            log::error!("{error}");
            given_up = Some(error);
            continue;
        }
        if record.is_some_and(|record| record.standing.phase == Phase::HasLeft) {
            log::info!("store {store} was removed from the cluster and will not be started");
            continue;
        }
        let mut options = StoreOptions::new(store, cluster, stores.clone(), data);
        options.server = server.clone();
        options.db.open_disk = directory_opener(serve.wal.unwrap_or_default());
        options.db.founds_alone = true;
        // The directory was checked above, and a cluster that exists in memory may replace a store.
        options.db.node.allow_memory_fs = true;
        options.db.reads = serve.reads;
        options.set_election_timeout(serve.election_timeout);
        let transport = doors.transport(store, network.transport(store), serve.access.no_tls)?;
        starts.push((store, move || RunningStore::start(options, transport, listener)));
    }
    if let Some(error) = given_up.filter(|_| starts.is_empty()) {
        return Err(error);
    }

    // Existing stores load their data in parallel. New ones take turns, so that no further
    // directories are created after an error.
    let together = if is_restart { starts.len() } else { 1 };
    let running = start_stores(starts, together, stores.len())?;
    // Stores in one process fail together, whatever zones they had on their own.
    running.iter().for_each(|store| store.service().set_zone(None));
    running.iter().for_each(|store| remember(store, &notes[&store.store()]));
    // The port of a store that doesn't run is closed, or it would pass for healthy.
    let mut ids = stores.iter();
    watched.retain(|probes| {
        let id = ids.next().copied();
        let store = running.iter().find(|store| Some(store.store()) == id);
        store.inspect(|store| probes.show(store)).is_some()
    });
    announce(&greeting(&running, &watched, data, serve, ""))?;
    until_stopped(&running, &events, &ended)
}

/// Starts the stores, `together` at a time. Damaged ones are left out as long as a majority of the
/// `founders` runs. After any other error, all stores are stopped.
fn start_stores(
    mut starts: Vec<(StoreId, impl FnOnce() -> Result<RunningStore, KvStartError> + Send)>,
    together: usize,
    founders: usize,
) -> Result<Vec<Arc<RunningStore>>, RunError> {
    let mut running = Vec::new();
    let mut damaged = Vec::new();
    let mut fatal = None;
    while !starts.is_empty() && fatal.is_none() {
        std::thread::scope(|scope| {
            let threads = starts.drain(..together.min(starts.len())).map(|(store, start)| {
                let thread = std::thread::Builder::new().name(format!("s{store}-start"));
                (store, thread.spawn_scoped(scope, start))
            });
            for (store, thread) in threads.collect::<Vec<_>>() {
                match thread.map(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic))) {
                    Ok(Ok(started)) => running.push(Arc::new(started)),
                    Ok(Err(e)) if e.is_damage() => damaged.push((store, RunError::from(e))),
                    Ok(Err(e)) => _ = fatal.get_or_insert(RunError::from(e)),
                    Err(e) => _ = fatal.get_or_insert(RunError::from(e)),
                }
            }
        });
    }

    for (store, error) in damaged {
        if fatal.is_none() && is_majority(running.len(), founders) {
            log::error!("store {store} can't start: {error}");
        } else {
            fatal.get_or_insert(error);
        }
    }
    let Some(error) = fatal else { return Ok(running) };
    // We're already reporting an error, so ignore this one.
    let _ = stop(&running);
    Err(error)
}

/// Binds the `k`th port after the first one.
fn listen_from(first: u16, k: u16) -> Result<TcpListener, RunError> {
    let port = first.checked_add(k).ok_or(RunError::Ports { first })?;
    listen(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).to_string())
        .map_err(|error| RunError::ClusterPort(Box::new(error)))
}

/// For connections from stores in other processes to those in this one.
#[derive(Default)]
struct Doors {
    addresses: BTreeMap<StoreId, String>,
    listeners: BTreeMap<StoreId, TcpListener>,
    tls: Option<Arc<Tls>>,
}

/// Binds the ports for other stores, which come after those for clients. It's all or none, since a
/// store with a port would look for a neighbor without one on the network.
fn listen_for_stores(
    first: u16,
    stores: &[StoreId],
    tls: Option<Arc<Tls>>,
) -> Result<Doors, RunError> {
    let mut doors = Doors { tls, ..Doors::default() };
    for (k, &store) in (stores.len() as u16..).zip(stores) {
        let door = listen_from(first, k)?;
        doors.addresses.insert(store, door.local_addr()?.to_string());
        doors.listeners.insert(store, door);
    }
    Ok(doors)
}

impl Doors {
    /// Creates a store's transport, with direct connections to the stores in this process.
    fn transport(
        &mut self,
        store: StoreId,
        near: Arc<dyn PacketTransport>,
        no_tls: bool,
    ) -> Result<Arc<dyn PacketTransport>, RunError> {
        let Some(door) = self.listeners.remove(&store) else { return Ok(near) };
        let own = self.addresses.get(&store).map(|address| (store, address.clone()));
        let mut config = TcpConfig::new(store, own.into_iter().collect());
        config.tls.clone_from(&self.tls);
        config.no_tls = no_tls;
        let far = TcpTransport::new(config, door)?;
        Ok(Arc::new(MixedTransport::new(near, far, self.addresses.clone())))
    }
}
