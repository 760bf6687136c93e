//! Encrypts connections.
//!
//! The thread that uses a connection also encrypts it. [`Tls`] holds the certificates and creates a
//! [`Session`] for each connection. An event loop drives the session itself, while code that may
//! block wraps it in a [`MaybeTlsStream`]. Stores use TLS 1.3, and clients may also use TLS 1.2.
//!
//! Use `raftkv cert` to create these files:
//!
//! | file | contents |
//! |---|---|
//! | `ca.pem` | the certificate authority, required by all stores and clients |
//! | `store.pem`, `store-key.pem` | the certificate and its key, only required by stores |
//!
//! Any store with a certificate from this authority is trusted, and [`Side::AcceptStore`] rejects
//! all others. Certificates are for a fixed name ([`NAME`]) rather than for addresses, since
//! those may change. If the files change, we load them again within a few seconds, without
//! affecting existing connections. A certificate that the other stores would reject is refused at
//! the start, and never replaces the one in use. Nor do files that don't work with those in use, which
//! the other stores may still have.

mod certificates;
mod session;
mod stream;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io, thread};

use crossbeam::channel::{self, Receiver, RecvTimeoutError, Sender};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::server::WebPkiClientVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use certificates::Certificates;
pub use certificates::{check_certificate, read_pem};
pub use session::Session;
pub use stream::MaybeTlsStream;
pub(crate) use stream::Wait;

use crate::rate_limit::RateLimit;

/// All certificates are for this name.
pub const NAME: &str = "raftkv";

/// In the order of the table above.
pub const FILES: [&str; 3] = ["ca.pem", "store.pem", "store-key.pem"];

/// How often to check the files for changes.
const LOOK_PERIOD: Duration = Duration::from_secs(5);

const DAY: Duration = Duration::from_secs(86_400);

/// Once the certificate has less time left than this, there's a warning every day.
const EXPIRY_NOTICE: Duration = DAY.saturating_mul(30);

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{}: {why}", path.display())]
    File { path: PathBuf, why: String },
    #[error("{}: {source}", dir.display())]
    Unusable { dir: PathBuf, source: rustls::Error },
    #[error("the TLS thread cannot be started: {0}")]
    Thread(io::Error),
}

/// Our side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Side {
    /// We connect to a store, on either of its ports.
    Connect,
    /// Another store connects to us, and must present a certificate.
    AcceptStore,
    /// A client connects to us, and needs no certificate.
    AcceptClient,
}

/// For new connections.
#[derive(Clone)]
struct Configs {
    connect: Arc<ClientConfig>,
    /// For connections from stores and from clients (`None` without a certificate).
    accept: Option<[Arc<ServerConfig>; 2]>,
    /// When the certificate stops working.
    expiry: Option<SystemTime>,
    certificates: Arc<Certificates>,
}

struct Loaded {
    configs: Configs,
    changed: [Option<SystemTime>; 3],
    looked: Instant,
    /// Why the files were refused the last time. They are tried again even if they don't change,
    /// since their permissions may, or their period may begin.
    refusal: Option<String>,
    warned: Option<Instant>,
}

/// The certificates of a cluster.
pub struct Tls {
    dir: PathBuf,
    /// Only the authority is loaded.
    is_client: bool,
    loaded: Mutex<Loaded>,
    failures: Arc<Mutex<RateLimit>>,
    /// Dropping this ends the thread that watches the files.
    _watching: Sender<()>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({})", self.dir.display())
    }
}

impl Tls {
    /// Loads the certificates, and checks that other stores will accept ours (if there is one).
    pub fn open(dir: &Path) -> Result<Arc<Tls>, TlsError> {
        Tls::open_as(dir, false)
    }

    /// Loads only the authority, which is all that a client needs.
    pub fn open_client(dir: &Path) -> Result<Arc<Tls>, TlsError> {
        Tls::open_as(dir, true)
    }

    fn open_as(dir: &Path, is_client: bool) -> Result<Arc<Tls>, TlsError> {
        let changed = changes(dir);
        let has_certificate = !is_client && dir.join(FILES[1]).exists();
        let configs = Configs::load(dir, has_certificate)?;

        let looked = Instant::now();
        let mut loaded = Loaded { configs, changed, looked, refusal: None, warned: None };
        loaded.warn_of_expiry();
        let loaded = Mutex::new(loaded);
        let (watching, dropped) = channel::bounded(0);
        let (dir, failures) = (dir.to_owned(), Arc::default());
        let tls = Arc::new(Tls { dir, is_client, loaded, failures, _watching: watching });

        if has_certificate {
            let tls = Arc::downgrade(&tls);
            let thread = thread::Builder::new().name("certificates".to_owned());
            thread.spawn(move || watch(&tls, &dropped)).map_err(TlsError::Thread)?;
        }
        Ok(tls)
    }

    /// Returns when the certificate in use stops working, because it or its authority expires.
    #[must_use]
    pub fn expiry(&self) -> Option<SystemTime> {
        self.configs().expiry
    }

    /// Loads the files now, and logs the outcome. If they can't be used, the old ones stay in use.
    pub fn reload(&self) {
        let mut loaded = self.loaded.lock();
        loaded.refusal = None;
        self.load(&mut loaded);
    }

    /// Returns whether there's a certificate for incoming connections.
    #[must_use]
    pub fn can_accept(&self) -> bool {
        self.loaded.lock().configs.accept.is_some()
    }

