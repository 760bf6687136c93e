//! Carries out the commands.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender};
use raftstore::disk::{DirDisk, Route, WriteRoute};
use raftstore::identity::{ClusterId, Forgotten, IdentityError, Phase, StoreFile};
use raftstore::node::NodeError;
use raftstore::transport::Transport;
use raftstore::transport::local::Network;
use raftstore::transport::mixed::MixedTransport;
use raftstore::transport::tcp::{TcpConfig, TcpTransport};
use raftstore::transport::tls::{Tls, TlsError};
use raftstore::{RegionId, StoreId};

use super::args::{CliCommand, ClusterArgs, Invocation, ServeArgs, program};
use super::backup::BackupError;
use super::cert::CertError;
use super::connection::AskError;
use super::directory::{DirectoryError, check_cluster, check_store};
use super::output::Console;
use super::restore::RestoreError;
use super::server::JoinError;
use super::{peers, system};
use crate::bench::{self, BenchError};
use crate::http::{Endpoint, EndpointLimits};
use crate::memory;
use crate::server::{Password, RedisOptions, is_same_machine};
use crate::store::{KvStartError, RunningStore, StoreOptions, directory_opener};

const STORES_DEFAULT: u16 = 3;

/// For one process.
pub(super) const STORES_MAX: u16 = 15;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("{}: {source}", path.display())]
    Password { path: PathBuf, source: io::Error },
    #[error("can't listen on {address}: {source}{}", listen_hint(source))]
    Listen { address: String, source: io::Error },
    #[error("port {first} is too high: there are not enough ports after it for all stores")]
    Ports { first: u16 },
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{source}{}", hint(source))]
    Start {
        #[from]
        source: KvStartError,
    },
    #[error("store {store} failed: {source}{}", way_back(source))]
    Failed { store: StoreId, source: NodeError },
    #[error(transparent)]
    Bench(BenchError),
    #[error(transparent)]
    Backup(BackupError),
    #[error("{}{}", .0, if matches!(.0, AskError::Lost { .. }) { " with --address" } else { "" })]
    Ctl(AskError),
    #[error(transparent)]
    Cert(CertError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{} does not contain a certificate. Use `raftkv cert` to create one", .0.display())]
    NoCertificate(PathBuf),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(
        "there is no data in {} yet. To create a cluster, use --id, --peers and --listen. To join an existing \
         one, use --join HOST:PORT", .0.display()
    )]
    NewStore(PathBuf),
    #[error(
        "the addresses of the store in {} are not known yet. Use --id, --peers and --listen", .0.display()
    )]
    NoAddress(PathBuf),
    #[error(transparent)]
    Restore(RestoreError),
    /// The operating system has refused something basic, such as a thread.
    #[error("{0}")]
    System(#[from] io::Error),
}

fn listen_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            ". This machine does not have this address. If other stores use it to reach this one, set \
             --listen-peers to an address that it does have"
        }
        _ => "",
    }
}

fn hint(error: &KvStartError) -> String {
    match error {
        KvStartError::Identity { source: IdentityError::OtherCluster { owner, .. }, .. } => {
            format!(". If this is the right directory, use --cluster-id {owner}")
        }
        KvStartError::Identity { source: IdentityError::OtherFounders { .. }, .. } => {
            ". Leave out --peers to use the saved list, or list the stores that created the cluster, including any \
             that were removed. If the others are lost for good, create a new cluster from this one: raftkv recover \
             DIR"
                .to_owned()
        }
        KvStartError::Identity {
            source: IdentityError::Diverged(_) | IdentityError::Wiped(_),
            ..
        } => {
            format!(". You need to {REPLACE}")
        }
        error if error.is_damage() => format!(". If you can't restore the files, {REPLACE}"),
        _ => String::new(),
    }
}

const REPLACE: &str = "replace the store with a new one, using an empty directory and the same addresses: \
                       raftkv server --join HOST:PORT --data DIR --listen HOST:PORT --listen-peers HOST:PORT";

