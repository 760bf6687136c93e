//! `raftkv bench` measures the performance of a cluster and checks that it doesn't lose any writes.
//!
//! ```text
//! options ─► stores (here, or where they are) ─► floor ─► clients ─► verify ─► report
//!                                                 driver ──┬── direct   to the leading store
//!                                                          └── wire     over connections
//! ```
//!
//! ```no_run
//! use kv::bench::{BenchError, BenchOptions, Workload, Wrong, run};
//! use kv::cli::CliCommand;
//!
//! let command = CliCommand::parse(["raftkv", "bench", "--clients", "1,64"])?;
//! let CliCommand::Bench(options) = command else {
//!     unreachable!()
//! };
//! let options: BenchOptions = options;
//! assert_eq!(options.workload, Workload::Commit);
//! match run(&options) {
//!     Err(BenchError::Lost(what)) => {
//!         let what: Wrong = what;
//!         panic!("{what}")
//!     }
//!     told => told?,
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! | file | contents |
//! |---|---|
//! | this one | options and the main procedure |
//! | `cluster` | an in-process cluster |
//! | `directory` | its files, which are deleted afterwards |
//! | `client` | generating requests and checking the results |
//! | `driver` | sending requests and measuring latencies |
//! | `wire` | connections to a store, and the final verification |
//! | `environment` | information about the machine |
//! | `report`, `page` | the output as a table, JSON and HTML |

mod client;
mod cluster;
mod directory;
mod driver;
mod environment;
mod page;
mod report;
mod wire;

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::{ValueEnum, value_parser};
use kv_db::node::cluster::ClusterError;
use kv_db::node::spread::{REGIONS_MAX, spread_key};
use log::LevelFilter;
use raftstore::disk::WriteRoute;

use crate::bench::client::BenchClient;
use crate::bench::cluster::Direct;
use crate::bench::directory::Data;
use crate::bench::driver::{Load, Measured, Port, ProgressLine};
use crate::bench::environment::{Environment, Floor};
use crate::bench::report::{BenchReport, Point};
use crate::bench::wire::{StoreCheck, Wire};
use crate::client::connection::{AdminConnection, AskError, Credentials};
use crate::client::waiting::IS_INTERRUPTED;
use crate::limits::VALUE_BYTES_MAX;
use crate::options::ConnectArgs;
use crate::server::Password;
use crate::store::directory_opener;
use crate::text;

pub use client::Wrong;
pub use cluster::{LocalCluster, Sync};

/// There are no results, or they can't be trusted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BenchError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// It will be deleted afterwards.
    #[error("{} is not empty. Use an empty directory for the benchmark", .0.display())]
    NotEmpty(PathBuf),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{address}: {why}")]
    Address { address: String, why: String },
    #[error("the connection to {address} failed: {source}")]
    Connection { address: SocketAddr, source: io::Error },
    #[error("{0}")]
    Protocol(String),
    #[error("a request failed: {0}")]
    Request(String),
    /// A request that the benchmark can't do without has failed.
    #[error("unexpected response from the store: {0}")]
    Unanswered(String),
    #[error("could not create a histogram: {0}")]
    Histogram(String),
    #[error("{0}")]
    System(io::Error),
    /// A read has returned a value that proves the loss of a write.
    #[error("an acknowledged write was LOST: {0}")]
    Lost(#[from] Wrong),
    /// From the final verification.
    #[error("{0} keys LOST an acknowledged write")]
    Missing(usize),
    /// A signal has ended the run. The results cover the time until then.
    #[error("the benchmark was interrupted")]
    Interrupted,
    #[error(
        "the requests have fallen behind --rate, so the latencies are lower bounds. Try a lower rate, or more --clients"
    )]
    RateMissed,
}

impl BenchError {
    /// Returns 4 if a write was lost, 130 after a signal, and otherwise 1.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            BenchError::Lost(_) | BenchError::Missing(_) => 4,
            BenchError::Interrupted => 130,
            _ => 1,
        }
    }
}

/// Values start with a 16-digit number.
pub(super) const PAYLOAD_MIN: usize = 16;
const CLIENTS_MAX: u16 = 8192;
const BATCH_MAX: u16 = 4096;
/// The clients need about 50 bytes for each key.
const KEYS_MAX: u32 = 50_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Writes that go directly to the leader in this process
    Commit,
    /// `SET` commands
    Put,
    /// `GET` commands
    Get,
    /// Both `SET` and `GET` commands
    Mixed,
}

impl Workload {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Workload::Commit => "commit",
            Workload::Put => "put",
            Workload::Get => "get",
            Workload::Mixed => "mixed",
        }
    }
}

