//! TCP connections between stores, one for each direction.
//!
//! ```text
//!  send ─► queue ─► writer thread ═══ connection ═══► reader thread ─► Receiver
//!    │     bounded   connects, retries with back-off     one for each connection
//!    └── what is small and has nothing before it ──┘ ◄── signs of life ──┘
//! ```
//!
//! Each peer has its own queue and sender thread, so a slow store only affects itself. Sending
//! fails if the store is disconnected or its queue is full. Invalid data closes the connection.
//! Every connection begins with a handshake ([`crate::identity`]), to make sure that both stores
//! belong to the same cluster, that the peer is the intended one, and that neither has lost data.
//!
//! **Reconnecting.** We send keepalives even on idle connections, and replace the connection if the
//! peer doesn't respond to them ([`TcpConfig::silence_max`]). In addition, the operating system
//! looks for dead connections ([`break_when_dead`]). Since timeouts and retry delays are short, it
//! takes about a second to recover from a network outage. A store that has closed its connections
//! and accepts no new one is reported as [gone](Receiver::gone).
//!
//! Snapshots have their own connections. See `stream`.

mod link;
mod listener;
mod socket;
mod stream;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};

use super::tls::{MaybeTlsStream, Side, Tls};
use super::{Packet, PacketTransport, Receiver, SendError, SnapshotStream, account};
use crate::codec::message::PeerMessage;
use crate::identity::Claim;
use crate::identity::Contact;
use crate::region::{Region, StoreId};
use crate::transport::frame::SERVICE_BYTES_MAX;
use link::Link;
use listener::Listener;
pub use socket::{break_when_dead, listen};
use stream::{Streams, TcpStreamOut};

#[derive(Clone, Debug)]
pub struct TcpConfig {
    pub store: StoreId,
    /// The stores known so far; [`PacketTransport::set_region`] can add more. We resolve host names again
    /// for each connection, except for the first attempts after a break.
    pub peers: BTreeMap<StoreId, String>,
    /// Maximum size of each peer's queue. If it's too small, messages are dropped whenever a
    /// peer is briefly slow. If it's too large, a peer that reconnects has to wade through
    /// many outdated messages.
    pub queue_bytes_max: usize,
    /// Delay after a failed connection attempt, doubled for each further failure
    /// (up to `retry_max`).
    pub retry_min: Duration,
    pub retry_max: Duration,
    /// For connecting, and again for the handshake. Must exceed a network round trip, but with a
    /// higher value, it takes longer to recover from network outages.
    pub connect_timeout: Duration,
    /// For sending data.
    pub io_timeout: Duration,
    /// If a peer is silent for this long, the connection is replaced.
    pub silence_max: Duration,
    /// Maximum number of connections that haven't completed the handshake. Any more replace the
    /// oldest, so that an attacker can't lock out other stores.
    pub strangers_max: usize,
    /// If set, connections are encrypted, and stores must present a certificate.
    pub tls: Option<Arc<Tls>>,
    /// Allows plain text with any machine and account. Without this or `tls`, a store must listen on
    /// loopback, and only talks to [its own account](super::account).
    pub no_tls: bool,
    /// Decides which stores are accepted (set by [`PacketTransport::start`]).
    claim: OnceLock<Arc<Claim>>,
}

impl TcpConfig {
    #[must_use]
    pub fn new(store: StoreId, peers: BTreeMap<StoreId, String>) -> TcpConfig {
        TcpConfig {
            store,
            peers,
            queue_bytes_max: 64 << 20,
            retry_min: Duration::from_millis(50),
            retry_max: Duration::from_millis(500),
            connect_timeout: Duration::from_millis(1500),
            io_timeout: Duration::from_secs(3),
            silence_max: Duration::from_secs(4),
            strangers_max: 256,
            tls: None,
            no_tls: false,
            claim: OnceLock::new(),
        }
    }

    /// Adds TLS to a new connection if it is configured. The handshake is left to the caller.
    fn wrap(&self, socket: TcpStream, side: Side) -> io::Result<MaybeTlsStream> {
        let session = self.tls.as_ref().map(|tls| tls.session(side, socket.peer_addr()?.ip()));
        Ok(MaybeTlsStream::new(socket, session.transpose()?))
    }

    fn is_private(&self) -> bool {
        self.tls.is_none() && !self.no_tls
    }

    fn claim(&self) -> &Claim {
        self.claim.get().expect("set before any thread starts")
    }
}

/// Why a store refuses a connection without [`TcpConfig::tls`] or [`TcpConfig::no_tls`].
const OTHER_ACCOUNT: &str = "it belongs to another account or machine. Run all stores under one account, which `sudo` \
    changes. Or start both with --tls or --no-tls, or call `tls` or `no_tls` on their builders";

/// How long to wait for connections to close.
const STOP_GRACE: Duration = Duration::from_millis(200);

pub struct TcpTransport {
    config: Arc<TcpConfig>,
    links: Arc<Links>,
    listener: Arc<Listener>,
    streams: Streams,
}

