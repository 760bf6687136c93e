//! `raftkv server` starts a single store, after creating or joining a cluster if necessary.
//!
//! All addresses are saved in the data directory, so `--data` is all that's needed the next time.
//! So are the paths of the password and the certificates, or the store would come back unprotected.
//!
//! A store takes the following steps to join a cluster. The directory only counts as used after the
//! last one. If the store is killed before that, it can start over, and gets the same id because it
//! has saved the number `start`.
//!
//! ```text
//! CTL JOIN start address    the cluster gives it an id, and adds it as a learner
//! CTL INVITE id start       the founders, and what is known of all stores: the file `store`
//! BACKUP                    the state, as of an entry after the one that made it a member
//! ```

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError};
use raftstore::StoreId;
use raftstore::disk::{self, DirDisk, Disk, Route, WriteRoute};
use raftstore::identity::{ClusterId, IdentityError, Phase, StoreFile};
use raftstore::transport::tcp::{TcpConfig, TcpTransport};

use super::args::{ServeArgs, ServerArgs};
use super::backup::{BackupError, fetch};
use super::directory::{JOIN_FILE, START_FILE, check_new, check_store, clear};
use super::error::RunError;
use super::output::announce;
use super::peers::Peers;
use super::restore::{RestoreError, place};
use super::serve::{greeting, listen, listen_for_metrics, record, show};
use super::supervise::{ProcessEvent, until_stopped, watch_signals};
use super::system;
use crate::client::connection::{AdminConnection, AskError};
use crate::options::{ConnectArgs, has_host_name, reachable};
use crate::store::{RunningStore, StoreOptions, directory_opener};

/// For the cluster to accept a new store.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

const ASK_PERIOD: Duration = Duration::from_millis(100);

/// If the cluster isn't ready by then, log the reason.
const LOG_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("{0}")]
    Store(#[from] AskError),
    #[error(transparent)]
    State(#[from] BackupError),
    #[error(transparent)]
    Place(#[from] RestoreError),
    #[error("unexpected response from the cluster: {0}")]
    Invitation(#[from] IdentityError),
    #[error(
        "store {0} was not added to the cluster within {JOIN_TIMEOUT:?}. Make sure that the cluster has a leader, then try again"
    )]
    Timeout(StoreId),
    #[error("stopped before the store has joined the cluster")]
    Stopped,
}

/// The settings saved in the `store` file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SavedSettings {
    pub(super) listen: Option<String>,
    pub(super) listen_peers: Option<String>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) tls: Option<PathBuf>,
    pub(super) wal: Option<WriteRoute>,
}

impl SavedSettings {
    pub(super) fn parse(text: &str) -> SavedSettings {
        let field = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
            line.map(str::to_owned)
        };
        SavedSettings {
            listen: field("listen"),
            listen_peers: field("listen-peers"),
            password_file: field("password-file").map(PathBuf::from),
            tls: field("tls").map(PathBuf::from),
            wal: field("wal").and_then(|name| name.parse().ok()),
        }
    }

    /// Uses the paths from the previous start if no others were given.
    fn protect(&self, args: &ServerArgs) -> ServeArgs {
        let mut serve = args.serve.clone();
        if !serve.no_password {
            serve.password_file = serve.password_file.or_else(|| self.password_file.clone());
        }
        if !args.no_tls {
            serve.tls = serve.tls.or_else(|| self.tls.clone());
        }
        serve
    }

    /// Saves the paths for the next start, in case it has a different working directory.
    fn remember(&mut self, serve: &ServeArgs) {
        let whole = |path: &Option<PathBuf>| std::path::absolute(path.as_ref()?).ok();
        (self.password_file, self.tls) = (whole(&serve.password_file), whole(&serve.tls));
    }
}