/// Options of `raftkv bench`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct BenchOptions {
    /// Type of requests
    #[arg(value_enum, default_value = "commit")]
    pub workload: Workload,
    /// Measure these stores instead of starting a cluster
    #[arg(long = "address", value_name = "HOST:PORT", value_delimiter = ',',
        value_parser = crate::options::address, conflicts_with_all = ["sync", "stores", "data"])]
    pub addr: Vec<String>,
    /// Number of clients. If several are given, each is measured in turn
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_values_t = [1, 8, 64, 512],
        value_parser = value_parser!(u16).range(1..=i64::from(CLIENTS_MAX)))]
    pub clients: Vec<u16>,
    /// Number of requests that each client has in flight
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = value_parser!(u16).range(1..=i64::from(BATCH_MAX)))]
    pub batch: u16,
    /// Size of the values in bytes. If several are given, each is measured in turn
    #[arg(long, value_name = "BYTES,...", value_delimiter = ',', default_value = "256",
        value_parser = payload)]
    pub payload: Vec<u32>,
    /// How long to measure, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = seconds)]
    pub duration: Duration,
    /// How long to wait before that, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    pub warm_up: Duration,
    /// Send this many requests per second, even if earlier ones haven't been answered yet.
    /// Latencies include the time that a request had to wait [default: as many as possible]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Whether the stores sync their logs
    #[arg(long, value_enum, default_value = "always")]
    pub sync: Sync,
    /// Number of stores
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=15))]
    pub stores: u16,
    /// Data directory. It must be empty or not exist, and is deleted afterwards
    #[arg(long, value_name = "DIR", default_value = "raftkv-bench-data")]
    pub data: PathBuf,
    /// Save the results as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Save the results as a web page with charts
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Log level: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "warn", value_parser = text::log_level)]
    pub log: LevelFilter,
    #[arg(long, value_name = "ROUTE", conflicts_with = "addr", help = crate::options::WAL_HELP)]
    pub wal: Option<WriteRoute>,
    /// Split the cluster into this many regions first, and spread the keys evenly over them. With this
    /// option, even --regions 1, the `commit` workload also measures the time to find each key's region
    #[arg(long, value_name = "N", conflicts_with = "addr",
        value_parser = value_parser!(u16).range(1..=i64::from(REGIONS_MAX)))]
    pub regions: Option<u16>,
    /// Write this many keys first, and send each request to a random one. More keys make larger
    /// checkpoints [default: at least 64 for each client]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(KEYS_MAX)))]
    pub keys: Option<u32>,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

impl BenchOptions {
    /// Checks that the options can be combined.
    pub fn check(&self) -> Result<(), String> {
        if self.workload == Workload::Commit && !self.addr.is_empty() {
            return Err("`commit` needs stores in this process, so it can't be used with --address. Use `put` instead".into());
        }
        if self.duration.is_zero() {
            return Err("--duration must be longer than 0".into());
        }
        if self.sync == Sync::Never && self.wal.is_some_and(|route| route != WriteRoute::Written) {
            return Err("--sync never only works with --wal written".into());
        }
        if self.addr.is_empty() && self.connect != ConnectArgs::default() {
            return Err("--password-file and --tls only work with --address".into());
        }

        // Each request in flight needs a key of its own.
        let clients = self.clients.iter().copied().max().unwrap_or(0);
        match u32::from(clients) * u32::from(self.batch) {
            least if self.keys.is_some_and(|keys| keys < least) => Err(format!(
                "--keys must be at least {least}, since that many requests are in flight"
            )),
            _ => Ok(()),
        }
    }

    /// Describes the measurement for the results.
    #[must_use]
    pub fn subject(&self) -> String {
        match (&self.addr[..], self.sync) {
            ([], Sync::Always) => format!("{} stores in this process, synced", self.stores),
            ([], Sync::Never) => format!("{} stores in this process, NOT SYNCED", self.stores),
            (addresses, _) => format!("the stores at {}", addresses.join(", ")),
        }
    }
}

/// Parses a duration, which is in seconds by default.
fn seconds(text: &str) -> Result<Duration, String> {
    let duration = text::duration(text, Duration::from_secs(1))?;
    (duration <= Duration::from_hours(24)).then_some(duration).ok_or("longer than a day".into())
}

fn payload(text: &str) -> Result<u32, String> {
    match text::size(text)? {
        bytes if (PAYLOAD_MIN as u64..=VALUE_BYTES_MAX as u64).contains(&bytes) => Ok(bytes as u32),
        _ => Err(format!("use {PAYLOAD_MIN} to {VALUE_BYTES_MAX} bytes")),
    }
}