fn way_back(error: &NodeError) -> String {
    let what = match error {
        NodeError::Forgotten(Forgotten::Diverged { .. }) => "You need to ",
        NodeError::Forgotten(Forgotten::TooOld { .. }) => return String::new(),
        NodeError::Forgotten(_) => {
            "If you still have its latest data directory, put it back. Otherwise, "
        }
        _ => return String::new(),
    };
    format!(
        ". This data directory can no longer be used. The cluster keeps running in the meantime if a majority of \
         the stores is left. {what}{REPLACE}"
    )
}

impl RunError {
    #[must_use]
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            RunError::Start { source } if source.is_damage() => 3,
            RunError::Failed { source: NodeError::Forgotten(Forgotten::TooOld { .. }), .. } => 1,
            RunError::Failed { source: NodeError::Forgotten(_), .. } => 3,
            RunError::NewStore(_) | RunError::NoAddress(_) => 2,
            RunError::Restore(error) if error.is_damage() => 3,
            RunError::Bench(error) => error.exit_code(),
            _ => 1,
        }
    }
}

/// Runs the program with this command line, which starts with the program's name.
#[must_use]
pub fn main(line: impl IntoIterator<Item: Into<OsString>>) -> ExitCode {
    let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
    if let Some(dir) = super::generate::parse(program(), &line) {
        return super::generate::run(&dir, program());
    }

    match Invocation::parse(line) {
        Ok(invocation) => carry_out(invocation),
        Err(error) => error.exit(),
    }
}

#[must_use]
pub fn run(command: CliCommand) -> ExitCode {
    carry_out(Invocation { command, wal: None })
}

fn carry_out(Invocation { command, wal }: Invocation) -> ExitCode {
    let mut errors = match Console::start("stderr", io::stderr()) {
        Ok(errors) => errors,
        Err(e) => {
            let _ = writeln!(io::stderr(), "raftkv: cannot start a thread: {e}");
            return ExitCode::FAILURE;
        }
    };
    errors.take_panics();
    let target = env_logger::Target::Pipe(Box::new(errors.clone()));
    env_logger::Builder::new()
        .filter_level(command.log_level())
        .format_timestamp_millis()
        .target(target)
        .init();
    let outcome = match command {
        CliCommand::Cluster(args) => run_cluster(&args, wal.unwrap_or_default()),
        CliCommand::Server(args) => super::server::run(&args, wal),
        CliCommand::Ctl(ctl) => super::ctl::run(&ctl).map_err(RunError::Ctl),
        CliCommand::Cert(args) => super::cert::run(&args).map_err(RunError::Cert),
        CliCommand::Bench(options) => {
            bench::run_with(&options, wal.unwrap_or_default()).map_err(RunError::Bench)
        }
        CliCommand::Backup(backup) => super::backup::run(&backup).map_err(RunError::Backup),
        CliCommand::Restore(args) => super::restore::restore(&args).map_err(RunError::Restore),
        CliCommand::Recover(args) => super::restore::recover(&args).map_err(RunError::Restore),
        CliCommand::Wal(wal) => return super::wal::run(&wal),
    };
    let code = match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            let _ = errors.write_all(format!("raftkv: {e}\n").as_bytes());
            ExitCode::from(e.exit_code())
        }
    };
    errors.finish();
    code
}

impl ServeArgs {
    /// Returns the options for serving clients, after reading the password and certificates.
    pub(super) fn options(&self) -> Result<RedisOptions, RunError> {
        let idle = Duration::from_secs(self.idle_timeout);
        let mut options = RedisOptions {
            clients_max: self.max_clients,
            idle_timeout: (!idle.is_zero()).then_some(idle),
            trusts: if self.no_password { |_, _| true } else { is_same_machine },
            memory_max: self.max_memory.unwrap_or_else(memory::default_max),
            ..RedisOptions::default()
        };
        if let Some(path) = &self.password_file {
            let password = read_password(path)
                .map_err(|source| RunError::Password { path: path.clone(), source })?;
            options.password = Some(Password::new(password));
        }
        if let Some(dir) = &self.tls {
            let tls = Tls::open(dir)?;
            if !tls.can_accept() {
                return Err(RunError::NoCertificate(dir.clone()));
            }
            options.tls = Some(tls);
        }
        Ok(options)
    }
}

