//! What all tests of clusters share, whether they run our stores or another Raft.

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "the harness uses it, not other projects"
)]

#[cfg(unix)]
pub mod child;
pub mod culprit;
pub mod linearizability;
pub mod shrink;
pub mod time;
