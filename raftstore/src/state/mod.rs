//! Replicates an application's data. All of it is kept in memory.
//!
//! [`StateMachine`] takes care of a [`State`]: it saves it to disk, sends it to other stores, and
//! delivers the results of commands. You'd normally use it through [`Replica`](crate::Replica).
//!
//! **Commands** are encoded in the log as follows:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | 0 for a command, 1 for a membership change |
//! | 8 | the [`Replica`](crate::Replica) that forwarded it to the leader, or 0 |
//! | 8 | its sequence number at that replica |
//! | … | the command, or a [`StoreChange`](crate::StoreChange) |
//!
//! These fields let a replica recognize the commands that it has forwarded. It computes the result
//! itself when it applies them, so the leader doesn't have to return it.
//!
//! **The file `state`** and all snapshots look like this:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `rkvstate` |
//! | 4 | length of the next two fields |
//! | n | the last entry included in the state |
//! | n | the region |
//! | … | the output of [`State::save`] |
//! | 4 | CRC-32 of the preceding bytes |

mod file;
mod future;
mod machine;
mod proposal;
mod requests;
mod service;

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use raft::LogId;

use crate::region::Region;
pub use file::STATE_FILE;
pub use future::ReplicaFuture;
pub use machine::{StateMachine, StateOptions};
pub use proposal::{Given, Look, Proposer, ReplicaError, encode};
pub(crate) use requests::Caller;
pub use requests::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX};
pub use service::{Origin, StateService};

/// A replicated data structure.
///
/// [`State::apply`] must be deterministic: no clocks, no random numbers, and no dependence on the
/// iteration order of a hash map.
pub trait State: Clone + Default + Send + Sync + 'static {
    /// Whether [`State::save`] always writes the same bytes for equal states, as is the case for a
    /// `BTreeMap` but not for a `HashMap`. If so, stores compare their states every now and then,
    /// and any that differs from the majority stops. Note that this requires all versions of the
    /// program to write the same bytes.
    const IS_COMPARABLE: bool = false;

    type Answer: Send + 'static;

    /// Executes a command.
    fn apply(&mut self, command: &[u8]) -> Self::Answer;

    /// Serializes the state. To keep commands from waiting, this normally runs on a clone
    /// in the background.
    fn save(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Deserializes the output of [`State::save`], after its checksum was verified. If this returns
    /// an error, the store won't start.
    fn load(saved: &mut dyn Read) -> io::Result<Self>;
}

/// The state as of some log entry. Clones are cheap; the state is only copied if another command is
/// applied while one exists.
#[derive(Clone)]
pub struct StateView<S> {
    pub last: LogId,
    pub region: Arc<Region>,
    pub state: Arc<S>,
}

impl<S> fmt::Debug for StateView<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StateView({})", self.last)
    }
}

#[cfg(test)]
mod tests;
