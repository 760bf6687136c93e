//! `raftkv server --join` adds a new store to a running cluster.
//!
//! A store takes the following steps to join a cluster. The directory only counts as used after the
//! last one. If the store is killed before that, it can start over, and gets the same id because it
//! has saved the number `start`.
//!
//! ```text
//! CTL JOIN start address    the cluster gives it an id, and adds it as a learner
//! CTL INVITE id start       the founders, and what is known of all stores: the file `store`
//! BACKUP JOIN               the first region, as of an entry after the one that made it a member
//! ```
//!
//! If there are other regions, the running store receives its share of them from their leaders.

use std::fs::{self, OpenOptions};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crossbeam::channel::Receiver;
use raftstore::StoreId;
use raftstore::disk::{self, DirDisk, Disk, WriteRoute};
use raftstore::identity::{IdentityError, Phase, StoreFile};
use raftstore::transport::account::{Account, is_loopback};

use super::args::{AccessArgs, ServerArgs};
use super::backup::{BackupError, fetch};
use super::contact::ClusterContact;
use super::directory::{JOIN_FILE, START_FILE, check_new, clear};
use super::error::RunError;
use super::peers::Peers;
use super::reconcile::Membership;
use super::restore::{RestoreError, place};
use super::saved::SavedSettings;
use super::serve::listen_when_named;
use super::server::Launch;
use super::supervise::{ProcessEvent, patiently};
use crate::client::connection::{AdminConnection, AskError, Credentials};
use crate::client::dialer::PING_TIMEOUT;
use crate::options::ConnectArgs;
use crate::server::backup::Extent;

/// For the cluster to add a store that it has accepted.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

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
    #[error("the cluster has not added store {0} yet. Make sure that it has a leader")]
    NotAdded(StoreId),
    #[error(
        "each store of this cluster needs about {} MiB of memory, but --max-memory is {} MiB here. Raise it, or first \
         split the cluster's data, e.g. with `raftkv ctl set region-bytes 16mb`", .needed >> 20, .max >> 20
    )]
    TooSmall { needed: u64, max: u64 },
    #[error(
        "this store runs as {own}, but the one at {address} runs as {other}, so they would refuse each other. Start \
         this one under that account: {}`sudo -u '#{}' raftkv server ...`. To mix accounts, give every store --tls DIR, or \
         --no-tls if you trust all accounts of this machine",
        if *own == Account(0) { "leave out `sudo`, or use " } else { "" }, other.0
    )]
    OtherAccount { own: Account, other: Account, address: SocketAddr },
}

