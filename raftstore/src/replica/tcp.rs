//! The constructors of a [`Replica`] that listens at an address.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use super::{Replica, ReplicaOpenError, open};
use crate::disk::Disk;
use crate::identity::{Claim, ClusterId, StoreFile};
use crate::region::{RegionId, StoreId};
use crate::start::begin_after;
use crate::state::{STATE_FILE, State, StateMachine, StateOptions};
use crate::store::StoreConfig;
use crate::transport::tcp::{TcpConfig, TcpTransport};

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
        let peers: BTreeMap<StoreId, String> =
            peers.into_iter().map(|(id, address)| (StoreId(id), address.into())).collect();
        let (disk, store): (Arc<dyn Disk>, _) = (open(dir.as_ref())?, StoreId(id));
        let founders: Vec<StoreId> = peers.keys().copied().collect();
        let claim = Claim::new(disk, store, ClusterId(0), &founders)?;
        Replica::start(claim, &peers)
    }

    /// Starts a store that was created with [`Replica::open`] or [`Replica::join`]. If there is
    /// none in this directory, returns [`ReplicaOpenError::NoStore`].
    pub fn resume(dir: impl AsRef<Path>) -> Result<Replica<S>, ReplicaOpenError> {
        let disk: Arc<dyn Disk> = open(dir.as_ref())?;
        let record = StoreFile::read(&*disk)?
            .ok_or_else(|| ReplicaOpenError::NoStore(dir.as_ref().to_owned()))?;
        let (cluster, founders) = (record.standing.cluster, record.founders());
        let claim = Claim::new(disk, record.store, cluster, &founders)?;
        Replica::start(claim, &record.addresses)
    }

    /// Joins an existing cluster, using an empty directory and a ticket from [`Replica::admit`].
    /// Later starts can use [`Replica::resume`].
    pub fn join(dir: impl AsRef<Path>, ticket: &[u8]) -> Result<Replica<S>, ReplicaOpenError> {
        let cut = || io::Error::new(io::ErrorKind::InvalidData, "not what `admit` gave");
        let (len, rest) = ticket.split_first_chunk().ok_or_else(cut)?;
        let (record, state) =
            rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(cut)?;
        let record = StoreFile::of_copy(record)?;
        let disk: Arc<dyn Disk> = open(dir.as_ref())?;
        if StoreFile::read(&*disk)?.is_some() {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                "the directory has a store already",
            )
            .into());
        }
        crate::disk::replace(&*disk, STATE_FILE, state)?;
        let last =
            StateMachine::<S>::open(Arc::clone(&disk), None, StateOptions::default())?.view().last;
        begin_after(&disk, &record, RegionId::FIRST, last)?;
        Replica::resume(dir)
    }

    fn start(
        claim: Claim,
        peers: &BTreeMap<StoreId, String>,
    ) -> Result<Replica<S>, ReplicaOpenError> {
        let store = claim.identity().store;
        let own = peers.get(&store).ok_or(ReplicaOpenError::NoAddress(store))?;
        let transport =
            TcpTransport::new(TcpConfig::new(store, peers.clone()), TcpListener::bind(own)?)?;
        Replica::run(claim, StoreConfig::new(store), Arc::new(transport))
    }
}
