//! Replicates an application's data.
//!
//! [`StateMachine`] takes care of a [`State`]: it saves it to disk, sends it to other stores, and
//! delivers the results of commands. You'd normally use it through [`Replica`](crate::Replica).
//!
//! **Commands** are encoded in the log as follows:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | 0 for a command, 1 for a membership change, 2 for a new [`State::VERSION`] |
//! | 8 | the [`Replica`](crate::Replica) that forwarded it to the leader, or 0 |
//! | 8 | its sequence number at that replica |
//! | … | the command, a [`StoreChange`](crate::StoreChange), or the version in 4 bytes |
//!
//! These fields let a replica recognize the commands that it has forwarded. It computes the result
//! itself when it applies them, so the leader doesn't have to return it.
//!
//! **The file `state`** and all snapshots look like this:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `rkvstate` |
//! | 4 | length of the next three fields |
//! | n | the last entry included in the state |
//! | n | the region |
//! | n | the cluster's [`State::VERSION`], left out if it is 0 |
//! | … | the output of [`State::save`] |
//! | 4 | CRC-32 of the preceding bytes |

mod file;
mod future;
mod machine;
mod proposal;
mod requests;
mod service;
mod timing;
mod versions;
mod window;

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use raft::LogId;

use crate::region::Region;
pub use file::STATE_FILE;
pub(crate) use file::{Image, checksum};
pub use future::ReplicaFuture;
pub use machine::{StateMachine, StateOptions};
pub(crate) use proposal::Freshness;
pub use proposal::{Given, Look, Proposer, ReplicaError, encode};
pub(crate) use requests::Caller;
pub use requests::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX};
pub use service::{Origin, StateService};

/// A replicated data structure.
///
/// [`State::apply`] must be deterministic: no clocks, no random numbers, and no dependence on the
/// iteration order of a hash map.
///
/// A store calls the methods in this order:
///
/// ```text
/// the state   apply_at, apply_at, end_batch ─► answers, reads, clone, load_at ─► apply_at, …
///                                                                │
/// a clone                                                        └─► save, on another thread
/// ```
///
/// **`clone` fixes what is saved.** The clone must keep exactly the commands up to that moment,
/// whatever happens to the original, and must not block it. A state in memory copies its data. A
/// state in a database opens a read transaction. A panic in `clone` counts as a failed save.
pub trait State: Clone + Default + Send + Sync + 'static {
    /// Whether [`State::save`] always writes the same bytes for equal states, as is the case for a
    /// `BTreeMap` but not for a `HashMap`. If so, stores compare their states every now and then,
    /// and any that differs from the majority stops. Note that this requires all versions of the
    /// program to write the same bytes.
    const IS_COMPARABLE: bool = false;

    /// The version of this program. Raise it when you add a command, and only propose that command
    /// once [`Replica::version`](crate::Replica::version) has followed. From then on, a program with
    /// a lower version stops before it applies anything that it may not understand.
    const VERSION: u32 = 0;

    type Answer: Send + 'static;

    /// Executes a command. A panic stops the store.
    fn apply(&mut self, command: &[u8]) -> Self::Answer;

    /// Serializes a clone, as it was when it was made. Meanwhile, the original gets further
    /// commands. One clone may be saved several times, even at once. After an error, the store
    /// tries again later.
    fn save(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Deserializes the output of [`State::save`], after its checksum was verified. If this returns
    /// an error, the store won't start.
    fn load(saved: &mut dyn Read) -> io::Result<Self>;

    /// Executes the command at `index` in the log. A replica calls this, and by default, it calls
    /// [`State::apply`]. Indexes are the same on all stores. They increase, but have gaps.
    #[inline]
    fn apply_at(&mut self, index: u64, command: &[u8]) -> Self::Answer {
        let _ = index;
        self.apply(command)
    }

    /// Ends a batch of one or more commands, so that a database can commit them in one transaction.
    /// The store calls this before it answers any of them, and before a read, a clone or
    /// [`State::load_at`]. Batches differ between stores, so they must not affect data or answers.
    ///
    /// An error or a panic stops the store. If a command stops it, the batch never ends. In both
    /// cases, the next start continues after [`State::durable_index`].
    fn end_batch(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the last index that a state with its own storage has found there. It is asked at
    /// the start, and only gets the commands after that. The storage must thus write a command
    /// and its index atomically. It may lose its latest writes in a crash.
    ///
    /// A clean stop may ask again. Return the current index, since 0 may cause a needless save.
    fn durable_index(&self) -> u64 {
        0
    }

    /// Returns the state that replaces this one, from the output of [`State::save`] as of `index`.
    /// By default, this calls [`State::load`]. A state with its own storage replaces the content
    /// and the index there, atomically.
    fn load_at(&self, index: u64, saved: &mut dyn Read) -> io::Result<Self> {
        let _ = index;
        Self::load(saved)
    }
}

/// The state as of some log entry. Clones are cheap; the state is only copied if another command is
/// applied while one exists. The store then continues with the copy. That doesn't suit a state in a
/// database: to keep its data, clone the state itself rather than the view.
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