/// Joins the cluster of the store at `cluster`, and sets up the data directory.
pub(super) fn join(
    args: &ServerArgs,
    cluster: &str,
    note: &mut SavedSettings,
    signals: &Receiver<ProcessEvent>,
) -> Result<Launch, RunError> {
    check_new(&args.data)?;
    if args.data.join(JOIN_FILE).exists() {
        clear(&args.data)?;
    }
    let AccessArgs { password_file, tls, .. } = args.serve.access.clone();
    let mut contact = ClusterContact {
        name: cluster,
        credentials: Credentials::read(&ConnectArgs { password_file, tls })
            .map_err(JoinError::from)?,
        // If the election timeout is long, the network is probably slow.
        timeout: PING_TIMEOUT.max(2 * args.serve.election_timeout),
        signals,
        answered: None,
        connection: None,
    };

    log::info!("asking {cluster} to add this store to its cluster");
    // This connection proves that the cluster can reach us at its local address.
    let is_passing =
        |error: &RunError| matches!(error, RunError::Join(it) if is_not_up(it) || is_not_ready(it));
    let local_ip = || {
        // The password and the data would cross the network too. A name may only resolve after a while.
        let nearest =
            cluster.to_socket_addrs().into_iter().flatten().max_by_key(|at| is_loopback(at.ip()));
        args.serve.access.check_exposure([], nearest)?;
        Ok(contact.ask(|connection| Ok(connection.local_ip())).map_err(JoinError::from)?)
    };
    let ip = patiently("join", signals, is_passing, local_ip)?;
    let free = SocketAddr::new(ip, 0).to_string();
    let clients = listen_when_named(args.listen.as_ref().unwrap_or(&free), signals)?;
    let others = listen_when_named(args.listen_peers.as_ref().unwrap_or(&free), signals)?;
    let (at, for_others) = (clients.local_addr()?, others.local_addr()?);
    args.serve.access.check_exposure([at], [for_others, SocketAddr::new(ip, for_others.port())])?;
    let address = match (&args.advertise, &args.listen_peers) {
        (Some(address), _) => address.clone(),
        (None, Some(address)) if !for_others.ip().is_unspecified() => address.clone(),
        _ => SocketAddr::new(ip, for_others.port()).to_string(),
    };
    check_account(&mut contact, &args.serve.access, signals)?;
    check_memory(&mut contact, args.serve.memory_max(1)?, signals)?;
    let dir = DirDisk::open_with(&args.data, WriteRoute::Written)?;
    let mut record = ask_to_join(&mut contact, &address, start_number(&dir)?, signals)?;
    let store = record.store;
    let peers = Peers::from(record.addresses.clone()).with(store, address);
    note.set("listen", args.listen.clone().unwrap_or_else(|| at.to_string()));
    note.set("listen-peers", args.listen_peers.clone().unwrap_or_else(|| for_others.to_string()));
    if let Some(id) = args.cluster_id.filter(|id| *id != record.standing.cluster.0) {
        log::warn!(
            "--cluster-id is {id}, but the id of the cluster is {}",
            record.standing.cluster
        );
        note.set("cluster-id", id);
    }
    record.note = note.to_string();
    log::info!("store {store} downloads the data of the first region");
    let taken = take_state(&mut contact, &args.data, &record, signals);
    // After a failure, don't let the cluster wait for this id. If it can't spare it, the next attempt keeps it.
    let remove = || contact.ask_briefly(&["CTL", "REMOVE", &store.to_string()]);
    if taken.is_ok() || !remove().is_some_and(|error| error.is_impossible()) {
        let _ = fs::remove_file(args.data.join(START_FILE));
    }
    taken?;
    log::info!("store {store} has joined the cluster through {cluster}");
    let membership =
        Membership { store, cluster: record.standing.cluster, founders: record.founders(), peers };
    Ok(Launch { membership, clients, others })
}

/// Returns the random number that identifies this store to the cluster: that of an interrupted
/// attempt, or a new one, which it saves.
fn start_number(dir: &DirDisk) -> Result<u64, RunError> {
    let saved = disk::read(dir, START_FILE)?.unwrap_or_default();
    if let Some(start @ 1..) = saved.first_chunk().copied().map(u64::from_le_bytes) {
        return Ok(start);
    }

    let start = dir.random().max(1);
    disk::replace(dir, START_FILE, &start.to_le_bytes())?;
    Ok(start)
}

fn ask(
    contact: &mut ClusterContact<'_>,
    words: &[&str],
    signals: &Receiver<ProcessEvent>,
) -> Result<Vec<u8>, RunError> {
    patiently("join", signals, is_not_ready, || Ok(contact.ask(|it| it.ask(words))?))
}

/// Refuses to join stores that couldn't talk to this one. Both ends of a connection check the other's
/// account, so it doesn't help that one of them trusts root.
fn check_account(
    contact: &mut ClusterContact<'_>,
    access: &AccessArgs,
    signals: &Receiver<ProcessEvent>,
) -> Result<(), RunError> {
    let mut text = |words: &[&str]| {
        ask(contact, words, signals).map(|reply| String::from_utf8_lossy(&reply).into_owned())
    };
    let we_check = access.lacks_tls();
    let info = text(&["INFO"])?;
    let they_check = info.contains("raftkv_private_peer_port:1");
    if !we_check && !they_check {
        return Ok(());
    }

    // The client port may be a proxy's, and any program may have the peer port of a silent store.
    let stores = text(&["CTL", "STORES"])?;
    let running = stores.lines().filter(|line| !line.contains("state=silent"));
    let (own, asked) = (Account::own(), info.lines().find_map(|it| it.strip_prefix("store:")));
    for line in running {
        let field = |name| line.split_whitespace().find_map(|it| it.strip_prefix(name));
        // The other stores may have other options than the one that has answered.
        let it_checks = they_check && field("id=") == asked;
        for address in
            field("address=").and_then(|it| it.to_socket_addrs().ok()).into_iter().flatten()
        {
            let Some(other) = Account::listening_at(address) else { continue };
            if (we_check && !own.trusts(other)) || (it_checks && !other.trusts(own)) {
                return Err(JoinError::OtherAccount { own, other, address }.into());
            }
        }
    }
    Ok(())
}