impl fmt::Display for SavedSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.listen.iter().try_for_each(|listen| writeln!(f, "listen={listen}"))?;
        self.listen_peers.iter().try_for_each(|listen| writeln!(f, "listen-peers={listen}"))?;
        self.wal.iter().try_for_each(|route| writeln!(f, "wal={route}"))?;
        let paths = [("password-file", &self.password_file), ("tls", &self.tls)];
        let mut known = paths.iter().filter_map(|(name, path)| Some((name, path.as_ref()?)));
        known.try_for_each(|(name, path)| writeln!(f, "{name}={}", path.display()))
    }
}

struct Launch {
    store: StoreId,
    cluster: ClusterId,
    founders: Vec<StoreId>,
    peers: Peers,
    clients: TcpListener,
    others: TcpListener,
    note: SavedSettings,
}

pub(super) fn run(
    args: &ServerArgs,
    wal: Option<WriteRoute>,
    advertise_clients: Option<String>,
) -> Result<(), RunError> {
    check_store(&args.data)?;
    let known = record(&args.data)?;
    let saved = known
        .as_ref()
        .map_or_else(SavedSettings::default, |record| SavedSettings::parse(&record.note));
    let wal = wal.or(saved.wal);
    let serve = &saved.protect(args);
    let server = serve.options()?;
    if known.is_some() {
        // We may have been interrupted right after joining. The file is as large as all data.
        let _ = fs::remove_file(args.data.join(JOIN_FILE));
        let _ = fs::remove_file(args.data.join(START_FILE));
    }
    let (events, ended) = watch_signals()?;
    let watched = listen_for_metrics(serve, 1)?;
    let mut launch = match (&args.join, known) {
        (Some(address), None) => join(args, address, &ended)?,
        // This store was supposed to create a cluster, but never got around to it.
        (Some(address), Some(known)) if known.standing.phase == Phase::New => {
            clear(&args.data)?;
            join(args, address, &ended)?
        }
        (_, known) => prepare(args, known, saved)?,
    };
    launch.note.remember(serve);
    launch.note.wal = wal;
    let Launch { store, cluster, founders, peers, clients, others, note } = launch;
    let mut config = TcpConfig::new(store, peers.addresses().clone());
    // If the election timeout is long, the network is probably slow.
    config.connect_timeout = config.connect_timeout.max(2 * serve.election_timeout);
    config.tls.clone_from(&server.tls);
    let transport = TcpTransport::new(config, others)?;
    let mut options = StoreOptions::new(store, cluster, founders, args.data.clone());
    options.server = server;
    options.open_disk = directory_opener(wal.unwrap_or_default());
    options.reads = serve.reads;
    options.set_election_timeout(serve.election_timeout);
    options.server.clients_max = system::clients_for(options.server.clients_max, 1);
    let running = [Arc::new(RunningStore::start(options, Arc::new(transport), clients)?)];
    let named = note.listen.as_deref().filter(|listen| has_host_name(listen));
    if let Some(address) = advertise_clients.as_deref().or(named) {
        running[0].advertise(address);
    }
    if let Err(error) = running[0].node().set_note(&note.to_string()) {
        log::warn!(
            "store {store}: cannot save the options, so use the same options for the next start: {error}"
        );
    }
    let watched = show(&running, watched)?;
    announce(&greeting(&running, &watched, &args.data, serve))?;
    until_stopped(&running, &events, &ended)
}

