//! The constructors and options of a [`Replica`] that listens at an address.

use std::io;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Replica, ReplicaBuilder, ReplicaOpenError, note};
use crate::region::StoreId;
use crate::state::State;
use crate::transport::PacketTransport;
use crate::transport::account::{check_support, is_loopback};
use crate::transport::tcp::{TcpConfig, TcpTransport};
use crate::transport::tls::{FILES, Tls};

#[derive(Default, PartialEq)]
pub(super) struct TcpOptions {
    listen: Option<String>,
    /// `None` leaves the choice to the last start.
    tls: Option<Encryption>,
}

#[derive(PartialEq)]
enum Encryption {
    With(PathBuf),
    Without,
}

impl<S: State> Replica<S> {
    /// Opens a store of a new or existing cluster, given its `id` and the addresses of all stores
    /// including this one (`peers`). You only need this for the first start or if an address has
    /// changed; otherwise, use [`Replica::resume`].
    ///
    /// If this store is the only one in the list, it must have run before. See [`Replica::create`].
    ///
    /// This fails if the list has an id or an address twice, the address is in use, the data is damaged,
    /// or the directory belongs to another store. An address that other machines can reach needs
    /// [`ReplicaBuilder::tls`] or [`ReplicaBuilder::no_tls`].
    pub fn open<A: Into<String>>(
        dir: impl AsRef<Path>,
        id: u64,
        peers: impl IntoIterator<Item = (u64, A)>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        Replica::builder(dir).open(id, peers)
    }

    /// Creates a cluster whose only founder is this store, and starts it. If the directory has a store
    /// that has run, returns [`ReplicaOpenError::Exists`].
    ///
    /// Call this when an operator asks for it, and never because another call has found no store. A
    /// directory is also empty while its disk is missing, and no other founder could notice that.
    pub fn create(
        dir: impl AsRef<Path>,
        id: u64,
        address: impl Into<String>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        Replica::builder(dir).create(id, address)
    }

    /// Starts a store that has run before. If there is none in this directory, or its first start has
    /// never succeeded, returns [`ReplicaOpenError::NoStore`].
    pub fn resume(dir: impl AsRef<Path>) -> Result<Replica<S>, ReplicaOpenError> {
        Replica::builder(dir).resume()
    }

    /// Joins an existing cluster, using an empty directory and a ticket from [`Replica::admit`].
    /// Later starts can use [`Replica::resume`].
    pub fn join(dir: impl AsRef<Path>, ticket: &[u8]) -> Result<Replica<S>, ReplicaOpenError> {
        Replica::builder(dir).join(ticket)
    }
}

impl<S: State> ReplicaBuilder<S> {
    /// Listens here rather than at the address by which the others know this store, e.g. behind a
    /// port mapping.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.tcp.listen = Some(address.into());
        self
    }

    /// Encrypts all connections, and only accepts stores with a certificate. `dir` has the files
    /// that [`tls`](crate::transport::tls) describes. The store remembers this.
    ///
    /// Without this or [`no_tls`](Self::no_tls), a store must listen on loopback, and only talks to
    /// stores of its own account.
    pub fn tls(mut self, dir: impl AsRef<Path>) -> Self {
        self.tcp.tls = Some(Encryption::With(dir.as_ref().to_owned()));
        self
    }

    /// Allows plain text, so that anyone who can reach this store can read and change all data. The
    /// store remembers this in place of [`tls`](Self::tls).
    pub fn no_tls(mut self) -> Self {
        self.tcp.tls = Some(Encryption::Without);
        self
    }

    /// Puts this start's choice into the note, or takes that of the last start from it. Fails if there
    /// is none, and other machines could reach the store.
    pub(super) fn choose_tls(
        &mut self,
        store: StoreId,
        note: &mut String,
    ) -> Result<(), ReplicaOpenError> {
        match (&self.tcp.tls, note::get(note, note::TLS)) {
            _ if !self.is_tcp => {}
            (Some(Encryption::With(dir)), _) => {
                // The next start may have another working directory.
                let dir = std::path::absolute(dir)?;
                let invalid = || {
                    ReplicaOpenError::Invalid("the path for `tls` must be one line of UTF-8".into())
                };
                let dir =
                    dir.to_str().filter(|dir| !dir.contains(['\r', '\n'])).ok_or_else(invalid)?;
                note::set(note, note::TLS, Some(dir));
            }
            (Some(Encryption::Without), _) => note::set(note, note::TLS, Some("")),
            (None, Some("")) => self.tcp.tls = Some(Encryption::Without),
            (None, Some(dir)) => self.tcp.tls = Some(Encryption::With(dir.into())),
            (None, None) => {
                let own = self.listen_address(store)?;
                // If the name doesn't resolve, binding it reports that.
                if own.to_socket_addrs().into_iter().flatten().any(|at| !is_loopback(at.ip())) {
                    return Err(ReplicaOpenError::Invalid(format!(
                        "other machines can reach {own}, and could read and change all data. Call `.tls(dir)` on \
                         `Replica::builder`, or `.no_tls()` if you trust the network"
                    )));
                }
                check_support().map_err(|why| {
                    ReplicaOpenError::Invalid(format!(
                        "{why}. Call `.tls(dir)`, or `.no_tls()` if you trust all accounts of this machine"
                    ))
                })?;
            }
        }
        Ok(())
    }

    fn listen_address(&self, store: StoreId) -> Result<&String, ReplicaOpenError> {
        let public = self.addresses.get(&store).ok_or(ReplicaOpenError::NoAddress(store))?;
        Ok(self.tcp.listen.as_ref().unwrap_or(public))
    }

    pub(super) fn bind(
        &self,
        store: StoreId,
    ) -> Result<Arc<dyn PacketTransport>, ReplicaOpenError> {
        let mut config = TcpConfig::new(store, self.addresses.clone());
        // If the election timeout is long, the network is probably slow.
        config.connect_timeout = config.connect_timeout.max(2 * self.election_timeout);
        config.no_tls = self.tcp.tls == Some(Encryption::Without);
        if let Some(Encryption::With(dir)) = &self.tcp.tls {
            let tls = Tls::open(dir).map_err(io::Error::other)?;
            if !tls.can_accept() {
                let why = format!("{} is missing", dir.join(FILES[1]).display());
                return Err(io::Error::new(io::ErrorKind::NotFound, why).into());
            }
            config.tls = Some(tls);
        }

        let own = self.listen_address(store)?;
        let listener = crate::transport::tcp::listen(own)
            .map_err(|why| io::Error::new(why.kind(), format!("cannot listen at {own}: {why}")))?;
        Ok(Arc::new(TcpTransport::new(config, listener)?))
    }
}
