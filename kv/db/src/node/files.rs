//! Opens the data directory of a store, and fills that of a new one.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raftstore::disk::{Disk, WriteRoute, open_dir};
use raftstore::identity::StoreFile;
use raftstore::snapshot::schedule::Pacer;
use raftstore::start;

use crate::persist::checkpoint;
use crate::persist::snapshot::RegionSnapshot;

/// Opens the data directory, and creates it if necessary.
pub fn open_directory(path: &Path) -> io::Result<Arc<dyn Disk>> {
    open_dir(path, WriteRoute::default())
}

/// Copies the data of a cluster to the directory of a new store. If the store isn't a member
/// according to that data, this returns false and writes nothing. After an error, the
/// directory is unusable.
pub fn take_over(
    disk: &Arc<dyn Disk>,
    record: &StoreFile,
    state: &RegionSnapshot,
) -> io::Result<bool> {
    let is_member = state.region().has_member_on(record.store);
    if is_member {
        fill(disk, record, state)?;
    }
    Ok(is_member)
}

/// Writes a checkpoint, an empty log and the `store` file. The store can't be started without that
/// file, so write it last.
pub fn fill(disk: &Arc<dyn Disk>, record: &StoreFile, state: &RegionSnapshot) -> io::Result<()> {
    let (region, last) = (state.region().id, state.applied());
    checkpoint::write(&**disk, 1, state.whole().clone().into(), &Pacer::default())
        .map_err(io::Error::other)?;
    start::begin_after(disk, record, region, last)
}