/// Combines the arguments with the saved settings.
fn prepare(
    args: &ServerArgs,
    known: Option<StoreFile>,
    note: SavedSettings,
) -> Result<Launch, RunError> {
    let new_store = || match &known {
        Some(_) => RunError::NoAddress(args.data.clone()),
        None => RunError::NewStore(args.data.clone()),
    };
    let store = args.id.map(StoreId).or_else(|| known.as_ref().map(|record| record.store));
    let saved = known.as_ref().map(|record| Peers::from(record.addresses.clone()));
    let peers = args.peers.clone().or(saved.filter(|peers| !peers.addresses().is_empty()));
    let listen_at = args.listen.clone().or(note.listen);
    let (Some(store), Some(mut peers), Some(listen_at)) = (store, peers, listen_at) else {
        return Err(new_store());
    };
    // By default, stores announce the address that they listen on.
    let is_same = args.peers.is_none() && peers.address(store) == note.listen_peers.as_deref();
    let listens = args.listen_peers.as_ref().filter(|at| is_same && reachable(at).is_ok());
    if let Some(address) = args.advertise.as_ref().or(listens) {
        peers = peers.with(store, address.clone());
    }
    let own = peers.address(store).map(str::to_owned);
    let named = if args.peers.is_some() { own.clone() } else { None };
    let listen_peers = args.listen_peers.clone().or(named).or(note.listen_peers).or(own);
    let listen_peers = listen_peers.ok_or_else(new_store)?;
    let standing = known.as_ref().map(|record| &record.standing);
    let cluster =
        args.cluster_id.map(ClusterId).or(standing.map(|s| s.cluster)).unwrap_or_default();
    // If the arguments contain a list of stores, it must match the founders of the cluster. For
    // stores that joined later, it has no other purpose.
    let founders = match &known {
        Some(record) if record.joined != 0 || args.peers.is_none() => record.founders(),
        _ => peers.stores(),
    };
    Ok(Launch {
        store,
        cluster,
        founders,
        clients: listen(listen_at.as_str())?,
        others: listen(listen_peers.as_str())?,
        note: SavedSettings {
            listen: Some(listen_at),
            listen_peers: Some(listen_peers),
            ..SavedSettings::default()
        },
        peers,
    })
}

/// Joins the cluster of the store at `cluster`, and sets up the data directory.
fn join(
    args: &ServerArgs,
    cluster: &str,
    signals: &Receiver<ProcessEvent>,
) -> Result<Launch, RunError> {
    check_new(&args.data)?;
    if args.data.join(JOIN_FILE).exists() {
        clear(&args.data)?;
    }
    let ServeArgs { password_file, tls, .. } = args.serve.clone();
    let how = ConnectArgs { password_file, tls };
    let connect = || AdminConnection::open(cluster, &how);
    let mut connection = connect().map_err(JoinError::from)?;
    // This connection proves that the cluster can reach us at its local address.
    let ip = connection.local_ip();
    let free = SocketAddr::new(ip, 0).to_string();
    let clients = listen(args.listen.as_ref().unwrap_or(&free).as_str())?;
    let others = listen(args.listen_peers.as_ref().unwrap_or(&free).as_str())?;
    let (at, for_others) = (clients.local_addr()?, others.local_addr()?);
    let address = match (&args.advertise, &args.listen_peers) {
        (Some(address), _) => address.clone(),
        (None, Some(address)) if !for_others.ip().is_unspecified() => address.clone(),
        _ => SocketAddr::new(ip, for_others.port()).to_string(),
    };
    let dir = DirDisk::open(&args.data, Route::Written)?;
    let mut record = ask_to_join(&mut connection, &address, start_number(&dir)?, signals)?;
    let (store, mut note) = (record.store, SavedSettings::parse(&record.note));
    note.listen = Some(args.listen.clone().unwrap_or_else(|| at.to_string()));
    note.listen_peers = Some(args.listen_peers.clone().unwrap_or_else(|| for_others.to_string()));
    let peers = Peers::from(record.addresses.clone()).with(store, address);
    note.remember(&args.serve);
    record.note = note.to_string();
    let taken = take_state(connect, &args.data, &record, signals);
    let _ = fs::remove_file(args.data.join(START_FILE));
    if let Err(error) = taken {
        // The next attempt gets a new id, so don't let the cluster wait for this one.
        let _ = connect().and_then(|mut c| c.ask(&["CTL", "REMOVE", &store.to_string()]));
        return Err(error.into());
    }
    log::info!("store {store} has joined the cluster through {cluster}");
    let replicas = connect().and_then(|mut c| c.ask(&["CTL", "GET", "REPLICAS"]));
    if replicas.is_ok_and(|replicas| replicas[..] == *b"1") {
        log::warn!(
            "the cluster has a single voter, and stops if that store fails. Once there are three stores, run \
             `raftkv ctl set replicas 3`"
        );
    }
    Ok(Launch {
        store,
        cluster: record.standing.cluster,
        founders: record.founders(),
        peers,
        clients,
        others,
        note,
    })
}

