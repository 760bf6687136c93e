//! For `raftcheck`, whose nodes are programs. Anything here may change with any release.

pub use crate::cases::{CASES, Case, SAME_RUN};
pub use crate::suite::parse_seeds;
pub use crate::traffic::ENDLESS;
pub use crate::trial::{REPETITION, Setup, Trial};
pub use crate::watch::HANG;
pub use crate::world::PANIC;
use crate::{Broken, Io, Node};

/// Returns all files of a node, with their names.
pub fn files<N: Node>(io: &Io<N>) -> impl Iterator<Item = (&str, Vec<u8>)> {
    io.disk.files()
}

/// Ends the run after the current call, since that has broken a promise.
pub fn fail<N: Node>(io: &mut Io<N>, promise: &'static str, how: String) {
    io.broken = Some(Broken::new(promise, how));
}