/// Runs the benchmark and prints the results. If writes were lost, the results are complete, but
/// this still returns an error.
pub fn run(options: &BenchOptions) -> Result<(), BenchError> {
    options.json.iter().chain(&options.html).try_for_each(|path| check_writable(path))?;
    let report = match &options.addr[..] {
        [] => in_process(options)?,
        addresses => elsewhere(options, addresses)?,
    };
    write(options.json.as_deref(), || format!("{:#}\n", report.json()))?;
    write(options.html.as_deref(), || report.html())?;
    let mut out = io::stdout().lock();
    // The results are already in the files, so it doesn't matter if stdout is closed.
    let _ = out.write_all(report.table().as_bytes()).and_then(|()| out.flush());
    match report.verdict.wrong.len() {
        0 if IS_INTERRUPTED.load(Ordering::Relaxed) => Err(BenchError::Interrupted),
        0 if report.points.iter().any(|it| it.measured.has_missed_rate) => {
            Err(BenchError::RateMissed)
        }
        0 => Ok(()),
        lost => Err(BenchError::Missing(lost)),
    }
}

/// Fails before a run is wasted. Leaves earlier results as they are, and no empty file.
fn check_writable(path: &Path) -> Result<(), BenchError> {
    let tried = match fs::metadata(path) {
        // The reader of a pipe would take this for the end of the results.
        Ok(found) if !found.is_file() && !found.is_dir() => Ok(()),
        Ok(_) => fs::File::options().write(true).open(path).map(drop),
        Err(_) if path.is_symlink() => Ok(()),
        Err(_) => fs::File::create_new(path).and_then(|_| fs::remove_file(path)),
    };
    tried.map_err(|source| BenchError::File { path: path.to_owned(), source })
}

fn write(path: Option<&Path>, text: impl FnOnce() -> String) -> Result<(), BenchError> {
    let Some(path) = path else { return Ok(()) };
    let failed = |source| BenchError::File { path: path.to_owned(), source };
    fs::write(path, text()).map_err(failed)
}

fn in_process(options: &BenchOptions) -> Result<BenchReport, BenchError> {
    let (route, regions) = (options.wal.unwrap_or_default(), options.regions);
    let _data = Data::create(&options.data)?;
    let environment = Environment::read(&options.data);
    let floor = floor(&options.data)?;
    let stores = u64::from(options.stores);
    // This keeps other accounts out, even where the system can't tell them apart. The standard
    // library has no random numbers, but `RandomState` is seeded with some.
    let password = RandomState::new().hash_one(0).to_string();
    let cluster = LocalCluster::start(&options.data, stores, options.sync, |store| {
        store.server.password = Some(Password::new(&password));
        if options.sync == Sync::Always {
            store.db.open_disk = directory_opener(route);
        }
    })?;
    let route = cluster.leader().write_route().unwrap_or(route);
    let address = [cluster.address()];
    let credentials = &Credentials::with_password(password.into_bytes());
    let mut connect = |clients| -> Result<Box<dyn Port + '_>, BenchError> {
        match options.workload {
            Workload::Commit => Ok(Box::new(Direct::new(&cluster, regions.is_some()))),
            _ => Ok(Box::new(Wire::connect(&address, credentials, clients)?)),
        }
    };
    let measured = (cluster.split(regions.unwrap_or(1)).map_err(BenchError::from))
        .and_then(|()| measure(options, &address, credentials, &mut connect));
    let stopped = cluster.stop();
    let (points, verdict) = measured?;
    stopped?;
    let regions = match regions {
        None => String::new(),
        Some(1) => "1 region, ".to_owned(),
        Some(count) => format!("{count} regions, "),
    };
    let subject = format!("{route} log, {regions}{}", options.subject());
    let options = options.clone();
    Ok(BenchReport { options, environment, subject, floor: Some(floor), points, verdict })
}

fn floor(path: &Path) -> Result<Floor, BenchError> {
    Floor::measure(path).map_err(|source| BenchError::File { path: path.to_owned(), source })
}

