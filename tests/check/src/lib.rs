//! What all tests of clusters share, whether they run our stores or another Raft.

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "the harness uses it, not other projects"
)]

pub mod linearizability;
pub mod time;
