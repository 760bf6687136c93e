//! The steps of a start that `raftkv cluster` and `raftkv server` have in common.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftstore::RegionId;
use raftstore::disk::{DirDisk, Route};
use raftstore::identity::StoreFile;
use raftstore::transport::tls::Tls;

use super::args::ServeArgs;
use super::error::RunError;
use super::saved::SavedSettings;
use super::supervise::stop;
use crate::http::{Endpoint, EndpointLimits};
use crate::memory;
use crate::options::{self, read_password};
use crate::server::{Password, RedisOptions, is_same_machine};
use crate::store::{KvStartError, RunningStore};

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

/// Saves the options for the next start.
pub(super) fn remember(store: &RunningStore, note: &SavedSettings) {
    if let Err(error) = store.node().set_note(&note.to_string()) {
        log::warn!(
            "store {}: cannot save the options, so use the same options for the next start: {error}",
            store.store()
        );
    }
}

pub(super) fn listen(address: impl ToSocketAddrs + ToString) -> Result<TcpListener, RunError> {
    let name = address.to_string();
    TcpListener::bind(address).map_err(|source| RunError::Listen { address: name, source })
}

/// Binds the port for metrics, if enabled.
pub(super) fn listen_for_metrics(
    serve: &ServeArgs,
    stores: usize,
) -> Result<Vec<TcpListener>, RunError> {
    let Some(first) = &serve.metrics else { return Ok(Vec::new()) };
    let listen_after = |(k, _)| {
        let ports = || RunError::Ports { first: options::port_of(first) };
        listen(options::port_after(first, k).ok_or_else(ports)?.as_str())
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