    /// Starts a session with the current certificates. `peer` is only used for logging failures.
    pub fn session(&self, side: Side, peer: IpAddr) -> io::Result<Session> {
        let Configs { connect, accept, .. } = self.configs();
        let connection = match (side, accept) {
            (Side::Connect, _) => {
                let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
                ClientConnection::new(connect, name).map(Into::into)
            }
            (Side::AcceptStore, Some([config, _])) | (Side::AcceptClient, Some([_, config])) => {
                ServerConnection::new(config).map(Into::into)
            }
            (_, None) => return Err(io::Error::other("there is no certificate")),
        };
        Ok(Session::new(connection.map_err(io::Error::other)?, peer, Arc::clone(&self.failures)))
    }

    /// Returns the settings for new connections, after reloading any files that have changed.
    fn configs(&self) -> Configs {
        let mut loaded = self.loaded.lock();
        if loaded.looked.elapsed() >= LOOK_PERIOD {
            loaded.looked = Instant::now();
            if loaded.refusal.is_some() || changes(&self.dir) != loaded.changed {
                self.load(&mut loaded);
            }
            loaded.warn_of_expiry();
        }
        loaded.configs.clone()
    }

    fn load(&self, loaded: &mut Loaded) {
        loaded.changed = changes(&self.dir);
        let has_certificate = loaded.configs.accept.is_some()
            || (!self.is_client && self.dir.join(FILES[1]).exists());

        let read = Configs::load(&self.dir, has_certificate).map_err(|error| error.to_string());
        let checked = read.and_then(|new| {
            new.certificates.check_against(&loaded.configs.certificates, SystemTime::now())?;
            Ok(new)
        });
        match checked {
            Ok(configs) => {
                match configs.certificates == loaded.configs.certificates {
                    true => {
                        log::info!("the certificates in {} are still the same", self.dir.display());
                    }
                    false => log::info!("the certificates have been reloaded"),
                }
                loaded.configs = configs;
                loaded.refusal = None;
            }
            Err(why) if loaded.refusal.as_ref() == Some(&why) => {}
            Err(why) => {
                log::error!(
                    "could not reload the certificates, so the old ones stay in use: {why}"
                );
                loaded.refusal = Some(why);
            }
        }
    }
}

impl Loaded {
    fn warn_of_expiry(&mut self) {
        let Some(expiry) = self.configs.expiry else { return };
        let left = expiry.duration_since(SystemTime::now()).unwrap_or_default();
        if left >= EXPIRY_NOTICE || self.warned.is_some_and(|warned| warned.elapsed() < DAY) {
            return;
        }

        self.warned = Some(Instant::now());
        let when = match left.as_secs().div_ceil(DAY.as_secs()) {
            0 => "has expired".to_owned(),
            1 => "expires within a day".to_owned(),
            days => format!("expires within {days} days"),
        };
        log::warn!("the certificate or its authority {when}. Renew it, e.g. with `raftkv cert`");
    }
}

/// Looks at the files even if no connection is opened. Otherwise, a bad renewal or the end of the
/// certificate would only show when a store has to reconnect.
fn watch(tls: &Weak<Tls>, dropped: &Receiver<()>) {
    while dropped.recv_timeout(LOOK_PERIOD / 5) == Err(RecvTimeoutError::Timeout)
        && let Some(tls) = tls.upgrade()
    {
        tls.configs();
    }
}

fn changes(dir: &Path) -> [Option<SystemTime>; 3] {
    FILES.map(|file| std::fs::metadata(dir.join(file)).and_then(|file| file.modified()).ok())
}

impl Configs {
    fn load(dir: &Path, has_certificate: bool) -> Result<Configs, TlsError> {
        let [authority, certificate, key] = FILES.map(|file| dir.join(file));
        let provider = certificates::provider();
        let unusable = |source| match source {
            rustls::Error::InconsistentKeys(_) => {
                let why = format!("this is not the key of the certificate in {}", FILES[1]);
                TlsError::File { path: key.clone(), why }
            }
            rustls::Error::General(why) if why.contains("private key") => {
                let why =
                    "unsupported key. Use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519";
                TlsError::File { path: key.clone(), why: why.to_owned() }
            }
            source => TlsError::Unusable { dir: dir.to_owned(), source },
        };

        let authorities = certificates::read(&authority)?;
        let roots = certificates::roots(&authorities).map_err(unusable)?;
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_root_certificates(Arc::clone(&roots));
        if !has_certificate {
            let connect = Arc::new(client.with_no_client_auth());
            return Ok(Configs {
                connect,
                accept: None,
                expiry: None,
                certificates: Arc::new(Certificates { authorities, chain: Vec::new() }),
            });
        }

        let chain = certificates::read(&certificate)?;
        let expiry = certificates::check(&authorities, &chain, SystemTime::now())
            .map_err(|why| TlsError::File { path: certificate, why })?;
        let key = certificates::read_key(&key)?;
        let certificates = Arc::new(Certificates { authorities, chain: chain.clone() });

        let connect = client.with_client_auth_cert(chain.clone(), key.clone_key());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
        let verifier = verifier
            .build()
            .map_err(|error| TlsError::File { path: authority, why: error.to_string() })?;
        let server = |versions: &[_]| {
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
            builder.with_protocol_versions(versions).map_err(unusable)
        };
        let stores = server(&[&TLS13])?.with_client_cert_verifier(verifier);
        let stores = stores.with_single_cert(chain.clone(), key.clone_key()).map_err(unusable)?;
        let clients = server(&[&TLS13, &TLS12])?.with_no_client_auth().with_single_cert(chain, key);
        let accept = Some([Arc::new(stores), Arc::new(clients.map_err(unusable)?)]);
        Ok(Configs {
            connect: Arc::new(connect.map_err(unusable)?),
            accept,
            expiry: Some(expiry),
            certificates,
        })
    }
}

#[cfg(test)]
pub(super) mod tests;