/// Returns a random number for joining the cluster, or that of an interrupted attempt.
fn start_number(dir: &DirDisk) -> io::Result<u64> {
    let saved = disk::read(dir, START_FILE)?.and_then(|bytes| bytes.try_into().ok());
    if let Some(start) = saved.map(u64::from_le_bytes).filter(|start| *start != 0) {
        return Ok(start);
    }
    let start = dir.random().max(1);
    disk::replace(dir, START_FILE, &start.to_le_bytes())?;
    Ok(start)
}

/// Asks the cluster for a new id, and for what is needed to connect to the other stores.
fn ask_to_join(
    connection: &mut AdminConnection,
    address: &str,
    start: u64,
    signals: &Receiver<ProcessEvent>,
) -> Result<StoreFile, JoinError> {
    let number = start.to_string();
    let id = until_ready(signals, || connection.ask(&["CTL", "JOIN", &number, address]))?;
    let id = String::from_utf8_lossy(&id).into_owned();
    let record = until_ready(signals, || connection.ask(&["CTL", "INVITE", &id, &number]))?;
    let record = StoreFile::of_copy(&record)?;
    match record.standing.phase {
        Phase::Founded => Ok(record),
        _ => Err(IdentityError::Damaged("its cluster has not been created yet").into()),
    }
}

/// Retries until the cluster is ready.
fn until_ready<T>(
    signals: &Receiver<ProcessEvent>,
    mut ask: impl FnMut() -> Result<T, AskError>,
) -> Result<T, JoinError> {
    let began = Instant::now();
    let mut has_logged = false;
    loop {
        match ask() {
            Err(error) if error.is_passing() && began.elapsed() < JOIN_TIMEOUT => {
                if began.elapsed() > LOG_AFTER && !std::mem::replace(&mut has_logged, true) {
                    log::info!("still trying to join: {error}");
                }
                pause(signals)?;
            }
            outcome => return Ok(outcome?),
        }
    }
}

/// Waits before the next attempt, or fails if the program is told to stop.
fn pause(signals: &Receiver<ProcessEvent>) -> Result<(), JoinError> {
    match signals.recv_timeout(ASK_PERIOD) {
        Err(RecvTimeoutError::Timeout) => Ok(()),
        _ => Err(JoinError::Stopped),
    }
}

/// Downloads all data, once the store has become a member of the cluster.
fn take_state(
    connect: impl Fn() -> Result<AdminConnection, AskError>,
    data: &Path,
    record: &StoreFile,
    signals: &Receiver<ProcessEvent>,
) -> Result<(), JoinError> {
    let path = data.join(JOIN_FILE);
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&path);
    let file = file.map_err(|source| BackupError::File { path: path.clone(), source })?;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let taken = loop {
        let fetched =
            connect().map_err(BackupError::from).and_then(|mut c| fetch(&mut c, &file, &path));
        match fetched {
            // If the data is from before we became a member, the store would conclude that
            // it was removed.
            Ok(_) if place(data, &path, record)? => break Ok(()),
            Ok(_) => {}
            Err(BackupError::Store(error)) if error.is_passing() => {}
            Err(error) => break Err(error.into()),
        }
        if Instant::now() >= deadline {
            break Err(JoinError::Timeout(record.store));
        }
        if let Err(stopped) = pause(signals) {
            break Err(stopped);
        }
    };
    // If this fails, the next start will ignore the file.
    let _ = fs::remove_file(&path);
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_round_trips() {
        let note = SavedSettings {
            listen: Some("[::1]:7001".into()),
            listen_peers: None,
            password_file: Some("/etc/raftkv/pass word".into()),
            tls: Some("/etc/raftkv/tls".into()),
            wal: Some(WriteRoute::Direct),
        };
        assert_eq!(SavedSettings::parse(&note.to_string()), note);
        assert_eq!(SavedSettings::parse(""), SavedSettings::default());
    }
}
