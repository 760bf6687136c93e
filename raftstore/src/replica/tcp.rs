//! The constructors and options of a [`Replica`] that listens at an address.

use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Replica, ReplicaBuilder, ReplicaOpenError};
use crate::region::StoreId;
use crate::state::State;
use crate::transport::Transport;
use crate::transport::tcp::{TcpConfig, TcpTransport};
use crate::transport::tls::{FILES, Tls};

#[derive(Default, PartialEq)]
pub(super) struct TcpOptions {
    listen: Option<String>,
    tls: Option<PathBuf>,
}

impl<S: State> Replica<S> {
    /// Opens a store of a new or existing cluster, given its `id` and the addresses of all stores
    /// including this one (`peers`). You only need this for the first start or if an address has
    /// changed; otherwise, use [`Replica::resume`].
    ///
    /// This fails if the address is in use, the data is damaged, or the directory belongs
    /// to another store.
    pub fn open<A: Into<String>>(
        dir: impl AsRef<Path>,
        id: u64,
        peers: impl IntoIterator<Item = (u64, A)>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        Replica::builder(dir).open(id, peers)
    }

    /// Starts a store that was created with [`Replica::open`] or [`Replica::join`]. If there is
    /// none in this directory, returns [`ReplicaOpenError::NoStore`].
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
    /// that [`tls`](crate::transport::tls) describes.
    pub fn tls(mut self, dir: impl AsRef<Path>) -> Self {
        self.tcp.tls = Some(dir.as_ref().to_owned());
        self
    }

    pub(super) fn bind(&self, store: StoreId) -> Result<Arc<dyn Transport>, ReplicaOpenError> {
        let mut config = TcpConfig::new(store, self.addresses.clone());
        // If the election timeout is long, the network is probably slow.
        config.connect_timeout = config.connect_timeout.max(2 * self.election_timeout);
        if let Some(dir) = &self.tcp.tls {
            let tls = Tls::open(dir).map_err(io::Error::other)?;
            if !tls.can_accept() {
                let why = format!("{} is missing", dir.join(FILES[1]).display());
                return Err(io::Error::new(io::ErrorKind::NotFound, why).into());
            }
            config.tls = Some(tls);
        }

        let public = self.addresses.get(&store).ok_or(ReplicaOpenError::NoAddress(store))?;
        let own = self.tcp.listen.as_ref().unwrap_or(public);
        let listener = TcpListener::bind(own)
            .map_err(|why| io::Error::new(why.kind(), format!("cannot listen at {own}: {why}")))?;
        Ok(Arc::new(TcpTransport::new(config, listener)?))
    }
}
