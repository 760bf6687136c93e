//! Makes sure that all founders begin with the same state.
//!
//! No entry has that state, so nothing would ever make unequal ones agree. Several founders therefore
//! derive the id of their cluster from it, and the handshake only founds a cluster with one id.

use std::io;
use std::panic::catch_unwind;

use super::{ReplicaBuilder, ReplicaOpenError, note};
use crate::disk::Disk;
use crate::identity::{ClusterId, StoreFile};
use crate::state::{STATE_FILE, State, checksum};

impl<S: State> ReplicaBuilder<S> {
    /// Returns the id of the cluster for the first start of one of several founders. `record` is left
    /// from an attempt that has failed.
    pub(super) fn new_cluster(
        &self,
        record: Option<&StoreFile>,
    ) -> Result<ClusterId, ReplicaOpenError> {
        let cluster = self.state_checksum()?.map_or(ClusterId::default(), ClusterId::of_state);
        if record.is_some_and(|record| record.standing.cluster != cluster) {
            let why = "an earlier `open` of this directory had another `state`. Pass that one again, or use an \
                       empty directory";
            return Err(ReplicaOpenError::Invalid(why.to_owned()));
        }
        Ok(cluster)
    }

    /// Refuses a state that would take the place of the empty one with which the log begins.
    pub(super) fn check_later_state(
        &self,
        disk: &dyn Disk,
        note: &str,
    ) -> Result<(), ReplicaOpenError> {
        let is_base = self.state.as_ref().is_some_and(|state| state.durable_index() == 0)
            && note::get(note, note::NO_STATE).is_some()
            && !disk.list()?.iter().any(|name| name == STATE_FILE);
        if is_base && self.state_checksum()?.is_some() {
            let why = "this store was founded without a `state`, so it can't bring one now. Leave that out, or \
                       found the cluster again with empty directories";
            return Err(ReplicaOpenError::Invalid(why.to_owned()));
        }
        Ok(())
    }

    /// Returns the checksum of the given state, unless it is the same as none.
    fn state_checksum(&self) -> io::Result<Option<u32>> {
        let Some(state) = &self.state else { return Ok(None) };
        let sum = checksum(&state.clone())?;
        // The default of a state with its own storage may be a mere placeholder.
        let default = catch_unwind(|| checksum(&S::default()).ok()).ok().flatten();
        Ok(Some(sum).filter(|sum| Some(*sum) != default))
    }
}
