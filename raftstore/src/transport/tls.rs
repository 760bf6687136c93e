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
//! affecting existing connections.

mod proxy;
mod session;
mod stream;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

use session::FailureLog;
pub use session::Session;
pub use stream::MaybeTlsStream;
pub(crate) use stream::Wait;

/// All certificates are for this name.
pub const NAME: &str = "raftkv";

/// In the order of the table above.
pub const FILES: [&str; 3] = ["ca.pem", "store.pem", "store-key.pem"];

/// How often to check the files for changes.
const LOOK_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{}: {why}", path.display())]
    File { path: PathBuf, why: String },
    #[error("{}: {source}", dir.display())]
    Unusable { dir: PathBuf, source: rustls::Error },
    /// Never returned.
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
}

struct Loaded {
    configs: Configs,
    changed: [Option<SystemTime>; 3],
    looked: Instant,
}

/// The certificates of a cluster.
pub struct Tls {
    dir: PathBuf,
    loaded: Mutex<Loaded>,
    failures: Arc<FailureLog>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({})", self.dir.display())
    }
}

impl Tls {
    /// Loads the certificates.
    pub fn open(dir: &Path) -> Result<Arc<Tls>, TlsError> {
        let (changed, configs) = (changes(dir), Configs::load(dir)?);
        let loaded = Mutex::new(Loaded { configs, changed, looked: Instant::now() });
        Ok(Arc::new(Tls { dir: dir.to_owned(), loaded, failures: Arc::default() }))
    }

    /// Returns whether there's a certificate for incoming connections.
    #[must_use]
    pub fn can_accept(&self) -> bool {
        self.loaded.lock().configs.accept.is_some()
    }

    /// Starts a session with the current certificates. `peer` is only used for logging failures.
    pub fn session(&self, side: Side, peer: IpAddr) -> io::Result<Session> {
        let Configs { connect, accept } = self.configs();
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
            let changed = changes(&self.dir);
            if changed != loaded.changed {
                loaded.changed = changed;
                match Configs::load(&self.dir) {
                    Ok(configs) => {
                        loaded.configs = configs;
                        log::info!("the certificates have been reloaded");
                    }
                    Err(error) => log::error!("could not reload the certificates: {error}"),
                }
            }
        }
        loaded.configs.clone()
    }
}

fn changes(dir: &Path) -> [Option<SystemTime>; 3] {
    FILES.map(|file| std::fs::metadata(dir.join(file)).and_then(|file| file.modified()).ok())
}

impl Configs {
    fn load(dir: &Path) -> Result<Configs, TlsError> {
        let [authority, certificate, key] = FILES.map(|file| dir.join(file));
        #[allow(deprecated, reason = "the provider that replaces it takes minutes to compile")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let unusable = |source| TlsError::Unusable { dir: dir.to_owned(), source };
        let mut roots = RootCertStore::empty();
        for root in certificates(&authority)? {
            roots.add(root).map_err(unusable)?;
        }
        let roots = Arc::new(roots);
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_root_certificates(Arc::clone(&roots));
        if !certificate.exists() {
            return Ok(Configs { connect: Arc::new(client.with_no_client_auth()), accept: None });
        }
        let chain = certificates(&certificate)?;
        let key = PrivateKeyDer::from_pem_file(&key)
            .map_err(|error| TlsError::File { path: key, why: error.to_string() })?;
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
        Ok(Configs { connect: Arc::new(connect.map_err(unusable)?), accept })
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let wrong = |why: String| TlsError::File { path: path.to_owned(), why };
    match found {
        Ok(found) if found.is_empty() => Err(wrong("there is no certificate in it".to_owned())),
        found => found.map_err(|error| wrong(error.to_string())),
    }
}

#[cfg(test)]
pub(super) mod tests;