struct Links {
    config: Arc<TcpConfig>,
    by_store: RwLock<BTreeMap<StoreId, Arc<Link>>>,
    /// Set by [`PacketTransport::start`].
    receiver: OnceLock<Arc<dyn Receiver>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Links {
    fn get(&self, to: StoreId) -> Result<Arc<Link>, SendError> {
        self.by_store.read().get(&to).cloned().ok_or(SendError::Unknown)
    }

    /// Adds a store, unless it has no address or is already there.
    fn add(&self, store: StoreId, address: &str) {
        let mut links = self.by_store.write();
        if store == self.config.store || links.contains_key(&store) || address.is_empty() {
            return;
        }
        let link = Arc::new(Link::new(Arc::clone(&self.config), store));
        match self.run(store, &link) {
            Ok(()) => _ = links.insert(store, link),
            // The other store keeps connecting to us, so there will be another chance.
            Err(error) => log::error!("could not start a thread for store {store}: {error}"),
        }
    }

    /// Starts the thread for a connection.
    fn run(&self, store: StoreId, link: &Arc<Link>) -> io::Result<()> {
        let Some(receiver) = self.receiver.get().cloned() else { return Ok(()) };
        let (link, name) = (Arc::clone(link), format!("s{}-to-s{store}", self.config.store));
        let thread = std::thread::Builder::new().name(name);
        let run = move || _ = super::supervise(&*receiver, "transport", || link.run(&*receiver));

        // The link of a removed store ends, but its stack stays mapped for as long as we hold its handle.
        let mut threads = self.threads.lock();
        threads.retain(|thread| !thread.is_finished());
        threads.push(thread.spawn(run)?);
        Ok(())
    }

    fn for_each(&self, what: impl Fn(&Link)) {
        self.by_store.read().values().for_each(|link| what(link));
    }
}

impl TcpTransport {
    /// Creates a transport that accepts connections on `listener`. Fails if other machines could
    /// reach that, unless `config` chooses for or against TLS.
    pub fn new(mut config: TcpConfig, listener: TcpListener) -> io::Result<TcpTransport> {
        let TcpConfig { retry_min, retry_max, connect_timeout, io_timeout, silence_max, .. } =
            &mut config;
        for time in [retry_min, retry_max, connect_timeout, io_timeout, silence_max] {
            *time = crate::platform::FOREVER.min(*time);
        }
        if [config.connect_timeout, config.io_timeout, config.silence_max].contains(&Duration::ZERO)
        {
            let why = "`connect_timeout`, `io_timeout` and `silence_max` must not be zero. For no limit, \
                       use `Duration::MAX`";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        if config.is_private() {
            let address = listener.local_addr()?;
            if !account::is_loopback(address.ip()) {
                let why = format!("other machines can reach {address}, so set `tls` or `no_tls`");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
            account::check_support()?;
        }

        let config = Arc::new(config);
        let links = Arc::new(Links {
            config: Arc::clone(&config),
            by_store: RwLock::default(),
            receiver: OnceLock::new(),
            threads: Mutex::default(),
        });
        config.peers.iter().for_each(|(&store, address)| links.add(store, address));
        let listener = Arc::new(Listener::new(Arc::clone(&config), Arc::clone(&links), listener)?);
        Ok(TcpTransport { config, links, listener, streams: Streams::default() })
    }

    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Returns whether anything has ever connected to that address.
    #[must_use]
    pub fn was_reached(&self) -> bool {
        self.listener.was_reached.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl PacketTransport for TcpTransport {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        claim.set_addresses(&self.config.peers);
        // Only the first one counts.
        let _ = self.config.claim.set(claim);
        let listener = Arc::clone(&self.listener);
        let name = format!("s{}-accept", self.config.store);
        let to = Arc::clone(&receiver);
        let run = move || _ = super::supervise(&*to, "transport", || listener.run(&to));
        let accepts = std::thread::Builder::new().name(name).spawn(run)?;
        self.links.threads.lock().push(accepts);
        let links = self.links.by_store.write();
        let _ = self.links.receiver.set(receiver);
        links.iter().try_for_each(|(store, link)| self.links.run(*store, link))
    }

    fn set_region(&self, region: &Region) {
        let has_left = |store: &StoreId, _: &mut Arc<Link>| region.has_left(*store);
        for (_, link) in self.links.by_store.write().extract_if(.., has_left) {
            link.close();
            link.cut();
        }
        region.peers.iter().for_each(|peer| self.links.add(peer.store, &peer.address));
    }

    fn links(&self) -> Vec<(StoreId, bool)> {
        self.links.by_store.read().iter().map(|(store, link)| (*store, link.is_up())).collect()
    }

    fn contacts(&self) -> BTreeMap<StoreId, Contact> {
        let (callers, mut found) = (self.listener.callers(), self.listener.turned_away());
        for (store, link) in self.links.by_store.read().iter() {
            let contact = link.contact(callers.contains(store));
            if contact.is_alive() || !found.contains_key(store) {
                found.insert(*store, contact);
            }
        }
        found
    }

    fn send(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        if let Packet::Request { body, .. } | Packet::Reply { body, .. } = &packet
            && body.len() > SERVICE_BYTES_MAX
        {
            return Err(SendError::TooLarge);
        }
        self.links.get(to)?.send(packet)
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        let link = self.links.get(to)?;
        let stream = link.connect_beside(|stream| self.streams.add(stream))?;
        Ok(Box::new(TcpStreamOut::begin(stream, &message)?))
    }

    fn is_in_process(&self) -> bool {
        false
    }

    fn stop(&self) {
        self.streams.cut();
        self.links.for_each(Link::close);
        self.listener.stop();
        let mut threads = std::mem::take(&mut *self.links.threads.lock());
        // Most threads finish quickly. Those blocked on a socket are interrupted. That's
        // not possible for DNS lookups and connection attempts, so they are left to finish
        // on their own.
        join_within(&mut threads, STOP_GRACE);
        self.links.for_each(Link::cut);
        threads.extend(self.listener.take_readers());
        join_within(&mut threads, STOP_GRACE);
    }
}

/// Waits for threads to finish, but for no longer than `time`.
fn join_within(threads: &mut Vec<JoinHandle<()>>, time: Duration) {
    let deadline = Instant::now() + time;
    while !threads.is_empty() && Instant::now() < deadline {
        for done in threads.extract_if(.., |thread| thread.is_finished()) {
            // Panics were already logged.
            let _ = done.join();
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(test)]
mod tests;