fn elsewhere(options: &BenchOptions, names: &[String]) -> Result<BenchReport, BenchError> {
    let credentials = &Credentials::read(&options.connect)
        .map_err(|error| BenchError::System(io::Error::other(error)))?;
    let addresses: Vec<SocketAddr> =
        names.iter().map(|name| resolve(name, credentials)).collect::<Result<_, _>>()?;
    let environment = Environment::read(Path::new("."));
    let synced = match wire::appendfsync(addresses[0], credentials)?.as_deref() {
        Some(b"always") => "synced",
        Some(_) => "NOT SYNCED",
        None => "whether they sync is unknown",
    };
    let mut connect = |clients| -> Result<Box<dyn Port>, BenchError> {
        Ok(Box::new(Wire::connect(&addresses, credentials, clients)?))
    };
    let (points, verdict) = measure(options, &addresses, credentials, &mut connect)?;
    let (subject, options) = (format!("{}, {synced}", options.subject()), options.clone());
    Ok(BenchReport { options, environment, subject, floor: None, points, verdict })
}

/// Returns the address of a name that answers. All clients then use that one.
fn resolve(name: &str, credentials: &Credentials) -> Result<SocketAddr, BenchError> {
    name.parse().or_else(|_| match AdminConnection::open_as(name, credentials) {
        Ok(connection) => Ok(connection.peer()),
        Err(AskError::Lost { address, source }) => {
            Err(BenchError::Address { address, why: source.to_string() })
        }
        Err(other) => Err(wire::failed(other)),
    })
}

type Connect<'a, 'p> = &'a mut dyn FnMut(usize) -> Result<Box<dyn Port + 'p>, BenchError>;

/// Measures each combination of clients and value sizes, and verifies the data that was written.
fn measure(
    options: &BenchOptions,
    addresses: &[SocketAddr],
    credentials: &Credentials,
    connect: Connect<'_, '_>,
) -> Result<(Vec<Point>, StoreCheck), BenchError> {
    let (mut points, mut verdict) = (Vec::new(), StoreCheck::default());
    // Preferably not the store that we write to.
    let reader = addresses[addresses.len() - 1];
    let sizes = options.payload.iter();
    for (&payload, &count) in sizes.flat_map(|size| options.clients.iter().map(move |n| (size, n)))
    {
        if IS_INTERRUPTED.load(Ordering::Relaxed) {
            break;
        }
        let count = usize::from(count);
        let mut clients = new_clients(options, count, payload);
        let measured = match drive(options, &mut *connect(count)?, &mut clients, payload) {
            Ok(measured) => measured,
            // The keys are evidence.
            Err(error @ BenchError::Lost(_)) => return Err(error),
            Err(error) => {
                if let Err(why) = wire::remove(reader, credentials, &clients) {
                    log::warn!("could not delete the keys that begin with `bench:`: {why}");
                }
                return Err(error);
            }
        };
        points.extend(measured.map(|measured| Point { clients: count, payload, measured }));

        let found = wire::verify(reader, credentials, &clients)?;
        verdict.acknowledged += found.acknowledged;
        verdict.keys += found.keys;
        verdict.wrong.extend(found.wrong);
        if verdict.wrong.is_empty() {
            wire::remove(reader, credentials, &clients)?;
        }
    }
    Ok((points, verdict))
}

fn new_clients(options: &BenchOptions, count: usize, payload: u32) -> Vec<BenchClient> {
    // Part of all keys, to tell them apart from those of previous runs.
    let run = fastrand::u64(..);
    let client = |number| {
        let mut client = BenchClient::new(run, number, options.batch.into(), payload as usize);
        if options.regions.is_some() {
            client.spread();
        }
        if let Some(keys) = options.keys {
            client.use_keys((keys as usize + number) / count);
        }
        client
    };
    (0..count).map(client).collect()
}

/// Fills the keys if that is needed, and runs the load. Returns `None` after an early interrupt.
fn drive(
    options: &BenchOptions,
    port: &mut dyn Port,
    clients: &mut [BenchClient],
    payload: u32,
) -> Result<Option<Measured>, BenchError> {
    /// Filling isn't measured, so it keeps about this much in flight.
    const FILL_BYTES: usize = 256 << 10;

    let load = Load {
        workload: options.workload,
        batch: options.batch.into(),
        rate: options.rate.map(f64::from),
        warm_up: options.warm_up,
        duration: options.duration,
        interrupt: &IS_INTERRUPTED,
    };
    let name = format!("{} clients, {payload} B", clients.len());
    let mut progress = ProgressLine::new(&name, options.duration);

    if options.keys.is_some() || matches!(options.workload, Workload::Get | Workload::Mixed) {
        let batch = load.batch.max(FILL_BYTES / (payload as usize + 256) / clients.len());
        driver::fill(port, clients, Load { batch, ..load })?;
    }
    let measured = driver::measure(port, clients, load, &mut progress);
    progress.finish();
    Ok(Some(measured?).filter(|measured| measured.seconds > 0.0))
}