/// Reads the password, without the newline that most editors add.
pub(super) fn read_password(path: &Path) -> io::Result<Vec<u8>> {
    match std::fs::read(path)?.trim_ascii_end() {
        b"" => Err(io::Error::other("the file is empty; write the password to it")),
        password => Ok(password.to_vec()),
    }
}

pub(super) enum ProcessEvent {
    Stop,
    Ended(StoreId, Result<(), NodeError>),
}

fn run_cluster(args: &ClusterArgs, route: WriteRoute) -> Result<(), RunError> {
    let serve = &args.serve;
    let mut server = serve.options()?;
    check_cluster(&args.data)?;
    // Ask all stores, in case some have lost their data.
    let known =
        (1..=STORES_MAX).find_map(|n| record(&args.data.join(format!("store{n}"))).transpose());
    let known = known.transpose()?;
    let asked = args.stores.map(|n| (1..=u64::from(n)).map(StoreId).collect());
    let default = || (1..=u64::from(STORES_DEFAULT)).map(StoreId).collect();
    let stores: Vec<_> =
        asked.or_else(|| known.as_ref().map(StoreFile::founders)).unwrap_or_else(default);
    // The standard library doesn't have random numbers, but `RandomState` is seeded with some.
    let new = || ClusterId(RandomState::new().hash_one(0));
    let cluster = known.map_or_else(new, |record| record.standing.cluster);
    let listeners: Vec<TcpListener> =
        (0..).zip(&stores).map(|(k, _)| listen_from(args.port, k)).collect::<Result<_, _>>()?;
    let mut doors = listen_for_stores(args.port, &stores, server.tls.clone());
    let watched = listen_for_metrics(serve, stores.len())?;
    // From here on, Ctrl-C causes an orderly shutdown, so don't start any threads before this.
    let (events, ended) = watch_signals()?;
    server.clients_max = system::clients_for(server.clients_max, stores.len());

    let network = Network::new();
    let mut starts = Vec::new();
    let mut is_restart = true;
    for (&store, listener) in stores.iter().zip(listeners) {
        let data = args.data.join(format!("store{store}"));
        check_store(&data)?;
        let record = record(&data)?;
        is_restart &= record.is_some();
        if record.is_some_and(|record| record.standing.phase == Phase::HasLeft) {
            log::info!("store {store} was removed from the cluster and will not be started");
            continue;
        }
        let mut options = StoreOptions::new(store, cluster, stores.clone(), data);
        options.server = server.clone();
        options.open_disk = directory_opener(route);
        options.reads = serve.reads;
        options.set_election_timeout(serve.election_timeout);
        let transport = doors.transport(store, network.transport(store))?;
        starts.push((store, move || RunningStore::start(options, transport, listener)));
    }

    // Existing stores load their data in parallel. New ones take turns, so that no further
    // directories are created after an error.
    let together = if is_restart { starts.len() } else { 1 };
    let running = start_stores(starts, together, stores.len())?;
    let watched = show(&running, watched)?;
    announce(&greeting(&running, &watched, &args.data, serve))?;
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

/// Reads the `store` file (if any).
pub(super) fn record(path: &Path) -> Result<Option<StoreFile>, KvStartError> {
    if !path.is_dir() {
        return Ok(None);
    }
    let disk = DirDisk::open(path, Route::Written)
        .map_err(|source| KvStartError::Directory { path: path.to_owned(), source })?;
    StoreFile::read(&disk)
        .map_err(|source| KvStartError::Identity { path: path.to_owned(), source })
}

pub(super) fn listen(address: impl ToSocketAddrs + ToString) -> Result<TcpListener, RunError> {
    let name = address.to_string();
    TcpListener::bind(address).map_err(|source| RunError::Listen { address: name, source })
}

/// Binds the `k`th port after the first one.
fn listen_from(first: u16, k: u16) -> Result<TcpListener, RunError> {
    let port = first.checked_add(k).ok_or(RunError::Ports { first })?;
    listen(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
}

/// For connections from stores in other processes to those in this one.
struct Doors {
    addresses: BTreeMap<StoreId, String>,
    listeners: BTreeMap<StoreId, TcpListener>,
    tls: Option<Arc<Tls>>,
}

/// Binds the ports for other stores, which come after those for clients. The cluster also works
/// without them, so it doesn't matter if one is in use.
fn listen_for_stores(first: u16, stores: &[StoreId], tls: Option<Arc<Tls>>) -> Doors {
    let mut doors = Doors { addresses: BTreeMap::new(), listeners: BTreeMap::new(), tls };
    for (k, &store) in (stores.len() as u16..).zip(stores) {
        match listen_from(first, k).and_then(|door| Ok((door.local_addr()?, door))) {
            Ok((address, door)) => {
                doors.addresses.insert(store, address.to_string());
                doors.listeners.insert(store, door);
            }
            Err(error) => log::warn!("other stores cannot join this cluster: {error}"),
        }
    }
    doors
}

impl Doors {
    /// Creates a store's transport, with direct connections to the stores in this process.
    fn transport(
        &mut self,
        store: StoreId,
        near: Arc<dyn Transport>,
    ) -> Result<Arc<dyn Transport>, RunError> {
        let Some(door) = self.listeners.remove(&store) else { return Ok(near) };
        let own = self.addresses.get(&store).map(|address| (store, address.clone()));
        let mut config = TcpConfig::new(store, own.into_iter().collect());
        config.tls.clone_from(&self.tls);
        let far = TcpTransport::new(config, door)?;
        Ok(Arc::new(MixedTransport::new(near, far, self.addresses.clone())))
    }
}

/// Binds the port for metrics, if enabled.
pub(super) fn listen_for_metrics(
    serve: &ServeArgs,
    stores: usize,
) -> Result<Vec<TcpListener>, RunError> {
    let Some(first) = &serve.metrics else { return Ok(Vec::new()) };
    let listen_after = |(k, _)| {
        let ports = || RunError::Ports { first: peers::port_of(first) };
        listen(peers::port_after(first, k).ok_or_else(ports)?.as_str())
    };
    (0..).zip(0..stores).map(listen_after).collect()
}

pub(super) fn show(
    stores: &[Arc<RunningStore>],
    listeners: Vec<TcpListener>,
) -> Result<Vec<Endpoint>, RunError> {
    let show = |(store, listener): (&Arc<RunningStore>, TcpListener)| {
        let (name, store) = (format!("s{}-metrics", store.store()), Arc::clone(store));
        let pages = move |path: &str| store.figures().page(path);
        Endpoint::start(listener, &name, EndpointLimits::default(), pages)
    };
    let shown: io::Result<_> = stores.iter().zip(listeners).map(show).collect();
    shown.map_err(|error| {
        // The thread's error is more interesting.
        let _ = stop(stores);
        error.into()
    })
}

pub(super) fn watch_signals() -> Result<(Sender<ProcessEvent>, Receiver<ProcessEvent>), RunError> {
    raftstore::disk::explain_bus_errors()?;
    let (events, ended) = crossbeam::channel::unbounded();
    let stop = events.clone();
    // Only fails if we're about to exit anyway.
    system::on_first_signal(move || drop(stop.send(ProcessEvent::Stop)))?;
    Ok((events, ended))
}

fn is_majority(running: usize, stores: usize) -> bool {
    2 * running > stores
}

/// Runs until we receive a signal, a majority of the stores has failed, or all stores have been
/// removed from the cluster. Then stops all stores.
pub(super) fn until_stopped(
    stores: &[Arc<RunningStore>],
    events: &Sender<ProcessEvent>,
    ended: &Receiver<ProcessEvent>,
) -> Result<(), RunError> {
    for store in stores {
        let (store, events) = (Arc::clone(store), events.clone());
        let name = format!("s{}-wait", store.store());
        std::thread::Builder::new().name(name).spawn(move || {
            let outcome = store.node().wait();
            // Only fails while the program is exiting.
            let _ = events.send(ProcessEvent::Ended(store.store(), outcome));
        })?;
    }
    let (mut running, mut count) = (stores.to_vec(), stores.len());
    let failed = loop {
        let (store, source) = match ended.recv() {
            Ok(ProcessEvent::Ended(store, Err(source))) => (store, source),
            Ok(ProcessEvent::Ended(_, Ok(())) | ProcessEvent::Stop) | Err(_) => break None,
        };
        if matches!(source, NodeError::Forgotten(Forgotten::HasLeft)) {
            say(&format!(
                "Store {store} has been removed from the cluster. You can delete its data directory.\n"
            ));
            count -= 1;
        } else {
            let error = RunError::Failed { store, source };
            if !is_majority(running.len() - 1, count) {
                break Some(error);
            }
            log::error!("{error}");
        }
        for ended in running.extract_if(.., |running| running.store() == store) {
            // We already know why it has ended.
            let _ = ended.stop();
        }
        if running.is_empty() {
            return Ok(());
        }
    };
    log::info!("stopping");
    let stopped = stop(&running);
    failed.map_or(stopped, Err)
}

/// Stops all stores at the same time, and returns the first error.
fn stop(stores: &[Arc<RunningStore>]) -> Result<(), RunError> {
    std::thread::scope(|scope| {
        let stopping: Vec<_> =
            stores.iter().map(|store| (store.store(), scope.spawn(|| store.stop()))).collect();
        let mut outcome = Ok(());
        for (store, thread) in stopping {
            let stopped = thread.join().unwrap_or(Err(NodeError::Panicked("stopping")));
            if let Err(source) = stopped {
                outcome = outcome.and(Err(RunError::Failed { store, source }));
            }
        }
        outcome
    })
}

pub(super) fn greeting(
    stores: &[Arc<RunningStore>],
    watched: &[Endpoint],
    data: &Path,
    serve: &ServeArgs,
) -> String {
    let count = stores.len();
    let mut text = format!(
        "raftkv {}: {count} {} running, data in {}\n",
        env!("CARGO_PKG_VERSION"),
        if count == 1 { "store" } else { "stores" },
        data.display()
    );
    for store in stores {
        text.push_str(&format!("  store {}  {}\n", store.store(), store.address()));
    }
    if let Some(first) = stores.first() {
        let tls = serve.tls.as_ref().map(|dir| format!(" --tls --cacert {}/ca.pem", dir.display()));
        let (at, tls) = (options_for(first.address()), tls.unwrap_or_default());
        // Don't suggest a command that wouldn't work yet.
        let status = first.node().status(RegionId::FIRST);
        let is_whole = status.is_none_or(|status| status.region.peers.len() == count);
        let when = if is_whole {
            ""
        } else {
            " (once a majority of the stores is running, or all of them in a new cluster)"
        };
        text.push_str(&format!("Try: redis-cli{at}{tls} set k v{when}\n"));
    }
    for (store, endpoint) in stores.iter().zip(watched) {
        let (store, address) = (store.store(), endpoint.address());
        text.push_str(&format!("Metrics of store {store}: http://{address}/metrics\n"));
    }
    text.push_str("Ctrl-C stops.\n");
    text
}

/// Returns what `redis-cli` needs to connect to this address.
fn options_for(address: SocketAddr) -> String {
    let ip = address.ip();
    if ip.is_loopback() && ip.is_ipv4() || ip.is_unspecified() {
        format!(" -p {}", address.port())
    } else {
        format!(" -h {ip} -p {}", address.port())
    }
}

/// Prints a message (nothing happens if stdout is closed).
pub(super) fn say(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Prints a message in the background, in case stdout is blocked.
pub(super) fn announce(text: &str) -> io::Result<()> {
    Console::start("stdout", io::stdout())?.write_all(text.as_bytes())
}
