//! For `raftcheck`, whose nodes are programs. Anything here may change with any release.

pub use crate::cases::{CASES, Case, SAME_RUN};
pub use crate::costs::Costs;
pub use crate::suite::parse_seeds;
pub use crate::traffic::ENDLESS;
pub use crate::trial::{REPETITION, Setup, Trial};
pub use crate::watch::HANG;
pub use crate::world::PANIC;
use crate::{Broken, Io, Node, Status};

/// Returns all files of a node, with their names.
pub fn files<N: Node>(io: &Io<N>) -> impl Iterator<Item = (&str, Vec<u8>)> {
    io.disk.files()
}

/// Ends the run after the current call, since that has broken a promise, perhaps about an entry.
pub fn fail<N: Node>(io: &mut Io<N>, promise: &'static str, how: String, entry: Option<u64>) {
    io.broken = Some(Broken { entry, ..Broken::new(promise, how) });
}

/// Adds what only the page shows: the applied index, and whether the log is the one on disk.
pub fn with_details(mut status: Status, applied: u64, is_on_disk: bool) -> Status {
    (status.applied, status.is_on_disk) = (applied, is_on_disk);
    status
}
