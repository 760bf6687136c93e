//! Searches for a run of the core that breaks a property of Figure 3, serves a stale read, or panics.
//!
//! A run is a short list of coarse moves, such as "n2 campaigns, and only n3 hears of it". A move
//! that isn't possible does nothing, so any part of a run is a run too. The moves are also the
//! commands of scripts that begin with `group`.
//!
//! | file | what it does |
//! |---|---|
//! | [`rig`] | the servers, the network and the checker of the core's own tests |
//! | [`moves`] | the vocabulary: each move as a command and as a sentence |
//! | [`run`] | carries out moves |
//! | [`draw`] | chooses a group and its moves from a seed |
//! | [`finding`] | shrinks a failed run, and explains it |
//! | [`search`] | tries seeds, and counts what happened in them |

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    clippy::return_self_not_must_use,
    reason = "the harness uses it, not other projects"
)]

pub mod draw;
pub mod finding;
pub mod moves;
#[path = "../../../raft/tests/common/mod.rs"]
pub mod rig;
pub mod run;
pub mod search;
