//! Rejects writes that may add data when space runs out.
//!
//! | short of | accepted |
//! |---|---|
//! | memory | reads, deletes, and replacing values with smaller ones |
//! | disk space | reads and deletes, see [`Machine::makes_room`](raftstore::Machine::makes_room) |
//!
//! This is only possible on the leader, before a write enters the log. After that, all replicas
//! must execute it.

use crate::answer::Error;
use crate::command::Op;
use crate::command::encoding::Ops;
use crate::engine::{MemReader, Read};

pub(crate) struct Admission {
    pub(crate) reader: MemReader,
    pub(crate) memory_max: u64,
    pub(crate) memory_used: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl Admission {
    /// Checks a request before it is proposed. Fails if memory is short and the request might need
    /// more of it.
    pub(crate) fn check(&self, request: &[u8]) -> Result<(), Error> {
        if (self.memory_used)() > self.memory_max && !self.makes_room(request) {
            return Err(Error::OutOfMemory);
        }
        Ok(())
    }

    /// Returns true if the request certainly adds no data.
    fn makes_room(&self, request: &[u8]) -> bool {
        let Ok(ops) = Ops::read(request) else { return false };
        let state = self.reader.snapshot();
        ops.flatten().all(|op| match op {
            Op::Put { cf, key, value, .. } => {
                state.get(cf, key).is_some_and(|old| value.len() < old.len())
            }
            op => never_adds(&op),
        })
    }
}

/// Returns true if the operation can't add data, regardless of the state.
pub(crate) fn never_adds(op: &Op<&[u8]>) -> bool {
    match op {
        Op::Delete { .. }
        | Op::CompareAndSet { new: None, .. }
        | Op::DeleteExpired { .. }
        | Op::DeleteAll
        | Op::Check { .. }
        | Op::ChangeStores { .. } => true,
        op => op.is_read_only(),
    }
}
