//! Runs your own Raft in a simulator. Implement [`Node`], and [`suite!`](crate::suite) tests it.
//! `docs/testing/own-raft.md` is the manual, and `tests/examples/figure_2.rs` is a whole node.
//!
//! The package `raftkv-node` has the same paths, and nothing else of the harness.

pub use raftkv_node::node::*;

/// Compiles the empty node of the manual. Its blocks of the language `rs` need a whole Raft.
#[cfg(doctest)]
#[doc = include_str!("../../docs/testing/own-raft.md")]
struct Manual;
