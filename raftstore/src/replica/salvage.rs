//! Reads the state of a store that can't start again.

use std::io;
use std::sync::Arc;

use raft::Index;

use super::{ReplicaBuilder, ReplicaOpenError};
use crate::identity;
use crate::machine::Machine;
use crate::region::{Region, RegionId};
use crate::state::{State, StateMachine, StateOptions};
use crate::wal::{Inspection, WalError};

/// Read and apply this much of the log at a time.
const READ_BYTES: u64 = 4 << 20;

impl<S: State> ReplicaBuilder<S> {
    /// Returns the state of a stopped store without starting it, such as one that
    /// [`continue_alone`](super::Replica::continue_alone) has given up.
    ///
    /// This applies the whole log, since any of it may have been acknowledged. The last commands
    /// may also be ones that never took effect. A [state with its own storage](Self::state) would
    /// keep those, so it is refused until the store has heard that it was given up.
    pub fn salvage(self) -> Result<S, ReplicaOpenError> {
        let record = self.find_store()?;
        let record = record.ok_or_else(|| ReplicaOpenError::NoStore(self.dir.clone()))?;
        let disk = self.open_dir()?;
        let _lock = identity::lock(&*disk, record.store)?;

        let is_given = self.state.is_some();
        let state = self.state.unwrap_or_default();
        if (is_given || state.durable_index() > 0) && !record.is_given_up() {
            let why = "this would change the storage of a store that may still be a member. If it \
                       was given up, start it once, so that the survivor can tell it";
            return Err(ReplicaOpenError::Invalid(why.to_owned()));
        }

        let wal = Inspection::open(&*disk, &record.identity())?.verdict()?;
        let log = wal.recovered.groups.get(&RegionId::FIRST);
        let mut machine = StateMachine::open_with(disk, log, StateOptions::default(), state)?;
        if machine.recovered().is_empty() {
            machine.create(Region::first(&record.founders()));
        }

        let mut next = machine.view().last.index + 1;
        let end = log.map_or(0, |log| log.last + 1);
        while next < end {
            let entries = wal.reader.entries(RegionId::FIRST, next..end, READ_BYTES);
            let entries = entries.map_err(WalError::from)?;
            next += entries.len() as Index;
            if let Some(halt) = machine.apply(RegionId::FIRST, &entries).halt {
                return Err(io::Error::other(halt).into());
            }
        }

        let state = Arc::clone(&machine.view().state);
        drop(machine);
        Ok(Arc::unwrap_or_clone(state))
    }
}