/// Refuses to download a first region that this store can't hold. A full store with the same limit may
/// be somewhat above it, and must still be replaceable.
fn check_memory(
    contact: &mut ClusterContact<'_>,
    max: u64,
    signals: &Receiver<ProcessEvent>,
) -> Result<(), RunError> {
    let number = |reply: Vec<u8>, name: &str| {
        let reply = String::from_utf8_lossy(&reply);
        reply.split_whitespace().find_map(|field| field.strip_prefix(name)?.parse::<u64>().ok())
    };
    let data = number(ask(contact, &["CTL", "REGIONS", ""], signals)?, "bytes=").unwrap_or(0);
    let used = number(ask(contact, &["INFO", "memory"], signals)?, "used_memory:").unwrap_or(0);

    // Keys take up to half more than their size. The rest of what that store uses is for other things.
    match used.min(data + data / 2) {
        needed if needed > max.saturating_add(max / 4) => {
            Err(JoinError::TooSmall { needed, max }.into())
        }
        _ => Ok(()),
    }
}

/// Asks the cluster for a new id, and for what is needed to connect to the other stores.
fn ask_to_join(
    contact: &mut ClusterContact<'_>,
    address: &str,
    start: u64,
    signals: &Receiver<ProcessEvent>,
) -> Result<StoreFile, RunError> {
    let number = start.to_string();
    let id = ask(contact, &["CTL", "JOIN", &number, address], signals)?;
    let id = String::from_utf8_lossy(&id).into_owned();
    let record = ask(contact, &["CTL", "INVITE", &id, &number], signals)?;
    let record = StoreFile::of_copy(&record).map_err(JoinError::from)?;
    match record.standing.phase {
        Phase::Founded => Ok(record),
        _ => {
            Err(JoinError::from(IdentityError::Damaged("its cluster has not been created yet"))
                .into())
        }
    }
}

/// Returns true if the store can't answer yet.
fn is_not_ready(error: &JoinError) -> bool {
    matches!(error, JoinError::Store(error) if error.is_passing() || error.is_silence())
}

/// Returns true if the connection may have failed because the store, its name or its network isn't up
/// yet. A proxy accepts connections even then, and closes them.
fn is_not_up(error: &JoinError) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, Other};
    let JoinError::Store(AskError::Lost { source, .. }) = error else { return false };
    !matches!(source.kind(), InvalidData | InvalidInput | Other)
}

/// Downloads the first region, once the store has become a member of the cluster.
fn take_state(
    contact: &mut ClusterContact<'_>,
    data: &Path,
    record: &StoreFile,
    signals: &Receiver<ProcessEvent>,
) -> Result<(), RunError> {
    let path = data.join(JOIN_FILE);
    // An interrupted attempt may have left it, and under another user.
    let _ = fs::remove_file(&path);
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&path);
    let file =
        file.map_err(|source| JoinError::from(BackupError::File { path: path.clone(), source }))?;

    let deadline = Instant::now() + JOIN_TIMEOUT;
    let is_passing = |error: &JoinError| match error {
        JoinError::State(BackupError::Store(error)) => {
            (error.is_passing() || error.is_silence()) && Instant::now() < deadline
        }
        JoinError::NotAdded(_) => Instant::now() < deadline,
        _ => false,
    };
    let taken = patiently("join", signals, is_passing, || {
        // Only a store's error is a reason to ask another one.
        let download = |it: &mut AdminConnection| match fetch(it, Extent::FirstRegion, &file, &path)
        {
            Err(BackupError::Store(error)) => Err(error),
            outcome => Ok(outcome),
        };
        contact.ask(download).map_err(BackupError::from)??;
        // The store closes the connection after a backup.
        contact.connection = None;

        // If the data is from before we became a member, the store would conclude that
        // it was removed.
        place(data, &path, record)?.then_some(()).ok_or(JoinError::NotAdded(record.store))
    });
    // If this fails, the next start will ignore the file.
    let _ = fs::remove_file(&path);
    taken
}
